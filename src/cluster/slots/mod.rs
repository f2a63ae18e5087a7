//! Replication slots that follow the primary. Uses no socket or clock; `daemon::checks::slot_upkeep` makes the changes.
//!
//! PostgreSQL does not replicate physical slots, so a promoted standby would keep no WAL for the other servers.
//! Therefore each server has a slot for each other node. The *original* is the one through which the node streams, and
//! only PostgreSQL moves it. All others are *copies*, which [`SlotKeeper`] advances. With node 0 as the primary:
//!
//! | slot | on node 0 | on node 1 | on node 2 |
//! |---|---|---|---|
//! | `node0` | | copy, at the restartpoint of node 1 | copy, at the restartpoint of node 2 |
//! | `node1` | original | | copy, at the position of node 1 |
//! | `node2` | original | copy, at the position of node 2 | |
//!
//! If node 1 is promoted, node 2 finds its slot there with all WAL that it lacks. Node 0 is rewound to the last
//! checkpoint that both have, which is never before the restartpoint of node 1. Its slot stays there until it returns.
//!
//! A copy must not fill a disk if its node never returns, so it is also advanced to stay within
//! [`Slots::copy_limit`].
//!
//! PostgreSQL copies logical slots itself, from version 17 on. Two things remain to do after a promotion. The old
//! primary still has its own logical slots, which stop that synchronisation. And `synchronized_standby_slots` of the new
//! primary names slots that are missing or inactive, which stops all consumers of failover slots.

mod memory;
mod receivers;
#[cfg(test)]
mod tests;
mod work;

use serde::Deserialize;

use super::probe::CheckedNode;
use auth::pgclient::conninfo;
use state::config::Backend;
use state::position::Lsn;

pub use memory::{LeftCopies, SlotMemory};
pub use receivers::{LeftSlot, Receivers};
pub use work::{SlotChange, SlotKeeper, SlotWork};

/// Returns [`Slots`] in JSON, for any login. `to_jsonb` hides that the columns depend on the version.
pub const QUERY: &str = "SELECT pg_catalog.json_build_object(\
    'own_name', pg_catalog.current_setting('primary_slot_name'), \
    'awaited', coalesce(pg_catalog.current_setting('synchronized_standby_slots', true), ''), \
    'synchronises', pg_catalog.current_setting('sync_replication_slots', true) IS NOT DISTINCT FROM 'on', \
    'capacity', pg_catalog.current_setting('max_replication_slots')::pg_catalog.int4, \
    'file_size', pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_segment_size')), \
    'max_wal_size', pg_catalog.pg_size_bytes(pg_catalog.current_setting('max_wal_size')), \
    'keep_size', pg_catalog.pg_size_bytes(nullif(pg_catalog.current_setting('max_slot_wal_keep_size'), '-1')), \
    'redo', (SELECT redo_lsn - '0/0' FROM pg_catalog.pg_control_checkpoint()), \
    'list', ARRAY(SELECT pg_catalog.json_build_object('name', slot_name, 'database', datoid::pg_catalog.int8, \
        'plugin', plugin, 'is_active', active, 'is_temporary', temporary, \
        'is_invalid', wal_status IS NOT DISTINCT FROM 'lost' OR j ->> 'invalidation_reason' IS NOT NULL \
            OR pg_catalog.strpos(pg_catalog.current_setting('output_plugin_libraries', true), plugin::pg_catalog.text) \
            IS NOT DISTINCT FROM 0, \
        'has_xmin', coalesce(xmin, catalog_xmin) IS NOT NULL, \
        'is_failover', j @> '{\"failover\": true}', 'is_synced', j @> '{\"synced\": true}', \
        'restart', restart_lsn - '0/0', 'confirmed', confirmed_flush_lsn - '0/0') \
        FROM pg_catalog.pg_replication_slots s, pg_catalog.to_jsonb(s) j ORDER BY slot_name))";

/// First version of PostgreSQL that can run [`QUERY`].
pub const MIN_VERSION: u32 = 13;

/// The replication slots of a server, and the settings that concern them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Slots {
    /// `primary_slot_name`.
    pub own_name: String,
    /// `synchronized_standby_slots`.
    pub awaited: String,
    /// `sync_replication_slots`.
    pub synchronises: bool,
    /// `max_replication_slots`.
    pub capacity: usize,
    /// `wal_segment_size` in bytes.
    pub file_size: u64,
    /// In bytes.
    pub max_wal_size: u64,
    /// `max_slot_wal_keep_size` in bytes; `None` if there is no limit.
    pub keep_size: Option<u64>,
    /// Start of the last checkpoint or restartpoint. The server keeps all later WAL, also without a slot.
    pub redo: Lsn,
    pub list: Vec<Slot>,
}

/// A row of `pg_replication_slots`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Slot {
    pub name: String,
    /// OID of the database; `None` for a physical slot.
    pub database: Option<u32>,
    pub plugin: Option<String>,
    pub is_active: bool,
    pub is_temporary: bool,
    /// The slot was invalidated, or `output_plugin_libraries` lacks its plugin.
    pub is_invalid: bool,
    /// The slot keeps VACUUM from removing rows, with `hot_standby_feedback` also on the primary.
    pub has_xmin: bool,
    pub is_failover: bool,
    /// The slot was copied from a primary. This stays true after a promotion.
    pub is_synced: bool,
    /// Oldest WAL that it keeps; `None` if it keeps none.
    pub restart: Option<Lsn>,
    /// Position that the consumer of a logical slot has confirmed.
    pub confirmed: Option<Lsn>,
}

impl Slot {
    /// True unless the slot is physical.
    pub(crate) fn is_logical(&self) -> bool {
        self.database.is_some()
    }

    /// True if the slot can be used, also after a restart or promotion.
    pub fn is_usable(&self) -> bool {
        !self.is_invalid && !self.is_temporary && self.restart.is_some()
    }
}

impl Slots {
    /// Parses the result of [`QUERY`].
    pub fn parse(json: &str) -> Option<Slots> {
        serde_json::from_str(json).ok()
    }

    /// Returns the slot with this name.
    pub fn get(&self, name: &str) -> Option<&Slot> {
        self.list.iter().find(|slot| slot.name == name)
    }

    /// Returns the logical slots that outlast their sessions.
    pub fn logical(&self) -> impl Iterator<Item = &Slot> {
        self.list.iter().filter(|slot| slot.is_logical() && !slot.is_temporary)
    }

    /// Returns the names in `synchronized_standby_slots`.
    pub fn awaited_names(&self) -> Vec<String> {
        let names = self.awaited.split(',').map(|name| name.trim().trim_matches('"').to_ascii_lowercase());
        names.filter(|name| !name.is_empty()).collect()
    }

    /// True if the consumer of a logical slot of another server can continue here, and misses no row.
    /// A slot that was created again with the same name begins later, so it is no copy.
    pub fn has_copy_of(&self, original: &Slot) -> bool {
        self.get(&original.name).is_some_and(|copy| {
            copy.is_usable()
                && (copy.database, &copy.plugin) == (original.database, &original.plugin)
                && (copy.is_synced || copy.confirmed <= original.confirmed)
        })
    }

    /// Returns the most bytes of WAL that the copy of a physical slot keeps on this server.
    pub(crate) fn copy_limit(&self) -> u64 {
        self.keep_size.unwrap_or(self.max_wal_size.saturating_mul(4))
    }

    fn is_active(&self, name: &str) -> bool {
        self.get(name).is_some_and(|slot| slot.is_active)
    }
}

impl CheckedNode {
    /// Returns the slots of the server, if they are known.
    pub fn slots(&self) -> Option<&Slots> {
        self.answer()?.slots.as_ref()
    }

    /// Counts the copies of logical slots, and the physical slots, that a promotion of this standby would save.
    pub(crate) fn count_usable_slots(&self) -> (usize, usize) {
        let usable =
            || self.slots().into_iter().flat_map(|slots| &slots.list).filter(|slot| slot.is_usable());
        (usable().filter(|slot| slot.is_synced).count(), usable().filter(|slot| !slot.is_logical()).count())
    }
}

/// Returns the name of the slot for a server that has never been a standby.
pub fn default_name(backend: &Backend) -> String {
    match backend.application_name.as_str() {
        "" => format!("pgbalancer_node{}", backend.id),
        name => conninfo::default_slot_name(name),
    }
}
