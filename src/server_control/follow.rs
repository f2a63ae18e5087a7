//! Lets standbys stream from a new primary: host and port in `primary_conninfo` are replaced.

use std::thread;
use std::time::{Duration, Instant};

use super::{POLL_INTERVAL, ServerControl, TaskError, conninfo, constant, is_in_recovery, value};
use crate::config::Backend;
use crate::pgclient::client::{Client, ClientError};
use crate::types::NodeId;

/// Time in which a standby must stream from the new primary, including its restart.
const LIMIT: Duration = Duration::from_secs(30);

const CONNINFO: &str = "SELECT pg_catalog.current_setting('primary_conninfo')";
const SLOT: &str = "SELECT pg_catalog.current_setting('primary_slot_name')";

impl ServerControl {
    /// Lets the standbys follow a primary, and reports those that do not.
    pub(super) fn follow(&self, nodes: &[NodeId], primary: NodeId) -> Result<(), TaskError> {
        let results = self.on_each(nodes, |node| self.let_follow(node, primary));
        let problem = |(node, result): (NodeId, Result<(), String>)| match result {
            Ok(()) => {
                self.say(&format!("node {node} follows node {primary}"));
                None
            }
            Err(why) => Some(format!("node {node} does not follow node {primary}: {why}")),
        };
        let problems: Vec<String> = results.into_iter().filter_map(problem).collect();
        self.drop_old_slots(nodes, primary);
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ").into()) }
    }

    /// Repeats the attempt, because the server may be restarting.
    fn let_follow(&self, node: NodeId, primary: NodeId) -> Result<(), String> {
        let until = Instant::now() + LIMIT;
        loop {
            let Err(why) = self.try_follow(node, primary, until) else { return Ok(()) };
            if Instant::now() >= until {
                return Err(why);
            }
            thread::sleep(5 * POLL_INTERVAL);
        }
    }

    fn try_follow(&self, node: NodeId, primary: NodeId, until: Instant) -> Result<(), String> {
        let text = |error: ClientError| error.to_string();
        let target = self.backend(primary)?;
        let mut client = self.try_connect(node).map_err(|error| format!("{error}; start its server"))?;
        if !is_in_recovery(&mut client).map_err(text)? {
            return Err("its server is a primary, too; rebuild it".to_owned());
        }
        let old = value(&mut client, CONNINFO).map_err(text)?;
        if let Some(new) = conninfo::with_address(&old, &target.hostname, target.port)
            && new != old
        {
            self.prepare_slot(&mut client, primary)?;
            set_conninfo(&mut client, &new).map_err(text)?;
        }
        wait_streaming(&mut client, Some(target), until)
    }

    /// Lets the old primary follow the new one after its next start. Without a connection string of its own, it
    /// gets that of the standby.
    pub(super) fn point_old_primary(
        &self,
        old_primary: &mut Client,
        old: NodeId,
        standby: &mut Client,
        new: NodeId,
    ) -> Result<(), String> {
        let (backend, target) = (self.backend(old)?, self.backend(new)?);
        let (host, port) = (&target.hostname, target.port);
        let failed = |error: ClientError| format!("primary_conninfo: {error}");
        let own = value(old_primary, CONNINFO).map_err(failed)?;
        let conninfo = match own.is_empty() {
            true => {
                let standby = value(standby, CONNINFO).map_err(failed)?;
                conninfo::of_other_standby(&standby, &backend.application_name, host, port)
            }
            // With several hosts, the server finds the new primary by itself.
            false => Some(conninfo::with_address(&own, host, port).unwrap_or(own)),
        };
        let conninfo = conninfo.ok_or_else(|| format!("set primary_conninfo on node {old}"))?;
        self.prepare_slot(old_primary, new)?;
        set_conninfo(old_primary, &conninfo).map_err(failed)
    }

    /// Drops the slots that the nodes had on an earlier primary. They would keep its WAL forever.
    fn drop_old_slots(&self, standbys: &[NodeId], primary: NodeId) {
        let all: Vec<NodeId> = standbys.iter().copied().chain([primary]).collect();
        let names = self.on_each(&all, |node| value(&mut self.try_connect(node)?, SLOT));
        let names = names.into_iter().filter_map(|(_, name): (_, Result<_, ClientError>)| name.ok());
        let names: Vec<String> = names.filter(|name| !name.is_empty()).map(|name| constant(&name)).collect();
        if names.is_empty() {
            return;
        }
        let drop = format!(
            "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_type = 'physical' AND NOT active AND slot_name IN ({})",
            names.join(", ")
        );
        for (node, dropped) in
            self.on_each(standbys, |node| self.try_connect(node)?.rows(&drop, super::LIMIT))
        {
            if let Err(error) = dropped {
                self.say(&format!("old replication slots on node {node}: {error}"));
            }
        }
    }

    /// Creates the replication slot that a standby uses on the new primary. It keeps no WAL until it is used.
    fn prepare_slot(&self, client: &mut Client, primary: NodeId) -> Result<(), String> {
        let slot = value(client, SLOT).map_err(|error| error.to_string())?;
        if slot.is_empty() {
            return Ok(());
        }
        let name = constant(&slot);
        let create = format!(
            "SELECT pg_catalog.pg_create_physical_replication_slot({name}) \
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = {name})"
        );
        let created = self.connect(primary)?.rows(&create, super::LIMIT);
        created.map(drop).map_err(|error| format!("replication slot \"{slot}\": {error}"))
    }
}

fn set_conninfo(client: &mut Client, conninfo: &str) -> Result<(), ClientError> {
    let sql = format!("ALTER SYSTEM SET primary_conninfo = {}", constant(conninfo));
    client.rows(&sql, super::LIMIT).map(drop)
}

/// Waits until a standby streams, from this node if one is given.
pub(super) fn wait_streaming(
    client: &mut Client,
    from: Option<&Backend>,
    until: Instant,
) -> Result<(), String> {
    let text = |error: ClientError| error.to_string();
    let sender = from.map(|from| format!(" AND sender_port = {}", from.port)).unwrap_or_default();
    let sql = format!(
        "SELECT count(*) > 0 FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'{sender}"
    );
    let mut is_reloaded = false;
    while value(client, &sql).map_err(text)? != "t" {
        if Instant::now() >= until {
            return Err("it does not stream; its log has the reason".to_owned());
        }
        if !std::mem::replace(&mut is_reloaded, true) {
            // Also ends the pause of the standby before its next attempt to connect (wal_retrieve_retry_interval).
            client.rows("SELECT pg_catalog.pg_reload_conf()", super::LIMIT).map_err(text)?;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
