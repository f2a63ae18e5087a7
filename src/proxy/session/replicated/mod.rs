//! `native_replication` and `snapshot_isolation` clustering modes: keep independent servers identical.
//!
//! Every node gets every statement that may change data or session state, in the same order, so the loss of
//! a node requires no recovery. Reads go to one node. `classify` tells reads from writes, `flow` decides the
//! next step, `compare` detects diverged nodes: these do no I/O. `client_reader` and `server_reader` handle
//! messages, `execute` performs the steps, `snapshot` coordinates snapshots. Must not depend on the other
//! modes' routing, pending effects and replay.

mod classify;
mod client_reader;
mod compare;
mod copy_rows;
mod dispatch;
mod error;
mod events;
mod execute;
mod flow;
mod output;
mod prepared;
mod script;
mod sequence;
mod server_reader;
mod snapshot;
mod statement;
mod termination;
mod value_queries;
mod volatile_values;

use std::collections::{HashMap, HashSet, VecDeque};
use std::rc::Rc;
use std::time::Instant;

use crate::pool::NameMap;
use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::commands::Commands;
use crate::session::core::Core;
use crate::session::halt::ErrorReply;
use crate::session::limits::TimeLimits;
use crate::session::node_choice::NodeChooser;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use compare::NodeResponse;
use copy_rows::CopyRows;
use flow::{FlowStep, ReplicationFlow};
use output::Unsent;
use prepared::{Named, StatementChanges};
use script::Script;
use snapshot::SnapshotIsolation;
use sql::{Columns, Name};
use state::view::ClusterView;
#[cfg(test)]
pub(super) use statement::INSPECTIONS;
use statement::ReplicatedStatement;
use termination::ConnectionLoss;
use value_queries::ValueQueries;

/// A session in a replicating `backend_clustering_mode`.
#[derive(Default)]
pub(crate) struct Replicated {
    core: Core,
    chooser: NodeChooser,
    limits: TimeLimits,
    cache: ResultCache,
    commands: Commands,
    /// Prepared statements and portals, as the nodes have received them.
    statements: NameMap<Named>,
    portals: NameMap<Option<Named>>,
    /// Nodes with the complete state of the session, the main node first. Empty as long as there is no state.
    nodes: Vec<NodeId>,
    /// Lost or diverged nodes that may still be attached. Nothing is committed until they are detached.
    nodes_to_detach: Vec<NodeId>,
    /// Status of the client's transaction.
    status: TxStatus,
    sync_group: SyncGroup,
    /// An internal transaction is open around the sync group.
    in_internal_transaction: bool,
    /// A message of the sync group has failed: the rest is dropped until Sync.
    is_skipping: bool,
    statement_changes: StatementChanges,
    request: Option<Box<ReplicatedRequest>>,
    /// Simple query with several statements, executed one by one.
    script: Option<Box<Script>>,
    /// Lost connections to servers that may still be running. The session waits until that is known.
    unclear_losses: Vec<ConnectionLoss>,
    /// `None` until a table is written.
    table_cache: Option<Box<TableCache>>,
    snapshot_isolation: SnapshotIsolation,
    /// The client has disconnected; the request in progress is completed before the session ends.
    client_disconnected: bool,
}

/// Properties of written tables, valid for one catalog epoch.
#[derive(Default)]
struct TableCache {
    epoch: u64,
    /// Tables without sequences.
    without_sequences: HashSet<Name>,
    columns: HashMap<Name, Rc<Columns>>,
}

/// Extended-protocol messages that have not been sent yet.
#[derive(Default)]
struct SyncGroup {
    messages: Vec<u8>,
    /// The last message is a long Bind, whose rest is still arriving.
    is_incomplete: bool,
    /// Statements that the messages execute.
    executed: Vec<ReplicatedStatement>,
    /// True if the messages change session state, such as prepared statements.
    changes_session_state: bool,
    /// True if an executed statement changes a setting. With another `search_path` or role, a name may stand for another sequence
    /// than in the query that runs before the group.
    changes_settings: bool,
    /// Offsets of Bind messages to which parameters must be added, with their statements.
    volatile_binds: Vec<(usize, Rc<ReplicatedStatement>)>,
    /// Number of added parameters to hide in the response to each Describe.
    hidden_parameters: VecDeque<usize>,
    /// The sync group cannot be replicated, for this reason.
    error_reply: Option<ErrorReply>,
}

/// How a request ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestEnd {
    /// The request is a simple query.
    Query,
    /// The request is a statement of a simple query, and others follow.
    ScriptPart,
    /// With the client's Sync.
    Sync,
    /// With an internal Sync, because the client has sent Flush.
    Flush,
    /// With an internal Sync, because a simple query follows the sync group without a Sync.
    ImplicitSync,
    /// The request is internal. The client's next message, a simple query or not, waits for its end.
    Internal { is_simple: bool },
}

impl RequestEnd {
    /// True if the messages are simple queries.
    fn is_simple(self) -> bool {
        matches!(self, RequestEnd::Query | RequestEnd::ScriptPart | RequestEnd::Internal { is_simple: true })
    }

    /// True if more messages will follow in the same transaction.
    fn is_partial(self) -> bool {
        matches!(self, RequestEnd::ScriptPart | RequestEnd::Flush | RequestEnd::ImplicitSync)
    }
}

/// Reply expected from a node; each ends with ReadyForQuery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AwaitedReply {
    /// To an internal statement.
    Internal,
    /// To an internal query for a value.
    Value,
    /// To the statements that take the transaction's snapshot.
    Snapshot,
    /// To the client's messages.
    Client,
}

/// Progress of a node that is working on the request.
struct NodeProgress {
    node: NodeId,
    awaited_replies: VecDeque<AwaitedReply>,
    response: NodeResponse,
    /// The node waits for COPY data.
    awaits_copy_data: bool,
    /// The rest of a long request.
    unsent: Option<Unsent>,
}

/// A request of the client in progress.
struct ReplicatedRequest {
    started: Instant,
    /// Rows of each completed statement.
    rows: Vec<u64>,
    messages: Rc<Vec<u8>>,
    end: RequestEnd,
    executed: Vec<ReplicatedStatement>,
    flow: ReplicationFlow,
    /// Node that serves it, if it is a read.
    read_node: Option<NodeId>,
    working_nodes: Vec<NodeProgress>,
    /// Node that provides the response for the client.
    response_node: NodeId,
    /// End of that response, held back until all nodes have finished.
    deferred_response: Vec<u8>,
    /// A part of the response has been forwarded.
    has_forwarded: bool,
    /// The client has been asked for COPY data.
    is_copying: bool,
    /// Statements with calls that the main node evaluates for all nodes.
    volatile_statements: Vec<(usize, Rc<ReplicatedStatement>)>,
    /// The queries for their values.
    value_queries: ValueQueries,
    /// An internal transaction was opened on the main node to evaluate them.
    has_begun_on_main: bool,
    hidden_parameters: VecDeque<usize>,
    /// Statements for the main node before the messages.
    preceding_statements: Vec<(String, AwaitedReply)>,
    /// Statement for the other nodes before the messages: sets their sequences to the main node's previous
    /// state.
    setval_statement: Option<String>,
    /// Statement for all nodes before the messages: makes random() return the same values everywhere.
    seed_statement: Option<String>,
    /// Rows of a COPY with added columns.
    copy_rows: Option<CopyRows>,
    /// Next step, while it waits for lost nodes to be detached or for the snapshot lock.
    pending_step: Option<FlowStep>,
}

impl Replicated {
    /// Estimates the bytes that `Client::memory` does not count.
    pub(crate) fn memory(&self) -> usize {
        let request = self
            .request
            .as_ref()
            .map_or(0, |it| it.messages.len() + it.deferred_response.len() + size_of_val(&*it.executed));
        let sync_group = self.sync_group.messages.len() + size_of_val(&*self.sync_group.executed);
        request
            + sync_group
            + self.script.as_ref().map_or(0, |it| it.memory())
            + self.portals.memory()
            + self.cache.memory()
    }

    /// True if no request is in progress and no transaction is open.
    pub(crate) fn is_idle(&self) -> bool {
        self.request.is_none()
            && self.script.is_none()
            && self.status == TxStatus::Idle
            && !self.in_internal_transaction
    }

    /// True if a request waits for COPY data of the client.
    pub(crate) fn is_copying(&self) -> bool {
        self.request.as_ref().is_some_and(|request| request.is_copying)
    }

    /// True if the next step of the request is waiting.
    pub(crate) fn has_pending_step(&self) -> bool {
        !self.unclear_losses.is_empty()
            || self.request.as_ref().is_some_and(|unit| unit.pending_step.is_some())
    }

    /// Returns an attached node that lacks the state of the session.
    pub(crate) fn find_new_node(&self, view: &ClusterView) -> Option<NodeId> {
        let known = |id: &NodeId| self.nodes.contains(id) || self.nodes_to_detach.contains(id);
        let mut new = view.nodes.iter().filter(|node| node.usable).map(|node| node.id);
        new.find(|id| !self.nodes.is_empty() && !known(id))
    }

    /// Continues whatever waits, after an event that it may have waited for.
    pub(crate) fn resume(&mut self, ctx: &mut Ctx<'_>) {
        self.check_lost_nodes(ctx);
        self.send_unsent(ctx);
        self.retry_pending_step(ctx);
        self.continue_script(ctx);
    }
}
