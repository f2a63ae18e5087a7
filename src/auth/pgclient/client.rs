//! Small blocking PostgreSQL client: logs in, runs queries, returns rows as text.
//!
//! Every call ends within its time limit, whatever the server does. For auxiliary processes and threads only:
//! the event loop of a worker must never block.

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use thiserror::Error;

use super::conninfo::with_options;
use super::cost::Meter;
use super::settings::{few_local_settings, local_search_path, local_settings, own_settings};
use super::stream::{Stream, remaining};
use crate::gss::TicketRequest;
use crate::local_trust::is_local_trust;
use crate::pool_passwd::Secret;
use crate::scram::{self, SaltedKeys};
use crate::server_login::{LoginError, RequestedAuth, ServerLogin, Step};
use crate::server_password::{self, PasswordRequest};
use base::sys::shortage;
use base::tls::{HostNames, NegotiationError, ServerTlsConfig, SslMode, Validity};
use base::wire::frame::{self, FrameError};
use base::wire::{PROTOCOL_3_0, ParseError, backend, frontend};
use bytes::BytesMut;
use postgres_protocol::IsNull;
use postgres_protocol::message::frontend::{self as messages, BindError};
use state::config::{Backend, KerberosLogin, PasswordCommand, RequireAuth};
use state::shm::Purpose;

thread_local! {
    /// The SCRAM keys of this thread's logins. The lookups of all users wait while the thread of `auth_query` logs in, and a
    /// stranger can cause such logins by naming other databases, so the keys must not be derived each time.
    static SCRAM_KEYS: RefCell<SaltedKeys> = RefCell::default();
}

/// Default for the maximum size of a message in bytes.
const MAX_MESSAGE: usize = 1 << 20;
/// Time for reading the last messages of a connection that has failed.
const LAST_MESSAGE_TIME: Duration = Duration::from_millis(100);

/// Interval for checking whether a Kerberos ticket has arrived.
const TICKET_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Server address and login parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Host name, address, or directory of a Unix socket.
    pub host: String,
    pub port: u16,
    pub user: String,
    pub database: String,
    pub application_name: &'static str,
    /// For the report of the gain.
    pub purpose: Purpose,
    /// TLS settings; `None` disables TLS.
    pub tls: Option<ServerTlsConfig>,
    /// Prints the passwords of some users, which are then used instead of others.
    pub password_command: Option<PasswordCommand>,
    /// For a server that asks for a Kerberos ticket.
    pub kerberos: Option<KerberosLogin>,
    /// Authentication methods that the server may ask for.
    pub require_auth: RequireAuth,
    /// `backend_options`.
    pub options: String,
}

impl Target {
    /// Returns the login of a user to a configured node.
    pub fn of(backend: &Backend, user: &str, database: &str) -> Target {
        Target {
            host: backend.hostname.clone(),
            port: backend.port,
            user: user.to_owned(),
            database: database.to_owned(),
            application_name: "pgbalancer",
            purpose: Purpose::Other,
            tls: backend.tls.clone(),
            password_command: backend.password_command.clone(),
            kerberos: backend.kerberos.clone(),
            require_auth: backend.require_auth,
            options: backend.options.clone(),
        }
    }
}

/// Why a connection or query failed.
#[derive(Debug, Error)]
pub enum ClientError {
    #[error("could not resolve host \"{host}\": {reason}")]
    Resolve { host: String, reason: String },
    #[error("could not resolve host \"{host}\": no answer in time")]
    ResolveTimedOut { host: String },
    #[error("failed to connect to PostgreSQL server on \"{host}:{port}\", getsockopt() failed: {source}")]
    Connect { host: String, port: u16, source: io::Error },
    /// This host lacks file descriptors, memory or ports for a connection; nothing is known about the server.
    #[error("could not connect to the server: {0}")]
    Shortage(#[source] io::Error),
    #[error("no answer in time")]
    TimedOut,
    /// The server responds, but TLS could not be established as configured.
    #[error("TLS with host \"{host}\": {reason}")]
    Tls { host: String, reason: NegotiationError },
    #[error("connection lost: {0}")]
    Io(#[source] io::Error),
    /// The query contains a null byte or is too long for the protocol. Nothing has been sent.
    #[error("could not encode the query: {0}")]
    Encode(#[source] io::Error),
    #[error("server closed the connection")]
    Closed,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Message(#[from] ParseError),
    #[error("unexpected message of type {:?}", char::from(*.0))]
    Unexpected(u8),
    #[error("message of type {:?} is too long", char::from(*.0))]
    TooLong(u8),
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error("unexpected answer to \"{0}\"")]
    Answer(&'static str),
    #[error("the address leads to a pooler or proxy, but this needs a direct connection to the server")]
    Pooled,
    /// Error reported by the server. Unless it refused the login, the connection stays usable.
    #[error("{text}")]
    Server {
        /// SQLSTATE.
        code: String,
        /// Severity, message and SQLSTATE.
        text: String,
    },
}

impl ClientError {
    /// True if the connection can run another query.
    pub fn is_connection_usable(&self) -> bool {
        matches!(self, Self::Server { .. })
    }

    /// True if the server is available, but rejects the login or the query.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Server { code, .. } => !backend::is_temporary_error(code.as_bytes()),
            error => matches!(error, Self::Login(_) | Self::Tls { .. }),
        }
    }

    /// True if the host tells that no server accepts connections.
    pub fn is_server_stopped(&self) -> bool {
        let Self::Connect { source, .. } = self else { return false };
        matches!(source.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
    }

    /// True if the server admits no login at all: it is stopped, starting or shutting down.
    pub fn is_server_closed(&self) -> bool {
        self.is_server_stopped() || matches!(self, Self::Server { code, .. } if code == "57P03")
    }

    /// True if the time limit was exceeded.
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut | Self::ResolveTimedOut { .. })
    }
}

impl From<io::Error> for ClientError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::TimedOut,
            _ if shortage::is_shortage(&error) => Self::Shortage(error),
            _ => Self::Io(error),
        }
    }
}

/// Time limits of [`Client::connect`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// For the connection attempt to each address.
    pub connect: Duration,
    /// For everything: name lookup, connection and login.
    pub whole: Duration,
}

/// Uses one duration for both time limits.
impl From<Duration> for Limits {
    fn from(limit: Duration) -> Limits {
        Limits { connect: limit, whole: limit }
    }
}

/// One row, with its values as text.
pub type Row = Vec<Option<String>>;

/// A connection that is logged in and idle.
#[derive(Debug)]
pub struct Client {
    stream: Stream,
    input: Vec<u8>,
    /// `server_version` as reported by the server.
    version: String,
    /// See [`Client::scram_iterations`].
    scram_iterations: Option<u32>,
    /// The method that the server has asked for; `None` until it has accepted the authentication.
    requested_auth: Option<RequestedAuth>,
    /// Statements that begin each transaction (`settings`); `None` until the server has accepted them.
    preamble: Option<String>,
    /// A transaction block is open, and has the settings already.
    is_in_transaction: bool,
    /// Process ID of BackendKeyData.
    announced_pid: i32,
    /// Maximum size of a message in bytes.
    message_limit: usize,
    /// See [`Client::was_terminated`].
    is_terminated: bool,
    meter: Meter,
}

impl Client {
    /// Connects and logs in.
    /// If the TLS mode permits both, retries with or without TLS when the server refuses the first way.
    ///
    /// A password command has its own time limit.
    ///
    /// # Errors
    /// The password command, the connection, TLS or the login fails, or the time is over.
    pub fn connect(
        target: &Target,
        secret: Option<&Secret>,
        limits: impl Into<Limits>,
    ) -> Result<Client, ClientError> {
        let limits = limits.into();
        let command = target.password_command.as_ref();
        let request =
            command.and_then(|from| PasswordRequest::new(from, &target.host, target.port, &target.user));
        let Some(request) = request else { return Self::connect_with(target, secret, limits) };
        if target.tls.as_ref().is_none_or(|tls| tls.mode < SslMode::VerifyCa) {
            return Err(LoginError::Command(server_password::UNVERIFIED.to_owned()).into());
        }
        let secret = request.get().map_err(LoginError::Command)?;
        match Self::connect_with(target, Some(&secret), limits) {
            // The password may have expired early.
            Err(ClientError::Server { code, .. }) if matches!(code.as_str(), "28P01" | "28000") => {
                let secret = request.fetch(Some(&secret)).map_err(LoginError::Command)?;
                Self::connect_with(target, Some(&secret), limits)
            }
            result => result,
        }
    }

    fn connect_with(target: &Target, secret: Option<&Secret>, limits: Limits) -> Result<Client, ClientError> {
        let deadline = Instant::now() + limits.whole;
        let attempt = |again| -> Result<(Client, Result<(), ClientError>), ClientError> {
            let stream = Stream::open(&target.host, target.port, limits.connect, deadline)?;
            let meter = Meter::new(target.purpose);
            let stream = match &target.tls {
                Some(wanted) => stream.negotiate_tls(&target.host, wanted, again, deadline)?,
                None => stream,
            };
            let mut client = Client {
                stream,
                input: Vec::new(),
                version: String::new(),
                scram_iterations: None,
                requested_auth: None,
                preamble: None,
                is_in_transaction: false,
                announced_pid: 0,
                message_limit: MAX_MESSAGE,
                is_terminated: false,
                meter,
            };
            let logged_in = client.log_in(target, secret, deadline);
            Ok((client, logged_in))
        };
        let (client, logged_in) = match attempt(false) {
            Err(ClientError::Tls { .. })
                if target.tls.as_ref().is_some_and(ServerTlsConfig::is_handshake_optional) =>
            {
                attempt(true)?
            }
            first => first?,
        };
        let mode = target.tls.as_ref().map_or(SslMode::Disable, |wanted| wanted.mode);
        let (client, logged_in) = match logged_in {
            Err(ClientError::Server { code, .. })
                if mode.can_retry(client.stream.is_secured(), code.as_bytes()) =>
            {
                attempt(true)?
            }
            other => (client, other),
        };
        logged_in.map(|()| client)
    }

    /// Sends no settings with the queries. For a peer that is a proxy: a SET would wait for its primary.
    pub fn without_own_settings(mut self) -> Client {
        self.preamble = Some(String::new());
        self
    }

    /// Sends only the search path and the isolation level with the queries. All settings cost more than a trivial query.
    pub fn with_few_settings(mut self) -> Client {
        self.preamble = Some(few_local_settings());
        self
    }

    /// Begins each further transaction with these statements, too. They must leave nothing in the session.
    ///
    /// # Errors
    /// The connection fails, or the time is over.
    pub fn extend_preamble(&mut self, statements: &str, limit: Duration) -> Result<(), ClientError> {
        self.preamble = Some(format!("{}{statements}; ", self.preamble(Instant::now() + limit)?));
        Ok(())
    }

    /// Calls `extend_preamble` and `rows` on a new connection. Takes one round trip if the server accepts all settings.
    ///
    /// # Errors
    /// As for `rows`. A query that fails has run twice.
    pub fn first_rows(
        &mut self,
        statements: &str,
        query: &str,
        limit: Duration,
    ) -> Result<Vec<Row>, ClientError> {
        self.preamble = Some(format!("{}{statements}; ", local_settings(self.major_version())));
        match self.rows(query, limit) {
            Err(error) if error.is_connection_usable() => {
                self.preamble = None;
                self.extend_preamble(statements, limit)?;
                self.rows(query, limit)
            }
            result => result,
        }
    }

    /// Process ID of BackendKeyData.
    pub fn announced_pid(&self) -> i32 {
        self.announced_pid
    }

    /// True if the server process is the one that the login has announced. A pooler usually announces a number of its own.
    ///
    /// # Errors
    /// The query fails, or the time is over.
    pub fn has_announced_process(&mut self, limit: Duration) -> Result<bool, ClientError> {
        Ok(self.rows("SELECT pg_catalog.pg_backend_pid()", limit)?
            == [[Some(self.announced_pid.to_string())]])
    }

    /// Gives the whole session the settings. For tasks of operators that need locks or settings across transactions.
    ///
    /// # Errors
    /// The address may lead to a pooler, a query fails, or the time is over.
    pub fn take_session(&mut self, limit: Duration) -> Result<(), ClientError> {
        if !self.has_announced_process(limit)? {
            return Err(ClientError::Pooled);
        }
        let settings =
            own_settings(self.major_version()).map(|(name, value)| format!("SET {name} = '{value}';"));
        self.rows(&settings.collect::<String>(), limit)?;
        self.preamble = Some(String::new());
        Ok(())
    }

    /// Accepts rows of up to this many bytes.
    pub fn with_message_limit(mut self, bytes: usize) -> Client {
        self.message_limit = bytes;
        self
    }

    /// Address of the server; `None` for a Unix socket.
    pub fn server_address(&self) -> Option<SocketAddr> {
        self.stream.server_address()
    }

    /// True if the server has asked for nothing because this connection comes from its own host.
    pub fn has_local_trust(&self) -> bool {
        let server = self.server_address().map(|address| address.ip());
        self.requested_auth.is_some_and(|requested| is_local_trust(requested, server))
    }

    /// Validity of the server's certificate; `None` without TLS.
    pub fn server_certificate(&self) -> Option<Validity> {
        self.stream.server_certificate()
    }

    /// Hosts in the server's certificate; `None` without TLS.
    pub fn certified_names(&self) -> Option<HostNames> {
        self.stream.certified_names()
    }

    /// True if a clean shutdown or `pg_terminate_backend()` has ended this connection, which has failed.
    pub fn was_terminated(mut self) -> bool {
        // A write may have failed before the last message was read.
        let deadline = Instant::now() + LAST_MESSAGE_TIME;
        while !self.is_terminated && self.message(deadline).is_ok() {}
        self.is_terminated
    }

    /// `scram_iterations` as the server has last reported it; `None` before PostgreSQL 16.
    pub fn scram_iterations(&self) -> Option<u32> {
        self.scram_iterations
    }

    /// Major version of the server; 0 if it is unknown.
    pub fn major_version(&self) -> u32 {
        let digits = self.version.split(|letter: char| !letter.is_ascii_digit()).next();
        digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
    }

    fn log_in(
        &mut self,
        target: &Target,
        secret: Option<&Secret>,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let mut out = Vec::new();
        let mut options = vec![
            ("user", target.user.as_str()),
            ("database", &target.database),
            ("application_name", target.application_name),
            ("client_encoding", "UTF8"),
        ];
        // The server reads the literals of a query before it runs the preamble. Poolers keep this setting for each client.
        let conforming_strings = ("standard_conforming_strings".to_owned(), "on".to_owned());
        let further_options = with_options(vec![conforming_strings], &target.options);
        options.extend(further_options.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        frontend::put_startup(&mut out, PROTOCOL_3_0, &options);
        self.send(&out, deadline)?;
        let has_certificate = target.tls.as_ref().is_some_and(|tls| tls.settings.has_login_certificate);
        let mut login = ServerLogin::new(&target.user, secret, nonce()?)
            .with_certificate(has_certificate && self.stream.is_secured())
            .with_channel_binding(self.stream.end_point())
            .with_ticket(target.kerberos.as_ref().map(|login| TicketRequest::new(login, &target.host)))
            .with_require_auth(target.require_auth);
        loop {
            let (kind, body) = self.message(deadline)?;
            match kind {
                b'R' => {
                    out.clear();
                    let request = backend::authentication(&body)?;
                    let step = SCRAM_KEYS
                        .with_borrow_mut(|keys| login.on_authentication(request, &mut out, keys))?;
                    self.requested_auth = (step == Step::Done).then(|| login.requested_auth());
                    wait_for_ticket(&mut login, &mut out, deadline)?;
                    self.send(&out, deadline)?;
                }
                b'E' => return Err(server_error(&body)?),
                b'K' if login.is_done() => self.announced_pid = backend::key_data(&body)?.0,
                b'Z' if login.is_done() => return Ok(()),
                other => return Err(ClientError::Unexpected(other)),
            }
        }
    }

    /// Runs a single statement within `limit` and returns its rows.
    ///
    /// # Errors
    /// The statement or the connection fails, or the time is over.
    pub fn rows(&mut self, query: &str, limit: Duration) -> Result<Vec<Row>, ClientError> {
        let deadline = Instant::now() + limit;
        self.send_query(query, deadline)?;
        self.read_result(|client| client.message(deadline))
    }

    /// As `rows`, for several statements in one transaction. Returns one result for each statement that has columns.
    ///
    /// # Errors
    /// As for `rows`.
    pub fn results(&mut self, statements: &str, limit: Duration) -> Result<Vec<Vec<Row>>, ClientError> {
        let deadline = Instant::now() + limit;
        let mut results = Vec::<Vec<Row>>::new();
        self.send_query(statements, deadline)?;
        self.read_result(|client| {
            loop {
                match (client.message(deadline)?, results.last_mut()) {
                    ((b'T', _), _) => results.push(Vec::new()),
                    ((b'D', body), Some(rows)) => rows.push(row(&body)?),
                    (other, _) => return Ok(other),
                }
            }
        })?;
        Ok(results)
    }

    /// Waits for the rest of an answer that was not complete in time. Then the connection can be used again.
    ///
    /// # Errors
    /// As for `rows`.
    pub fn skip_answer(&mut self, limit: Duration) -> Result<(), ClientError> {
        let deadline = Instant::now() + limit;
        self.read_result(|client| client.message(deadline)).map(drop)
    }

    /// As `rows`, for a single statement in which `$1` stands for `value`. Must not be called in a transaction block.
    ///
    /// # Errors
    /// As for `rows`.
    pub(crate) fn rows_with_parameter(
        &mut self,
        query: &str,
        value: &str,
        limit: Duration,
    ) -> Result<Vec<Row>, ClientError> {
        let deadline = Instant::now() + limit;
        let start = format!("BEGIN; {}", self.preamble(deadline)?);
        let mut out = BytesMut::new();
        // After an error the server skips all up to the Sync, so the query never runs without the settings.
        for statement in start.split_terminator("; ") {
            put_execution(&mut out, statement, None).map_err(ClientError::Encode)?;
        }
        put_execution(&mut out, query, query.contains("$1").then_some(value)).map_err(ClientError::Encode)?;
        messages::sync(&mut out);
        // After an error this rolls back.
        messages::query("COMMIT", &mut out).map_err(ClientError::Encode)?;
        self.send(&out, deadline)?;
        let rows = self.read_result(|client| client.message(deadline));
        if rows.as_ref().err().is_none_or(ClientError::is_connection_usable) {
            self.read_result(|client| client.message(deadline))?;
        }
        rows
    }

    /// As `results`, but passes each row to `each` as it arrives, with the index of its result. `limit`: for each result.
    ///
    /// # Errors
    /// As for `rows`; or `each` has failed, and the connection cannot be used any more.
    pub fn for_each_row(
        &mut self,
        query: &str,
        limit: Duration,
        each: &mut dyn FnMut(usize, Row) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let mut deadline = Instant::now() + limit;
        let mut results: usize = 0;
        self.send_query(query, deadline)?;
        self.read_result(|client| {
            loop {
                match client.message(deadline)? {
                    // The number of statements limits the whole time.
                    (b'T', _) if results < query.split(';').count() => {
                        results += 1;
                        deadline = Instant::now() + limit;
                    }
                    (b'D', body) => each(results.saturating_sub(1), row(&body)?)?,
                    other => return Ok(other),
                }
            }
        })?;
        Ok(())
    }

    /// As `rows`, but without a time limit; calls `still_waiting` whenever `interval` has passed.
    /// Only TCP keepalive ends it, if the server's host is unreachable.
    ///
    /// # Errors
    /// The statement or the connection fails.
    pub fn rows_without_limit(
        &mut self,
        query: &str,
        interval: Duration,
        still_waiting: &mut dyn FnMut(),
    ) -> Result<Vec<Row>, ClientError> {
        self.stream.enable_keepalive()?;
        self.send_query(query, Instant::now() + interval)?;
        self.read_result(|client| {
            loop {
                match client.message(Instant::now() + interval) {
                    Err(ClientError::TimedOut) => still_waiting(),
                    other => return other,
                }
            }
        })
    }

    /// Returns the statements that override the settings of the role. The first call tries them.
    fn preamble(&mut self, deadline: Instant) -> Result<String, ClientError> {
        if let Some(known) = &self.preamble {
            return Ok(known.clone());
        }
        let all = local_settings(self.major_version());
        self.send_text(&all, deadline)?;
        match self.read_result(|client| client.message(deadline)) {
            Ok(_) => Ok(self.preamble.insert(all).clone()),
            // The query may work without the others.
            Err(error) if error.is_connection_usable() => Ok(local_search_path()),
            Err(error) => Err(error),
        }
    }

    fn send_query(&mut self, query: &str, deadline: Instant) -> Result<(), ClientError> {
        // ALTER SYSTEM must be alone in its transaction, and looks up no names.
        if self.is_in_transaction || query.starts_with("ALTER SYSTEM ") {
            return self.send_text(query, deadline);
        }
        let preamble = self.preamble(deadline)?;
        self.send_text(&(preamble + query), deadline)
    }

    fn send_text(&mut self, query: &str, deadline: Instant) -> Result<(), ClientError> {
        let mut out = BytesMut::new();
        messages::query(query, &mut out).map_err(ClientError::Encode)?;
        self.send(&out, deadline)
    }

    /// Collects the result of a query from the messages that `next` returns.
    fn read_result(
        &mut self,
        mut next: impl FnMut(&mut Client) -> Result<(u8, Vec<u8>), ClientError>,
    ) -> Result<Vec<Row>, ClientError> {
        let mut rows = Vec::new();
        let mut refused = None;
        loop {
            let (kind, body) = next(self)?;
            match kind {
                b'D' => rows.push(row(&body)?),
                // The socket may stay open: a program that the session has started can inherit it.
                b'E' if backend::error(&body)?.is_fatal() => return Err(ClientError::Closed),
                b'E' => refused = Some(server_error(&body)?),
                b'Z' => {
                    self.is_in_transaction = body != b"I";
                    return refused.map_or(Ok(rows), Err);
                }
                b'1' | b'2' | b'T' | b'C' | b'I' => (),
                other => return Err(ClientError::Unexpected(other)),
            }
        }
    }

    fn send(&mut self, bytes: &[u8], deadline: Instant) -> Result<(), ClientError> {
        self.stream.set_timeout(remaining(deadline)?)?;
        Ok(self.stream.write_all(bytes)?)
    }

    /// Returns the next message, without parameter changes, notices and notifications.
    fn message(&mut self, deadline: Instant) -> Result<(u8, Vec<u8>), ClientError> {
        loop {
            if let Some((kind, body)) = self.buffered()? {
                match kind {
                    b'S' => self.note_parameter(&body)?,
                    // In an immediate shutdown, this warning is the last message.
                    b'N' if matches!(backend::error(&body)?.code, b"57P01" | b"57P02") => {
                        return Err(ClientError::Closed);
                    }
                    b'N' | b'A' => (),
                    b'Z' => {
                        self.meter.on_ready();
                        return Ok((kind, body));
                    }
                    b'E' => {
                        let fields = backend::error(&body)?;
                        // After a crash of the postmaster, other routines report the same code.
                        self.is_terminated |=
                            fields.code == b"57P01" && fields.routine == Some(b"ProcessInterrupts");
                        return Ok((kind, body));
                    }
                    _ => return Ok((kind, body)),
                }
                continue;
            }
            self.stream.set_timeout(remaining(deadline)?)?;
            let mut chunk = [0; 8192];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(ClientError::Closed),
                Ok(count) => self.input.extend_from_slice(chunk.get(..count).unwrap_or_default()),
                // Interrupted by a signal, such as SIGCONT: the connection is unaffected.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn buffered(&mut self) -> Result<Option<(u8, Vec<u8>)>, ClientError> {
        let Some(header) = frame::header(&self.input)? else { return Ok(None) };
        if header.length > self.message_limit {
            return Err(ClientError::TooLong(header.kind));
        }
        if self.input.len() < header.length {
            return Ok(None);
        }
        let message = self.input[5..header.length].to_vec();
        self.input.drain(..header.length);
        Ok(Some((header.kind, message)))
    }

    fn note_parameter(&mut self, body: &[u8]) -> Result<(), ClientError> {
        match backend::parameter_status(body)? {
            (b"server_version", value) => self.version = String::from_utf8_lossy(value).into_owned(),
            (b"scram_iterations", value) => {
                self.scram_iterations = String::from_utf8_lossy(value).parse().ok()
            }
            _ => {}
        }
        Ok(())
    }
}

impl Drop for Client {
    /// Sends Terminate, so that the server does not log a lost connection. Gives up if that would block.
    fn drop(&mut self) {
        // A server that waits for a password would log Terminate as an error, but not the end of the connection.
        if self.requested_auth.is_none() {
            return;
        }
        let mut out = BytesMut::new();
        messages::terminate(&mut out);
        let _ = self.stream.set_timeout(Duration::from_millis(1)).and_then(|()| self.stream.write_all(&out));
    }
}

/// Appends Parse, Bind and Execute for an unnamed statement. Its parameter and its results are in text format.
fn put_execution(out: &mut BytesMut, statement: &str, parameter: Option<&str>) -> io::Result<()> {
    let as_text = |value: &str, out: &mut BytesMut| {
        out.extend_from_slice(value.as_bytes());
        Ok(IsNull::No)
    };
    messages::parse("", statement, [], out)?;
    messages::bind("", "", [], parameter, as_text, [], out).map_err(|error| match error {
        BindError::Conversion(error) => io::Error::other(error),
        BindError::Serialization(error) => error,
    })?;
    messages::execute("", 0, out)
}

/// Leaves half of the remaining time to the server, so that a slow KDC does not make it look dead.
fn wait_for_ticket(login: &mut ServerLogin, out: &mut Vec<u8>, deadline: Instant) -> Result<(), LoginError> {
    let started = Instant::now();
    while login.is_awaiting_ticket() {
        if started.elapsed() >= deadline.saturating_duration_since(started) / 2 {
            return Err(LoginError::ticket_timeout());
        }
        std::thread::sleep(TICKET_POLL_INTERVAL);
        login.send_ticket(out)?;
    }
    Ok(())
}

fn nonce() -> Result<String, ClientError> {
    let mut filled = Ok(());
    let nonce = scram::nonce(&mut |bytes| filled = getrandom::fill(bytes));
    filled.map_err(|error| ClientError::Io(io::Error::other(error)))?;
    Ok(nonce)
}

fn row(body: &[u8]) -> Result<Row, ClientError> {
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    Ok(backend::data_row(body)?.into_iter().map(|value| value.map(text)).collect())
}

fn server_error(body: &[u8]) -> Result<ClientError, ClientError> {
    let fields = backend::error(body)?;
    let code = String::from_utf8_lossy(fields.code).into_owned();
    Ok(ClientError::Server { code, text: fields.to_string() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::thread;

    use super::*;
    use base::wire::backend::{Column, Notice, TxStatus};

    const LIMIT: Duration = Duration::from_secs(5);

    /// Runs `test` with a server for one client.
    /// It answers the first packet and each query with the next of `answers`.
    fn with_server<T>(answers: Vec<Vec<u8>>, test: impl FnOnce(&Target) -> T) -> T {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join(".s.PGSQL.5432")).unwrap();
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for answer in answers {
                let _ = stream.read(&mut [0; 4096]).unwrap();
                stream.write_all(&answer).unwrap();
            }
            // Waits until the client has disconnected.
            let _ = stream.read_to_end(&mut Vec::new());
        });
        let found = test(&target(dir.path().to_str().unwrap(), 5432));
        server.join().unwrap();
        found
    }

    fn target(host: &str, port: u16) -> Target {
        let user = "ann".to_owned();
        let database = "db".to_owned();
        Target {
            host: host.to_owned(),
            port,
            user,
            database,
            application_name: "test",
            purpose: Purpose::Other,
            tls: None,
            password_command: None,
            kerberos: None,
            require_auth: Default::default(),
            options: String::new(),
        }
    }

    fn welcome() -> Vec<u8> {
        let mut out = Vec::new();
        backend::put_auth_ok(&mut out);
        backend::put_parameter_status(&mut out, b"server_version", b"15.4 (Debian)");
        backend::put_key_data(&mut out, 1, &[0; 4]);
        backend::put_ready(&mut out, TxStatus::Idle);
        out
    }

    fn refusal(ready: bool) -> Vec<u8> {
        let mut out = Vec::new();
        let notice = Notice { severity: "ERROR", code: "42501", message: "no", detail: None, hint: None };
        backend::put_error(&mut out, &notice);
        if ready {
            backend::put_ready(&mut out, TxStatus::Idle);
        }
        out
    }

    #[test]
    fn query_returns_rows_or_server_error() {
        let mut result = Vec::new();
        backend::put_row_description(
            &mut result,
            &[Column { name: "a", type_oid: 25, type_len: -1, format: 0 }],
        );
        backend::put_data_row(&mut result, &[Some(b"x"), None]);
        backend::put_command_complete(&mut result, "SELECT 1");
        backend::put_ready(&mut result, TxStatus::Idle);
        with_server(vec![welcome(), refusal(true), result], |target| {
            let mut client = Client::connect(target, None, LIMIT).unwrap().without_own_settings();
            assert_eq!(client.major_version(), 15);
            let refused = client.rows("SELECT 1", LIMIT).unwrap_err();
            assert!(refused.is_connection_usable());
            assert_eq!(refused.to_string(), "ERROR: no (42501)");
            assert_eq!(client.rows("SELECT 1", LIMIT).unwrap(), [[Some("x".to_owned()), None]]);
        });
    }

    #[test]
    fn query_with_a_null_byte_is_refused_instead_of_truncated() {
        with_server(vec![welcome()], |target| {
            let mut client = Client::connect(target, None, LIMIT).unwrap().with_few_settings();
            let query = "DELETE FROM t\0 WHERE id = 1";
            assert!(matches!(client.rows(query, LIMIT), Err(ClientError::Encode(_))));
            assert!(matches!(client.rows_with_parameter(query, "", LIMIT), Err(ClientError::Encode(_))));
        });
    }

    #[test]
    fn query_with_a_parameter_takes_one_round_trip() {
        let mut result = Vec::new();
        backend::put_data_row(&mut result, &[Some(b"x"), None]);
        backend::put_ready(&mut result, TxStatus::InTransaction);
        backend::put_ready(&mut result, TxStatus::Idle);
        with_server(vec![welcome(), result], |target| {
            let mut client = Client::connect(target, None, LIMIT).unwrap().with_few_settings();
            let rows = client.rows_with_parameter("SELECT $1, NULL", "x", LIMIT).unwrap();
            assert_eq!(rows, [[Some("x".to_owned()), None]]);
        });
    }

    #[test]
    fn last_message_of_a_server_ends_the_query_on_an_open_socket() {
        let notice =
            |severity| Notice { severity, code: "57P01", message: "shutdown", detail: None, hint: None };
        let mut fast = Vec::new();
        let mut immediate = Vec::new();
        backend::put_error(&mut fast, &notice("FATAL"));
        backend::put_notice(&mut immediate, &notice("WARNING"));
        for answer in [fast, immediate] {
            with_server(vec![welcome(), answer], |target| {
                let mut client = Client::connect(target, None, LIMIT).unwrap().without_own_settings();
                assert!(matches!(client.rows("SELECT 1", LIMIT), Err(ClientError::Closed)));
            });
        }
    }

    #[test]
    fn failed_logins_are_reported() {
        let mut ready_at_once = Vec::new();
        backend::put_ready(&mut ready_at_once, TxStatus::Idle);
        let mut wants_password = Vec::new();
        backend::put_auth_md5(&mut wants_password, [1; 4]);
        let cases = [
            (refusal(false), "ERROR: no (42501)"),
            (ready_at_once, "unexpected message of type 'Z'"),
            (wants_password, "pool_passwd file does not contain an entry"),
            (b"HTTP/1.1 400".to_vec(), "invalid length"),
            (b"D\x10\0\0\0".to_vec(), "too long"),
        ];
        for (answer, expected) in cases {
            let text = with_server(vec![answer], |target| {
                Client::connect(target, None, LIMIT).unwrap_err().to_string()
            });
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn silent_server_is_given_up_after_the_limit() {
        let begun = Instant::now();
        let limits = Limits { connect: LIMIT, whole: Duration::from_millis(50) };
        with_server(vec![Vec::new()], |target| {
            let error = Client::connect(target, None, limits).unwrap_err();
            assert!(matches!(error, ClientError::TimedOut), "{error}");
        });
        assert!(begun.elapsed() < LIMIT);
    }

    #[test]
    fn missing_server_is_a_connection_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = Client::connect(&target(dir.path().to_str().unwrap(), 1), None, LIMIT).unwrap_err();
        assert!(error.to_string().starts_with("failed to connect to PostgreSQL server on"), "{error}");
    }
}
