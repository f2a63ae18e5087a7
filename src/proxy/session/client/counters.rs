//! Counts the work of a session in shared memory.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::Client;
use super::activity::MAX_LOGGED;
use super::context::Ctx;
use crate::pool::{Checkout, Failure, FailureKind, Phase};
use crate::session::worker_state::{WorkerState, WorkerTask, end_measurement};
use base::log;
use base::sys::clock;
use base::types::NodeId;
use base::wire::backend::ErrorFields;
use base::wire::sqlstate;
use routing::route::adaptive::{Choice, ChoiceReason, Outcome, RunningStatement, StatementClass};
use routing::route::{self, CounterClass, statement_class};
use sql::ParsedQuery;
use state::shm::{Cause, SessionCount, TrafficCounts};

impl Client {
    /// Returns the counters of the session's user and database.
    #[inline]
    pub(crate) fn counts(&self) -> &TrafficCounts {
        &self.activity.counts
    }

    /// Records how the node for the next statement was chosen.
    pub(crate) fn note_choice(&mut self, choice: Option<Choice>) {
        self.activity.choice = choice
            .map(|it| (it.node, if it.explored { ChoiceReason::Explored } else { ChoiceReason::Chosen }));
    }

    /// Drops the part of the last statement that was kept only for `log_min_duration_statement`.
    #[inline]
    pub(crate) fn shorten_last_statement(&mut self) {
        if self.activity.last_statement.capacity() > 4 * MAX_LOGGED {
            self.activity.last_statement.truncate(MAX_LOGGED);
            self.activity.last_statement.shrink_to(MAX_LOGGED);
        }
    }

    /// Adds to a total of the session's user and database.
    #[inline]
    pub(crate) fn count(&self, count: SessionCount, more: u64) {
        self.activity.counts.add(count, more);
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
        let choice = self.activity.choice.take();
        if !shared.compares_nodes() {
            return None;
        }
        let why = match choice {
            Some((chosen, why)) if chosen == node => why,
            _ => ChoiceReason::Given,
        };
        let model = route::adaptive_model(&shared.segment)?;
        Some(model.begin(&shared.common.routes.adaptive, shared.worker, node, class, why, shared.micros()))
    }

    /// Records that the next statement waits for a server.
    pub(super) fn note_wait_start(&mut self, now: Instant) {
        self.activity.wait_start = Some(now);
    }

    /// True if the next statement has waited for a server.
    #[inline]
    pub(crate) fn has_waited(&self) -> bool {
        self.activity.wait_start.is_some()
    }

    /// Counts the time of a wait, if there was one.
    #[inline]
    pub(crate) fn count_wait(&mut self, now: Instant) {
        if let Some(start) = self.activity.wait_start.take() {
            let micros = clock::micros(now.saturating_duration_since(start));
            self.count(SessionCount::WaitMicros, micros);
            let waited = &mut self.activity.statistics.wait_micros;
            *waited = waited.saturating_add(micros.try_into().unwrap_or(u32::MAX));
        }
    }

    /// Records that a node is unreachable.
    fn record_unreachable(&mut self, shared: &WorkerState, node: NodeId) {
        if let Some(ticket) = self.begin_measurement(shared, node, StatementClass::UNKNOWN) {
            end_measurement(shared, ticket, 0, Outcome::Lost);
        }
    }
}

impl Ctx<'_> {
    pub(crate) fn count_statement(&mut self, node: NodeId, query: &ParsedQuery, rule: u8) {
        let counters = self.shared.segment.counters.of(self.shared.worker, node);
        let class = query.statements.first().map_or(CounterClass::Other, statement_class);
        let counter = match class {
            CounterClass::Select => {
                if self.shared.cluster.primary == Some(node) {
                    self.shared.segment.routing.count_primary_read(self.shared.worker, rule);
                }
                &counters.select
            }
            CounterClass::Insert => &counters.insert,
            CounterClass::Update => &counters.update,
            CounterClass::Delete => &counters.delete,
            CounterClass::Ddl => &counters.ddl,
            CounterClass::Other => &counters.other,
        };
        counter.fetch_add(1, Relaxed);
    }

    /// Counts a finished transaction, including a single-statement transaction.
    #[inline(always)]
    pub(crate) fn count_transaction(&self, node: NodeId, committed: bool) {
        let counters = self.shared.segment.counters.of(self.shared.worker, node);
        let counter = if committed { counters.committed } else { counters.aborted };
        counter.fetch_add(1, Relaxed);
        self.client.count(SessionCount::Transactions, 1);
    }

    /// Counts a checkout as pool hit or miss; a pooled connection that is still being reset is a hit.
    pub(crate) fn count_checkout(&self, node: NodeId, checkout: &Checkout) {
        let is_reset =
            |slot| self.pool.peek(slot).is_some_and(|backend| matches!(backend.phase, Phase::Resetting(_)));
        let is_there = match checkout {
            Checkout::Ready(_) => true,
            Checkout::Opening(slot) => is_reset(*slot),
            Checkout::Failed(_) | Checkout::Full => false,
        };
        let counters = self.shared.segment.counters.of(self.shared.worker, node);
        let counter = if is_there { counters.pool_hits } else { counters.pool_misses };
        counter.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_error(&self, node: NodeId, fields: &ErrorFields<'_>) {
        let counters = self.shared.segment.counters.of(self.shared.worker, node);
        let counter = match fields.severity_nonlocalized.unwrap_or(fields.severity) {
            b"PANIC" => &counters.panic,
            b"FATAL" => &counters.fatal,
            _ => &counters.error,
        };
        counter.fetch_add(1, Relaxed);
        if fields.sqlstate() == sqlstate::DISK_FULL {
            self.shared.segment.nodes.note_full_disk(node);
        }
    }

    pub(crate) fn report_unreachable(&mut self, node: NodeId, failure: &Failure) {
        if let FailureKind::TooManyConnections(limit) = failure.kind {
            let Some(limit) = limit else { return };
            // A new client may need no room (`login/full_server.rs`), so its login decides about that.
            if self.client.has_logged_in() {
                let filter = limit.idle_filter(node, self.client.key());
                self.shared.tasks.push(WorkerTask::CloseIdleConnections(filter));
            }
        }
        // LOG and not WARNING: the client does not need this message, as its statement goes to another node.
        if matches!(failure.kind, FailureKind::Unreachable | FailureKind::Unavailable) {
            self.client.record_unreachable(self.shared, node);
            self.leave_unreachable_home(node);
        }
        if failure.kind == FailureKind::Unreachable {
            if !self.client.should_report(self.shared.now, node) {
                return;
            }
            let config = &self.config;
            let host = config.backend_hostname.get(node);
            let port = config.backend_port.get(node);
            let text =
                format!("failed to connect to PostgreSQL server on \"{host}:{port}\", getsockopt() failed");
            log::Line::new(log::Level::Log, text).detail(failure.text.as_str()).emit();
            self.shared.tasks.push(WorkerTask::Unreachable {
                node,
                reason: failure.text.clone(),
                cause: Cause::Session,
            });
        } else {
            base::log!(Log, "failed to create a backend {} connection: {}", node, failure.text);
        }
    }
}
