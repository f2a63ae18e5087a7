//! Tests of the plans. Node N has the slot `sN`. All servers are at position 1000, and a WAL file has 10 bytes.

use std::time::Duration;

use super::SlotChange::{Advance, Await, Create, Drop, DropLogical};
use super::*;
use crate::probe::tests::node;
use crate::probe::{Answer, Reply};
use base::sys::clock::from_unix_seconds as unix_time;

struct Rig {
    answers: Vec<Option<Answer>>,
    memory: SlotMemory,
    keeper: SlotKeeper,
    now: Duration,
}

fn logical(name: &str) -> Slot {
    Slot { name: name.into(), database: Some(5), restart: Some(900), confirmed: Some(950), ..Slot::default() }
}

impl Rig {
    /// Node 0 is the primary, and all slots are as wanted.
    fn new() -> Rig {
        let answer = |id: usize| {
            let slot = |of| Slot {
                name: format!("s{of}"),
                is_active: id == 0,
                has_xmin: id == 0,
                restart: Some(if of == 0 { 900 } else { 1000 }),
                ..Slot::default()
            };
            let slots = Some(Slots {
                own_name: format!("s{id}"),
                awaited: "s1, \"s2\"".into(),
                synchronises: true,
                capacity: 10,
                file_size: 10,
                max_wal_size: 100,
                keep_size: None,
                redo: 900,
                list: (0..3).filter(|of| *of != id).map(slot).collect(),
            });
            let in_recovery = id > 0;
            let is_receiving = Some(id > 0);
            Some(Answer {
                in_recovery,
                is_receiving,
                lsn: Some(1000),
                timeline: Some(1),
                slots,
                ..Answer::default()
            })
        };
        let (memory, keeper, now) = Default::default();
        let mut rig = Rig { answers: (0..3).map(answer).collect(), memory, keeper, now };
        (0..3).for_each(|id| assert_eq!(rig.find_work(id), SlotWork::default()));
        rig
    }

    fn answer(&mut self, id: usize) -> &mut Answer {
        self.answers[id].as_mut().unwrap()
    }

    fn slots(&mut self, id: usize) -> &mut Slots {
        self.answer(id).slots.as_mut().unwrap()
    }

    fn slot(&mut self, id: usize, name: &str) -> &mut Slot {
        self.slots(id).list.iter_mut().find(|slot| slot.name == name).unwrap()
    }

    fn stop(&mut self, id: usize) -> Option<Answer> {
        self.slot(0, &format!("s{id}")).is_active = false;
        self.answers[id].take()
    }

    fn find_work(&mut self, id: usize) -> SlotWork {
        let replies = self.answers.iter().cloned().map(|it| it.map_or(Reply::TimedOut, Reply::Answered));
        let mut nodes: Vec<CheckedNode> = replies.enumerate().map(|(id, reply)| node(id, reply)).collect();
        nodes.iter_mut().for_each(|node| node.backend.priority = 1);
        let primary = nodes.iter().find(|node| node.claims_primary()).unwrap();
        let standbys = nodes.iter().filter(|node| node.answer().is_some_and(|it| it.in_recovery));
        let standbys: Vec<usize> = standbys.map(CheckedNode::id).collect();
        self.memory.note(&nodes, primary, unix_time(0));
        self.keeper.find_work(&nodes, (primary, &standbys), &self.memory, self.now).remove(&id).unwrap()
    }
}

#[test]
fn copy_stays_at_its_node_until_the_limit() {
    let mut rig = Rig::new();
    rig.answer(1).lsn = Some(1200);
    rig.answer(2).lsn = Some(1100);
    assert_eq!(rig.find_work(1).changes, [Advance("s2".into(), 1100)]);
    rig.stop(2);
    assert_eq!(rig.find_work(1), SlotWork::default());
    for id in 0..2 {
        rig.answer(id).lsn = Some(2000);
        rig.slots(id).redo = 1900;
    }
    assert_eq!(rig.find_work(1).changes, [Advance("s0".into(), 1900), Advance("s2".into(), 1600)]);
    assert_eq!(rig.find_work(1).warnings.len(), 1);
    assert_eq!(rig.find_work(0), SlotWork::default(), "the original has no limit");
}

#[test]
fn slot_of_a_lost_primary_has_a_limit() {
    let mut rig = Rig::new();
    rig.answers[0] = None;
    rig.answer(1).in_recovery = false;
    assert_eq!(rig.find_work(1), SlotWork::default());
    rig.slot(1, "s2").is_active = true;
    rig.answer(1).lsn = Some(2000);
    rig.slots(1).redo = 1900;
    assert_eq!(rig.find_work(1).changes, [Advance("s0".into(), 1600), Await(vec!["s2".into()])]);
}

#[test]
fn copies_end_with_their_node_or_original() {
    let mut rig = Rig::new();
    rig.stop(2);
    rig.slots(0).list.pop();
    assert_eq!((rig.find_work(0).changes, rig.find_work(1).changes), (vec![], vec![Drop("s2".into())]));
    let mut rig = Rig::new();
    rig.stop(2);
    rig.answers.pop();
    assert_eq!(rig.find_work(0).changes, [Await(vec!["s1".into()])]);
    assert_eq!(rig.find_work(1).changes, [Drop("s2".into())]);
}

#[test]
fn invalid_copy_is_replaced_and_foreign_slot_reported() {
    let mut rig = Rig::new();
    rig.slot(1, "s2").is_invalid = true;
    rig.slots(1).list.push(Slot { name: "backup".into(), restart: Some(1), ..Slot::default() });
    let work = rig.find_work(1);
    assert_eq!((work.changes, work.warnings.len()), (vec![Drop("s2".into()), Create("s2".into())], 1));
}

#[test]
fn copies_leave_room_for_failover_slots() {
    let mut rig = Rig::new();
    rig.slots(0).list.push(Slot { is_failover: true, ..logical("feed") });
    rig.slots(1).list = Vec::new();
    rig.slots(1).capacity = 2;
    assert_eq!(rig.find_work(1).changes, [Create("s0".into())]);
}

#[test]
fn awaited_slots_follow_the_standbys_but_never_end() {
    let mut rig = Rig::new();
    let stopped = rig.stop(2);
    assert_eq!(rig.find_work(0).changes, []);
    rig.now += Duration::from_secs(10);
    assert_eq!(rig.find_work(0).changes, [Await(vec!["s1".into()])]);
    rig.slots(0).awaited = "s1".into();
    rig.stop(1);
    for _ in 0..2 {
        rig.now += Duration::from_secs(10);
        assert_eq!(rig.find_work(0).changes, []);
    }
    rig.answers[2] = stopped;
    rig.slot(0, "s2").is_active = true;
    assert_eq!(rig.find_work(0).changes, [Await(vec!["s2".into()])]);
    rig.slots(0).awaited.clear();
    assert_eq!(rig.find_work(0).changes, []);
}

#[test]
fn old_logical_slot_needs_a_copy_or_consent() {
    let mut rig = Rig::new();
    rig.slots(0).list.extend(["copied", "recreated"].map(logical));
    rig.find_work(0);
    rig.answer(0).in_recovery = true;
    rig.answer(1).in_recovery = false;
    rig.slots(0).list.push(logical("of_standby"));
    let later = |name, is_synced| Slot { confirmed: Some(990), is_synced, ..logical(name) };
    rig.slots(1).list.extend([later("copied", true), later("recreated", false), logical("of_standby")]);
    let work = rig.find_work(0);
    assert_eq!((work.changes, work.warnings.len()), (vec![DropLogical("copied".into())], 1));
    rig.memory.give_up("host0", 5432);
    assert_eq!(rig.find_work(0).changes, ["copied", "recreated"].map(|name| DropLogical(name.into())));
}

#[test]
fn forgotten_slots_of_the_primary_are_reported() {
    let mut rig = Rig::new();
    let physical = Slot { name: "old".into(), restart: Some(10), ..Slot::default() };
    let feed = |name, restart| Slot { restart: Some(restart), has_xmin: true, ..logical(name) };
    rig.slots(0).list.extend([physical, feed("stuck", 10), feed("polled", 900)]);
    let names = rig
        .find_work(0)
        .warnings
        .iter()
        .map(|it| it.split('"').nth(1).unwrap().to_owned())
        .collect::<Vec<_>>();
    assert_eq!(names, ["old", "stuck"]);
}

impl Rig {
    /// Lets a receiver stream from a server through the slot `archive`.
    fn start_receiver(&mut self, id: usize, restart: u64) {
        let slot =
            Slot { name: "archive".into(), is_active: true, restart: Some(restart), ..Slot::default() };
        self.slots(id).list.push(slot);
        self.find_work(0);
    }

    /// Makes node 1 the primary. The receiver on node 0 is disconnected a round earlier.
    fn switch_over_with_receiver(&mut self) {
        self.slot(0, "archive").is_active = false;
        self.find_work(0);
        assert_eq!(self.memory.receivers.left_behind().count(), 0);
        self.answer(0).in_recovery = true;
        self.answer(1).in_recovery = false;
    }

    fn drops_archive(&mut self) -> bool {
        self.find_work(0).changes.contains(&Drop("archive".into()))
    }
}

#[test]
fn left_slot_is_reported_until_its_receiver_moves() {
    let mut rig = Rig::new();
    rig.start_receiver(0, 990);
    rig.switch_over_with_receiver();
    assert!(!rig.drops_archive());
    assert_eq!(rig.memory.receivers.left_behind().count(), 1);
    rig.start_receiver(1, 800);
    assert_eq!(rig.memory.receivers.left_behind().count(), 1, "that WAL may be gone");
    rig.slot(1, "archive").restart = Some(990);
    rig.find_work(0);
    assert_eq!(rig.memory.receivers.left_behind().count(), 0);
    assert!(!rig.drops_archive(), "the receiver has not confirmed more WAL yet");
    rig.slot(1, "archive").restart = Some(1000);
    assert!(rig.drops_archive());
}

#[test]
fn left_slot_stays_until_the_new_one_advances() {
    let mut rig = Rig::new();
    rig.start_receiver(0, 990);
    rig.switch_over_with_receiver();
    rig.start_receiver(1, 995);
    assert!(!rig.drops_archive(), "the server may have reserved this position");
    rig.slot(1, "archive").restart = Some(1000);
    assert!(rig.drops_archive());
}

#[test]
fn receivers_with_equal_slot_names_keep_their_slots() {
    let mut rig = Rig::new();
    rig.start_receiver(0, 990);
    rig.start_receiver(1, 1000);
    rig.switch_over_with_receiver();
    assert!(!rig.drops_archive());
}
