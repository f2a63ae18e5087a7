//! Operator commands: their definition, checks before execution, and the audit log.
//!
//! Nothing is executed here: the supervisor does that and reports the result.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    AdminError, Context, RuleDefinition, SessionId, StatementFingerprint, describe_rule, find_session,
};
use base::sys::signals::Signal;
use base::types::NodeId;
use cluster::recovery;
use cluster::watchdog::ClusterCommand;
use state::config::{Backend, ClusteringMode};
use state::shm::{AddressHashes, NodeStatus, PgRole};

/// An operator command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Attach a node.
    Attach { node: NodeId },
    /// Detach a node; `gracefully` lets sessions finish their work there first.
    Detach { node: NodeId, gracefully: bool },
    /// Detach a node, even if it is the primary and no other node takes its place.
    ForceDetach { node: NodeId },
    /// Promote a node to primary; with `switchover` the old primary becomes a standby.
    /// `may_use_sql`: the requester may have it promoted by SQL, although `failover_by_sql` is off.
    Promote { node: NodeId, switchover: bool, gracefully: bool, accepts_slot_loss: bool, may_use_sql: bool },
    /// Make a node the primary while there is none, although it may lack acknowledged commits.
    /// `are_members_stopped`: members of an earlier term that are cut off do not run any more.
    AcceptLoss { node: NodeId, may_use_sql: bool, are_members_stopped: bool },
    /// Run online recovery: rebuild a node that is down from the primary, and attach it.
    Recover { node: NodeId },
    /// Reload the configuration.
    Reload,
    /// Start a new log file.
    RotateLog,
    /// Remove all results from the query cache.
    InvalidateCache,
    /// Shut down pgbalancer.
    Stop(StopMode),
    /// Cancel the running statement of a session.
    CancelSession { session: SessionId },
    /// End a session.
    TerminateSession { session: SessionId },
    /// End all sessions and server connections of a user, and have its next login checked anew.
    TerminateUser { user: String },
    /// Cancels or terminates a session for a client.
    Signal(super::Signal),
    /// Make new transactions wait; completes when all running transactions have ended.
    Pause,
    /// End the pause.
    Resume,
    /// Pause, close or clear a database.
    ChangeDatabase { database: String, change: DatabaseChange },
    /// Reject all statements with this fingerprint.
    BlockStatement { fingerprint: StatementFingerprint, reason: String },
    /// Allow a blocked statement again.
    UnblockStatement { fingerprint: StatementFingerprint },
    /// Add a rule for statements, or replace the one with its name.
    SetRule(Box<RuleDefinition>),
    /// Remove the rule with this name.
    DropRule(String),
    /// Change the weight of a node, until the next start or a reload that changes it.
    SetWeight { node: NodeId, weight: Weight },
    /// Reset adaptive load balancing.
    ResetAdaptive,
    /// Join (true) or leave the watchdog cluster, until the next start.
    SetWatchdog(bool),
    /// Run by all members of the watchdog cluster, including this one.
    OnAllMembers(ClusterCommand),
}

/// What to do with a database; the names are those of pgbouncer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatabaseChange {
    /// New transactions wait; server connections are closed when they are not needed any more.
    Pause,
    /// End the pause.
    Resume,
    /// Reject new clients.
    Disable,
    /// Accept new clients again.
    Enable,
    /// Pause, and terminate all sessions.
    Kill,
    /// Replace the server connections; without a name, those of all databases.
    Reconnect,
}

impl DatabaseChange {
    /// Returns the command tag.
    pub fn tag(self) -> &'static str {
        match self {
            DatabaseChange::Pause => "PAUSE",
            DatabaseChange::Resume => "RESUME",
            DatabaseChange::Disable => "DISABLE",
            DatabaseChange::Enable => "ENABLE",
            DatabaseChange::Kill => "KILL",
            DatabaseChange::Reconnect => "RECONNECT",
        }
    }
}

/// Maximum value of `backend_weight`.
pub const MAX_WEIGHT: f64 = 100_000_000.0;

/// Load balancing weight of a node, relative to the other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Weight(f64);

impl Eq for Weight {}

impl Weight {
    /// Creates a weight in the range of `backend_weight`.
    ///
    /// # Errors
    /// The value is out of range or not a number.
    pub fn new(value: f64) -> Result<Weight, AdminError> {
        if (0.0..=MAX_WEIGHT).contains(&value) {
            Ok(Weight(value.abs()))
        } else {
            Err(AdminError::InvalidWeight(value.to_string()))
        }
    }

    /// Returns the value, on the scale of `backend_weight`.
    pub fn value(self) -> f64 {
        self.0.clamp(0.0, MAX_WEIGHT).abs()
    }
}

impl Command {
    /// Sets whether the requester may have a node promoted by SQL.
    pub fn permit_sql(&mut self, is_permitted: bool) {
        if let Command::Promote { may_use_sql, .. } | Command::AcceptLoss { may_use_sql, .. } = self {
            *may_use_sql = is_permitted;
        }
    }

    /// Returns the command tag for SQL clients.
    pub fn tag(&self) -> &'static str {
        match self {
            Command::Attach { .. } => "ATTACH",
            Command::Detach { .. } | Command::ForceDetach { .. } => "DETACH",
            Command::Promote { .. } | Command::AcceptLoss { .. } => "PROMOTE",
            Command::Recover { .. } => "RECOVER",
            Command::Reload => "RELOAD",
            Command::RotateLog => "LOGROTATE",
            Command::InvalidateCache => "INVALIDATE",
            Command::Stop(_) => "STOP",
            Command::CancelSession { .. } => "CANCEL",
            Command::TerminateSession { .. } | Command::TerminateUser { .. } => "TERMINATE",
            Command::Signal(_) => "SIGNAL",
            Command::Pause => "PAUSE",
            Command::Resume => "RESUME",
            Command::ChangeDatabase { change, .. } => change.tag(),
            Command::BlockStatement { .. } => "BLOCK",
            Command::UnblockStatement { .. } => "UNBLOCK",
            Command::SetRule(_) => "RULE",
            Command::DropRule(_) => "DROP RULE",
            Command::SetWeight { .. } => "WEIGHT",
            Command::ResetAdaptive => "AI",
            Command::SetWatchdog(_) | Command::OnAllMembers(_) => "WATCHDOG",
        }
    }
}

/// Shutdown mode, as for `pg_ctl stop`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StopMode {
    /// Waits until all clients have disconnected.
    Smart,
    /// Disconnects clients, then exits cleanly.
    Fast,
    /// Exits at once.
    Immediate,
}

impl StopMode {
    /// Parses a mode by its first letter, as pgpool-II does.
    pub fn parse(word: &str) -> Option<StopMode> {
        match word.chars().next()? {
            's' => Some(StopMode::Smart),
            'f' => Some(StopMode::Fast),
            'i' => Some(StopMode::Immediate),
            _ => None,
        }
    }

    /// Returns the signal that requests this mode.
    pub fn signal(self) -> Signal {
        match self {
            StopMode::Smart => Signal::Terminate,
            StopMode::Fast => Signal::Interrupt,
            StopMode::Immediate => Signal::Quit,
        }
    }

    /// Converts the result of [`StopMode::letter`] back; unknown letters mean smart, which harms no client.
    pub fn of_letter(letter: char) -> StopMode {
        StopMode::parse(letter.encode_utf8(&mut [0; 4])).unwrap_or(StopMode::Smart)
    }

    /// Returns the letter that [`StopMode::parse`] accepts.
    pub fn letter(self) -> char {
        self.name().chars().next().unwrap_or('s')
    }

    /// Returns the name of the mode.
    pub fn name(self) -> &'static str {
        match self {
            StopMode::Smart => "smart",
            StopMode::Fast => "fast",
            StopMode::Immediate => "immediate",
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let with = |on: bool, text: &'static str| if on { text } else { "" };
        match self {
            Command::Attach { node } => write!(f, "attach node {node}"),
            Command::Detach { node, gracefully } => {
                write!(f, "detach node {node}{}", with(*gracefully, " gracefully"))
            }
            Command::ForceDetach { node } => write!(f, "detach node {node}"),
            Command::Promote { node, switchover, gracefully, accepts_slot_loss, .. } => {
                let how = [
                    with(*switchover, " with switchover"),
                    with(*gracefully, " gracefully"),
                    with(*accepts_slot_loss, " and accept the loss of slots"),
                ];
                write!(f, "promote node {node}{}", how.concat())
            }
            Command::AcceptLoss { node, .. } => write!(f, "promote node {node} and accept the loss"),
            Command::Recover { node } => write!(f, "recover node {node}"),
            Command::Reload => f.write_str("reload the configuration"),
            Command::RotateLog => f.write_str("rotate the log"),
            Command::InvalidateCache => f.write_str("invalidate the query cache"),
            Command::Stop(mode) => write!(f, "stop ({})", mode.name()),
            Command::CancelSession { session } => write!(f, "cancel session {session}"),
            Command::TerminateSession { session } => write!(f, "terminate session {session}"),
            Command::TerminateUser { user } => write!(f, "terminate the sessions of user {user:?}"),
            Command::Signal(signal) => {
                write!(f, "{} process {}", if signal.terminates { "terminate" } else { "cancel" }, signal.pid)
            }
            Command::Pause => f.write_str("pause"),
            Command::Resume => f.write_str("resume"),
            Command::ChangeDatabase { database, change } => {
                write!(f, "{} database \"{}\"", change.tag().to_ascii_lowercase(), database.escape_debug())
            }
            Command::BlockStatement { fingerprint, reason } => {
                write!(f, "block statement {fingerprint} \"{}\"", reason.escape_debug())
            }
            Command::UnblockStatement { fingerprint } => write!(f, "unblock statement {fingerprint}"),
            Command::SetRule(rule) => {
                write!(f, "set {}", describe_rule(&rule.to_rule(0), &AddressHashes::new()))
            }
            Command::DropRule(name) => write!(f, "drop rule {name:?}"),
            Command::SetWeight { node, weight } => write!(f, "weight of node {node} {}", weight.value()),
            Command::ResetAdaptive => f.write_str("reset adaptive load balancing"),
            Command::SetWatchdog(true) => f.write_str("start the watchdog"),
            Command::SetWatchdog(false) => f.write_str("stop the watchdog"),
            Command::OnAllMembers(ClusterCommand::Reload) => {
                f.write_str("reload the configuration of all members")
            }
            Command::OnAllMembers(ClusterCommand::RotateLog) => f.write_str("rotate the log of all members"),
            Command::OnAllMembers(ClusterCommand::Stop(mode)) => write!(f, "stop all members ({mode})"),
        }
    }
}

/// Result of a reload: the changed parameters, with the node number if any, and the warnings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadReport {
    /// The new values are in force.
    pub changed: Vec<String>,
    /// The new values need a restart.
    pub needs_restart: Vec<String>,
    /// Warnings about the files, such as a line that was ignored.
    pub warnings: Vec<String>,
}

impl ReloadReport {
    /// True if no parameter has changed.
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.needs_restart.is_empty()
    }
}

impl fmt::Display for ReloadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.changed.join(", "), self.needs_restart.join(", ")) {
            _ if self.is_empty() => f.write_str("no parameter changed"),
            (changed, pending) if pending.is_empty() => write!(f, "changed: {changed}"),
            (changed, pending) if changed.is_empty() => write!(f, "restart needed for: {pending}"),
            (changed, pending) => write!(f, "changed: {changed}; restart needed for: {pending}"),
        }
    }
}

/// Origin of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Actor {
    /// Management interface as shown in the log, for example `PCP`.
    pub interface: &'static str,
    /// User name of the login.
    pub user: String,
    /// Client address, or `[local]`.
    pub from: String,
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Local clients of the REST API need no login.
        if self.user.is_empty() {
            return write!(f, "{} client from {}", self.interface, self.from);
        }
        // Escape the name, which comes from the client, so that it cannot add lines to the log.
        write!(f, "{} user \"{}\" from {}", self.interface, self.user.escape_debug(), self.from)
    }
}

/// Logs a command with its origin and result.
pub fn audit(actor: &Actor, command: &Command, result: &Result<(), AdminError>) {
    match result {
        Ok(()) => base::log!(Log, "{}: {}: done", actor, command),
        Err(warning @ AdminError::NotSaved(_)) => {
            base::log!(Log, "{}: {}: done; {}", actor, command, warning)
        }
        Err(note @ AdminError::Unchanged) => base::log!(Log, "{}: {}: {}", actor, command, note),
        Err(error) => base::log!(Log, "{}: {}: refused: {}", actor, command, error),
    }
}

/// Finds a configured backend by a number that comes from a client.
///
/// # Errors
/// No backend has this number.
pub fn find_node(context: &Context<'_>, number: i64) -> Result<Backend, AdminError> {
    let backends = context.config.backends();
    let end = backends.iter().map(|backend| backend.id + 1).max().unwrap_or(0);
    let is_it = |backend: &Backend| i64::try_from(backend.id) == Ok(number);
    backends.into_iter().find(is_it).ok_or(AdminError::UnknownNode { number, end })
}

/// Checks whether a command is possible in the current state. The supervisor may still refuse it.
///
/// # Errors
/// The reason why it is not possible.
pub fn check(command: &Command, context: &Context<'_>) -> Result<(), AdminError> {
    match *command {
        Command::BlockStatement { fingerprint, ref reason } => {
            RuleDefinition::block(fingerprint, reason).check(false)
        }
        Command::SetRule(ref rule) => {
            rule.nodes.iter().try_for_each(|node| find(context, *node).map(drop))?;
            rule.check(context.config.backend_clustering_mode.replicates())
        }
        Command::Attach { node } | Command::AcceptLoss { node, .. } => find(context, node).map(drop),
        Command::Detach { node, .. } | Command::ForceDetach { node } => {
            let backend = find(context, node)?;
            // With `failover_by_sql`, the manager also takes a failed node, which keeps it from rejoining.
            if !context.config.failover_by_sql {
                check_in_use(context, node)?;
            }
            if backend.allow_to_failover { Ok(()) } else { Err(AdminError::FailoverForbidden { node }) }
        }
        Command::Promote { node, .. } => {
            find(context, node)?;
            if context.config.backend_clustering_mode != ClusteringMode::StreamingReplication {
                return Err(AdminError::NotStreaming { node });
            }
            let probe = context.segment.nodes.get(node).probe;
            // The command also attaches a replaced primary. Its server may have started since the last check.
            if context.config.defers_to_site() && probe.diverged && probe.pg_role != PgRole::Standby {
                return Ok(());
            }
            check_in_use(context, node)
        }
        Command::Recover { node } => {
            find(context, node)?;
            recovery::prepare_unless_searching(context.segment, context.config, node)
                .transpose()
                .map(drop)
                .map_err(AdminError::Recovery)
        }
        Command::TerminateUser { ref user } if user.is_empty() => {
            Err(AdminError::Refused("the name of the user is empty".to_owned()))
        }
        Command::Signal(_) | Command::TerminateUser { .. } => Ok(()),
        Command::RotateLog if !context.config.logging_collector => Err(AdminError::NoCollector),
        Command::InvalidateCache if context.segment.cache.results().is_none() => Err(AdminError::NoCache),
        // Another member may have the session.
        Command::CancelSession { .. } | Command::TerminateSession { .. }
            if context.segment.peers.has_channel() =>
        {
            Ok(())
        }
        Command::CancelSession { session } | Command::TerminateSession { session } => {
            find_session(context.segment, session).map(drop).ok_or(AdminError::UnknownSession(session))
        }
        Command::Resume if context.segment.pause.number().is_none() => Err(AdminError::NotPaused),
        Command::SetWeight { node, .. } => find(context, node).map(drop),
        Command::Reload
        | Command::RotateLog
        | Command::Stop(_)
        | Command::Pause
        | Command::Resume
        | Command::ChangeDatabase { .. }
        | Command::UnblockStatement { .. }
        | Command::DropRule(_)
        | Command::ResetAdaptive
        | Command::InvalidateCache => Ok(()),
        Command::SetWatchdog(_) | Command::OnAllMembers(_) if !context.config.use_watchdog => {
            Err(AdminError::NoWatchdog)
        }
        Command::OnAllMembers(ClusterCommand::RotateLog) if !context.config.logging_collector => {
            Err(AdminError::NoCollector)
        }
        Command::SetWatchdog(_) | Command::OnAllMembers(_) => Ok(()),
    }
}

/// Like [`check`], for a command that states a goal: it is no error if that goal holds already.
///
/// # Errors
/// The reason why the command is not possible.
pub fn check_goal(command: &Command, context: &Context<'_>) -> Result<(), AdminError> {
    let nodes = &context.segment.nodes;
    match (check(command, context), command) {
        (Err(AdminError::NotPaused), _) => Ok(()),
        // A node that has failed is marked as detached, so that it stays out when it returns. That is refused while there is
        // no primary, because this node may be the only way to get one.
        (Err(AdminError::NotInUse { node, status: NodeStatus::Down }), Command::Detach { .. })
            if nodes.get(node).is_detached() || nodes.primary().is_some() =>
        {
            Ok(())
        }
        (result, _) => result,
    }
}

fn find(context: &Context<'_>, node: NodeId) -> Result<Backend, AdminError> {
    find_node(context, i64::try_from(node).unwrap_or(i64::MAX))
}

fn check_in_use(context: &Context<'_>, node: NodeId) -> Result<(), AdminError> {
    match context.segment.nodes.get(node).status {
        NodeStatus::Up | NodeStatus::Waiting => Ok(()),
        status => Err(AdminError::NotInUse { node, status }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};
    use cluster::recovery::RecoveryError;

    #[test]
    fn stop_modes_are_parsed_by_first_letter() {
        for (word, mode) in [
            ("s", Some(StopMode::Smart)),
            ("smart", Some(StopMode::Smart)),
            ("fast", Some(StopMode::Fast)),
            ("immediate", Some(StopMode::Immediate)),
            ("now", None),
            ("", None),
        ] {
            assert_eq!(StopMode::parse(word), mode, "{word}");
        }
    }

    #[test]
    fn commands_and_actors_as_log_text() {
        let actor = Actor { interface: "PCP", user: "a\nb".to_owned(), from: "[local]".to_owned() };
        assert_eq!(actor.to_string(), "PCP user \"a\\nb\" from [local]");
        for (command, text) in [
            (Command::Detach { node: 1, gracefully: true }, "detach node 1 gracefully"),
            (
                Command::Promote {
                    node: 1,
                    switchover: false,
                    gracefully: false,
                    accepts_slot_loss: false,
                    may_use_sql: false,
                },
                "promote node 1",
            ),
            (
                Command::Promote {
                    node: 1,
                    switchover: true,
                    gracefully: true,
                    accepts_slot_loss: false,
                    may_use_sql: false,
                },
                "promote node 1 with switchover gracefully",
            ),
            (Command::Stop(StopMode::Fast), "stop (fast)"),
        ] {
            assert_eq!(command.to_string(), text);
        }
    }

    const PROMOTE_0: Command = Command::Promote {
        node: 0,
        switchover: true,
        gracefully: false,
        accepts_slot_loss: false,
        may_use_sql: false,
    };
    const PROMOTE_1: Command = Command::Promote {
        node: 1,
        switchover: false,
        gracefully: false,
        accepts_slot_loss: false,
        may_use_sql: false,
    };
    const DETACH_1: Command = Command::Detach { node: 1, gracefully: false };
    const RECOVER_1: Command = Command::Recover { node: 1 };

    /// Checks a command while node 0 is the primary and node 1 a standby with this status.
    fn checked(command: &Command, conf: &str, status: NodeStatus) -> Result<(), AdminError> {
        let config = config(conf);
        let segment = segment(1);
        segment.nodes.set_status(1, status, "", 1);
        check(command, &context(&segment, &config))
    }

    #[test]
    fn impossible_commands_are_refused() {
        use NodeStatus::{Down, Up};
        let raw = "backend_clustering_mode = raw";
        let down = AdminError::NotInUse { node: 1, status: Down };
        for (command, conf, status, expected) in [
            (Command::Attach { node: 1 }, "", Up, Ok(())),
            (Command::Attach { node: 2 }, "", Up, Err(AdminError::UnknownNode { number: 2, end: 2 })),
            (DETACH_1, "", Up, Ok(())),
            (DETACH_1, "", Down, Err(down.clone())),
            (
                DETACH_1,
                "backend_flag1 = DISALLOW_TO_FAILOVER",
                Up,
                Err(AdminError::FailoverForbidden { node: 1 }),
            ),
            (PROMOTE_1, "", Up, Ok(())),
            (PROMOTE_1, "", Down, Err(down)),
            (PROMOTE_1, raw, Up, Err(AdminError::NotStreaming { node: 1 })),
            (PROMOTE_0, "", Up, Ok(())),
            (RECOVER_1, "recovery_user = 'a'\nbackend_data_directory1 = '/d'", Down, Ok(())),
            (RECOVER_1, "", Down, Err(AdminError::Recovery(RecoveryError::NoUser))),
            (RECOVER_1, "", Up, Err(AdminError::Recovery(RecoveryError::Alive(1)))),
            (RECOVER_1, raw, Down, Err(AdminError::Recovery(RecoveryError::UnsupportedMode))),
            (Command::Recover { node: 0 }, "", Down, Err(AdminError::Recovery(RecoveryError::Primary))),
            (Command::RotateLog, "", Up, Err(AdminError::NoCollector)),
            (Command::RotateLog, "logging_collector = on", Up, Ok(())),
            (Command::InvalidateCache, "", Up, Err(AdminError::NoCache)),
            (Command::Stop(StopMode::Smart), "", Up, Ok(())),
        ] {
            assert_eq!(checked(&command, conf, status), expected, "{command}, {conf}, {status:?}");
        }
    }

    #[test]
    fn weight_must_be_in_configured_range() {
        assert_eq!(Weight::new(-0.0).unwrap().value().to_bits(), 0);
        assert_eq!(Weight::new(2.5).unwrap().value(), 2.5);
        for wrong in [-1.0, f64::NAN, f64::INFINITY, 2.0 * MAX_WEIGHT] {
            assert!(matches!(Weight::new(wrong), Err(AdminError::InvalidWeight(_))), "{wrong}");
        }
    }

    #[test]
    fn unknown_node_numbers_are_refused() {
        let config = config("");
        let segment = segment(1);
        let context = context(&segment, &config);
        assert_eq!(find_node(&context, 1).unwrap().id, 1);
        for number in [-1, 2, i64::MAX, i64::MIN] {
            assert_eq!(find_node(&context, number).unwrap_err(), AdminError::UnknownNode { number, end: 2 });
        }
    }
}
