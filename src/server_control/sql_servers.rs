//! Observes and changes real servers by SQL.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use super::servers::{ChangeError, Servers};
use super::{LIMIT, ServerControl, constant, value};
use crate::auth::server_login::LoginError;
use crate::cluster::probe::query::query_node_with_history;
use crate::cluster::probe::succession::Change;
use crate::cluster::probe::{Answer, CheckedNode, Reply};
use crate::pgclient::client::{Client, ClientError, Limits};
use crate::pgclient::conninfo::{self, Fence};
use crate::shm::NodeStatus;
use crate::types::NodeId;

/// Limits for an observation. A silent host delays a failover by the first one, and a hung server by the second.
const OBSERVATION_LIMITS: Limits =
    Limits { connect: Duration::from_millis(400), whole: Duration::from_secs(2) };

/// Time for the first Kerberos tickets: each task is a new process, and the library tries one KDC after the other.
const KDC_LIMIT: Duration = Duration::from_secs(20);

const CONNINFO: &str = "SELECT pg_catalog.current_setting('primary_conninfo')";
const SLOT: &str = "SELECT pg_catalog.current_setting('primary_slot_name')";
/// Also ends the pause of a standby before its next attempt to connect (`wal_retrieve_retry_interval`).
pub(super) const RELOAD: &str = "SELECT pg_catalog.pg_reload_conf()";
/// Spares the checks and tasks of pgbalancer.
const END_SESSIONS: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity \
    WHERE backend_type = 'client backend' AND pid <> pg_catalog.pg_backend_pid() \
    AND NOT (application_name = 'pgbalancer failover' AND usename = current_user)";

/// The servers, with the connections that have answered.
pub(super) struct SqlServers<'a> {
    control: &'a ServerControl,
    clients: Mutex<BTreeMap<NodeId, Client>>,
    started: Instant,
}

impl<'a> SqlServers<'a> {
    pub(super) fn new(control: &'a ServerControl) -> SqlServers<'a> {
        SqlServers { control, clients: Mutex::default(), started: Instant::now() }
    }

    fn connect(&self, node: NodeId) -> Result<Client, ClientError> {
        loop {
            let result = self.control.connect_within(node, OBSERVATION_LIMITS);
            if let Err(ClientError::Login(error @ LoginError::Kerberos(_))) = &result {
                if *error == LoginError::ticket_timeout() && self.started.elapsed() < KDC_LIMIT {
                    continue;
                }
                self.control.say(&format!("node {node}: {error}"));
            }
            return result;
        }
    }

    fn query(&self, node: NodeId) -> Result<Answer, ClientError> {
        let kept = self.clients.lock().ok().and_then(|mut clients| clients.remove(&node));
        let is_kept = kept.is_some();
        let mut client = kept.map_or_else(|| self.connect(node), Ok)?;
        let answer = match query_node_with_history(&mut client, OBSERVATION_LIMITS.whole) {
            // The server may have restarted.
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
            let reply = match result {
                Ok(answer) => Reply::Answered(answer),
                Err(error) if has_stopped(&error) => Reply::Failed(error.to_string()),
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
    fn change(&self, node: NodeId, change: Change) -> Result<(), Failure> {
        let client = &mut self.try_connect(node)?;
        match change {
            Change::Promote => drop(value(client, "SELECT pg_catalog.pg_promote(false)")?),
            Change::StopReceiver => rewrite_conninfo(client, Some(Fence::Receiver), str::to_owned)?,
            Change::Release => rewrite_conninfo(client, None, str::to_owned)?,
            Change::StopWrites => {
                rewrite_conninfo(client, Some(Fence::Writes), str::to_owned)?;
                value(client, END_SESSIONS)?;
            }
            Change::Follow(primary) => {
                let (host, port) = self.backend(primary)?.replication_address();
                self.prepare_slot(client, primary)?;
                // With several hosts, the standby finds the primary by itself.
                let point = |old: &str| conninfo::with_address(old, host, port);
                rewrite_conninfo(client, None, |old| point(old).unwrap_or_else(|| old.to_owned()))?;
            }
            Change::Rejoin(primary) => self.rejoin(client, node, primary)?,
        }
        Ok(())
    }

    /// Lets the old primary follow the new one after its next start. Without a connection string of its own, it
    /// gets that of the new one.
    pub(super) fn point_old_primary(
        &self,
        old_primary: &mut Client,
        old: NodeId,
        new: NodeId,
        fence: Option<Fence>,
    ) -> Result<(), Failure> {
        let (backend, target) = (self.backend(old)?, self.backend(new)?);
        let (host, port) = target.replication_address();
        let conninfo = match Fence::split(&value(old_primary, CONNINFO)?).1 {
            "" => {
                let other = value(&mut self.try_connect(new)?, CONNINFO)?;
                conninfo::of_other_standby(Fence::split(&other).1, &backend.application_name, host, port)
            }
            own => Some(conninfo::with_address(own, host, port).unwrap_or_else(|| own.to_owned())),
        };
        let conninfo = conninfo.ok_or_else(|| format!("set primary_conninfo on node {old}"))?;
        self.prepare_slot(old_primary, new)?;
        Ok(rewrite_conninfo(old_primary, fence, |_| conninfo)?)
    }

    /// Drops the slots that the nodes had on an earlier primary. They would keep its WAL forever.
    pub(super) fn drop_old_slots(&self, standbys: &[NodeId], primary: NodeId) {
        let all: Vec<NodeId> = standbys.iter().copied().chain([primary]).collect();
        let names = self.on_each(&all, |node| value(&mut self.try_connect(node)?, SLOT));
        let names = names.into_iter().filter_map(|(_, name): (_, Result<_, ClientError>)| name.ok());
        let names: Vec<String> = names.filter(|name| !name.is_empty()).map(|name| constant(&name)).collect();
        if names.is_empty() {
            return;
        }
        let drop = format!(
            "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE pg_catalog.pg_is_in_recovery() AND slot_type = 'physical' AND NOT active AND slot_name IN ({})",
            names.join(", ")
        );
        for (node, dropped) in self.on_each(standbys, |node| self.try_connect(node)?.rows(&drop, LIMIT)) {
            if let Err(error) = dropped {
                self.say(&format!("old replication slots on node {node}: {error}"));
            }
        }
    }

    /// Creates the replication slot that a standby uses on the new primary. It keeps no WAL until it is used.
    fn prepare_slot(&self, client: &mut Client, primary: NodeId) -> Result<(), Failure> {
        let slot = value(client, SLOT)?;
        if slot.is_empty() {
            return Ok(());
        }
        let name = constant(&slot);
        let create = format!(
            "SELECT pg_catalog.pg_create_physical_replication_slot({name}) \
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = {name})"
        );
        let created = self.connect(primary)?.rows(&create, LIMIT);
        Ok(created.map(drop).map_err(|error| format!("replication slot \"{slot}\": {error}"))?)
    }
}

/// Sets the fence of a server and its connection string, and reloads its configuration.
/// The fence is noted last, so that an interrupted change is repeated.
fn rewrite_conninfo(
    client: &mut Client,
    fence: Option<Fence>,
    rewrite: impl FnOnce(&str) -> String,
) -> Result<(), ClientError> {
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

/// True if no server accepts connections.
fn has_stopped(error: &ClientError) -> bool {
    let ClientError::Connect { source, .. } = error else { return false };
    matches!(source.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound)
}
