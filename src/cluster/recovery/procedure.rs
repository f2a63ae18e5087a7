//! Decides whether and how a node can be recovered, from the configuration and the node statuses.

use std::time::Duration;

use super::error::RecoveryError;
use base::types::NodeId;
use state::config::{Backend, ClusteringMode, Config};
use state::shm::{NodeStatus, QueryHold, Segment};

/// Database that pgpool-II before 4.7 always used; upgraded installations have the functions there.
const OLD_DATABASE: &str = "template1";

/// State of the nodes at the time of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatuses {
    /// Status by node number.
    pub statuses: Vec<NodeStatus>,
    pub primary: Option<NodeId>,
}

impl NodeStatuses {
    /// Reads the current state from shared memory.
    pub fn of(segment: &Segment) -> NodeStatuses {
        let statuses = (0..segment.sizes().nodes).map(|id| segment.nodes.get(id).status).collect();
        NodeStatuses { statuses, primary: segment.nodes.primary() }
    }

    fn status(&self, id: NodeId) -> NodeStatus {
        self.statuses.get(id).copied().unwrap_or(NodeStatus::Unused)
    }

    fn is_usable(&self, id: NodeId) -> bool {
        matches!(self.status(id), NodeStatus::Up | NodeStatus::Waiting)
    }
}

/// Stage of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Runs while clients are connected.
    First,
    /// Runs while no client is connected, so that the copy becomes identical.
    Second,
}

impl Stage {
    /// Name in messages.
    pub fn name(self) -> &'static str {
        match self {
            Stage::First => "1st stage",
            Stage::Second => "2nd stage",
        }
    }
}

/// Step of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// CHECKPOINT before the script of this stage.
    Checkpoint(Stage),
    /// Script of this stage.
    Script(Stage),
    /// Blocks new clients and waits until the connected ones have left.
    WaitForClients,
    /// pgpool_remote_start()
    RemoteStart,
    /// Waits until the node accepts connections.
    WaitForServer,
    /// Lets the supervisor attach the node.
    Attach,
}

impl Step {
    /// Description for operators, shown as the progress.
    pub fn text(self) -> String {
        match self {
            Step::Checkpoint(stage) => format!("checkpoint before the {}", stage.name()),
            Step::Script(stage) => format!("command of the {}", stage.name()),
            Step::WaitForClients => "waiting for clients to disconnect".to_owned(),
            Step::RemoteStart => "starting the server".to_owned(),
            Step::WaitForServer => "waiting for the server to accept connections".to_owned(),
            Step::Attach => "attaching the node".to_owned(),
        }
    }
}

/// Recovery that can start.
#[derive(Clone, Debug, PartialEq)]
pub struct Procedure {
    /// Node to recover.
    pub target: Backend,
    /// Node that it is copied from.
    pub source: Backend,
    pub steps: Vec<Step>,
    /// True if the node must start as a standby.
    pub standby: bool,
    /// `recovery_user`
    pub user: String,
    /// Databases that may contain the functions; also used to test whether the node accepts connections.
    pub databases: Vec<String>,
    /// Scripts of the stages.
    pub commands: [String; 2],
    /// Time limit of each step except the first stage.
    pub timeout: Duration,
    /// Time limit for connecting.
    pub connect: Duration,
}

impl Procedure {
    /// Script of a stage.
    pub fn command(&self, stage: Stage) -> &str {
        match stage {
            Stage::First => &self.commands[0],
            Stage::Second => &self.commands[1],
        }
    }
}

/// Returns the steps that recover a node.
///
/// # Errors
/// The node is unknown, in use or the primary; no node can be the source; or the configuration allows no recovery.
pub fn prepare(config: &Config, seen: &NodeStatuses, node: NodeId) -> Result<Procedure, RecoveryError> {
    let backends = config.backends();
    let find = |id: NodeId| backends.iter().find(|backend| backend.id == id);
    if node >= seen.statuses.len() {
        return Err(RecoveryError::NotValid(node));
    }
    let target = find(node).ok_or(RecoveryError::NotValid(node))?;
    let (steps, standby) = match config.backend_clustering_mode {
        ClusteringMode::StreamingReplication => (streaming(config), true),
        ClusteringMode::NativeReplication | ClusteringMode::SnapshotIsolation => (replication(config), false),
        _ => return Err(RecoveryError::UnsupportedMode),
    };
    if standby && seen.primary == Some(node) {
        return Err(RecoveryError::Primary);
    }
    match seen.status(node) {
        NodeStatus::Unused => return Err(RecoveryError::Unused(node)),
        NodeStatus::Up | NodeStatus::Waiting => return Err(RecoveryError::Alive(node)),
        NodeStatus::Down | NodeStatus::Quarantine => {}
    }
    if config.recovery_user.is_empty() {
        return Err(RecoveryError::NoUser);
    }
    if target.data_directory.is_empty() {
        return Err(RecoveryError::NoDataDirectory(node));
    }
    let main = if standby { seen.primary } else { (0..seen.statuses.len()).find(|id| seen.is_usable(*id)) };
    let source = main.and_then(find).ok_or(RecoveryError::NoSource)?;
    let timeout = config.recovery_timeout.max(Duration::from_secs(1));
    let mut databases = vec![config.recovery_database.clone(), OLD_DATABASE.to_owned()];
    databases.dedup();
    Ok(Procedure {
        target: target.clone(),
        source: source.clone(),
        steps,
        standby,
        user: config.recovery_user.clone(),
        databases,
        commands: [config.recovery_1st_stage_command.clone(), config.recovery_2nd_stage_command.clone()],
        timeout,
        connect: config.connect_timeout.get(source.id).map_or(timeout, |limit| limit.min(timeout)),
    })
}

/// Prepares a recovery for the present nodes; `None` if it only lacks the primary that a failover is searching for.
pub fn prepare_unless_searching(
    segment: &Segment,
    config: &Config,
    node: NodeId,
) -> Option<Result<Procedure, RecoveryError>> {
    // The hold begins before the loss of the primary and ends after the next one is set, so it is read twice.
    let is_searching = || segment.pause.hold().0 == QueryHold::Writes;
    let was_searching = is_searching();
    match prepare(config, &NodeStatuses::of(segment), node) {
        Err(RecoveryError::NoSource) if was_searching || is_searching() => None,
        result => Some(result),
    }
}

/// Clients stay connected, as a standby catches up by itself.
fn streaming(config: &Config) -> Vec<Step> {
    let mut steps = script(&config.recovery_1st_stage_command, Stage::First);
    steps.extend([Step::RemoteStart, Step::WaitForServer, Step::Attach]);
    steps
}

/// No client may write between the last copy and the start of the node, or the copy would differ.
fn replication(config: &Config) -> Vec<Step> {
    let mut steps = vec![Step::Checkpoint(Stage::First)];
    steps.extend(script(&config.recovery_1st_stage_command, Stage::First));
    steps.extend([Step::WaitForClients, Step::Checkpoint(Stage::Second)]);
    steps.extend(script(&config.recovery_2nd_stage_command, Stage::Second));
    steps.extend([Step::RemoteStart, Step::WaitForServer, Step::Attach]);
    steps
}

/// Skips a stage without a command, like pgpool-II.
fn script(command: &str, stage: Stage) -> Vec<Step> {
    if command.is_empty() { Vec::new() } else { vec![Step::Script(stage)] }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = "recovery_user = 'u'
        backend_hostname0 = 'a'\nbackend_port0 = 5432\nbackend_data_directory0 = '/a'
        backend_hostname1 = 'b'\nbackend_port1 = 5433\nbackend_data_directory1 = '/b'
        backend_hostname3 = 'd'\nbackend_port3 = 5435\nbackend_data_directory3 = '/d'\n";

    fn config(text: &str) -> Config {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgbalancer.conf");
        std::fs::write(&path, format!("{NODES}{text}")).unwrap();
        state::config::load(&path).ok().unwrap().config
    }

    /// One letter per node: Up, Waiting, Down, Quarantine, unused (-).
    fn seen(statuses: &str, primary: Option<NodeId>) -> NodeStatuses {
        let status = |letter: char| match letter {
            'U' => NodeStatus::Up,
            'W' => NodeStatus::Waiting,
            'D' => NodeStatus::Down,
            'Q' => NodeStatus::Quarantine,
            _ => NodeStatus::Unused,
        };
        NodeStatuses { statuses: statuses.chars().map(status).collect(), primary }
    }

    #[test]
    fn only_detached_nodes_with_a_source_are_recovered() {
        use RecoveryError::*;
        let native = "backend_clustering_mode = native_replication";
        let cases = [
            ("", "UD-U", Some(0), 1, Ok(0)),
            ("", "UQ-U", Some(3), 1, Ok(3)),
            ("", "DU-U", Some(1), 0, Ok(1)),
            ("", "UD-U", Some(0), 0, Err(Primary)),
            ("", "UU-U", Some(0), 1, Err(Alive(1))),
            ("", "UW-U", Some(0), 1, Err(Alive(1))),
            ("", "U--U", Some(0), 1, Err(Unused(1))),
            ("", "UD-U", Some(0), 2, Err(NotValid(2))),
            ("", "UD-U", Some(0), 9, Err(NotValid(9))),
            ("", "UD-U", None, 1, Err(NoSource)),
            ("recovery_user = ''", "UD-U", Some(0), 1, Err(NoUser)),
            ("backend_data_directory1 = ''", "UD-U", Some(0), 1, Err(NoDataDirectory(1))),
            ("backend_clustering_mode = raw", "UD-U", None, 1, Err(UnsupportedMode)),
            ("backend_clustering_mode = logical_replication", "UD-U", None, 1, Err(UnsupportedMode)),
            ("backend_clustering_mode = slony", "UD-U", None, 1, Err(UnsupportedMode)),
            (native, "DD-U", None, 1, Ok(3)),
            (native, "DD-D", None, 1, Err(NoSource)),
            ("backend_clustering_mode = snapshot_isolation", "WD-U", None, 1, Ok(0)),
        ];
        for (text, statuses, primary, node, expected) in cases {
            let found = prepare(&config(text), &seen(statuses, primary), node);
            assert_eq!(
                found.map(|procedure| procedure.source.id),
                expected,
                "{text} {statuses} {primary:?} {node}"
            );
        }
    }

    #[test]
    fn steps_depend_on_clustering_mode() {
        use Stage::*;
        use Step::*;
        let both = "recovery_1st_stage_command = 'one'\nrecovery_2nd_stage_command = 'two'";
        let end = [RemoteStart, WaitForServer, Attach];
        let replication = [
            Checkpoint(First),
            Script(First),
            WaitForClients,
            Checkpoint(Second),
            Script(Second),
            RemoteStart,
            WaitForServer,
            Attach,
        ];
        let cases: [(&str, &str, Vec<Step>, bool); 5] = [
            ("streaming_replication", both, [vec![Script(First)], end.to_vec()].concat(), true),
            ("streaming_replication", "", end.to_vec(), true),
            ("native_replication", both, replication.to_vec(), false),
            ("snapshot_isolation", both, replication.to_vec(), false),
            (
                "native_replication",
                "",
                [vec![Checkpoint(First), WaitForClients, Checkpoint(Second)], end.to_vec()].concat(),
                false,
            ),
        ];
        for (mode, commands, steps, standby) in cases {
            let config = config(&format!("backend_clustering_mode = {mode}\n{commands}"));
            let procedure = prepare(&config, &seen("UD-U", Some(0)), 1).unwrap();
            assert_eq!((procedure.steps, procedure.standby), (steps, standby), "{mode} {commands}");
        }
    }

    #[test]
    fn procedure_takes_parameters_from_the_configuration() {
        let text = "recovery_1st_stage_command = 'one'\nrecovery_timeout = 7\nconnect_timeout = 500ms";
        let found = prepare(&config(text), &seen("UD-U", Some(0)), 1).unwrap();
        assert_eq!((found.command(Stage::First), found.command(Stage::Second)), ("one", ""));
        assert_eq!(found.databases, ["postgres", "template1"]);
        assert_eq!((found.timeout, found.connect), (Duration::from_secs(7), Duration::from_millis(500)));

        let text = "recovery_database = 'template1'\nrecovery_timeout = 0\nconnect_timeout = 0";
        let found = prepare(&config(text), &seen("UD-U", Some(0)), 1).unwrap();
        assert_eq!(found.databases, ["template1"]);
        assert_eq!((found.timeout, found.connect), (Duration::from_secs(1), Duration::from_secs(1)));
    }
}
