//! Answers a request from the query cache.
//!
//! No server sees such a request. But the session must end up in the same state as if one had run it: its Parse defines a
//! statement, and in a transaction its Bind leaves a portal that the client can use again.

use std::rc::Rc;

use super::{Lookup, ResultCache, report_hit};
use crate::session::client::{Ctx, MAX_STATEMENT_LENGTH};
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::decode::{Decoded, Protocol};
use crate::session::halt::Halt;
use crate::session::node_choice::NodeChooser;
use crate::session::prepared::{Imitation, Portal, StatementCopies, define_statement};
use crate::session::transaction::begin_before_cached_read;
use base::types::NodeId;
use base::wire::backend::response_rows;
use base::wire::frontend;
use routing::route::{InfoQuery, WriteKind};
use sql::{Kind, has_time_keyword};
use state::shm::StatementCount;

impl ResultCache {
    /// Returns the cached response to a request. If the request could be cached but is not, begins to record the response that a
    /// server will send for it. The error means that the request must wait, for example for an internal query, and is then looked
    /// up again.
    #[inline(never)]
    pub(crate) fn find_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        request: &Decoded<'_>,
    ) -> Result<Option<Vec<u8>>, Halt> {
        // A cached response ends with ReadyForQuery, so it cannot be used if a server has got extended-protocol messages whose
        // Sync is still to come.
        if !request.is_simple() && core.requests.sync_group_node().is_some() {
            return Ok(None);
        }
        self.stop_recording();
        let query = &request.query;
        let text = request.text();
        // The reads of a transaction may use the cache only if the commits that preceded its BEGIN have been noted.
        if query.single().is_some_and(|it| matches!(it.kind, Kind::Begin(_)))
            && core.state.transaction().is_none()
            && core.requests.is_all_answered()
        {
            self.expect_transaction(ctx);
        }

        // A hit must not get around a pause, or around a rule that blocks the statement.
        if core.must_wait_to_begin(ctx) || core.state.rules(ctx, query, text).is_blocked() {
            return Ok(None);
        }
        let types = types_in_key(&core.state, request);
        let execution = request.execution().zip(types.as_deref());
        if execution.is_none() && !request.is_simple() {
            return Ok(None);
        }

        match self.look_up(ctx, core, query, text, execution)? {
            Lookup::Hit(response) => return Ok(begin_before_cached_read(ctx, core)?.then_some(response)),
            Lookup::Miss(key, table_slots) => {
                // A result from a standby can be reused only if that standby had replayed the last writes to its tables. We must
                // know its WAL position before the read runs, so query that first.
                let class = ctx.shared.class(query, text);
                match chooser.request_proof_for_cache(ctx, core, &table_slots, class) {
                    Some(InfoQuery::ReplayLsn(node, _)) if core.fails_to_connect(ctx, node) => {
                        chooser.read_elsewhere(ctx, core, node);
                    }
                    Some(info_query) => return Err(info_query.into()),
                    None => {}
                }
                self.begin_recording(ctx, &core.state, key, table_slots);
            }
            Lookup::NotCacheable => {}
        }
        Ok(None)
    }
}

/// Returns the types that are part of the cache key of an extended-protocol execution: those of its parameters, and those of its
/// columns if the client relies on an earlier description. Returns `None` if the request is not an execution, or if its messages
/// must reach a server.
fn types_in_key(state: &ServerState, request: &Decoded<'_>) -> Option<Vec<u8>> {
    let execution = request.execution()?;
    let is_whole = execution.has_sync && execution.row_limit <= 0 && execution.length <= MAX_STATEMENT_LENGTH;
    // A malformed Bind must get the server's error. A parameter such as `now` has another value each time.
    if !is_whole || frontend::bind(execution.bind).is_err() || has_time_keyword(execution.bind_parameters()) {
        return None;
    }
    // In a transaction, a named portal outlives the Sync, and SQL can use it as a cursor.
    if !execution.portal.is_empty() && state.transaction().is_some() {
        return None;
    }
    match &request.protocol {
        Protocol::Parsed(_, parse) => {
            // A server must report the error for a name that is in use.
            state.prepared().check_name_is_free(parse.name).ok()?;
            Some(parse.types_raw.to_vec())
        }
        Protocol::Known(_, prepared) => {
            let mut types = prepared.parse()?.types_raw.to_vec();
            if let Some(known) = prepared.types()
                && !execution.describes
            {
                // The client asks for no description, and will decode the rows with the column types that it was told earlier. So
                // it must get only a result that was stored for those types.
                types.extend_from_slice(&known.result().to_be_bytes());
            }
            Some(types)
        }
        Protocol::Simple(_) | Protocol::Described { .. } => None,
    }
}

/// A request that the cache is answering. Between `begin` and `send`, the session records the request like any other.
pub(crate) struct CacheHit {
    /// The session remembers the portal of the read, so that `restore_cached_portal` can create it on a server.
    keeps_portal: bool,
}

impl CacheHit {
    /// Counts the hit, and applies to the session's transaction what running the read would have done to it.
    pub(crate) fn begin(ctx: &mut Ctx<'_>, core: &mut Core, request: &Decoded<'_>) -> CacheHit {
        report_hit(ctx, request.text());
        let mut keeps_portal = false;
        if core.state.transaction().is_some() {
            let entry = core.state.route_entry(ctx, &request.query);
            // `restore_cached_portal` runs the read without the session tracking its effects, so the read must have no side
            // effects. That is not certain for a cached statement: a comment in the text can force any function call into the
            // cache.
            keeps_portal = entry.is_repeatable && entry.is_proven_read;
            let commit = entry.required_commit(&ctx.shared.segment, || ctx.client.key().dbname());
            core.state.note_cached_read(commit);
            core.state.drop_unnamed_portal();
            core.requests.count_idle_in_transaction(ctx);
            core.requests.note_local_answer(ctx.shared.now);
        }
        // A simple query drops the unnamed statement (`exec_simple_query`).
        if request.is_simple() && core.state.prepared().statements().get(b"").is_some() {
            Imitation::new(ctx, core).drop_statement(b"");
        }
        CacheHit { keeps_portal }
    }

    /// Sends the cached response, and records the statement and the portal that the client now believes to exist.
    pub(crate) fn send(
        self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        copies: &mut StatementCopies,
        request: &Decoded<'_>,
        response: &[u8],
    ) {
        if let Some(mut call) = ctx.begin_call(&request.query, request.text(), None) {
            call.add(StatementCount::CacheHits, 1);
            call.add_rows(response_rows(response));
            call.end(None);
        }
        ctx.send(response);

        if let Protocol::Parsed(_, parse) = &request.protocol {
            // No server has seen this Parse, but the client may bind the statement again.
            define_statement(ctx, core, &request.query, parse);
        }
        let Some(execution) = request.execution() else { return };
        if execution.describes && !execution.statement.is_empty() {
            copies.learn_cached_types(ctx, core, execution.statement, response);
        }
        if self.keeps_portal
            && let Some(prepared) = core.state.prepared().statements().get(execution.statement).cloned()
        {
            let portal = Portal::of_cached_read(ctx.client, prepared, execution.bind_parameters());
            core.state.prepared_mut().bind(b"", portal);
        }
    }
}

/// Called before the client describes or executes a portal on `node`. If the cache has answered the read of that portal, no server
/// has the portal. We create it by running the read there and hiding its result, which is safe because it has no side effects.
pub(crate) fn restore_cached_portal(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, name: &[u8]) {
    let known = core.state.prepared().portals().get(name);
    let Some((prepared, parameters)) = known.and_then(Portal::cached_read) else { return };
    let types = prepared.parameter_types().unwrap_or_default();
    core.servers
        .send_own(ctx, node, |backend, out| backend.put_hidden_read(out, prepared.text(), types, parameters));
    // In a failed transaction the server rejects the read, so it still has no portal. That error is the one that the client must
    // get for each use of the portal.
    if core.state.failed_on().is_none() {
        let portal = Portal::new(Some(node), Some(Rc::clone(prepared)), WriteKind::No, None);
        portal.note_execute(name, 0);
        core.state.prepared_mut().bind(name, portal);
    }
}

/// Called for a simple query, which on a server replaces the unnamed portal. Forgets that portal if it belongs to a cached read.
#[inline]
pub(crate) fn drop_cached_portal(state: &mut ServerState) {
    if state.transaction().is_some()
        && state.prepared().portals().get(b"").and_then(Portal::cached_read).is_some()
    {
        state.drop_unnamed_portal();
    }
}
