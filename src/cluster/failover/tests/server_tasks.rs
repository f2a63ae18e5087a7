//! Failover and switchover with server tasks in place of scripts.

use super::*;
use crate::probe::Report;
use crate::promotion::{Change, Refusal, RefusalReason};

const REPLACE: &str = "task Replace None false";

const SWITCHOVER: Request =
    Request::Promote { node: 2, switchover: true, gracefully: false, accepts_slot_loss: false };

fn by_sql() -> Rules {
    Rules { failover_command: String::new(), failover_by_sql: true, demotes: true, ..rules() }
}

impl Rig {
    /// Ends the oldest script or task, and returns the tasks and scripts that start then.
    fn end(&mut self, end: ScriptEnd) -> Vec<String> {
        let script = self.running.remove(0);
        started(self.step(Input::ScriptEnded { script, end }))
    }

    fn done(&mut self) -> Vec<String> {
        self.end(ScriptEnd::Exited(0))
    }

    fn fails(&mut self) -> Vec<String> {
        self.end(ScriptEnd::Failed("no luck".to_owned()))
    }

    /// Begins a switchover to node 2, up to the restart of the old primary.
    fn begin_switchover(&mut self) {
        assert_eq!(
            started(self.ask(SWITCHOVER)),
            ["task Prepare { old: 0, new: 2, accepts_slot_loss: false }"]
        );
        assert_eq!(self.manager.hold(), QueryHold::Nothing, "sessions continue during the check");
        assert!(self.done().is_empty());
        self.step(Input::TransactionsEnded);
        let demote = "task Demote { old: 0, new: 2, restart: \"\" }";
        assert_eq!(started(self.step(Input::ReplayLag(Some(0)))), [demote]);
        assert_eq!((self.manager.hold(), self.waiting.len()), (QueryHold::Writes, 1));
    }
}

fn started(lines: Vec<String>) -> Vec<String> {
    let started = |line: String| {
        line.strip_prefix("> ")
            .filter(|line| line.starts_with("task") || line.starts_with("run"))
            .map(str::to_owned)
    };
    lines.into_iter().filter_map(started).collect()
}

#[test]
fn lost_primary_is_replaced_by_the_chosen_standby() {
    let mut rig = Rig::new(by_sql());
    assert_eq!(started(rig.fail(0)), [REPLACE]);
    assert!(started(rig.fail(1)).is_empty());
    let script = rig.running.remove(0);
    let lines = rig.step(Input::ScriptEnded { script, end: ScriptEnd::Chose(2) });
    assert!(lines.contains(&"> accept 2".to_owned()) && started(lines).is_empty());
    let lines = started(rig.ask(Request::Primary { node: Some(2) }));
    assert!(lines.is_empty(), "no standby is left: {lines:?}");
    assert!(!rig.manager.is_busy());
}

#[test]
fn failed_choice_is_repeated_until_there_is_a_primary() {
    let mut rig = Rig::new(by_sql());
    rig.fail(0);
    let choose = [REPLACE];
    for _ in 0..3 {
        assert!(rig.fails().is_empty());
        assert_eq!(started(rig.pass(seconds(1))), choose);
    }
    rig.fails();
    rig.ask(Request::Primary { node: Some(1) });
    assert!(started(rig.pass(seconds(10))).is_empty());
}

/// A script that has run may have promoted a node.
#[test]
fn missing_script_is_replaced_by_sql() {
    for (end, tasks) in [(ScriptEnd::Exited(127), 1), (ScriptEnd::Exited(1), 0)] {
        let mut rig = Rig::new(Rules { failover_by_sql: true, ..rules() });
        rig.fail(0);
        rig.end(end);
        assert_eq!(started(rig.pass(seconds(1))), vec![REPLACE; tasks]);
    }
}

#[test]
fn detached_node_is_attached_after_its_promotion() {
    let mut rig = Rig::new(by_sql());
    rig.fail(0);
    assert!(started(rig.fail(1)).is_empty());
    assert!(started(rig.pass(seconds(1000))).is_empty(), "one task at a time");
    assert!(rig.end(ScriptEnd::Chose(1)).is_empty());
    rig.ask(Request::Primary { node: Some(1) });
    assert_eq!((rig.statuses(), rig.manager.primary()), (vec![Down, Waiting, Up], Some(1)));
}

#[test]
fn promoted_node_that_fails_at_once_is_replaced() {
    let mut rig = Rig::new(by_sql());
    rig.fail(0);
    rig.end(ScriptEnd::Chose(1));
    assert_eq!(started(rig.fail(1)), [REPLACE]);
}

#[test]
fn promotion_ends_when_another_node_is_the_primary() {
    let mut rig = Rig::new(by_sql());
    rig.fail(0);
    let lines = rig.ask(Request::Primary { node: Some(2) });
    assert!(lines.contains(&"> end 1".to_owned()), "{lines:?}");
    assert_eq!(started(lines), ["task Follow { nodes: [1], primary: 2 }"]);
}

#[test]
fn passing_problem_is_a_refusal_only_if_it_stays() {
    let mut rig = Rig::new(by_sql());
    let refusal = Refusal { reason: RefusalReason::PrimaryReachable(2), candidate: Some(2), loss: None };
    rig.fail(0);
    for is_published in [false, true] {
        rig.pass(seconds(1));
        let script = rig.running.remove(0);
        let lines = rig.step(Input::ScriptEnded { script, end: ScriptEnd::Refused(refusal.clone()) });
        assert_eq!(lines.contains(&"> refusal true".to_owned()), is_published);
    }
}

#[test]
fn refusal_is_published_once_and_can_be_overruled() {
    let mut rig = Rig::new(by_sql());
    let refusal = Refusal { reason: RefusalReason::LossLimit, candidate: Some(2), loss: None };
    rig.fail(0);
    for is_new in [true, false] {
        rig.pass(seconds(1));
        let script = rig.running.remove(0);
        let lines = rig.step(Input::ScriptEnded { script, end: ScriptEnd::Refused(refusal.clone()) });
        assert_eq!(lines.contains(&"> refusal true".to_owned()), is_new);
    }
    assert_eq!(started(rig.ask(Request::AcceptLoss { node: 2 })), ["task Replace Some(2) true"]);
    rig.end(ScriptEnd::Chose(2));
    assert!(rig.ask(Request::Primary { node: Some(2) }).contains(&"> refusal false".to_owned()));
    assert_eq!((rig.refusal(), rig.waiting.len()), ("", 0));
}

#[test]
fn repair_without_effect_is_repeated_less_often() {
    let mut rig = Rig::new(by_sql());
    let report = Report { repairs: vec![(1, Change::Follow(0))], ..Report::default() };
    let mut starts = Vec::new();
    for second in 0..50 {
        if !started(rig.ask(Request::Report(report.clone()))).is_empty() {
            starts.push(second);
            rig.fails();
        }
        rig.pass(seconds(1));
    }
    assert_eq!(starts, [0, 1, 3, 7, 15, 31, 47]);
}

#[test]
fn replaced_primary_is_attached_only_after_its_rebuild() {
    let mut rig = Rig::new(by_sql());
    rig.fail(1);
    let rivals = vec![(1, "was replaced".to_owned())];
    rig.ask_all([Request::Report(Report { rivals, ..Report::default() }), Request::Attach { node: 1 }]);
    rig.pass(seconds(2));
    assert_eq!(
        rig.refusal(),
        "node 1 was replaced: the log and bctl doctor tell whether to rebuild it first"
    );
    rig.ask_all([Request::Attach { node: 1 }, Request::Report(Report::default())]);
    assert_eq!((rig.statuses()[1], rig.waiting.len()), (Waiting, 0));
}

#[test]
fn standby_failure_starts_no_task() {
    let mut rig = Rig::new(by_sql());
    assert!(started(rig.fail(1)).is_empty());
    assert!(!rig.manager.is_busy());
}

#[test]
fn old_primary_of_a_switchover_returns_as_standby() {
    let mut rig = Rig::new(by_sql());
    rig.begin_switchover();
    assert_eq!(rig.done(), ["task Promote { node: 2 }"]);
    rig.done();
    let follow = ["task Follow { nodes: [0, 1], primary: 2 }"];
    assert_eq!(started(rig.ask(Request::Primary { node: Some(2) })), follow);
    assert_eq!((rig.refusal(), rig.waiting.len()), ("", 0));
    let responds = |streams| Request::NodeResponding { node: 0, streams };
    rig.ask(responds(false));
    assert_eq!(rig.statuses()[0], Down);
    rig.ask(responds(true));
    assert_eq!(rig.statuses(), [Waiting, Up, Up]);
    // A later detach by an operator lasts.
    rig.done();
    rig.ask(Request::Detach { node: 0, gracefully: false });
    rig.ask(responds(true));
    assert_eq!(rig.statuses(), [Down, Up, Up]);
}

#[test]
fn old_primary_stays_out_if_it_is_detached_before_its_return() {
    let mut rig = Rig::new(by_sql());
    rig.begin_switchover();
    rig.done();
    rig.done();
    rig.ask(Request::Primary { node: Some(2) });
    rig.ask(Request::Detach { node: 0, gracefully: false });
    rig.ask(Request::NodeResponding { node: 0, streams: true });
    assert_eq!(rig.statuses(), [Down, Up, Up]);
}

#[test]
fn failed_check_cancels_the_switchover() {
    let mut rig = Rig::new(by_sql());
    rig.ask(SWITCHOVER);
    rig.fails();
    assert_eq!(rig.refusal(), "canceled, since no luck");
    assert_eq!((rig.statuses(), rig.manager.primary()), (vec![Up, Up, Up], Some(0)));
    assert!(!rig.manager.is_busy());
}

#[test]
fn failover_ends_the_check_for_a_switchover() {
    let mut rig = Rig::new(by_sql());
    rig.ask(SWITCHOVER);
    let lines = rig.fail(0);
    assert!(lines.contains(&"> end 1".to_owned()), "{lines:?}");
    assert_eq!(started(lines), ["task Replace Some(2) false"]);
}

/// With scripts, a login without privileges is no reason to refuse the switchover.
#[test]
fn switchover_without_privileges_depends_on_scripts() {
    let unable = || ScriptEnd::Unable("no superuser".to_owned());
    let mut rig = Rig::new(by_sql());
    rig.ask(SWITCHOVER);
    rig.end(unable());
    assert_eq!(rig.refusal(), "canceled, since no superuser");
    let mut rig = Rig::new(Rules { demotes: true, ..rules() });
    rig.ask(SWITCHOVER);
    rig.end(unable());
    rig.step(Input::TransactionsEnded);
    assert_eq!(started(rig.step(Input::ReplayLag(Some(0)))), ["run fo 0 m=2 M=0 P=0"]);
}

#[test]
fn failed_switchover_makes_the_old_primary_writable_again() {
    let restore = "task Restore { old: 0, new: 2 }";
    let scripts = || Rules { demotes: true, ..rules() };
    for (rules, fails_early) in [(by_sql(), true), (by_sql(), false), (scripts(), true), (scripts(), false)] {
        let mut rig = Rig::new(rules);
        rig.begin_switchover();
        if fails_early {
            assert_eq!(rig.fails(), [restore]);
        } else {
            assert_eq!(rig.done().len(), 1);
            rig.end(ScriptEnd::Exited(1));
            assert_eq!(started(rig.pass(seconds(2))), [restore]);
        }
        assert_eq!(rig.waiting.len(), 1, "the result is not known yet");
        assert_eq!(rig.done(), ["task Follow { nodes: [1, 2], primary: 0 }"]);
        rig.done();
        assert!(rig.refusal().starts_with("switchover to node 2 failed: "), "{}", rig.refusal());
        rig.ask(Request::Primary { node: Some(0) });
        assert_eq!((rig.statuses(), rig.manager.primary()), (vec![Waiting, Up, Up], Some(0)));
        assert!(!rig.manager.is_busy());
    }
}

#[test]
fn lost_old_primary_is_replaced_after_a_failed_switchover() {
    let mut rig = Rig::new(by_sql());
    rig.begin_switchover();
    rig.fails();
    assert_eq!(rig.fails(), [REPLACE]);
    let why = "switchover to node 2 failed: no luck; node 0 could not become the primary again: no luck";
    assert_eq!(rig.refusal(), why);
}

/// Its promotion by SQL requires that the old primary does not run.
#[test]
fn detach_of_the_primary_is_refused_without_scripts() {
    let mut rig = Rig::new(by_sql());
    assert!(rig.ask(Request::Detach { node: 0, gracefully: false }).is_empty());
    assert_eq!(rig.refusal(), "node 0 is the primary: promote another node first, which replaces it");
    rig.ask(Request::Detach { node: 1, gracefully: false });
    assert_eq!(rig.statuses(), [Up, Down, Up]);
}

#[test]
fn promotion_is_attempted_until_it_succeeds() {
    let mut rig = Rig::new(by_sql());
    rig.fail(0);
    for _ in 0..400 {
        if !rig.running.is_empty() {
            rig.fails();
        }
        rig.pass(seconds(1));
    }
    assert_eq!(rig.manager.hold(), QueryHold::Nothing, "the search has ended");
    if !rig.running.is_empty() {
        rig.fails();
    }
    assert_eq!(started(rig.pass(seconds(10))), [REPLACE]);
}

#[test]
fn standby_that_returns_last_is_promoted() {
    let mut rig = Rig::new(by_sql());
    for node in [1, 2, 0] {
        rig.fail(node);
    }
    rig.fails();
    rig.ask(Request::Attach { node: 2 });
    assert_eq!(started(rig.pass(seconds(1))), [REPLACE]);
}
