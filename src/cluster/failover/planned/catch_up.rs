//! Checks during a switchover whether the standby has replayed everything that sessions wrote.

use state::shm::{PgRole, Probe};

/// Replication progress since all transactions have ended.
#[derive(Debug, Clone)]
pub struct CatchUp {
    drained_at: u64,
    /// WAL position of the primary at some time after `drained_at`.
    primary_lsn: Option<u64>,
}

impl CatchUp {
    /// Starts at `drained_at` (CLOCK_MONOTONIC in microseconds), when all transactions have ended.
    pub fn since(drained_at: u64) -> CatchUp {
        CatchUp { drained_at, primary_lsn: None }
    }

    /// Returns the bytes of WAL that the standby has not replayed.
    /// `None` until both nodes were checked after `drained_at`.
    pub fn bytes_behind(&mut self, primary: &Probe, standby: &Probe) -> Option<u64> {
        let position = |probe: &Probe, role| {
            (probe.asked_at > self.drained_at && probe.pg_role == role).then_some(probe.replay_lsn)
        };
        if self.primary_lsn.is_none() {
            self.primary_lsn = position(primary, PgRole::Primary).filter(|written| *written > 0);
        }
        Some(self.primary_lsn?.saturating_sub(position(standby, PgRole::Standby)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_checks_and_writes_in_time_count() {
        let probe =
            |pg_role, asked_at, replay_lsn| Probe { pg_role, asked_at, replay_lsn, ..Probe::default() };
        let primary = |asked_at, lsn| probe(PgRole::Primary, asked_at, lsn);
        let standby = |asked_at, lsn| probe(PgRole::Standby, asked_at, lsn);
        let mut catch_up = CatchUp::since(1000);
        assert_eq!(catch_up.bytes_behind(&primary(1000, 70), &standby(1001, 70)), None);
        assert_eq!(catch_up.bytes_behind(&primary(1001, 0), &standby(1001, 70)), None);
        assert_eq!(catch_up.bytes_behind(&probe(PgRole::Unknown, 1001, 90), &standby(1001, 70)), None);
        assert_eq!(catch_up.bytes_behind(&primary(1001, 90), &standby(1000, 90)), None);
        assert_eq!(catch_up.bytes_behind(&primary(1002, 95), &standby(1002, 80)), Some(10));
        assert_eq!(catch_up.bytes_behind(&primary(1003, 99), &standby(1003, 93)), Some(0));
        assert_eq!(catch_up.bytes_behind(&primary(1003, 99), &primary(1003, 99)), None);
    }
}
