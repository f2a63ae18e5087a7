//! Queries the servers for their use of the shared buffers, and for the sizes of tables. Blocks, so it runs in a thread.
//!
//! No connection is kept, and no query locks a table of users.

use std::str::FromStr;
use std::thread;
use std::time::Duration;

use crate::service::server_activity::Login;
use auth::pgclient::client::{Client, ClientError, Row, Target};
use routing::route::placement::{Answers, Questions, ServerCounters, TableSize};

/// Time limit for a login, and for each query.
const TIMEOUT: Duration = Duration::from_secs(3);

const COUNTERS_SQL: &str = "SELECT pg_size_bytes(current_setting('shared_buffers')), sum(blks_hit), sum(blks_read) \
    FROM pg_stat_database";

/// Counts the sessions that wait for a page, 50 times within a second. Unlike `blk_read_time`, this needs no `track_io_timing`.
/// The argument of the function is always null, but depends on the row, so that the function runs again each time.
const WAITING_SQL: &str = "SELECT avg((SELECT count(*) FROM pg_stat_get_activity(nullif(n, n)) \
        WHERE backend_type = 'client backend' AND wait_event IN ('DataFileRead', 'AioIoCompletion'))), count(pg_sleep(0.02)) \
    FROM generate_series(1, 50) n WHERE pg_has_role('pg_read_all_stats', 'USAGE')";

/// The sizes as of the last VACUUM or ANALYZE. `pg_relation_size()` would wait for the lock of a migration.
const SIZES_SQL: &str = "SELECT nspname, root.relname, sum(part.relpages) * current_setting('block_size')::int8 \
    FROM pg_class part LEFT JOIN pg_index ON indexrelid = part.oid \
    JOIN pg_class root ON root.oid = coalesce(pg_partition_root(coalesce(indrelid, part.oid)), indrelid, part.oid) \
    JOIN pg_namespace ON pg_namespace.oid = root.relnamespace \
    WHERE part.relpages > 0 AND part.oid >= 16384 AND root.relkind <> 't' GROUP BY 1, 2 ORDER BY 3 DESC LIMIT 20000";

/// Returns the answers of the servers. These are asked at the same time, so that one that hangs does not delay the others.
pub(super) fn ask(logins: &[Login], Questions { needs_waiting_sessions, databases }: Questions) -> Answers {
    let servers = thread::scope(|scope| {
        let start = |login| {
            let query = move || report_failure(login, query_counters(login, needs_waiting_sessions));
            Some((login.node, thread::Builder::new().spawn_scoped(scope, query).ok()?))
        };
        let threads: Vec<_> = logins.iter().filter_map(start).collect();
        threads.into_iter().filter_map(|(node, thread)| Some((node, thread.join().ok()??))).collect()
    });
    let mut answers = Answers { servers, sizes: Vec::new() };
    if let Some(login) = logins.iter().find(|login| answers.servers.contains_key(&login.node)) {
        for database in databases {
            let sizes = report_failure(login, query_sizes(login, &database));
            answers.sizes.push((database, sizes));
        }
    }
    answers
}

fn report_failure<T>(login: &Login, result: Result<T, ClientError>) -> Option<T> {
    let log = |error: &ClientError| {
        base::log!(Debug1, "could not query node {} for the cache placement: {error}", login.node);
    };
    result.inspect_err(log).ok()
}

fn query_counters(login: &Login, needs_waiting_sessions: bool) -> Result<ServerCounters, ClientError> {
    let mut client = Client::connect(&login.target, login.secret.as_ref(), TIMEOUT)?;
    let row = client.rows(COUNTERS_SQL, TIMEOUT)?.concat();
    let counter = |column| field(&row, column).ok_or(ClientError::Answer(COUNTERS_SQL));
    let waiting_sessions =
        if needs_waiting_sessions { field(&client.rows(WAITING_SQL, TIMEOUT)?.concat(), 0) } else { None };
    Ok(ServerCounters { buffer_bytes: counter(0)?, hits: counter(1)?, misses: counter(2)?, waiting_sessions })
}

fn query_sizes(login: &Login, database: &str) -> Result<Vec<TableSize>, ClientError> {
    let target = Target { database: database.to_owned(), ..login.target.clone() };
    let rows = Client::connect(&target, login.secret.as_ref(), TIMEOUT)?.rows(SIZES_SQL, TIMEOUT)?;
    let size =
        |row: &Row| Some(TableSize { schema: field(row, 0)?, name: field(row, 1)?, bytes: field(row, 2)? });
    Ok(rows.iter().filter_map(size).collect())
}

fn field<T: FromStr>(row: &Row, column: usize) -> Option<T> {
    row.get(column)?.as_deref()?.parse().ok()
}
