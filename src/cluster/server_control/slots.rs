//! Changes replication slots by SQL. `cluster::slots` makes the decisions.

use super::sql_servers::RELOAD;
use super::{ServerControl, constant, value};
use crate::slots::{self, SlotChange, Slots};
use auth::pgclient::client::{Client, ClientError};
use base::types::NodeId;

/// SQLSTATEs of a slot that another process has just created, or has just begun to use.
const RACES: [&str; 2] = ["42710", "55006"];

/// Makes a change. A slot is advanced or dropped only if the server still has the role for which that was planned.
///
/// # Errors
/// The connection fails, or the server refuses.
pub fn change_slot(client: &mut Client, change: &SlotChange, in_recovery: bool) -> Result<(), ClientError> {
    let row =
        |name: &str| format!("FROM pg_catalog.pg_replication_slots WHERE slot_name = {}", constant(name));
    let call = |function: &str, name: &str, condition: &str| {
        let row = row(name);
        format!(
            "SELECT pg_catalog.{function} {row} AND pg_catalog.pg_is_in_recovery() = {in_recovery} AND {condition}"
        )
    };
    let remove = "pg_drop_replication_slot(slot_name)";
    let is_idle = "slot_type = 'physical' AND NOT active";
    let statements = match change {
        SlotChange::Create(name) => vec![format!(
            "SELECT pg_catalog.pg_create_physical_replication_slot({}, true) WHERE NOT EXISTS (SELECT {})",
            constant(name),
            row(name)
        )],
        SlotChange::Advance(name, lsn) => {
            let lsn = format!("'{:X}/{:X}'", lsn >> 32, lsn & 0xFFFF_FFFF);
            let advance = format!("pg_replication_slot_advance(slot_name, {lsn})");
            vec![call(&advance, name, &format!("{is_idle} AND restart_lsn < {lsn}"))]
        }
        SlotChange::Drop(name) => vec![call(remove, name, is_idle)],
        SlotChange::DropLogical(name) => vec![
            call("pg_terminate_backend(active_pid), pg_catalog.pg_sleep(0.1)", name, "active"),
            call(remove, name, "slot_type = 'logical'"),
        ],
        SlotChange::Await(names) => vec![
            format!("ALTER SYSTEM SET synchronized_standby_slots = {}", constant(&names.join(", "))),
            RELOAD.to_owned(),
        ],
    };
    match statements.iter().try_for_each(|statement| value(client, statement).map(drop)) {
        Err(ClientError::Server { code, .. })
            if RACES.contains(&code.as_str()) && !matches!(change, SlotChange::DropLogical(_)) =>
        {
            Ok(())
        }
        result => result,
    }
}

pub(super) fn read_slots(client: &mut Client) -> Result<Slots, ClientError> {
    Slots::parse(&value(client, slots::QUERY)?).ok_or(ClientError::Answer("pg_replication_slots"))
}

impl ServerControl {
    /// Creates the slot of a standby on its next source, unless that has a valid one or the name is empty.
    pub(super) fn prepare_slot(&self, name: &str, source: NodeId) -> Result<(), String> {
        if name.is_empty() {
            return Ok(());
        }
        let client = &mut self.connect(source)?;
        let mut create = || {
            if read_slots(client)?.get(name).is_some_and(|slot| slot.is_invalid) {
                change_slot(client, &SlotChange::Drop(name.to_owned()), false)?;
            }
            change_slot(client, &SlotChange::Create(name.to_owned()), false)
        };
        create().map_err(|error| format!("replication slot \"{name}\": {error}"))
    }

    /// Drops the slots that the nodes had on an earlier primary. Without the upkeep they would keep its WAL forever.
    pub(super) fn drop_old_slots(&self, standbys: &[NodeId], primary: NodeId) {
        let all: Vec<NodeId> = standbys.iter().copied().chain([primary]).collect();
        let slots = self.on_each(&all, |node| read_slots(&mut self.try_connect(node)?));
        let names = slots.into_iter().filter_map(|(_, slots)| Some(slots.ok()?.own_name));
        let changes: Vec<SlotChange> = names.filter(|name| !name.is_empty()).map(SlotChange::Drop).collect();
        let drop_all =
            |node| changes.iter().try_for_each(|it| change_slot(&mut self.try_connect(node)?, it, true));
        for (node, dropped) in self.on_each(standbys, drop_all) {
            if let Err(error) = dropped {
                self.say(&format!("old replication slots on node {node}: {error}"));
            }
        }
    }
}
