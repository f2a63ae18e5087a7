//! What functions without a readable source leave on their connection: those of PostgreSQL and of common extensions.
//!
//! Volatility does not tell: `isn_weak(boolean)` and the setters of hll and orafce are IMMUTABLE.

use super::schema_cache::Oid;
use sql::StateChange;

/// Libraries that leave no state, apart from the functions in `by_name`. Without the version in their file names.
pub(super) const STATELESS_LIBRARIES: &str = "_int amcheck autoinc bloom btree_gin btree_gist citext cube dblink dict_int dict_xsyn \
    earthdistance fuzzystrmatch h3 hll hstore insert_username ip4r isn lo ltree moddatetime orafce pageinspect pg_bigm \
    pg_buffercache pg_cron pg_freespacemap pg_prewarm pg_stat_statements pg_trgm pg_uuidv7 pg_visibility pg_walinspect \
    pgcrypto pgrowlocks pgstattuple pgxml postgis postgis_raster postgis_sfcgal postgis_topology postgres_fdw refint rum \
    seg sslinfo tablefunc tcn timescaledb unaccent uuid vector";

/// Functions with state that DISCARD ALL does not remove. A replication slot may be temporary.
const WITH_PROCESS_STATE: &str = "setseed pg_backup_start pg_start_backup pg_replication_origin_session_setup \
    dblink_connect dblink_connect_u isn_weak hll_set_defaults hll_set_max_sparse hll_set_output_version http_set_curlopt \
    set_user set_user_u set_session_auth pgv_insert hypopg_create_index hypopg_hide_index sepgsql_setcon \
    pg_create_physical_replication_slot pg_create_logical_replication_slot pg_copy_physical_replication_slot \
    pg_copy_logical_replication_slot";

/// OIDs of the functions of PostgreSQL with which [`by_name`] expects state. They are the same in all versions.
pub(super) const STATEFUL_OIDS: [Oid; 24] = [
    1599, 2172, 2880, 2881, 2882, 2883, 2886, 2887, 2888, 2889, 2924, 2930, 3684, 3685, 3689, 3690, 3779,
    3786, 4220, 4221, 4222, 4223, 4224, 6006,
];

/// Prefixes of further functions with state that DISCARD ALL does not remove. Only the process that has launched a job of pg_background can get its result.
const PROCESS_STATE_PREFIXES: [&str; 4] =
    ["pgv_set", "pg_background_launch", "pg_background_submit", "curl_easy_setopt"];

/// Functions of orafce with state that DISCARD ALL does not remove. They have their own list, because the names alone are
/// too common. All state of `dbms_sql` begins with `open_cursor`.
const ORAFCE_WITH_STATE: &str = "seed initialize set_nonbizday unset_nonbizday default_holidays use_easter unuse_easter \
    use_great_friday unuse_great_friday include_start noinclude_start set_nls_sort setsubst enable disable serveroutput \
    put put_line new_line pack_message receive_message register fopen open_cursor";

/// Functions that run SQL from their arguments.
const WITH_DYNAMIC_SQL: &str = "query_to_xml query_to_xml_and_xmlschema ts_stat ts_rewrite crosstab crosstab2 crosstab3 \
    crosstab4 connectby xpath_table st_fromflatgeobuftotable";

/// Volatile functions that only generate a value, whichever transaction calls them.
pub(super) const VALUE_GENERATORS: [&str; 11] = [
    "nextval",
    "random",
    "clock_timestamp",
    "timeofday",
    "gen_random_uuid",
    "gen_random_bytes",
    "uuidv4",
    "uuidv7",
    "uuid_generate_v1mc",
    "uuid_generate_v4",
    "uuid_generate_v7",
];

/// Libraries among `STATELESS_LIBRARIES` that read or write tables by themselves.
const WITH_TABLE_ACCESS: &str =
    "dblink lo orafce pg_cron pgxml postgis_topology postgres_fdw refint tablefunc timescaledb";

/// True if the functions in this file (`pg_proc.probin`) may use tables.
pub(super) fn may_use_tables(file: &str) -> bool {
    !is_known_library(file) || is_in(WITH_TABLE_ACCESS, library_name(file))
}

/// True if pgbalancer knows the library in this file (`pg_proc.probin`).
pub(super) fn is_known_library(file: &str) -> bool {
    is_in(STATELESS_LIBRARIES, library_name(file))
}

/// True if the built-in function with this `pg_proc.prosrc` returns a setting or the role.
pub(super) fn reads_settings(symbol: &str) -> bool {
    symbol.starts_with("show_config_by_name") || is_in("current_user session_user show_all_settings", symbol)
}

/// True for the functions of PostgreSQL that use sequences or large objects, or that send a notification.
pub(super) fn needs_primary(name: &str) -> bool {
    is_in("nextval currval lastval setval pg_sequence_last_value pg_get_sequence_data pg_notify", name)
        || name.starts_with("lo_")
}

/// True for the volatile functions that only wait, or generate a value without a sequence.
pub(super) fn changes_nothing(name: &str) -> bool {
    is_in("pg_sleep pg_sleep_for pg_sleep_until", name)
        || (VALUE_GENERATORS.contains(&name) && !needs_primary(name))
}

/// True for the volatile functions that count neither as a commit nor as a read of data.
///
/// Taking a lock does count: the next read must see what the former holder has written.
pub(super) fn is_unlock(name: &str) -> bool {
    is_in("pg_advisory_unlock pg_advisory_unlock_shared pg_advisory_unlock_all", name)
}

/// Returns the name of a library without its folder and its version.
fn library_name(file: &str) -> &str {
    let file = file.rsplit('/').next().unwrap_or(file);
    file.split(['-', '.']).next().unwrap_or(file)
}

pub(super) fn is_in(list: &str, name: &str) -> bool {
    // A search of the whole text is much faster than splitting it, and rules out most names.
    list.contains(name) && list.split(' ').any(|item| item == name)
}

/// Returns the change by a function of PostgreSQL or of a known extension; `None` if it leaves nothing.
pub(super) fn by_name(name: &str) -> Option<StateChange> {
    match name.strip_suffix("_shared").unwrap_or(name) {
        "pg_advisory_lock" | "pg_try_advisory_lock" => Some(StateChange::Lock),
        "pg_advisory_unlock" | "pg_advisory_unlock_all" => Some(StateChange::Removal),
        "set_limit" => Some(StateChange::Setting("pg_trgm.similarity_threshold".into())),
        _ if is_in(WITH_PROCESS_STATE, name)
            || PROCESS_STATE_PREFIXES.iter().any(|it| name.starts_with(it)) =>
        {
            Some(StateChange::Process)
        }
        _ => is_in(WITH_DYNAMIC_SQL, name).then_some(StateChange::Unknown),
    }
}

/// Returns the change by a function in C. `file`: its library, as in `pg_proc.probin`.
pub(super) fn in_library(name: &str, file: &str, is_immutable: bool) -> Option<StateChange> {
    let library = library_name(file);
    if library == "orafce" && is_in(ORAFCE_WITH_STATE, name) {
        return Some(StateChange::Process);
    }
    // An immutable function can hardly leave anything that the server reports or a reset removes.
    let is_stateless = is_immutable || is_in(STATELESS_LIBRARIES, library);
    by_name(name).or((!is_stateless).then_some(StateChange::Unknown))
}

/// Returns the change by another name for a built-in function (`LANGUAGE internal`). `symbol`: its `pg_proc.prosrc`.
pub(super) fn by_symbol(symbol: &str) -> Option<StateChange> {
    match symbol {
        "set_config_by_name" => Some(StateChange::AnySetting),
        "lastval" | "currval_oid" => Some(StateChange::Unknown),
        _ => by_name(symbol.trim_end_matches("_int4").trim_end_matches("_int8")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_decides_unless_the_function_is_listed() {
        for (name, file, is_immutable, expected) in [
            ("uuid_generate_v4", "$libdir/uuid-ossp", false, None),
            ("st_generatepoints", "$libdir/postgis-3", false, None),
            ("isn_weak", "$libdir/isn", true, Some(StateChange::Process)),
            ("seed", "orafce", true, Some(StateChange::Process)),
            ("open_cursor", "$libdir/orafce", false, Some(StateChange::Process)),
            ("seed", "own.so", true, None),
            ("seed", "own.so", false, Some(StateChange::Unknown)),
        ] {
            assert_eq!(in_library(name, file, is_immutable), expected, "{name} in {file}");
        }
    }
}
