//! Startup of a client connection, from the first packet to the first ReadyForQuery.
//!
//! With pool_hba.conf the client is authenticated first. Without it, the authentication method of the server
//! applies, as in pgpool-II: a new server connection shows it, or a pooled one remembers it.

use std::rc::Rc;

use crate::net::Owner;
use crate::pool::{Key, KnownLogin, LoginNeed, PHYSICAL_REPLICATION, REPLICATION_OPTION};
use crate::route::adaptive::StatementClass;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::{Halt, Step};
use crate::session::on_demand::OnDemand;
use crate::session::stats::log_cancel_request;
use crate::session::{Session, SessionPhase};
use crate::shm::{QueryHold, SessionStatus};
use crate::tls::{self, Acceptor, TlsInfo};
use crate::wire::backend::{self, TxStatus};
use crate::wire::encoding::ClientEncoding;
use crate::wire::frame;
use crate::wire::startup::{self, FirstPacket, Replication, Startup};

/// Newest supported minor version of protocol 3.
const NEWEST_MINOR: u32 = 2;
/// First byte of a TLS handshake (RFC 8446, 5.1). Direct TLS starts with it, without an SSLRequest.
const TLS_HANDSHAKE: u8 = 0x16;

/// TLS state of a client connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Tls {
    #[default]
    NotRequested,
    /// Requested, but not available.
    Unavailable,
    /// Handshake in progress, after an SSLRequest.
    Handshake,
    /// Handshake in progress, without an SSLRequest.
    DirectHandshake,
    Established(Box<TlsInfo>),
}

impl Tls {
    pub(crate) fn is_on(&self) -> bool {
        matches!(self, Tls::Established(_))
    }

    /// Returns the data for SCRAM channel binding (tls-server-end-point).
    pub(crate) fn end_point(&self) -> Option<Vec<u8>> {
        match self {
            Tls::Established(secured) => secured.end_point.clone(),
            _ => None,
        }
    }

    /// Returns the common name of the client's verified certificate.
    pub(crate) fn peer_name(&self) -> Option<&String> {
        match self {
            Tls::Established(secured) => secured.peer_name.as_ref(),
            _ => None,
        }
    }
}

impl Session {
    #[inline(never)]
    pub(crate) fn first_packet(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        if rest.first() == Some(&TLS_HANDSHAKE)
            && self.login.tls == Tls::NotRequested
            && let Some(acceptor) = self.acceptor(ctx)
        {
            self.login.tls = Tls::DirectHandshake;
            self.start_tls(ctx, &acceptor, rest);
            return Ok(rest.len());
        }
        let length = frame::startup_length(rest)?.ok_or(Halt::Incomplete)?;
        let packet = rest.get(..length).ok_or(Halt::Incomplete)?;
        match startup::parse(packet) {
            Ok(FirstPacket::Ssl) => self.on_ssl_request(ctx, rest.len() > length),
            Ok(FirstPacket::GssEnc) => ctx.wire.send(self.client, b"N"),
            Ok(FirstPacket::Cancel { pid, key }) => {
                if ctx.config.log_client_messages {
                    log_cancel_request(pid);
                }
                self.phase = SessionPhase::Cancelling;
                ctx.shared.tasks.push(WorkerTask::Cancel { client: self.slot, pid, key });
            }
            Ok(FirstPacket::Startup(startup)) => self.begin_session(ctx, startup),
            Err(e) => return Err(Halt::close(e.sqlstate(), e)),
        }
        Ok(length)
    }

    /// Returns the TLS context. Unix sockets have none, as in PostgreSQL.
    fn acceptor(&self, ctx: &Ctx<'_>) -> Option<Rc<Acceptor>> {
        ctx.shared.auth.tls.clone().filter(|_| self.identity.peer.ip().is_some())
    }

    /// Handles an SSLRequest; `more`: other data follows it.
    fn on_ssl_request(&mut self, ctx: &mut Ctx<'_>, has_more_data: bool) {
        match (self.login.tls.clone(), self.acceptor(ctx)) {
            // An attacker may have inserted the data, as if it came from the client (CVE-2021-23214).
            (Tls::NotRequested, Some(_)) if has_more_data => {
                self.fatal(ctx, "08P01", "received unencrypted data after SSL request");
            }
            (Tls::NotRequested, Some(acceptor)) => {
                ctx.wire.send(self.client, b"S");
                self.login.tls = Tls::Handshake;
                self.start_tls(ctx, &acceptor, &[]);
            }
            (Tls::NotRequested | Tls::Unavailable, _) => {
                self.login.tls = Tls::Unavailable;
                ctx.wire.send(self.client, b"N");
            }
            (Tls::Handshake | Tls::DirectHandshake | Tls::Established(_), _) => {
                self.fatal(ctx, "0A000", "unsupported frontend protocol 1234.5679");
            }
        }
    }

    fn start_tls(&mut self, ctx: &mut Ctx<'_>, acceptor: &Acceptor, received: &[u8]) {
        match acceptor.start() {
            Ok(ssl) => ctx.wire.secure(self.client, Owner::Client(self.slot), ssl, received),
            Err(e) => self.fatal(ctx, "53200", &format!("could not begin TLS: {}", tls::reasons(&e))),
        }
    }

    /// Handles a completed TLS handshake.
    pub fn on_tls_established(&mut self, ctx: &mut Ctx<'_>, secured: TlsInfo) {
        let is_direct = self.login.tls == Tls::DirectHandshake;
        if is_direct && !secured.is_postgresql {
            let text = "received direct SSL connection request without ALPN protocol negotiation extension";
            self.fatal(ctx, "08P01", text);
            return;
        }
        self.login.tls = Tls::Established(Box::new(secured));
    }

    /// Handles a lost connection to the client. A failed TLS handshake is logged with its reason.
    pub fn on_client_lost(&mut self, ctx: &mut Ctx<'_>, reason: &str) {
        if matches!(self.login.tls, Tls::Handshake | Tls::DirectHandshake) {
            crate::log!(Log, "pool_ssl: \"SSL_accept\": \"{}\"", reason);
        }
        self.on_client_closed(ctx);
    }

    fn begin_session(&mut self, ctx: &mut Ctx<'_>, mut startup: Startup) {
        if self.identity.is_over_limit {
            crate::log!(Error, "Sorry, too many clients already");
            self.fatal(ctx, "53300", "Sorry, too many clients already");
            return;
        }
        if ctx.shared.view.hold_of(&startup.database).is_some_and(|hold| hold.is_disabled) {
            let text = format!("database does not allow connections: {}", startup.database);
            return self.fatal(ctx, "08P01", &text);
        }
        if startup.minor() > NEWEST_MINOR || !startup.unknown_protocol_options.is_empty() {
            let unknown: Vec<&str> = startup.unknown_protocol_options.iter().map(String::as_str).collect();
            let mut out = Vec::new();
            backend::put_negotiate(&mut out, startup.minor().min(NEWEST_MINOR), &unknown);
            ctx.wire.send(self.client, &out);
        }
        let mut options: Vec<(String, String)> = startup
            .options
            .iter()
            .filter(|(name, _)| name != "application_name" && name != "replication")
            .cloned()
            .collect();
        if let Some(replication) = startup.replication {
            options.push((REPLICATION_OPTION.to_owned(), replication.value().to_owned()));
            if replication == Replication::Physical {
                // The server ignores the name.
                startup.database = PHYSICAL_REPLICATION.to_owned();
            }
        }
        options.sort();
        self.identity.protocol_minor = startup.minor();
        let key = Rc::new(Key { user: startup.user, database: startup.database, options });
        self.identity.key = ctx.pool.known.keys.share(key);
        self.identity.application_name = startup.application_name.map(Rc::from);
        self.set_log_identity(ctx);
        self.write_row(ctx, SessionStatus::Connecting);
        self.set_status(ctx, SessionStatus::Connecting);
        self.apply_hba(ctx);
    }

    /// Starts the session, or first authenticates the client by the method of the server.
    pub(crate) fn continue_startup(&mut self, ctx: &mut Ctx<'_>, login: &KnownLogin) {
        self.login.need = LoginNeed::None;
        self.servers.shared_pooling.end_wait();
        match self.phase {
            SessionPhase::AwaitingServer { is_authenticated: true } => self.complete_startup(ctx, login),
            SessionPhase::AwaitingServer { is_authenticated: false } => {
                self.on_server_auth_request(ctx, login);
            }
            _ => {}
        }
    }

    /// Starts the session: sends parameters, cancel key, the server's notices and ReadyForQuery.
    fn complete_startup(&mut self, ctx: &mut Ctx<'_>, login: &KnownLogin) {
        if let Err(text) = self.admit(ctx) {
            return self.fatal(ctx, "53300", &text);
        }
        if self.identity.key.is_replication() {
            return self.start_walsender(ctx);
        }
        let mut parameters = login.parameters.clone();
        self.set_initial_isolation(login.default_isolation);
        if let Some(name) = parameters.get("client_encoding") {
            self.state.gucs.encoding = ClientEncoding::named(name);
        }
        if parameters.get("application_name").is_some() {
            // Another client may have opened the connection.
            let name = self.identity.application_name().unwrap_or_default();
            parameters.set(b"application_name", name.as_bytes());
        }
        let (view, node) = (&ctx.shared.view, login.node);
        if view.primary != Some(node)
            && (view.primary.is_some() || view.hold == QueryHold::Writes)
            && parameters.get("in_hot_standby").is_some()
        {
            // Drivers that look for a primary must accept the connection: their writes will reach it.
            parameters.set(b"in_hot_standby", b"off");
        }
        let pid = self.process_id_at_start(ctx);
        let mut out = Vec::new();
        for (name, value) in parameters.iter() {
            backend::put_parameter_status(&mut out, name, value);
        }
        self.identity.put_new_cancel_key(&mut out, pid);
        out.extend_from_slice(&login.notices);
        backend::put_ready(&mut out, TxStatus::Idle);
        self.state.parameters = ctx.pool.known.parameters.share(parameters);
        ctx.wire.send(self.client, &out);
        self.phase = SessionPhase::Active;
        self.choose_session_type(&ctx.config);
        self.begin_timing(ctx);
        self.load_timeouts(ctx.shared, &ctx.pool.roles);
        self.login.deadline = None;
        if !self.login.is_needed_for_servers() {
            self.login = OnDemand::default();
        }
        self.join_shared_pool(ctx);
        self.failover.wait = None;
        // Nodes that failed during the startup may be available again when they are needed.
        self.servers.avoided_nodes.clear();
        self.load_redirect_preference(&ctx.routes);
        self.balance.session_node = self.choose_load_balance_node(ctx.shared, StatementClass::UNKNOWN);
        self.write_row(ctx, SessionStatus::Idle);
        self.update_status(ctx);
        self.wake();
    }
}
