//! Chooses how a request of the client is executed. Read this file first.
//!
//! `on_request` decodes a request once, and `choose_execution_path` picks one of four paths for it:
//!
//! | Path | The server gets | File |
//! |---|---|---|
//! | local | nothing, because pgbalancer answers | `local.rs` |
//! | batch | the read together with the reads of other sessions that are waiting for a connection | `batch.rs` |
//! | prepared | an automatically prepared statement; its answer is held back until it is complete | `speculation.rs` |
//! | forward | the client's own messages, in one piece or one by one | `forward.rs`, `extended.rs` |
//!
//! For example, `BEGIN` is answered locally. The `SELECT` after it is forwarded while we measure its time, and prepared from then
//! on. On all paths that lead to a server, `route.rs` admits the statement and chooses its node, and `request.rs` records it.
//!
//! A request that must wait stays in the input, and later starts again in `on_request`. So everything that `choose_execution_path`
//! does must be safe to repeat. Its result must also never depend on a logging parameter, so that switching on the log does not hide
//! the problem that someone is looking for.
//!
//! A *sync group* is the series of extended-protocol messages up to a Sync. A statement is *plain* if it changes no session state.
//! Its *route* says on which nodes (PostgreSQL servers) it may run, and only the routes of plain statements are cached. A statement
//! that the client has prepared is prepared again on each connection that needs it; that is a *copy* of the statement.

use super::Balanced;
use super::local::LocalAnswer;
use super::route::Resolution;
use crate::session::auto_prepare::{
    can_undo_in_sync_group, is_pipeline, may_be_prepared, route_if_forced, unprepared_reason_of_request,
    wants_kept_description,
};
use crate::session::batching::offer_for_batch;
use crate::session::client::Ctx;
use crate::session::decode::{Decoded, Protocol, await_rest};
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::node_choice::{Messages, ResolvedRoute, cached_route};
use crate::session::prepared::{PlanScope, cause_of_planning, scope_of_bind};
use crate::session::transaction::must_check_bound_times;
use base::wire::frame::Header;
use sql::has_time_keyword;
use state::shm::Unprepared;

/// How a request gets its answer.
enum ExecutionPath {
    Local(LocalAnswer),
    /// The session waits for a connection, and offers its read for a batch. If no batch has taken the read when a connection
    /// becomes free, its path is chosen again.
    Batch,
    Prepared(Routed),
    /// The second value is the reason why the request is not prepared automatically. There is none if the client has prepared the
    /// statement itself.
    Forward(Routed, Option<Unprepared>),
    /// The request is forwarded message by message (`extended.rs`), because the session must follow what each of them changes.
    Stepwise,
}

/// The route of a request. The session holds a connection to its node, and has given that connection its state.
#[derive(Clone, Copy)]
pub(super) struct Routed {
    pub(super) route: ResolvedRoute,
    /// Whether the execution needs a newly parsed copy of the client's prepared statement, may use the session's own copy, or may
    /// use one that all sessions share. This decides whose cached plan it gets.
    pub(super) scope: PlanScope,
    /// The process ID that a simple query passes to `pg_cancel_backend()` or `pg_terminate_backend()`.
    pub(super) signaled_pid: Option<i32>,
}

impl Balanced {
    /// Handles the request that begins with a Query, Parse or Bind message, and returns the number of input bytes that it has
    /// used.
    #[inline(always)]
    pub(super) fn on_request(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        ctx.shared.placer.note_request(input);
        let Some(mut request) = Decoded::decode(ctx, &self.core, &self.copies, header, input)? else {
            await_rest(header, input)?;
            return self.on_undecoded_message(ctx, header, input);
        };

        let (routed, reason) = match self.choose_execution_path(ctx, &mut request)? {
            ExecutionPath::Local(answer) => return self.answer_locally(ctx, &request, answer),
            ExecutionPath::Batch => {
                offer_for_batch(ctx, &self.core, self.channels.is_used(), &request);
                return Err(WaitFor::Connection.into());
            }
            ExecutionPath::Prepared(routed) => match self.begin_speculation(ctx, &request, routed.route) {
                Ok(length) => return Ok(length),
                // Some reasons against preparation show only when the messages are built, for example in the parameter values.
                Err(reason) => (routed, Some(reason)),
            },
            ExecutionPath::Forward(routed, reason) => (routed, reason),
            ExecutionPath::Stepwise => return self.forward_message(ctx, header, input),
        };

        ctx.client.note_unprepared(reason);
        self.forward_request(ctx, &request, routed)
    }

    /// Decides how a request gets its answer. For a prepared or forwarded request, this also takes the connection to its node.
    #[inline(always)]
    fn choose_execution_path(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &mut Decoded<'_>,
    ) -> Result<ExecutionPath, Halt> {
        if let Some(answer) = self.find_local_answer(ctx, request)? {
            return Ok(ExecutionPath::Local(answer));
        }

        // Unit tests force a wait here, to check that the steps so far are safe to repeat.
        ctx.may_wait_here()?;
        route_if_forced(ctx, &mut self.core, &mut self.chooser, request)?;
        let mut signaled_pid = None;
        if request.is_simple() && request.query.signals_process {
            signaled_pid = self.signal_session(ctx, &request.query, request.text(), None)?;
        }

        // Choose the node, and take a connection to it.
        ctx.client.message_mut().connection.is_whole_request =
            request.execution().is_none_or(|it| it.has_sync);
        let cached = cached_route(ctx, &self.core, &request.query);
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

        // If the client executes a statement that it has prepared earlier, and the statement may use a plan that the connection
        // shares between sessions, automatic preparation has nothing to add.
        let mut routed = Routed { route, scope: PlanScope::Parse, signaled_pid };
        if let Protocol::Known(execution, prepared) = &request.protocol
            && execution.parse.is_none()
        {
            routed.scope = scope_of_bind(ctx, &self.core, prepared, Some(execution.bind));
            if routed.scope == PlanScope::Shared {
                return Ok(ExecutionPath::Forward(routed, None));
            }
        }

        // The node is known now. Prepare the statement automatically, unless something speaks against it.
        Ok(match unprepared_reason_of_request(ctx, &self.core, request, route.write) {
            None => ExecutionPath::Prepared(routed),
            Some(reason) if let Protocol::Known(_, prepared) = &request.protocol => {
                ExecutionPath::Forward(routed, Some(cause_of_planning(ctx, prepared, routed.scope, reason)))
            }
            reason => ExecutionPath::Forward(routed, reason),
        })
    }

    /// Decides whether the messages of a request are routed and sent as a unit, and returns the kind of that unit. Returns `None`
    /// if each message must be handled by itself. `is_plain` is true if the statement has a cached route.
    ///
    /// A unit is cheaper, and only a unit can be batched or prepared automatically.
    #[inline(always)]
    fn messages_of(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        is_plain: bool,
    ) -> Result<Option<Messages>, Halt> {
        let (execution, teaches_statement) = match &request.protocol {
            Protocol::Simple(_) => return Ok(Some(Messages::Simple)),
            Protocol::Described { .. } if is_plain && wants_kept_description(ctx, &self.core, request) => {
                return Ok(Some(Messages::PartOfSyncGroup));
            }
            Protocol::Described { .. } => return Ok(None),
            Protocol::Parsed(execution, _) => (execution, !execution.statement.is_empty()),
            Protocol::Known(execution, prepared) => (
                execution,
                execution.describes && !execution.statement.is_empty() && prepared.types().is_none(),
            ),
        };

        // Only the handlers of single messages (`extended.rs`) learn a new statement name or its types from the replies
        // (`teaches_statement`), follow a pipeline behind unanswered requests, and feed the query cache. They are also needed if
        // `lastval()` must be replaced by a saved value, and if a parameter such as `now` needs the transaction time of the
        // primary.
        if teaches_statement
            || self.core.requests.outstanding() > 0
            || ctx.query_cache().is_some()
            || self.sequences.may_rewrite(ctx, &request.query)
            || (must_check_bound_times(ctx, &self.core) && has_time_keyword(execution.bind_parameters()))
        {
            return Ok(None);
        }

        let is_whole = execution.has_sync && self.core.requests.is_all_answered();
        if is_whole && is_plain {
            return Ok(Some(Messages::SingleExecution));
        }
        // Any other request is worth handling as a unit only if we can prepare it automatically. Without a Sync, that also requires
        // that a failure of the prepared form can be undone within the open sync group. The candidates are the unnamed statement,
        // and a named one in its first five executions, which PostgreSQL would still plan one by one.
        let is_new = matches!(&request.protocol, Protocol::Known(_, prepared) if prepared.is_new());
        let is_unprepared = execution.statement.is_empty() || (is_new && is_whole);
        if !is_unprepared || !execution.portal.is_empty() || !may_be_prepared(ctx, &self.core, request) {
            return Ok(None);
        }
        if is_whole {
            return Ok(Some(Messages::SingleExecution));
        }
        let is_served = can_undo_in_sync_group(&self.core) && (execution.has_sync || is_pipeline(request)?);
        Ok(is_served.then_some(Messages::PartOfSyncGroup))
    }

    /// Chooses the node for a request that is only a part of its sync group, and opens or continues the group on that node. A Bind
    /// without a Parse is routed by the statement that the client has prepared earlier, and anything else by its text.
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
}
