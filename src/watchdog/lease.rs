//! Leader election by a lease in etcd (`wd_leader_election`): the member that has created the lock leads as long as the
//! lease of the lock exists.
//!
//! A leader resigns before its lease can expire, so that it has released the virtual IP when another member takes it.

use std::time::Duration;

/// Lifetime of a lease after its last renewal.
pub const TTL: Duration = Duration::from_secs(12);

/// Interval between renewals, and between attempts to get the lock.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time that a leader needs to release the virtual IP after it has resigned.
const RELEASE_TIME: Duration = Duration::from_secs(5);

/// A request to etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseRequest {
    /// Create a lease, and the lock if it does not exist.
    Campaign,
    /// Renew this lease.
    Renew(String),
}

/// Answer of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseAnswer {
    /// This member has created the lock with this lease.
    Won(String),
    /// Another member has the lock, with this value.
    Lost(String),
    Renewed,
    /// The lease or its lock does not exist any more.
    Expired,
}

/// Candidacy of this member. Times may count from any origin.
#[derive(Debug, Default)]
pub struct Candidate {
    lease: Option<String>,
    /// End of the time for which this member leads without another renewal.
    leads_until: Duration,
    /// Value of the lock of another member.
    leader: Option<String>,
    next_request: Duration,
    /// When the request without an answer was sent.
    asked_at: Option<Duration>,
}

impl Candidate {
    /// Returns the request that is due. Its result must be passed to `on_answer`.
    pub fn next_request(&mut self, now: Duration) -> Option<LeaseRequest> {
        if self.asked_at.is_some() || now < self.next_request {
            return None;
        }
        // A lease that was not renewed in time cannot be trusted any more.
        self.lease = self.lease.take().filter(|_| now < self.leads_until);
        (self.asked_at, self.next_request) = (Some(now), now + REQUEST_INTERVAL);
        Some(self.lease.clone().map_or(LeaseRequest::Campaign, LeaseRequest::Renew))
    }

    /// Handles the answer to the last request; `None` if there was none.
    pub fn on_answer(&mut self, answer: Option<LeaseAnswer>) {
        // The lifetime of the lease begins after the request was sent.
        let Some(asked_at) = self.asked_at.take() else { return };
        let leads_until = asked_at + TTL - RELEASE_TIME;
        match answer {
            Some(LeaseAnswer::Won(lease)) => {
                (self.lease, self.leads_until, self.leader) = (Some(lease), leads_until, None);
            }
            Some(LeaseAnswer::Renewed) => self.leads_until = leads_until,
            Some(LeaseAnswer::Lost(leader)) => (self.lease, self.leader) = (None, Some(leader)),
            Some(LeaseAnswer::Expired) => self.lease = None,
            None => self.leader = None,
        }
    }

    /// True if this member leads.
    pub fn leads(&self, now: Duration) -> bool {
        self.lease.is_some() && now < self.leads_until
    }

    /// Value of the lock of another member, as far as known.
    pub fn other_leader(&self) -> Option<&str> {
        self.leader.as_deref()
    }

    /// Resigns, and returns the lease to revoke after the virtual IP was released.
    pub fn resign(&mut self) -> Option<String> {
        self.lease.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: usize = 3;
    const STEP: Duration = Duration::from_millis(50);

    /// Linear congruential generator, so that a seed repeats a run.
    struct Random(u64);

    impl Random {
        fn below(&mut self, limit: u64) -> u64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % limit
        }
    }

    /// The lock in etcd: lease and end of its lifetime.
    #[derive(Default)]
    struct Etcd {
        lock: Option<(String, Duration)>,
        leases: u64,
    }

    impl Etcd {
        fn answer(&mut self, request: &LeaseRequest, now: Duration) -> LeaseAnswer {
            self.lock = self.lock.take().filter(|(_, end)| now < *end);
            match (request, &mut self.lock) {
                (LeaseRequest::Campaign, Some(_)) => LeaseAnswer::Lost("other".to_owned()),
                (LeaseRequest::Campaign, lock @ None) => {
                    self.leases += 1;
                    *lock = Some((self.leases.to_string(), now + TTL));
                    LeaseAnswer::Won(self.leases.to_string())
                }
                (LeaseRequest::Renew(lease), Some((held, end))) if held == lease => {
                    *end = now + TTL;
                    LeaseAnswer::Renewed
                }
                (LeaseRequest::Renew(_), _) => LeaseAnswer::Expired,
            }
        }
    }

    /// A member with its request on the way, and the time at which it has released the virtual IP.
    #[derive(Default)]
    struct Member {
        candidate: Candidate,
        /// Request, arrival at etcd, answer, arrival here; the last two are missing if a packet was lost.
        pending: Option<(Option<LeaseRequest>, Duration, Option<LeaseAnswer>, Duration)>,
        cut_off_until: Duration,
        holds_until: Duration,
    }

    fn run(seed: u64) -> usize {
        let (mut random, mut etcd) = (Random(seed), Etcd::default());
        let mut members: Vec<Member> = (0..MEMBERS).map(|_| Member::default()).collect();
        let (mut now, mut leaders) = (Duration::ZERO, Vec::new());
        while now < Duration::from_secs(300) {
            now += STEP;
            for (id, member) in members.iter_mut().enumerate() {
                if random.below(600) == 0 {
                    member.cut_off_until = now + Duration::from_millis(random.below(30_000));
                }
                let is_cut_off = now < member.cut_off_until;
                if let Some(request) = member.candidate.next_request(now) {
                    let [there, back] = [0; 2].map(|_| Duration::from_millis(random.below(1000)));
                    member.pending = Some((Some(request), now + there, None, now + there + back));
                }
                if let Some((request, at_etcd, answer, _)) = &mut member.pending
                    && *at_etcd <= now
                    && let Some(request) = request.take()
                {
                    *answer = (!is_cut_off).then(|| etcd.answer(&request, now));
                }
                if let Some((_, _, answer, _)) = member.pending.take_if(|(.., back)| *back <= now) {
                    member.candidate.on_answer(answer.filter(|_| !is_cut_off));
                }
                if member.candidate.leads(now) {
                    member.holds_until = now + RELEASE_TIME;
                    if leaders.last() != Some(&id) {
                        leaders.push(id);
                    }
                }
            }
            let holders = members.iter().filter(|member| now < member.holds_until).count();
            assert!(holders <= 1, "{holders} members have the virtual IP at {now:?}, seed {seed}");
        }
        leaders.len()
    }

    #[test]
    fn virtual_ip_never_has_two_holders_in_random_partitions() {
        let changes: usize = (0..300).map(run).sum();
        assert!(changes > 1000, "{changes}");
    }

    #[test]
    fn leader_resigns_before_its_lease_expires() {
        let (mut candidate, second) = (Candidate::default(), Duration::from_secs);
        assert_eq!(candidate.next_request(second(10)), Some(LeaseRequest::Campaign));
        assert_eq!(candidate.next_request(second(11)), None, "one request at a time");
        candidate.on_answer(Some(LeaseAnswer::Won("7".to_owned())));
        assert!(candidate.leads(second(16)) && !candidate.leads(second(17)));
        assert_eq!(candidate.next_request(second(12)), Some(LeaseRequest::Renew("7".to_owned())));
        candidate.on_answer(Some(LeaseAnswer::Renewed));
        assert!(candidate.leads(second(18)) && !candidate.leads(second(19)));
        assert_eq!(candidate.next_request(second(19)), Some(LeaseRequest::Campaign));
        candidate.on_answer(Some(LeaseAnswer::Lost("b".to_owned())));
        assert_eq!((candidate.leads(second(19)), candidate.other_leader()), (false, Some("b")));
    }
}
