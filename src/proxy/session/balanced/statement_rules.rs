//! Applies the rules of operators to a statement, before it takes a connection.

use std::time::Duration;

use smallvec::SmallVec;

use super::Balanced;
use crate::session::client::{Ctx, TOO_LONG_STATEMENT};
use crate::session::core::servers::{WAITED_TOO_LONG, is_in_use};
use crate::session::halt::{Halt, WaitFor};
use base::wire::frame::{self, Header};
use routing::parser::{Answer, Task};
use sql::ParsedQuery;
use state::config::Timeout;
use state::shm::{CountedFailure, REPEATED_READS_RULE};

/// Microseconds without progress after which a session that keeps a connection exceeds `max_concurrent`. The running statements
/// may wait for its locks or its connection, and no server can detect that deadlock.
const DEADLOCK_TIMEOUT: u64 = 1_000_000;

impl Balanced {
    /// Rejects or queues the statement, or sets its nodes and its time limit. Safe to repeat.
    ///
    /// `is_execute`: for the Execute of a portal. A rule may be newer than its Bind, or the permit of an earlier request may have ended.
    #[inline(always)]
    pub(super) fn apply_rules(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        is_execute: bool,
    ) -> Result<(), Halt> {
        ctx.may_wait_here()?;
        self.chooser.demand_route(None);
        if ctx.shared.rules.all().is_empty() && !self.core.requests.is_repeating_on_primary() {
            return Ok(());
        }
        self.apply_matching_rules(ctx, query, text, is_execute)
    }

    #[cold]
    fn apply_matching_rules(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        is_execute: bool,
    ) -> Result<(), Halt> {
        let mut is_blocked = false;
        let mut timeout = Timeout::default();
        let mut limits = SmallVec::<[u64; 4]>::new();
        for rule in self.core.state.rules(ctx, query, text).in_force() {
            is_blocked |= rule.rejects;
            timeout = timeout.shorter(Timeout::from_millis(rule.timeout_ms.try_into().unwrap_or(u32::MAX)));
            if rule.max_concurrent > 0 {
                limits.push(rule.id);
            }
        }
        if self.core.requests.is_repeating_on_primary() {
            limits.push(REPEATED_READS_RULE);
        }
        if is_blocked {
            if self.core.requests.sync_group_to_fail(is_execute).is_none() {
                self.drain(ctx)?;
            }
            return Err(self.core.state.rules(ctx, query, text).reject());
        }
        let slot = ctx.client.slot();
        let is_limited = timeout.get().is_some() || !limits.is_empty() || ctx.shared.rules.is_limited(slot);
        if is_limited && self.core.requests.outstanding() > 0 {
            // Permits and time limits belong to one request, so it is not pipelined with others.
            return Err(WaitFor::Responses.into());
        }
        let keeps_connection = self.core.servers.links().iter().any(|link| is_in_use(&self.core, link));
        for id in limits {
            let now = ctx.shared.micros();
            if let Err(waited) =
                ctx.shared.rules.acquire(slot, id, now, keeps_connection.then_some(DEADLOCK_TIMEOUT))
            {
                return Err(self.wait_for_permit(ctx, id, waited));
            }
        }
        if timeout.get().is_some() {
            ctx.shared.rules.add_timeout(slot, timeout);
            self.limits.start_rule_limit(ctx, &self.core.requests, self.core.state.status());
        }
        self.chooser.demand_route(self.core.state.rules(ctx, query, text).route());
        Ok(())
    }

    /// Classifies a text that is too long to keep, and returns a short one that stands for it. `start`: its offset in the
    /// body of the message.
    ///
    /// Such a message is usually streamed. But if a rule may depend on its text, the message waits until it is complete, and a
    /// parser process finds its fingerprint and tags. A message beyond `session_memory_limit` is streamed with a warning,
    /// because a rule for one statement must not make others fail.
    pub(super) fn outline_long_text(
        &self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        start: usize,
    ) -> Result<(ParsedQuery, String), Halt> {
        let received =
            frame::body(rest.get(..header.length).unwrap_or(rest)).get(start..).unwrap_or_default();
        let query = ParsedQuery::too_long(received);
        let Some(rule) = self.core.state.rules(ctx, &query, b"").find_rule_for_texts().map(|it| it.name)
        else {
            return Ok((query, TOO_LONG_STATEMENT.to_owned()));
        };
        // The job of the parser has a copy.
        if !ctx.exceeds_memory_limit(2 * header.length) {
            if rest.len() < header.length {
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

    /// Lets the statement wait until `query_wait_timeout`.
    fn wait_for_permit(&self, ctx: &mut Ctx<'_>, id: u64, waited: Duration) -> Halt {
        if self.limits.wait_timeout().is_none_or(|limit| waited < limit)
            || !self.core.requests.is_all_answered()
        {
            return WaitFor::Permit.into();
        }
        let name = ctx.shared.rules.rule(id).map(|rule| rule.name).unwrap_or_default();
        let text = format!("waited {} s in the queue of rule \"{name}\"", waited.as_secs());
        base::log!(Log, "could not run statement: {text}");
        ctx.shared.segment.failures.count(CountedFailure::QueryWaitTimeout);
        Halt::reject(WAITED_TOO_LONG, text)
    }

    /// Frees the permits of a request that has ended without a response, or that waits for its client or an operator.
    #[cold]
    pub(crate) fn release_unused_permits(&self, ctx: &mut Ctx<'_>) {
        if self.core.requests.is_all_answered()
            && matches!(ctx.client.wait(), None | Some(WaitFor::Output | WaitFor::Resume))
        {
            ctx.shared.rules.release(ctx.client.slot());
        }
    }
}
