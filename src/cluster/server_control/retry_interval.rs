//! The value of `wal_retrieve_retry_interval` that we set or recommend on the servers.
//!
//! After a restart, a primary is used again only once a standby streams from it (`probe::primary::returned_primary`), and
//! synchronous commits need a standby anyway. By default a standby tries to connect only every 5 s, so a restart of 0.3 s would
//! stop all writes for more than 5 s.
//!
//! The interval is not made as short as possible, because each failed attempt is logged, and runs `restore_command`. If that command
//! takes longer than the interval, the standby never pauses. A failover by SQL counts these pauses in order to recognise refused
//! connections (`primary_liveness`), and it wakes the standbys of a restarted primary anyway (`restart`). So with `failover_by_sql`, a
//! server that has a `restore_command` keeps its interval.

use super::value;
use auth::pgclient::client::{Client, ClientError};
use state::config::{ClusteringMode, Config};

/// The line for the configuration file of a server.
pub const SETTING: &str = "wal_retrieve_retry_interval = '500ms'";

/// PostgreSQL's default in milliseconds, as `postgres -C` prints it.
pub const DEFAULT: &str = "5000";

/// Returns a query that has a row if the server should get [`SETTING`]; `None` if no standby can delay the writes.
/// It also applies to the primary, which can become a standby.
pub fn is_too_long_sql(config: &Config) -> Option<String> {
    let has_standbys =
        config.backend_clustering_mode == ClusteringMode::StreamingReplication && config.backends().len() > 1;
    let exception =
        if config.failover_by_sql { " AND pg_catalog.current_setting('restore_command') = ''" } else { "" };
    has_standbys.then(|| {
        format!(
            "SELECT name FROM pg_catalog.pg_settings \
             WHERE name = 'wal_retrieve_retry_interval' AND setting::pg_catalog.int4 > 1000{exception}"
        )
    })
}

/// Returns the recommendation for the servers that are named in `servers`, as full sentences.
pub fn advise(servers: &str) -> String {
    format!(
        "Set {SETTING} on {servers}, and reload. Otherwise a restart of the primary can stop writes for several seconds, \
         until a standby connects again. See doc/failover.md for the side effects."
    )
}

/// Gives a primary that is about to become a standby the interval of its successor, unless it has a value of its own.
///
/// An operator may have set the interval only on the standbys, and a switchover should not undo that.
pub(super) fn inherit(old: &mut Client, successor: &mut Client) -> Result<(), ClientError> {
    let query = "SELECT setting FROM pg_catalog.pg_settings \
        WHERE name = 'wal_retrieve_retry_interval' AND source <> 'default'";
    if let Ok(milliseconds) = value(successor, query)?.parse::<u32>()
        && value(old, query)?.is_empty()
    {
        value(old, &format!("ALTER SYSTEM SET wal_retrieve_retry_interval = {milliseconds}"))?;
    }
    Ok(())
}
