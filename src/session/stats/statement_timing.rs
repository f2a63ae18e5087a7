//! Counts the work of a session in shared memory.

use std::time::Instant;

use super::activity::{Activity, MAX_LOGGED};
use crate::route;
use crate::route::adaptive::{Choice, ChoiceReason, RunningStatement, StatementClass};
use crate::session::Session;
use crate::session::context::{Ctx, WorkerState};
use crate::shm::{SessionCount, TrafficCounts};
use crate::sys::clock;
use crate::types::NodeId;

impl Activity {
    /// Returns the counters of the session's user and database.
    #[inline]
    pub(crate) fn counts(&self) -> &TrafficCounts {
        &self.counts
    }

    /// Records how the node for the next statement was chosen.
    pub(crate) fn note_choice(&mut self, choice: Option<Choice>) {
        self.choice = choice;
    }

    /// Drops the part of the last statement that was kept only for `log_min_duration_statement`.
    #[inline]
    pub(crate) fn shorten_last_statement(&mut self) {
        if self.last_statement.capacity() > 4 * MAX_LOGGED {
            self.last_statement.truncate(MAX_LOGGED);
            self.last_statement.shrink_to(MAX_LOGGED);
        }
    }

    /// Adds to a total of the session's user and database.
    #[inline]
    pub(crate) fn count(&self, count: SessionCount, more: u64) {
        self.counts.add(count, more);
    }

    /// Counts a statement that is being prepared on a server. Clients replace the unnamed one all the time.
    pub(crate) fn count_server_parse(&self, name: &[u8]) {
        if !name.is_empty() {
            self.count(SessionCount::ServerParses, 1);
        }
    }

    /// Tells adaptive load balancing that a statement is being sent.
    #[inline(always)]
    pub(crate) fn begin_measurement(
        &mut self,
        shared: &WorkerState,
        node: NodeId,
        class: StatementClass,
    ) -> Option<RunningStatement> {
        let choice = self.choice.take();
        if !shared.common.routes.must_measure_statements() {
            return None;
        }
        let why = match choice {
            Some(choice) if choice.node == node && choice.explored => ChoiceReason::Explored,
            Some(choice) if choice.node == node => ChoiceReason::Chosen,
            _ => ChoiceReason::Given,
        };
        let model = route::adaptive_model(&shared.segment)?;
        Some(model.begin(&shared.common.routes.adaptive, shared.worker, node, class, why, shared.micros()))
    }

    /// Records that the next statement waits for a server.
    pub(crate) fn note_wait_start(&mut self, now: Instant) {
        self.wait_start = Some(now);
    }

    /// Counts the time of a wait, if there was one.
    #[inline]
    pub(crate) fn count_wait(&mut self, now: Instant) {
        if let Some(start) = self.wait_start.take() {
            self.count(SessionCount::WaitMicros, clock::micros(now.saturating_duration_since(start)));
        }
    }
}

impl Session {
    /// Starts to count the session's statements.
    pub(crate) fn begin_timing(&mut self, ctx: &Ctx<'_>) {
        let (shared, key) = (&*ctx.shared, &self.identity.key);
        self.activity.counts = shared.segment.traffic_counts(shared.worker, &key.user, &key.database);
        self.activity.count(SessionCount::Logins, 1);
        self.activity.count(SessionCount::ServerAssignments, self.servers.links.len() as u64);
    }
}
