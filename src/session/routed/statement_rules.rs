//! Applies the rules of operators to a statement, before it takes a connection.

use std::time::Duration;

use smallvec::SmallVec;

use super::Routed;
use crate::config::Timeout;
use crate::session::client::Ctx;
use crate::session::core::servers::{WAITED_TOO_LONG, is_in_use};
use crate::session::halt::{Halt, WaitFor};
use crate::shm::CountedFailure;
use crate::sql::ParsedQuery;

/// Microseconds without progress after which a session that keeps a connection exceeds `max_concurrent`. The running statements
/// may wait for its locks or its connection, and no server can detect that deadlock.
const DEADLOCK_TIMEOUT: u64 = 1_000_000;

impl Routed {
    /// Rejects or queues the statement, or sets its nodes and its time limit. Safe to repeat.
    #[inline(always)]
    pub(super) fn apply_rules(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        self.router.demand_route(None);
        if ctx.shared.rules.all().is_empty() { Ok(()) } else { self.apply_matching_rules(ctx, query, text) }
    }

    #[cold]
    fn apply_matching_rules(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        let (mut is_blocked, mut timeout, mut limits) =
            (false, Timeout::default(), SmallVec::<[u64; 4]>::new());
        for rule in self.core.state.rules(ctx, query, text).in_force() {
            is_blocked |= rule.rejects;
            timeout = timeout.shorter(Timeout::from_millis(rule.timeout_ms.try_into().unwrap_or(u32::MAX)));
            limits.extend((rule.max_concurrent > 0).then_some(rule.id));
        }
        if is_blocked {
            if self.core.requests.uncommitted_batch().is_none() {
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
        self.router.demand_route(self.core.state.rules(ctx, query, text).route());
        Ok(())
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
        crate::log!(Log, "could not run statement: {text}");
        ctx.shared.segment.count_failure(CountedFailure::QueryWaitTimeout);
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
