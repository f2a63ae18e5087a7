//! Tells whether it pays to let reads wait for the WAL positions that allow a move to their preferred standby
//! (`node_choice/preferred_moves.rs`).
//!
//! It does not pay if the standby is usually behind, or if the answers take much longer than the reads, as with a primary in another
//! region. So each standby has a credit. A move after a short wait adds to it, and a long or failed wait subtracts from it.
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

    /// Records a wait. `read` is the duration of the read after its move, and `None` if it could not move.
    pub(crate) fn record(&mut self, standby: NodeId, waited: Duration, read: Option<Duration>, now: Instant) {
        let account = self.account(standby, now);
        account.credit = match read {
            Some(read) if waited <= SHORT_WAIT + read * READ_TIMES_PER_WAIT => {
                FULL_CREDIT.min(account.credit + 1)
            }
            Some(_) => account.credit.saturating_sub(1),
            // The queried node hangs, or its pool is blocked, so each further read would lose the same time.
            None if waited >= LONGEST_MOVE_WAIT => 0,
            None => account.credit.saturating_sub(FAILURE_COST),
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
                credit.record(1, waited, read, *now);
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
