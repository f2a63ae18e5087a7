//! The rules for statements in one worker, and the queues of those with `max_concurrent`.
//!
//! A statement needs a permit of each such rule. Each worker publishes only its own permits and its first ticket, so a crashed
//! one leaves no wrong count. A worker that frees a permit wakes those with the lowest tickets.
//!
//! A built-in rule limits the reads that are repeated on the primary after a conflict with recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::WorkerTask;
use base::types::SessionSlot;
use state::config::{Config, Timeout};
use state::shm::{AddressHashes, NodeSet, REPEATED_READS_RULE, RuleCount, Segment, StatementRule};

/// Rules, permits and waiting statements of a worker.
pub struct RuleQueues {
    segment: Segment,
    worker: usize,
    /// Lowest `max_concurrent` first. All statements take their permits in this order, so they cannot wait for each other.
    /// The built-in rule is the last one.
    rules: Vec<StatementRule>,
    /// `max_concurrent` of the built-in rule.
    max_repeated_reads: u64,
    /// The servers of this worker's configuration, and the numbers that the nodes of each rule have there, by rule ID.
    servers: AddressHashes,
    nodes: BTreeMap<u64, NodeSet>,
    /// By session slot.
    claims: BTreeMap<u32, Claim>,
    /// Tickets and session slots, by rule ID.
    queues: BTreeMap<u64, BTreeSet<(u64, u32)>>,
    /// Sessions that have exceeded a limit, by slot. Their next statements do not wait again.
    exempt: BTreeMap<u32, Exemption>,
    /// A waiting statement of this worker may get a permit.
    must_check: bool,
    /// True if another worker must be woken, because its waiting statement may get a permit.
    must_wake: bool,
}

/// The effects of rules on the current request of a session.
#[derive(Default)]
struct Claim {
    /// Rule IDs.
    permits: Vec<u64>,
    /// One of the permits is beyond its limit.
    has_exceeded: bool,
    /// Rule ID and ticket.
    awaited: Option<(u64, u64)>,
    /// Start of the wait, in microseconds.
    since: Option<u64>,
    timeout: Timeout,
}

/// Lets a session exceed limits, since the statements with the permits may be waiting for it.
///
/// It lasts to the end of the transaction. A pinned session keeps its connection and its locks after that, so it stays exempt
/// while the queue stands still. Otherwise each of its statements would stop all others for another second.
struct Exemption {
    /// The rule ID, and its `LastStart` then.
    standstill: (u64, u64),
    is_in_transaction: bool,
}

impl RuleQueues {
    pub(super) fn new(segment: Segment, worker: usize, config: &Config) -> RuleQueues {
        let (rules, claims, queues, exempt) = Default::default();
        let mut all = RuleQueues {
            segment,
            worker,
            rules,
            max_repeated_reads: max_repeated_reads(config),
            servers: config.server_hashes(),
            nodes: BTreeMap::new(),
            claims,
            queues,
            exempt,
            must_check: false,
            must_wake: false,
        };
        all.reload();
        all
    }

    /// Adapts the built-in rule and the nodes of rules to a new configuration.
    pub(super) fn set_config(&mut self, config: &Config) {
        self.max_repeated_reads = max_repeated_reads(config);
        self.servers = config.server_hashes();
        self.reload();
    }

    /// Reads the rules. Waiting sessions must be retried afterwards; they keep their order.
    pub(crate) fn reload(&mut self) {
        let mut rules: Vec<StatementRule> = self.segment.rules.all().collect();
        self.nodes =
            rules.iter().filter_map(|rule| Some((rule.id, rule.nodes_among(&self.servers)?))).collect();
        rules.sort_by_key(|rule| rule.max_concurrent);
        rules.push(StatementRule {
            id: REPEATED_READS_RULE,
            name: "repeated reads after conflicts with recovery".into(),
            max_concurrent: self.max_repeated_reads,
            ..StatementRule::default()
        });
        if rules == self.rules {
            return;
        }
        self.rules = rules;
        self.queues.clear();
        for claim in self.claims.values_mut().filter(|claim| claim.awaited.is_some()) {
            *claim = Claim { since: claim.since, timeout: claim.timeout, ..Claim::default() };
        }
        for id in self.rules.iter().map(|rule| rule.id).collect::<Vec<_>>() {
            let running = self.claims.values().filter(|claim| claim.permits.contains(&id)).count();
            self.segment.rules.set_count(self.worker, id, RuleCount::Running, running as u64);
            self.change_queue(id, |_| true);
        }
    }

    /// Returns the rules of operators.
    #[inline]
    pub(crate) fn all(&self) -> &[StatementRule] {
        self.rules.split_last().map_or(&[], |(_built_in, of_operators)| of_operators)
    }

    /// Returns the nodes that a rule names, if it names any.
    pub(crate) fn nodes_of(&self, rule: &StatementRule) -> Option<NodeSet> {
        self.nodes.get(&rule.id).copied()
    }

    /// True if rules limit the current request of the session.
    #[inline]
    pub(crate) fn is_limited(&self, session: SessionSlot) -> bool {
        !self.claims.is_empty() && self.claims.contains_key(&session.0)
    }

    /// Returns the time limit for the current request of the session.
    pub(crate) fn timeout(&self, session: SessionSlot) -> Timeout {
        self.claims.get(&session.0).map(|claim| claim.timeout).unwrap_or_default()
    }

    /// Adds a time limit to the current request of the session.
    pub(crate) fn add_timeout(&mut self, session: SessionSlot, timeout: Timeout) {
        let claim = self.claims.entry(session.0).or_default();
        claim.timeout = claim.timeout.shorter(timeout);
    }

    /// Changes a count of this worker, unless the rule was removed.
    pub(crate) fn count(&self, id: u64, count: RuleCount, change: i64) {
        if self.rule(id).is_some() {
            let value = self.segment.rules.count(self.worker, id, count).saturating_add_signed(change);
            self.segment.rules.set_count(self.worker, id, count, value);
        }
    }

    /// Returns the rule with this ID.
    pub(crate) fn rule(&self, id: u64) -> Option<&StatementRule> {
        self.rules.iter().find(|rule| rule.id == id)
    }

    /// Takes a permit, or queues the session and returns how long it has waited. Times are in microseconds.
    ///
    /// With a `max_wait` the session queues as if it had come that much earlier, and exceeds the limit if the queue stands
    /// still for that time.
    pub(crate) fn acquire(
        &mut self,
        session: SessionSlot,
        id: u64,
        now: u64,
        max_wait: Option<u64>,
    ) -> Result<(), Duration> {
        let claim = self.claims.entry(session.0).or_default();
        if claim.permits.contains(&id) {
            return Ok(());
        }
        let since = claim.since.unwrap_or(now);
        let is_queued = claim.awaited.is_some();
        let waited = now.saturating_sub(since);
        let ticket = since.saturating_sub(max_wait.unwrap_or(0)).max(1);
        if (self.first(id).is_none() && self.reserve(id, ticket, now))
            || max_wait.is_some_and(|limit| self.exceed(session, id, since, limit, now))
        {
            self.grant(session, id);
            return Ok(());
        }
        if !is_queued {
            let claim = self.claims.entry(session.0).or_default();
            claim.awaited = Some((id, ticket));
            let is_new = claim.since.replace(since).is_none();
            // The rule may be newer than the permits of the session.
            let is_later =
                |own: &mut u64| self.rules.iter().skip_while(|it| it.id != id).any(|it| it.id == *own);
            let later: Vec<u64> = claim.permits.extract_if(.., is_later).collect();
            for id in later {
                self.count(id, RuleCount::Running, -1);
            }
            if is_new {
                self.count(id, RuleCount::Queued, 1);
            }
            self.change_queue(id, |queue| queue.insert((ticket, session.0)));
        }
        Err(Duration::from_micros(waited))
    }

    /// Counts a running statement beyond the limit, if the session is exempt or has waited long enough at a standstill.
    fn exceed(&mut self, session: SessionSlot, id: u64, since: u64, max_wait: u64, now: u64) -> bool {
        let last_start = self.last_start(id);
        let may_exceed = since.max(last_start) + max_wait <= now
            || self
                .exempt
                .get(&session.0)
                .is_some_and(|it| it.is_in_transaction || it.standstill == (id, last_start));
        if may_exceed {
            self.exempt
                .insert(session.0, Exemption { standstill: (id, last_start), is_in_transaction: true });
            self.claims.entry(session.0).or_default().has_exceeded = true;
            self.count(id, RuleCount::Running, 1);
        }
        may_exceed
    }

    /// Ends the wait, the permits and the time limit of the session.
    #[inline]
    pub(crate) fn release(&mut self, session: SessionSlot) {
        if !self.claims.is_empty() {
            self.remove_claim(session);
        }
    }

    /// Applies the limits to the session again, after its transaction; to a pinned one as soon as the queue moves.
    #[inline]
    pub(crate) fn end_exemption(&mut self, session: SessionSlot, is_pinned: impl FnOnce() -> bool) {
        if !self.exempt.is_empty()
            && let Some(exemption) = self.exempt.remove(&session.0)
            && is_pinned()
        {
            self.exempt.insert(session.0, Exemption { is_in_transaction: false, ..exemption });
        }
    }

    #[cold]
    fn remove_claim(&mut self, session: SessionSlot) {
        self.leave_queue(session);
        let Some(claim) = self.claims.remove(&session.0) else { return };
        for id in claim.permits {
            if !claim.has_exceeded && self.rule(id).is_some() {
                // Ends a standstill. Otherwise exempt sessions could take turns, and never let another statement start.
                self.segment.rules.set_count(self.worker, id, RuleCount::LastStart, self.last_start(id) + 1);
            }
            self.count(id, RuleCount::Running, -1);
            self.must_check = true;
            self.must_wake = true;
        }
    }

    /// Has the queues checked, since another worker may have freed a permit or crashed.
    pub fn request_check(&mut self) {
        self.must_check = true;
    }

    /// True if `next_granted` must be called.
    #[inline]
    pub(crate) fn must_check(&self) -> bool {
        self.must_check
    }

    /// Returns a waiting session that has received its permit. After the last one, wakes the workers that are next.
    pub(crate) fn next_granted(&mut self, tasks: &mut Vec<WorkerTask>, now: u64) -> Option<SessionSlot> {
        let firsts: Vec<_> = self.queues.keys().filter_map(|id| Some((*id, self.first(*id)?))).collect();
        if let Some((id, (_, slot))) =
            firsts.into_iter().find(|(id, (ticket, _))| self.reserve(*id, *ticket, now))
        {
            self.grant(SessionSlot(slot), id);
            return Some(SessionSlot(slot));
        }
        // After a collision in `reserve`, this worker may be the next one itself.
        for rule in self.rules.iter().filter(|rule| self.must_wake && rule.max_concurrent > 0) {
            let free =
                rule.max_concurrent.saturating_sub(self.segment.rules.total(rule.id, RuleCount::Running));
            let next: BTreeSet<(u64, usize)> = self.first_tickets(rule.id).collect();
            tasks.extend(next.into_iter().zip(0..free).map(|((_, worker), _)| WorkerTask::Wake(worker)));
        }
        self.must_check = false;
        self.must_wake = false;
        None
    }

    /// Counts one more running statement, if that leaves a permit for each worker with a lower ticket.
    fn reserve(&mut self, id: u64, ticket: u64, now: u64) -> bool {
        let limit = self.rule(id).map_or(0, |rule| rule.max_concurrent);
        let ahead = self.first_tickets(id).filter(|other| *other < (ticket, self.worker)).count() as u64;
        if self.segment.rules.total(id, RuleCount::Running) + ahead >= limit {
            return false;
        }
        self.count(id, RuleCount::Running, 1);
        // Another worker may have done the same meanwhile.
        let is_within = self.segment.rules.total(id, RuleCount::Running) <= limit;
        if is_within {
            self.segment.rules.set_count(self.worker, id, RuleCount::LastStart, now);
        } else {
            self.count(id, RuleCount::Running, -1);
            self.must_check = true;
            self.must_wake = true;
        }
        is_within
    }

    fn grant(&mut self, session: SessionSlot, id: u64) {
        self.leave_queue(session);
        self.claims.entry(session.0).or_default().permits.push(id);
    }

    fn leave_queue(&mut self, session: SessionSlot) {
        if let Some((id, ticket)) = self.claims.get_mut(&session.0).and_then(|claim| claim.awaited.take()) {
            self.change_queue(id, |queue| queue.remove(&(ticket, session.0)));
        }
    }

    fn change_queue(&mut self, id: u64, change: impl FnOnce(&mut BTreeSet<(u64, u32)>) -> bool) {
        let queue = self.queues.entry(id).or_default();
        if change(queue) {
            let first = queue.first().map_or(0, |(ticket, _)| *ticket);
            self.segment.rules.set_count(self.worker, id, RuleCount::FirstTicket, first);
            self.segment.rules.set_count(self.worker, id, RuleCount::Waiting, queue.len() as u64);
            self.must_check = true;
            self.must_wake = true;
        }
    }

    fn last_start(&self, id: u64) -> u64 {
        let workers = 0..self.segment.sizes().workers;
        workers.map(|worker| self.segment.rules.count(worker, id, RuleCount::LastStart)).max().unwrap_or(0)
    }

    fn first(&self, id: u64) -> Option<(u64, u32)> {
        self.queues.get(&id)?.first().copied()
    }

    /// Returns the first ticket and the number of each worker with waiting statements.
    fn first_tickets(&self, id: u64) -> impl Iterator<Item = (u64, usize)> {
        (0..self.segment.sizes().workers)
            .map(move |worker| (self.segment.rules.count(worker, id, RuleCount::FirstTicket), worker))
            .filter(|(ticket, _)| *ticket != 0)
    }
}

/// Returns how many repeated reads may run at once: the square root of the size of a pool.
///
/// A standby cancels many long reads at the same moment. They must not take all connections to the primary.
fn max_repeated_reads(config: &Config) -> u64 {
    let connections =
        if config.default_pool_size > 0 { config.default_pool_size } else { config.num_init_children };
    connections.unsigned_abs().isqrt().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Sizes;

    #[test]
    fn free_permit_wakes_the_worker_with_the_oldest_statement() {
        let segment = Segment::create(Sizes { workers: 2, nodes: 1, ..Sizes::default() }).unwrap();
        segment.rules.set(&StatementRule { max_concurrent: 1, ..Default::default() });
        let [mut one, mut other] = [0, 1].map(|worker| RuleQueues::new(segment, worker, &Config::default()));
        let id = one.all()[0].id;
        let slot = SessionSlot(0);
        let mut tasks = Vec::new();
        assert_eq!(one.acquire(slot, id, 1, None), Ok(()));
        assert_eq!(other.acquire(slot, id, 2, None), Err(Duration::ZERO));
        one.release(slot);
        assert_eq!(one.acquire(slot, id, 3, None), Err(Duration::ZERO));
        assert!(one.next_granted(&mut tasks, 3).is_none());
        assert!(matches!(tasks[..], [WorkerTask::Wake(1)]));
        assert_eq!(other.next_granted(&mut tasks, 3), Some(slot));
    }

    fn one_permit() -> RuleQueues {
        let segment = Segment::create(Sizes { workers: 1, nodes: 1, ..Sizes::default() }).unwrap();
        segment.rules.set(&StatementRule { max_concurrent: 1, ..Default::default() });
        RuleQueues::new(segment, 0, &Config::default())
    }

    /// Requests the permit for a session that keeps a connection.
    fn runs(queues: &mut RuleQueues, slot: u32, now: u64) -> bool {
        queues.acquire(SessionSlot(slot), queues.all()[0].id, now, Some(10)).is_ok()
    }

    #[test]
    fn transaction_exceeds_the_limit_only_at_a_standstill() {
        let mut queues = one_permit();
        assert_eq!([0, 1, 2].map(|slot| runs(&mut queues, slot, 20)), [true, false, false]);
        queues.release(SessionSlot(0));
        assert_eq!(queues.next_granted(&mut Vec::new(), 28), Some(SessionSlot(1)));
        assert_eq!([37, 38].map(|now| runs(&mut queues, 2, now)), [false, true]);
    }

    #[test]
    fn pinned_session_waits_once_for_each_standstill() {
        for is_pinned in [false, true] {
            let mut queues = one_permit();
            assert_eq!([0, 1].map(|slot| runs(&mut queues, slot, 20)), [true, false]);
            let statement = |queues: &mut RuleQueues, now| {
                let has_run = runs(queues, 1, now);
                queues.release(SessionSlot(1));
                queues.end_exemption(SessionSlot(1), || is_pinned);
                has_run
            };
            assert_eq!([30, 31, 32].map(|now| statement(&mut queues, now)), [true, is_pinned, is_pinned]);
            queues.release(SessionSlot(0));
            assert!(runs(&mut queues, 0, 33) && !statement(&mut queues, 34));
        }
    }

    #[test]
    fn pinned_sessions_queue_again_when_the_blocked_statement_has_ended() {
        let mut queues = one_permit();
        assert_eq!([0, 1, 2].map(|slot| runs(&mut queues, slot, 20)), [true, false, false]);
        assert!(runs(&mut queues, 1, 30) && runs(&mut queues, 2, 30));
        queues.release(SessionSlot(0));
        queues.release(SessionSlot(1));
        queues.end_exemption(SessionSlot(1), || true);
        assert!(!runs(&mut queues, 1, 31));
    }
}
