//! Queries of the replication check: one thread per node, with a connection that is kept for the next round.
//!
//! A new login is due in these cases:
//!
//! * The connection was not kept, because it would disturb clients ([`Job::keeps_connection`]).
//! * The server has rejected the last login, and a pause is over. It doubles each time, up to [`Job::longest_pause`].
//! * An address may lead to several standbys, and only logins find them ([`Job::renewal`]).
//! * The server may be in a smart shutdown, which waits for the kept connection: its node is detached, or its health check
//!   has failed.
//!
//! In the last two cases the kept connection stays, unless the login reaches another server or finds this one closed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::service::background_tasks::BackgroundTasks;
use auth::pgclient::client::{Client, ClientError, Limits, Target};
use auth::pgclient::repeated_queries::RepeatedQueries;
use auth::pgclient::same_server::{POOLER, shares_processes};
use auth::pgclient::server_defaults::SeenDefaults;
use auth::pool_passwd::Secret;
use base::log;
use base::sys::clock::Monotonic;
use base::types::NodeId;
use cluster::health;
use cluster::probe::query::{
    query_custom_values, query_defaults, query_history, query_node_again, query_origin, query_server,
};
use cluster::probe::{Answer, Refusals, Reply, SettingOrigin, Unreachable};
use cluster::promotion::{Branch, QuorumChange, QuorumKeeper};
use state::shm::ServerStart;

/// Pause after the first rejected login.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// Logins to a standby that follow each other round by round. If they reach two servers at random, both are found with a
/// probability of 97%.
const FIRST_LOGINS: u32 = 6;

/// Time between the later logins to a standby.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Time between the logins that look for a smart shutdown of a detached node.
const SHUTDOWN_TEST_INTERVAL: Duration = Duration::from_secs(5);

/// Time limit of such a login, so that it leaves time for the queries of its round. A shutdown is reported before the authentication.
const SHUTDOWN_TEST_TIME: Duration = Duration::from_millis(500);

/// Longest wait for the first answer on a kept connection, however high `connect_timeout` is. The host may be gone while its
/// address leads to a successor, which only a new login finds. That login has the full time limits.
const MAX_SILENCE: Duration = Duration::from_secs(10);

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
    /// For the login; `whole` applies again to the queries.
    pub(super) limits: Limits,
    /// False if the connection is closed after the answer.
    pub(super) keeps_connection: bool,
    /// The connection is closed on a server that has no free one, and a login that fails for this reason causes a pause.
    pub(super) gives_way: bool,
    /// Longest time without a login after a rejected one.
    pub(super) longest_pause: Duration,
    pub(super) renewal: Renewal,
    /// Sessions share connections, so the address must not lead to a pooler in transaction mode.
    pub(super) needs_direct_address: bool,
    /// pgbalancer maintains `synchronous_standby_names`.
    pub(super) keeps_quorum: bool,
    /// The custom settings whose values are compared between the servers.
    pub(super) custom_settings: Vec<String>,
    pub(super) is_detached: bool,
    /// Number of failed attempts of the node's health check so far.
    pub(super) health_failures: u64,
}

/// Purpose of a login beside the kept connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExtraLogin {
    Renewal,
    ShutdownTest,
}

/// When a login is made beside a working connection, in order to reach the other servers behind its address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    /// No feature depends on the positions of standbys.
    Never,
    /// For a standby: in the first rounds, and then rarely.
    Rarely,
    /// The address is known to have several servers, should lead to a standby and has led to a primary, or has led clients to
    /// another primary.
    EachRound,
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
    queries: RepeatedQueries,
    refusals: Refusals,
    branch: Option<Branch>,
    /// The time of a reload, and the defaults of the server after it.
    defaults: (String, SeenDefaults),
    /// [`Answer::custom_values`] after the same reload.
    custom_values: Vec<u64>,
    /// Where `synchronous_standby_names` is set, with the time of the reload before that was read.
    origin: Option<(String, Option<SettingOrigin>)>,
    /// Time of the last login for [`Renewal`], or else of its own.
    renewed_at: Instant,
    server: Option<ServerStart>,
    is_standby: bool,
    /// The server process that has answered last.
    process: Option<String>,
    /// Another connection has been served by one of the same processes.
    is_pooled: bool,
}

#[derive(Default)]
struct NodeState {
    busy: bool,
    client: Option<Connection>,
    /// Reply with the last error, until the node answers again.
    failing: Option<Reply>,
    /// See [`state::shm::Probe::shutdown_at`].
    shutdown_at: Option<Monotonic>,
    /// The server has refused all logins since the start of its clean shutdown.
    is_stopping: bool,
    /// Logins for [`Renewal`] since the last reload.
    renewals: u32,
    /// Start and length of the pause after a rejected login.
    pause: Option<(Instant, Duration)>,
    /// The last answer has come from a pooler in transaction mode.
    is_pooler: bool,
    /// Time of the last [`ExtraLogin::ShutdownTest`].
    tested_at: Option<Instant>,
    /// [`Job::health_failures`] of the last round.
    health_failures: u64,
}

impl NodeState {
    /// Returns the login that is due beside the kept connection, and counts it.
    fn take_extra_login(&mut self, job: &Job) -> Option<ExtraLogin> {
        let has_new_failure =
            std::mem::replace(&mut self.health_failures, job.health_failures) != job.health_failures;
        let kept = self.client.as_mut().filter(|kept| !kept.is_pooled)?;
        let is_due = match job.renewal {
            Renewal::Never => false,
            Renewal::Rarely if !kept.is_standby => false,
            Renewal::Rarely => {
                self.renewals + 1 < FIRST_LOGINS || kept.renewed_at.elapsed() >= RENEWAL_INTERVAL
            }
            Renewal::EachRound => true,
        };
        if is_due {
            self.renewals = self.renewals.saturating_add(1);
            kept.renewed_at = Instant::now();
            return Some(ExtraLogin::Renewal);
        }
        let is_untested = self.tested_at.is_none_or(|at| at.elapsed() >= SHUTDOWN_TEST_INTERVAL);
        (has_new_failure || (job.is_detached && is_untested)).then(|| {
            self.tested_at = Some(Instant::now());
            ExtraLogin::ShutdownTest
        })
    }

    /// Begins a longer pause after a rejected login, and ends the pauses after any other result.
    fn note_rejection(&mut self, finished: &Finished) {
        let length = self.pause.map_or(FIRST_PAUSE, |(_, last)| last * 2);
        self.pause = finished.longest_pause.map(|longest| (Instant::now(), length.min(longest)));
    }

    /// Follows a clean shutdown until the server has stopped. Later attempts to start it do not count.
    fn note_shutdown(&mut self, finished: &Finished) {
        match &finished.outcome {
            Ok(_) => {
                self.shutdown_at = None;
                self.is_stopping = false;
            }
            Err(error) if finished.was_terminated || self.is_stopping => {
                // A host that has gone silent meanwhile fails the query only after its timeout.
                self.shutdown_at = Some(finished.started_at);
                self.is_stopping = matches!(error, ClientError::Server { code, .. } if code == "57P03");
            }
            Err(_) => {}
        }
    }
}

struct Finished {
    id: NodeId,
    /// CLOCK_MONOTONIC in microseconds.
    started_at: Monotonic,
    epoch: u64,
    client: Option<Connection>,
    outcome: Result<Answer, ClientError>,
    /// The server has ended the kept connection in an orderly way.
    was_terminated: bool,
    /// Set if the login was rejected, and the next one must wait.
    longest_pause: Option<Duration>,
}

impl NodeQueries {
    pub(super) fn new() -> NodeQueries {
        NodeQueries { nodes: BTreeMap::new(), tasks: BackgroundTasks::new(), epoch: 0 }
    }

    /// Drops all connections, as user or host may have changed.
    pub(super) fn forget(&mut self) {
        self.epoch += 1;
        for node in self.nodes.values_mut() {
            node.client = None;
            node.failing = None;
            node.pause = None;
            node.renewals = 0;
        }
    }

    /// Forgets all that is known about the servers, because the node numbers stand for other ones now.
    pub(super) fn forget_servers(&mut self) {
        for node in self.nodes.values_mut() {
            *node = NodeState { busy: node.busy, ..NodeState::default() };
        }
    }

    /// Closes the kept connections to the matching nodes.
    pub(super) fn close(&mut self, is_meant: impl Fn(NodeId) -> bool) {
        self.nodes.iter_mut().filter(|(id, _)| is_meant(**id)).for_each(|(_, node)| node.client = None);
    }

    /// Lets the next round log in to all nodes, even to those that have just rejected a login.
    pub(super) fn end_pauses(&mut self) {
        self.nodes.values_mut().for_each(|node| node.pause = None);
    }

    /// Returns the last reply of a node that must not be queried yet.
    pub(super) fn paused_reply(&self, id: NodeId) -> Option<Reply> {
        let node = self.nodes.get(&id)?;
        let reply = node.failing.as_ref()?;
        let (start, length) = node.pause?;
        if start.elapsed() < length { Some(reply.clone()) } else { None }
    }

    /// True if the last answer of a node has come from a pooler in transaction mode.
    pub(super) fn is_pooler(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_pooler)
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
        let extra = node.take_extra_login(&job);
        let client = node.client.take();
        match self.tasks.start(format!("node {id}"), move || Finished::of(id, epoch, client, extra, &job)) {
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
            node.note_rejection(&finished);
            if let Ok(answer) = &finished.outcome
                && std::mem::replace(&mut node.is_pooler, answer.is_pooler) != answer.is_pooler
                && answer.is_pooler
            {
                log!(Warning, "node {} is not used: it {POOLER}", finished.id);
            }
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

    /// See [`state::shm::Probe::shutdown_at`].
    pub(super) fn shutdown_at(&self, id: NodeId) -> Option<Monotonic> {
        self.nodes.get(&id)?.shutdown_at
    }
}

impl Finished {
    fn of(
        id: NodeId,
        epoch: u64,
        client: Option<Connection>,
        extra: Option<ExtraLogin>,
        job: &Job,
    ) -> Finished {
        let started_at = Monotonic::now();
        let mut was_terminated = false;
        match query_or_reconnect(client, extra, job, &mut was_terminated) {
            Ok((client, answer)) => {
                let is_kept = job.keeps_connection && !(job.gives_way && answer.is_full());
                let client = is_kept.then_some(client);
                Finished {
                    id,
                    started_at,
                    epoch,
                    client,
                    outcome: Ok(answer),
                    was_terminated,
                    longest_pause: None,
                }
            }
            Err(error) => {
                let is_full = matches!(&error, ClientError::Server { code, .. } if code == "53300");
                let is_rejected = if is_full { job.gives_way } else { error.is_refusal() };
                let longest_pause = is_rejected.then_some(job.longest_pause);
                Finished {
                    id,
                    started_at,
                    epoch,
                    client: None,
                    outcome: Err(error),
                    was_terminated,
                    longest_pause,
                }
            }
        }
    }
}

/// Distinguishes a server that is down from one that refuses this login, as the health check does.
fn failure(node: NodeId, error: ClientError) -> Reply {
    let why = Unreachable::of(&error);
    match health::Outcome::from(error) {
        health::Outcome::Refused(_) => Reply::Refused(why.reason),
        // Says nothing about the node.
        health::Outcome::NotMade(_) => {
            log!(Warning, "replication check of node {node}: {why}");
            Reply::TimedOut
        }
        _ => Reply::Failed(why),
    }
}

/// Queries over the kept connection; if that fails, as the server may have restarted, over a new one.
fn query_or_reconnect(
    kept: Option<Connection>,
    extra: Option<ExtraLogin>,
    job: &Job,
    was_terminated: &mut bool,
) -> Result<(Connection, Answer), ClientError> {
    if let Some(mut connection) = kept {
        let closed = extra.and_then(|extra| connection.log_in_beside(extra, job).err());
        match (
            connection.query(job, job.limits.whole.min(MAX_SILENCE)),
            closed.filter(ClientError::is_server_closed),
        ) {
            (Ok(answer), None) => return Ok((connection, answer)),
            (Ok(_), Some(error)) => {
                // Of all shutdowns and crashes, only the smart shutdown leaves connections open.
                *was_terminated = !error.is_server_stopped();
                return Err(error);
            }
            (Err(_), _) => *was_terminated = connection.client.was_terminated(),
        }
    }
    let mut connection = Connection::open(job)?;
    let answer = connection.query(job, job.limits.whole)?;
    Ok((connection, answer))
}

impl Login {
    fn connect(&self, limits: Limits) -> Result<Client, ClientError> {
        Client::connect(&self.target, self.secret.as_ref(), limits)
    }
}

impl Connection {
    fn open(job: &Job) -> Result<Connection, ClientError> {
        let mut client = job.login.connect(job.limits)?;
        Ok(Connection {
            server: query_server(&mut client, job.limits.whole)?,
            queries: if job.keeps_connection {
                RepeatedQueries::of(&mut client, job.limits.whole)?
            } else {
                RepeatedQueries::default()
            },
            client,
            refusals: Refusals::default(),
            branch: None,
            defaults: Default::default(),
            custom_values: Vec::new(),
            origin: None,
            renewed_at: Instant::now(),
            is_standby: false,
            process: None,
            is_pooled: false,
        })
    }

    /// Logs in once more. The new connection replaces this one only if it has another server, since its first queries are expensive.
    fn log_in_beside(&mut self, purpose: ExtraLogin, job: &Job) -> Result<(), ClientError> {
        if purpose == ExtraLogin::ShutdownTest {
            return job.login.connect(SHUTDOWN_TEST_TIME.into()).map(drop);
        }
        let new = Connection::open(job)?;
        if new.server.is_some() && new.server == self.server {
            // These may have been unreadable.
            self.branch = None;
            self.origin = None;
        } else {
            *self = new;
        }
        Ok(())
    }

    /// Runs a query that needs privileges; if it returns nothing, again with the other login.
    fn run_query<T>(
        &mut self,
        job: &Job,
        query: impl Fn(&mut Client) -> Result<Option<T>, ClientError>,
    ) -> Result<Option<T>, ClientError> {
        let as_admin = || query(&mut job.admin.as_ref()?.connect(job.limits).ok()?).ok()?;
        Ok(query(&mut self.client)?.or_else(as_admin))
    }

    /// Looks for the proof of a pooler, which costs a second login. So there must be a sign of one: the login has announced
    /// another process, or the process has changed since the last round.
    fn look_for_pooler(&mut self, job: &Job, answer: &Answer) -> Result<(), ClientError> {
        let limit = job.limits.whole;
        let process = answer.processes.as_ref().map(|all| all.own().to_owned());
        let is_suspect = match std::mem::replace(&mut self.process, process) {
            _ if self.is_pooled || self.process.is_none() => false,
            None => !self.client.has_announced_process(limit)?,
            earlier => earlier != self.process,
        };
        if is_suspect && let Ok(mut second) = job.login.connect(job.limits) {
            self.is_pooled = shares_processes(&mut self.client, &mut second, limit)?;
        }
        Ok(())
    }

    /// Runs the queries of a round. `first_limit` applies to those that each round has.
    fn query(&mut self, job: &Job, first_limit: Duration) -> Result<Answer, ClientError> {
        let mut answer =
            query_node_again(&mut self.client, &mut self.queries, &mut self.refusals, first_limit)?;
        if job.needs_direct_address {
            self.look_for_pooler(job, &answer)?;
        }
        answer.scram_iterations = self.client.scram_iterations();
        self.is_standby = answer.in_recovery;
        answer.server = self.server;
        answer.is_pooler = self.is_pooled;
        if self.defaults.0 != answer.reloaded_at {
            self.defaults = (answer.reloaded_at.clone(), query_defaults(&mut self.client, job.limits.whole)?);
            self.custom_values.clear();
        }
        answer.defaults.clone_from(&self.defaults.1);
        if self.custom_values.len() != job.custom_settings.len() {
            self.custom_values =
                query_custom_values(&mut self.client, &job.custom_settings, job.limits.whole)?;
        }
        answer.custom_values.clone_from(&self.custom_values);
        if job.keeps_quorum && QuorumKeeper::needs_origin(&answer) {
            if self.origin.as_ref().is_none_or(|(read_after, _)| *read_after != answer.reloaded_at) {
                let origin = self.run_query(job, |client| {
                    query_origin(client, QuorumChange::PARAMETER, job.limits.whole)
                })?;
                self.origin = Some((answer.reloaded_at.clone(), origin));
            }
            answer.standby_names_origin = self.origin.as_ref().and_then(|(_, origin)| origin.clone());
        }
        let Some(Branch { timeline, .. }) = answer.branch() else { return Ok(answer) };
        if self.branch.as_ref().is_none_or(|known| known.timeline != timeline) {
            let history = self.run_query(job, |client| query_history(client, timeline, job.limits.whole))?;
            self.branch = Some(Branch { timeline, history });
        }
        Ok(Answer { history: self.branch.as_ref().and_then(|branch| branch.history.clone()), ..answer })
    }
}
