//! Tracks the heartbeats of one child process, and decides whether it is *silent*, which is reported, or *lost*, which gets a
//! worker killed. Does no I/O; `liveness_check` feeds it.
//!
//! A child leaves a heartbeat in shared memory in each turn of its event loop, and the supervisor collects it in a periodic
//! *liveness check*. If the heartbeat is missing, the supervisor *pings* the child with a signal that wakes it, and the next
//! heartbeat is the answer. A *resting* child has announced that it waits for work, so it owes no heartbeat until it is pinged.

use std::time::Duration;

use base::sys::run_state::RunState;
use state::shm::{Heartbeat, Heartbeats};

/// Time without an answer to a ping after which a child is silent.
const SILENT_AFTER: Duration = Heartbeats::INTERVAL.saturating_mul(2);

/// A child is lost after it has had this much time to answer: a minute, rounded to liveness checks.
const LOST_AFTER: Duration = Heartbeats::INTERVAL.saturating_mul(17);

/// What has happened since the last heartbeat of a child. Each liveness check counts as one interval, however
/// late it runs.
#[derive(Default)]
pub(super) struct Liveness {
    is_resting: bool,
    since_heartbeat: Duration,
    /// Time since the first unanswered ping; `None` until the child is pinged.
    since_ping: Option<Duration>,
    /// The part of that time in which the child could have answered, because it was not waiting for a
    /// processor or a disk.
    time_to_answer: Duration,
    state: Option<RunState>,
}

impl Liveness {
    /// Takes the heartbeat that a liveness check has found, if any. A heartbeat clears all suspicion.
    pub(super) fn note_check(&mut self, heartbeat: Option<Heartbeat>) {
        if let Some(heartbeat) = heartbeat {
            *self = Liveness { is_resting: heartbeat == Heartbeat::Resting, ..Liveness::default() };
        } else {
            self.since_heartbeat += Heartbeats::INTERVAL;
            self.since_ping = self.since_ping.map(|time| time + Heartbeats::INTERVAL);
        }
    }

    /// Records a ping, which even a resting child must answer. A repeated ping does not restart the time of the silence.
    pub(super) fn note_ping(&mut self) {
        self.is_resting = false;
        self.since_ping.get_or_insert(Duration::ZERO);
    }

    /// Adds to the time in which a child with an unanswered ping could have answered. `state` is the kernel's view of the process,
    /// and `load` the load average of the host per processor.
    ///
    /// An overloaded host must not get its workers killed. So a runnable child is charged only with the CPU time that it has really
    /// used, and a child that waits for a disk with nothing. If the state is unknown, the interval counts only if the load is below
    /// 1.
    pub(super) fn note_state(&mut self, state: RunState, load: f64) {
        let time_to_answer = match (self.state.replace(state), state) {
            (_, RunState::Blocked | RunState::Stopped) => Heartbeats::INTERVAL,
            (_, RunState::Unknown) if load < 1.0 => Heartbeats::INTERVAL,
            (Some(RunState::Runnable(before)), RunState::Runnable(now)) => now.saturating_sub(before),
            _ => Duration::ZERO,
        };
        self.time_to_answer += time_to_answer.min(Heartbeats::INTERVAL);
    }

    /// Returns how long the child has rested, or `None` if it is awake or has been pinged since.
    pub(super) fn rest(&self) -> Option<Duration> {
        self.is_resting.then_some(self.since_heartbeat)
    }

    /// True if the last liveness check should have found a heartbeat, but has not.
    pub(super) fn is_missing(&self) -> bool {
        !self.is_resting && !self.since_heartbeat.is_zero()
    }

    /// True if the ping of an earlier liveness check is still unanswered.
    pub(super) fn is_late(&self) -> bool {
        self.since_ping.is_some_and(|time| !time.is_zero())
    }

    /// Returns the length of the silence and the last state that the kernel has reported, if the child is silent.
    pub(super) fn silence(&self) -> Option<(Duration, RunState)> {
        self.since_ping.filter(|time| *time >= SILENT_AFTER).zip(self.state)
    }

    /// True if the child has had enough chances to answer, so that it must be hanging rather than starved.
    pub(super) fn is_lost(&self) -> bool {
        self.time_to_answer >= LOST_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which a child that hangs just after a liveness check is silent, and lost; `None`: not in ten minutes.
    fn fate(last: Heartbeat, load: f64, state_after: fn(Duration) -> RunState) -> [Option<u64>; 2] {
        let mut child = Liveness::default();
        child.note_check(Some(last));
        let mut times = [None, None];
        for call in 2..172 {
            let time = Heartbeats::INTERVAL * call;
            child.note_check(None);
            if child.is_late() {
                child.note_state(state_after(time), load);
            }
            if child.is_missing() {
                child.note_ping();
            }
            if child.silence().is_some() {
                times[0].get_or_insert(time.as_secs());
            }
            if child.is_lost() {
                times[1].get_or_insert(time.as_secs());
            }
        }
        child.note_check(Some(last));
        assert!(child.silence().is_none() && !child.is_lost());
        times
    }

    #[test]
    fn hanging_child_is_silent_and_then_lost() {
        assert_eq!(fate(Heartbeat::Awake, 9.0, |_| RunState::Stopped), [Some(14), Some(66)]);
        assert_eq!(fate(Heartbeat::Awake, 9.0, |_| RunState::Blocked), [Some(14), Some(66)]);
        assert_eq!(fate(Heartbeat::Awake, 0.5, |_| RunState::Unknown), [Some(14), Some(66)]);
        assert_eq!(fate(Heartbeat::Awake, 9.0, RunState::Runnable), [Some(14), Some(70)]);
    }

    #[test]
    fn starved_child_is_only_silent() {
        assert_eq!(fate(Heartbeat::Awake, 0.5, |time| RunState::Runnable(time / 100)), [Some(14), None]);
        assert_eq!(fate(Heartbeat::Awake, 0.5, |_| RunState::InDiskWait), [Some(14), None]);
        assert_eq!(fate(Heartbeat::Awake, 9.0, |_| RunState::Unknown), [Some(14), None]);
    }

    #[test]
    fn resting_child_owes_no_sign() {
        assert_eq!(fate(Heartbeat::Resting, 0.5, |_| RunState::Blocked), [None, None]);
    }
}
