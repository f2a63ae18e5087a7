//! Requests of the main cluster's console and REST API to the REST process of a further cluster.
//!
//! Each request travels with a connection of its own (`base/net/inbox.rs`). It is JSON, since the versions differ during an upgrade.

use std::io::{self, BufReader, ErrorKind};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::console::Operation;
use crate::pgbouncer::Row;
use auth::token::Role;
use base::net::inbox::{ClusterFile, Inboxes};

/// Interval at which a cluster sends a blank while it works. PAUSE may take any time, so only silence is an error.
pub const HEARTBEAT: Duration = Duration::from_millis(500);

/// Longest silence of a cluster.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// A request from a client that the main cluster has authenticated.
#[derive(Debug, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// The connection gets one [`ConsoleAnswer`].
    Console(ConsoleRequest),
    /// The connection gets one byte as a sign of life, and then carries HTTP.
    Http(HttpClient),
}

/// What the main REST process knows about its client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HttpClient {
    /// `None` on the Unix socket.
    pub ip: Option<IpAddr>,
    /// The client is root or the user of the service.
    #[serde(default)]
    pub is_owner: bool,
    /// Its address for the log.
    #[serde(default)]
    pub from: String,
    /// User and role, if its token is from a login with a password of the main file.
    pub login: Option<(String, Role)>,
    /// The client has `rest_api_metrics_token` of the main file.
    #[serde(default)]
    pub has_metrics_token: bool,
    /// The main file does not let it read.
    pub requires_token: bool,
    /// The main file lets all local clients make changes.
    #[serde(default)]
    pub is_api_open: bool,
}

impl ClusterRequest {
    /// Sends the request without waiting, and returns its connection, which blocks.
    ///
    /// # Errors
    /// As for [`Inboxes::send`].
    pub fn send(&self, cluster: &str) -> io::Result<UnixStream> {
        let (own, theirs) = UnixStream::pair()?;
        theirs.set_nonblocking(true)?;
        let inboxes = Inboxes::get().ok_or(ErrorKind::NotFound)?;
        inboxes.send(cluster, ClusterFile::Admin, &serde_json::to_string(self)?, theirs.as_fd())?;
        Ok(own)
    }
}

/// A command of pgbouncer's console.
#[derive(Debug, Serialize, Deserialize)]
pub enum ConsoleRequest {
    Show {
        report: String,
        is_admin: bool,
    },
    /// `user` and `from` describe the operator for the log.
    Run {
        operation: Operation,
        user: String,
        from: String,
    },
}

/// The result of a [`ConsoleRequest`] in one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsoleAnswer {
    Rows(Vec<Row>),
    Done,
    /// There is no such pause or client.
    NothingToDo,
    NotRunning,
    Failed(String),
}

/// One request to several clusters.
#[derive(Debug)]
pub struct ConsoleRound {
    pub request: ClusterRequest,
    pub clusters: Vec<String>,
    /// In the order of `clusters`.
    pub answers: OnceLock<Vec<ConsoleAnswer>>,
}

impl ConsoleRound {
    /// Asks all clusters at once, and sets the answers. Blocks.
    pub fn run(&self) {
        thread::scope(|scope| {
            let threads: Vec<_> = self
                .clusters
                .iter()
                .map(|cluster| thread::Builder::new().spawn_scoped(scope, || self.ask(cluster)))
                .collect();
            let answers = threads.into_iter().map(|thread| {
                match thread.and_then(|it| it.join().map_err(|_| ErrorKind::Other)?) {
                    Ok(answer) => answer,
                    Err(error) => match error.kind() {
                        ErrorKind::NotFound | ErrorKind::ConnectionRefused => ConsoleAnswer::NotRunning,
                        ErrorKind::WouldBlock => ConsoleAnswer::Failed("it does not answer".to_owned()),
                        _ => ConsoleAnswer::Failed(error.to_string()),
                    },
                }
            });
            self.answers.get_or_init(|| answers.collect());
        });
    }

    /// Ends a round that could not be run.
    pub fn fail(&self, error: &io::Error) {
        self.answers.get_or_init(|| vec![ConsoleAnswer::Failed(error.to_string()); self.clusters.len()]);
    }

    fn ask(&self, cluster: &str) -> io::Result<ConsoleAnswer> {
        let connection = self.request.send(cluster)?;
        connection.set_read_timeout(Some(MAX_SILENCE))?;
        Ok(serde_json::from_reader(BufReader::new(connection))?)
    }
}
