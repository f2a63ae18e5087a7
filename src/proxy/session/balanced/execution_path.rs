//! The way of a request. Read this file first.
//!
//! `on_request` decodes a request once, and `choose_execution_path` picks one of four ways for it:
//!
//! | Way | The server gets | File |
//! |---|---|---|
//! | local | nothing: pgbalancer answers | `local.rs` |
//! | batch | the read together with the reads of other sessions that wait for a connection | `batch.rs` |
//! | prepared | a statement with a kept plan; the answer is held back until it is complete | `speculation.rs` |
//! | forward | the messages of the client, in one piece or stepwise | `forward.rs`, `extended.rs` |
//!
//! For example, `BEGIN` is local. The `SELECT` after it is forwarded while its time is being measured, and prepared from then on.
//! On all ways to a server, `route.rs` admits the statement and chooses its node, and `request.rs` counts it.
//!
//! A request that must wait stays in the input, and starts again in `on_request`. So all that `choose_execution_path` does must be safe to
//! repeat. No setting of the log may change its result.

use super::Balanced;
use super::decode::{Decoded, Protocol, await_rest};
use super::local::LocalAnswer;
use super::pipeline::{can_undo_in_sync_group, is_pipeline};
use super::route::{Messages, Resolution, ResolvedRoute};
use crate::session::client::Ctx;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::prepared::{PlanScope, cause_of_planning, scope_of_bind};
use crate::session::transaction::needs_time_of_primary;
use base::wire::frame::Header;
use routing::route::WriteKind;
use sql::has_time_keyword;
use state::shm::Unprepared;

/// How a request gets its answer.
enum ExecutionPath {
    Local(LocalAnswer),
    /// The session waits for a connection. If the read is still alone when one is free, its way is chosen again.
    Batch,
    Prepared(Routed),
    /// With the reason why it is not prepared. There is none if the client has prepared the statement itself.
    Forward(Routed, Option<Unprepared>),
    /// Forwarded, too, but message by message (`extended.rs`): the session must follow what each of them changes.
    Stepwise,
}

/// The route of a request. Its connection is attached, and has the state of the session.
#[derive(Clone, Copy)]
pub(super) struct Routed {
    pub(super) route: ResolvedRoute,
    /// Which copy of the client's prepared statement the execution may use.
    pub(super) scope: PlanScope,
    /// The process that a simple query cancels or terminates.
    pub(super) signaled_pid: Option<i32>,
}

impl Balanced {
    /// Handles the request that begins with a Query, Parse or Bind.
    #[inline(always)]
    pub(super) fn on_request(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        let Some(mut request) = Decoded::decode(ctx, &self.core, &self.copies, header, input)? else {
            await_rest(header, input)?;
            return self.on_undecoded_message(ctx, header, input);
        };

        let (routed, reason) = match self.choose_execution_path(ctx, &mut request)? {
            ExecutionPath::Local(answer) => return self.answer_locally(ctx, &request, answer),
            ExecutionPath::Batch => {
                self.offer_for_batch(ctx, &request);
                return Err(WaitFor::Connection.into());
            }
            ExecutionPath::Prepared(routed) => match self.begin_speculation(ctx, &request, routed.route) {
                Ok(length) => return Ok(length),
                // Some obstacles show only in the values.
                Err(reason) => (routed, Some(reason)),
            },
            ExecutionPath::Forward(routed, reason) => (routed, reason),
            ExecutionPath::Stepwise => return self.forward_message(ctx, header, input),
        };

        ctx.client.note_unprepared(reason);
        self.forward_request(ctx, &request, routed)
    }

    #[inline(always)]
    fn choose_execution_path(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &mut Decoded<'_>,
    ) -> Result<ExecutionPath, Halt> {
        if let Some(answer) = self.find_local_answer(ctx, request)? {
            return Ok(ExecutionPath::Local(answer));
        }

        ctx.may_wait_here()?;
        self.route_if_forced(ctx, &request.query, request.text())?;
        let mut signaled_pid = None;
        if request.is_simple() && request.query.signals_process {
            signaled_pid = self.signal_session(ctx, &request.query, request.text(), None)?;
        }

        // Choose the node, and take a connection to it.
        let cached = self.cached_route(ctx, &request.query);
        let route = match self.messages_of(ctx, request, cached.is_some())? {
            None => return Ok(ExecutionPath::Stepwise),
            Some(Messages::PartOfSyncGroup) => self.resolve_in_sync_group(ctx, request, cached.is_some())?,
            Some(messages) => {
                request.define_unnamed(ctx, &mut self.core);
                match self.resolve_route_with(ctx, &request.query, request.text(), messages, cached)? {
                    Resolution::Ready(route) => route,
                    Resolution::Queued => return Ok(ExecutionPath::Batch),
                }
            }
        };

        let mut routed = Routed { route, scope: PlanScope::Parse, signaled_pid };
        if let Protocol::Known(execution, prepared) = &request.protocol
            && execution.parse.is_none()
        {
            routed.scope = scope_of_bind(ctx, &self.core, prepared, Some(execution.bind));
            if routed.scope == PlanScope::Shared {
                return Ok(ExecutionPath::Forward(routed, None));
            }
        }

        // The node is known. Prepare the statement, unless something speaks against it.
        Ok(match self.unprepared_reason_of_request(ctx, request, route) {
            None => ExecutionPath::Prepared(routed),
            Some(reason) if let Protocol::Known(_, prepared) = &request.protocol => {
                ExecutionPath::Forward(routed, Some(cause_of_planning(ctx, prepared, routed.scope, reason)))
            }
            reason => ExecutionPath::Forward(routed, reason),
        })
    }

    /// Returns the unit in which a request is routed; `None`: each message by itself. `is_plain`: see `route.rs`.
    #[inline(always)]
    fn messages_of(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        is_plain: bool,
    ) -> Result<Option<Messages>, Halt> {
        let (execution, teaches_statement) = match &request.protocol {
            Protocol::Simple(_) => return Ok(Some(Messages::Simple)),
            Protocol::Described { .. } if is_plain && self.wants_kept_description(ctx, request) => {
                return Ok(Some(Messages::PartOfSyncGroup));
            }
            Protocol::Described { .. } => return Ok(None),
            Protocol::Parsed(execution, _) => (execution, !execution.statement.is_empty()),
            Protocol::Known(execution, prepared) => (
                execution,
                execution.describes && !execution.statement.is_empty() && prepared.types().is_none(),
            ),
        };

        // The session learns a new name or its types from single replies, and the query cache records them. Saved values of
        // sequences need another text, and a parameter value such as `now` needs the time of the primary.
        if teaches_statement
            || self.core.requests.outstanding() > 0
            || ctx.query_cache().is_some()
            || self.sequences.may_rewrite(ctx, &request.query)
            || (needs_time_of_primary(ctx, &self.core) && has_time_keyword(execution.bind_parameters()))
        {
            return Ok(None);
        }

        let is_whole = execution.has_sync && self.core.requests.is_all_answered();
        if is_whole && is_plain {
            return Ok(Some(Messages::SingleExecution));
        }
        // Anything else is taken as a unit only in order to prepare it.
        let is_new = matches!(&request.protocol, Protocol::Known(_, prepared) if prepared.is_new());
        let is_unprepared = execution.statement.is_empty() || (is_new && is_whole);
        if !is_unprepared || !execution.portal.is_empty() || !self.may_be_prepared(ctx, request) {
            return Ok(None);
        }
        if is_whole {
            return Ok(Some(Messages::SingleExecution));
        }
        let is_served = can_undo_in_sync_group(&self.core) && (execution.has_sync || is_pipeline(request)?);
        Ok(is_served.then_some(Messages::PartOfSyncGroup))
    }

    /// Opens or continues the sync group on the node for a request.
    #[inline(never)]
    fn resolve_in_sync_group(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &mut Decoded<'_>,
        is_plain: bool,
    ) -> Result<ResolvedRoute, Halt> {
        self.sequences.look_ahead(&self.core.requests, request.input);
        let (node, write) = match &request.protocol {
            Protocol::Known(execution, prepared) if execution.parse.is_none() => {
                self.node_for_statement(ctx, Some(prepared))?
            }
            _ => self.route_in_sync_group(ctx, &request.query, request.text())?,
        };
        request.define_unnamed(ctx, &mut self.core);
        Ok(ResolvedRoute { node, write, is_plain })
    }

    /// Returns why a routed request is not prepared. `PGPOOL EXPLAIN ROUTE` shows the reasons that come from `unprepared_reason_of_text`.
    #[inline(always)]
    fn unprepared_reason_of_request(
        &self,
        ctx: &Ctx<'_>,
        request: &Decoded<'_>,
        route: ResolvedRoute,
    ) -> Option<Unprepared> {
        let lacks_sync = request.execution().is_some_and(|execution| !execution.has_sync);
        match self.unprepared_reason_of_text(ctx, &request.query, request.text()) {
            // Only an attempt can tell the times of pipelined reads.
            Some(Unprepared::Measuring) if lacks_sync => {}
            Some(reason) => return Some(reason),
            None => {}
        }

        let has_later_request = !lacks_sync && !request.is_last();
        let ends_sync_group = request.is_simple() && !self.core.requests.is_all_answered();
        if route.write != WriteKind::No {
            Some(Unprepared::Statement)
        } else if request.execution().is_some_and(|execution| !execution.portal.is_empty()) {
            Some(Unprepared::Protocol)
        } else if has_later_request || ends_sync_group {
            // Later requests would have to wait for the answer, which costs them a round trip.
            Some(Unprepared::Pipeline)
        } else if self.core.requests.is_replaying() {
            Some(Unprepared::Connection)
        } else {
            None
        }
    }
}
