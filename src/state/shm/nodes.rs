//! State of the backend nodes: status, role, weight, the results of checks, and troubles that leave the status unchanged.

use std::sync::atomic::Ordering;

use super::encoding::row;
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, Word, record, region};
use super::rows::{HealthRow, NodeRow, NodeState, NodeStatus, PgRole, Probe};
use super::{
    CacheRegion, CommitLog, Generation, Renumbering, ServerStart, StartPermit, StatusReason, seqlock,
};
use base::sys::clock;
use base::types::NodeId;

/// Marks a weight as set. Weights are not negative, so the sign bit is free.
const WEIGHT_SET: u64 = 1 << 63;

/// Time after the last error 53100 for which a disk counts as full, in microseconds.
const FULL_DISK_MICROS: u64 = 60_000_000;

/// Authority that names the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Leadership {
    /// The roles that the servers report.
    #[default]
    Unmanaged,
    /// An external manager. No node other than this one may get writes.
    Managed(Option<NodeId>),
}

row! {
    /// Why no standby is promoted (`cluster::promotion::Refusal`).
    pub struct RefusalRow {
        /// The reason and the estimated loss; empty unless a promotion is refused.
        pub reason: FixedStr<256>,
        /// The node that an operator can promote nevertheless.
        pub candidate: Option<u64>,
        /// WAL that this node lacks, if that is known.
        pub loss_bytes: Option<u64>,
        /// Time in which that WAL was written, if that is known.
        pub loss_seconds: Option<u64>,
    }
}

record! {
    /// One node.
    struct Node {
        /// Status, weight and state are written by the supervisor.
        status: Word<NodeStatus>,
        weight: Word,
        state: Row<NodeState>,
        /// Written by the replication check.
        probe: Row<Probe>,
        /// Health and suspicion are written by the health check of the node.
        health: Row<HealthRow>,
        is_suspect: Word<bool>,
        /// Written by any worker.
        full_disk_until: Word,
        /// A session has found a primary here since the last change of the status.
        is_confirmed_primary: Word<bool>,
        /// When a connection of any worker has last found a primary here, and since when the node is a standby after that.
        /// Microseconds of CLOCK_MONOTONIC; 0: never.
        primary_seen_at: Word,
        standby_since: Word,
    }
}

region! {
    /// State of the backend nodes.
    pub struct NodeRegion(sizes, generation: Generation, commit_log: CommitLog, cache: CacheRegion) {
        /// Node number of the primary plus one; 0 if there is none.
        primary: &'static Word,
        leadership: &'static Word,
        /// Written by the replication check.
        is_asleep: &'static Word<bool>,
        has_unlisted_instance: &'static Word<bool>,
        has_only_standbys: &'static Word<bool>,
        /// Written by any process; microseconds of CLOCK_MONOTONIC.
        last_needed_at: &'static Word,
        /// A [`StartPermit`]; written by any process.
        start_permit: &'static Word,
        /// Written by the supervisor.
        awaits_first_primary: &'static Word<bool>,
        primary_lost_at: &'static Word,
        refusal: &'static Row<RefusalRow>,
        /// Number of the last reload that has renumbered the nodes; written by the supervisor.
        renumbering_reload: &'static Word,
        /// Number of the reload whose node numbers the probes have; written by the replication check.
        probes_reload: &'static Word,
        nodes: Table<Node> = [sizes.nodes],
    }
}

impl NodeRegion {
    /// Returns the state of a node, or an empty row if the node does not exist.
    pub fn get(&self, id: NodeId) -> NodeRow {
        let state: NodeState = self.nodes.with(id, |it| it.state.get());
        NodeRow {
            status: self.nodes.with(id, |it| it.status.get()),
            reason: state.reason,
            changed_at: state.changed_at,
            detached_by_operator: state.orderly,
            detach_count: state.times_out,
            reattach_count: state.times_back,
            is_primary: self.primary() == Some(id),
            probe: self.nodes.with(id, |it| it.probe.get()),
        }
    }

    /// Changes the status of a node. Only for the supervisor.
    pub fn set_status(&self, id: NodeId, status: NodeStatus, reason: impl Into<StatusReason>, now: u64) {
        self.change_status(id, status, &reason.into(), now, false);
    }

    /// Detaches a node that has not failed, so running transactions may finish on it. Only for the
    /// supervisor.
    pub fn set_detached(&self, id: NodeId, reason: impl Into<StatusReason>, now: u64) {
        self.change_status(id, NodeStatus::Down, &reason.into(), now, true);
    }

    fn change_status(
        &self,
        id: NodeId,
        status: NodeStatus,
        reason: &StatusReason,
        now: u64,
        detached_by_operator: bool,
    ) {
        let before: NodeState = self.nodes.with(id, |it| it.state.get());
        let was_used = self.get(id).status.is_used();
        let count = |happened: bool| u64::from(happened);
        let state = NodeState {
            reason: reason.to_string().as_str().into(),
            changed_at: now,
            orderly: detached_by_operator,
            times_out: before.times_out + count(was_used && status == NodeStatus::Down),
            // Attaching a new node is not a return.
            times_back: before.times_back + count(!was_used && status.is_used() && before.times_out > 0),
        };
        self.nodes.with(id, |it| it.state.set(&state));
        self.nodes.with(id, |it| it.status.set(status));
        if was_used != status.is_used() {
            self.nodes.with(id, |it| it.is_confirmed_primary.set(false));
        }
        self.commit_log.forget_replayed(id);
        self.generation.increment();
        // Waiting → Up is only the first connection to the node: cached results stay valid.
        // The loss of the primary changes no data, and no standby could show that it has this commit.
        if was_used != status.is_used() && !(was_used && self.primary() == Some(id)) {
            self.cache.invalidate();
        }
    }

    /// Changes the primary. Only for the supervisor.
    pub fn set_primary(&self, primary: Option<NodeId>, now: u64) {
        let before = self.primary();
        if before == primary {
            return;
        }
        for id in before.into_iter().chain(primary) {
            let state: NodeState = self.nodes.with(id, |it| it.state.get());
            self.nodes.with(id, |it| it.state.set(&NodeState { changed_at: now, ..state }));
        }
        // The replayed positions belong to the former primary's WAL. They count until there is a new one, so that
        // standbys can serve reads meanwhile.
        if let Some(id) = primary {
            self.commit_log.note_new_primary();
            self.commit_log.set_primary_server(self.commit_log.identified_server(id));
        } else {
            self.primary_lost_at.set(clock::monotonic_micros());
        }
        self.primary.set(primary.map_or(0, |id| id as u64 + 1));
        if primary.is_some() {
            self.commit_log.forget_position();
        }
        self.generation.increment();
        // After the change, so that a reader that sees this commit also sees the new primary.
        if primary.is_some() {
            self.cache.invalidate();
        }
    }

    /// Moves status and role history of the nodes to their new numbers. `reload`: the number that the running reload will get.
    /// Only for the supervisor, which must then set the primary and the weights.
    pub fn renumber(&self, renumbering: &Renumbering, reload: u64) {
        // This comes first, so that a process that sees any of the changes below also sees the reason.
        self.renumbering_reload.set(reload);
        self.generation.increment();
        let read = |it: &Node| {
            let times = [it.full_disk_until.get(), it.primary_seen_at.get(), it.standby_since.get()];
            (it.status.get(), it.state.get(), it.is_confirmed_primary.get(), times)
        };
        let before: Vec<(NodeStatus, NodeState, bool, [u64; 3])> = self.nodes.iter().map(read).collect();
        for (id, node) in self.nodes.iter().enumerate().filter(|(id, _)| !renumbering.keeps(*id)) {
            let (status, state, is_confirmed_primary, [full_disk_until, primary_seen_at, standby_since]) =
                renumbering.old_id(id).and_then(|old| before.get(old).copied()).unwrap_or_default();
            node.state.set(&state);
            node.status.set(status);
            node.is_confirmed_primary.set(is_confirmed_primary);
            node.full_disk_until.set(full_disk_until);
            node.primary_seen_at.set(primary_seen_at);
            node.standby_since.set(standby_since);
            self.commit_log.forget_replayed(id);
        }
        self.generation.increment();
    }

    /// Moves the probes to the new numbers of their nodes, if the reload with this number has changed any. Only for the
    /// replication check, which calls it at its start and after each reload.
    pub fn renumber_probes(&self, renumbering: Option<&Renumbering>, reload: u64) {
        if let Some(renumbering) = renumbering {
            let before: Vec<Probe> = self.nodes.iter().map(|it| it.probe.get()).collect();
            for id in 0..before.len() {
                let probe =
                    renumbering.old_id(id).and_then(|old| before.get(old).copied()).unwrap_or_default();
                let root = probe.root.and_then(|root| renumbering.new_id(usize::try_from(root).ok()?));
                self.set_probe(id, Probe { root: root.map(|root| root as u64), ..probe });
            }
        }
        let was_awaited = self.is_renumbering(reload);
        self.probes_reload.set(reload);
        if was_awaited {
            self.generation.increment();
        }
    }

    /// True if the node numbers here are not yet those of a process that has applied this many reloads, or if the probes
    /// still have the former numbers.
    pub fn is_renumbering(&self, applied_reloads: u64) -> bool {
        applied_reloads.min(self.probes_reload.get()) < self.renumbering_reload.get()
    }

    /// Returns the node to which writes are routed.
    pub fn primary(&self) -> Option<NodeId> {
        usize::try_from(self.primary.get()).ok()?.checked_sub(1)
    }

    /// True if writes go to a node only because no node can be asked for its role. Reports and events must not name it.
    pub fn is_primary_guessed(&self) -> bool {
        let is_guess = |node: &Node| node.probe.get().is_guessed_primary && !node.is_confirmed_primary.get();
        self.primary().is_some_and(|id| self.nodes.with(id, is_guess))
    }

    /// Records that a session has found a primary at this node.
    pub fn confirm_primary(&self, id: NodeId) {
        self.nodes.with(id, |it| it.is_confirmed_primary.set(true));
    }

    /// Records that a connection has found a primary at this node. `now`: CLOCK_MONOTONIC in microseconds, as in the next two.
    pub fn note_primary_seen(&self, id: NodeId, now: u64) {
        self.nodes.with(id, |it| it.primary_seen_at.raise(now));
    }

    /// Records that a connection has found a standby at this node, whose server runs since `started_at`.
    pub fn note_standby_seen(&self, id: NodeId, started_at: u64, now: u64) {
        self.nodes.with(id, |node| {
            let primary_seen_at = node.primary_seen_at.get();
            if node.standby_since.get() >= primary_seen_at {
                return;
            }
            // A primary becomes a standby only by a restart. An older server took over the address at an unknown time.
            node.standby_since.set(if started_at > primary_seen_at { started_at } else { now });
        });
    }

    /// True if the node was seen as a primary, and is not known to have been a standby since this time or longer.
    pub fn was_primary_after(&self, id: NodeId, time: u64) -> bool {
        self.nodes.with(id, |node| {
            let primary_seen_at = node.primary_seen_at.get();
            let standby_since = node.standby_since.get();
            primary_seen_at > 0 && (standby_since < primary_seen_at || standby_since > time)
        })
    }

    /// Stores the result of the replication check. Only for the replication check process.
    pub fn set_probe(&self, id: NodeId, probe: Probe) {
        let before: Probe = self.nodes.with(id, |it| it.probe.get());
        let checked = self.commit_log.identified_server(id);
        self.nodes.with(id, |it| it.probe.set(&probe));
        if probe.pg_role != PgRole::Unknown {
            self.commit_log.note_checked_server(id, probe.server);
        }
        if probe.pg_role == PgRole::Primary && self.primary() == Some(id) {
            // A worker may have found this server first. But until now, the check has recorded positions of the former one.
            match (checked, probe.server) {
                (Some(former), Some(server)) if former != server && !probe.diverged => {
                    self.follow_primary_server(server);
                }
                (None, server) => self.commit_log.set_primary_server(server),
                _ => {}
            }
            self.with_start_permit(|permit| permit.note_answer(probe.asked_at));
        }
        self.commit_log.note_followed_primary(id, probe.root, || self.primary());
        match probe.pg_role {
            PgRole::Standby => self.commit_log.note_replayed(id, probe.replay_lsn),
            PgRole::Primary | PgRole::Unknown => self.commit_log.forget_replayed(id),
        }
        let seen = |p: &Probe| (p.pg_status, p.pg_role, p.lag_bytes, p.lag_micros, p.diverged, p.is_pooler);
        if seen(&before) != seen(&probe) || before.server_change != probe.server_change {
            self.generation.increment();
        }
    }

    /// Records that a new connection for clients has reached this server, which is not known to be a standby. It must be called
    /// before the connection is used: after a failover behind the primary's address, clients can write to the new server seconds
    /// before the replication check finds it.
    pub fn note_writable_server(&self, id: NodeId, server: ServerStart) {
        // Without a check that identifies the servers, no standby could ever be compared with the new one.
        if self.primary() == Some(id) && self.commit_log.primary_server().is_some_and(|known| known != server)
        {
            self.follow_primary_server(server);
        }
    }

    /// Treats another postmaster at the primary's address as a new primary. It may be a promoted standby, and a standby that is
    /// ahead of it on the old timeline would then seem to have all of its commits.
    fn follow_primary_server(&self, server: ServerStart) {
        self.commit_log.unset_primary_server();
        self.forget_wal_positions();
        self.commit_log.set_primary_server(Some(server));
        self.generation.increment();
        self.cache.invalidate();
    }

    /// Reads and changes the start permit in one atomic step. `change` may run several times.
    pub fn with_start_permit<T>(&self, change: impl Fn(&mut StartPermit) -> T) -> T {
        loop {
            let before = self.start_permit.get();
            let mut permit = StartPermit(before);
            let result = change(&mut permit);
            if self
                .start_permit
                .compare_exchange(before, permit.0, Ordering::AcqRel, Ordering::Acquire)
                .is_ok()
            {
                return result;
            }
        }
    }

    /// True while the server of the primary may still be booting, after the start of pgbalancer.
    pub fn awaits_first_primary(&self) -> bool {
        self.awaits_first_primary.get() && self.primary().is_none()
    }

    /// Begins or ends that time. Only for the supervisor.
    pub fn set_awaits_first_primary(&self, awaits: bool) {
        if self.awaits_first_primary.get() != awaits {
            self.awaits_first_primary.set(awaits);
            self.generation.increment();
        }
    }

    /// Returns when the primary was last lost without a successor (CLOCK_MONOTONIC in microseconds); 0: never.
    pub fn primary_lost_at(&self) -> u64 {
        self.primary_lost_at.get()
    }

    /// True if the last round of the replication check has found that the primary is none of the nodes.
    pub fn has_only_standbys(&self) -> bool {
        self.has_only_standbys.get()
    }

    /// Stores that finding, and returns whether it has changed. Only for the replication check.
    pub fn set_only_standbys(&self, is_found: bool) -> bool {
        let has_changed = self.has_only_standbys.get() != is_found;
        if has_changed {
            self.has_only_standbys.set(is_found);
            self.generation.increment();
        }
        has_changed
    }

    /// Returns the load balance weight that an operator has set for a node.
    pub fn weight(&self, id: NodeId) -> Option<f64> {
        let word = self.nodes.with(id, |it| it.weight.get());
        (word & WEIGHT_SET != 0).then(|| f64::from_bits(word & !WEIGHT_SET))
    }

    /// Overrides the load balance weight of a node; `None` restores the configured one. Only for the
    /// supervisor.
    pub fn set_weight(&self, id: NodeId, weight: Option<f64>) {
        self.nodes.with(id, |it| it.weight.set(weight.map_or(0, |weight| weight.to_bits() | WEIGHT_SET)));
        self.generation.increment();
    }

    /// Returns the statistics of a node's health check.
    pub fn health(&self, id: NodeId) -> HealthRow {
        self.nodes.with(id, |it| it.health.get())
    }

    /// Stores the statistics of a node's health check. Only for that health check process.
    pub fn set_health(&self, id: NodeId, row: &HealthRow) {
        self.nodes.with(id, |it| it.health.set(row));
    }

    /// True while the only server gets no connections and no checks (`daemon::checks::sleep`).
    pub fn is_asleep(&self) -> bool {
        self.is_asleep.get()
    }

    /// Begins or ends the sleep. Only for the replication check.
    pub fn set_asleep(&self, is_asleep: bool) {
        self.is_asleep.set(is_asleep);
        self.generation.increment();
    }

    /// True while the primary serves an instance whose writes no member channel reports (`daemon::checks::other_instances`).
    pub fn has_unlisted_instance(&self) -> bool {
        self.has_unlisted_instance.get()
    }

    /// Records the arrival or the departure of such instances. Only for the replication check.
    pub fn set_unlisted_instance(&self, is_present: bool) {
        self.has_unlisted_instance.set(is_present);
        self.generation.increment();
    }

    /// Records that a client needs the server. `micros`: CLOCK_MONOTONIC.
    pub fn note_need(&self, micros: u64) {
        self.last_needed_at.set(micros);
    }

    /// Returns the time of the last [`NodeRegion::note_need`].
    pub fn last_needed_at(&self) -> u64 {
        self.last_needed_at.get()
    }

    /// Returns the leader that the external manager has named.
    pub fn leadership(&self) -> Leadership {
        match usize::try_from(self.leadership.get()).unwrap_or(0) {
            0 => Leadership::Unmanaged,
            leader => Leadership::Managed(leader.checked_sub(2)),
        }
    }

    /// Stores the leader. Only for the discovery process.
    pub fn set_leadership(&self, leadership: Leadership) {
        let word = match leadership {
            Leadership::Unmanaged => 0,
            Leadership::Managed(leader) => leader.map_or(1, |id| id as u64 + 2),
        };
        self.leadership.set(word);
    }

    /// True if a session has received the error 53100 (`disk_full`) from the node within the last minute.
    pub fn has_full_disk(&self, node: NodeId) -> bool {
        self.has_full_disk_at(node, clock::monotonic_micros())
    }

    fn has_full_disk_at(&self, node: NodeId, micros: u64) -> bool {
        micros < self.nodes.with(node, |it| it.full_disk_until.get())
    }

    /// Records an error 53100 of the node.
    pub fn note_full_disk(&self, node: NodeId) {
        self.nodes.with(node, |it| it.full_disk_until.set(clock::monotonic_micros() + FULL_DISK_MICROS));
    }

    /// True if the node is in use, but its host acknowledges no packets.
    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.nodes.with(node, |it| it.is_suspect.get())
    }

    /// Marks a node as suspect, or ends that. Only for the health check of that node.
    pub fn set_suspect(&self, node: NodeId, is_suspect: bool) {
        self.nodes.with(node, |it| it.is_suspect.set(is_suspect));
        self.generation.increment();
    }

    /// Returns why no standby is promoted, while there is no primary.
    pub fn refusal(&self) -> Option<RefusalRow> {
        let row = self.refusal.get();
        (!row.reason.as_str().is_empty()).then_some(row)
    }

    /// Stores why no standby is promoted. Only for the supervisor.
    pub fn set_refusal(&self, row: &RefusalRow) {
        self.refusal.set(row);
    }

    /// Resets probes that a dead replication check has left half written. Only for the supervisor.
    pub fn repair_probes(&self) {
        for (id, node) in self.nodes.iter().enumerate() {
            if seqlock::is_torn(node.probe.cell()) {
                self.set_probe(id, Probe::default());
            }
        }
    }

    /// Resets health check statistics that a dead process has left half written. Only for the supervisor.
    pub fn repair_health(&self, id: NodeId) {
        if self.nodes.with(id, |it| seqlock::is_torn(it.health.cell())) {
            self.set_health(id, &HealthRow::default());
        }
    }

    /// Forgets all WAL positions, as a change of the primary does. Called when the primary keeps its node number, but has another
    /// address or another postmaster.
    pub fn forget_wal_positions(&self) {
        self.commit_log.note_new_primary();
        self.commit_log.forget_position();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn segment() -> Segment {
        let sizes =
            Sizes { workers: 2, sessions_per_worker: 3, pools_per_worker: 3, nodes: 2, ..Sizes::default() };
        Segment::create(sizes).unwrap()
    }

    #[test]
    fn time_as_primary_ends_with_the_start_of_the_standby() {
        let nodes = segment().nodes;
        nodes.note_standby_seen(0, 5, 10);
        assert!(!nodes.was_primary_after(0, 0), "it never was one");
        nodes.note_primary_seen(0, 20);
        assert!(nodes.was_primary_after(0, 1000), "it still is one");
        nodes.note_standby_seen(0, 30, 50);
        nodes.note_standby_seen(0, 60, 70);
        assert_eq!([29, 30].map(|time| nodes.was_primary_after(0, time)), [true, false]);
        // The address leads to a primary, and then to a standby that has run for long.
        nodes.note_primary_seen(0, 80);
        nodes.note_standby_seen(0, 5, 90);
        assert_eq!([89, 90].map(|time| nodes.was_primary_after(0, time)), [true, false]);
    }

    #[test]
    fn node_changes_are_stored_and_increment_generation() {
        let segment = segment();
        assert_eq!(segment.nodes.get(0), NodeRow::default());
        segment.nodes.set_status(1, NodeStatus::Down, "connection refused", 5);
        segment.nodes.set_primary(Some(0), 6);
        assert_eq!(segment.generation.get(), 2);
        let probe = Probe { pg_role: PgRole::Standby, lag_bytes: Some(7), ..Probe::default() };
        segment.nodes.set_probe(1, probe);
        segment.nodes.set_probe(1, Probe { at: 9, ..probe });
        segment.nodes.set_primary(Some(0), 8);
        assert_eq!(segment.generation.get(), 3);
        let node = segment.nodes.get(1);
        assert_eq!(
            (node.status, node.reason.as_str(), node.changed_at),
            (NodeStatus::Down, "connection refused", 5)
        );
        assert_eq!((node.is_primary, node.probe.at, segment.nodes.get(0).changed_at), (false, 9, 6));
        assert!(segment.nodes.get(0).is_primary);
        assert_eq!(segment.nodes.get(2), NodeRow::default());
        segment.nodes.set_detached(0, "detached", 9);
        assert_eq!(
            (segment.nodes.get(0).status, segment.nodes.get(0).detached_by_operator),
            (NodeStatus::Down, true)
        );
        segment.nodes.set_primary(None, 10);
        assert!(segment.nodes.get(0).detached_by_operator && !segment.nodes.get(1).detached_by_operator);
        segment.nodes.set_status(0, NodeStatus::Up, "", 11);
        assert!(!segment.nodes.get(0).detached_by_operator);
    }

    #[test]
    fn weight_survives_status_changes_of_the_node() {
        let segment = segment();
        assert_eq!(segment.nodes.weight(1), None);
        for weight in [0.0, 2.5, 100_000_000.0] {
            segment.nodes.set_weight(1, Some(weight));
            segment.nodes.set_status(1, NodeStatus::Down, "gone", 5);
            assert_eq!((segment.nodes.weight(1), segment.nodes.weight(0)), (Some(weight), None));
        }
        segment.nodes.set_weight(1, None);
        assert_eq!((segment.nodes.weight(1), segment.nodes.weight(7)), (None, None));
    }

    #[test]
    fn cached_results_survive_first_connection_but_not_node_loss() {
        use NodeStatus::{Down, Up, Waiting};
        let segment =
            Segment::create(Sizes { nodes: 1, results_in_memcached: true, ..Sizes::default() }).unwrap();
        for (status, outdates) in [(Waiting, true), (Up, false), (Down, true), (Up, true)] {
            let before = segment.commit_log.commits();
            segment.nodes.set_status(0, status, "", 1);
            assert_eq!(segment.commit_log.commits() > before, outdates, "{status:?}");
        }
    }

    #[test]
    fn detaches_and_reattaches_of_a_node_are_counted() {
        use NodeStatus::{Down, Quarantine, Up, Waiting};
        let segment = segment();
        for (status, out, back) in [
            (Waiting, 0, 0),
            (Up, 0, 0),
            (Down, 1, 0),
            (Down, 1, 0),
            (Waiting, 1, 1),
            (Up, 1, 1),
            (Quarantine, 1, 1),
        ] {
            segment.nodes.set_status(0, status, "", 1);
            let node = segment.nodes.get(0);
            assert_eq!((node.detach_count, node.reattach_count), (out, back), "{status:?}");
        }
        segment.nodes.set_status(0, Up, "", 1);
        segment.nodes.set_detached(0, "", 1);
        assert_eq!(segment.nodes.get(0).detach_count, 2);
    }

    #[test]
    fn leadership_is_stored() {
        let segment = Segment::create(Sizes::default()).unwrap();
        assert_eq!(segment.nodes.leadership(), Leadership::Unmanaged);
        for leader in [None, Some(0), Some(127)] {
            segment.nodes.set_leadership(Leadership::Managed(leader));
            assert_eq!(segment.nodes.leadership(), Leadership::Managed(leader));
        }
    }

    #[test]
    fn full_disk_expires_without_further_errors() {
        let segment = Segment::create(Sizes { nodes: 2, ..Sizes::default() }).unwrap();
        segment.nodes.note_full_disk(0);
        assert!(
            segment.nodes.has_full_disk(0) && !segment.nodes.has_full_disk(1) && !segment.nodes.is_suspect(0)
        );
        assert!(!segment.nodes.has_full_disk_at(0, clock::monotonic_micros() + FULL_DISK_MICROS));
    }
}
