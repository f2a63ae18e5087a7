//! Queries a node for its role, WAL position and replication state.

use std::time::Duration;

use super::{Answer, ClockOffset, ConnectionCount, Refusals, Replica, SettingOrigin, StartupWait, Upstream};
use crate::promotion::{Fork, parse_history};
use crate::slots::{self, Slots};
use auth::pgclient::client::{Client, ClientError, Row};
use auth::pgclient::conninfo::Source;
use auth::pgclient::repeated_queries::RepeatedQueries;
use auth::pgclient::same_server::{PROCESSES_SQL, Processes, SERVER_START_SQL};
use auth::pgclient::server_defaults::{self, SeenDefaults};
use base::sys::clock::{self, Monotonic};
use state::position::{INSERT_POSITION_SQL, Lsn, parse_last_record_end, parse_lsn, parse_timeline};
use state::shm::ServerStart;

/// The role, and the time for [`Answer::clock`].
const ROLE: &str = "SELECT pg_catalog.pg_is_in_recovery(), \
    (pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000000)::pg_catalog.int8";
const TIMELINE: &str = "SELECT pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn())";
const REPLAYED: &str = "SELECT pg_catalog.pg_last_wal_replay_lsn(), pg_catalog.pg_last_wal_receive_lsn()";
const REPLICAS: &str = "SELECT application_name, state, sync_state, \
    (pg_catalog.date_part('epoch', replay_lag) * 1000000)::pg_catalog.int8, client_addr, flush_lsn \
    FROM pg_catalog.pg_stat_replication";
/// Without privileges all columns are null. Before [`CONNECTING_VERSION`], the row still shows that the standby is connected.
const RECEIVER: &str = "SELECT status, received_tli, sender_host, sender_port, last_msg_receipt_time FROM pg_catalog.pg_stat_wal_receiver";
const OLD_RECEIVER: &str = "SELECT status, received_tli FROM pg_catalog.pg_stat_wal_receiver";
/// Timeline in the control file of a standby. It may be outdated until the next restartpoint.
const STORED_TIMELINE: &str = "SELECT greatest(c.timeline_id, r.min_recovery_end_timeline) \
    FROM pg_catalog.pg_control_checkpoint() c, pg_catalog.pg_control_recovery() r";
/// Name of the newest WAL file. It tells the timeline of a standby, and unlike the control file is never outdated.
const NEWEST_WAL_FILE: &str =
    "SELECT max(name COLLATE \"C\") FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'";

/// The system identifier, [`Answer::server_time`] and [`Answer::checkpoint_time`].
const CONTROL: &str = "SELECT system_identifier, pg_catalog.floor(pg_catalog.date_part('epoch', pg_catalog.now()))::pg_catalog.int8, \
    CASE WHEN pg_catalog.pg_is_in_recovery() \
    THEN pg_catalog.date_part('epoch', (pg_catalog.pg_control_checkpoint()).checkpoint_time)::pg_catalog.int8 END \
    FROM pg_catalog.pg_control_system()";

/// Settings and processes of a server, as [`SETUP_COLUMNS`] aggregates over `pg_stat_activity`.
/// Privileges are checked first, so that the server logs no errors.
const SETUP: &str = "CASE WHEN pg_catalog.pg_has_role('pg_read_all_settings', 'USAGE') \
        THEN pg_catalog.current_setting('primary_conninfo', true) END, \
    pg_catalog.current_setting('cluster_name'), \
    pg_catalog.current_setting('synchronous_standby_names'), \
    bool_or(backend_type = 'walreceiver'), \
    bool_or(wait_event_type = 'IO' AND wait_event ~* '^(wal|datafile).*(write|sync|extend)'), \
    pg_catalog.has_function_privilege('pg_catalog.pg_ls_waldir()', 'EXECUTE'), \
    pg_catalog.current_setting('synchronous_commit') IN ('off', 'local'), \
    bool_or(backend_type = 'startup' AND coalesce(wait_event, '') !~* '^recovery(wal|retrieve)|^restorecommand')";
/// With the two columns about other instances.
const SETUP_COLUMNS: usize = 10;

/// A condition on a row of `pg_stat_activity`: it is the replication check of another instance.
const IS_OTHER_CHECK: &str = "application_name LIKE 'pgbalancer check %' \
    AND application_name <> pg_catalog.current_setting('application_name') \
    AND coalesce(state_change > pg_catalog.now() - interval '1 min', true)";

/// A condition on a row of `pg_stat_activity`: the startup process waits for a session.
pub(crate) const IS_BLOCKED_SQL: &str = "backend_type = 'startup' \
    AND (wait_event_type = 'Lock' OR wait_event ~ '^(RecoveryConflict|BufferPin|BufferCleanup)')";
/// The end of each `wal_receiver_timeout` that pgbalancer sets. By it, a later process recognizes one that was left behind.
pub(crate) const PING_SUFFIX: &str = "07ms";
const MAY_READ_ORIGINS: &str = "SELECT has_table_privilege('pg_file_settings', 'SELECT') \
    AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')";
const LOCAL_COMMITS: &str = "EXISTS (SELECT FROM pg_catalog.pg_db_role_setting, pg_catalog.unnest(setconfig) setting \
    WHERE setting ~* '^synchronous_commit=(?!on|remote)')";
const MAY_READ_FILES: &str =
    "SELECT pg_catalog.has_function_privilege('pg_catalog.pg_read_file(text)', 'EXECUTE')";

/// Limit and number of client connections, as aggregates like [`SETUP`]. `reserved_connections` exists since version 16.
/// Without `pg_monitor`, the processes of other users have no type.
const CONNECTIONS: &str = "pg_catalog.current_setting('max_connections')::pg_catalog.int8 \
    - pg_catalog.current_setting('superuser_reserved_connections')::pg_catalog.int8 \
    - coalesce(pg_catalog.current_setting('reserved_connections', true), '0')::pg_catalog.int8, \
    count(*) FILTER (WHERE coalesce(backend_type = 'client backend', datid IS NOT NULL AND usesysid IS NOT NULL))";
const CONNECTION_COLUMNS: usize = 2;

/// First version with these names of the WAL functions. Of older servers only the role is read.
const MIN_VERSION: u32 = 10;
/// First version in which pg_stat_wal_receiver has the sender's host and port.
const MIN_SENDER_VERSION: u32 = 11;
/// First version in which that view also has a row while the receiver tries to connect.
const CONNECTING_VERSION: u32 = 19;

/// Runs all queries within `limit`, except that for [`Answer::history`].
///
/// # Errors
/// The connection fails, the time is over, or the server does not tell its role.
pub fn query_node(client: &mut Client, limit: Duration) -> Result<Answer, ClientError> {
    query_node_again(client, &mut RepeatedQueries::default(), &mut Refusals::default(), limit)
}

/// As [`query_node`], for a connection that is queried periodically.
///
/// # Errors
/// The connection fails, the time is over, or the server does not tell its role.
pub fn query_node_again(
    client: &mut Client,
    queries: &mut RepeatedQueries,
    refusals: &mut Refusals,
    limit: Duration,
) -> Result<Answer, ClientError> {
    let asked_at = Monotonic::now();
    let version = client.major_version();
    let mut round = queries.begin(client, limit)?;
    let role = round.rows(ROLE)?;
    let time = column(&role, 1).and_then(|time| time.parse().ok());
    let clock = time.map(|time| ClockOffset::measured(time, asked_at, Monotonic::now()));
    let in_recovery = match single(&role) {
        Some("t") => true,
        Some("f") => false,
        _ => return Err(ClientError::Answer(ROLE)),
    };
    let mut answer = Answer { in_recovery, asked_at, clock, version: Some(version), ..Answer::default() };
    if version < MIN_VERSION {
        return Ok(answer);
    }
    let written = format!(
        "SELECT pg_catalog.pg_current_wal_lsn(), {INSERT_POSITION_SQL}, pg_catalog.pg_current_wal_flush_lsn(), {LOCAL_COMMITS}"
    );
    let tells_sender = version >= MIN_SENDER_VERSION;
    let mut refused = Vec::new();
    let mut allowed_rows =
        |query: &str| none_if_refused(refusals.rows(&mut round, query, &mut refused)).map(Option::flatten);
    if version >= slots::MIN_VERSION {
        answer.slots = allowed_rows(slots::QUERY)?.and_then(|rows| Slots::parse(single(&rows)?));
    }
    let control = allowed_rows(CONTROL)?.unwrap_or_default();
    answer.system_id = single(&control).and_then(|id| id.parse().ok()).map(i64::cast_unsigned);
    answer.server_time = column(&control, 1).and_then(|time| time.parse().ok()).map(clock::from_unix_seconds);
    answer.checkpoint_time =
        column(&control, 2).and_then(|time| time.parse().ok()).map(clock::from_unix_seconds);
    // One statement, because each reading of this view is expensive.
    let processes = format!(
        "SELECT {CONNECTIONS}, {SETUP}, count(DISTINCT application_name) FILTER (WHERE {IS_OTHER_CHECK}), \
         bool_or({IS_OTHER_CHECK} AND usename = session_user), {PROCESSES_SQL}, bool_or({IS_BLOCKED_SQL}), \
         max(wait_event) FILTER (WHERE backend_type = 'startup'), current_setting('recovery_min_apply_delay', true), \
         current_setting('wal_receiver_timeout'), pg_conf_load_time() FROM pg_stat_activity"
    );
    let mut values = allowed_rows(&processes)?.into_iter().flatten().flatten();
    answer.connections = connection_count(&[values.by_ref().take(CONNECTION_COLUMNS).collect()]);
    let setup = [values.by_ref().take(SETUP_COLUMNS).collect()];
    add_setup(&mut answer, &setup);
    add_activity(&mut answer, &[values.collect()]);
    if in_recovery {
        allowed_rows(if tells_sender { RECEIVER } else { OLD_RECEIVER })?
            .inspect(|it| add_receiver(&mut answer, it));
        // After the receiver: if that has stopped, the positions are final.
        let positions = allowed_rows(REPLAYED)?.unwrap_or_default();
        answer.lsn = lsn(&positions);
        answer.received = column(&positions, 1).and_then(parse_lsn);
        if answer.timeline.is_none() {
            answer.stored_timeline = match column(&setup, 5) {
                Some("t") => allowed_rows(NEWEST_WAL_FILE)?.and_then(|rows| parse_timeline(single(&rows)?)),
                _ => allowed_rows(STORED_TIMELINE)?.and_then(|rows| single(&rows)?.parse().ok()),
            };
            answer.timeline =
                answer.stored_timeline.filter(|_| answer.is_receiving.unwrap_or(answer.has_receiver));
            answer.may_have_later_timeline = answer.timeline.is_some() && column(&setup, 5) != Some("t");
        }
        return Ok(Answer { refusals: refused, ..answer });
    }
    let mut rows = |query: &str| allowed_rows(query).map(Option::unwrap_or_default);
    let written = rows(&written)?;
    Ok(Answer {
        lsn: lsn(&written),
        inserted: column(&written, 1).and_then(parse_last_record_end),
        flushed: column(&written, 2).and_then(parse_lsn),
        has_local_commits: column(&written, 3) == Some("t"),
        timeline: single(&rows(TIMELINE)?).and_then(parse_timeline),
        replicas: rows(REPLICAS)?.iter().map(replica).collect(),
        refusals: refused,
        ..answer
    })
}

/// As [`query_node`], with [`Answer::history`], which gets a `limit` of its own.
///
/// # Errors
/// The connection fails, the time is over, or the server does not tell its role.
pub fn query_node_with_history(client: &mut Client, limit: Duration) -> Result<Answer, ClientError> {
    let mut answer = query_node(client, limit)?;
    if let Some(branch) = answer.branch() {
        answer.history = query_history(client, branch.timeline, limit)?;
    }
    Ok(answer)
}

/// Returns the ancestors of a timeline; `None` if the login may not read the file, which needs a superuser.
///
/// # Errors
/// The connection fails, or the time is over.
pub fn query_history(
    client: &mut Client,
    timeline: u32,
    limit: Duration,
) -> Result<Option<Vec<Fork>>, ClientError> {
    if timeline == 1 {
        return Ok(Some(Vec::new()));
    }
    let mut rows = |query: &str| none_if_refused(client.rows(query, limit)).map(Option::unwrap_or_default);
    if single(&rows(MAY_READ_FILES)?) != Some("t") {
        return Ok(None);
    }
    let file = rows(&format!("SELECT pg_catalog.pg_read_file('pg_wal/{timeline:08X}.history')"))?;
    Ok(single(&file).and_then(parse_history))
}

/// Returns what the files of a server set a parameter to; `None` if the login may not see that.
///
/// # Errors
/// The connection fails, or the time is over.
pub fn query_origin(
    client: &mut Client,
    parameter: &'static str,
    limit: Duration,
) -> Result<Option<SettingOrigin>, ClientError> {
    if single(&client.rows(MAY_READ_ORIGINS, limit)?) != Some("t") {
        return Ok(None);
    }
    let query = format!(
        "SELECT sourcefile LIKE '%postgresql.auto.conf', setting FROM pg_file_settings \
         WHERE lower(name) = '{parameter}' ORDER BY seqno"
    );
    Ok(none_if_refused(client.rows(&query, limit))?.map(|rows| {
        let last = |is_altered| {
            rows.chunks(1).rfind(|row| single(row) == Some(is_altered)).and_then(|row| column(row, 1))
        };
        SettingOrigin {
            configured: last("f").unwrap_or_default().to_owned(),
            altered: last("t").map(str::to_owned),
        }
    }))
}

/// Returns [`Answer::server`].
///
/// # Errors
/// The connection fails, or the time is over.
pub fn query_server(client: &mut Client, limit: Duration) -> Result<Option<ServerStart>, ClientError> {
    let rows = none_if_refused(client.rows(&format!("SELECT {SERVER_START_SQL}"), limit))?;
    Ok(rows.and_then(|rows| single(&rows)?.parse().ok()))
}

/// Returns [`Answer::defaults`].
///
/// # Errors
/// The connection fails, or the time is over.
pub fn query_defaults(client: &mut Client, limit: Duration) -> Result<SeenDefaults, ClientError> {
    Ok(none_if_refused(server_defaults::query(client, limit))?.unwrap_or_default())
}

/// Returns [`Answer::custom_values`].
///
/// # Errors
/// The connection fails, or the time is over.
pub fn query_custom_values(
    client: &mut Client,
    names: &[String],
    limit: Duration,
) -> Result<Vec<u64>, ClientError> {
    Ok(none_if_refused(server_defaults::query_custom(client, names, limit))?.unwrap_or_default())
}

fn add_activity(answer: &mut Answer, rows: &[Row]) {
    let text = |at| column(rows, at);
    answer.processes = text(0).map(|list| Processes(list.to_owned()));
    answer.startup_wait = match text(2) {
        _ if text(1) == Some("t") => StartupWait::Session,
        Some("RecoveryPause") => StartupWait::Operator,
        Some("RecoveryRetrieveRetryInterval") => StartupWait::Retry,
        _ => StartupWait::Other,
    };
    answer.is_delayed = answer.in_recovery && text(3).is_some_and(|delay| delay != "0");
    answer.is_pinged = text(4).is_some_and(|timeout| timeout.ends_with(PING_SUFFIX));
    answer.reloaded_at = text(5).unwrap_or_default().to_owned();
}

fn add_setup(answer: &mut Answer, rows: &[Row]) {
    let text = |at| column(rows, at);
    answer.source = text(0).map(|conninfo| Source::parse(conninfo, text(1).unwrap_or_default()));
    answer.synchronous_standby_names = text(2).unwrap_or_default().to_owned();
    answer.has_receiver = text(3) == Some("t");
    answer.waits_for_disk = !answer.in_recovery && text(4) == Some("t");
    answer.commits_locally = text(6) == Some("t");
    answer.is_startup_busy = text(7) == Some("t");
    answer.other_instances = text(8).and_then(|count| count.parse().ok());
    answer.has_other_instance_of_role = text(9) == Some("t");
}

/// Replaces the error of a refused query by `None`.
/// The function may be missing, or the user may lack the privilege.
fn none_if_refused<T>(rows: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match rows {
        Err(error) if error.is_connection_usable() => {
            base::log!(Debug1, "replication check: {error}");
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn single(rows: &[Row]) -> Option<&str> {
    column(rows, 0)
}

fn column(rows: &[Row], at: usize) -> Option<&str> {
    rows.first()?.get(at)?.as_deref()
}

fn connection_count(rows: &[Row]) -> Option<ConnectionCount> {
    let number = |at| column(rows, at)?.parse().ok();
    Some(ConnectionCount { limit: number(0)?, open: number(1)? })
}

fn lsn(rows: &[Row]) -> Option<Lsn> {
    parse_lsn(single(rows)?)
}

/// Adds the WAL receiver of a standby. There is no row if the standby is not connected to any server.
fn add_receiver(answer: &mut Answer, rows: &[Row]) {
    let row = rows.first().map(Vec::as_slice).unwrap_or_default();
    let text = |column: usize| row.get(column).and_then(Option::as_deref);
    answer.is_receiving = match text(0) {
        Some(status) => Some(status == "streaming"),
        None if row.is_empty() => Some(false),
        None => (answer.version < Some(CONNECTING_VERSION)).then_some(true),
    };
    answer.has_receiver |= !row.is_empty();
    if answer.is_receiving == Some(true) {
        answer.timeline = text(1).and_then(|timeline| timeline.parse().ok());
        answer.last_message = text(4).map(str::to_owned);
        answer.upstream = text(2)
            .zip(text(3))
            .and_then(|(host, port)| Some(Upstream { host: host.to_owned(), port: port.parse().ok()? }));
    }
}

fn replica(row: &Row) -> Replica {
    let text = |column: usize| row.get(column).cloned().flatten();
    Replica {
        application_name: text(0).unwrap_or_default(),
        address: text(4).unwrap_or_default(),
        state: text(1).unwrap_or_default(),
        sync_state: text(2).unwrap_or_default(),
        flushed: text(5).as_deref().and_then(parse_lsn),
        lag_micros: text(3)
            .and_then(|micros| micros.parse::<i64>().ok())
            .map(|micros| micros.max(0).unsigned_abs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(values: &[Option<&str>]) -> Row {
        values.iter().map(|value| value.map(str::to_owned)).collect()
    }

    #[test]
    fn pg_stat_replication_rows_are_parsed() {
        let full = replica(&row(&[Some("server1"), Some("streaming"), Some("async"), Some("1500")]));
        assert_eq!((full.application_name.as_str(), full.lag_micros), ("server1", Some(1500)));
        let unprivileged = replica(&row(&[Some("server1"), None, None, None]));
        assert_eq!((unprivileged.state.as_str(), unprivileged.lag_micros), ("", None));
        assert_eq!(replica(&row(&[])), Replica::default());
        assert_eq!(replica(&row(&[None, None, None, Some("-3")])).lag_micros, Some(0));
    }

    #[test]
    fn pg_stat_wal_receiver_rows_are_parsed() {
        let parse = |rows: &[Row]| {
            let mut answer = Answer::default();
            add_receiver(&mut answer, rows);
            (answer.is_receiving, answer.timeline, answer.upstream.map(|from| (from.host, from.port)))
        };
        let streaming = |port| row(&[Some("streaming"), Some("3"), Some("db1"), Some(port)]);
        assert_eq!(parse(&[streaming("5432")]), (Some(true), Some(3), Some(("db1".to_owned(), 5432))));
        assert_eq!(parse(&[streaming("x")]), (Some(true), Some(3), None));
        assert_eq!(parse(&[row(&[Some("streaming"), Some("3")])]), (Some(true), Some(3), None), "version 10");
        assert_eq!(parse(&[row(&[None, None, None, None])]), (Some(true), None, None), "no privilege");
        assert_eq!(parse(&[row(&[Some("waiting"), Some("3")])]), (Some(false), None, None));
        assert_eq!(parse(&[]), (Some(false), None, None));
    }

    #[test]
    fn connections_of_others_reduce_the_available_ones() {
        let count = connection_count(&[row(&[Some("97"), Some("12")])]).unwrap();
        assert_eq!([0, 2, 12, 13].map(|own| count.available(own)), [85, 87, 97, 97]);
        assert_eq!(ConnectionCount { limit: 5, open: 9 }.available(1), 0);
        assert_eq!([&[][..], &[row(&[Some("97"), None])]].map(connection_count), [None, None]);
    }

    #[test]
    fn missing_positions_are_none() {
        assert_eq!(lsn(&[]), None);
        assert_eq!(lsn(&[row(&[None])]), None);
        assert_eq!(lsn(&[row(&[Some("0/10")])]), Some(16));
    }
}
