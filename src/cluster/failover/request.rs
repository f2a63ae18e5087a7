//! Inputs and actions of the failover manager.

use serde::{Deserialize, Serialize};

use super::nodes::Node;
use super::promotion::PromotionPermit;
use super::rules::Rules;
use super::scripts::ServerTask;
use crate::probe::Report;
use crate::promotion::Refusal;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{Cause, CountedFailure, NodeStatus, PgRole, QueryHold, StatusReason};

/// Request to the failover manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A node failed.
    Failed {
        /// The failed node.
        node: NodeId,
        /// Description for the log and for the node's row.
        reason: String,
        /// How the failure was noticed.
        cause: Cause,
    },
    /// A node that is down, waiting or in quarantine responds. Repeated as long as that is the case.
    NodeResponding {
        /// The responding node.
        node: NodeId,
        /// The node streams from the primary, so `auto_failback` may attach it.
        /// In `pg_stat_replication` its state is `streaming`.
        streams: bool,
    },
    /// The detached node is the only primary again, and the standbys follow it. Repeated while that is the case.
    PrimaryReturned {
        /// The detached node.
        node: NodeId,
        /// The node was the last primary in use, or was promoted after it.
        is_latest: bool,
    },
    /// Result of the replication check: the current primary, if there is one.
    Primary {
        /// The primary.
        node: Option<NodeId>,
    },
    /// Result of the replication check: how the servers differ from the wanted state.
    Report(Report),
    /// An operator makes a node the primary while there is none, although it may lack acknowledged commits.
    AcceptLoss {
        /// The new primary: a standby, or a server that runs as a primary already.
        node: NodeId,
    },
    /// An operator detaches a node.
    Detach {
        /// The node to detach.
        node: NodeId,
        /// Waits for open transactions first.
        gracefully: bool,
    },
    /// An operator detaches a node with `pcp_detach_node`, even if no other node takes its place.
    ForceDetach {
        /// The node to detach.
        node: NodeId,
    },
    /// Attaches a node.
    Attach {
        /// The node to attach.
        node: NodeId,
    },
    /// An operator makes a node the primary.
    Promote {
        /// The new primary.
        node: NodeId,
        /// Detaches the current primary, so that `failover_command` promotes the node. If that fails, the old
        /// primary is attached again. Otherwise the node has been promoted already.
        switchover: bool,
        /// Waits for open transactions first, and cancels the promotion if they do not end in time.
        gracefully: bool,
        /// The switchover may lose logical slots.
        accepts_slot_loss: bool,
    },
    /// An operator has a standby promoted by SQL, although `failover_by_sql` is off.
    PromoteBySql(SqlPromotion),
    /// A node failed, and the watchdog members agreed to detach it.
    FailureConfirmed {
        /// The failed node.
        node: NodeId,
        /// Description for the log and for the node's row.
        reason: String,
        /// How the failure was noticed.
        cause: Cause,
    },
    /// Puts a failed node into quarantine.
    /// Without a majority of watchdog members it is detached on this member only.
    Quarantine {
        /// The failed node.
        node: NodeId,
        /// Description for the log and for the node's row.
        reason: String,
    },
}

/// The arguments of [`Request::PromoteBySql`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqlPromotion {
    /// The standby.
    pub node: NodeId,
    /// The primary has not answered the last check, so it is replaced as in a failover.
    pub is_primary_silent: bool,
    /// As in [`Request::Promote`].
    pub gracefully: bool,
    /// As in [`Request::Promote`].
    pub accepts_slot_loss: bool,
    /// As with [`Request::AcceptLoss`].
    pub accepts_loss: bool,
}

impl Request {
    /// True if the request would only record a node as the primary that is not known to be one.
    pub fn records_false_primary(&self, role: impl Fn(NodeId) -> PgRole) -> bool {
        matches!(*self, Request::Promote { node, switchover: false, .. } if role(node) != PgRole::Primary)
    }
}

/// Reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Done, in progress, or not necessary.
    Done,
    /// Refused for this reason.
    Refused(String),
}

/// Identifies a request that is answered later.
pub type Ticket = u64;

/// Identifies one run of a script or server task.
pub type ScriptId = u64;

/// How a script or server task ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptEnd {
    /// Exit status.
    Exited(i32),
    /// Terminated by this signal.
    Killed(i32),
    /// Could not be started, for this reason.
    NotStarted(String),
    /// [`ServerTask::Replace`] has seen this node run as the rightful primary.
    Chose(NodeId),
    /// [`ServerTask::Replace`] has promoted no server.
    Refused(Refusal),
    /// A server task failed, for this reason.
    Failed(String),
    /// A server task is not possible with this login or server, for this reason. It has changed nothing.
    Unable(String),
}

impl ScriptEnd {
    /// True if a script could not be run at all. The shell exits with 126 or 127 for a command that is not executable
    /// or does not exist.
    pub(super) fn has_not_run(&self) -> bool {
        matches!(self, ScriptEnd::Exited(126 | 127) | ScriptEnd::NotStarted(_))
    }

    /// Returns how a script has failed, as the end of a sentence that begins with its name.
    pub(super) fn script_failure(&self) -> Option<String> {
        match self {
            ScriptEnd::Exited(status @ 1..) => Some(format!("failed: exit status {status}")),
            ScriptEnd::Killed(signal) => Some(format!("was killed by signal {signal}")),
            ScriptEnd::NotStarted(why) => Some(format!("could not be started: {why}")),
            _ => None,
        }
    }

    /// Returns the reason of a failure.
    pub(super) fn problem(&self) -> Option<String> {
        match self {
            ScriptEnd::Exited(0) | ScriptEnd::Chose(_) => None,
            ScriptEnd::Refused(refusal) => Some(refusal.to_string()),
            ScriptEnd::Exited(status) => Some(format!("exit status {status}")),
            ScriptEnd::Killed(signal) => Some(format!("killed by signal {signal}")),
            ScriptEnd::NotStarted(why) | ScriptEnd::Failed(why) | ScriptEnd::Unable(why) => Some(why.clone()),
        }
    }
}

/// Input of the failover manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A request. The resulting actions contain exactly one [`Action::Answer`] or [`Action::DeferAnswer`].
    Request {
        /// The request.
        request: Request,
        /// Process ID of the requester, for the log.
        by: ProcessId,
    },
    /// All transactions that began before the current [`QueryHold::Transactions`] have ended. May be repeated.
    TransactionsEnded,
    /// Replication delay in bytes of the node that [`super::Manager::awaited_standby`] returns.
    /// Must have been measured after `TransactionsEnded`; `None` if it is unknown.
    ReplayLag(Option<u64>),
    /// A script or server task has ended.
    ScriptEnded {
        /// Its run.
        script: ScriptId,
        /// How it ended.
        end: ScriptEnd,
    },
    /// Time has passed.
    /// Needed when [`Manager::due`](super::Manager::due) is reached; more often is harmless.
    Time,
    /// The configuration was reloaded. Contains all nodes; their status counts only for new ones.
    Reload(Rules, Vec<Node>),
    /// State of the nodes as decided by another process.
    Import(NodeStates),
    /// The permission to promote servers has changed.
    PromotionPermit(PromotionPermit),
    /// A switchover on another member has begun or ended.
    SwitchoverElsewhere(bool),
    /// Another process manages the nodes from now on, or none does. Drops everything that has not begun.
    Retire,
}

/// State of the nodes, passed from one process to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStates {
    /// ID, status and reason of each node that both processes know.
    pub nodes: Vec<(NodeId, NodeStatus, StatusReason)>,
    /// The primary.
    pub primary: Option<NodeId>,
    /// Work that sessions must hold back.
    pub hold: QueryHold,
}

/// Action of the failover manager, to be carried out in the returned order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write a log message.
    Log {
        /// Severity.
        level: Level,
        /// Message.
        text: String,
        /// DETAIL, if not empty.
        detail: String,
    },
    /// Change a node's status.
    SetStatus {
        /// The node.
        node: NodeId,
        /// Its new status.
        status: NodeStatus,
        /// Reason for the node's row.
        reason: StatusReason,
        /// The node is healthy but detached by an operator, so running reads may finish there.
        detached_by_operator: bool,
    },
    /// Change the primary.
    SetPrimary(Option<NodeId>),
    /// Tell the replication check to accept this node as the next primary. It records and announces it.
    AcceptPrimary(NodeId),
    /// Tell the replication check that an operator has chosen the accepted node, whatever it lacks.
    AcceptLoss,
    /// Let the replication check drop the logical slots of this former primary.
    GiveUpSlots(NodeId),
    /// Publish why no server is promoted; `None`: that is no longer the case.
    SetRefusal(Option<Refusal>),
    /// Change the work that sessions must hold back.
    SetHold(QueryHold),
    /// Write the status file.
    WriteStatusFile,
    /// Ask the watchdog members whether a failed node should be detached.
    AskMembers {
        /// The failure.
        request: Request,
        /// Process ID of the requester, for the log.
        by: ProcessId,
    },
    /// Run a script; [`Input::ScriptEnded`] must follow.
    Run(Script),
    /// Run a task on the servers; [`Input::ScriptEnded`] must follow.
    RunTask(ScriptId, ServerTask),
    /// Terminate a script or task.
    End(ScriptId),
    /// Count the failure of a script or task.
    CountFailure(CountedFailure),
    /// Run the replication check now.
    CheckNodes,
    /// Reply to the current request.
    Answer(Reply),
    /// The current request is answered later, with this ticket, because its change waits for sessions.
    DeferAnswer(Ticket),
    /// Reply to the request with this ticket.
    AnswerDeferred(Ticket, Reply),
}

/// A script to run with `/bin/sh -c`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// Identifies this run.
    pub id: ScriptId,
    /// Parameter that contains the script.
    pub command: Command,
    /// The node that failed, was attached, or must follow the new primary.
    pub node: NodeId,
    /// Command line with all placeholders replaced.
    pub line: String,
}

/// Parameter that contains a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// `failover_command`
    Failover,
    /// `failback_command`
    Failback,
    /// `follow_primary_command`
    FollowPrimary,
}

impl Command {
    /// Name of the parameter.
    pub fn name(self) -> &'static str {
        match self {
            Command::Failover => "failover_command",
            Command::Failback => "failback_command",
            Command::FollowPrimary => "follow_primary_command",
        }
    }
}
