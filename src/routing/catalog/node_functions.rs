//! The functions and views of PostgreSQL whose answer on a standby would mislead. Pure.
//!
//! A read may use a standby if it gets an answer there that the primary could have given a moment earlier. That holds for a
//! function that depends on its arguments, on tables and catalogs, on the settings or on the time. It does not hold for the
//! running transactions, the server process and the state of the server, which the WAL does not carry.
//!
//! `inet_server_addr()`, `version()` and `current_setting()` differ between nodes, too. They stay balanced, because they say
//! plainly that they describe the server that answers, and clients use them to find that out.
//!
//! Volatile functions in a statement or a view run on the primary anyway. All others that stay balanced have been reviewed, and
//! are listed in `tests/data/balanced-functions.txt`. A test fails if a version of PostgreSQL has further ones.

use super::known_functions::is_in;
use sql::Name;

/// They fail on a standby, although they are not volatile.
const FAILING: &str = "txid_current pg_current_xact_id pg_walfile_name pg_walfile_name_offset";

/// A snapshot of a standby lists no open transactions, so a client that follows changes would take them for committed, and never
/// ask for their rows. The query for these rows needs the primary, too: a standby may lack commits that the snapshot has seen.
const OF_TRANSACTIONS: &str = "pg_current_snapshot txid_current_snapshot pg_export_snapshot pg_current_xact_id_if_assigned \
    txid_current_if_assigned pg_visible_in_snapshot txid_visible_in_snapshot pg_snapshot_xmin pg_snapshot_xmax pg_snapshot_xip \
    txid_snapshot_xmin txid_snapshot_xmax txid_snapshot_xip";

/// The state of a session is in its server process on the primary.
const OF_SESSION: &str = "pg_backend_pid pg_cursor pg_is_other_temp_schema pg_listening_channels pg_my_temp_schema \
    pg_prepared_statement";

/// They show the memory or the files of one server, like all functions that begin with `pg_stat_`. `pg_replication_origin_oid`
/// fails during recovery, and a new large object does not count as a write that a read must see.
const OF_SERVER: &str = "pg_available_extensions pg_available_extension_versions pg_backup_start_time pg_conf_load_time pg_config \
    pg_extension_update_paths pg_get_replication_slots pg_numa_available pg_postmaster_start_time pg_show_all_settings \
    pg_tablespace_databases pg_tablespace_location pg_replication_origin_oid has_largeobject_privilege";

/// The beginnings of the names of the system views over such functions.
const VIEW_PREFIXES: &str = "pg_aios pg_available_ pg_backend_ pg_config pg_cursors pg_dsm_ pg_file_ pg_hba_ pg_ident_ pg_locks \
    pg_prepared_ pg_replication_origin_ pg_replication_slots pg_shmem_ pg_stat_ pg_statio_";

/// The beginnings of the volatile functions with `pg_` that only wait, or that are meant to be called on a standby.
const HARMLESS_PREFIXES: &str = "pg_sleep pg_is_ pg_last_";

/// True if the function fails on every standby.
pub(crate) fn fails_on_standby(name: &Name) -> bool {
    may_be_listed(name) && is_in(FAILING, &name.name)
}

/// True if the function reports on its transaction, its session or its server. It writes nothing, whatever its volatility.
pub(crate) fn is_node_specific(name: &Name) -> bool {
    may_be_listed(name)
        && (name.name.starts_with("pg_stat_")
            || [OF_TRANSACTIONS, OF_SESSION, OF_SERVER].iter().any(|list| is_in(list, &name.name)))
}

/// True if a volatile function of PostgreSQL concerns its server, as `pg_xact_status()` and `pg_current_wal_lsn()` do. A
/// `STABLE` function of users can hide such a call.
pub(crate) fn is_administrative(name: &Name) -> bool {
    has_prefix("pg_ txid_", name) && !has_prefix(HARMLESS_PREFIXES, name)
}

/// True if a relation of `pg_catalog` shows the state of its server, and not rows that are replicated.
pub(crate) fn shows_server_state(name: &Name) -> bool {
    has_prefix(VIEW_PREFIXES, name)
}

fn has_prefix(prefixes: &str, name: &Name) -> bool {
    prefixes.split(' ').any(|prefix| name.name.starts_with(prefix))
}

/// False for most names, which saves searching the lists.
fn may_be_listed(name: &Name) -> bool {
    ["pg_", "txid_", "has_"].iter().any(|prefix| name.name.starts_with(prefix))
        && name.schema.as_deref().is_none_or(|schema| schema == "pg_catalog")
}
