//! Startup of a client connection, from the first packet to the first ReadyForQuery.
//!
//! With pool_hba.conf the client is authenticated first. Without it, the authentication method of the server
//! applies, as in pgpool-II: a new server connection shows it, or a pooled one remembers it.

use std::rc::Rc;

use super::{Login, LoginPhase};
use crate::pool::{Key, KnownLogin, LoginNeed, PHYSICAL_REPLICATION, REPLICATION_OPTION};
use crate::session::client::{Ctx, Ending, Stage, is_console, log_cancel_request};
use crate::session::core::servers::reason_not_to_share;
use crate::session::halt::{Halt, Step};
use crate::session::settings::define_setting;
use crate::session::worker_state::WorkerTask;
use auth::pool_passwd::PoolPasswd;
use base::net::Owner;
use base::net::inbox::CANCEL_FOUND;
use base::tls::{self, Acceptor, TlsInfo};
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::startup::{self, FirstPacket, Replication, Startup, TLS_HANDSHAKE};
use base::wire::{frame, sqlstate};
use sql::READ_ONLY_SETTING;
use state::shm::{PgRole, QueryHold, SessionStatus};

/// Newest supported minor version of protocol 3.
const NEWEST_MINOR: u32 = 2;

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
    pub(super) fn is_on(&self) -> bool {
        matches!(self, Tls::Established(_))
    }

    /// Returns the data for SCRAM channel binding (tls-server-end-point).
    pub(super) fn end_point(&self) -> Option<Vec<u8>> {
        match self {
            Tls::Established(secured) => secured.end_point.clone(),
            _ => None,
        }
    }

    /// Returns the common name of the client's verified certificate.
    pub(super) fn peer_name(&self) -> Option<&String> {
        match self {
            Tls::Established(secured) => secured.peer_name.as_ref(),
            _ => None,
        }
    }
}

impl Login {
    #[inline(never)]
    pub(super) fn first_packet(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        if rest.first() == Some(&TLS_HANDSHAKE)
            && self.tls == Tls::NotRequested
            && let Some(acceptor) = self.acceptor(ctx)
        {
            self.tls = Tls::DirectHandshake;
            self.start_tls(ctx, &acceptor, rest);
            return Ok(rest.len());
        }
        let length = match frame::startup_length(rest) {
            Ok(length) => length.ok_or(Halt::Incomplete)?,
            // As in PostgreSQL, a peer gets no answer unless it has begun the protocol. An early Terminate ends here, too.
            Err(error) => {
                base::log!(Log, "{error}");
                ctx.client.end(Ending::Terminate);
                return Ok(rest.len());
            }
        };
        let packet = rest.get(..length).ok_or(Halt::Incomplete)?;
        match startup::parse(packet) {
            Ok(FirstPacket::Ssl) => self.on_ssl_request(ctx, rest.len() > length),
            Ok(FirstPacket::GssEnc) => ctx.send(b"N"),
            Ok(FirstPacket::Cancel { pid, key }) => {
                if ctx.config.log_client_messages {
                    log_cancel_request(pid);
                }
                if ctx.config.cluster.is_some()
                    && ctx.shared.segment.sessions.find_by_cancel_key(pid, &key).is_some()
                {
                    ctx.send(CANCEL_FOUND);
                }
                self.phase = LoginPhase::Cancelling;
                ctx.shared.tasks.push(WorkerTask::Cancel { client: ctx.client.slot(), pid, key });
            }
            Ok(FirstPacket::Startup(startup)) => self.begin_session(ctx, startup),
            Err(e) => return Err(Halt::close(e.sqlstate(), e)),
        }
        Ok(length)
    }

    /// Returns the TLS context. Unix sockets have none, as in PostgreSQL.
    fn acceptor(&self, ctx: &Ctx<'_>) -> Option<Rc<Acceptor>> {
        if ctx.client.peer().ip().is_some() { ctx.shared.auth.tls.clone() } else { None }
    }

    /// Handles an SSLRequest; `more`: other data follows it.
    fn on_ssl_request(&mut self, ctx: &mut Ctx<'_>, has_more_data: bool) {
        match (self.tls.clone(), self.acceptor(ctx)) {
            (Tls::NotRequested, Some(_)) if has_more_data => {
                ctx.fatal(sqlstate::PROTOCOL_VIOLATION, startup::DATA_AFTER_SSL_REQUEST);
            }
            (Tls::NotRequested, Some(acceptor)) => {
                ctx.send(b"S");
                self.tls = Tls::Handshake;
                self.start_tls(ctx, &acceptor, &[]);
            }
            (Tls::NotRequested | Tls::Unavailable, _) => {
                self.tls = Tls::Unavailable;
                ctx.send(b"N");
            }
            (Tls::Handshake | Tls::DirectHandshake | Tls::Established(_), _) => {
                ctx.fatal(sqlstate::FEATURE_NOT_SUPPORTED, "unsupported frontend protocol 1234.5679");
            }
        }
    }

    fn start_tls(&self, ctx: &mut Ctx<'_>, acceptor: &Acceptor, received: &[u8]) {
        match acceptor.start() {
            Ok(ssl) => ctx.wire.secure(ctx.client.conn(), Owner::Client(ctx.client.slot()), ssl, received),
            Err(e) => {
                ctx.fatal(sqlstate::OUT_OF_MEMORY, &format!("could not begin TLS: {}", tls::reasons(&e)))
            }
        }
    }

    /// Handles a completed TLS handshake.
    pub(crate) fn on_tls_established(&mut self, ctx: &mut Ctx<'_>, secured: TlsInfo) {
        let is_direct = self.tls == Tls::DirectHandshake;
        if is_direct && !secured.is_postgresql {
            ctx.fatal(sqlstate::PROTOCOL_VIOLATION, startup::DIRECT_TLS_WITHOUT_ALPN);
            return;
        }
        self.tls = Tls::Established(Box::new(secured));
    }

    fn begin_session(&mut self, ctx: &mut Ctx<'_>, mut startup: Startup) {
        let wants_console = is_console(&ctx.config, &startup.database) && startup.replication.is_none();
        if self.is_over_limit && !wants_console {
            return ctx.refuse_surplus_client();
        }
        if let Some(text) = ctx.disabled_database_error(&startup.database) {
            return ctx.fatal(sqlstate::PROTOCOL_VIOLATION, &text);
        }
        if startup.minor() > NEWEST_MINOR || !startup.unknown_protocol_options.is_empty() {
            let unknown: Vec<&str> = startup.unknown_protocol_options.iter().map(String::as_str).collect();
            let mut out = Vec::new();
            backend::put_negotiate(&mut out, startup.minor().min(NEWEST_MINOR), &unknown);
            ctx.send(&out);
        }
        if ctx.config.cluster.is_some() {
            // The gateway has followed it, and the server would refuse it.
            startup.take_cluster();
        }
        let mut options: Vec<(String, String)> = startup
            .options
            .iter()
            .filter(|(name, _)| name != "application_name" && name != "replication")
            .cloned()
            .collect();
        let ignored = &ctx.config.ignore_startup_parameters;
        super::options::remove_ignored(&mut options, ignored, startup.replication.is_some());
        if let Some(replication) = startup.replication {
            options.push((REPLICATION_OPTION.to_owned(), replication.value().to_owned()));
            if replication == Replication::Physical {
                // The server ignores the name.
                startup.database = PHYSICAL_REPLICATION.to_owned();
            }
        }
        let minor = startup.minor();
        let target = ctx.select_database(&startup.database, &startup.user);
        if target.is_read_only {
            // The primary may step in, and a standby may be promoted.
            options.retain(|(name, _)| !name.eq_ignore_ascii_case(READ_ONLY_SETTING));
            options.push((READ_ONLY_SETTING.to_owned(), "on".to_owned()));
        }
        for (name, value) in ctx.config.default_options() {
            super::options::add_default(&mut options, name, value);
        }
        options.sort();
        let key = Rc::new(Key {
            user: startup.user,
            database: startup.database,
            target,
            options,
            defaults: Rc::default(),
        });
        ctx.client.identify(ctx.pool.known.keys.share(key), startup.application_name.map(Rc::from), minor);
        // `synchronous_standby_names` must still match the name of a standby.
        if ctx.config.application_name_add_host && startup.replication.is_none() {
            ctx.client.add_host_to_application_name();
        }
        ctx.enter_endpoint();
        self.move_options(ctx, false);
        ctx.set_log_identity();
        ctx.write_row(SessionStatus::Connecting, None);
        ctx.set_status(SessionStatus::Connecting);
        if PoolPasswd::refresh_shared(&mut ctx.shared.auth.passwords) {
            ctx.pool.passwords.set_file(Rc::clone(&ctx.shared.auth.passwords));
        }
        self.apply_hba(ctx);
    }

    /// Starts the session, or first authenticates the client by the method of the server.
    pub(super) fn continue_startup(&mut self, ctx: &mut Ctx<'_>, login: &KnownLogin) {
        ctx.client.require_login(LoginNeed::None);
        ctx.client.end_connection_wait();
        match self.phase {
            LoginPhase::AwaitingServer { is_authenticated: true } => self.complete_startup(ctx, login),
            LoginPhase::AwaitingServer { is_authenticated: false } => {
                self.on_server_auth_request(ctx, login);
            }
            _ => {}
        }
    }

    /// Starts the session: sends parameters, cancel key, the server's notices and ReadyForQuery.
    fn complete_startup(&mut self, ctx: &mut Ctx<'_>, login: &KnownLogin) {
        if self.is_over_limit {
            // The client has asked for the console, which a reload has turned into an ordinary database.
            return ctx.refuse_surplus_client();
        }
        if let Err((code, text)) = ctx.admit() {
            return ctx.fatal(code, &text);
        }
        if ctx.client.key().is_replication() {
            return self.complete(ctx, Stage::ReplicationStream);
        }
        if super::options::may_change_commits(ctx.client.key()) {
            ctx.shared.segment.commit_log.note_local_commits();
        }
        let mut parameters = login.parameters.clone();

        if parameters.get("application_name").is_some() {
            // Another client may have opened the connection.
            let name = ctx.client.application_name().unwrap_or_default();
            parameters.set(b"application_name", name.as_bytes());
        }
        if parameters.get("in_hot_standby").is_some()
            && let Some(is_standby) = is_standby_for_client(ctx, login.node)
        {
            parameters.set(b"in_hot_standby", if is_standby { b"on" } else { b"off" });
        }
        if !ctx.config.shares_connections() && self.can_start_without_server(ctx) {
            // As in pgbouncer, a session takes its place in the pool with its first statement.
            self.core.servers.release_login_servers(ctx);
        }
        self.move_options(ctx, !parameters.is_superuser());
        let path = self.with_startup_settings(&login.path, &mut parameters);
        let pid = self.process_id_at_start(ctx);
        let mut out = Vec::new();
        for (name, value) in parameters.iter() {
            backend::put_parameter_status(&mut out, name, value);
        }
        ctx.client.put_new_cancel_key(&mut out, pid);
        out.extend_from_slice(&login.notices);
        backend::put_ready(&mut out, TxStatus::Idle);
        for (name, _) in path.login.startup_settings.iter().filter(|(name, _)| sql::is_placeholder(name)) {
            define_setting(ctx, &self.core, name);
        }
        self.core.state.start(ctx.pool.known.parameters.share(parameters), login.default_isolation, &path);
        ctx.send(&out);
        self.complete(ctx, Stage::Sql);
    }

    /// Returns the process ID for a session that starts now: that of its server process only if it keeps that.
    fn process_id_at_start(&self, ctx: &mut Ctx<'_>) -> i32 {
        let shares = ctx.config.shares_connections()
            && ctx.client.key().is_poolable(true)
            && reason_not_to_share(ctx, &self.core.state).is_none();
        if !shares
            && let Some(link) = self.core.servers.links().first()
            && let Some(server) = ctx.pool.peek(link.pool_slot())
        {
            return server.pid;
        }
        ctx.shared.new_process_id(ctx.client.slot())
    }

    /// True if no server will see the client's user and password, so that only pgbalancer can check them.
    pub(super) fn is_checked_only_here(&self, ctx: &Ctx<'_>) -> bool {
        self.is_for_console(ctx) || ctx.client.has_fixed_user()
    }

    /// True if the client wants to connect to the console.
    pub(super) fn is_for_console(&self, ctx: &Ctx<'_>) -> bool {
        is_console(&ctx.config, &ctx.client.key().database)
    }
}

/// Returns the role that a new client is told, by which drivers with several hosts choose among them. `None`: the role that its known
/// login to `node` has reported. That login may be older than a change of the role, or belong to another node.
fn is_standby_for_client(ctx: &Ctx<'_>, node: NodeId) -> Option<bool> {
    let view = &ctx.view;
    if ctx.client.is_read_only() || view.has_only_standbys {
        return Some(view.primary.is_none());
    }
    let nodes = &ctx.shared.segment.nodes;
    let reaches_primary = if view.primary == Some(node) {
        match nodes.get(node).probe.pg_role {
            // Without a replication check, the last login of any worker tells the role.
            PgRole::Unknown => nodes.was_primary_after(node, u64::MAX),
            role => role == PgRole::Primary,
        }
    } else {
        // Writes will reach the primary, or wait for the next one.
        view.primary.is_some() || view.hold == QueryHold::Writes
    };
    reaches_primary.then_some(false)
}
