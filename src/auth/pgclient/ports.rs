//! Finds the servers that have stopped, without a login.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::stream::Stream;
use base::types::NodeId;
use state::config::Backend;

/// Time limit for each server. A silent host is left to the health check.
const LIMIT: Duration = Duration::from_millis(200);

/// A check for closed server ports, shared by a session and the thread that runs it.
#[derive(Debug)]
pub struct PortCheck {
    pub backends: Vec<Backend>,
    /// Nodes whose host has refused the connection, each with the error.
    pub stopped: OnceLock<Vec<(NodeId, String)>>,
}

impl PortCheck {
    /// Connects to each server, and sets `stopped`.
    pub fn run(&self) {
        let refusal = |backend: &Backend| {
            let error = Stream::open(&backend.hostname, backend.port, LIMIT, Instant::now() + LIMIT).err()?;
            error.is_server_stopped().then(|| (backend.id, error.to_string()))
        };
        self.stopped.get_or_init(|| self.backends.iter().filter_map(refusal).collect());
    }
}
