//! `read_after_write = members`: the real list of members, leases, exchange of writes and commit logs, in virtual time.
//!
//! Members join, leave, crash, restart, upgrade, and lose the store or each other. Messages are late or lost. A read that is
//! answered must need a commit number from after each write that was confirmed before its arrival.
//!
//! `SIMULATION_SEED` and `SIMULATION_RUNS` select the runs. The long cases have a fixed number.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::watchdog::lease::{Contact, LeaseVote, Observation, Participant, ReceivedVote, Roster, Update};
use cluster::watchdog::member_writes::{Changes, ChangesRequest, WriteExchange};
use state::shm::{NameMask, Segment, Sizes, TableId, Written};

use super::rng::Rng;
use crate::harness::seeds::number;
use base::sys::clock::Monotonic;

const SECOND: u64 = 1_000_000;
const STEP: u64 = SECOND / 10;
const SLOTS: usize = 3;
const TABLES: usize = 4;

fn table_id(table: usize) -> TableId {
    TableId::new("public", &table.to_string())
}

/// A connection to the channel of another member.
#[derive(Default)]
struct Link {
    /// The channel process at its other end.
    process: Option<u64>,
    seen: Vec<u64>,
    changes_request: Option<ChangesRequest>,
    reply: Option<(Changes, LeaseVote)>,
}

struct Member {
    name: String,
    segment: Segment,
    participant: Participant,
    vote: LeaseVote,
    heard: BTreeMap<usize, ReceivedVote>,
    lease_until: u64,
    request: Option<Update>,
    answer: Option<Option<Roster>>,
    /// Identifies its channel process.
    process: u64,
    exchange: WriteExchange,
    /// By the name of the other member, with its number.
    links: BTreeMap<String, (usize, Link)>,
    /// Ends of the cuts from the store, from the other members, and of its own calls only.
    cuts: [u64; 3],
    /// The program before an upgrade confirms writes until then.
    old_program_until: u64,
    /// The catalog epochs when it has last read the catalog, and the number of DDL statements that it has found.
    model: (u64, usize),
    /// For each table, the last commit number of this member before the last confirmed write.
    floors: [u64; TABLES],
    /// The waiting reads: arrival, table, and the number that the required commit must exceed.
    reads: Vec<(u64, usize, u64)>,
}

impl Member {
    fn start(name: String, segment: Segment, now: u64) -> Member {
        segment.reset();
        segment.peers.expect_members();
        let mut participant = Participant::new(Contact { name: name.clone(), ..Contact::default() });
        participant.shares_writes = true;
        Member {
            name,
            segment,
            participant,
            vote: LeaseVote::default(),
            heard: BTreeMap::new(),
            lease_until: 0,
            request: None,
            answer: None,
            process: now,
            exchange: WriteExchange::default(),
            links: BTreeMap::new(),
            cuts: [0; 3],
            old_program_until: 0,
            model: (u64::MAX, 0),
            floors: [0; TABLES],
            reads: Vec::new(),
        }
    }

    fn restart(&self, now: u64) -> Member {
        let mut next = Member { cuts: self.cuts, ..Member::start(self.name.clone(), self.segment, now) };
        next.participant.recall(self.participant.known().clone());
        next
    }

    fn changes_request(&self, now: u64) -> ChangesRequest {
        ChangesRequest {
            number: self.segment.commit_log.next_commit_number(),
            asked_at: Monotonic::from_micros(now),
        }
    }

    /// Takes a turn of the watchdog process.
    fn run_election(&mut self, now: u64) {
        let time = Duration::from_micros(now);
        if let Some(answer) = self.answer.take() {
            self.participant.on_answer(time, answer);
        }
        let (term, until) = self.participant.complete_list(time);
        self.segment.member_writes.set_term(term, until.as_micros() as u64);
        let heard = |number| self.heard.get(&number).copied().unwrap_or_default();
        let grant = self.participant.grant(time, Observation::default(), heard);
        self.lease_until = self.lease_until.max(grant.lease.unwrap().1.as_micros() as u64);
        self.vote = grant.vote;
        self.request = self.request.take().or(self.participant.next_request(time));
    }

    fn follow_list(&mut self) {
        let others = self.participant.members().filter(|(_, contact, _)| contact.name != self.name);
        let mut before = std::mem::take(&mut self.links);
        for (number, contact, _) in others {
            let link = before.remove(&contact.name).unwrap_or_default().1;
            self.links.insert(contact.name.clone(), (number, link));
        }
        self.exchange.takes_part = true;
        self.exchange.set_members(self.segment.member_writes.term(), self.links.keys().cloned());
    }
}

struct World {
    now: u64,
    rng: Rng,
    segments: [Segment; SLOTS],
    members: [Option<Member>; SLOTS],
    stored: Option<Roster>,
    /// Number of DDL statements. Each one changes the further table that a trigger writes.
    definitions: usize,
    /// Reads that were answered, and those among them that needed no commit of the last second.
    answered: u64,
    untouched: u64,
}

impl World {
    fn inject_fault(&mut self) {
        let (now, slot) = (self.now, self.rng.below(SLOTS as u64) as usize);
        let until = now + self.rng.pick(&[1, 4, 8, 20, 80]) * SECOND;
        let Some(member) = &mut self.members[slot] else {
            let mut member = Member::start(now.to_string(), self.segments[slot], now);
            member.cuts[1] = if self.rng.chance(30) { until } else { 0 };
            return self.members[slot] = Some(member);
        };
        match self.rng.below(12) {
            0 | 1 => {
                if now >= member.cuts[0] {
                    self.stored = Some(member.participant.leave(false).apply(self.stored.take()));
                }
                self.members[slot] = None;
            }
            2 if self.rng.chance(30) => self.members[slot] = None,
            3 => *member = member.restart(now),
            4 => {
                *member = Member {
                    lease_until: member.lease_until,
                    old_program_until: until,
                    ..member.restart(now)
                }
            }
            5 => (member.exchange, member.links, member.process) = (Default::default(), BTreeMap::new(), now),
            6 => member.cuts = [until; 3],
            7 => self.members.iter_mut().flatten().for_each(|member| member.cuts[0] = until),
            8 => member.cuts[0] = until,
            9 => member.cuts[1] = until,
            _ => member.cuts[2] = until,
        }
    }

    fn run_store(&mut self, member: &mut Member) {
        let Some(update) = member.request.take_if(|_| self.rng.chance(70)) else { return };
        let is_cut = self.now < member.cuts[0];
        if !is_cut {
            self.stored = Some(update.apply(self.stored.take()));
        }
        member.answer = Some(self.stored.clone().filter(|_| !is_cut && self.rng.chance(95)));
    }

    /// Moves each call of a member one step further.
    fn run_channel(&mut self, member: &mut Member) {
        let (now, next) = (self.now, member.changes_request(self.now));
        for (name, (number, link)) in member.links.iter_mut().filter(|_| self.rng.chance(85)) {
            let other = self.members.iter().flatten().find(|other| other.name == *name);
            let other = other.filter(|other| now >= other.cuts[1].max(member.cuts[1]).max(member.cuts[2]));
            let is_broken = other.is_some_and(|it| *link.process.get_or_insert(it.process) != it.process);
            let changes_request = *link.changes_request.get_or_insert(next);
            if let Some((changes, vote)) = link.reply.take_if(|_| now >= member.cuts[1]) {
                member.exchange.on_answer(&member.segment, name, changes_request, &changes);
                let asked_at = Duration::from_micros(changes_request.asked_at.as_micros());
                member.heard.insert(*number, ReceivedVote { vote, asked_at });
                link.changes_request = Some(next);
            } else if is_broken || now >= changes_request.asked_at.as_micros() + 3 * SECOND {
                member.exchange.on_failure(name);
                *link = Link::default();
            } else if let Some(other) = other {
                link.reply = Some((
                    other.exchange.answer(&other.segment, &mut link.seen, Monotonic::from_micros(now)),
                    other.vote,
                ));
            }
        }
        _ = member.exchange.publish(&member.segment, next);
    }

    fn write(&mut self, member: &mut Member) {
        let (segment, is_ddl) = (member.segment, self.rng.below(150) == 0);
        if member.model.0 != segment.catalog.sum_of_epochs() {
            member.model = (segment.catalog.sum_of_epochs(), self.definitions);
        }
        let tables = |definitions: usize| [0, definitions % 2 + 1];
        for member in self.members.iter_mut().flatten().chain([&mut *member]) {
            for table in (0..TABLES).filter(|table| is_ddl || tables(self.definitions).contains(table)) {
                member.floors[table] = member.segment.commit_log.commits();
            }
        }
        self.definitions += usize::from(is_ddl);
        if self.now < member.old_program_until {
            return;
        }
        if is_ddl {
            segment.commit_log.note_commit(&[Written::Database("db")]);
            segment.catalog.invalidate("db", NameMask::ALL);
        } else {
            segment
                .commit_log
                .note_commit(&tables(member.model.1).map(|it| Written::Table("db", table_id(it))));
        }
    }

    fn read(&mut self, member: &mut Member) -> Result<(), String> {
        let (log, shared) = (member.segment.commit_log, member.segment.member_writes);
        for (_, table, floor) in member.reads.extract_if(.., |(arrival, ..)| *arrival <= shared.answered()) {
            let required = log.last_commit_in(&log.places_of_read("db", [table_id(table)].into_iter()));
            if required <= floor {
                return Err(format!("stale read of table {table} on member {} at {}", member.name, self.now));
            }
            self.answered += 1;
            self.untouched += u64::from(required + 20 < log.commits());
        }
        if shared.expects_answers(self.now) {
            member.reads.extend((0..TABLES).map(|table| (log.commits() + 1, table, member.floors[table])));
        } else {
            member.reads.clear();
        }
        Ok(())
    }

    fn run(&mut self, needs_lease: bool) -> Result<(), String> {
        for _ in 0..3000 {
            self.now += STEP;
            if self.rng.below(120) == 0 || self.stored.is_none() {
                self.inject_fault();
            }
            for slot in 0..SLOTS {
                let Some(mut member) = self.members[slot].take() else { continue };
                member.segment.member_writes.set_only_program(self.now >= member.old_program_until);
                member.run_election(self.now);
                self.run_store(&mut member);
                if self.rng.chance(50) {
                    member.follow_list();
                }
                self.run_channel(&mut member);
                if (self.now < member.lease_until || !needs_lease) && self.rng.chance(20) {
                    self.write(&mut member);
                }
                self.read(&mut member)?;
                self.members[slot] = Some(member);
            }
        }
        Ok(())
    }
}

fn simulate(runs: u64, needs_lease: bool) -> Result<(), String> {
    let segments = [(); SLOTS].map(|()| Segment::create(Sizes { tables: 64, ..Sizes::default() }).unwrap());
    let (first, mut answered, mut untouched) = (number("SIMULATION_SEED").unwrap_or(1), 0, 0);
    for seed in (first..).take(runs as usize) {
        let (now, rng, members) = (1000 * SECOND, Rng::new(seed), Default::default());
        let mut world =
            World { now, rng, segments, members, stored: None, definitions: 0, answered, untouched };
        world.run(needs_lease).map_err(|error| format!("SIMULATION_SEED={seed}: {error}"))?;
        (answered, untouched) = (world.answered, world.untouched);
    }
    eprintln!("{answered} reads were answered, {untouched} of them needed no recent commit");
    assert!(untouched > answered / 20);
    Ok(())
}

#[test]
fn reads_need_the_confirmed_writes_of_all_members() {
    simulate(number("SIMULATION_RUNS").unwrap_or(4), true).unwrap();
}

mod long {
    #[test]
    fn reads_need_the_confirmed_writes_in_many_runs() {
        super::simulate(2000, true).unwrap();
    }

    #[test]
    fn write_without_a_lease_is_found_as_a_stale_read() {
        let error = super::simulate(200, false).unwrap_err();
        assert!(error.contains("stale read of table"), "{error}");
    }
}
