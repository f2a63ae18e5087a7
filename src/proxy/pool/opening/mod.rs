//! Takes a new server connection from its host name to the end of its login.
//!
//! The event loop reports each step, and the pool passes it on to the [`Opener`], which returns what must happen [`Next`]:
//!
//! | Phase | Waits for | Handled by |
//! |---|---|---|
//! | `Resolving` | the lookup of the host name | [`Opener::retry_resolving`] |
//! | `Connecting` | the TCP handshake with one address after the other | [`Opener::on_connected`], [`Opener::on_connect_failed`] |
//! | `RequestingTls`, `TlsHandshake` | the answer to SSLRequest, and the handshake | `tls.rs` |
//! | `Login` | the authentication, and the queries for the defaults | [`read_login`], `login.rs` |
//!
//! For example, the server behind `db.example.com` has moved to another address. The handshake with the cached address times out.
//! Before the failure is reported, which could cause a failover, the name is looked up again, and the new address is tried.
//!
//! Whether the connection may be opened at all, and what a failure means for sessions and limits, is decided elsewhere.

mod login;
mod tls;

use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub(super) use login::Login;
pub(super) use tls::on_secured;

use super::connections::Connections;
use super::logins::Found;
use super::passwords::Passwords;
use super::{Failure, FailureKind, NodeAddress, Phase, Settings};
use auth::gss::TicketRequest;
use auth::scram::SaltedKeys;
use auth::server_login::ServerLogin;
use auth::server_password::UNVERIFIED;
use base::net::{Address, ConnId, Owner, Resolved, Resolver, Transport};
use base::sys::shortage;
use base::tls::{Connector, SslMode};
use base::types::{NodeId, PoolSlot};
use base::wire::{frame, frontend};
use login::Progress;
use state::shm::{Cost, Purpose};

/// Longest message accepted during startup: errors and parameters are short.
const MAX_MESSAGE: usize = 64 * 1024;

/// Time limit for looking up a name again after a failed attempt.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// TLS settings by node.
pub type Connectors = HashMap<NodeId, Rc<Connector>>;

/// What the pool must do after a step.
#[must_use]
pub(super) enum Next {
    /// Nothing until the next event.
    Wait,
    /// The socket is ready for the startup packet: call [`Opener::log_in`].
    LogIn,
    /// Give the connection up.
    Fail(Failure),
}

/// A first try to open a connection, which has failed at all addresses known by then.
pub(super) struct FailedAttempt {
    tried: Vec<Address>,
    failure: Failure,
}

/// The name resolver and the TLS settings with which a worker opens its server connections.
pub(crate) struct Opener {
    resolver: Resolver,
    connectors: Connectors,
    /// Makes the nonces for SCRAM.
    make_nonce: Box<dyn FnMut() -> String>,
}

impl Opener {
    pub(super) fn new(resolver: Resolver, make_nonce: Box<dyn FnMut() -> String>) -> Opener {
        Opener { resolver, connectors: Connectors::new(), make_nonce }
    }

    /// Replaces the TLS settings. Nodes without an entry are connected to without TLS.
    pub(crate) fn set_connectors(&mut self, connectors: Connectors) {
        self.connectors = connectors;
    }

    /// Takes the first step for a new connection, which the pool has put into `slot` in the phase `Resolving`. Never blocks.
    ///
    /// If the addresses of the node are known, the TCP handshake starts. Otherwise the connection waits for the name lookup, and
    /// [`Self::retry_resolving`] continues. That wait is limited by `login_timeout`, because `connect_timeout` is meant for the
    /// handshake alone, and may be too short for a lookup.
    pub(super) fn begin(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        address: &NodeAddress,
        now: Instant,
    ) -> Result<(), Failure> {
        let Some(addresses) = self.resolve(address, now)? else {
            table.set_deadline(slot, now + address.login_timeout);
            return Ok(());
        };
        try_addresses(table, wire, slot, addresses, None)
            .or_else(|failure| self.look_up_again(table, wire, slot, failure, now))
    }

    /// Returns the addresses of a node, or `None` if a lookup is still running.
    fn resolve(&mut self, address: &NodeAddress, now: Instant) -> Result<Option<Vec<Address>>, Failure> {
        match self.resolver.resolve(&address.host, address.port, now) {
            Resolved::Wait => Ok(None),
            Resolved::Known(addresses) => Ok(Some(addresses)),
            Resolved::Failed(text) => {
                Err(Failure::unreachable(format!("cannot find host \"{}\": {text}", address.host)))
            }
            Resolved::Shortage(text) => Err(Failure::shortage(text)),
        }
    }

    /// Returns the addresses of a node if they are known. Otherwise a lookup begins in the background.
    pub(super) fn known_addresses(&mut self, address: &NodeAddress, now: Instant) -> Option<Vec<Address>> {
        self.resolve(address, now).ok().flatten()
    }

    /// Collects the finished lookups, and returns the host names that have lost an address.
    pub(super) fn collect_lookups(&mut self, now: Instant) -> Vec<String> {
        self.resolver.collect(now)
    }

    /// Looks up the host name of a node again, because its server may have moved.
    pub(super) fn refresh_address(&mut self, settings: &Settings, node: NodeId, now: Instant) {
        if let Some(address) = settings.node_address(node) {
            self.resolver.repeat(&address.host, now);
        }
    }

    /// Looks up the host names of the nodes to which this worker has connections, if their cached addresses have expired. Each
    /// worker must do that itself: it may be the only process that has connected to an address which the name had only briefly.
    /// Called once a second.
    pub(super) fn renew_addresses(&mut self, table: &Connections, now: Instant) {
        self.resolver.tick(now);
        for address in &table.settings.node_addresses {
            if table.iter().any(|connection| connection.node == address.node) {
                self.resolver.resolve(&address.host, address.port, now);
            }
        }
    }

    /// Connects if the connection in this slot waits for a name lookup, and the result is available.
    pub(super) fn retry_resolving(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        now: Instant,
    ) -> Result<(), Failure> {
        let Some(connection) = table.peek(slot).filter(|it| matches!(it.phase, Phase::Resolving)) else {
            return Ok(());
        };
        let Some(address) = table.settings.node_address(connection.node) else { return Ok(()) };
        let Some(mut addresses) = self.resolve(address, now)? else { return Ok(()) };
        // After a failure only new addresses are worth a try. If there are none, the original failure stands.
        if let Some(first) = &connection.attempt.failed_attempt {
            addresses.retain(|address| !first.tried.contains(address));
            if addresses.is_empty() {
                return Err(first.failure.clone());
            }
        }
        let deadline = now + address.connect_timeout;
        table.set_deadline(slot, deadline);
        try_addresses(table, wire, slot, addresses, None)
    }

    /// Handles a host, or a lookup of its name, that has not responded in time. Returns `Ok` if the connection gets another chance
    /// after a new lookup.
    pub(super) fn on_connect_timeout(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        now: Instant,
    ) -> Result<(), Failure> {
        let failure = match table.peek(slot).and_then(|it| it.attempt.failed_attempt.as_ref()) {
            Some(first) => first.failure.clone(),
            None => Failure::unreachable("timed out".to_string()),
        };
        self.look_up_again(table, wire, slot, failure, now)
    }

    /// Handles a socket that was refused, or closed before the end of the login. Tries the next address if there is one.
    pub(super) fn on_connect_failed(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        reason: &str,
        now: Instant,
    ) -> Result<(), Failure> {
        let rest = match &mut table.held(slot).phase {
            Phase::Connecting(rest) => std::mem::take(rest),
            _ => Vec::new(),
        };
        let result = if rest.is_empty() {
            Err(Failure::unreachable(reason.to_string()))
        } else {
            try_addresses(table, wire, slot, rest, Some(io::Error::other(reason.to_owned())))
        };
        result.or_else(|failure| self.look_up_again(table, wire, slot, failure, now))
    }

    /// Gives a connection to an unreachable host one more chance: the host name is looked up again, in case the server has moved.
    /// Returns the failure if that was already done, if the host is an IP address, or if its last lookup is too recent.
    fn look_up_again(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: Failure,
        now: Instant,
    ) -> Result<(), Failure> {
        let Some((connection, settings)) = table.get_with_settings(slot) else { return Err(failure) };
        if failure.kind != FailureKind::Unreachable || connection.attempt.failed_attempt.is_some() {
            return Err(failure);
        }
        let tried = settings
            .node_address(connection.node)
            .and_then(|address| self.resolver.refresh(&address.host, address.port, now))
            .filter(|tried| !tried.is_empty());
        let Some(tried) = tried else { return Err(failure) };
        wire.close(std::mem::replace(&mut connection.conn, ConnId::NONE));
        connection.phase = Phase::Resolving;
        connection.attempt.deadline = Some(now + LOOKUP_TIMEOUT);
        connection.attempt.failed_attempt = Some(Box::new(FailedAttempt { tried, failure }));
        Ok(())
    }

    /// Continues after the TCP handshake, with TLS if that is configured.
    pub(super) fn on_connected(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        now: Instant,
    ) -> Next {
        let Some((new, settings)) = table.get_with_settings(slot) else { return Next::Wait };
        let node = new.node;
        let address = new.login.address.clone();
        if let Some(configured) = settings.node_address(node) {
            new.attempt.deadline = Some(now + configured.login_timeout);
        }
        // Without an open connection to this address, the measured network delay may belong to another host.
        if !table.iter().any(|it| it.node == node && !it.is_opening() && it.login.address == address) {
            table.round_trips.forget(node);
        }
        self.request_tls(table.held(slot), wire)
    }

    /// Sends the startup packet. `needs_roles`: the login also reads the roles that the user is a member of.
    pub(super) fn log_in(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        passwords: &Passwords,
        needs_roles: bool,
    ) -> Result<(), Failure> {
        let Some((connection, settings)) = table.get_with_settings(slot) else { return Ok(()) };
        let tls = connection.login.tls_info.as_ref();

        // The output of `backend_password_command` is often a token that is sent in clear text, and that anybody could use. So it
        // goes only to a server whose certificate has been verified.
        let mode = self.connectors.get(&connection.node).map_or(SslMode::Disable, |connector| connector.mode);
        let is_verified = tls.is_some() && mode >= SslMode::VerifyCa;
        if connection.login.command_password.is_some() && !is_verified {
            return Err(Failure::permanent(UNVERIFIED.to_owned()));
        }

        let nonce = (self.make_nonce)();
        let has_certificate = self.connector_for(connection).is_some_and(|it| it.has_login_certificate);
        let Some(node) = settings.node_address(connection.node) else {
            return Err(Failure::stale("the node was removed".to_owned()));
        };
        let key = &connection.key;
        let auth = ServerLogin::new(&key.user, passwords.secret_of(connection), nonce)
            .with_channel_binding(tls.and_then(|secured| secured.end_point.clone()))
            .with_certificate(has_certificate && tls.is_some())
            .with_ticket(node.kerberos.as_ref().map(|login| TicketRequest::new(login, &node.host)))
            .with_require_auth(node.require_auth);

        // If `ALTER ROLE … SET` or the like has changed a default since the session began, the corrections are the startup options
        // that restore the session's value (`logins/defaults.rs`). Further ones replace defaults of the server.
        let fit = &connection.login.fit;
        let options =
            [fit.corrections.as_deref().unwrap_or_default(), &fit.server.options, &key.options].concat();
        let options = auth::pgclient::conninfo::with_options(options, &node.options);
        let application = connection.login.application_name.as_deref();
        let stays_unused = connection.login.stays_unused;
        let mut out = Vec::new();
        let mut login = Login::start(&key.user, key.dbname(), application, &options, auth, &mut out)
            .with_connect_query(key.connect_query())
            .with_connect_query(fit.trigger_correction.as_deref())
            .with_roles(needs_roles && !stays_unused && !key.is_physical_replication());
        login.stays_unused = stays_unused;
        connection.phase = Phase::Login(Box::new(login));
        wire.send(connection.conn, &out);
        Ok(())
    }
}

/// Starts to connect to the first address for which a socket can be opened, and keeps the others in case that one fails.
///
/// `last` is the error of the previous address.
pub(super) fn try_addresses(
    table: &mut Connections,
    wire: &mut dyn Transport,
    slot: PoolSlot,
    mut rest: Vec<Address>,
    mut last: Option<io::Error>,
) -> Result<(), Failure> {
    while !rest.is_empty() {
        let address = rest.remove(0);
        match wire.connect(&address, Owner::Backend(slot)) {
            Ok(conn) => {
                if let Some(connection) = table.get(slot) {
                    connection.conn = conn;
                    connection.login.address = Some(address);
                    connection.phase = Phase::Connecting(rest);
                }
                return Ok(());
            }
            Err(error) => last = Some(shortage::choose_error(last, error)),
        }
    }
    Err(match last {
        // A lack of descriptors or ports on this host must not make the node look down.
        Some(error) if shortage::is_shortage(&error) => Failure::shortage(error.to_string()),
        Some(error) => Failure::unreachable(error.to_string()),
        None => Failure::unreachable("the host has no address".to_owned()),
    })
}

/// Continues a login that waits for a thread, if its Kerberos ticket or its SCRAM keys are ready now.
pub(super) fn resume_login(
    table: &mut Connections,
    wire: &mut dyn Transport,
    slot: PoolSlot,
    keys: &mut SaltedKeys,
) -> Result<(), Failure> {
    let Some(connection) = table.get(slot) else { return Ok(()) };
    let Phase::Login(login) = &mut connection.phase else { return Ok(()) };
    let mut out = Vec::new();
    login.resume(&mut out, keys)?;
    if !out.is_empty() {
        wire.send(connection.conn, &out);
    }
    Ok(())
}

/// Handles data from the server during a login, and sends the answers. When the login is complete, returns the defaults that it has
/// found: the settings of the role, the database and the server with which the connection starts.
pub(super) fn read_login(
    table: &mut Connections,
    wire: &mut dyn Transport,
    slot: PoolSlot,
    mut bytes: &[u8],
    keys: &mut SaltedKeys,
    now: Instant,
) -> Result<Option<Found>, Failure> {
    let connection = table.held(slot);
    let node = connection.node;
    let Phase::Login(login) = &mut connection.phase else { return Ok(None) };
    let sent_at = login.sent_at.take();
    let mut out = Vec::new();
    let result = loop {
        let (header, message) = match connection.stream.next_whole(&mut bytes, MAX_MESSAGE) {
            Ok(Some(message)) => message,
            Ok(None) => break Ok(None),
            Err(error) => break Err(Failure::permanent(error.to_string())),
        };
        match login.on_message(header, &message, &mut out, keys) {
            Ok(Progress::More) => {}
            Ok(Progress::Ready) => break Ok(Some(login.take_found())),
            Err(failure) => break Err(failure),
        }
    };
    connection.stream.keep(bytes);
    if !out.is_empty() {
        login.sent_at = Some(now);
        wire.send(connection.conn, &out);
        let queries = frame::messages(&out).filter(|(header, _)| header.kind == frontend::QUERY);
        table.shm.count_cost(Purpose::LoginChecks, Cost::of_queries(queries.count()));
    }
    // The exchanges of the login also serve to measure the network delay.
    if let Some(sent_at) = sent_at {
        table.round_trips.note(node, now.saturating_duration_since(sent_at));
    }
    result
}
