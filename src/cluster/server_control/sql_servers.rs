//! Queries and changes PostgreSQL servers by SQL on behalf of a failover. The failover sees only the trait `Servers`,
//! so that tests can run it on simulated servers.
//!
//! A *fence* is a prefix in `primary_conninfo` with which pgbalancer stops a standby's WAL receiver, or notes that it
//! has made a former primary read-only. It outlasts restarts of both the server and pgbalancer.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use super::servers::{ChangeError, Servers};
use super::{ServerControl, constant, is_in_recovery, standby, value};
use crate::probe::query::query_node_with_history;
use crate::probe::{Answer, CheckedNode, Reply, Unreachable};
use crate::promotion::Change;
use auth::pgclient::client::{Client, ClientError, Limits};
use auth::pgclient::conninfo::{self, Fence};
use auth::server_login::{KerberosError, LoginError};
use base::net::ServerAddress;
use base::sys::clock;
use base::types::NodeId;
use state::shm::NodeStatus;

/// Time limits for querying the state of a server. A silent host delays a failover by `connect`, and a hung server by `whole`.
const OBSERVATION_LIMITS: Limits =
    Limits { connect: Duration::from_millis(400), whole: Duration::from_secs(2) };

/// Time for the first Kerberos tickets: each task is a new process, and the library tries one KDC after the other.
const KDC_LIMIT: Duration = Duration::from_secs(20);

pub(super) const CONNINFO: &str = "SELECT pg_catalog.current_setting('primary_conninfo')";
const SLOT: &str = "SELECT pg_catalog.current_setting('primary_slot_name')";
/// Reloads the configuration. That also ends the pause of a standby before its next attempt to connect
/// (`wal_retrieve_retry_interval`).
pub(super) const RELOAD: &str = "SELECT pg_catalog.pg_reload_conf()";
/// Ends all client sessions, except those of pgbalancer's own checks and tasks.
const END_SESSIONS: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity \
    WHERE backend_type = 'client backend' AND pid <> pg_catalog.pg_backend_pid() \
    AND NOT (application_name = 'pgbalancer failover' AND usename = current_user)";

/// Access to the real servers. A connection that has answered a query is kept for the next one.
pub(super) struct SqlServers<'a> {
    control: &'a ServerControl,
    clients: Mutex<BTreeMap<NodeId, Client>>,
    started: Instant,
}

impl<'a> SqlServers<'a> {
    pub(super) fn new(control: &'a ServerControl) -> SqlServers<'a> {
        SqlServers { control, clients: Mutex::default(), started: Instant::now() }
    }

    /// Connects with the short limits of an observation. A timeout of Kerberos is retried during the first `KDC_LIMIT`
    /// of the task, because it says nothing about the server.
    fn connect(&self, node: NodeId) -> Result<Client, ClientError> {
        loop {
            let result = self.control.connect_within(node, OBSERVATION_LIMITS);
            if let Err(ClientError::Login(error @ LoginError::Kerberos(cause))) = &result {
                if *cause == KerberosError::Timeout && self.started.elapsed() < KDC_LIMIT {
                    continue;
                }
                self.control.say(&format!("node {node}: {error}"));
            }
            return result;
        }
    }

    /// Queries one server, on the connection of the last query if there is one.
    fn query(&self, node: NodeId) -> Result<Answer, ClientError> {
        let kept = self.clients.lock().ok().and_then(|mut clients| clients.remove(&node));
        let is_kept = kept.is_some();
        let mut client = kept.map_or_else(|| self.connect(node), Ok)?;
        let answer = match query_node_with_history(&mut client, OBSERVATION_LIMITS.whole) {
            // The kept connection is broken, perhaps by a restart of the server, so try a new one.
            Err(error) if is_kept && !error.is_timeout() => return self.query(node),
            result => result?,
        };
        if let Ok(mut clients) = self.clients.lock() {
            clients.insert(node, client);
        }
        Ok(answer)
    }
}

impl Servers for SqlServers<'_> {
    fn observe(&mut self, nodes: &[NodeId]) -> Vec<CheckedNode> {
        let checked = |(node, result): (NodeId, Result<Answer, ClientError>)| {
            // The choice of a new primary depends on these distinctions. `Failed` means that the host says no server is
            // running, `Refused` that a server is running, and `TimedOut` that we know nothing.
            let reply = match result {
                Ok(answer) => Reply::Answered(answer),
                Err(error) if error.is_server_stopped() => Reply::Failed(Unreachable::of(&error)),
                Err(
                    error @ (ClientError::Server { .. } | ClientError::Login(_) | ClientError::Tls { .. }),
                ) => Reply::Refused(error.to_string()),
                Err(_) => Reply::TimedOut,
            };
            let status = if self.control.usable.contains(&node) { NodeStatus::Up } else { NodeStatus::Down };
            Some(CheckedNode { backend: self.control.backend(node).ok()?.clone(), status, reply })
        };
        self.control.on_each(nodes, |node| self.query(node)).into_iter().filter_map(checked).collect()
    }

    fn apply(&mut self, changes: &[(NodeId, Change)]) -> Vec<ChangeError> {
        let nodes: Vec<NodeId> = changes.iter().map(|(node, _)| *node).collect();
        let results = self.control.on_each(&nodes, |node| {
            let mut own = changes.iter().filter(|(id, _)| *id == node);
            own.try_for_each(|(_, change)| self.control.change(node, *change))
        });
        let error = |(node, result): (NodeId, Result<(), Failure>)| {
            result.err().map(|Failure { text, is_refused }| ChangeError { node, text, is_refused })
        };
        results.into_iter().filter_map(error).collect()
    }

    fn restart_time(&self) -> Duration {
        // A lost primary may have two claims to more time: the grace period after a clean shutdown, and the start
        // permit that `pgbalancer rejoin` requests before it starts. No standby is promoted until both are over.
        let ServerControl { segment, grace, .. } = self.control;
        let permitted = segment.nodes.with_start_permit(|permit| permit.time_left(clock::monotonic_micros()));
        grace.as_ref().map_or(permitted, |grace| grace.time_left(segment).max(permitted))
    }

    fn claim_promotion(&mut self) -> bool {
        // Fails if the lost primary has a start permit, and otherwise keeps it from getting one during the promotion.
        self.control
            .segment
            .nodes
            .with_start_permit(|permit| permit.claim_promotion(clock::monotonic_micros()))
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&mut self, time: Duration) {
        thread::sleep(time);
    }

    fn say(&mut self, text: &str) {
        self.control.say(text);
    }
}

/// A [`ChangeError`] without its node.
pub(super) struct Failure {
    pub(super) text: String,
    is_refused: bool,
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure { is_refused: error.is_connection_usable(), text: error.to_string() }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure { text, is_refused: true }
    }
}

impl ServerControl {
    /// Makes one change on a server, without waiting for its effect.
    fn change(&self, node: NodeId, change: Change) -> Result<(), Failure> {
        let client = &mut self.try_connect(node)?;

        // A server that `pgbalancer rejoin` *holds*, that is, keeps as a standby without a source, may be a clone or a
        // restored backup. Only a person on its host may turn it into a node, and the other changes would remove its
        // fence.
        if is_held(client)? {
            if change == Change::Promote || change.repoints() {
                let command = "pgbalancer rejoin -D DATADIR --as-node --accept-loss";
                return Err(format!("rejoin holds this server; first run on its host: {command}").into());
            }
            return Ok(());
        }
        match change {
            // `false`: does not wait. `replace::promote` polls instead, so that it can end queries that block
            // the replay.
            Change::Promote => {
                value(client, "SELECT pg_catalog.pg_promote(false)")?;
            }
            Change::StopReceiver => rewrite_conninfo(client, Some(Fence::Receiver), str::to_owned)?,
            Change::Release => rewrite_conninfo(client, None, str::to_owned)?,
            Change::Ping => standby::ping(client)?,
            Change::Unblock => self.unblock(client, node)?,
            Change::StopWrites => {
                rewrite_conninfo(client, Some(Fence::Writes), str::to_owned)?;
                // `default_transaction_read_only` does not affect transactions that are already open.
                value(client, END_SESSIONS)?;
            }
            // A former primary that waits as a standby has no source yet.
            Change::Follow(primary) if Fence::split(&value(client, CONNINFO)?).1.is_empty() => {
                self.point_old_primary(client, node, primary, None)?;
            }
            Change::Follow(primary) => {
                let ServerAddress { host, port } = self.backend(primary)?.replication_address();
                // The slot comes first: the standby cannot stream if the new source lacks its
                // `primary_slot_name`.
                self.prepare_slot(&value(client, SLOT)?, primary)?;
                // With several hosts, the standby finds the primary by itself.
                let point = |old: &str| conninfo::with_address(old, &host, port);
                rewrite_conninfo(client, None, |old| point(old).unwrap_or_else(|| old.to_owned()))?;
            }
            Change::Rejoin(primary) => self.rejoin(client, node, primary)?,
        }
        Ok(())
    }
}

/// True for a standby that `rejoin` holds, as in [`Answer::is_held`]. `pg_settings` hides the setting from a login that
/// may not read it. The result is then false, which is harmless, because that login cannot change the setting either.
fn is_held(client: &mut Client) -> Result<bool, ClientError> {
    let sql = "SELECT coalesce(max(setting), '') FROM pg_catalog.pg_settings WHERE name = 'primary_conninfo'";
    Ok(Fence::split(&value(client, sql)?).0 == Some(Fence::Held) && is_in_recovery(client)?)
}

/// Sets or removes the fence of a server, lets `rewrite` change the rest of its `primary_conninfo`, and
/// reloads the configuration.
///
/// `default_transaction_read_only` is changed before the fence that records it. If we are interrupted in
/// between, the next check still sees the old fence, and the change is repeated.
pub(super) fn rewrite_conninfo(
    client: &mut Client,
    fence: Option<Fence>,
    rewrite: impl FnOnce(&str) -> String,
) -> Result<(), ClientError> {
    standby::end_ping(client)?;
    let old = value(client, CONNINFO)?;
    let (old_fence, original) = Fence::split(&old);
    let new = format!("{}{}", fence.map_or("", Fence::prefix), rewrite(original));
    if fence == Some(Fence::Writes) {
        value(client, "ALTER SYSTEM SET default_transaction_read_only = on")?;
    } else if old_fence == Some(Fence::Writes) {
        value(client, "ALTER SYSTEM RESET default_transaction_read_only")?;
    }
    if new != old {
        value(client, &format!("ALTER SYSTEM SET primary_conninfo = {}", constant(&new)))?;
    }
    value(client, RELOAD).map(drop)
}
