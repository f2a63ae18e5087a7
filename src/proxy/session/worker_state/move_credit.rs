//! Tells whether it pays to let reads wait for the WAL positions that allow a move to their preferred standby
//! (`node_choice/preferred_moves.rs`).
//!
//! It does not pay if the standby is usually behind, or if the answers take much longer than the reads, as with a primary in another
//! region. So each standby has a credit. A move after a short wait adds to it, and a long or failed wait subtracts from it.
//! A move that also had to query the standby's position leaves the credit as it is. Under frequent writes most moves need that second
//! query, and they then cost more than the misses that they avoid.
//!
//! When the credit is used up, only an occasional read waits, to find out whether things have changed.

use std::time::{Duration, Instant};

use super::LONGEST_MOVE_WAIT;
use base::types::NodeId;

/// A wait is short if it takes no longer than one page from a disk, plus `READ_TIMES_PER_WAIT`.
const SHORT_WAIT: Duration = Duration::from_millis(1);
/// Multiple of its own duration that a read may wait. Under load, a position query stands in the same queues as a read, and the
/// read may have to wait for two of them, because the running one is too old.
const READ_TIMES_PER_WAIT: u32 = 2;
/// Cost of a wait without a move. A move counts 1, so three of four waits must succeed.
const FAILURE_COST: u32 = 3;
const FIRST_CREDIT: u32 = 16;
const AMPLE_CREDIT: u32 = 32;
const FULL_CREDIT: u32 = 64;
/// Minimum time between two waits without credit.
const TRIAL_INTERVAL: Duration = Duration::from_millis(250);
/// After a long wait, the next trial is delayed by this many times its duration.
const PAUSES_PER_WAIT: u32 = 20;

/// How a wait for a move has ended.
#[derive(Clone, Copy)]
pub(crate) enum MoveOutcome {
    /// The read has moved, and has then taken the time `read`.
    Moved {
        read: Duration,
        has_queried_standby: bool,
    },
    Stayed,
}

/// The credits of the standbys in one worker.
#[derive(Default)]
pub(crate) struct MoveCredit {
    accounts: Vec<Account>,
}

struct Account {
    standby: NodeId,
    credit: u32,
    /// When a read may wait again although the credit is used up.
    next_trial: Instant,
}

impl MoveCredit {
    fn account(&mut self, standby: NodeId, now: Instant) -> &mut Account {
        match self.accounts.iter().position(|account| account.standby == standby) {
            Some(at) => &mut self.accounts[at],
            None => self.accounts.push_mut(Account { standby, credit: FIRST_CREDIT, next_trial: now }),
        }
    }

    /// Returns whether a read may begin to wait for a move to this standby.
    pub(crate) fn admit(&mut self, standby: NodeId, now: Instant) -> bool {
        let account = self.account(standby, now);
        let is_trial = account.credit == 0 && now >= account.next_trial;
        if is_trial {
            account.next_trial = now + TRIAL_INTERVAL;
        }
        is_trial || account.credit > 0
    }

    /// True if many recent waits for this standby have paid.
    pub(crate) fn is_ample(&self, standby: NodeId) -> bool {
        self.accounts.iter().any(|account| account.standby == standby && account.credit >= AMPLE_CREDIT)
    }

    /// Records a wait.
    pub(crate) fn record(&mut self, standby: NodeId, waited: Duration, outcome: MoveOutcome, now: Instant) {
        let account = self.account(standby, now);
        account.credit = match outcome {
            MoveOutcome::Moved { read, .. } if waited > SHORT_WAIT + read * READ_TIMES_PER_WAIT => {
                account.credit.saturating_sub(1)
            }
            // A trial nearly always needs the standby's position, because nobody has asked for it lately.
            MoveOutcome::Moved { has_queried_standby: true, .. } => account.credit.max(1),
            MoveOutcome::Moved { .. } => FULL_CREDIT.min(account.credit + 1),
            // The queried node hangs, or its pool is blocked, so each further read would lose the same time.
            MoveOutcome::Stayed if waited >= LONGEST_MOVE_WAIT => 0,
            MoveOutcome::Stayed => account.credit.saturating_sub(FAILURE_COST),
        };
        if account.credit == 0 {
            account.next_trial = account.next_trial.max(now + TRIAL_INTERVAL.max(waited * PAUSES_PER_WAIT));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_micros(200);

    /// Lets one read in each millisecond of a second ask to wait, and returns how many may.
    fn count_waits(
        credit: &mut MoveCredit,
        now: &mut Instant,
        waited: Duration,
        read: Option<Duration>,
    ) -> usize {
        let mut waits = 0;
        for _ in 0..1000 {
            *now += Duration::from_millis(1);
            if credit.admit(1, *now) {
                let moved = |read| MoveOutcome::Moved { read, has_queried_standby: false };
                credit.record(1, waited, read.map_or(MoveOutcome::Stayed, moved), *now);
                waits += 1;
            }
        }
        waits
    }

    #[test]
    fn waits_stop_while_they_fail_and_resume_afterwards() {
        let (mut credit, mut now) = (MoveCredit::default(), Instant::now());
        assert_eq!(count_waits(&mut credit, &mut now, SHORT, Some(SHORT)), 1000);
        assert!(credit.is_ample(1) && !credit.is_ample(2));
        assert_eq!(count_waits(&mut credit, &mut now, SHORT, None), 25);
        assert_eq!(count_waits(&mut credit, &mut now, SHORT, None), 4);
        assert!(!credit.is_ample(1) && credit.admit(2, now));
        assert!(count_waits(&mut credit, &mut now, SHORT, Some(SHORT)) >= 750);
    }

    #[test]
    fn moves_that_query_the_standby_do_not_make_up_for_failures() {
        for has_queried_standby in [false, true] {
            let (mut credit, now) = (MoveCredit::default(), Instant::now());
            let moved = MoveOutcome::Moved { read: SHORT, has_queried_standby };
            for outcome in [moved, moved, moved, moved, MoveOutcome::Stayed].repeat(20) {
                credit.record(1, SHORT, outcome, now);
            }
            assert_eq!(credit.admit(1, now), !has_queried_standby);
            credit.record(1, SHORT, moved, now);
            assert!(credit.admit(1, now), "a successful trial lets the reads wait again");
        }
    }

    #[test]
    fn one_timeout_stops_the_waits() {
        assert_eq!(count_waits(&mut MoveCredit::default(), &mut Instant::now(), LONGEST_MOVE_WAIT, None), 1);
    }

    #[test]
    fn only_long_reads_wait_for_a_distant_primary() {
        let distant = Duration::from_millis(30);
        for (read, expected) in [(SHORT, 17), (distant, 1000)] {
            let waits = count_waits(&mut MoveCredit::default(), &mut Instant::now(), distant, Some(read));
            assert_eq!(waits, expected);
        }
    }
}
