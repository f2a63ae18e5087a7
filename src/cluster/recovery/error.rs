//! Errors of online recovery, with pgpool-II's texts where it has any, as `pcp_recovery_node` prints them.

use std::time::Duration;

use thiserror::Error;

use super::procedure::Stage;
use base::types::NodeId;

/// `Display` gives the message only; see also `detail` and `hint`.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RecoveryError {
    /// The node number does not exist.
    #[error("process recovery request failed")]
    NotValid(NodeId),
    /// The node is the primary, from which the others are copied.
    #[error("process recovery request failed")]
    Primary,
    /// The clustering mode does not support recovery.
    #[error("process recovery request failed")]
    UnsupportedMode,
    /// The node number is not configured.
    #[error("node recovery failed, node id: {0} is unused")]
    Unused(NodeId),
    /// The node is attached.
    #[error("node recovery failed, node id: {0} is alive")]
    Alive(NodeId),
    /// `recovery_user` is empty.
    #[error("node recovery failed, recovery_user is not set")]
    NoUser,
    /// `backend_data_directory` of the node is empty.
    #[error("node recovery failed, backend_data_directory{0} is not set")]
    NoDataDirectory(NodeId),
    /// There is no node to copy from.
    #[error("node recovery failed, there is no primary node")]
    NoSource,
    /// The source node accepts no connection.
    #[error("node recovery failed, unable to connect to main node: {node}")]
    Connect {
        node: NodeId,
        /// Error of the server or the network.
        reason: String,
    },
    /// The source node lacks a function.
    #[error("node recovery failed, function {function} is not installed on node {node}")]
    NoFunction {
        function: &'static str,
        /// Source node.
        node: NodeId,
        /// Databases that were searched.
        databases: String,
    },
    /// CHECKPOINT failed.
    #[error("executing recovery, execute CHECKPOINT failed")]
    Checkpoint(String),
    /// The script of a stage failed.
    #[error("executing recovery, execution of command failed at \"{}\"", .stage.name())]
    Script {
        stage: Stage,
        /// Script, as configured.
        command: String,
        /// Error of the server.
        reason: String,
    },
    /// Clients are still connected when the second stage must start.
    #[error("node recovery failed, waiting connection closed in the other pgpools timeout")]
    ClientsStay {
        /// Number of clients.
        clients: usize,
        /// `recovery_timeout`
        limit: Duration,
    },
    /// New clients could not be blocked.
    #[error("node recovery failed, failed to send start recovery packet")]
    BlockClients(String),
    /// pgpool_remote_start failed.
    #[error("executing remote start failed with error: \"{0}\"")]
    RemoteStart(String),
    /// The node accepted no connection in time.
    #[error("recovery is checking if postmaster is started")]
    NotStarted {
        host: String,
        /// Database of the last attempt.
        database: String,
        /// `recovery_user`
        user: String,
        /// `recovery_timeout`
        limit: Duration,
        /// Last error of the server or the network.
        reason: String,
    },
    /// The node started as a primary instead of a standby.
    #[error("node recovery failed, node {0} is not a standby")]
    NoStandby(NodeId),
    /// The supervisor did not attach the node.
    #[error("node recovery failed, node {node} is not attached")]
    Attach { node: NodeId, reason: String },
}

impl RecoveryError {
    /// DETAIL of the error; may be empty.
    pub fn detail(&self) -> String {
        match self {
            Self::NotValid(node) => format!("node id {node} is not valid"),
            Self::Primary => "primary server cannot be recovered by online recovery.".to_owned(),
            Self::UnsupportedMode => {
                "recovery request is only allowed in replication and streaming replication modes.".to_owned()
            }
            Self::Connect { reason, .. }
            | Self::Checkpoint(reason)
            | Self::BlockClients(reason)
            | Self::Attach { reason, .. } => reason.clone(),
            Self::NoFunction { databases, .. } => {
                format!("Searched {databases} for a function owned by a superuser.")
            }
            Self::Script { command, reason, .. } => format!("command:\"{command}\", {reason}"),
            Self::ClientsStay { clients, limit } => {
                format!("{clients} clients are connected after {} seconds", limit.as_secs())
            }
            Self::NotStarted { host, database, user, limit, reason } => format!(
                "postmaster on hostname:\"{host}\" database:\"{database}\" user:\"{user}\" failed to start in {} second, {reason}",
                limit.as_secs()
            ),
            Self::NoStandby(_) => {
                "It accepts writes. If it were attached, there would be a second primary.".to_owned()
            }
            Self::Unused(_)
            | Self::Alive(_)
            | Self::NoUser
            | Self::NoDataDirectory(_)
            | Self::NoSource
            | Self::RemoteStart(_) => String::new(),
        }
    }

    /// HINT of the error; may be empty.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Alive(_) => "Detach the node and stop its server first.",
            Self::NoUser => {
                "Set recovery_user = 'postgres' or another superuser, recovery_password and recovery_1st_stage_command."
            }
            Self::NoDataDirectory(_) => "The recovery scripts need the data directory of the node.",
            Self::NoSource => "Wait until there is a primary, or promote a node.",
            Self::Connect { .. } => {
                "Check recovery_user, recovery_password, recovery_database and the server's pg_hba.conf."
            }
            Self::NoFunction { .. } => {
                "CREATE EXTENSION pgpool_recovery in the database, or psql -f pgpool_recovery.sql (compat/sql)."
            }
            Self::Script { .. } | Self::RemoteStart(_) => {
                "The script is in the data directory of the source node; see the log of that server for the script's \
                 output."
            }
            Self::ClientsStay { .. } => "Set client_idle_limit_in_recovery to less than recovery_timeout.",
            Self::NotStarted { .. } => {
                "Check the log of the node's server. The time limit is recovery_timeout."
            }
            Self::NoStandby(_) => {
                "Stop its server. The first stage must create standby.signal in the data directory."
            }
            _ => "",
        }
    }
}
