//! Report on waiting clients: no server has received their statements yet.

use super::Context;
use super::activity::wait_reason;
use super::processes::workers;
use base::sys::clock;
use state::shm::SessionStatus;

/// States in which a statement waits.
const WAITING: [SessionStatus; 3] =
    [SessionStatus::AwaitingConnection, SessionStatus::AwaitingPrimary, SessionStatus::Paused];

/// Clients that wait for the same thing.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct WaitReport {
    /// What they wait for, as in `bctl sessions`.
    pub reason: &'static str,
    pub clients: u64,
    /// Longest wait.
    pub longest_seconds: f64,
}

/// Returns the number of waiting clients for each reason.
pub fn waiting_clients(context: &Context<'_>) -> Vec<WaitReport> {
    let segment = context.segment;
    let mut waits = WAITING.map(|status| (status, 0, u64::MAX));
    for (worker, _) in workers(segment) {
        for slot in 0..segment.sessions.used(worker) {
            let status = segment.sessions.status(worker, slot);
            if let Some((_, clients, since)) = waits.iter_mut().find(|(wait, ..)| *wait == status) {
                *clients += 1;
                // 0: the wait has ended meanwhile.
                let since_millis = segment.sessions.wait(worker, slot).since_millis;
                let begun = (since_millis > 0).then_some(since_millis);
                *since = begun.map_or(*since, |begun| begun.min(*since));
            }
        }
    }
    let now = clock::unix_millis();
    let report = |(status, clients, since): (SessionStatus, u64, u64)| WaitReport {
        reason: wait_reason(status).unwrap_or_default(),
        clients,
        longest_seconds: now.saturating_sub(since) as f64 / 1e3,
    };
    waits.map(report).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};
    use state::shm::{SessionRow, WaitRow, WorkerRow};

    #[test]
    fn waiting_clients_are_counted_by_reason() {
        let segment = segment(3);
        let config = config("");
        segment.workers.set(1, &WorkerRow { pid: 11, ..WorkerRow::default() });
        let statuses = [SessionStatus::Paused, SessionStatus::Idle, SessionStatus::Paused];
        for ((slot, status), seconds) in statuses.into_iter().enumerate().zip([20, 0, 100]) {
            segment.sessions.set(1, slot, &SessionRow { status, ..SessionRow::default() });
            if status.is_waiting() {
                let since_millis = clock::unix_millis() - seconds * 1000;
                segment.sessions.set_wait(1, slot, status, &WaitRow { since_millis, ..WaitRow::default() });
            }
        }
        let waits = waiting_clients(&context(&segment, &config));
        let counts: Vec<_> = waits.iter().map(|wait| (wait.reason, wait.clients)).collect();
        assert_eq!(counts, [("connection", 0), ("primary", 0), ("pause", 2)]);
        assert_eq!(waits[0].longest_seconds, 0.0);
        assert!((100.0..160.0).contains(&waits[2].longest_seconds), "{waits:?}");
    }
}
