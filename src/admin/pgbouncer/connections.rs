//! Client and server connections: `SHOW CLIENTS`, `SHOW SERVERS` and `SHOW SOCKETS`.

use std::collections::{BTreeMap, HashMap};

use super::super::Context;
use super::super::processes::{sessions_of, workers};
use super::table::{NULL, Row, row};
use crate::SessionId;
use base::sys::clock;
use base::types::NodeId;
use state::shm::{PoolRow, SessionRow, SessionStatus};

/// Worker and slot of a session.
type SessionSlot = (usize, u32);

/// A client.
pub(super) struct Client {
    pub(super) id: SessionId,
    pub(super) slot: SessionSlot,
    pub(super) row: SessionRow,
    /// Time for which its statement has waited for a server, in microseconds.
    pub(super) wait_micros: Option<u64>,
}

/// A server connection.
pub(super) struct ListedConnection {
    pub(super) node: NodeId,
    pub(super) row: PoolRow,
    /// The session that uses it.
    pub(super) session: Option<SessionSlot>,
    /// Distinguishes it from all other connections.
    place: u64,
}

impl Client {
    /// True if the client has logged in.
    pub(super) fn is_authenticated(&self) -> bool {
        self.row.status != SessionStatus::Connecting
    }

    /// Number for `KILL_CLIENT`, which must fit into the column.
    pub(super) fn number(&self) -> u64 {
        client_number(self.id.number)
    }
}

/// Returns the number of a session in the range of int4.
fn client_number(session: u64) -> u64 {
    session & u64::from(i32::MAX.unsigned_abs())
}

/// Returns all clients.
pub(super) fn clients(context: &Context<'_>) -> impl Iterator<Item = Client> {
    let segment = context.segment;
    let now = clock::unix_millis();
    workers(segment).flat_map(move |(worker, process)| {
        sessions_of(segment, worker).map(move |(place, row)| {
            let since = row.status.is_waiting().then(|| segment.sessions.wait(worker, place as usize));
            Client {
                id: SessionId { pid: process.pid, place, number: row.number },
                slot: (worker, place),
                row,
                wait_micros: since.map(|wait| now.saturating_sub(wait.since_millis) * 1000),
            }
        })
    })
}

/// Finds the session with this number in `SHOW CLIENTS`.
pub(crate) fn find_client(context: &Context<'_>, number: u64) -> Option<SessionId> {
    clients(context).find(|client| client.number() == number).map(|client| client.id)
}

/// True if there are server connections to this database.
pub fn has_servers(context: &Context<'_>, database: &str) -> bool {
    servers(context)
        .iter()
        .any(|server| server.row.database.as_str() == database && !server.row.is_replication)
}

/// Returns all open server connections.
pub(super) fn servers(context: &Context<'_>) -> Vec<ListedConnection> {
    let segment = context.segment;
    let nodes: Vec<NodeId> = context.config.backends().iter().map(|backend| backend.id).collect();
    let mut servers = Vec::new();
    for (worker, _) in workers(segment) {
        for node in &nodes {
            for pool in 0..segment.connections.used(worker, *node) {
                let row = segment.connections.get_with_current_session(worker, pool, *node);
                if row.backend_pid != 0 {
                    let session = row.session_plus_1.checked_sub(1).map(|slot| (worker, slot));
                    let place = (worker as u64) << 40 | (*node as u64) << 32 | pool as u64;
                    servers.push(ListedConnection { node: *node, row, session, place });
                }
            }
        }
    }
    servers
}

/// Rows of `SHOW CLIENTS`.
pub(super) fn client_rows(context: &Context<'_>) -> Vec<Row> {
    let links = links(&servers(context));
    clients(context).filter(Client::is_authenticated).map(|one| client_row(context, &one, &links)).collect()
}

/// Counts the rows of `SHOW CLIENTS` by their database, user, application and state.
pub fn client_counts(context: &Context<'_>) -> BTreeMap<[String; 4], u64> {
    let links = links(&servers(context));
    let mut counts: HashMap<_, u64> = HashMap::new();
    for client in clients(context).filter(Client::is_authenticated) {
        let row = &client.row;
        *counts
            .entry((row.database, row.user, row.application, client_state(&client, &links)))
            .or_default() += 1;
    }
    let counts = counts.into_iter().map(|((database, user, application, state), count)| {
        ([database.as_str(), user.as_str(), application.as_str(), state].map(str::to_owned), count)
    });
    counts.collect()
}

/// Rows of `SHOW SERVERS`.
pub(super) fn server_rows(context: &Context<'_>) -> Vec<Row> {
    let clients = clients_by_slot(clients(context));
    servers(context).iter().map(|server| server_row(context, server, &clients)).collect()
}

/// Rows of `SHOW SOCKETS`; `only_active`: only connections with a running statement.
pub(super) fn socket_rows(context: &Context<'_>, only_active: bool) -> Vec<Row> {
    let servers = servers(context);
    let clients: Vec<Client> = clients(context).collect();
    let links = links(&servers);
    let is_shown = |client: &&Client| !only_active || client.row.status == SessionStatus::ExecuteCommand;
    let mut rows: Vec<Row> =
        clients.iter().filter(is_shown).map(|client| client_row(context, client, &links)).collect();
    let by_slot = clients_by_slot(clients);
    let is_active = |server: &&ListedConnection| {
        let client = server.session.and_then(|slot| by_slot.get(&slot));
        !only_active || client.is_some_and(|client| client.row.status == SessionStatus::ExecuteCommand)
    };
    rows.extend(servers.iter().filter(is_active).map(|server| server_row(context, server, &by_slot)));
    for row in &mut rows {
        let is_client = row.first().is_some_and(|kind| kind.as_deref() == Some("C"));
        if let Some(Some(state)) = row.get_mut(4) {
            *state = format!("{}_{state}", if is_client { "cl" } else { "sv" });
        }
        // Positions in buffers.
        row.extend(std::iter::repeat_n(Some("0".to_owned()), 7));
    }
    rows
}

fn clients_by_slot(clients: impl IntoIterator<Item = Client>) -> HashMap<SessionSlot, Client> {
    clients.into_iter().map(|client| (client.slot, client)).collect()
}

/// Returns the first server connection of each session.
fn links(servers: &[ListedConnection]) -> HashMap<SessionSlot, String> {
    servers.iter().rev().filter_map(|server| Some((server.session?, server_pointer(server)))).collect()
}

/// Returns an identifier in the form of a memory address, different from those of all servers.
fn client_pointer(client: &Client) -> String {
    format!("{:#x}", client.id.number)
}

fn server_pointer(server: &ListedConnection) -> String {
    format!("{:#x}", 1_u64 << 63 | server.place)
}

/// Formats a time with its zone, as pgbouncer does.
fn time_text(unix_seconds: u64) -> Option<String> {
    (unix_seconds > 0).then(|| clock::local_format("%Y-%m-%d %H:%M:%S %Z", unix_seconds))
}

fn client_state(client: &Client, links: &HashMap<SessionSlot, String>) -> &'static str {
    match client.row.status {
        SessionStatus::Connecting => "login",
        _ if client.row.is_abandoned() => "abandoned",
        status if status.is_waiting() => "waiting",
        SessionStatus::Idle if !links.contains_key(&client.slot) => "idle",
        _ => "active",
    }
}

fn client_row(context: &Context<'_>, client: &Client, links: &HashMap<SessionSlot, String>) -> Row {
    let row = &client.row;
    let wait = client.wait_micros.unwrap_or_default();
    let is_local = row.client_port == 0;
    let port = context.config.port.unsigned_abs();
    row![
        "C",
        row.user,
        row.database,
        "none",
        client_state(client, links),
        if is_local { "unix".to_owned() } else { row.client_host.to_string() },
        if is_local { port } else { u64::from(row.client_port) },
        if is_local { "unix" } else { "" },
        port,
        time_text(row.connected_at),
        NULL,
        wait / 1_000_000,
        wait % 1_000_000,
        false,
        client_pointer(client),
        links.get(&client.slot).map_or("", String::as_str),
        0_u64,
        "",
        row.application,
        0_u64,
        client.number(),
    ]
}

fn server_row(
    context: &Context<'_>,
    server: &ListedConnection,
    clients: &HashMap<SessionSlot, Client>,
) -> Row {
    let row = &server.row;
    let client = server.session.and_then(|slot| clients.get(&slot));
    let host = context.config.backend_hostname.get(server.node).as_str();
    let is_local = host.is_empty() || host.starts_with('/');
    row![
        "S",
        row.user,
        row.database,
        "none",
        if server.session.is_some() { "active" } else { "idle" },
        if is_local { "unix" } else { host },
        context.config.backend_port.get(server.node).unsigned_abs(),
        if is_local { "unix" } else { "" },
        0_u64,
        time_text(row.backend_connected_at),
        time_text(row.client_connected_at),
        0_u64,
        0_u64,
        false,
        server_pointer(server),
        client.map_or_else(String::new, client_pointer),
        u64::from(row.backend_pid.unsigned_abs()),
        "",
        client.map_or_else(String::new, |client| client.row.application.to_string()),
        0_u64,
        client_number(server.place),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{NOW, config, context, segment};
    use state::shm::{WaitRow, WorkerRow};

    #[test]
    fn clients_and_servers_refer_to_each_other() {
        let segment = segment(2);
        let config = config("");
        segment.workers.set(1, &WorkerRow { pid: 11, ..WorkerRow::default() });
        let row = SessionRow {
            status: SessionStatus::ExecuteCommand,
            admission: state::shm::Admission::In,
            user: "ann".into(),
            database: "db".into(),
            client_host: "::1".into(),
            client_port: 7,
            connected_at: NOW,
            number: (1 << 31) + 5,
            ..SessionRow::default()
        };
        segment.sessions.set(1, 0, &row);
        segment.sessions.set(1, 1, &SessionRow { number: 6, client_port: 0, ..row });
        let wait = WaitRow { since_millis: clock::unix_millis() - 2500, ..WaitRow::default() };
        segment.sessions.set_wait(1, 1, SessionStatus::Paused, &wait);
        let server = PoolRow { session_plus_1: 1, backend_pid: 99, user: "ann".into(), ..PoolRow::default() };
        segment.connections.set(1, 1, 1, &server);
        let context = context(&segment, &config);
        let clients = client_rows(&context);
        let servers = server_rows(&context);
        let value = |row: &Row, at: usize| row[at].clone().unwrap_or_default();
        assert_eq!((clients.len(), servers.len()), (2, 1));
        assert_eq!(
            (value(&clients[0], 4), value(&clients[0], 5), value(&clients[0], 6)),
            ("active".into(), "::1".into(), "7".into())
        );
        assert_eq!(
            (value(&clients[1], 4), value(&clients[1], 5), value(&clients[1], 11)),
            ("waiting".into(), "unix".into(), "2".into())
        );
        assert_eq!(
            (value(&clients[0], 15), value(&clients[0], 14)),
            (value(&servers[0], 14), value(&servers[0], 15))
        );
        assert_eq!((value(&servers[0], 5), value(&servers[0], 16)), ("unix".into(), "99".into()));
        // The number fits into int4, and identifies the session.
        assert_eq!(value(&clients[0], 20), "5");
        assert_eq!(find_client(&context, 5).map(|id| id.number), Some((1 << 31) + 5));
        assert_eq!(find_client(&context, 7), None);
        let states: Vec<String> = socket_rows(&context, false).iter().map(|row| value(row, 4)).collect();
        assert_eq!(states, ["cl_active", "cl_waiting", "sv_active"]);
        assert_eq!(socket_rows(&context, true).len(), 2);
    }
}
