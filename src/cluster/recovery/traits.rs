//! Traits for the environment of a recovery: servers, a clock and the supervisor.

use std::time::{Duration, Instant};

use auth::pgclient::client::{Client, ClientError, Limits, Row, Target};
use auth::pool_passwd::Secret;
use base::types::NodeId;

/// Authenticated connection to a server.
pub trait RecoveryConnection {
    /// Runs a query within `limit`.
    ///
    /// # Errors
    /// The statement or the connection fails, or the time is over.
    fn rows(&mut self, query: &str, limit: Duration) -> Result<Vec<Row>, ClientError>;
    /// Runs a query without a time limit; calls `still_waiting` after every `beat`.
    ///
    /// # Errors
    /// The statement or the connection fails.
    fn rows_without_limit(
        &mut self,
        query: &str,
        beat: Duration,
        still_waiting: &mut dyn FnMut(),
    ) -> Result<Vec<Row>, ClientError>;
}

/// Servers and a clock.
pub trait Servers {
    type Connection: RecoveryConnection;
    /// Connects and logs in within `limit`.
    ///
    /// # Errors
    /// The connection or the login fails, or the time is over.
    fn connect(&mut self, target: &Target, limit: Duration) -> Result<Self::Connection, ClientError>;
    fn now(&self) -> Instant;
    fn pause(&mut self, time: Duration);
}

/// Owner of the node statuses and of the clients. Calls return before their request is completed.
pub trait Supervisor {
    /// Blocks new clients and asks connected ones to leave (`client_idle_limit_in_recovery`), or ends both.
    ///
    /// # Errors
    /// Another process is recovering a node.
    fn hold_clients(&mut self, hold: bool) -> Result<(), String>;
    /// Number of connected clients.
    fn clients(&mut self) -> usize;
    /// Requests that the node be attached.
    ///
    /// # Errors
    /// The supervisor refuses the request, or does not reply.
    fn attach(&mut self, node: NodeId) -> Result<(), String>;
    /// Publishes the current step.
    fn publish_step(&mut self, what: &str);
    fn is_attached(&mut self, node: NodeId) -> bool;
}

/// Real PostgreSQL servers, with the password of `recovery_user`.
#[derive(Debug)]
pub struct RealServers {
    secret: Option<Secret>,
}

/// Time for a login if `connect_timeout`, which limits only the TCP handshake, is shorter.
const MIN_LOGIN_TIME: Duration = Duration::from_secs(10);

impl RealServers {
    /// Takes the password, if one is known. Without it only servers that require none accept the login.
    pub fn new(secret: Option<Secret>) -> RealServers {
        RealServers { secret }
    }
}

impl Servers for RealServers {
    type Connection = Client;

    fn connect(&mut self, target: &Target, limit: Duration) -> Result<Client, ClientError> {
        Client::connect(
            target,
            self.secret.as_ref(),
            Limits { connect: limit, whole: limit.max(MIN_LOGIN_TIME) },
        )
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn pause(&mut self, time: Duration) {
        std::thread::sleep(time);
    }
}

impl RecoveryConnection for Client {
    fn rows(&mut self, query: &str, limit: Duration) -> Result<Vec<Row>, ClientError> {
        Client::rows(self, query, limit)
    }

    fn rows_without_limit(
        &mut self,
        query: &str,
        beat: Duration,
        still_waiting: &mut dyn FnMut(),
    ) -> Result<Vec<Row>, ClientError> {
        Client::rows_without_limit(self, query, beat, still_waiting)
    }
}
