//! Tests of the failover manager.
//! The actions of each step are compared as short text lines, log messages verbatim.

mod server_tasks;
mod startup;
mod switchover;

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use base::log::Level;
use base::types::NodeId;
use state::shm::{Cause, CountedFailure, NodeStatus, QueryHold};

const BY: i32 = 7;

/// All placeholders of pgpool-II.
const ALL: &str = "%d %h %p %D %m %H %M %P %r %R %N %S";

fn rules() -> Rules {
    Rules {
        streaming: true,
        replicates: false,
        is_managed: false,
        defers_to_site: false,
        failover_on_backend_error: true,
        failover_on_backend_shutdown: false,
        keeps_only_node: false,
        failover_command: "fo %d m=%m M=%M P=%P".to_owned(),
        failover_by_sql: false,
        demotes: false,
        server_restart_command: String::new(),
        failback_command: String::new(),
        follow_primary_command: String::new(),
        search_primary_node_timeout: Some(Duration::from_secs(300)),
        auto_failback: false,
        auto_failback_interval: Duration::from_secs(60),
        use_watchdog: false,
        has_leases: false,
        drain_timeout: Duration::from_secs(15),
    }
}

fn replicating() -> Rules {
    Rules { streaming: false, replicates: true, ..rules() }
}

struct Rig {
    manager: Manager,
    rules: Rules,
    now: Duration,
    /// Scripts that were started and have not ended.
    running: Vec<ScriptId>,
    failures: Vec<CountedFailure>,
    replies: Vec<Reply>,
    /// Tickets of requests that are not answered yet.
    waiting: BTreeSet<Ticket>,
}

impl Rig {
    /// Three nodes; node 0 is the primary.
    fn new(rules: Rules) -> Rig {
        let node = |id: NodeId| Node {
            data_directory: format!("/data/{id}"),
            status: NodeStatus::Up,
            ..Node::named(id, &format!("host{id}"), 5432)
        };
        let mut rig = Rig::of(rules, (0..3).map(node).collect());
        rig.ask(Request::Primary { node: Some(0) });
        rig
    }

    fn of(rules: Rules, nodes: Vec<Node>) -> Rig {
        let manager = Manager::new(rules.clone(), nodes);
        Rig {
            manager,
            rules,
            now: Duration::from_secs(1000),
            running: Vec::new(),
            failures: Vec::new(),
            replies: Vec::new(),
            waiting: BTreeSet::new(),
        }
    }

    fn step(&mut self, input: Input) -> Vec<String> {
        let actions = self.manager.step(self.now, input);
        actions.into_iter().filter_map(|action| self.text(action)).collect()
    }

    fn text(&mut self, action: Action) -> Option<String> {
        let text = match action {
            Action::Log { level: Level::Log, text, .. } => text,
            Action::Log { level, text, .. } => format!("{}: {text}", level.name()),
            Action::SetStatus { node, status, .. } => format!("> node {node} {status:?}"),
            Action::SetPrimary(primary) => format!("> primary {primary:?}"),
            Action::SetHold(hold) => format!("> hold {hold:?}"),
            Action::WriteStatusFile => "> file".to_owned(),
            Action::Run(script) => {
                self.running.push(script.id);
                format!("> run {}", script.line)
            }
            Action::RunTask(id, task) => {
                self.running.push(id);
                match task {
                    ServerTask::Replace(task) => {
                        format!("> task Replace {:?} {}", task.preferred, task.accepts_loss)
                    }
                    task => format!("> task {task:?}"),
                }
            }
            Action::End(script) => format!("> end {script}"),
            Action::GiveUpSlots(node) => format!("> give up slots {node}"),
            Action::AcceptLoss => "> accept loss".to_owned(),
            Action::AcceptPrimary(node) => format!("> accept {node}"),
            Action::SetRefusal(refusal) => format!("> refusal {}", refusal.is_some()),
            Action::CheckNodes => "> probe".to_owned(),
            Action::CountFailure(failure) => {
                self.failures.push(failure);
                return None;
            }
            Action::AskMembers { request: Request::Failed { node, .. }, .. } => {
                format!("> ask members of node {node}")
            }
            Action::AskMembers { request, .. } => format!("> ask members {request:?}"),
            Action::Answer(reply) => {
                self.replies.push(reply);
                return None;
            }
            Action::DeferAnswer(ticket) => {
                assert!(self.waiting.insert(ticket));
                return None;
            }
            Action::AnswerDeferred(ticket, reply) => {
                assert!(self.waiting.remove(&ticket));
                self.replies.push(reply);
                return None;
            }
        };
        Some(text)
    }

    fn ask(&mut self, request: Request) -> Vec<String> {
        self.step(Input::Request { request, by: BY })
    }

    fn ask_all(&mut self, requests: impl IntoIterator<Item = Request>) -> Vec<String> {
        requests.into_iter().flat_map(|request| self.ask(request)).collect()
    }

    /// Changes the configuration.
    fn reload(&mut self, change: impl FnOnce(&mut Rules, &mut Vec<Node>)) -> Vec<String> {
        let mut nodes = self.manager.nodes().to_vec();
        change(&mut self.rules, &mut nodes);
        self.step(Input::Reload(self.rules.clone(), nodes))
    }

    fn fail(&mut self, node: NodeId) -> Vec<String> {
        self.ask(failed(node, Cause::HealthCheck))
    }

    /// Ends the oldest script.
    fn end_script(&mut self, status: i32) -> Vec<String> {
        let script = self.running.remove(0);
        self.step(Input::ScriptEnded { script, end: ScriptEnd::Exited(status) })
    }

    /// Lets time pass and sends `Input::Time` whenever it is due.
    fn pass(&mut self, time: Duration) -> Vec<String> {
        let end = self.now + time;
        let mut lines = Vec::new();
        while let Some(due) = self.manager.due().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            lines.extend(self.step(Input::Time));
            assert!(self.manager.due().is_none_or(|next| next > self.now), "due() did not move forward");
        }
        self.now = end;
        lines.retain(|line| line != "> probe");
        lines
    }

    fn statuses(&self) -> Vec<NodeStatus> {
        self.manager.nodes().iter().map(|node| node.status).collect()
    }

    fn reply(&self) -> &Reply {
        self.replies.last().unwrap()
    }

    fn refusal(&self) -> &str {
        match self.reply() {
            Reply::Refused(why) => why,
            Reply::Done => "",
        }
    }
}

fn failed(node: NodeId, cause: Cause) -> Request {
    Request::Failed { node, reason: "gone".to_owned(), cause }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

use NodeStatus::{Down, Quarantine, Up, Waiting};

#[test]
fn first_primary_is_taken_without_log_message() {
    let mut rig = Rig::of(rules(), vec![Node::named(0, "a", 1), Node::named(1, "b", 2)]);
    assert_eq!(rig.ask(Request::Primary { node: Some(1) }), ["> primary Some(1)"]);
    assert!(rig.ask(Request::Primary { node: Some(1) }).is_empty());
    assert_eq!(rig.manager.due(), None);
    assert!(!rig.manager.is_busy());
}

#[test]
fn failed_primary_is_replaced_by_promoted_standby() {
    let mut rig = Rig::new(rules());
    let begun = [
        "received degenerate backend request for node_id: 0 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "=== Starting degeneration. shutdown host host0(5432) ===",
        "> hold Writes",
        "> node 0 Down",
        "> primary None",
        "> file",
        "execute command: fo 0 m=1 M=0 P=0",
        "> run fo 0 m=1 M=0 P=0",
    ];
    assert_eq!(rig.fail(0), begun);
    assert_eq!(rig.reply(), &Reply::Done);
    rig.now += Duration::from_millis(1300);
    let searching = [
        "failover_command for node 0 succeeded after 1.3 s",
        "> probe",
        "find_primary_node_repeatedly: waiting for finding a primary node",
        "> probe",
    ];
    assert_eq!(rig.end_script(0), searching);
    let found = [
        "> primary Some(1)",
        "failover: set new primary node: 1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
        "> hold Nothing",
        // Node 0 is no longer the last primary.
        "> file",
    ];
    assert_eq!(rig.ask(Request::Primary { node: Some(1) }), found);
    assert!(!rig.manager.is_busy());
    assert_eq!(rig.statuses(), [Down, Up, Up]);
}

#[test]
fn failed_standby_changes_no_role_and_delays_no_session() {
    let mut rig = Rig::new(rules());
    let lines = rig.fail(1);
    assert!(!lines.iter().any(|line| line.contains("primary ") || line.contains("hold")), "{lines:?}");
    assert!(lines.contains(&"> run fo 1 m=0 M=0 P=0".to_owned()), "{lines:?}");
    let done = [
        "failover_command for node 1 succeeded after 0.0 s",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Failover done. shutdown host host1(5432) ===",
    ];
    assert_eq!(rig.end_script(0), done);
}

#[test]
fn search_starts_at_once_without_failover_command() {
    let mut rig = Rig::new(Rules { failover_command: String::new(), ..rules() });
    let lines = rig.fail(0);
    let end = [
        "> hold Writes",
        "> node 0 Down",
        "> primary None",
        "> file",
        "find_primary_node_repeatedly: waiting for finding a primary node",
        "> probe",
    ];
    assert_eq!(lines[lines.len() - 6..], end);
}

#[test]
fn failover_depends_on_cause_and_parameters() {
    let on = |rules: Rules| Rules { failover_on_backend_shutdown: true, ..rules };
    let off = |rules: Rules| Rules { failover_on_backend_error: false, ..rules };
    type Change = fn(Rules) -> Rules;
    let cases: [(Cause, Change, bool, &str); 9] = [
        (Cause::Session, |rules| rules, true, ""),
        (Cause::Differs, |rules| rules, false, ""),
        (Cause::Session, off, true, "failover_on_backend_error is off"),
        (Cause::Shutdown, |rules| rules, true, "failover_on_backend_shutdown is off"),
        (Cause::Shutdown, on, true, ""),
        (Cause::HealthCheck, off, true, ""),
        (Cause::FalsePrimary, off, true, ""),
        (Cause::HealthCheck, |rules| rules, false, "failover is disallowed on the node"),
        (Cause::Session, |rules| rules, false, "failover is disallowed on the node"),
    ];
    for (cause, change, allowed, refusal) in cases {
        let mut rig = Rig::new(change(rules()));
        rig.reload(|_, nodes| nodes[1].allow_to_failover = allowed);
        rig.ask(failed(1, cause));
        assert!(rig.refusal().ends_with(refusal), "{cause:?} {:?}", rig.reply());
        assert_eq!(rig.refusal().is_empty(), refusal.is_empty(), "{cause:?}");
        assert_eq!(rig.statuses()[1], if refusal.is_empty() { Down } else { Up }, "{cause:?}");
    }
}

#[test]
fn disallowed_failover_is_logged_once_a_second() {
    let mut rig = Rig::new(rules());
    rig.reload(|_, nodes| nodes[1].allow_to_failover = false);
    let text = "degenerate backend request for node_id: 1 from pid [7] is canceled because failover is \
                disallowed on the node";
    assert_eq!(rig.fail(1), [text]);
    assert!(rig.fail(1).is_empty());
    assert_eq!(rig.refusal(), text);
    rig.now += seconds(1);
    assert_eq!(rig.ask(Request::Detach { node: 1, gracefully: false }), [text]);
    assert_eq!(rig.refusal(), text);
}

#[test]
fn second_failure_report_of_a_node_is_ignored() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    for cause in [Cause::Session, Cause::HealthCheck] {
        assert!(rig.ask(failed(1, cause)).is_empty());
        assert_eq!(rig.reply(), &Reply::Done);
    }
    rig.ask(Request::Detach { node: 1, gracefully: false });
    assert_eq!(
        rig.refusal(),
        "invalid degenerate backend request, node id : 1 status: [3] is not valid for failover"
    );
}

#[test]
fn requests_for_unknown_nodes_are_refused() {
    let mut rig = Rig::new(rules());
    let requests = [
        failed(9, Cause::Session),
        Request::NodeResponding { node: 9, streams: true },
        Request::Primary { node: Some(9) },
        Request::Detach { node: 9, gracefully: true },
        Request::Attach { node: 9 },
        Request::Promote { node: 9, switchover: true, gracefully: true, accepts_slot_loss: false },
        Request::Quarantine { node: 9, reason: String::new() },
    ];
    for request in requests {
        assert!(rig.ask(request).is_empty());
        assert_eq!(rig.refusal(), "there is no node 9");
    }
}

/// pgpool-II handles the second failure only after the search for a primary.
/// That may take up to `search_primary_node_timeout`.
#[test]
fn standby_failure_during_search_runs_its_script_at_once() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    rig.end_script(1);
    let lines = rig.fail(1);
    let expected = [
        "received degenerate backend request for node_id: 1 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "=== Starting degeneration. shutdown host host1(5432) ===",
        "> node 1 Down",
        "> file",
        "execute command: fo 1 m=2 M=1 P=-1",
        "> run fo 1 m=2 M=1 P=-1",
    ];
    assert_eq!(lines, expected);
    rig.end_script(0);
    let found = rig.ask(Request::Primary { node: Some(2) });
    let end = [
        "> primary Some(2)",
        "failover: set new primary node: 2",
        "failover: set new main node: 2",
        "=== Failover done. shutdown host host0(5432) ===",
        "=== Failover done. shutdown host host1(5432) ===",
        "> hold Nothing",
        "> file",
    ];
    assert_eq!(found, end);
}

#[test]
fn scripts_of_simultaneous_failures_run_one_by_one() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    let lines = rig.fail(2);
    assert!(!lines.iter().any(|line| line.starts_with("> run")), "{lines:?}");
    assert_eq!(rig.statuses(), [Up, Down, Down]);
    let lines = rig.end_script(0);
    assert_eq!(lines[1..], ["execute command: fo 2 m=0 M=0 P=0", "> run fo 2 m=0 M=0 P=0"]);
    assert_eq!(rig.end_script(0).len(), 5);
}

#[test]
fn new_primary_is_used_while_failover_command_hangs() {
    let mut rig = Rig::new(Rules { follow_primary_command: "fp %d".to_owned(), ..rules() });
    rig.fail(0);
    let found = rig.ask(Request::Primary { node: Some(1) });
    assert_eq!(found, ["> primary Some(1)", "> hold Nothing", "> file"]);
    // follow_primary_command waits for the script, up to the time limit.
    let lines = rig.pass(seconds(299));
    assert_eq!(lines.len(), 29);
    assert_eq!(lines[0], "failover_command for node 0 is still running after 10 s");
    let lines = rig.pass(seconds(1));
    assert_eq!(
        lines[1],
        "WARNING: failover_command for node 0 has not finished after 300 s: continuing without it"
    );
    assert!(lines.contains(&"failover: set new primary node: 1".to_owned()), "{lines:?}");
    assert!(lines.contains(&"> run fp 0".to_owned()), "{lines:?}");
    let lines = rig.end_script(0);
    assert_eq!(lines, ["failover_command for node 0 succeeded after 300.0 s"]);
}

#[test]
fn search_ends_after_its_timeout() {
    let mut rig = Rig::new(Rules { search_primary_node_timeout: Some(seconds(3)), ..rules() });
    rig.fail(0);
    let failed = rig.end_script(7);
    assert_eq!(failed[0], "WARNING: failover_command for node 0 failed: exit status 7 after 0.0 s");
    assert!(rig.pass(Duration::from_millis(2999)).is_empty());
    let lines = rig.pass(Duration::from_millis(1));
    let expected = [
        "WARNING: no primary node was found within search_primary_node_timeout (3 s): sessions no longer wait for one",
        "failover: set new primary node: -1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
        "> hold Nothing",
    ];
    assert_eq!(lines, expected);
    // A node that is promoted later still becomes the primary.
    let late = rig.ask(Request::Primary { node: Some(2) });
    let taken = ["> primary Some(2)", "failover: set new primary node: 2", "failover: set new main node: 1"];
    assert_eq!(late[..3], taken);
    // Another failure starts a new search, because its script may promote a node.
    let mut rig = Rig::new(Rules { search_primary_node_timeout: Some(seconds(3)), ..rules() });
    rig.fail(0);
    rig.end_script(7);
    rig.pass(seconds(3));
    rig.fail(1);
    assert_eq!(rig.manager.hold(), QueryHold::Writes);
}

#[test]
fn search_without_timeout_continues() {
    let mut rig = Rig::new(Rules { search_primary_node_timeout: None, ..rules() });
    rig.fail(0);
    rig.end_script(0);
    assert!(rig.pass(seconds(1000)).is_empty());
    assert_eq!(rig.manager.hold(), QueryHold::Writes);
}

#[test]
fn nodes_are_checked_frequently_during_a_search() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    let probes = |rig: &mut Rig| {
        let due = rig.manager.due().unwrap();
        rig.now = rig.now.max(due);
        rig.step(Input::Time)
    };
    for _ in 0..5 {
        assert_eq!(probes(&mut rig), ["> probe"]);
    }
    assert!(rig.now - seconds(1000) <= seconds(1));
}

#[test]
fn cluster_recovers_after_all_nodes_were_down() {
    let mut rig = Rig::new(Rules { failback_command: ALL.to_owned(), ..rules() });
    rig.fail(1);
    rig.end_script(0);
    rig.fail(0);
    let last = rig.fail(2);
    let expected = [
        "=== Starting degeneration. shutdown host host2(5432) ===",
        "> node 2 Down",
        "WARNING: All the DB nodes are in down status and skip writing status file.",
        "failover: no valid backend node found",
        "> hold Nothing",
    ];
    assert_eq!(last[2..], expected);
    let lines = rig.end_script(0);
    assert_eq!(lines[lines.len() - 1], "> run fo 2 m=-1 M=2 P=-1");
    let lines = rig.end_script(0);
    let expected = [
        "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node",
        "failover: set new primary node: -1",
        "=== Failover done. shutdown host host0(5432) ===",
        "=== Failover done. shutdown host host2(5432) ===",
    ];
    assert_eq!(lines[2..], expected);
    assert!(!rig.manager.is_busy());
    // Nodes that respond are not attached automatically, as in pgpool-II.
    assert!(rig.ask_all((0..3).map(|node| Request::NodeResponding { node, streams: false })).is_empty());
    let lines = rig.ask(Request::Attach { node: 0 });
    let expected = [
        "received failback request for node_id: 0 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "=== Starting fail back. reconnect host host0(5432) ===",
        "> hold Writes",
        "> node 0 Waiting",
        "> file",
        "> probe",
        "execute command: 0 host0 5432 /data/0 0 host0 2 2 5432 /data/0 host2 5432",
        "> run 0 host0 5432 /data/0 0 host0 2 2 5432 /data/0 host2 5432",
    ];
    assert_eq!(lines, expected);
    rig.end_script(0);
    let lines = rig
        .ask_all([Request::NodeResponding { node: 0, streams: false }, Request::Primary { node: Some(0) }]);
    let expected = [
        "> node 0 Up",
        "> primary Some(0)",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Failback done. reconnect host host0(5432) ===",
        "> hold Nothing",
        "> file",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn standby_is_attached_while_primary_is_up() {
    let mut rig = Rig::new(rules());
    rig.fail(2);
    // The attachment waits for the running script.
    let lines = rig.ask(Request::Attach { node: 2 });
    assert_eq!(lines.len(), 2, "{lines:?}");
    let lines = rig.end_script(0);
    let expected = [
        "=== Starting fail back. reconnect host host2(5432) ===",
        "Node 0 is not down (status: 2)",
        "> node 2 Waiting",
        "> file",
        "> probe",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Failover done. shutdown host host2(5432) ===",
        "=== Failback done. reconnect host host2(5432) ===",
    ];
    assert_eq!(lines[1..], expected);
    let lines = rig.ask(Request::Attach { node: 1 });
    assert_eq!(lines[2], "invalid failback request, status: [2] of node id : 1 is invalid for failback");
}

#[test]
fn auto_failback_attaches_streaming_standbys() {
    let streams = |node| Request::NodeResponding { node, streams: true };
    let mut rig = Rig::new(rules());
    rig.fail(1);
    rig.end_script(0);
    assert!(rig.ask(streams(1)).is_empty());
    let mut rig = Rig::new(Rules { auto_failback: true, ..rules() });
    rig.fail(1);
    assert!(rig.ask(streams(1)).is_empty(), "not during a failover");
    rig.end_script(0);
    assert!(rig.ask(Request::NodeResponding { node: 1, streams: false }).is_empty(), "it must stream");
    let lines = rig.ask(streams(1));
    assert_eq!(lines[0], "request auto failback, node id:1");
    assert_eq!(rig.statuses()[1], Waiting);
    assert_eq!(rig.ask(streams(1)), ["> node 1 Up"]);
    // Not again within the interval, which is counted per node.
    rig.fail(1);
    rig.end_script(0);
    rig.fail(2);
    rig.end_script(0);
    rig.now += seconds(59);
    assert!(rig.ask(streams(1)).is_empty());
    assert_eq!(rig.ask(streams(2))[0], "request auto failback, node id:2");
    rig.now += seconds(1);
    assert_eq!(rig.ask(streams(1))[0], "request auto failback, node id:1");
}

fn following() -> Rig {
    let command = "fp %d m=%m M=%M P=%P %H".to_owned();
    Rig::new(Rules { follow_primary_command: command, auto_failback: true, ..rules() })
}

#[test]
fn follow_primary_command_skips_nodes_of_operators() {
    let mut rig = following();
    rig.ask(Request::Detach { node: 2, gracefully: false });
    rig.end_script(0);
    rig.fail(0);
    rig.end_script(0);
    let lines = rig.ask(Request::Primary { node: Some(1) });
    assert!(lines.contains(&"> run fp 0 m=1 M=0 P=0 host1".to_owned()), "{lines:?}");
    rig.end_script(0);
    assert!(!rig.manager.is_busy() && rig.running.is_empty());
}

#[test]
fn follow_primary_command_runs_for_one_node_at_a_time() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(0);
    let lines = rig.ask(Request::Primary { node: Some(1) });
    let expected = [
        "> primary Some(1)",
        "starting follow degeneration. shutdown host host0(5432)",
        "starting follow degeneration. shutdown host host2(5432)",
        "> node 2 Down",
        "> file",
        "failover: 2 follow backends have been degenerated",
        "failover: set new primary node: 1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
        "start triggering follow command.",
        "execute command: fp 0 m=1 M=0 P=0 host1",
        "> run fp 0 m=1 M=0 P=0 host1",
        "> hold Nothing",
        "> file",
    ];
    assert_eq!(lines, expected);
    // Neither auto_failback nor detach_false_primary while the scripts are running.
    assert!(rig.ask(Request::NodeResponding { node: 2, streams: true }).is_empty());
    rig.ask(failed(1, Cause::FalsePrimary));
    assert_eq!(rig.refusal(), "follow_primary_command is running");
    let lines = rig.end_script(0);
    assert_eq!(lines[1..], ["execute command: fp 2 m=1 M=0 P=0 host1", "> run fp 2 m=1 M=0 P=0 host1"]);
    // The script attaches its own node, which must not wait for the end of the script.
    let lines = rig.ask(Request::Attach { node: 2 });
    assert!(lines.contains(&"=== Failback done. reconnect host host2(5432) ===".to_owned()), "{lines:?}");
    rig.end_script(0);
    assert!(!rig.manager.is_busy());
    assert_eq!(rig.statuses(), [Down, Up, Waiting]);
}

#[test]
fn follow_primary_command_skips_attached_nodes() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(0);
    rig.ask(Request::Primary { node: Some(1) });
    rig.ask(Request::Attach { node: 2 });
    assert_eq!(rig.end_script(0), ["follow_primary_command for node 0 succeeded after 0.0 s"]);
}

#[test]
fn follow_primary_command_needs_a_new_primary() {
    let mut rig = following();
    rig.reload(|rules, _| rules.search_primary_node_timeout = Some(seconds(1)));
    rig.fail(0);
    rig.end_script(0);
    let lines = rig.pass(seconds(1));
    assert_eq!(lines[1], "failover: no follow backends are degenerated");
    assert_eq!(rig.statuses(), [Down, Up, Up]);
}

#[test]
fn follow_primary_command_stops_if_new_primary_fails() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(0);
    rig.ask(Request::Primary { node: Some(1) });
    rig.ask(Request::Attach { node: 2 });
    let follow = rig.running[0];
    rig.fail(1);
    rig.step(Input::ScriptEnded { script: rig.running[1], end: ScriptEnd::Exited(0) });
    let lines = rig.ask(Request::Primary { node: Some(2) });
    assert!(lines.contains(&format!("> end {follow}")), "{lines:?}");
    assert!(lines.contains(&"> run fp 0 m=2 M=1 P=1 host2".to_owned()), "{lines:?}");
    let ended = rig.step(Input::ScriptEnded { script: follow, end: ScriptEnd::Killed(15) });
    assert_eq!(ended, ["WARNING: follow_primary_command for node 0 was killed by signal 15 after 0.0 s"]);
}

#[test]
fn switchover_waits_for_transactions_and_wal_replay() {
    let mut rig = following();
    let lines =
        rig.ask(Request::Promote { node: 2, switchover: true, gracefully: false, accepts_slot_loss: false });
    let expected = [
        "received degenerate backend request for node_id: 2 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "switchover to node 2: new transactions wait until open ones have ended, at most 15 s",
        "> hold Transactions",
    ];
    assert_eq!(lines, expected);
    assert_eq!((rig.manager.awaited_standby(), rig.waiting.len()), (None, 1));
    assert!(rig.step(Input::ReplayLag(Some(0))).is_empty(), "measured before Quiet: ignored");
    assert_eq!(rig.step(Input::TransactionsEnded), ["> probe"]);
    assert_eq!(rig.manager.awaited_standby(), Some(2));
    assert!(rig.step(Input::ReplayLag(Some(100))).is_empty());
    let lines = rig.step(Input::ReplayLag(Some(0)));
    let expected = [
        "=== Starting degeneration. shutdown host host0(5432) ===",
        "> hold Writes",
        "> node 0 Down",
        "> primary None",
        "> file",
        "execute command: fo 0 m=2 M=0 P=0",
        "> run fo 0 m=2 M=0 P=0",
    ];
    assert_eq!(lines, expected);
    rig.end_script(0);
    let lines = rig.ask(Request::Primary { node: Some(2) });
    assert_eq!((rig.reply(), rig.waiting.len()), (&Reply::Done, 0));
    assert!(lines.contains(&"> run fp 0 m=2 M=0 P=0 host2".to_owned()), "{lines:?}");
    assert_eq!(rig.statuses(), [Down, Down, Up]);
}

#[test]
fn planned_change_is_canceled_rather_than_losing_data() {
    let switchover =
        |gracefully| Request::Promote { node: 1, switchover: true, gracefully, accepts_slot_loss: false };
    let name = "WARNING: switchover to node 1:";
    let given_up = "given up after 15 s, since";
    type Before = fn(&mut Rig);
    let nothing: Before = |_| {};
    let quiet: Before = |rig| drop(rig.step(Input::TransactionsEnded));
    let behind: Before = |rig| {
        rig.step(Input::TransactionsEnded);
        rig.step(Input::ReplayLag(Some(5)));
    };
    let cases = [
        (true, nothing, format!("{name} {given_up} transactions are still open")),
        (true, quiet, format!("{name} {given_up} the replication delay of the standby is unknown")),
        (false, quiet, format!("{name} {given_up} the replication delay of the standby is unknown")),
        (false, behind, format!("{name} {given_up} the standby has not replayed 5 bytes of WAL")),
    ];
    for (gracefully, before, text) in cases {
        let mut rig = Rig::new(rules());
        rig.ask(switchover(gracefully));
        before(&mut rig);
        assert!(rig.pass(Duration::from_millis(14_999)).is_empty());
        let lines = rig.pass(Duration::from_millis(1));
        assert_eq!(lines[0], text);
        assert_eq!(rig.manager.primary(), Some(0), "{text}");
        assert!(!rig.refusal().is_empty() && text.ends_with(rig.refusal()), "{text}");
        assert_eq!(rig.manager.hold(), QueryHold::Nothing, "{text}");
    }
}

#[test]
fn open_transactions_are_aborted_but_no_commit_is_lost() {
    let begin = || {
        let mut rig = Rig::new(rules());
        rig.ask(Request::Promote { node: 1, switchover: true, gracefully: false, accepts_slot_loss: false });
        let lines = rig.pass(seconds(15));
        let text = "switchover to node 1: continuing after 15 s, although transactions are still open";
        assert_eq!(lines, [format!("WARNING: {text}")]);
        assert_eq!((rig.manager.awaited_standby(), rig.manager.primary()), (Some(1), Some(0)));
        rig
    };
    let mut rig = begin();
    assert!(rig.step(Input::ReplayLag(Some(0))).contains(&"> run fo 0 m=1 M=0 P=0".to_owned()));
    let mut rig = begin();
    rig.step(Input::ReplayLag(Some(5)));
    rig.pass(seconds(3));
    assert_eq!((rig.manager.primary(), rig.manager.hold()), (Some(0), QueryHold::Nothing));
}

#[test]
fn planned_change_waits_for_scripts_before_holding_sessions() {
    let mut rig = Rig::new(replicating());
    rig.fail(1);
    let lines = rig.ask(Request::Detach { node: 2, gracefully: true });
    assert!(!lines.iter().any(|line| line.contains("hold") || line.contains("wait")), "{lines:?}");
    rig.now += seconds(10);
    let lines = rig.end_script(0);
    let text = "graceful detach of node 2: new transactions wait until open ones have ended, at most 15 s";
    assert!(
        lines.contains(&text.to_owned()) && lines.contains(&"> hold Transactions".to_owned()),
        "{lines:?}"
    );
    assert!(rig.pass(seconds(14)).is_empty());
    rig.step(Input::TransactionsEnded);
    assert_eq!((rig.statuses()[2], rig.reply()), (Down, &Reply::Done));
    // A hung script cancels the planned change.
    let mut rig = Rig::new(replicating());
    rig.fail(1);
    rig.ask(Request::Detach { node: 2, gracefully: true });
    assert_eq!(
        rig.pass(seconds(15))[1],
        "WARNING: graceful detach of node 2: given up after 15 s, since a script of an earlier change is still running"
    );
}

#[test]
fn graceful_detach_of_a_node_that_gets_writes_waits_for_transactions() {
    let mut rig = Rig::new(replicating());
    let lines = rig.ask(Request::Detach { node: 1, gracefully: true });
    assert_eq!(lines[lines.len() - 1], "> hold Transactions");
    assert_eq!(rig.statuses(), [Up, Up, Up]);
    let lines = rig.step(Input::TransactionsEnded);
    assert_eq!(lines[lines.len() - 1], "> hold Nothing");
    assert_eq!((rig.statuses(), rig.reply()), (vec![Up, Down, Up], &Reply::Done));
}

#[test]
fn graceful_detach_of_a_standby_holds_nobody() {
    let mut rig = Rig::new(rules());
    let lines = rig.ask(Request::Detach { node: 1, gracefully: true });
    assert!(!lines.iter().any(|line| line.contains("hold")), "{lines:?}");
    assert_eq!((rig.statuses(), rig.reply()), (vec![Up, Down, Up], &Reply::Done));
}

#[test]
fn node_failure_takes_precedence_over_planned_change() {
    let switchover =
        Request::Promote { node: 2, switchover: true, gracefully: true, accepts_slot_loss: false };
    let planned = |node| {
        let mut rig = Rig::new(rules());
        rig.ask(switchover.clone());
        let lines = rig.fail(node);
        (rig.manager.hold(), lines, rig)
    };
    let (hold, lines, mut rig) = planned(0);
    assert_eq!((hold, rig.waiting.len()), (QueryHold::Writes, 1));
    assert!(lines.contains(&"> run fo 0 m=2 M=0 P=0".to_owned()), "node 2 is promoted: {lines:?}");
    rig.end_script(1);
    rig.pass(seconds(2));
    let failure = "switchover to node 2 failed: failover_command failed: exit status 1";
    assert_eq!((rig.refusal(), rig.statuses()), (failure, vec![Down, Up, Up]), "node 0 has failed");
    let (hold, lines, ..) = planned(2);
    assert_eq!(hold, QueryHold::Nothing);
    let text = "switchover to node 2: canceled, since that node is being detached";
    assert!(lines.contains(&text.to_owned()), "{lines:?}");
    let (hold, _, rig) = planned(1);
    assert_eq!((hold, rig.waiting.len()), (QueryHold::Transactions, 1), "an unrelated node");
    // Another node is promoted first.
    let mut rig = Rig::new(rules());
    rig.ask(switchover);
    let lines = rig.ask(Request::Primary { node: Some(1) });
    assert_eq!(lines[0], "switchover to node 2: canceled, since node 1 is the primary");
    assert_eq!(rig.manager.hold(), QueryHold::Nothing);
    assert_eq!(rig.replies[1], Reply::Refused("canceled, since node 1 is the primary".to_owned()));
}

#[test]
fn promotion_without_switchover_only_changes_roles() {
    let mut rig = following();
    let lines =
        rig.ask(Request::Promote { node: 2, switchover: false, gracefully: false, accepts_slot_loss: false });
    let expected = [
        "received promote backend request for node_id: 2 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "starting promotion. promote host host2(5432)",
        "> primary Some(2)",
        "starting follow degeneration. shutdown host host0(5432)",
        "> node 0 Down",
        "> file",
        "starting follow degeneration. shutdown host host1(5432)",
        "> node 1 Down",
        "> file",
        "failover: 2 follow backends have been degenerated",
        "failover: set new primary node: 2",
        "failover: set new main node: 2",
        "=== Promotion done. promoted host host2(5432) ===",
        "start triggering follow command.",
        "execute command: fp 0 m=2 M=0 P=0 host2",
        "> run fp 0 m=2 M=0 P=0 host2",
    ];
    assert_eq!(lines, expected);
    // A node in recovery does not stay the primary.
    let lines = rig.ask(Request::Primary { node: None });
    assert_eq!(lines[0], "WARNING: node 2 is no longer the primary: searching for the new one");
    assert_eq!(rig.manager.hold(), QueryHold::Writes);
}

#[test]
fn invalid_promotions_are_refused() {
    let promote =
        |node, switchover| Request::Promote { node, switchover, gracefully: false, accepts_slot_loss: false };
    let mut rig = Rig::new(rules());
    rig.ask(promote(0, true));
    assert_eq!(rig.refusal(), "specified node is already primary node, can't promote node id 0");
    rig.ask(Request::Detach { node: 0, gracefully: true });
    rig.ask(promote(2, true));
    assert_eq!(rig.refusal(), "another planned change or a search for a primary is in progress");
    rig.pass(seconds(15));
    rig.ask(Request::Detach { node: 1, gracefully: true });
    rig.end_script(0);
    rig.ask(promote(1, false));
    assert_eq!(rig.refusal(), "invalid promote backend request, node id : 1 status: [3] not valid");
    rig.ask(promote(1, true));
    assert_eq!(
        rig.refusal(),
        "invalid degenerate backend request, node id : 1 status: [3] is not valid for failover"
    );
    rig.reload(|_, nodes| nodes[0].allow_to_failover = false);
    rig.ask(promote(2, true));
    assert!(rig.refusal().ends_with("failover is disallowed on the node"));
    rig.reload(|_, nodes| nodes[0].allow_to_failover = true);
    rig.fail(0);
    rig.end_script(0);
    rig.ask(promote(2, true));
    assert!(rig.refusal().ends_with("run: bctl nodes promote 2 --accept-loss"), "{}", rig.refusal());
    // The search is waiting for such a promotion.
    rig.ask(promote(2, false));
    assert_eq!((rig.refusal(), rig.manager.primary()), ("", Some(2)));
    rig.reload(|rules, _| rules.streaming = false);
    rig.ask(promote(0, false));
    assert_eq!(rig.refusal(), "not in streaming replication mode");
}

#[test]
fn external_role_changes_take_effect_at_once() {
    let mut rig = Rig::new(rules());
    let lines = rig.ask(Request::Primary { node: Some(1) });
    let expected =
        ["> primary Some(1)", "failover: set new primary node: 1", "failover: set new main node: 0"];
    assert_eq!(lines, expected);
    let lines = rig.ask(Request::Primary { node: None });
    let expected = [
        "WARNING: node 1 is no longer the primary: searching for the new one",
        "> hold Writes",
        "> primary None",
        "find_primary_node_repeatedly: waiting for finding a primary node",
        "> probe",
    ];
    assert_eq!(lines, expected);
    rig.fail(2);
    rig.ask(Request::Primary { node: Some(2) });
    assert_eq!(rig.refusal(), "node 2 is not in use", "an outdated result of the replication check");
}

#[test]
fn without_roles_next_node_takes_over_at_once() {
    let mut rig = Rig::new(Rules { streaming: false, follow_primary_command: "fp".to_owned(), ..rules() });
    let lines = rig.fail(0);
    assert!(lines.contains(&"> primary Some(1)".to_owned()), "{lines:?}");
    let lines = rig.end_script(0);
    let done = [
        "failover: set new primary node: 1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
    ];
    assert_eq!(lines[1..], done);
    assert_eq!(rig.manager.hold(), QueryHold::Nothing);
}

#[test]
fn quarantine_is_local_and_ends_when_node_responds() {
    let mut rig = Rig::new(Rules { failback_command: "fb".to_owned(), ..rules() });
    let lines = rig.ask(Request::Quarantine { node: 1, reason: "no majority".to_owned() });
    let expected = [
        "=== Starting quarantine. shutdown host host1(5432) ===",
        "> node 1 Quarantine",
        "> file",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Quarantine done. shutdown host host1(5432) ===",
    ];
    assert_eq!(lines, expected);
    let lines = rig.ask(Request::NodeResponding { node: 1, streams: false });
    assert!(lines.contains(&"> node 1 Waiting".to_owned()), "{lines:?}");
    assert!(!lines.iter().any(|line| line.starts_with("> run")), "{lines:?}");
    // With a majority the quarantine becomes a failover.
    rig.ask(Request::Quarantine { node: 1, reason: String::new() });
    assert!(rig.fail(1).contains(&"> run fo 1 m=0 M=0 P=0".to_owned()));
    assert_eq!(rig.statuses(), [Up, Down, Up]);
    assert_ne!(rig.statuses()[1], Quarantine);
}

fn agreed(node: NodeId) -> Request {
    Request::FailureConfirmed { node, reason: "all say so".to_owned(), cause: Cause::HealthCheck }
}

#[test]
fn watchdog_members_are_asked_before_a_node_is_detached() {
    let mut rig = Rig::new(Rules { use_watchdog: true, ..rules() });
    assert_eq!(rig.fail(1), ["> ask members of node 1"]);
    assert_eq!((rig.statuses(), rig.reply()), (vec![Up, Up, Up], &Reply::Done));
    assert!(rig.ask(agreed(1)).contains(&"> run fo 1 m=0 M=0 P=0".to_owned()));
    assert_eq!(rig.statuses(), [Up, Down, Up]);
    assert!(rig.ask(agreed(1)).is_empty(), "detached already");
    // A detach by an operator needs no votes.
    rig.end_script(0);
    assert!(rig.ask(Request::Detach { node: 2, gracefully: false }).contains(&"> node 2 Down".to_owned()));
}

/// Until the members agree, the quarantined primary remains the primary of the other members.
#[test]
fn quarantined_primary_is_replaced_after_members_agree() {
    let follow = "fp %d P=%P".to_owned();
    let mut rig = Rig::new(Rules { use_watchdog: true, follow_primary_command: follow, ..rules() });
    let lines = rig.ask(Request::Quarantine { node: 0, reason: "one vote".to_owned() });
    assert!(lines.contains(&"> primary None".to_owned()), "{lines:?}");
    assert!(!lines.iter().any(|line| line.starts_with("> run")), "{lines:?}");
    assert!(rig.ask(agreed(0)).contains(&"> run fo 0 m=1 M=0 P=0".to_owned()));
    rig.ask(Request::Primary { node: Some(1) });
    let lines = rig.end_script(0);
    assert!(lines.contains(&"> run fp 0 P=0".to_owned()), "{lines:?}");
}

#[test]
fn reload_changes_parameters_and_adds_detached_nodes() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    rig.end_script(0);
    let mut nodes: Vec<Node> = rig.manager.nodes().to_vec();
    nodes[1].status = Up;
    nodes[2].allow_to_failover = false;
    nodes.push(Node::named(3, "host3", 5432));
    let lines = rig.step(Input::Reload(rules(), nodes));
    assert_eq!(lines, ["> node 3 Down", "> file"]);
    assert_eq!(rig.statuses(), [Up, Down, Up, Down]);
    rig.fail(2);
    assert!(rig.refusal().ends_with("disallowed on the node"));
}

#[test]
fn other_process_takes_over_state_and_search() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    let told = rig.manager.node_states();
    rig.step(Input::Retire);
    rig.fail(2);
    assert_eq!(rig.refusal(), "this process no longer manages the nodes");
    assert!(!rig.manager.is_busy() || !rig.running.is_empty());
    let mut other = Rig::of(rules(), (0..3).map(|id| Node::named(id, "h", 1)).collect());
    let lines = other.step(Input::Import(told));
    assert_eq!(lines, ["> node 0 Up", "> node 1 Down", "> node 2 Up", "> primary Some(0)", "> file"]);
    other.fail(0);
    let lines = rig.step(Input::Import(other.manager.node_states()));
    assert_eq!(lines, ["> hold Writes", "> node 0 Down", "> primary None"]);
    assert_eq!(rig.end_script(0), ["failover_command for node 1 succeeded after 0.0 s"]);
    // A process that takes over during a search continues it.
    let mut third = Rig::new(rules());
    third.step(Input::Import(other.manager.node_states()));
    assert_eq!(third.manager.hold(), QueryHold::Writes);
}

#[test]
fn script_that_cannot_start_blocks_nothing() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    let script = rig.running[0];
    let end = ScriptEnd::NotStarted("no memory".to_owned());
    let lines = rig.step(Input::ScriptEnded { script, end });
    assert_eq!(lines[0], "WARNING: failover_command for node 1 could not be started: no memory");
    assert_eq!(rig.failures, [CountedFailure::FailoverCommand]);
    assert!(!rig.manager.is_busy());
}

#[test]
fn oldest_hung_script_is_terminated_beyond_the_limit() {
    let mut rig = Rig::new(Rules { search_primary_node_timeout: Some(seconds(1)), ..rules() });
    for round in 0..9 {
        rig.fail(1);
        let lines = rig.pass(seconds(1));
        let ends = lines.iter().any(|line| line == "> end 1");
        assert_eq!(ends, round == 8, "{round} {lines:?}");
        rig.ask(Request::Attach { node: 1 });
        assert_eq!(rig.statuses()[1], Waiting);
    }
}

#[test]
fn reason_of_primary_change_is_recorded() {
    use state::shm::FailoverReason;
    let lost = |request: Request, why: FailoverReason| {
        let mut rig = Rig::new(Rules { failover_on_backend_shutdown: true, ..rules() });
        // The failure of another node does not change the reason.
        rig.ask(failed(2, Cause::HealthCheck));
        rig.end_script(0);
        rig.ask(request);
        rig.ask(Request::Primary { node: Some(1) });
        assert_eq!((rig.manager.primary(), rig.manager.failover_reason()), (Some(1), why));
    };
    for (cause, why) in [
        (Cause::Session, FailoverReason::Session),
        (Cause::Shutdown, FailoverReason::Shutdown),
        (Cause::HealthCheck, FailoverReason::HealthCheck),
        (Cause::FalsePrimary, FailoverReason::FalsePrimary),
    ] {
        lost(failed(0, cause), why);
    }
    lost(Request::Detach { node: 0, gracefully: false }, FailoverReason::Operator);
    // Roles that change on their own, after an operator has changed them.
    for requests in [
        vec![Request::Primary { node: Some(2) }],
        vec![Request::Primary { node: None }, Request::Primary { node: Some(2) }],
    ] {
        let mut rig = Rig::new(rules());
        rig.ask(Request::Detach { node: 0, gracefully: false });
        rig.end_script(0);
        rig.ask(Request::Primary { node: Some(1) });
        assert_eq!(rig.manager.failover_reason(), FailoverReason::Operator);
        rig.ask_all(requests);
        assert_eq!((rig.manager.primary(), rig.manager.failover_reason()), (Some(2), FailoverReason::Roles));
    }
}

#[test]
fn failed_primary_is_attached_when_it_is_back() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    let back = || Request::PrimaryReturned { node: 0, is_latest: false };
    assert!(rig.ask_all([back(), back(), back()]).is_empty(), "the script may promote another node");
    rig.end_script(1);
    assert!(rig.ask(back()).is_empty(), "the report may be older than the end of the script");
    let lines = rig.ask(back());
    assert_eq!(lines[0], "node 0 is the primary again: attaching it");
    assert!(lines.contains(&"> node 0 Waiting".to_owned()), "{lines:?}");
    let lines = rig.ask(Request::Primary { node: Some(0) });
    assert!(lines.contains(&"> hold Nothing".to_owned()), "{lines:?}");
    assert_eq!(rig.statuses(), [Waiting, Up, Up]);
}

/// Its standbys still follow it.
#[test]
fn returned_primary_needs_no_follow_command() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(1);
    rig.ask_all([
        Request::PrimaryReturned { node: 0, is_latest: false },
        Request::PrimaryReturned { node: 0, is_latest: false },
    ]);
    rig.ask(Request::Primary { node: Some(0) });
    assert!(!rig.manager.is_busy());
    assert_eq!(rig.statuses(), [Waiting, Up, Up]);
}

#[test]
fn other_detached_primaries_stay_detached() {
    let back = |node| Request::PrimaryReturned { node, is_latest: false };
    let mut replaced = Rig::new(rules());
    replaced.fail(0);
    replaced.end_script(0);
    replaced.ask(Request::Primary { node: Some(1) });
    replaced.fail(1);
    replaced.end_script(1);
    assert!(replaced.ask_all([back(0), back(0), back(0)]).is_empty(), "it lacks the writes of node 1");
    assert!(!replaced.ask_all([back(1), back(1)]).is_empty());

    let mut detached = Rig::new(rules());
    detached.ask(Request::Detach { node: 0, gracefully: false });
    detached.end_script(1);
    assert!(detached.ask_all([back(0), back(0), back(0)]).is_empty(), "an operator has detached it");
}

/// Node 1 was promoted by hand, and the other nodes follow it later.
#[test]
fn detached_node_that_was_promoted_replaces_the_primary() {
    for (is_latest, by_operator, status) in [(true, false, Waiting), (false, false, Down), (true, true, Down)]
    {
        let mut rig = Rig::new(rules());
        rig.ask(if by_operator {
            Request::Detach { node: 1, gracefully: false }
        } else {
            failed(1, Cause::FalsePrimary)
        });
        rig.end_script(0);
        let back = || Request::PrimaryReturned { node: 1, is_latest };
        assert!(rig.ask_all([back(), back()]).is_empty(), "node 0 is still the primary");
        rig.ask(Request::Primary { node: None });
        rig.ask_all([back(), back()]);
        assert_eq!(rig.statuses()[1], status, "{is_latest} {by_operator}");
    }
}

#[test]
fn failed_primary_is_known_to_the_next_process() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    let told = rig.manager.node_states();
    // A follower of the watchdog cluster gets other reasons from the leader.
    let other_reasons = told.nodes.iter().map(|(id, status, _)| (*id, *status, "reported".into()));
    let followed = NodeStates { nodes: other_reasons.collect(), ..told.clone() };
    for states in [told, followed] {
        let mut next = Rig::new(rules());
        next.step(Input::Import(states));
        next.ask(Request::PrimaryReturned { node: 0, is_latest: false });
        let lines = next.ask(Request::PrimaryReturned { node: 0, is_latest: false });
        assert_eq!(lines[0], "node 0 is the primary again: attaching it");
        next.ask(Request::Primary { node: Some(0) });
        assert!(next.manager.node_states().nodes.iter().all(|(.., reason)| reason.to_string().is_empty()));
    }
}

#[test]
fn detach_without_a_successor_is_refused() {
    let mut rig = Rig::new(Rules { failover_command: String::new(), ..rules() });
    assert!(rig.ask(Request::Detach { node: 0, gracefully: false }).is_empty());
    assert_eq!(rig.refusal(), "node 0 is the primary: promote another node first, which replaces it");
    let mut rig = Rig::new(rules());
    rig.ask_all([1, 2].map(|node| Request::Detach { node, gracefully: false }));
    assert_eq!(rig.statuses(), [Up, Down, Down]);
    assert!(rig.ask(Request::Detach { node: 0, gracefully: false }).is_empty());
    assert_eq!(rig.refusal(), "node 0 is the last one in use: without it, all statements would fail");
}

#[test]
fn forced_detach_needs_no_successor() {
    let no_command = Rules { failover_command: String::new(), ..rules() };
    let mut rig = Rig::new(no_command.clone());
    for (node, statuses) in [(0, [Down, Up, Up]), (1, [Down, Down, Up]), (2, [Down, Down, Down])] {
        rig.ask(Request::ForceDetach { node });
        assert_eq!((rig.statuses(), rig.reply()), (statuses.to_vec(), &Reply::Done));
    }
    let mut rig = Rig::new(Rules { failover_by_sql: true, ..no_command });
    rig.ask(Request::ForceDetach { node: 0 });
    assert_eq!(rig.refusal(), "node 0 is the primary: promote another node first, which replaces it");
}

#[test]
fn externally_managed_node_is_used_when_it_is_discovered() {
    let managed = || Rules { is_managed: true, failover_command: String::new(), ..rules() };
    let mut rig = Rig::new(managed());
    let mut nodes: Vec<Node> = rig.manager.nodes().to_vec();
    nodes.push(Node { status: NodeStatus::Unused, ..Node::named(3, "host3", 5432) });
    rig.step(Input::Reload(managed(), nodes));
    assert_eq!(rig.statuses(), [Up, Up, Up, Waiting]);
    let request = Request::Promote { node: 1, switchover: true, gracefully: true, accepts_slot_loss: false };
    rig.step(Input::Request { request, by: BY });
    assert!(rig.refusal().starts_with("another program manages the servers"));
}

#[test]
fn facts_stay_with_their_servers_when_a_reload_renumbers_them() {
    let mut rig = Rig::new(Rules { auto_failback: true, failover_command: String::new(), ..rules() });
    let responding = |node| Request::NodeResponding { node, streams: true };
    rig.fail(2);
    rig.ask(responding(2));
    rig.fail(2);
    rig.fail(1);
    rig.fail(0);
    let rotate = |_: &mut Rules, nodes: &mut Vec<Node>| {
        nodes.rotate_right(1);
        nodes.iter_mut().enumerate().for_each(|(id, node)| node.id = id);
    };
    rig.reload(rotate);
    assert_eq!(rig.manager.last_primary(), Some(1));

    // Only the failed primary returns, under its new number.
    rig.ask_all([0, 0, 1, 1].map(|node| Request::PrimaryReturned { node, is_latest: false }));
    rig.ask(Request::Primary { node: Some(1) });
    assert_eq!(rig.statuses(), [Down, Waiting, Down]);

    // The server that has just had an automatic failback must wait for its next one.
    assert!(rig.reload(rotate).contains(&"> primary Some(2)".to_owned()));
    rig.ask_all([0, 1].map(responding));
    assert_eq!(rig.statuses(), [Waiting, Down, Waiting]);
}
