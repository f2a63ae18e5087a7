//! Lifetime of a worker (`child_life_time`, `child_max_connections`) and its fair share of new clients.
//!
//! Decides by the worker rows in shared memory; knows only the number of its sessions.

use std::time::{Duration, Instant};

use super::{TICK, Worker};
use admin::ipc::exit_code::{NO_RESTART, RESTART};
use base::wire::sqlstate;
use state::config::ProcessManagementMode;
use state::shm::WorkerRow;

/// Maximum time for which a worker leaves new clients to workers with fewer clients. Then it accepts a client in
/// any case: the other workers may be blocked.
const MAX_BACKOFF: Duration = Duration::from_millis(20);

/// Interval at which a worker checks during its backoff whether the other workers have caught up.
const BACKOFF_CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// Whether a worker accepts clients at the moment.
#[derive(Default)]
pub(super) struct Accepting {
    /// End of the pause after EMFILE or ENOMEM.
    pub(super) paused_until: Option<Instant>,
    /// Set while new clients are left to workers with fewer clients.
    pub(super) backoff: Option<AcceptBackoff>,
}

/// Time in which a worker leaves new clients to the others.
pub(super) struct AcceptBackoff {
    /// Next check whether other workers still have fewer clients.
    next_check: Instant,
    /// End in any case.
    deadline: Instant,
}

impl Worker {
    /// Returns the exit code if the worker is unused and must exit: it stops, is surplus or reached a limit.
    pub(super) fn exit_code(&self) -> Option<i32> {
        if !self.is_unused() || self.net.is_closing() || self.serves_other_workers() {
            return None;
        }
        if self.stopping {
            return Some(0);
        }
        if self.exit_when_idle {
            return Some(NO_RESTART);
        }
        let served = self.row.client_connections;
        if self.has_reached_max_connections() {
            base::log!(Log, "child exiting, {served} connections reached");
            return Some(RESTART);
        }
        if self.life_time_end().is_some_and(|at| at <= Instant::now()) {
            let seconds = self.sessions.shared.common.config.child_life_time.unwrap_or_default().as_secs();
            base::log!(Debug1, "child life {seconds} seconds expired");
            return Some(RESTART);
        }
        None
    }

    /// True if this worker relays a TLS connection for another worker, or keeps the row of a connection that is
    /// moving.
    pub(super) fn serves_other_workers(&self) -> bool {
        self.net.relay_count() > 0 || self.sessions.pool.connections.has_departures()
    }

    /// Recalls the relayed connections if nothing else keeps this worker from its end. Called once a second.
    pub(super) fn maintain_relays(&mut self) {
        self.reserve_relay_descriptors();
        let is_due = self.stopping
            || self.exit_when_idle
            || self.has_reached_max_connections()
            || self.life_time_end().is_some_and(|at| at <= Instant::now());
        if is_due && self.is_unused() && self.net.relay_count() > 0 {
            self.sessions.pool.recall_relayed(&mut self.net);
        }
    }

    /// True if `child_max_connections` is reached.
    fn has_reached_max_connections(&self) -> bool {
        self.is_at_max_connections(&self.row)
    }

    fn is_at_max_connections(&self, worker: &WorkerRow) -> bool {
        let most = u64::try_from(self.sessions.shared.common.config.child_max_connections).unwrap_or(0);
        most > 0 && worker.client_connections >= most
    }

    /// True if the worker accepts no client, so that it can exit.
    ///
    /// Its sessions and relayed connections may last for days, and its successor starts only after its exit. So it goes on
    /// accepting clients if no other worker can take them.
    fn is_retiring(&self) -> bool {
        if !self.exit_when_idle && !self.has_reached_max_connections() {
            return false;
        }
        let exits_soon = self.sessions.count() == 0 && self.net.relay_count() == 0;
        let shared = &self.sessions.shared;
        let takes_clients = |worker: usize| {
            let row = shared.segment.workers.get(worker);
            row.pid != 0
                && row.listens
                && !self.is_at_max_connections(&row)
                && !shared.segment.workers.is_refusing(worker)
        };
        exits_soon
            || (0..shared.segment.sizes().workers)
                .any(|worker| worker != shared.worker && takes_clients(worker))
    }

    /// When an idle worker is replaced. Workers that had no client yet are kept.
    fn life_time_end(&self) -> Option<Instant> {
        let life = self.sessions.shared.common.config.child_life_time?;
        let counts = self.sessions.shared.common.config.process_management_mode
            == ProcessManagementMode::Static
            && self.row.client_connections > 0
            && self.is_unused();
        counts.then(|| self.last_disconnect + life)
    }

    /// Time until the next action that no event triggers.
    pub(super) fn time_to_next_deadline(&self) -> Option<Duration> {
        let life_time_end = match self.life_time_end() {
            Some(end) if !self.serves_other_workers() => Some(end),
            _ => None,
        };
        let next = [
            self.accepting.backoff.as_ref().map(|backoff| backoff.next_check),
            self.expiry(),
            life_time_end,
            self.delayed_errors.next(),
        ]
        .into_iter()
        .flatten()
        .min()?;
        // One millisecond more, so that the action is due when the wait ends.
        Some(next.saturating_duration_since(Instant::now()) + Duration::from_millis(1))
    }

    /// When the next idle connection expires. With clients, the tick of every second checks that.
    fn expiry(&self) -> Option<Instant> {
        let life = self.sessions.shared.common.config.connection_life_time?;
        if !self.is_unused() {
            return None;
        }
        let kept = self.sessions.pool.slots().filter(|(_, backend)| backend.holder.is_none());
        let oldest = kept.map(|(_, backend)| backend.usage.idle_since).min()?;
        // Only the tick closes expired connections, so an earlier wake-up would find nothing to do.
        Some((oldest + life).max(self.timer.next_tick))
    }

    /// Ends the backoff if its time is over or no other worker has fewer clients.
    pub(super) fn update_accept_backoff(&mut self) {
        if self.accepting.backoff.is_none() {
            return;
        }
        let now = Instant::now();
        let Some(backoff) = self.accepting.backoff.take_if(|backoff| backoff.next_check <= now) else {
            return;
        };
        if now < backoff.deadline && self.has_less_loaded_worker() {
            self.accepting.backoff =
                Some(AcceptBackoff { next_check: now + BACKOFF_CHECK_INTERVAL, deadline: backoff.deadline });
        }
    }

    /// Applies `connection_life_time`, `server_lifetime` and `min_pool_size` to the server connections, and restores the reserves.
    pub(super) fn maintain_connections(&mut self, now: Instant) {
        // This comes first: the pool must know which connections the connected clients still need.
        self.sessions.note_sessions();
        if let Some(life) = self.sessions.shared.common.config.connection_life_time {
            self.sessions.pool.drop_unused(&mut self.net, life, true, now);
        }
        self.sessions.pool.limits.restore_reserves(&mut self.sessions.pool.connections, &mut self.net, now);
        if let Some(life) = self.sessions.shared.common.config.server_lifetime {
            self.sessions.replace_oldest_server(&mut self.net, life);
        }
        if self.stopping {
            // After an upgrade, the new program needs the server slots.
            self.sessions.pool.drop_unused(&mut self.net, TICK, false, now);
        } else {
            self.sessions.open_minimum(&mut self.net);
        }
    }

    /// True if the worker accepts clients now. Otherwise new clients wait in the kernel's queue or go to another
    /// worker.
    pub(super) fn has_room(&self) -> bool {
        self.sessions.has_free_slot()
            && !self.stopping
            && !self.is_retiring()
            && self.accepting.paused_until.is_none()
            && self.accepting.backoff.is_none()
            && !self.holds_clients()
            && !self.leaves_clients_to_others()
    }

    /// True if new clients must wait because of an online recovery.
    pub(super) fn holds_clients(&self) -> bool {
        self.sessions.shared.segment.recovery.are_clients_blocked()
    }

    /// Called after accepting a client: leaves the next one to a worker with fewer clients, if there is any.
    pub(super) fn start_accept_backoff(&mut self) {
        let now = Instant::now();
        let should_back_off = self.sessions.capacity() > 1 && self.has_less_loaded_worker();
        self.accepting.backoff = should_back_off
            .then(|| AcceptBackoff { next_check: now + BACKOFF_CHECK_INTERVAL, deadline: now + MAX_BACKOFF });
    }

    fn has_less_loaded_worker(&self) -> bool {
        // A worker at `child_max_connections` has few clients because it should exit.
        let is_peer =
            |other: &WorkerRow| self.has_reached_max_connections() || !self.is_at_max_connections(other);
        self.other_workers().any(|other| is_peer(&other) && is_better(&other, self.row.sessions))
    }

    pub(super) fn other_workers(&self) -> impl Iterator<Item = WorkerRow> {
        let segment = &self.sessions.shared.segment;
        let others = (0..segment.sizes().workers).filter(|other| *other != self.sessions.shared.worker);
        others.map(|other| segment.workers.get(other))
    }

    /// Ends a stalled login if new clients get no slot. Called once a second, and after each new client.
    pub(super) fn end_stalled_login(&mut self) {
        // A surplus client stays refused, also if a place has become free since it came.
        let has_surplus_login = !self.sessions.shared.spare_slots.surplus_logins().is_empty();
        let refuses_clients =
            has_surplus_login || self.needs_reserved_connections(1) || self.lacks_descriptors();
        if self.sessions.shared.common.config.max_unfinished_logins > 0
            && (refuses_clients || !self.sessions.has_free_slot())
            && let Some(slot) = self.sessions.stalled_login()
            && (refuses_clients
                || (self.net.has_waiting_client() && !self.other_workers().any(|it| it.listens)))
        {
            let text =
                "too many clients: the slot of this unfinished login is needed (max_unfinished_logins)";
            self.with_session(slot, |_, ctx| ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, text));
        }
    }

    pub(super) fn needs_reserved_connections(&self, further: u64) -> bool {
        let shared = &self.sessions.shared;
        admin::needs_reserved_connections(&shared.segment, &shared.common.config, further)
    }
}

/// True if the other worker accepts clients and has at least two fewer. With a difference of one, two workers
/// would leave each client to the other.
fn is_better(other: &WorkerRow, own: u64) -> bool {
    other.pid != 0 && other.listens && other.sessions + 1 < own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_leaves_clients_to_listeners_with_clearly_fewer() {
        let row = |listens, sessions| WorkerRow { pid: 1, listens, sessions, ..WorkerRow::default() };
        for (other, own, better) in [
            (row(true, 3), 5, true),
            (row(true, 4), 5, false),
            (row(true, 5), 5, false),
            (row(false, 0), 5, false),
            (WorkerRow { pid: 0, ..row(true, 0) }, 5, false),
            (row(true, 0), 1, false),
        ] {
            assert_eq!(is_better(&other, own), better, "{other:?} {own}");
        }
    }
}
