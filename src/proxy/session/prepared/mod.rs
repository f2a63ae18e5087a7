//! Prepared statements and portals of a session.
//!
//! On a direct connection, a prepared statement lives in one server process. Here the client's next message may go to
//! another node, or to another pooled connection. So the statement belongs to the session, and a connection gets a
//! *copy* of it right before the first use there:
//!
//! ```text
//! client                     connection A             connection B
//! Parse s, Describe, Sync    Parse s, Describe, Sync
//! Bind s, Execute, Sync                               Parse s, Describe s (both hidden), Bind s, Execute, Sync
//! Close s, Sync              Close s, Sync            (Close s, hidden, before its next statement)
//! ```
//!
//! The client must not notice the copy, so it does not get the replies to *hidden* messages. The copy must have the same
//! parameter and result types as the original, read its literals with the same settings, and raise the same errors. As in
//! PostgreSQL, the Parse message and the PREPARE command share one set of names.
//!
//! The folder has three layers, because `Core` holds the statements while making a copy needs `Core`:
//!
//! | Layer | Content |
//! |---|---|
//! | `statement/` | [`Prepared`], one statement as a value |
//! | `registry/` | `PreparedStatements`, the statements and portals that the client can name. It is a part of `ServerState` |
//! | the other files | [`StatementCopies`], which brings the statements to the connections |
//!
//! | To change | Open |
//! |---|---|
//! | what Parse, Bind, Describe and Close do | `protocol.rs`; `portals.rs` for the node of a portal |
//! | what PREPARE, EXECUTE and DEALLOCATE do | `sql_commands.rs`, `expected_path.rs` |
//! | which copy a Bind uses, and when sessions share a plan | `shared.rs`, `own_plans.rs` |
//! | the check that a copy has the right types | `known_types.rs` |
//! | the hidden messages that make and close a copy | `messages.rs` |
//! | replies that pgbalancer gives in place of a server | `imitation.rs` |
//! | `pg_prepared_statements` | `view.rs` |
//! | the release of a connection between Describe and Bind | `described_sync_group.rs` |
//!
//! The messages up to a Sync are called a *sync group*. Nothing here chooses the node for a statement, or begins a
//! request; `balanced/extended.rs` does that, and then calls this module.

pub(super) mod statement;

pub(super) mod registry;

mod described_sync_group;
mod expected_path;
mod imitation;
mod known_types;
mod messages;
mod own_plans;
mod portals;
mod protocol;
mod shared;
mod sql_commands;
mod view;

use std::collections::VecDeque;
use std::rc::Rc;

use crate::pool::OutstandingRequest;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::state::ServerState;
use crate::session::on_demand::OnDemand;
use base::types::NodeId;
use known_types::Descriptions;
use routing::route::WriteKind;

pub(super) use described_sync_group::{end_described_sync_group, watch_described_sync_group};
pub(super) use imitation::{Imitation, define_statement, new_statement};
pub(super) use known_types::{
    CHANGED_TYPES, changed_types_error, describe_entry, described_types, forget_description, has_equal_oids,
    has_known_columns,
};
pub(super) use messages::unnamed_parse;
pub(super) use own_plans::{
    PlanScope, cause_of_planning, close_after_use, note_executes, plan_scope, scope_of_bind,
};
pub(super) use portals::{
    close_dropped_portal, node_for_updatable_portal, node_of_held_cursor, node_of_portal,
};
pub(super) use protocol::{
    described_statement, forward_close, forward_describe, forward_long_parse, forward_renamed_bind,
    wait_for_close, wait_for_copy, wait_for_name,
};
pub(super) use registry::{ConsolePortal, Portal, bound_calls};
pub(super) use shared::{
    StatementCopy, check_statement_name, copy_for_execution, find_copy, put_copy, put_with_shared_name,
    send_copy,
};
pub(super) use sql_commands::note_prepared;
pub(super) use statement::{CUSTOM_PLANS, PrepareSource, Prepared, REJECTED_ID};
pub(super) use view::lists_prepared_statements;

/// What a session knows about the copies of its statements that are being made or checked. Which copies a connection
/// already has is recorded with that connection (`ServerConn::statements`).
pub(crate) type StatementCopies = OnDemand<CopyState>;

#[derive(Default)]
pub(crate) struct CopyState {
    /// The statement that was parsed last, and what it writes. The latter is `None` if its Bind must be routed again.
    just_parsed: Option<(JustParsed, Option<WriteKind>)>,
    /// The statement that a node is preparing in an internal request (`prepare_separately`).
    preparing: Option<Rc<Prepared>>,

    /// The number of the request for which all statements have been copied to this node, because it reads
    /// `pg_prepared_statements`.
    listed_at: Option<(u64, NodeId)>,
    descriptions: Descriptions,
}

share_default!(CopyState);

/// The statement that was parsed last, with its node. Usually the next message is a Bind for it, which can then skip
/// routing. This is valid until something is executed or the sync group ends, because only then could routing choose
/// another node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct JustParsed {
    id: u64,
    node: NodeId,
    request_number: u64,
    sent_statements: usize,
}

impl StatementCopies {
    /// Called after the connection to `node` was lost. Undoes the Parse and Close messages that it has not answered,
    /// and removes the portals and statements that only this connection had. If the client uses one of them later, it
    /// gets PostgreSQL's error for a missing object.
    pub(crate) fn forget_lost_objects(
        &mut self,
        state: &mut ServerState,
        node: NodeId,
        outstanding: VecDeque<OutstandingRequest>,
    ) {
        state.prepared_mut().revert_skipped(None, outstanding);
        state.prepared_mut().forget_node(node);

        self.preparing = None;
        self.just_parsed = None;
        self.descriptions.forget_node(node);
    }

    /// Records the statement that the open sync group has just parsed on `node`, so that its Bind can skip routing.
    fn note_parsed(&mut self, requests: &Requests, id: u64, node: NodeId, write: WriteKind) {
        self.just_parsed = Some((JustParsed::new(requests, id, node), Some(write)));
    }

    /// Makes the Bind of the statement that was just parsed choose its node again. A read must see the writes that were
    /// committed before its Bind arrived, and that may be later than the Parse.
    pub(crate) fn forget_route_of_parsed(&mut self) {
        if let Some(copies) = self.used_mut()
            && let Some((_, write)) = &mut copies.just_parsed
        {
            *write = None;
        }
    }

    /// Returns the node of a statement and what it writes, if a Bind may reuse the route of its Parse.
    pub(crate) fn route_of_parsed(&self, requests: &Requests, id: u64) -> Option<(NodeId, WriteKind)> {
        let (just, write) = self.just_parsed?;
        if !self.is_just_parsed(requests, id) {
            return None;
        }
        write.map(|write| (just.node, write))
    }

    /// True if the open sync group has parsed this statement last, and has executed nothing since.
    pub(crate) fn is_just_parsed(&self, requests: &Requests, id: u64) -> bool {
        match (self.just_parsed, requests.sync_group_node()) {
            (Some((parsed, _)), Some(node)) => parsed == JustParsed::new(requests, id, node),
            _ => false,
        }
    }
}

impl JustParsed {
    fn new(requests: &Requests, id: u64, node: NodeId) -> JustParsed {
        JustParsed {
            id,
            node,
            request_number: requests.request_number(),
            sent_statements: requests.sent_statements(),
        }
    }
}

/// Removes a statement from the session because `node` drops it, for example with DEALLOCATE. The other connections of
/// the session close their copies before their next statement.
#[inline(always)]
pub(crate) fn forget_statement(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, name: &[u8]) {
    core.servers.connection(ctx.pool, node).statements.remove(name);
    let prepared = core.state.prepared_mut().used_mut();
    if let Some(prepared) = prepared
        && prepared.undefine(name)
    {
        core.servers.close_on_other_nodes(ctx, name);
    }
}

/// Called when `node` has confirmed the client's Close of a statement. Only now is it certain that the statement is
/// gone, so the other connections are told to close their copies.
pub(crate) fn on_statement_closed(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, name: &[u8], id: u64) {
    core.state.prepared_mut().confirm_close(name, id);
    // The same sync group may have prepared a new statement under this name, whose copies must stay. A statement's ID changes
    // when its types become known, and a copy may be recorded under either ID.
    let successor = core.state.prepared().statements().get(name);
    let is_closed = |id: &u64| successor.is_none_or(|successor| !successor.had_id(*id));
    for link in core.servers.links().iter().filter(|link| link.node() != node) {
        // After a failed login, the pool has dropped the connection before the session learns of it.
        let Some(backend) = ctx.pool.get(link.pool_slot()) else { continue };
        if backend.statements.get(name).is_some_and(is_closed) {
            backend.statements.remove(name);
            backend.statements_to_close.insert(name.into());
        }
    }
}
