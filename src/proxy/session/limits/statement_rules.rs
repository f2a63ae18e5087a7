//! Applies the statement rules, with which operators restrict certain queries, before a statement takes a connection.
//!
//! A rule can block the statements that it matches, limit how many of them run at once (`max_concurrent`), give them a timeout,
//! or demand a kind of node. To run under `max_concurrent`, a request (the client's messages that one ReadyForQuery answers)
//! needs a *permit*, which it keeps until its end. `proxy/session/core/state/statement_rules.rs` finds the matching rules, and
//! `proxy/session/worker_state/rule_queues.rs` has the permits and their queues.

use std::time::Duration;

use smallvec::SmallVec;

use super::TimeLimits;
use crate::session::client::{Ctx, TOO_LONG_STATEMENT};
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::{WAITED_TOO_LONG, is_in_use};
use crate::session::core::state::ServerState;
use crate::session::halt::{Halt, WaitFor};
use crate::session::node_choice::NodeChooser;
use base::wire::frame::{self, Header};
use routing::parser::{Answer, Task};
use routing::route::ReadDemand;
use sql::ParsedQuery;
use state::config::Timeout;
use state::shm::{CountedFailure, REPEATED_READS_RULE};

/// A session that keeps a connection while it waits for a permit may exceed `max_concurrent` after this many microseconds
/// without progress. The running statements may be waiting for its locks or its connection, and no server can detect that
/// deadlock.
const DEADLOCK_TIMEOUT: u64 = 1_000_000;

impl TimeLimits {
    /// Rejects the statement or lets it wait for a permit, if a rule says so. Otherwise starts the timeout of its rules, and
    /// tells `chooser` which nodes they demand. Safe to repeat.
    ///
    /// `is_execute` is true for the Execute of a portal, which is checked again: a rule may be newer than the Bind, or the
    /// permit may have ended with an earlier request.
    #[inline(always)]
    pub(crate) fn apply_rules(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        query: &ParsedQuery,
        text: &[u8],
        is_execute: bool,
    ) -> Result<(), Halt> {
        ctx.may_wait_here()?;
        chooser.note_demand(ReadDemand::default());
        if ctx.shared.rules.all().is_empty() && !core.requests.is_repeating_on_primary() {
            return Ok(());
        }
        self.enforce_rules(ctx, core, chooser, query, text, is_execute)
    }

    #[cold]
    fn enforce_rules(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        query: &ParsedQuery,
        text: &[u8],
        is_execute: bool,
    ) -> Result<(), Halt> {
        // Several rules may match. The statement gets the shortest timeout, and needs a permit of each rule with a limit.
        let mut is_blocked = false;
        let mut timeout = Timeout::default();
        let mut limits = SmallVec::<u64, 4>::new();
        for rule in core.state.rules(ctx, query, text).in_force() {
            is_blocked |= rule.rejects;
            timeout = timeout.shorter(Timeout::from_millis(rule.timeout_ms.try_into().unwrap_or(u32::MAX)));
            if rule.max_concurrent > 0 {
                limits.push(rule.id);
            }
        }
        // A conflict with recovery can cancel many reads at once. A built-in rule keeps their repeats from flooding the primary.
        if core.requests.is_repeating_on_primary() {
            limits.push(REPEATED_READS_RULE);
        }

        // `reject` counts and logs the statement, so it must run only once. A message that waits comes here again, so any wait
        // for earlier responses must precede that call.
        if is_blocked {
            if core.requests.sync_group_to_fail(is_execute).is_none() {
                core.drain_all(ctx)?;
            }
            return Err(core.state.rules(ctx, query, text).reject());
        }

        // Permits and timeouts belong to one request, so a limited request is not pipelined with others.
        let slot = ctx.client.slot();
        let is_limited = timeout.get().is_some() || !limits.is_empty() || ctx.shared.rules.is_limited(slot);
        if is_limited && core.requests.outstanding() > 0 {
            return Err(WaitFor::Responses.into());
        }
        let keeps_connection = core.servers.links().iter().any(|link| is_in_use(core, link));
        for id in limits {
            let now = ctx.shared.micros();
            if let Err(waited) =
                ctx.shared.rules.acquire(slot, id, now, keeps_connection.then_some(DEADLOCK_TIMEOUT))
            {
                return Err(self.wait_for_permit(ctx, &core.requests, id, waited));
            }
        }

        // The timeout begins only now, so the time in the queue does not count.
        if timeout.get().is_some() {
            ctx.shared.rules.add_timeout(slot, timeout);
            self.start_rule_limit(ctx, &core.requests, core.state.status());
        }
        chooser.note_demand(core.state.rules(ctx, query, text).demand());
        Ok(())
    }

    /// Lets the statement wait for a permit of the rule `id`, or rejects it if it has `waited` for `query_wait_timeout`. If a
    /// server has got earlier messages whose Sync is still to come, the statement keeps waiting instead.
    fn wait_for_permit(&self, ctx: &mut Ctx<'_>, requests: &Requests, id: u64, waited: Duration) -> Halt {
        if self.wait_timeout().is_none_or(|limit| waited < limit) || !requests.is_all_answered() {
            return WaitFor::Permit.into();
        }
        let name = ctx.shared.rules.rule(id).map(|rule| rule.name).unwrap_or_default();
        let text = format!("waited {} s in the queue of rule \"{name}\"", waited.as_secs());
        base::log!(Log, "could not run statement: {text}");
        ctx.shared.segment.failures.count(CountedFailure::QueryWaitTimeout);
        Halt::fatal(WAITED_TOO_LONG, text)
    }
}

/// Frees the permits of a session that runs nothing, so that they do not hold up other sessions. Its request may have ended
/// without a response, or it may be waiting for a slow client or the end of a pause, which can take any time.
#[cold]
pub(crate) fn release_unused_permits(ctx: &mut Ctx<'_>, requests: &Requests) {
    if requests.is_all_answered()
        && matches!(ctx.client.wait(), None | Some(WaitFor::Output | WaitFor::Resume))
    {
        ctx.shared.rules.release(ctx.client.slot());
    }
}

/// Returns a rough parse result for an SQL text that is too long to keep, and a short text that stands for it when rules are
/// matched. The message is at the start of `input`, and `start` is the offset of the text in its body.
///
/// Such a message is usually streamed to the server as it arrives. But if a rule may depend on its text, the message waits until
/// it is complete, and a parser process finds its fingerprint and the tags in its comments, by which rules match. A message
/// beyond `session_memory_limit` is streamed with a warning, because a rule for one statement must not make others fail.
pub(crate) fn outline_long_text(
    ctx: &mut Ctx<'_>,
    state: &ServerState,
    header: Header,
    input: &[u8],
    start: usize,
) -> Result<(ParsedQuery, String), Halt> {
    let received = frame::body(input.get(..header.length).unwrap_or(input)).get(start..).unwrap_or_default();
    let query = ParsedQuery::too_long(received);
    let Some(rule) = state.rules(ctx, &query, b"").find_rule_for_texts().map(|it| it.name) else {
        return Ok((query, TOO_LONG_STATEMENT.to_owned()));
    };
    // The text is in memory twice: in the input, and in the job for the parser.
    if !ctx.exceeds_memory_limit(2 * header.length) {
        if input.len() < header.length {
            return Err(Halt::Incomplete);
        }
        let text = memchr::memchr(0, received).and_then(|end| received.get(..end)).unwrap_or(received);
        if let Answer::Outline(fingerprint, outline) = ctx.run_parser_task(Task::Outline, text)? {
            query.set_fingerprint(fingerprint);
            return Ok((query, format!("{TOO_LONG_STATEMENT} {outline}")));
        }
    }
    base::log!(
        Warning,
        "could not compare a statement of {} bytes with rule \"{rule}\": raise session_memory_limit or parser_memory_limit",
        header.length
    );
    Ok((query, TOO_LONG_STATEMENT.to_owned()))
}
