//! Queries of the replication check: one thread per node, with a connection that is kept for the next round.

use std::collections::BTreeMap;
use std::time::Duration;

use super::background_tasks::BackgroundTasks;
use crate::auth::pool_passwd::Secret;
use crate::cluster::health;
use crate::cluster::probe::query::{query_history, query_isolation, query_node, query_origin};
use crate::cluster::probe::succession::{Branch, QuorumChange, QuorumKeeper};
use crate::cluster::probe::{Answer, Reply, SettingOrigin};
use crate::log;
use crate::pgclient::client::{Client, ClientError, Target};
use crate::sys::clock;
use crate::types::NodeId;

/// An account on a node.
pub(super) struct Login {
    pub(super) target: Target,
    pub(super) secret: Option<Secret>,
}

/// How to connect to a node.
pub(super) struct Job {
    pub(super) login: Login,
    /// Reads the timeline history and the configuration files if the other login may not.
    pub(super) admin: Option<Login>,
    /// Limit for the login, and again for the queries.
    pub(super) limit: Duration,
    /// pgbalancer maintains `synchronous_standby_names`.
    pub(super) keeps_quorum: bool,
}

/// Running queries. The descriptor is readable when one of them is done.
pub(super) struct NodeQueries {
    nodes: BTreeMap<NodeId, NodeState>,
    tasks: BackgroundTasks<Finished>,
    /// Incremented by every reload, to recognise connections and answers of an older configuration.
    epoch: u64,
}

/// A connection, and the last timeline of its server. A history changes only with a restart.
struct Connection {
    client: Client,
    branch: Option<Branch>,
    /// The time of a reload, and the default isolation level after it.
    isolation: (String, String),
    /// Where `synchronous_standby_names` is set, with the time of the reload before that was read.
    origin: Option<(String, Option<SettingOrigin>)>,
}

#[derive(Default)]
struct NodeState {
    busy: bool,
    client: Option<Connection>,
    /// Reply with the last error, until the node answers again.
    failing: Option<Reply>,
    /// See [`crate::shm::Probe::shutdown_at`].
    shutdown_at: Option<u64>,
    /// The server has refused all logins since the start of its clean shutdown.
    is_stopping: bool,
}

impl NodeState {
    /// Follows a clean shutdown until the server has stopped. Later attempts to start it do not count.
    fn note_shutdown(&mut self, finished: &Finished) {
        match &finished.outcome {
            Ok(_) => (self.shutdown_at, self.is_stopping) = (None, false),
            Err(error) if finished.was_terminated || self.is_stopping => {
                self.shutdown_at = Some(clock::monotonic_micros());
                self.is_stopping = matches!(error, ClientError::Server { code, .. } if code == "57P03");
            }
            Err(_) => {}
        }
    }
}

struct Finished {
    id: NodeId,
    epoch: u64,
    client: Option<Connection>,
    outcome: Result<Answer, ClientError>,
    /// The server has ended the kept connection in an orderly way.
    was_terminated: bool,
}

impl NodeQueries {
    pub(super) fn new() -> NodeQueries {
        NodeQueries { nodes: BTreeMap::new(), tasks: BackgroundTasks::new(), epoch: 0 }
    }

    /// Drops all connections, as user or host may have changed.
    pub(super) fn forget(&mut self) {
        self.epoch += 1;
        self.nodes.values_mut().for_each(|node| (node.client, node.failing) = (None, None));
    }

    /// Queries a node, unless an earlier query is still running; its answer then counts for this round.
    ///
    /// Returns false if the round should not wait for the node: it hangs, or its last query failed.
    pub(super) fn start(&mut self, id: NodeId, job: Job) -> bool {
        let epoch = self.epoch;
        let node = self.nodes.entry(id).or_default();
        if node.busy {
            return false;
        }
        let client = node.client.take();
        match self.tasks.start(format!("node {id}"), move || Finished::of(id, epoch, client, &job)) {
            Ok(()) => node.busy = true,
            Err(error) => {
                // Says nothing about the node.
                log!(Warning, "replication check of node {id}: could not start a thread: {error}");
                return false;
            }
        }
        node.failing.is_none()
    }

    /// Returns the nodes that are done, with `None` if they were queried before a reload.
    pub(super) fn finished(&mut self) -> Vec<(NodeId, Option<Reply>)> {
        let mut replies = Vec::new();
        while let Some(finished) = self.tasks.next_result() {
            let node = self.nodes.entry(finished.id).or_default();
            node.busy = false;
            if finished.epoch < self.epoch {
                replies.push((finished.id, None));
                continue;
            }
            node.note_shutdown(&finished);
            node.client = finished.client;
            let reply = match finished.outcome {
                Ok(answer) => Reply::Answered(answer),
                Err(error) => failure(finished.id, error),
            };
            node.failing = matches!(reply, Reply::Failed(_) | Reply::Refused(_)).then(|| reply.clone());
            replies.push((finished.id, Some(reply)));
        }
        replies
    }

    /// Reply that stands for a node that has not answered in this round.
    pub(super) fn overdue(&self, id: NodeId) -> Reply {
        let failing = self.nodes.get(&id).and_then(|node| node.failing.clone());
        failing.unwrap_or(Reply::TimedOut)
    }

    /// See [`crate::shm::Probe::shutdown_at`].
    pub(super) fn shutdown_at(&self, id: NodeId) -> Option<u64> {
        self.nodes.get(&id)?.shutdown_at
    }
}

impl Finished {
    fn of(id: NodeId, epoch: u64, client: Option<Connection>, job: &Job) -> Finished {
        let mut was_terminated = false;
        match query_or_reconnect(client, job, &mut was_terminated) {
            Ok((client, answer)) => {
                Finished { id, epoch, client: Some(client), outcome: Ok(answer), was_terminated }
            }
            Err(error) => Finished { id, epoch, client: None, outcome: Err(error), was_terminated },
        }
    }
}

/// Distinguishes a server that is down from one that refuses this login, as the health check does.
fn failure(node: NodeId, error: ClientError) -> Reply {
    let reason = error.to_string();
    match health::Outcome::from(error) {
        health::Outcome::Refused(_) => Reply::Refused(reason),
        // Says nothing about the node.
        health::Outcome::NotMade(_) => {
            log!(Warning, "replication check of node {node}: {reason}");
            Reply::TimedOut
        }
        _ => Reply::Failed(reason),
    }
}

/// Queries over the kept connection; if that fails, as the server may have restarted, over a new one.
fn query_or_reconnect(
    kept: Option<Connection>,
    job: &Job,
    was_terminated: &mut bool,
) -> Result<(Connection, Answer), ClientError> {
    if let Some(mut connection) = kept {
        match connection.query(job) {
            Ok(answer) => return Ok((connection, answer)),
            Err(_) => *was_terminated = connection.client.was_terminated(),
        }
    }
    let mut connection = Connection {
        client: job.login.connect(job.limit)?,
        branch: None,
        isolation: Default::default(),
        origin: None,
    };
    let answer = connection.query(job)?;
    Ok((connection, answer))
}

impl Login {
    fn connect(&self, limit: Duration) -> Result<Client, ClientError> {
        Client::connect(&self.target, self.secret.as_ref(), limit)
    }
}

impl Connection {
    /// Runs a query that needs privileges; if it returns nothing, again with the other login.
    fn ask<T>(
        &mut self,
        job: &Job,
        query: impl Fn(&mut Client) -> Result<Option<T>, ClientError>,
    ) -> Result<Option<T>, ClientError> {
        let as_admin = || query(&mut job.admin.as_ref()?.connect(job.limit).ok()?).ok()?;
        Ok(query(&mut self.client)?.or_else(as_admin))
    }

    fn query(&mut self, job: &Job) -> Result<Answer, ClientError> {
        let mut answer = query_node(&mut self.client, job.limit)?;
        if self.isolation.0 != answer.reloaded_at {
            self.isolation = (answer.reloaded_at.clone(), query_isolation(&mut self.client, job.limit)?);
        }
        answer.default_isolation.clone_from(&self.isolation.1);
        if job.keeps_quorum && QuorumKeeper::needs_origin(&answer) {
            if self.origin.as_ref().is_none_or(|(read_after, _)| *read_after != answer.reloaded_at) {
                let origin =
                    self.ask(job, |client| query_origin(client, QuorumChange::PARAMETER, job.limit))?;
                self.origin = Some((answer.reloaded_at.clone(), origin));
            }
            answer.standby_names_origin = self.origin.as_ref().and_then(|(_, origin)| origin.clone());
        }
        let Some(Branch { timeline, .. }) = answer.branch() else { return Ok(answer) };
        if self.branch.as_ref().is_none_or(|known| known.timeline != timeline) {
            let history = self.ask(job, |client| query_history(client, timeline, job.limit))?;
            self.branch = Some(Branch { timeline, history });
        }
        Ok(Answer { history: self.branch.as_ref().and_then(|branch| branch.history.clone()), ..answer })
    }
}
