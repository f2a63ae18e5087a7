//! Decides from the roll calls whether one child is silent, and whether it is lost. Does no I/O.

use std::time::Duration;

use base::sys::run_state::RunState;
use state::shm::{LifeSign, LifeSigns};

/// Time without an answer after which a child is silent.
const SILENT_AFTER: Duration = LifeSigns::INTERVAL.saturating_mul(2);

/// Time in which a child could have answered, after which it is lost: a minute, rounded to roll calls.
const LOST_AFTER: Duration = LifeSigns::INTERVAL.saturating_mul(17);

/// What has happened since the last sign of a child. Each roll call counts as one interval, however late it is.
#[derive(Default)]
pub(super) struct Attendance {
    is_resting: bool,
    since_sign: Duration,
    /// `None` until the child is asked.
    since_question: Option<Duration>,
    /// The part of that time for which the host is not to blame.
    unexcused: Duration,
    state: Option<RunState>,
}

impl Attendance {
    /// Takes the result of a roll call.
    pub(super) fn note_call(&mut self, sign: Option<LifeSign>) {
        if let Some(sign) = sign {
            *self = Attendance { is_resting: sign == LifeSign::Resting, ..Attendance::default() };
        } else {
            self.since_sign += LifeSigns::INTERVAL;
            self.since_question = self.since_question.map(|time| time + LifeSigns::INTERVAL);
        }
    }

    pub(super) fn note_question(&mut self) {
        self.is_resting = false;
        self.since_question.get_or_insert(Duration::ZERO);
    }

    /// Takes the state of a late child, and the load of the host per processor.
    pub(super) fn note_state(&mut self, state: RunState, load: f64) {
        let unexcused = match (self.state.replace(state), state) {
            (_, RunState::Blocked | RunState::Stopped) => LifeSigns::INTERVAL,
            (_, RunState::Unknown) if load < 1.0 => LifeSigns::INTERVAL,
            (Some(RunState::Runnable(before)), RunState::Runnable(now)) => now.saturating_sub(before),
            _ => Duration::ZERO,
        };
        self.unexcused += unexcused.min(LifeSigns::INTERVAL);
    }

    /// Returns how long the child has rested, unless it was asked since.
    pub(super) fn rest(&self) -> Option<Duration> {
        self.is_resting.then_some(self.since_sign)
    }

    /// True if the last roll call should have found a sign.
    pub(super) fn is_missing(&self) -> bool {
        !self.is_resting && !self.since_sign.is_zero()
    }

    /// True if the question of an earlier roll call has no answer.
    pub(super) fn is_late(&self) -> bool {
        self.since_question.is_some_and(|time| !time.is_zero())
    }

    /// Returns the length of the silence and the last state, if the child is silent.
    pub(super) fn silence(&self) -> Option<(Duration, RunState)> {
        self.since_question.filter(|time| *time >= SILENT_AFTER).zip(self.state)
    }

    pub(super) fn is_lost(&self) -> bool {
        self.unexcused >= LOST_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which a child that hangs just after a roll call is silent, and lost; `None`: not in ten minutes.
    fn fate(last: LifeSign, load: f64, state_after: fn(Duration) -> RunState) -> [Option<u64>; 2] {
        let mut child = Attendance::default();
        child.note_call(Some(last));
        let mut times = [None, None];
        for call in 2..172 {
            let time = LifeSigns::INTERVAL * call;
            child.note_call(None);
            if child.is_late() {
                child.note_state(state_after(time), load);
            }
            if child.is_missing() {
                child.note_question();
            }
            if child.silence().is_some() {
                times[0].get_or_insert(time.as_secs());
            }
            if child.is_lost() {
                times[1].get_or_insert(time.as_secs());
            }
        }
        child.note_call(Some(last));
        assert!(child.silence().is_none() && !child.is_lost());
        times
    }

    #[test]
    fn hanging_child_is_silent_and_then_lost() {
        assert_eq!(fate(LifeSign::Awake, 9.0, |_| RunState::Stopped), [Some(14), Some(66)]);
        assert_eq!(fate(LifeSign::Awake, 9.0, |_| RunState::Blocked), [Some(14), Some(66)]);
        assert_eq!(fate(LifeSign::Awake, 0.5, |_| RunState::Unknown), [Some(14), Some(66)]);
        assert_eq!(fate(LifeSign::Awake, 9.0, RunState::Runnable), [Some(14), Some(70)]);
    }

    #[test]
    fn starved_child_is_only_silent() {
        assert_eq!(fate(LifeSign::Awake, 0.5, |time| RunState::Runnable(time / 100)), [Some(14), None]);
        assert_eq!(fate(LifeSign::Awake, 0.5, |_| RunState::InDiskWait), [Some(14), None]);
        assert_eq!(fate(LifeSign::Awake, 9.0, |_| RunState::Unknown), [Some(14), None]);
    }

    #[test]
    fn resting_child_owes_no_sign() {
        assert_eq!(fate(LifeSign::Resting, 0.5, |_| RunState::Blocked), [None, None]);
    }
}
