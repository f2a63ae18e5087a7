//! Pause: sessions start no transaction until an operator resumes them, and no node is taken out.
//!
//! The state is in the segment, so that it survives restarts of children and is independent of failovers.

use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::reply_queue::{DeferredRequests, Outcome};
use super::upgrade::{ServiceOwner, UPGRADE_IN_PROGRESS};
use crate::admin::AccessLevel;
use crate::admin::{Context, pgbouncer};
use crate::cluster::failover::{self, Cause, Ticket};
use crate::ipc::message::Answer;
use crate::log::{Level, Line};
use crate::shm::EventKind;
use crate::sys::clock;
use crate::types::NodeId;

/// Longest time that a pause request waits for running transactions.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval for checking whether they have ended.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The tickets are far above those of the failover manager, which count from one.
const FIRST_TICKET: Ticket = 1 << 63;

const OLD_SESSIONS: &str =
    "the program from before the upgrade still has sessions, and these cannot be paused";

const RESUMED: &str = "resumed before all transactions had ended";

/// State of the pause.
pub(super) struct PauseState {
    /// Requests that wait for running transactions.
    waiting: DeferredRequests<()>,
    /// End of a forgotten pause.
    expires_at: Option<Instant>,
    /// Nodes that have failed during the pause.
    failed: Vec<NodeId>,
}

impl Default for PauseState {
    fn default() -> Self {
        PauseState { waiting: DeferredRequests::new(FIRST_TICKET), expires_at: None, failed: Vec::new() }
    }
}

impl PauseState {
    /// Time of the next check.
    pub(super) fn due(&self) -> Option<Instant> {
        let check = (!self.waiting.is_empty()).then(|| Instant::now() + DRAIN_CHECK_INTERVAL);
        check.into_iter().chain(self.expires_at).min()
    }
}

impl Supervisor {
    pub(super) fn pause(&mut self) -> Outcome {
        let refused = |why: &str| Outcome::Answered(Answer::Refused(why.to_owned()));
        if self.service_owner != ServiceOwner::Current {
            return refused(UPGRADE_IN_PROGRESS);
        }
        if self.predecessor.is_some() {
            return refused(OLD_SESSIONS);
        }
        self.begin_pause("requested by an operator");
        self.pause.waiting.add((), DRAIN_TIMEOUT)
    }

    pub(super) fn begin_pause(&mut self, reason: &str) {
        self.set_paused(true, reason);
        self.pause.expires_at = self.config.max_pause_duration.map(|limit| Instant::now() + limit);
    }

    pub(super) fn resume(&mut self) -> Answer {
        if self.segment.pause.number().is_none() {
            return Answer::Refused("nothing is paused".to_owned());
        }
        if !self.segment.cluster_move.is_paused_by_operator() {
            return Answer::Refused("the pause belongs to a move: see bctl cluster status".to_owned());
        }
        self.end_pause("requested by an operator");
        Answer::Done
    }

    pub(super) fn end_pause(&mut self, reason: &str) {
        (self.pause.expires_at, self.pause.failed) = (None, Vec::new());
        self.set_paused(false, reason);
        let refusal = Answer::Refused(RESUMED.to_owned());
        self.answer_pauses(|_| Some(refusal.clone()));
    }

    /// Refuses to take a node out during a pause: its server is probably being restarted. A server that is still
    /// down afterwards is reported again.
    pub(super) fn refuse_failover_in_pause(&mut self, request: &failover::Request) -> Option<Answer> {
        if matches!(request, failover::Request::Report(_)) && self.segment.pause.number().is_some() {
            return Some(Answer::Refused("no server is changed during a pause".to_owned()));
        }
        let changes_roles = matches!(
            request,
            failover::Request::Promote { .. }
                | failover::Request::Detach { .. }
                | failover::Request::ForceDetach { .. }
        );
        if changes_roles && self.segment.cluster_move.is_moving() {
            return Some(Answer::Refused("a move to another cluster is in progress".to_owned()));
        }
        let (failover::Request::Failed { node, reason, cause }
        | failover::Request::FailureConfirmed { node, reason, cause }) = request
        else {
            return None;
        };
        let is_unreachable = matches!(cause, Cause::Session | Cause::Shutdown | Cause::HealthCheck);
        if self.segment.pause.number().is_none() || !is_unreachable {
            return None;
        }
        if !self.pause.failed.contains(node) {
            self.pause.failed.push(*node);
            let text = format!("node {node} does not respond, but stays in use until the end of the pause");
            Line::new(Level::Log, text).detail(reason.clone()).emit();
        }
        Some(Answer::Refused("no node is taken out during a pause".to_owned()))
    }

    fn set_paused(&mut self, paused: bool, reason: &str) {
        self.segment.cluster_move.set_paused_by_operator(paused);
        self.update_pause(reason);
    }

    /// Holds the sessions as long as an operator or a move needs that.
    pub(super) fn update_pause(&mut self, reason: &str) {
        let paused =
            self.segment.cluster_move.is_paused_by_operator() || self.segment.cluster_move.is_moving();
        let mut last_generation = self.segment.generation.get();
        if self.segment.pause.number().is_some() != paused {
            self.segment.pause.set_paused(paused);
            let kind = if paused { EventKind::Pause } else { EventKind::Resume };
            self.note_event(kind, "", reason);
        }
        self.announce_cluster_changes(&mut last_generation);
    }

    /// Answers pause requests when the running transactions have ended, and ends a forgotten pause; called once
    /// per loop.
    pub(super) fn check_pauses(&mut self) {
        if self.pause.expires_at.is_some_and(|at| at <= Instant::now()) {
            let limit = self.config.max_pause_duration.unwrap_or_default().as_secs();
            crate::log!(Warning, "the pause has ended after {limit} s (max_pause_duration)");
            self.end_pause("max_pause_duration has passed");
        }
        if self.pause.waiting.is_empty() {
            return;
        }
        let answer = self.confirm_pause(None);
        self.answer_pauses(|is_late| (is_late || answer != Answer::Draining).then(|| answer.clone()));
    }

    /// Tells whether the pause of a database, or of all, has left no running work on this member.
    pub(super) fn confirm_pause(&self, database: Option<&str>) -> Answer {
        let segment = &self.segment;
        let is_paused =
            |name| segment.database_holds.all().any(|hold| hold.is_paused && hold.database.as_str() == name);
        let has_work = match (database, segment.pause.number()) {
            (Some(name), _) if is_paused(name) => {
                let context = Context {
                    segment,
                    config: &self.config,
                    access: AccessLevel::Operator,
                    session: None,
                    now: clock::unix_seconds(),
                };
                pgbouncer::has_servers(&context, name)
            }
            (None, Some(_)) if self.predecessor.is_some() => return Answer::Refused(OLD_SESSIONS.to_owned()),
            (None, Some(number)) => {
                self.processes.workers().any(|(worker, _)| segment.pause.drained_pause(worker) != number)
            }
            _ => return Answer::Refused(RESUMED.to_owned()),
        };
        if has_work { Answer::Draining } else { Answer::Done }
    }

    /// `answer` gets whether the time of the request is over.
    fn answer_pauses(&mut self, answer: impl Fn(bool) -> Option<Answer>) {
        for (ticket, answer) in self.pause.waiting.take_answered(|(), is_late| answer(is_late)) {
            self.complete_reply(ticket, &answer);
        }
    }
}
