//! Answers requests from the query cache.

use std::rc::Rc;

use super::Balanced;
use super::decode::{Decoded, Protocol};
use crate::pool::OutstandingRequest;
use crate::session::cache::{Lookup, report_hit};
use crate::session::client::{Ctx, MAX_STATEMENT_LENGTH};
use crate::session::halt::Halt;
use crate::session::prepared::{Imitation, Portal, define_statement};
use crate::session::transaction::begin_before_cached_read;
use base::types::NodeId;
use base::wire::backend::response_rows;
use base::wire::frontend;
use routing::route::{InfoQuery, WriteKind};
use sql::{Kind, has_time_keyword};
use state::shm::StatementCount;

impl Balanced {
    /// Returns the cached response to a request. If there is none, the response of the server may be recorded.
    #[inline(never)]
    pub(super) fn find_cached_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
    ) -> Result<Option<Vec<u8>>, Halt> {
        // A cached response ends with ReadyForQuery, so it cannot answer the rest of a sync group that a server has begun.
        if !request.is_simple() && self.core.requests.sync_group_node().is_some() {
            return Ok(None);
        }
        self.cache.stop_recording();
        let query = &request.query;
        let text = request.text();
        if query.single().is_some_and(|it| matches!(it.kind, Kind::Begin(_)))
            && self.core.state.transaction().is_none()
            && self.core.requests.is_all_answered()
        {
            self.cache.expect_transaction(ctx);
        }
        // A hit must not bypass a pause or a blocking rule.
        if self.core.must_wait_to_begin(ctx) || self.core.state.rules(ctx, query, text).is_blocked() {
            return Ok(None);
        }
        let types = self.types_in_key(request);
        let execution = request.execution().zip(types.as_deref());
        if execution.is_none() && !request.is_simple() {
            return Ok(None);
        }
        match self.cache.look_up(ctx, &mut self.core, query, text, execution)? {
            Lookup::Hit(response) => {
                let may_serve = begin_before_cached_read(ctx, &mut self.core)?;
                return Ok(may_serve.then_some(response));
            }
            // A standby's result is reusable only if the standby has the last writes to its tables, so find that out first.
            Lookup::Miss(key, table_slots) => {
                let class = ctx.shared.class(query, text);
                match self.chooser.request_proof_for_cache(ctx, &self.core, &table_slots, class) {
                    Some(InfoQuery::ReplayLsn(node, _)) if self.fails_to_connect(ctx, node) => {
                        self.chooser.read_elsewhere(ctx, &mut self.core, node);
                    }
                    Some(info_query) => return Err(info_query.into()),
                    None => {}
                }
                self.cache.begin_recording(ctx, &self.core.state, key, table_slots);
            }
            Lookup::NotCacheable => {}
        }
        Ok(None)
    }

    /// Returns the types that belong to the key of an execution; `None` if its messages must reach a server.
    fn types_in_key(&self, request: &Decoded<'_>) -> Option<Vec<u8>> {
        let execution = request.execution()?;
        let is_whole =
            execution.has_sync && execution.row_limit <= 0 && execution.length <= MAX_STATEMENT_LENGTH;
        // A malformed Bind must get the server's error. A parameter such as `now` has another value each time.
        if !is_whole
            || frontend::bind(execution.bind).is_err()
            || has_time_keyword(execution.bind_parameters())
        {
            return None;
        }
        // In a transaction, a named portal outlives the Sync, and SQL can use it as a cursor.
        if !execution.portal.is_empty() && self.core.state.transaction().is_some() {
            return None;
        }
        match &request.protocol {
            Protocol::Parsed(_, parse) => {
                self.core.state.prepared().check_name_is_free(parse.name).ok()?;
                Some(parse.types_raw.to_vec())
            }
            Protocol::Known(_, prepared) => {
                let mut types = prepared.parse()?.types_raw.to_vec();
                if let Some(known) = prepared.types()
                    && !execution.describes
                {
                    // Without a description the result must have the types that the client knows.
                    types.extend_from_slice(&known.result().to_be_bytes());
                }
                Some(types)
            }
            Protocol::Simple(_) | Protocol::Described { .. } => None,
        }
    }

    /// Counts a request that the cache answers, and sends the response.
    pub(super) fn send_cached_response(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, response: &[u8]) {
        report_hit(ctx, request.text());
        let mut keeps_portal = false;
        if self.core.state.transaction().is_some() {
            let entry = self.core.state.route_entry(ctx, &request.query);
            // A comment can force any function into the cache, and nothing tracks what a hidden read changes.
            keeps_portal = entry.is_repeatable && entry.is_proven_read;
            let commit = entry.required_commit(&ctx.shared.segment, || ctx.client.key().dbname());
            self.core.state.note_cached_read(commit);
            self.core.state.drop_unnamed_portal();
            self.core.requests.count_idle_in_transaction(ctx);
            self.core.requests.note_local_answer(ctx.shared.now);
        }
        if request.is_simple() && self.core.state.prepared().statements().get(b"").is_some() {
            Imitation::new(ctx, &mut self.core).drop_statement(b"");
        }
        self.begin_request(ctx, None);
        self.chooser.begin_read(ctx, &self.core.servers, None, &request.query, request.text());
        self.close_request(&OutstandingRequest::Query);
        let status = self.core.state.status();
        self.finish_request(ctx, None, status);
        if let Some(mut call) = ctx.begin_call(&request.query, request.text(), None) {
            call.add(StatementCount::CacheHits, 1);
            call.add_rows(response_rows(response));
            call.end(None);
        }
        ctx.send(response);
        if let Protocol::Parsed(_, parse) = &request.protocol {
            // No server has seen this Parse, but the client may bind the statement again.
            define_statement(ctx, &mut self.core, &request.query, parse);
        }
        if let Some(execution) = request.execution()
            && execution.describes
            && !execution.statement.is_empty()
        {
            self.copies.learn_cached_types(ctx, &mut self.core, execution.statement, response);
        }
        if keeps_portal
            && let Some(execution) = request.execution()
            && let Some(prepared) = self.core.state.prepared().statements().get(execution.statement).cloned()
        {
            let portal = Portal::of_cached_read(ctx.client, prepared, execution.bind_parameters());
            self.core.state.prepared_mut().bind(b"", portal);
        }
    }

    /// Gives a node the portal of a cached read before the client uses it again. The read has no side effects, so it runs there.
    pub(super) fn restore_cached_portal(&mut self, ctx: &mut Ctx<'_>, node: NodeId, name: &[u8]) {
        let known = self.core.state.prepared().portals().get(name);
        let Some((prepared, parameters)) = known.and_then(Portal::cached_read) else { return };
        let types = prepared.parameter_types().unwrap_or_default();
        self.core.servers.send_own(ctx, node, |backend, out| {
            backend.put_hidden_read(out, prepared.text(), types, parameters)
        });
        // A failed transaction rejects the read, with the error that each use of the portal must get.
        if self.core.state.failed_on().is_none() {
            let portal = Portal::new(Some(node), Some(Rc::clone(prepared)), WriteKind::No, None);
            portal.note_execute(name, 0);
            self.core.state.prepared_mut().bind(name, portal);
        }
    }

    /// Drops the portal of a cached read, as a simple query does on a server.
    #[inline]
    pub(super) fn drop_cached_portal(&mut self) {
        let state = &mut self.core.state;
        if state.transaction().is_some()
            && state.prepared().portals().get(b"").and_then(Portal::cached_read).is_some()
        {
            state.drop_unnamed_portal();
        }
    }
}
