//! Finds the standbys of a primary, also those behind other standbys.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::address::{Address, DEFAULT_PORT};
use super::login::Login;
use super::names;
use auth::pgclient::auth_query::{DIRECT_QUERY, RECOMMENDED_QUERY, query_secret};
use auth::pgclient::client::{Client, ClientError, Row};
use auth::pgclient::same_server::{POOLER, is_same_server, shares_processes};
use base::sys::host::is_own_address;
use base::tls::HostNames;
use base::types::NodeId;
use cluster::promotion::LastingRecords;
use state::config::{BackendSslmode, Config};
use state::position::parse_timeline;

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Directories of the sockets in common installations.
pub(super) const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// Number of ports after a server's port that are tried for other servers on its host.
const NEIGHBOURS: u16 = 5;

/// A server of the cluster.
pub(super) struct FoundServer {
    pub(super) address: Address,
    /// Host name for the standbys, if its certificate lacks that of `address`.
    pub(super) replication_host: Option<String>,
    /// The hosts in its certificate; none without TLS.
    pub(super) certified: HostNames,
    /// The strictest mode that works.
    pub(super) sslmode: BackendSslmode,
    /// True if the role of the login is a superuser.
    pub(super) is_superuser: bool,
    /// Its name in `pg_stat_replication` as a standby, if that is known.
    pub(super) application_name: Option<String>,
    /// True if the role has the privileges of `pg_monitor`.
    pub(super) is_monitor: bool,
    /// A query for password hashes that the role may run. Only [`find`] looks for one, on the primary.
    pub(super) auth_query: Option<&'static str>,
    /// The same for all servers of a cluster.
    system_id: String,
    pub(super) in_recovery: bool,
    /// True for a primary whose replacement an earlier start from URLs has recorded.
    is_replaced: bool,
    /// True for a standby with `hot_standby_feedback = off`.
    pub(super) lacks_feedback: bool,
    /// Port on which the server listens, which may differ from the port in the address (containers).
    own_port: Option<String>,
    /// Port of the server that it streams from.
    sender_port: Option<String>,
    client: Client,
}

/// A standby that is connected to a server, as that server reports it.
struct Connected {
    application_name: String,
    /// `None` for a connection over a socket.
    host: Option<String>,
}

/// A server of a URL that has not answered at an unattended start.
pub(super) struct Absent {
    /// The number of its node.
    pub(super) id: NodeId,
    pub(super) address: Address,
    pub(super) sslmode: BackendSslmode,
    /// The failure, with its remedy.
    pub(super) reason: String,
}

/// Logs in to the servers that the user has named, in any order. Returns the primary first.
pub(super) fn open_all(
    named: &[Address],
    login: &mut Login,
    records: Option<&LastingRecords>,
) -> Result<Vec<FoundServer>, String> {
    let mut found = Vec::new();
    for address in named {
        add(&mut found, FoundServer::open(address, login).map_err(|error| login.describe(address, &error))?)?;
    }
    sort_cluster(&mut found, records)?;
    match found.first_mut() {
        None => {
            Err("the primary is missing: pgbalancer init URL, or pgbalancer init --primary HOST".to_owned())
        }
        Some(first) if first.in_recovery => Err(first.describe_standby()),
        Some(_) => Ok(found),
    }
}

/// As [`open_all`], but any server may be missing, including the primary.
///
/// # Errors
/// The servers are not one cluster, or no server accepts the login, and one refuses it or the URL names no database.
pub(super) fn open_available(
    named: &[Address],
    login: &mut Login,
    records: Option<&LastingRecords>,
) -> Result<(Vec<FoundServer>, Vec<Absent>), String> {
    let mut found = Vec::new();
    let mut failures = Vec::<(usize, &Address, ClientError)>::new();
    for address in named {
        match FoundServer::open(address, login) {
            Ok(server) => add(&mut found, server)?,
            Err(_) if failures.iter().any(|(_, failed, _)| *failed == address) => {}
            Err(error) => failures.push((found.len() + failures.len(), address, error)),
        }
    }
    let fatal = failures.iter().find(|(.., error)| error.is_refusal() || login.is_database_unknown());
    if let Some((_, address, error)) = fatal
        && found.is_empty()
    {
        return Err(login.describe(address, error));
    }
    // The primary becomes node 0. The others keep their order, whether they answer or not: `--set` names them by numbers.
    let before_primary = sort_cluster(&mut found, records)?;
    let modes: Vec<_> = found.iter().map(|server| server.sslmode).collect();
    let absent = failures.into_iter().enumerate().map(|(earlier, (place, address, error))| Absent {
        id: place + usize::from(before_primary.is_some_and(|standbys| place - earlier <= standbys)),
        address: address.clone(),
        sslmode: login.trust.assume_mode(&address.host, &modes),
        reason: login.describe(address, &error),
    });
    Ok((found, absent.collect()))
}

/// Returns the servers that have answered with the numbers of their nodes.
pub(super) fn numbered<'a>(
    found: &'a [FoundServer],
    absent: &'a [Absent],
) -> impl Iterator<Item = (NodeId, &'a FoundServer)> {
    (0..).filter(|id| absent.iter().all(|it| it.id != *id)).zip(found)
}

/// Puts the primary first, and returns its former place. All other servers must be standbys of the same cluster, or
/// primaries that `records` show as replaced.
fn sort_cluster(
    found: &mut [FoundServer],
    records: Option<&LastingRecords>,
) -> Result<Option<usize>, String> {
    for server in found.iter_mut().filter(|server| !server.in_recovery) {
        server.is_replaced = records.is_some_and(|records| server.is_replaced_in(records));
    }
    let primaries = found.iter().enumerate().filter(|(_, server)| !server.in_recovery);
    let place = primaries.min_by_key(|(_, server)| server.is_replaced).map(|(place, _)| place);
    if let Some(place) = place {
        found[..=place].rotate_right(1);
    }
    let [first, others @ ..] = found else { return Ok(place) };
    for other in others.iter() {
        let (one, another) = (&first.address, &other.address);
        if other.system_id != first.system_id {
            return Err(format!(
                "{another} is not a standby of {one}\nName one primary, and only its standbys."
            ));
        }
        if !other.in_recovery && !other.is_replaced {
            return Err(format!(
                "{one} and {another} both run as primaries, and no record shows which one is right\nCompare their data. \
                 Then name one primary, and only its standbys."
            ));
        }
    }
    Ok(place)
}

/// As [`open_all`], and uses the privileges of the role to find further standbys and an `auth_query`.
pub(super) fn find(named: &[Address], login: &mut Login) -> Result<Vec<FoundServer>, String> {
    let mut found = open_all(named, login, None)?;
    let mut at = 0;
    while let Some(sender) = found.get_mut(at).filter(|server| server.is_monitor) {
        let connected = sender.standbys().map_err(|error| login.describe(&sender.address, &error))?;
        let candidates = sender.candidates(&connected);
        for address in candidates {
            let is_known = found.iter().any(|server| server.address == address);
            if !is_known
                && let Ok(server) = FoundServer::open(&address, login)
                    // A public authority certifies only names.
                    .or_else(|error| FoundServer::open(&names::reverse(&address).ok_or(error)?, login))
                && server.in_recovery
                && server.system_id == found[0].system_id
                // Copies of a cluster have the same identifier.
                && server.sender_port == found[at].own_port
            {
                add(&mut found, server)?;
            }
        }
        report_missing(&connected, &found, at);
        at += 1;
    }
    let given: Vec<&Address> = named.iter().collect();
    names::name_hosts(&mut found, &given, login)?;
    names::name_primary(&mut found);
    found[0].choose_auth_query(login);
    found[1..].sort_by(|one, other| one.address.cmp(&other.address));
    Ok(found)
}

/// Looks for an `auth_query` if clients demand channel binding, which needs the password hashes.
pub(super) fn prepare_binding(found: &mut [FoundServer], login: &Login) {
    if let Some(first) = found.first_mut()
        && login.needs_binding
    {
        first.choose_auth_query(login);
    }
}

/// Refuses an address of a pooler in transaction mode, unless each session keeps its connection.
///
/// A shared connection relies on the settings and statements that it has left in its server process.
pub(super) fn refuse_poolers(
    found: &mut [FoundServer],
    login: &mut Login,
    config: &Config,
) -> Result<(), String> {
    if !config.shares_connections() {
        return Ok(());
    }
    for server in found {
        // The role may have only one connection. The replication check asks again.
        let Ok((mut second, _)) = login.connect(&server.address) else { continue };
        if shares_processes(&mut server.client, &mut second, QUERY_TIMEOUT).unwrap_or(false) {
            return Err(format!(
                "{} {POOLER}\nProviders call that the direct or unpooled connection. The other way is --set pool_mode=session.",
                server.address
            ));
        }
    }
    Ok(())
}

/// Adds a server, unless it is known under another address. Then a host name replaces an IP address.
fn add(found: &mut Vec<FoundServer>, mut server: FoundServer) -> Result<(), String> {
    for known in found.iter_mut() {
        if known.is_same(&mut server)? {
            if known.address.is_numeric() && !server.address.is_numeric() {
                *known = server;
            }
            return Ok(());
        }
    }
    found.push(server);
    Ok(())
}

/// Reports standbys that are connected to a server, but not found.
fn report_missing(connected: &[Connected], found: &[FoundServer], sender: usize) {
    let is_found = |standby: &&Connected| {
        let same_host = |server: &FoundServer| standby.host.as_ref() == Some(&server.address.host);
        let same_name =
            |server: &FoundServer| server.application_name.as_ref() == Some(&standby.application_name);
        let mut standbys = found.iter().filter(|server| server.in_recovery);
        standbys.any(|server| same_name(server) || (server.application_name.is_none() && same_host(server)))
    };
    for standby in connected.iter().filter(|standby| !is_found(standby)) {
        let host = standby.host.as_deref().unwrap_or("a socket");
        eprintln!(
            "WARNING: standby \"{}\" streams from {} through {host}, but could not be reached: it is not in the \
             configuration\nHINT: Name its address: --standby HOST:PORT",
            standby.application_name.escape_debug(),
            found[sender].address
        );
    }
    if connected.is_empty() && sender == 0 && found.len() == 1 {
        eprintln!("WARNING: {} has no standbys: all statements will run there", found[0].address);
    }
}

fn first_value(client: &mut Client, sql: &str) -> Option<String> {
    let rows = client.rows(sql, QUERY_TIMEOUT).ok()?;
    rows.into_iter().next()?.into_iter().next()?.filter(|value| !value.is_empty())
}

impl FoundServer {
    pub(super) fn role(&self) -> &'static str {
        match (self.in_recovery, self.is_replaced) {
            (true, _) => "standby",
            (false, true) => "replaced primary",
            (false, false) => "primary",
        }
    }

    fn is_replaced_in(&mut self, records: &LastingRecords) -> bool {
        let file = self.value("SELECT pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn())");
        let system_id = self.system_id.parse().ok().map(i64::cast_unsigned);
        let address = format!("{}:{}", self.address.host, self.address.port);
        system_id
            .zip(file.as_deref().and_then(parse_timeline))
            .is_some_and(|(system_id, timeline)| records.is_replaced(system_id, &address, timeline))
    }

    pub(super) fn open(address: &Address, login: &mut Login) -> Result<FoundServer, ClientError> {
        let (mut client, sslmode) = login.connect(address)?;
        let in_recovery = !client.rows("SELECT WHERE pg_is_in_recovery()", QUERY_TIMEOUT)?.is_empty();
        // The role may see neither of these.
        let mut optional = |sql: &str| first_value(&mut client, sql);
        // The view shows the values without their quotes, so only the next option tells where a name such as `rack 2` ends. A WAL
        // receiver always has a fallback name: its `cluster_name`, or else `walreceiver`.
        let name = "SELECT coalesce(substring(conninfo FROM ' application_name=(.+) fallback_application_name='), \
                    nullif(current_setting('cluster_name'), ''), 'walreceiver') FROM pg_stat_wal_receiver \
                    WHERE conninfo IS NOT NULL";
        Ok(FoundServer {
            address: address.clone(),
            sslmode,
            is_superuser: optional("SHOW is_superuser").as_deref() == Some("on"),
            application_name: optional(name),
            auth_query: None,
            is_monitor: optional("SELECT pg_has_role('pg_monitor', 'USAGE')").as_deref() == Some("t"),
            own_port: optional("SELECT current_setting('port')"),
            sender_port: optional("SELECT sender_port FROM pg_stat_wal_receiver"),
            in_recovery,
            is_replaced: false,
            lacks_feedback: in_recovery && optional("SHOW hot_standby_feedback").as_deref() == Some("off"),
            system_id: optional("SELECT system_identifier FROM pg_control_system()").unwrap_or_default(),
            replication_host: None,
            certified: client.certified_names().unwrap_or_default(),
            client,
        })
    }

    /// Returns the first value of a result; `None` if it is empty, or if the query fails.
    pub(super) fn value(&mut self, sql: &str) -> Option<String> {
        first_value(&mut self.client, sql)
    }

    /// Runs statements, and returns whether they have a row.
    pub(super) fn execute(&mut self, sql: &str) -> Result<bool, String> {
        let rows = self
            .client
            .rows(sql, QUERY_TIMEOUT)
            .map_err(|error| format!("could not prepare the roles on {}: {error}", self.address))?;
        Ok(!rows.is_empty())
    }

    /// True if both addresses lead to one running server.
    pub(super) fn is_same(&mut self, other: &mut FoundServer) -> Result<bool, String> {
        is_same_server(&mut self.client, &mut other.client, QUERY_TIMEOUT)
            .map_err(|error| format!("could not compare {} with {}: {error}", self.address, other.address))
    }

    /// Returns the names of all that stream from this server, also of those that are not found.
    pub(super) fn receiver_names(&mut self) -> Vec<String> {
        let rows = self.client.rows("SELECT application_name FROM pg_stat_replication", QUERY_TIMEOUT);
        rows.unwrap_or_default().into_iter().flatten().flatten().collect()
    }

    fn describe_standby(&mut self) -> String {
        let address = &self.address;
        let sender =
            "SELECT sender_host, sender_port FROM pg_stat_wal_receiver WHERE sender_host IS NOT NULL";
        let sender = self.client.rows(sender, QUERY_TIMEOUT).unwrap_or_default();
        let place = sender.first().and_then(|row| match row.as_slice() {
            [Some(host), Some(port)] => Some(format!("{host}:{port}")),
            _ => None,
        });
        match place {
            Some(place) => format!(
                "{address} is a standby. It streams from {place}: use --primary {place}, or add its URL"
            ),
            None => format!("{address} is a standby: name the primary in --primary, or add its URL"),
        }
    }

    /// A role that reads hashes for pgbalancer is refused as a client. So the role of an application keeps its access to itself,
    /// such as that of `pg_read_all_data`. Only a role for pgbalancer gets the function of the recommended query.
    fn choose_auth_query(&mut self, login: &Login) {
        let direct = if self.is_superuser || !login.is_of_application { Some(DIRECT_QUERY) } else { None };
        let works = |query: &&str| query_secret(&mut self.client, query, &login.user).is_ok();
        self.auth_query = [RECOMMENDED_QUERY].into_iter().chain(direct).find(works);
    }

    /// Returns the standbys that stream from this server.
    fn standbys(&mut self) -> Result<Vec<Connected>, ClientError> {
        let sql = "SELECT application_name, host(client_addr) FROM pg_stat_replication AS sender \
                   WHERE state <> 'backup' AND application_name !~ '^(pg_receivewal$|pgbalancer_rehearsal)' AND NOT EXISTS \
                   (SELECT FROM pg_replication_slots WHERE active_pid = sender.pid AND slot_type = 'logical')";
        let connected = |row: Row| {
            let mut values = row.into_iter();
            let application_name = values.next().flatten().unwrap_or_default();
            let host = values.next().flatten();
            Connected { application_name, host }
        };
        Ok(self.client.rows(sql, QUERY_TIMEOUT)?.into_iter().map(connected).collect())
    }

    /// Returns addresses at which these standbys may listen: `pg_stat_replication` does not show their ports.
    fn candidates(&mut self, connected: &[Connected]) -> Vec<Address> {
        let Address { host: own, port } = self.address.clone();
        let mut hosts = BTreeSet::new();
        let mut has_local = false;
        for standby in connected {
            match &standby.host {
                Some(host) if !is_own_address(host) && *host != own => {
                    hosts.insert(host.clone());
                }
                // The standby runs on the same host as this server.
                _ => has_local = true,
            }
        }
        let remote = hosts.into_iter().flat_map(|host| {
            let ports = BTreeSet::from([port, DEFAULT_PORT]);
            ports.into_iter().map(move |port| Address { host: host.clone(), port })
        });
        let mut candidates: Vec<Address> = remote.collect();
        if has_local {
            let mut ports = BTreeSet::from([DEFAULT_PORT]);
            ports.extend((1..=NEIGHBOURS).filter_map(|next| port.checked_add(next)));
            ports.extend(self.local_ports());
            candidates.extend(ports.into_iter().map(|port| Address { host: own.clone(), port }));
        }
        candidates
    }

    /// Returns the ports of servers on this host, by their sockets.
    fn local_ports(&mut self) -> Vec<u16> {
        let host = &self.address.host;
        if !is_own_address(host) {
            return Vec::new();
        }
        let sql = "SELECT current_setting('unix_socket_directories')";
        let rows = self.client.rows(sql, QUERY_TIMEOUT).unwrap_or_default();
        let own = rows.into_iter().flatten().flatten().next().unwrap_or_default();
        let directories = own.split(',').map(str::trim).chain(SOCKET_DIRECTORIES);
        let files = directories.filter_map(|path| Path::new(path).read_dir().ok()).flatten().flatten();
        let port = |name: &str| name.strip_prefix(".s.PGSQL.")?.parse().ok();
        files.filter_map(|file| port(file.file_name().to_str()?)).collect()
    }
}
