//! Reports of the admin console in the format of pgbouncer 1.26: same columns, types and units.
//!
//! Add no column: pgbouncer_fdw reads the reports through dblink, which fails unless the number of columns is as expected.
//!
//! pgbalancer has no counterpart to some values; they are 0, empty or NULL, as doc/pgbouncer-console.md lists.

mod connections;
mod merge;
mod pools;
mod settings;
mod stats;
mod table;
mod usage;

pub(crate) use connections::find_client;
pub use connections::{client_counts, has_servers};
pub use table::{Column, ColumnType, Row};
pub(crate) use usage::limit_scopes;
pub use usage::{PoolUsage, PoolUsageReport, pool_usage};

use super::{AccessLevel, Context, is_paused};
use connections::{client_rows, server_rows, socket_rows};
use table::{int, int8, numeric, row, text};

/// Name of the console's database, and of the user that owns its pool.
pub const CONSOLE: &str = "pgbouncer";

/// Version of pgbouncer that the reports correspond to.
pub const VERSION: &str = "1.26.1";

/// A report of `SHOW`.
#[derive(Debug)]
pub struct Report {
    /// Name after `SHOW`, in lower case.
    pub name: &'static str,
    /// Level that the report requires.
    pub access: AccessLevel,
    pub columns: &'static [Column],
    /// Returns the rows.
    pub rows: fn(&Context<'_>) -> Vec<Row>,
}

/// Columns of `SHOW CLIENTS` and `SHOW SERVERS`; the other columns of `SHOW SOCKETS` follow.
const SOCKET: usize = 21;

const SOCKETS: &[Column] = &[
    text("type"),
    text("user"),
    text("database"),
    text("replication"),
    text("state"),
    text("addr"),
    int("port"),
    text("local_addr"),
    int("local_port"),
    text("connect_time"),
    text("request_time"),
    int("wait"),
    int("wait_us"),
    int("close_needed"),
    text("ptr"),
    text("link"),
    int("remote_pid"),
    text("tls"),
    text("application_name"),
    int("prepared_statements"),
    int("id"),
    int("recv_pos"),
    int("pkt_pos"),
    int("pkt_remain"),
    int("send_pos"),
    int("send_remain"),
    int("pkt_avail"),
    int("send_avail"),
];

const CONNECTIONS: &[Column] = SOCKETS.split_at(SOCKET).0;

/// All reports.
pub static REPORTS: &[Report] = &[
    Report {
        name: "active_sockets",
        access: AccessLevel::Viewer,
        columns: SOCKETS,
        rows: |context| socket_rows(context, true),
    },
    Report { name: "clients", access: AccessLevel::Viewer, columns: CONNECTIONS, rows: client_rows },
    Report {
        name: "config",
        access: AccessLevel::Viewer,
        columns: &[text("key"), text("value"), text("default"), text("changeable")],
        rows: settings::rows,
    },
    Report {
        name: "databases",
        access: AccessLevel::Viewer,
        columns: &[
            text("name"),
            text("host"),
            int("port"),
            text("database"),
            text("force_user"),
            int("pool_size"),
            int("min_pool_size"),
            int("reserve_pool_size"),
            int("server_lifetime"),
            text("pool_mode"),
            text("load_balance_hosts"),
            int("max_connections"),
            int("current_connections"),
            int("max_client_connections"),
            int("current_client_connections"),
            int("paused"),
            int("disabled"),
        ],
        rows: pools::database_rows,
    },
    Report {
        name: "dns_hosts",
        access: AccessLevel::Viewer,
        columns: &[text("hostname"), int8("ttl"), text("addrs")],
        rows: |_| Vec::new(),
    },
    Report {
        name: "dns_zones",
        access: AccessLevel::Viewer,
        columns: &[text("zonename"), int8("serial"), int("count")],
        rows: |_| Vec::new(),
    },
    Report {
        name: "lists",
        access: AccessLevel::Viewer,
        columns: &[text("list"), int("items")],
        rows: pools::list_rows,
    },
    Report {
        name: "mem",
        access: AccessLevel::Viewer,
        columns: &[text("name"), int("size"), int("used"), int("free"), int("memtotal")],
        rows: |_| Vec::new(),
    },
    Report {
        name: "peer_pools",
        access: AccessLevel::Viewer,
        columns: &[
            int("peer_id"),
            int("cl_active_cancel_req"),
            int("cl_waiting_cancel_req"),
            int("sv_active_cancel"),
            int("sv_login"),
        ],
        rows: |_| Vec::new(),
    },
    Report {
        name: "peers",
        access: AccessLevel::Viewer,
        columns: &[int("peer_id"), text("host"), int("port"), int("pool_size")],
        rows: |_| Vec::new(),
    },
    Report {
        name: "pools",
        access: AccessLevel::Viewer,
        columns: &[
            text("database"),
            text("user"),
            int("cl_active"),
            int("cl_waiting"),
            int("cl_active_cancel_req"),
            int("cl_waiting_cancel_req"),
            int("sv_active"),
            int("sv_active_cancel"),
            int("sv_being_canceled"),
            int("sv_idle"),
            int("sv_used"),
            int("sv_tested"),
            int("sv_login"),
            int("maxwait"),
            int("maxwait_us"),
            text("pool_mode"),
            text("load_balance_hosts"),
        ],
        rows: pools::pool_rows,
    },
    Report { name: "servers", access: AccessLevel::Viewer, columns: CONNECTIONS, rows: server_rows },
    Report {
        name: "sockets",
        access: AccessLevel::Viewer,
        columns: SOCKETS,
        rows: |context| socket_rows(context, false),
    },
    Report {
        name: "state",
        access: AccessLevel::Viewer,
        columns: &[text("key"), text("value")],
        rows: state_rows,
    },
    Report { name: "stats", access: AccessLevel::Viewer, columns: stats::STATS, rows: stats::stats_rows },
    Report {
        name: "stats_averages",
        access: AccessLevel::Viewer,
        columns: stats::AVERAGES,
        rows: stats::average_rows,
    },
    Report {
        name: "stats_totals",
        access: AccessLevel::Viewer,
        columns: stats::TOTALS,
        rows: stats::total_rows,
    },
    Report {
        name: "totals",
        access: AccessLevel::Viewer,
        columns: &[text("name"), numeric("value")],
        rows: stats::sum_rows,
    },
    Report {
        name: "users",
        access: AccessLevel::Viewer,
        columns: &[
            text("name"),
            text("pool_size"),
            text("reserve_pool_size"),
            text("pool_mode"),
            int("max_user_connections"),
            int("current_connections"),
            int("max_user_client_connections"),
            int("current_client_connections"),
        ],
        rows: pools::user_rows,
    },
    Report {
        name: "version",
        access: AccessLevel::Viewer,
        columns: &[text("version")],
        rows: |_| vec![row![version()]],
    },
];

/// Returns the answer to `SHOW VERSION`.
///
/// Nothing may follow the number, because pgbouncer_fdw converts all the text after the second dot to an integer.
pub fn version() -> String {
    format!("PgBouncer {VERSION}")
}

fn state_rows(context: &Context<'_>) -> Vec<Row> {
    let (active, paused) = if is_paused(context) { ("no", "yes") } else { ("yes", "no") };
    vec![row!["active", active], row!["paused", paused]]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};

    #[test]
    fn rows_have_as_many_values_as_columns() {
        let segment = segment(1);
        let config = config("");
        segment.traffic.counts(0, "ann", "db");
        for report in REPORTS {
            let rows = (report.rows)(&context(&segment, &config));
            assert!(rows.iter().all(|row| row.len() == report.columns.len()), "{}", report.name);
        }
    }
}
