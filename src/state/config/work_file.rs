//! Names and paths of all files in `work_dir`.

use std::path::{Path, PathBuf};

use super::Config;

/// A file in `work_dir`.
#[derive(Clone, Copy)]
pub enum WorkFile {
    /// States of the nodes, in the format of pgpool-II.
    Status,
    /// The addresses that the lines of that file stand for.
    StatusAddresses,
    /// Record of the last primary. `-D` keeps it, because it protects commits.
    PrimaryRecord,
    /// After a start from URLs: the path of the directory in which that record outlasts the temporary `work_dir`.
    RecordDirectory,
    /// Settings of operators that survive a restart.
    Settings,
    /// Secret for the SCRAM salts of users that do not exist.
    Salts,
    /// Members known to the instance on this port.
    Members(i64),
    /// Events of the instance on this port.
    Events(i64),
    /// Tokens of the REST API that a logout has ended, for the instance on this port.
    Logouts(i64),
    /// What adaptive load balancing has learned in the instance on this port, unless `ai_state_file` names another file.
    Learned(i64),
    /// Failures that a test of the health check simulates.
    DownRequest,
    DiscoveredNodes,
    /// Replay cache of Kerberos.
    ReplayCache,
    /// Last report of `rejoin --watch` for this node.
    WatchReport(usize),
}

impl WorkFile {
    /// Returns the name without the directory.
    pub fn name(self) -> String {
        match self {
            WorkFile::Status => "pgpool_status".into(),
            WorkFile::StatusAddresses => "pgbalancer_status.json".into(),
            WorkFile::PrimaryRecord => "pgbalancer_primary.json".into(),
            WorkFile::RecordDirectory => "pgbalancer_record_directory".into(),
            WorkFile::Settings => "pgbalancer_settings".into(),
            WorkFile::Salts => "pgbalancer_salts".into(),
            WorkFile::Members(port) => format!("pgbalancer_members.{port}"),
            WorkFile::Events(port) => format!("pgbalancer_events.{port}"),
            WorkFile::Logouts(port) => format!("pgbalancer_logouts.{port}"),
            WorkFile::Learned(port) => format!("pgbalancer_learned.{port}"),
            WorkFile::WatchReport(node) => format!("pgbalancer_watch.{node}"),
            WorkFile::DownRequest => "backend_down_request".into(),
            WorkFile::DiscoveredNodes => "pgbalancer_nodes.json".into(),
            WorkFile::ReplayCache => format!("pgbalancer_{}.rcache2", nix::unistd::Uid::effective()),
        }
    }
}

impl Config {
    /// Returns the file for the measurements of load balancing; `None` if they are not kept.
    pub fn adaptive_state_file(&self) -> Option<PathBuf> {
        if !self.ai_state_file.is_empty() {
            return Some(self.path(&self.ai_state_file));
        }
        (self.is_adaptive() && self.load_balance_mode).then(|| self.work_file(WorkFile::Learned(self.port)))
    }

    /// Returns the path of a file.
    ///
    /// A relative `work_dir` begins at the working directory of the service, as in pgpool-II; before the service has
    /// detached, `Launch::working_path` must complete the result. For files that belong to the configuration, it begins
    /// at the configuration file, because tools load them from any directory.
    pub fn work_file(&self, file: WorkFile) -> PathBuf {
        use WorkFile::{DiscoveredNodes, ReplayCache};
        match file {
            DiscoveredNodes | ReplayCache => self.path(&self.work_dir).join(file.name()),
            _ => Path::new(&self.work_dir).join(file.name()),
        }
    }
}
