//! Startup of a server connection, from the startup packet to ReadyForQuery. No I/O: frames in, bytes out.
//!
//! After the authentication, the login runs `database_connect_query` if there is one. Then internal queries read the *defaults*,
//! which are the settings that the connection starts with, such as those of `ALTER ROLE … SET`. The pool needs them to give each
//! client the settings that a direct connection would have (`logins/defaults.rs`).

use std::rc::Rc;
use std::time::Instant;

use crate::pool::class::Class;
use crate::pool::known_values::KnownValues;
use crate::pool::logins::{Found, defaults_query};
use crate::pool::roles::ROLES_SQL;
use crate::pool::{Failure, FailureKind, Key, Phase, ServerConn, ServerParameters, UserRoles};
use auth::scram::{SaltedKeys, ScramError};
use auth::server_login::{LoginError, RequestedAuth, ServerLogin};
use base::wire::frame::Header;
use base::wire::{backend, frame, frontend};
use routing::catalog::scope::{LoginDefaults, SearchPath, SessionPath};
use sql::Isolation;

/// State after a frame.
pub(super) enum Progress {
    /// More frames must come; the output may contain bytes to send.
    More,
    /// ReadyForQuery was received.
    Ready,
}

/// A login in progress.
pub struct Login {
    auth: ServerLogin,
    /// Process id of the server process, as in BackendKeyData.
    pid: i32,
    cancel_key: Vec<u8>,
    parameters: ServerParameters,
    /// NoticeResponse messages.
    notices: Vec<u8>,
    /// Answers to `DEFAULTS_SQL`; `None` if one is not UTF-8.
    defaults: Vec<Option<Rc<str>>>,
    is_replication: bool,
    user: String,
    found: Found,
    /// The client's statement must be the first one on this connection, as an update of TimescaleDB requires. So an empty query is
    /// sent instead of the queries for the defaults.
    pub(super) stays_unused: bool,
    /// Roles of the user; `None` if they are not queried.
    roles: Option<Vec<String>>,
    /// True if `client_connection_check_interval` is on ([`Found::checks_client`]). Set by `take_found`.
    checks_client: bool,
    /// True if a library of the server may record or match the literals of statements ([`Found::needs_literals`]). Set by
    /// `take_found`.
    needs_literals: bool,
    is_authenticated: bool,
    /// `database_connect_query`, until it is answered.
    connect_query: Option<String>,
    /// Number of queries that are not answered yet.
    outstanding_queries: usize,
    /// When the last message was sent, until its response begins.
    pub(super) sent_at: Option<Instant>,
}

/// Queries settings that the server does not report, and that may be set for the role. SHOW takes no snapshot.
const DEFAULTS_SQL: &[u8] = b"SHOW default_transaction_isolation; SHOW search_path; SHOW role; \
    SHOW idle_in_transaction_session_timeout; SHOW statement_timeout";

/// Follows `DEFAULTS_SQL` from PostgreSQL 17 on.
const NEWER_DEFAULTS_SQL: &[u8] = b"; SHOW transaction_timeout";

/// Queries only the default isolation level. For both kinds of replication, SHOW is a command that must stand alone.
const ISOLATION_SQL: &[u8] = b"SHOW default_transaction_isolation";

impl Login {
    /// Starts a login and appends the startup packet to `out`.
    pub(super) fn start(
        user: &str,
        database: &str,
        application_name: Option<&str>,
        options: &[(String, String)],
        auth: ServerLogin,
        out: &mut Vec<u8>,
    ) -> Login {
        let mut packet = vec![("user", user), ("database", database)];
        packet.extend(options.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        packet.extend(application_name.map(|name| ("application_name", name)));
        frontend::put_startup(out, base::wire::PROTOCOL_3_0, &packet);
        Login {
            auth,
            pid: 0,
            cancel_key: Vec::new(),
            parameters: ServerParameters::default(),
            notices: Vec::new(),
            defaults: Vec::new(),
            is_replication: options.iter().any(|(name, _)| name == crate::pool::REPLICATION_OPTION),
            user: user.to_owned(),
            found: Found::default(),
            roles: None,
            stays_unused: false,
            checks_client: false,
            needs_literals: false,
            is_authenticated: false,
            connect_query: None,
            outstanding_queries: 0,
            sent_at: None,
        }
    }

    /// Adds a query that runs before those for the defaults. Its error fails the login, because the query may restrict the session.
    pub(super) fn with_connect_query(mut self, query: Option<&str>) -> Login {
        self.connect_query = match (self.connect_query, query) {
            // The first query may end with a `--` comment, which would swallow the semicolon without the newline.
            (Some(first), Some(next)) => Some(format!("{first}\n;{next}")),
            (first, next) => first.or(next.map(str::to_owned)),
        };
        self
    }

    /// True if the server has `transaction_timeout` and login triggers.
    fn is_17_or_newer(&self) -> bool {
        self.parameters.major_version() >= Some(17)
    }

    /// Called at ReadyForQuery. Sends `database_connect_query` first if there is one, and waits for its result, because it may change
    /// the defaults. Then sends the queries for the defaults and the roles.
    fn send_queries(&mut self, out: &mut Vec<u8>) {
        if std::mem::replace(&mut self.is_authenticated, true) {
            self.connect_query = None;
        }
        if let Some(query) = &self.connect_query {
            return frontend::put_query(out, query.as_bytes());
        }
        self.outstanding_queries = 1 + usize::from(self.roles.is_some());
        let query = if self.stays_unused {
            Vec::new()
        } else if self.is_replication {
            ISOLATION_SQL.to_vec()
        } else {
            let newer = if self.is_17_or_newer() { NEWER_DEFAULTS_SQL } else { b"" };
            [DEFAULTS_SQL, newer, b"; ", defaults_query(&self.user, self.is_17_or_newer()).as_bytes()]
                .concat()
        };
        frontend::put_query(out, &query);
        if self.roles.is_some() {
            frontend::put_query(out, ROLES_SQL);
        }
    }

    /// Makes the login also read the roles that the user is a member of. They are needed only if a timeout is configured for a
    /// role.
    pub(super) fn with_roles(mut self, are_needed: bool) -> Login {
        self.roles = are_needed.then(Vec::new);
        self
    }

    /// Returns the authentication method that the server requested.
    pub(crate) fn requested_auth(&self) -> RequestedAuth {
        self.auth.requested_auth()
    }

    /// True if the server has accepted the password, or has required none.
    pub(in crate::pool) fn has_passed_authentication(&self) -> bool {
        self.auth.is_done()
    }

    /// True if the login waits for a Kerberos ticket, and not for the server.
    pub(in crate::pool) fn is_awaiting_ticket(&self) -> bool {
        self.auth.is_awaiting_ticket()
    }

    /// Takes the result of the query for the role defaults (`logins/defaults.rs`) out of a complete login.
    pub(super) fn take_found(&mut self) -> Found {
        self.checks_client = self.found.checks_client();
        if self.is_17_or_newer() {
            let shown = |at: usize| self.defaults.get(at)?.as_deref();
            self.found.finish_triggers([("search_path", shown(1)), ("statement_timeout", shown(4))]);
        }
        self.needs_literals = self.stays_unused || self.found.needs_literals();
        std::mem::take(&mut self.found)
    }

    /// Returns the default isolation level.
    fn isolation(&self) -> Option<Isolation> {
        Isolation::parse(self.defaults.first()?.as_deref()?)
    }

    /// Returns the search path, role and time limits with which the connection starts, from the answers to `DEFAULTS_SQL`.
    /// `has_trigger`: a login trigger may have run.
    fn path(&self, key: &Key, has_trigger: bool) -> Rc<SessionPath> {
        let reported = self.parameters.get("session_authorization").unwrap_or(key.user.as_bytes());
        let user = std::str::from_utf8(reported).ok().map(Rc::from);
        let path = match self.defaults.as_slice() {
            [_, setting, Some(role), ..] if &**role == "none" => {
                SearchPath { setting: setting.clone(), role: user.clone() }
            }
            [_, setting, role, ..] => SearchPath { setting: setting.clone(), role: role.clone() },
            _ => SearchPath::default(),
        };
        let millis =
            |at: usize| self.defaults.get(at).and_then(|it| sql::milliseconds(it.as_deref()?)).unwrap_or(0);
        let has_run_code = has_trigger || key.connect_query().is_some();
        SessionPath::new(
            Rc::new(LoginDefaults {
                dbname: key.dbname().to_owned(),
                user,
                path: path.clone(),
                has_run_code,
                transaction_limits: [3, 5].map(millis),
                checks_client: self.checks_client,
                statement_timeout: millis(4),
                needs_literals: self.needs_literals,
                startup_settings: Vec::new(),
            }),
            path,
        )
    }

    /// Appends the answer that had to wait for a thread, if it is ready now: a Kerberos ticket or a SCRAM proof.
    pub(super) fn resume(&mut self, out: &mut Vec<u8>, keys: &mut SaltedKeys) -> Result<(), Failure> {
        self.auth.send_ticket(out).map_err(|error| self.to_failure(&error))?;
        self.auth.send_proof(out, keys).map_err(|error| self.to_failure(&error))
    }

    /// Classifies an error of our own side of the authentication, so that the session knows whether it can try again.
    fn to_failure(&self, error: &LoginError) -> Failure {
        let requested_auth = self.auth.requested_auth();
        let text = error.to_string();
        match error {
            LoginError::NoSecret { .. } => Failure::no_password(text, requested_auth),
            // The client can send the password that a hash in pool_passwd does not reveal.
            LoginError::Unusable { .. } if requested_auth == RequestedAuth::Password => {
                Failure::no_password(text, requested_auth)
            }
            LoginError::Scram(ScramError::OtherVerifier) => {
                Failure { kind: FailureKind::Denied, ..Failure::permanent(text) }
            }
            // A full queue says nothing about the password or the server, so the session may try again.
            LoginError::Derivation(_) => Failure::shortage(text),
            _ => Failure::permanent(text),
        }
    }

    /// Handles one message of the server, and appends any answer to `out`. The first ReadyForQuery ends the authentication and starts
    /// our own queries, and the one after the last of these queries ends the login.
    ///
    /// # Errors
    /// The server rejected the login or violated the protocol.
    pub(super) fn on_message(
        &mut self,
        header: Header,
        frame: &[u8],
        out: &mut Vec<u8>,
        keys: &mut SaltedKeys,
    ) -> Result<Progress, Failure> {
        let body = frame::body(frame);
        let broken =
            |e: &dyn std::fmt::Display| Failure::permanent(format!("invalid message during startup: {e}"));
        match header.kind {
            backend::AUTHENTICATION => {
                let message = backend::authentication(body).map_err(|e| broken(&e))?;
                self.auth.on_authentication(message, out, keys).map_err(|error| self.to_failure(&error))?;
            }
            backend::PARAMETER_STATUS => {
                let (name, value) = backend::parameter_status(body).map_err(|e| broken(&e))?;
                self.parameters.set(name, value);
            }
            backend::BACKEND_KEY_DATA => {
                let (pid, key) = backend::key_data(body).map_err(|e| broken(&e))?;
                self.pid = pid;
                self.cancel_key = key.to_vec();
            }
            backend::READY_FOR_QUERY if !self.auth.is_done() => return Err(broken(&LoginError::OutOfOrder)),
            backend::READY_FOR_QUERY if self.outstanding_queries == 1 => return Ok(Progress::Ready),
            backend::READY_FOR_QUERY if self.outstanding_queries > 1 => self.outstanding_queries -= 1,
            backend::READY_FOR_QUERY if body != b"I" => {
                return Err(Failure::permanent(
                    "database_connect_query leaves a transaction open".to_owned(),
                ));
            }
            backend::READY_FOR_QUERY => self.send_queries(out),
            backend::DATA_ROW | backend::EMPTY_QUERY_RESPONSE | backend::NOTICE_RESPONSE
                if self.is_authenticated && self.connect_query.is_some() => {}
            backend::DATA_ROW if self.is_authenticated => {
                let row = backend::data_row(body).map_err(|e| broken(&e))?;
                let value = row.first().copied().flatten().and_then(|value| std::str::from_utf8(value).ok());
                if let Some(roles) = &mut self.roles
                    && self.outstanding_queries == 1
                {
                    roles.extend(value.map(str::to_owned));
                } else if row.len() > 1 {
                    self.found.add_row(&row);
                } else {
                    self.defaults.push(value.map(Rc::from));
                }
            }
            backend::ROW_DESCRIPTION | backend::COMMAND_COMPLETE | backend::EMPTY_QUERY_RESPONSE
                if self.is_authenticated => {}
            backend::ERROR_RESPONSE => {
                let fields = backend::error(body).map_err(|e| broken(&e))?;
                if self.outstanding_queries == 0 || fields.is_fatal() {
                    return Err(Failure::from_server_error(frame.to_vec(), &fields));
                }
                base::log!(Warning, "could not read the defaults of a login: {fields}");
                self.found.has_failed = true;
            }
            backend::NOTICE_RESPONSE => self.notices.extend_from_slice(frame),
            backend::NEGOTIATE_PROTOCOL_VERSION => {}
            kind => {
                return Err(Failure::permanent(format!("invalid message {:?} during startup", kind as char)));
            }
        }
        Ok(Progress::More)
    }
}

impl ServerConn {
    /// Stores what the completed login has found, and leaves the connection in the phase `CheckedOut`. The caller makes it idle if
    /// nobody waits for it.
    pub(in crate::pool) fn finish_login(
        &mut self,
        parameters: &mut KnownValues<ServerParameters>,
        roles: &mut UserRoles,
        unix_now: u64,
    ) {
        let Phase::Login(login) = std::mem::replace(&mut self.phase, Phase::CheckedOut) else { return };
        self.login.auth_kind = login.requested_auth();
        self.login.default_isolation = login.isolation();
        self.login.path = login.path(&self.key, self.has_login_trigger());
        self.pid = login.pid;
        self.login.cancel_key = login.cancel_key;
        self.login.parameters = parameters.share(login.parameters);
        self.login.login_notices = login.notices.into();
        self.login.command_password = None;
        if let Some(found) = login.roles {
            roles.set(&self.key.user, found);
        }
        self.attempt.deadline = None;
        self.usage.opened_at = unix_now;
        self.mark_checked_out(unix_now);
        self.class = if self.is_bound_by_login() {
            Class::BOUND
        } else {
            Class::new(&self.key, self.login.requires_proof).with_settings(self.setting_mask())
        };
    }
}

#[test]
fn server_must_complete_the_authentication() {
    let mut out = Vec::new();
    let ready = b"Z\0\0\0\x05I";
    let mut login =
        Login::start("ann", "shop", None, &[], ServerLogin::new("ann", None, String::new()), &mut out);
    let header = base::wire::frame::header(ready).unwrap().unwrap();
    let error = login.on_message(header, ready, &mut out, &mut SaltedKeys::new()).err().unwrap().text;
    assert!(error.contains("authentication message out of order"), "{error}");
}
