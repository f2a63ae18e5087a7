//! Tests of the failover manager.
//! The actions of each step are compared as short text lines, log messages verbatim.

mod commands;
mod failures;
mod members;
mod reloads;
mod returns;
mod scripts;
mod server_tasks;
mod startup;
mod switchover;

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use NodeStatus::{Down, Quarantine, Up, Waiting};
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

fn following() -> Rig {
    let command = "fp %d m=%m M=%M P=%P %H".to_owned();
    Rig::new(Rules { follow_primary_command: command, auto_failback: true, ..rules() })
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
