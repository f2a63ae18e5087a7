//! Members in random partitions, in virtual time. Leaders promote whenever they may.

use super::participant::RELEASE_TIME;
use super::*;

const STEP: Duration = Duration::from_millis(100);
const MEMBERS: usize = 3;

/// Linear congruential generator, so that a seed repeats a run.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    fn time(&mut self, seconds: u64) -> Duration {
        Duration::from_millis(self.below(seconds * 1000))
    }
}

/// Each timeline has a node of its own.
fn primary(timeline: u32) -> Primary {
    Primary { node: timeline as usize, timeline, system_id: 1 }
}

fn participant(id: usize) -> Participant {
    let mut participant = Participant::new(Contact { name: id.to_string(), ..Contact::default() });
    participant.guards_writes = true;
    participant
}

#[test]
fn roster_keeps_unknown_fields_and_needs_its_revocation() {
    let sample = include_str!("../../../../tests/data/stored/1.4.0/etcd.json");
    let newer = sample
        .replace(r#""leader":"#, r#""added":1,"leader":"#)
        .replace(r#""joined_in":"#, r#""added":2,"joined_in":"#);
    let update = Update {
        contact: Contact::default(),
        seen: Observation::default(),
        known: Roster::default(),
        may_take_name: false,
        claim: roster::Claim::Keep,
        decision: None,
        offer: None,
    };
    let written = serde_json::json!(update.apply(Some(base::stored::from_json(newer.as_bytes()).unwrap())));
    assert!(written["added"] == 1 && written["members"]["lb1:9999"]["added"] == 2, "{written}");
    assert!(base::stored::from_json::<Roster>(sample.replace("revoked_in", "other").as_bytes()).is_err());
}

#[derive(Default)]
struct Member {
    participant: Participant,
    voter: Voter,
    last: Option<Primary>,
    vote: LeaseVote,
    heard: [ReceivedVote; MEMBERS],
    lease: (NodeId, Duration),
    /// Ends of the cuts from the store, the other members and the primary.
    cuts: [Duration; 3],
    answer: Option<(Duration, Option<Roster>)>,
    has_address_until: Duration,
    /// An operator asks for a promotion, and says whether the earlier members are stopped.
    operator: Option<bool>,
}

impl Member {
    fn restart(&mut self, id: usize) {
        let before = std::mem::replace(&mut self.participant, participant(id));
        self.participant.recall(before.known().clone());
        self.answer = None;
    }
}

struct World {
    has_store: bool,
    now: Duration,
    random: Random,
    members: [Member; MEMBERS],
    stored: Option<Roster>,
    /// Requests that arrive after their time limit.
    late: Vec<(Duration, Update)>,
    newest: u32,
    written: NodeId,
}

impl World {
    fn new(seed: u64, has_store: bool) -> World {
        let member =
            |id| Member { participant: participant(id), last: Some(primary(1)), ..Member::default() };
        let now = LOCK_TIME;
        let random = Random(seed);
        let members = std::array::from_fn(member);
        World { has_store, now, random, members, stored: None, late: Vec::new(), newest: 1, written: 0 }
    }

    fn writers(&self) -> Vec<NodeId> {
        self.members.iter().filter(|it| self.now < it.lease.1).map(|it| it.lease.0).collect()
    }

    fn run(&mut self, steps: usize) {
        for id in (0..steps).flat_map(|_| 0..MEMBERS) {
            self.now += STEP / MEMBERS as u32;
            self.advance(id);
            if self.has_store {
                self.ask_store(id);
            }
            self.written = self.writers().into_iter().fold(self.written, NodeId::max);
            assert!(self.writers().iter().all(|node| *node == self.written), "a write on an old primary");
            assert!(self.members.iter().filter(|it| self.now < it.has_address_until).count() <= 1);
        }
    }

    fn advance(&mut self, id: usize) {
        let now = self.now;
        for other in 0..MEMBERS {
            if [id, other].iter().all(|id| self.members[*id].cuts[1] <= now) && self.random.below(2) == 0 {
                self.members[id].heard[other] =
                    ReceivedVote { vote: self.members[other].vote, asked_at: now };
            }
        }
        let member = &mut self.members[id];
        let own = if member.cuts[2] <= now { member.last } else { None };
        let last = member.last;
        let (need, are_earlier_stopped) = match (own, member.operator) {
            (Some(_), _) => (PromotionNeed::Nothing, false),
            (None, None) => (PromotionNeed::Failure, false),
            (None, Some(are_stopped)) => (PromotionNeed::Operator, are_stopped),
        };
        let lost = if own.is_none() { last } else { None };
        let failed = lost.iter().map(|it| it.node).collect();
        let seen =
            Observation { primary: own, last, failed, need, are_earlier_stopped, ..Observation::default() };
        let ids: Vec<(usize, usize)> =
            member.participant.members().map(|it| (it.0, it.1.name.parse().unwrap())).collect();
        let heard = |number| member.heard[ids.iter().find(|it| it.0 == number).unwrap().1];
        let others = [1, 2].map(|offset| member.heard[(id + offset) % MEMBERS]);
        let grant = if self.has_store {
            member.participant.grant(now, seen, heard)
        } else {
            member.voter.grant(now, &seen, |_| true, &others, 2)
        };
        let lease = grant.lease.unwrap_or_default();
        member.lease = if lease.0 == member.lease.0 { lease.max(member.lease) } else { lease };
        member.vote = grant.vote;
        member.last = grant.follow.or(last);
        if member.participant.leads(now) {
            member.has_address_until = now + RELEASE_TIME;
        }
        if now < grant.may_promote_until {
            self.newest += 1;
            member.last = Some(primary(self.newest));
            member.cuts[2] = now;
            assert!(!self.has_store || self.writers().is_empty(), "a promotion during a lease");
        } else if !self.has_store && self.random.below(50) == 0 {
            // A leader with outdated node states names an old primary.
            member.last = Some(primary(1.max(self.newest - u32::from(self.random.below(5) == 0))));
        }
    }

    fn ask_store(&mut self, id: usize) {
        let now = self.now;
        let member = &mut self.members[id];
        for (_, update) in self.late.extract_if(.., |(at, _)| *at <= now) {
            self.stored = Some(update.apply(self.stored.take()));
        }
        if let Some(update) = member.participant.next_request(now) {
            let is_connected = member.cuts[0] <= now;
            if is_connected {
                self.stored = Some(update.apply(self.stored.take()));
            } else if member.cuts[0] < Duration::MAX && self.random.below(20) == 0 {
                self.late.push((now + self.random.time(10), update));
            }
            let answer = if is_connected { self.stored.clone() } else { None };
            member.answer = Some((now + self.random.time(1), answer));
        }
        if let Some((_, answer)) = member.answer.take_if(|(at, _)| *at <= now) {
            let received = if member.cuts[0] <= now { answer } else { None };
            member.participant.on_answer(now, received);
        }
    }
}

#[test]
fn old_primary_has_no_lease_after_a_new_one() {
    for has_store in [true, false] {
        let mut failovers = 0;
        for seed in 0..60 {
            let mut world = World::new(seed, has_store);
            for _ in 0..80 {
                let [id, cut] = [MEMBERS as u64, 4].map(|limit| world.random.below(limit) as usize);
                let member = &mut world.members[id];
                match member.cuts.get_mut(cut) {
                    Some(cut) => *cut = world.now + world.random.time(30),
                    None => member.restart(id),
                }
                world.run(30);
            }
            failovers += world.written - 1;
        }
        assert!(failovers > 60, "{failovers}");
    }
}

#[test]
fn leases_outlast_the_store_only_with_all_members() {
    let mut world = World::new(1, true);
    world.run(50);
    world.members.iter_mut().for_each(|member| member.cuts[0] = Duration::MAX);
    world.members[1].restart(1);
    world.run(300);
    assert_eq!(world.writers(), [1; MEMBERS]);
    world.members[2].cuts[1] = Duration::MAX;
    world.run(55);
    assert!(world.writers().is_empty());
}

#[test]
fn last_live_member_is_no_majority() {
    let mut world = World::new(1, true);
    world.run(50);
    world.members[1..].iter_mut().for_each(|member| member.cuts[..2].fill(Duration::MAX));
    world.members[0].cuts[2] = Duration::MAX;
    world.run(7_000);
    assert_eq!((world.newest, world.members[0].participant.members().count()), (1, MEMBERS));
}

#[test]
fn new_members_wait_for_one_that_has_never_heard_of_them() {
    let mut world = World::new(1, true);
    world.members[1..].iter_mut().for_each(|member| member.cuts = [Duration::MAX; 3]);
    world.run(50);
    world.members[0].cuts[0] = Duration::MAX;
    world.members[1..].iter_mut().for_each(|member| member.cuts[0] = Duration::ZERO);
    world.run(600);
    assert_eq!((world.newest, world.writers()), (1, vec![1]));
    assert_eq!(Vec::from_iter(world.members[1].participant.earlier_members()), [0]);
    world.members.iter_mut().for_each(|member| member.operator = Some(false));
    world.run(200);
    assert_eq!((world.newest, world.writers()), (1, vec![1]));
    world.members[0].cuts = [Duration::MAX; 3];
    world.members.iter_mut().for_each(|member| member.operator = Some(true));
    world.run(200);
    assert!(world.newest > 1);
}

#[test]
fn second_instance_with_the_same_name_gets_no_lease() {
    let mut world = World::new(1, true);
    let twin = Contact { name: "0".to_owned(), instance: "twin".to_owned(), ..Contact::default() };
    world.members[2].participant = Participant::new(twin);
    world.run(300);
    assert_eq!((world.writers().len(), world.members[2].participant.number()), (2, None));
}
