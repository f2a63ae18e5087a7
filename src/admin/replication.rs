//! Replication between the servers: which server each standby follows, and why it lags.
//!
//! Servers know the state of their replay, which the replication check does not read. It is queried only for
//! this report.

use super::Context;
use auth::pgclient::conninfo::Source;
use base::net::ServerAddress;
use base::report::report;
use base::types::NodeId;
use cluster::probe;
use state::config::Backend;

/// Returns one row with the state of a server's replication.
///
/// Without the role `pg_monitor`, wait event, upstream server and transactions are hidden.
pub const REPLICATION_SQL: &str = "SELECT pg_is_in_recovery(), \
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_lsn() END - '0/0', \
    pg_last_wal_replay_lsn() - '0/0', \
    CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END, \
    current_setting('recovery_min_apply_delay', true), w.pid IS NOT NULL, w.sender_host, w.sender_port, s.wait_event, \
    o.pid, o.seconds, host(inet_server_addr()), current_setting('port'), current_setting('cluster_name'), \
    CASE WHEN pg_has_role('pg_read_all_settings', 'USAGE') THEN current_setting('primary_conninfo', true) END, \
    (SELECT json_agg(ARRAY[application_name, host(client_addr)]) FROM pg_stat_replication) \
    FROM (VALUES (1)) AS one LEFT JOIN pg_stat_wal_receiver w ON true \
    LEFT JOIN (SELECT pid, wait_event FROM pg_stat_activity WHERE backend_type = 'startup') s ON true \
    LEFT JOIN LATERAL (SELECT a.pid, extract(epoch FROM clock_timestamp() - a.xact_start) AS seconds \
    FROM pg_stat_activity a WHERE a.backend_type = 'client backend' AND a.pid <> pg_backend_pid() \
    AND a.xact_start IS NOT NULL ORDER BY a.xact_start LIMIT 1) o ON true";

/// Backlog in bytes that needs no explanation.
const SMALL_BACKLOG: u64 = 1 << 20;

/// Replication as a server reports it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServerReplication {
    pub node: NodeId,
    pub is_standby: bool,
    /// WAL position: on a standby the last one received, otherwise the last one written.
    pub received: Option<u64>,
    pub replayed: Option<u64>,
    pub is_paused: bool,
    /// `recovery_min_apply_delay`, with its unit.
    pub apply_delay: String,
    pub has_receiver: bool,
    /// Host and port of the server that sends the WAL, or that `primary_conninfo` names.
    pub sender: Option<ServerAddress>,
    /// IP address and port of the server itself.
    pub address: Option<ServerAddress>,
    /// Its `application_name` as a standby, as far as the settings tell.
    pub standby_name: String,
    /// `application_name` and IP address of each receiver of its WAL. The address needs `pg_monitor`.
    pub receivers: Vec<(Option<String>, Option<String>)>,
    /// What the replay waits for.
    pub wait_event: String,
    /// Process with the oldest transaction, and the age of that in seconds.
    pub oldest_transaction: Option<(i32, f64)>,
}

impl ServerReplication {
    /// Reads a row of [`REPLICATION_SQL`].
    pub fn from_row(node: NodeId, row: Vec<Option<String>>) -> Option<ServerReplication> {
        let mut values = row.into_iter();
        let mut next = || values.next().flatten();
        let is_standby = next()? == "t";
        let received = next().and_then(number);
        let replayed = next().and_then(number);
        let is_paused = next().as_deref() == Some("t");
        let apply_delay = next().unwrap_or_default();
        let has_receiver = next().as_deref() == Some("t");
        let sender = next().zip(next().and_then(|port| port.parse().ok())).map(ServerAddress::from);
        let wait_event = next().unwrap_or_default();
        let oldest = next().and_then(|pid| pid.parse().ok());
        let oldest_transaction = oldest.zip(next().and_then(|age| age.parse().ok()));
        let address = next().zip(next().and_then(|port| port.parse().ok())).map(ServerAddress::from);
        let cluster_name = next().unwrap_or_default();
        let source = Source::parse(&next().unwrap_or_default(), &cluster_name);
        Some(ServerReplication {
            node,
            is_standby,
            received,
            replayed,
            is_paused,
            apply_delay,
            has_receiver,
            sender: sender.or(source.address),
            address,
            standby_name: source.name,
            receivers: next().and_then(|list| serde_json::from_str(&list).ok()).unwrap_or_default(),
            wait_event,
            oldest_transaction,
        })
    }
}

fn number(text: String) -> Option<u64> {
    text.parse().ok()
}

report! {
    /// Replication of a standby.
    #[derive(Debug, Clone, PartialEq)]
    pub struct ReplicationReport {
        /// Node number.
        node: usize,
        /// Node that sends the WAL; null if unknown.
        upstream: Option<usize>,
        /// WAL in bytes that the standby has not received.
        unreceived_bytes: Option<u64>,
        /// WAL in bytes that it has received but not replayed.
        unreplayed_bytes: Option<u64>,
        /// Cause of the delay: paused, disconnected, conflict (with a statement on the standby), delayed
        /// (`recovery_min_apply_delay`), transfer or replay; null if there is nothing to explain.
        cause: Option<&'static str>,
        /// The cause in words; may be empty.
        explanation: String,
    }
}

/// Why a standby lags.
#[derive(Debug, Clone, PartialEq)]
enum LagCause {
    Paused,
    Disconnected,
    /// Replay waits for a statement on the standby: its process, and the age of its transaction.
    Conflict(Option<(i32, f64)>),
    Delayed(String),
    Transfer(u64),
    Replay(u64),
}

impl LagCause {
    /// Name in the REST API.
    fn name(&self) -> &'static str {
        match self {
            LagCause::Paused => "paused",
            LagCause::Disconnected => "disconnected",
            LagCause::Conflict(_) => "conflict",
            LagCause::Delayed(_) => "delayed",
            LagCause::Transfer(_) => "transfer",
            LagCause::Replay(_) => "replay",
        }
    }

    /// Explanation and remedy for users.
    fn text(&self) -> String {
        let megabytes = |bytes: &u64| format!("{:.1} MB", *bytes as f64 / 1e6);
        match self {
            LagCause::Paused => {
                "Replay is paused on this node. pg_wal_replay_resume() continues it.".to_owned()
            }
            LagCause::Disconnected => {
                "The node receives no WAL: it is not connected to a server that sends it.".to_owned()
            }
            LagCause::Conflict(Some((pid, seconds))) => format!(
                "Replay waits for a statement on this node. The oldest transaction there is that of process {pid}, \
                 open for {seconds:.0} s."
            ),
            LagCause::Conflict(None) => "Replay waits for a statement on this node.".to_owned(),
            LagCause::Delayed(delay) => {
                format!("recovery_min_apply_delay = {delay} delays the replay on purpose.")
            }
            LagCause::Transfer(bytes) => format!(
                "{} of WAL have not arrived: the network or the sending server is too slow.",
                megabytes(bytes)
            ),
            LagCause::Replay(bytes) => format!(
                "{} of WAL have arrived but are not replayed: the node is slower than the writes of the primary.",
                megabytes(bytes)
            ),
        }
    }
}

/// Returns the replication of all standbys that have answered.
pub fn replication(context: &Context<'_>, servers: &[ServerReplication]) -> Vec<ReplicationReport> {
    let backends = context.config.backends();
    let primary = context.segment.nodes.primary();
    let written = servers.iter().find(|server| !server.is_standby && Some(server.node) == primary);
    let written = written.and_then(|server| server.received);
    let standbys = servers.iter().filter(|server| server.is_standby);
    standbys
        .map(|server| {
            // After a restart nothing may have been received yet.
            let received = server.received.max(server.replayed);
            let unreceived =
                written.zip(received).map(|(written, received)| written.saturating_sub(received));
            let unreplayed =
                received.zip(server.replayed).map(|(received, replayed)| received.saturating_sub(replayed));
            let cause = cause(server, unreceived.unwrap_or(0), unreplayed.unwrap_or(0));
            ReplicationReport {
                node: server.node,
                upstream: upstream(server, servers, &backends),
                unreceived_bytes: unreceived,
                unreplayed_bytes: unreplayed,
                cause: cause.as_ref().map(LagCause::name),
                explanation: cause.as_ref().map(LagCause::text).unwrap_or_default(),
            }
        })
        .collect()
}

/// Returns the node from which a standby streams.
///
/// The standby may know its sender under another name than pgbalancer does, and hides it from a role without `pg_monitor`.
/// So several signs are tried, the most reliable one first. A sign counts only if it fits exactly one node.
fn upstream(
    standby: &ServerReplication,
    servers: &[ServerReplication],
    backends: &[Backend],
) -> Option<NodeId> {
    let only = |fits: &dyn Fn(&Backend) -> bool| {
        let mut found = backends.iter().filter(|backend| backend.id != standby.node && fits(backend));
        let first = found.next()?;
        if found.next().is_none() { Some(first.id) } else { None }
    };
    let server = |backend: &Backend| servers.iter().find(|server| server.node == backend.id);
    let by_address = standby.sender.as_ref().and_then(|sender| {
        only(&|it| [it.address(), it.replication_address()].contains(sender))
            .or_else(|| only(&|it| server(it).is_some_and(|it| it.address == standby.sender)))
            .or_else(|| {
                only(&|it| {
                    probe::node_with_address(&sender.host, sender.port, std::slice::from_ref(it)).is_some()
                })
            })
    });
    if by_address.is_some() || !standby.has_receiver {
        return by_address;
    }
    let receivers = |backend: &Backend| server(backend).into_iter().flat_map(|server| &server.receivers);
    let by_name =
        |name: &str| only(&|it| !name.is_empty() && receivers(it).any(|(of, _)| of.as_deref() == Some(name)));
    let by_configured_name = by_name(&backends.iter().find(|it| it.id == standby.node)?.application_name);
    // Standbys may share the remaining signs, and the real sender may be the one that has not answered.
    if by_configured_name.is_some() || servers.len() < backends.len() {
        return by_configured_name;
    }
    let own_address = standby.address.as_ref().map(|address| &address.host);
    only(&|it| own_address.is_some() && receivers(it).any(|(_, from)| from.as_ref() == own_address))
        .or_else(|| by_name(&standby.standby_name))
        .or_else(|| only(&|it| receivers(it).next().is_some()))
}

fn cause(server: &ServerReplication, unreceived: u64, unreplayed: u64) -> Option<LagCause> {
    let waits = |names: &[&str]| names.iter().any(|name| server.wait_event.starts_with(name));
    if server.is_paused {
        return Some(LagCause::Paused);
    }
    if !server.has_receiver {
        return Some(LagCause::Disconnected);
    }
    // The last two are a lock and a page that a statement uses.
    if unreplayed > 0 && waits(&["RecoveryConflict", "relation", "BufferPin"]) {
        return Some(LagCause::Conflict(server.oldest_transaction));
    }
    if unreplayed > 0 && (waits(&["RecoveryApplyDelay"]) || !["", "0"].contains(&server.apply_delay.as_str()))
    {
        return Some(LagCause::Delayed(server.apply_delay.clone()));
    }
    if unreceived.max(unreplayed) < SMALL_BACKLOG {
        return None;
    }
    Some(if unreceived > unreplayed { LagCause::Transfer(unreceived) } else { LagCause::Replay(unreplayed) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};

    fn row(values: &[&str]) -> Vec<Option<String>> {
        values.iter().map(|value| (!value.is_empty()).then(|| (*value).to_owned())).collect()
    }

    fn standby() -> ServerReplication {
        let values = ["t", "900", "900", "f", "0", "t", "one", "5432", "RecoveryWalStream"];
        ServerReplication::from_row(1, row(&values)).unwrap()
    }

    #[test]
    fn rows_of_servers_are_parsed() {
        let read = standby();
        assert_eq!((read.is_standby, read.received, read.replayed), (true, Some(900), Some(900)));
        assert_eq!((read.has_receiver, read.sender), (true, Some(ServerAddress::new("one", 5432))));
        let values = ["t", "", "7", "t", "5min", "f", "", "", "", "12", "3.5"];
        let read = ServerReplication::from_row(1, row(&values)).unwrap();
        assert_eq!((read.received, read.is_paused, read.has_receiver), (None, true, false));
        assert_eq!((read.apply_delay.as_str(), read.oldest_transaction), ("5min", Some((12, 3.5))));
        assert_eq!(ServerReplication::from_row(1, Vec::new()), None);
    }

    #[test]
    fn cause_of_a_delay_is_found() {
        let segment = segment(1);
        let config = config("");
        let context = context(&segment, &config);
        let cause = |server: ServerReplication| {
            let written = Some(900 + 5 * SMALL_BACKLOG);
            let primary = ServerReplication { received: written, ..ServerReplication::default() };
            let reports = replication(&context, &[primary, server]);
            assert_eq!((reports.len(), reports[0].node), (1, 1));
            reports[0].cause
        };
        let current = ServerReplication { received: Some(900 + 5 * SMALL_BACKLOG), ..standby() };
        let waiting = |event: &str| ServerReplication { wait_event: event.to_owned(), ..current.clone() };
        let replayed = current.received;
        assert_eq!(cause(ServerReplication { replayed, ..current.clone() }), None);
        assert_eq!(cause(standby()), Some("transfer"));
        assert_eq!(cause(current.clone()), Some("replay"));
        assert_eq!(cause(waiting("RecoveryConflictSnapshot")), Some("conflict"));
        assert_eq!(cause(waiting("relation")), Some("conflict"));
        assert_eq!(cause(waiting("RecoveryApplyDelay")), Some("delayed"));
        assert_eq!(cause(ServerReplication { is_paused: true, ..standby() }), Some("paused"));
        assert_eq!(cause(ServerReplication { has_receiver: false, ..standby() }), Some("disconnected"));
    }

    #[test]
    fn cascade_is_found_without_the_configured_address() {
        let hosts: Vec<_> = (0..3)
            .map(|id| format!("backend_hostname{id} = '127.0.0.1{id}'\nbackend_port{id} = 5432"))
            .collect();
        let backends = config(&(hosts.join("\n") + "\nbackend_application_name2 = 'last'")).backends();
        let server = |node, receivers| ServerReplication {
            node,
            receivers,
            address: Some(ServerAddress::new(format!("10.0.0.{node}"), 5432)),
            ..standby()
        };
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        for (sender, name, from, expected) in [
            ("127.0.0.11", "", "", Some(1)),
            ("10.0.0.1", "", "", Some(1)),
            ("", "last", "", Some(1)),
            ("alias", "walreceiver", "10.0.0.2", Some(1)),
            ("", "walreceiver", "", None),
        ] {
            let last = ServerReplication {
                sender: text(sender).map(|host| ServerAddress::new(host, 5432)),
                ..server(2, Vec::new())
            };
            let servers = [
                server(0, vec![(text("walreceiver"), None)]),
                server(1, vec![(text(name), text(from))]),
                last,
            ];
            assert_eq!(upstream(&servers[2], &servers, &backends), expected, "{sender} {name}");
        }
    }

    #[test]
    fn upstream_is_found_by_address() {
        let segment = segment(1);
        let config = config("");
        let reports = replication(&context(&segment, &config), &[standby()]);
        assert_eq!((reports[0].upstream, reports[0].unreplayed_bytes), (Some(0), Some(0)));
    }
}
