//! Authenticates clients: by pool_hba.conf, or else by the method of the first server.
//!
//! A cleartext password is checked with pool_passwd, PAM or LDAP. If none of them knows the user, the first
//! server decides, provided that it requires a password. Blocking checks run in other threads while the
//! session waits.

use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use super::gss::GssLogin;
use super::user_lookup::Purpose;
use super::{Login, LoginPhase};
use crate::pool::{Failure, FailureKind, KnownLogin};
use crate::session::client::Ctx;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::worker_state::WorkerTask;
use auth::client_login::{AuthMethod, ClientLogin, Outcome, check_password};
use auth::external::{LookupRequest, LookupResult};
use auth::hba::{self, HbaMatch, Host, Interface, Map, Method};
use auth::password::Password;
use auth::pool_passwd::Secret;
use auth::server_login::RequestedAuth;
use base::sys::random;
use base::wire::error_origin::{self, ErrorCode};
use base::wire::frame::Header;
use base::wire::frontend;
use base::wire::{backend, sqlstate};
use state::config::Profile;
use state::shm::CountedFailure;

const TOO_MANY_WAITING: &str = "too many clients are waiting for authentication, try again later";
const UNCHECKED_PASSWORD: &str = "the user is not in pool_passwd, and the server requires no password: \
    demand one in pg_hba.conf, or set allow_server_trust = on";
const TOO_MANY_FAILED_LOGINS: &str = "too many failed logins from this address, try again later";

/// Checks the client's response.
#[derive(Debug, Clone)]
pub(crate) enum PasswordChecker {
    /// pool_passwd or `auth_query`; for cleartext passwords of unknown users, the server.
    Internal,
    OAuth(Arc<hba::OAuth>),
    Pam(Arc<hba::Pam>),
    Ldap(Arc<hba::Ldap>),
}

/// A request that another thread works on.
pub(crate) enum ExternalCheck {
    /// The client's host name.
    HostName,
    /// The name of the client's system user.
    Peer(Option<Arc<Map>>),
    /// The client's OAuth token.
    Token,
    /// The client's Kerberos token.
    Gss(GssLogin),
    /// The client's password. `server_password`: the password to use for the servers if it is correct.
    Password { method: &'static str, server_password: Option<Rc<Secret>> },
}

impl Login {
    /// Applies pool_hba.conf; without it, the authentication method of the server applies.
    pub(super) fn apply_hba(&mut self, ctx: &mut Ctx<'_>) {
        let Some(rules) = &ctx.shared.auth.hba else {
            if self.is_checked_only_here(ctx) {
                let is_md5 =
                    matches!(ctx.shared.auth.passwords.get(&ctx.client.key().user), Some(Secret::Md5(_)));
                return self.find_user_secret(ctx, if is_md5 { AuthMethod::Md5 } else { AuthMethod::Scram });
            }
            self.phase = LoginPhase::AwaitingServer { is_authenticated: false };
            return self.attach_first_server(ctx);
        };
        let client = hba::Client {
            peer: ctx.client.peer().ip().map_or(hba::Peer::Local, hba::Peer::Ip),
            tls: self.tls.is_on(),
            user: &ctx.client.key().user,
            database: &ctx.client.key().database,
            is_physical_replication: ctx.client.key().is_physical_replication(),
            host: match &self.verified_host {
                None => Host::NotLookedUp,
                Some(None) => Host::NoName,
                Some(Some(name)) => Host::Named(name),
            },
            groups: self.groups.as_deref(),
            interfaces: &interfaces,
        };
        let found = rules.find_rule(&client);
        let admits = |found: &HbaMatch<'_>| matches!(found, HbaMatch::Rule(rule) if !matches!(rule.method, Method::Reject));
        let needs_tls = || {
            !client.tls
                && !admits(&found)
                && ctx.config.offers_tls()
                && admits(&rules.find_rule(&hba::Client { tls: true, ..client }))
        };
        let method = match found {
            HbaMatch::Rule(rule) if rule.needs_known_user && !self.is_known_user => {
                return self.require_known_user(ctx);
            }
            HbaMatch::Rule(_) | HbaMatch::NoMatch if !ctx.config.pgpool_quirks && needs_tls() => {
                return self.refuse(ctx, NEEDS_TLS, "no pool_hba.conf entry");
            }
            HbaMatch::Rule(rule) => rule.method.clone(),
            HbaMatch::NoMatch => return self.reject_by_hba(ctx, "no pool_hba.conf entry"),
            HbaMatch::NeedsHostName => return self.look_up_host_name(ctx),
            HbaMatch::NeedsGroups => return self.look_up_user(ctx, Purpose::Groups),
        };
        self.has_hba_rule = true;
        match method {
            Method::Trust => self.start_authentication(ctx, AuthMethod::Trust, PasswordChecker::Internal),
            Method::OAuth(options) => self.request_token(ctx, options),
            Method::Reject => self.reject_by_hba(ctx, "pool_hba.conf rejects connection"),
            Method::Md5 => self.find_user_secret(ctx, AuthMethod::Md5),
            Method::ScramSha256 => self.find_user_secret(ctx, AuthMethod::Scram),
            Method::Password if self.may_pass_trust_on(ctx) => {
                self.phase = LoginPhase::AwaitingServer { is_authenticated: false };
                self.attach_first_server(ctx);
            }
            Method::Password => self.find_user_secret(ctx, AuthMethod::Clear),
            Method::Cert(map) => self.check_certificate(ctx, map.as_deref()),
            Method::Peer(map) => self.check_peer(ctx, map),
            Method::Gss(options) => self.start_gss(ctx, options),
            Method::Pam(options) => {
                self.start_authentication(ctx, AuthMethod::Clear, PasswordChecker::Pam(options))
            }
            Method::Ldap(options) => {
                self.start_authentication(ctx, AuthMethod::Clear, PasswordChecker::Ldap(options))
            }
        }
    }

    /// True if the server is tried without a password first. Drivers fail if they are asked for one that they lack.
    fn may_pass_trust_on(&self, ctx: &mut Ctx<'_>) -> bool {
        ctx.config.allow_server_trust
            && !self.is_checked_only_here(ctx)
            && ctx.config.auth_query.is_empty()
            && ctx.shared.auth.passwords.get(&ctx.client.key().user).is_none()
            && self
                .first_node(ctx)
                .and_then(|node| ctx.pool.logins.known_login(node, ctx.client.key()))
                .is_none_or(|login| login.auth_kind == RequestedAuth::Trust)
    }

    fn look_up_host_name(&mut self, ctx: &mut Ctx<'_>) {
        match ctx.client.peer().ip() {
            Some(ip) => self.start_external_check(ctx, ExternalCheck::HostName, LookupRequest::Host(ip)),
            None => self.reject_by_hba(ctx, "no pool_hba.conf entry"),
        }
    }

    pub(super) fn start_external_check(
        &mut self,
        ctx: &mut Ctx<'_>,
        check: ExternalCheck,
        request: LookupRequest,
    ) {
        self.phase = LoginPhase::AwaitingExternalCheck { check: Box::new(check) };
        ctx.shared.tasks.push(WorkerTask::RunExternalCheck {
            client: ctx.client.slot(),
            session: ctx.client.number(),
            request,
        });
    }

    /// Handles the answer of another thread.
    pub(crate) fn on_external_result(&mut self, ctx: &mut Ctx<'_>, answer: LookupResult) {
        if !matches!(self.phase, LoginPhase::AwaitingExternalCheck { .. }) {
            return;
        }
        let LoginPhase::AwaitingExternalCheck { check } =
            std::mem::replace(&mut self.phase, LoginPhase::AwaitingStartup)
        else {
            return;
        };
        match (*check, answer) {
            (ExternalCheck::Peer(map), LookupResult::SystemUser(name)) => {
                self.on_peer_name(ctx, map.as_deref(), name)
            }
            (ExternalCheck::Gss(login), LookupResult::Gss(result)) => self.on_gss_result(ctx, login, result),
            (ExternalCheck::HostName, LookupResult::Host(name)) => {
                self.verified_host = Some(name);
                self.apply_hba(ctx);
            }
            (ExternalCheck::Token, LookupResult::Token(verdict)) => self.on_token_checked(ctx, verdict),
            (ExternalCheck::Password { server_password: kept, .. }, LookupResult::Checked(Ok(()))) => {
                ctx.client.keep_secret(kept);
                self.accept(ctx);
            }
            (ExternalCheck::Password { method, .. }, LookupResult::Checked(Err(why))) => {
                let text = format!("{method} authentication failed for user \"{}\"", ctx.client.key().user);
                self.reject_authentication(ctx, sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &text, &why);
            }
            (_, LookupResult::Failed(why)) => reject_overloaded(ctx, &why),
            _ => {
                self.reject_authentication(
                    ctx,
                    sqlstate::INTERNAL_ERROR,
                    "client authentication failed",
                    "unexpected answer of the authentication thread",
                );
            }
        }
    }

    fn check_certificate(&mut self, ctx: &mut Ctx<'_>, map: Option<&Map>) {
        let peer_name = self.tls.peer_name();
        let user = &*ctx.client.key().user;
        let is_allowed = |name: &str| map.map_or(name == user, |map| map.allows(name, user));
        if peer_name.is_some_and(|name| is_allowed(name)) {
            base::log!(
                Log,
                "SSL certificate authentication for user \"{user}\" with Pgpool-II is successful"
            );
            return self.start_authentication(ctx, AuthMethod::Trust, PasswordChecker::Internal);
        }
        let why = match (peer_name, map) {
            (Some(name), None) => format!("the certificate is for \"{name}\""),
            (Some(name), Some(map)) => {
                format!(
                    "the certificate is for \"{name}\", which map \"{}\" does not allow for this user",
                    map.name
                )
            }
            (None, _) => "connection has no verified client certificate with a common name".to_owned(),
        };
        base::log!(Log, "SSL certificate authentication for user \"{user}\" failed");
        let text = format!("certificate authentication failed for user \"{user}\"");
        self.reject_authentication(ctx, sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &text, &why);
    }

    pub(super) fn start_authentication(
        &mut self,
        ctx: &mut Ctx<'_>,
        method: AuthMethod,
        checker: PasswordChecker,
    ) {
        self.has_used_password = method != AuthMethod::Trust && matches!(checker, PasswordChecker::Internal);
        let passwords = Rc::clone(&ctx.shared.auth.passwords);
        let auth_query_secret = self.auth_query_secret.clone();
        let secret = passwords.get(&ctx.client.key().user).or(auth_query_secret.as_deref());
        let must_use_scram =
            method == AuthMethod::Md5 && secret.is_none() && passwords.has_mostly_verifiers();
        let method = if must_use_scram { AuthMethod::Scram } else { method };
        let mut out = Vec::new();
        let end_point = self.tls.end_point();
        let (login, outcome) = ClientLogin::start(
            method,
            &ctx.client.key().user,
            secret,
            end_point,
            iterations_without_verifier(ctx),
            &mut random::fill,
            &mut out,
        );
        ctx.send(&out);
        self.begin_exchange(ctx, login, checker, outcome);
    }

    /// Continues after the authentication request was sent.
    pub(super) fn begin_exchange(
        &mut self,
        ctx: &mut Ctx<'_>,
        login: ClientLogin,
        checker: PasswordChecker,
        outcome: Outcome,
    ) {
        self.asked_at = Some(ctx.shared.now);
        self.phase = LoginPhase::Authenticating { login: Box::new(login), checker };
        self.on_login_outcome(ctx, outcome);
        if matches!(self.phase, LoginPhase::Authenticating { .. }) {
            // The client may have sent data meanwhile.
            ctx.client.wake();
        }
    }

    #[inline(never)]
    pub(super) fn password_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let LoginPhase::Authenticating { login, checker, .. } = &self.phase else {
            return Err(Halt::Incomplete);
        };
        let body = response_body(header, rest, login.max_message_length())?;
        if !matches!(checker, PasswordChecker::OAuth(_)) && self.is_throttled(ctx) {
            self.reject_throttled(ctx);
            return Err(Halt::Incomplete);
        }
        self.await_keys_of_plain_password(ctx)?;
        let LoginPhase::Authenticating { login, .. } = &mut self.phase else {
            return Err(Halt::Incomplete);
        };
        let mut out = Vec::new();
        let outcome = login.on_password_message(body, &mut out, &mut ctx.pool.salted_keys);
        let keys = login.take_keys().map(|keys| Rc::new(Secret::Proved(keys)));
        if outcome == Outcome::Accepted {
            ctx.client.keep_secret(keys.or(self.auth_query_secret.take()));
        }
        ctx.send(&out);
        self.on_login_outcome(ctx, outcome);
        Ok(header.length)
    }

    /// Lets a SCRAM proof wait while a thread derives the keys of a plain password in pool_passwd. The server chooses the cost.
    fn await_keys_of_plain_password(&mut self, ctx: &mut Ctx<'_>) -> Result<(), Halt> {
        let LoginPhase::Authenticating { login, .. } = &self.phase else { return Ok(()) };
        let keys = &mut ctx.pool.salted_keys;
        let Some(wanted) = login.needed_derivation(&ctx.client.key().user, keys) else { return Ok(()) };
        let error = match self.password_derivation.take().map_or_else(|| keys.derive(wanted), Ok) {
            Ok(derivation) => match derivation.keys() {
                Poll::Pending => {
                    self.password_derivation = Some(derivation);
                    return Err(WaitFor::KeyDerivation.into());
                }
                Poll::Ready(Ok(_)) => {
                    keys.remember(&derivation);
                    return Ok(());
                }
                Poll::Ready(Err(error)) => error,
            },
            Err(error) => error,
        };
        reject_overloaded(ctx, &error.to_string());
        Err(Halt::Incomplete)
    }

    fn on_login_outcome(&mut self, ctx: &mut Ctx<'_>, outcome: Outcome) {
        match outcome {
            Outcome::Continue => {}
            Outcome::Accepted => self.enter_database(ctx),
            Outcome::PasswordReceived(password) => self.check_cleartext_password(ctx, password),
            Outcome::DiscoveryDone => super::oauth::end_discovery(ctx),
            Outcome::Rejected { log } => self.reject_password(ctx, &log),
            Outcome::ProtocolViolation { sqlstate, text } => ctx.fatal(sqlstate, &text),
        }
    }

    /// Checks a cleartext password.
    fn check_cleartext_password(&mut self, ctx: &mut Ctx<'_>, password: Password) {
        let LoginPhase::Authenticating { checker, .. } = &self.phase else { return };
        let sent = Rc::new(Secret::Plain((*password).to_owned().into()));
        let user = ctx.client.key().user.clone();
        match checker.clone() {
            PasswordChecker::Internal => self.start_cleartext_check(ctx, password),
            PasswordChecker::OAuth(options) => self.check_token(ctx, options, password),
            PasswordChecker::Pam(options) => {
                let check = ExternalCheck::Password {
                    method: "PAM",
                    server_password: ctx.shared.auth.passwords.get(&user).is_none().then_some(sent),
                };
                let from = ctx.client.peer().ip();
                self.start_external_check(ctx, check, LookupRequest::Pam { options, user, password, from });
            }
            PasswordChecker::Ldap(options) => {
                let server_password = options.backend_use_password.then_some(sent);
                let check = ExternalCheck::Password { method: "LDAP", server_password };
                self.start_external_check(ctx, check, LookupRequest::Ldap { options, user, password });
            }
        }
    }

    /// Tells the client that it is authenticated, and gets it a server connection.
    pub(super) fn accept(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_throttled(ctx) {
            return self.reject_throttled(ctx);
        }
        self.accept_unthrottled(ctx);
    }

    /// As [`Self::accept`], even after many failed logins from the address. Only for secrets that cannot be guessed.
    pub(super) fn accept_unthrottled(&mut self, ctx: &mut Ctx<'_>) {
        let mut out = Vec::new();
        backend::put_auth_ok(&mut out);
        ctx.send(&out);
        self.enter_database(ctx);
    }

    /// Authenticates the client by the method that a server has requested.
    pub(super) fn on_server_auth_request(&mut self, ctx: &mut Ctx<'_>, login: &KnownLogin) {
        if self.reject_if_trust_is_local(ctx, login) {
            return;
        }
        let requested_auth = login.auth_kind;
        if ctx.client.has_unverified_password() {
            if !self.accept_sent_password(ctx, requested_auth) {
                return;
            }
            if super::locks::prefers_standby(ctx) {
                if !ctx.client.key().is_physical_replication() {
                    self.core.servers.release_login_servers(ctx);
                }
                return self.enter_database(ctx);
            }
            self.phase = LoginPhase::AwaitingServer { is_authenticated: true };
            return self.continue_startup(ctx, login);
        }
        if requested_auth != RequestedAuth::Trust && self.can_start_without_server(ctx) {
            // The client may take long to answer.
            self.core.servers.release_login_servers(ctx);
        }
        if self.can_request_password(ctx, requested_auth) {
            self.request_password(ctx);
        } else {
            self.start_authentication(ctx, AuthMethod::from(requested_auth), PasswordChecker::Internal);
        }
    }

    /// Answers a client after a server has accepted a login with its password. Returns false if the client was rejected.
    pub(super) fn accept_sent_password(&mut self, ctx: &mut Ctx<'_>, requested_auth: RequestedAuth) -> bool {
        // A server that gets the password itself decides, as with pgpool-II: it may ask LDAP or PAM.
        let decides = ctx.shared.auth.hba.is_none() && requested_auth == RequestedAuth::Password;
        let was_checked = requested_auth.checks_password();
        let is_trusted = requested_auth == RequestedAuth::Trust
            && (ctx.config.allow_server_trust || has_login_of_url(ctx));
        if decides {
            self.password_error = None;
        }
        match self.password_error.take() {
            Some(why) if was_checked => self
                .reject_password(ctx, &format!("{why}, but the server accepts it: pool_passwd is outdated")),
            Some(why) => self.reject_password(ctx, &why),
            None if !was_checked && !is_trusted => {
                // Other hosts must not learn which users the server trusts.
                let remedy =
                    if self.is_local(ctx) { format!(": {UNCHECKED_PASSWORD}") } else { String::new() };
                let text =
                    format!("password authentication failed for user \"{}\"{remedy}", ctx.client.key().user);
                self.reject_authentication(ctx, error_origin::WRONG_PASSWORD, &text, UNCHECKED_PASSWORD);
            }
            None if self.is_throttled(ctx) => self.reject_throttled(ctx),
            None => {
                ctx.client.end_password_check(was_checked);
                ctx.enter_endpoint();
                let mut out = Vec::new();
                backend::put_auth_ok(&mut out);
                ctx.send(&out);
                return true;
            }
        }
        false
    }

    /// True if the client may be asked for a cleartext password: the server asks for one, too,
    /// `allow_clear_text_frontend_auth` is on, or the client is local and no login is configured.
    pub(super) fn can_request_password(&self, ctx: &Ctx<'_>, requested_auth: RequestedAuth) -> bool {
        let shared = &ctx.shared;
        let waits = matches!(self.phase, LoginPhase::AwaitingServer { is_authenticated: false })
            && !ctx.client.has_unverified_password();
        let known = shared.auth.passwords.get(&ctx.client.key().user);
        waits
            && match requested_auth {
                RequestedAuth::Trust | RequestedAuth::OwnIdentity => false,
                // Of its methods, only `password` leads to a server before the authentication.
                _ if shared.auth.hba.is_some() => true,
                RequestedAuth::Password => !matches!(known, Some(Secret::Plain(_))),
                RequestedAuth::Md5 | RequestedAuth::Scram => {
                    (known.is_none() && ctx.config.allow_clear_text_frontend_auth)
                        || (self.is_local(ctx)
                            && shared.auth.passwords.leaves_local_logins_to_servers(&ctx.config))
                }
            }
    }

    /// True if the client uses loopback or the Unix socket. The loopback address in a PROXY header belongs to another host.
    pub(super) fn is_local(&self, ctx: &Ctx<'_>) -> bool {
        !self.is_proxied && ctx.client.peer().ip().is_none_or(|ip| ip.to_canonical().is_loopback())
    }

    pub(super) fn request_password(&mut self, ctx: &mut Ctx<'_>) {
        // Existing connections may have been opened with another password.
        self.core.servers.release_login_servers(ctx);
        self.start_authentication(ctx, AuthMethod::Clear, PasswordChecker::Internal);
    }

    pub(super) fn reject_password(&self, ctx: &mut Ctx<'_>, why: &str) {
        ctx.shared.segment.logins.record_password_mismatch(&ctx.client.key().user, ctx.shared.micros());
        let text = format!("password authentication failed for user \"{}\"", ctx.client.key().user);
        self.reject_authentication(ctx, error_origin::WRONG_PASSWORD, &text, why);
    }

    /// True if the server has rejected a password that only the server can check. Its error message is not
    /// for unauthenticated clients.
    pub(super) fn is_rejected_by_server(&self, ctx: &Ctx<'_>, failure: &Failure) -> bool {
        ctx.client.has_unverified_password()
            && matches!(self.phase, LoginPhase::AwaitingServer { is_authenticated: false })
            && failure.kind == FailureKind::Denied
    }

    /// Rejects the client; the reason is only logged.
    pub(super) fn reject_authentication<'a>(
        &self,
        ctx: &mut Ctx<'_>,
        code: impl Into<ErrorCode<'a>>,
        text: &str,
        why: &str,
    ) {
        base::log::Line::new(base::log::Level::Log, text).detail(why).emit();
        if self.is_throttled(ctx) {
            return self.reject_throttled(ctx);
        }
        ctx.shared.segment.failures.count(CountedFailure::Client);
        ctx.fatal_later(code.into(), text);
    }

    /// True if there are too many failed logins from the client's address.
    /// The response must then not reveal whether the password is correct. Tested before a local check and
    /// after an external one, since many attempts may run at the same time.
    pub(super) fn is_throttled(&self, ctx: &Ctx<'_>) -> bool {
        let shared = &ctx.shared;
        let from = ctx.client.peer().ip();
        let delay = ctx.config.auth_failure_delay();
        delay > 0 && shared.segment.throttle.is_throttled(from, delay, shared.micros())
    }

    pub(super) fn reject_throttled(&self, ctx: &mut Ctx<'_>) {
        ctx.shared.segment.failures.count(CountedFailure::Client);
        ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, TOO_MANY_FAILED_LOGINS);
    }

    /// Rejects a client that has no entry in pool_hba.conf, or a `reject` entry.
    fn reject_by_hba(&self, ctx: &mut Ctx<'_>, what: &str) {
        self.refuse(ctx, "client authentication failed", what);
    }

    fn refuse(&self, ctx: &mut Ctx<'_>, message: &str, what: &str) {
        let host = ctx.client.peer().host();
        let key = ctx.client.key();
        let tls = if self.tls.is_on() { "on" } else { "off" };
        let user = &key.user;
        let database = &key.database;
        let why = format!("{what} for host \"{host}\", user \"{user}\", database \"{database}\", SSL {tls}");
        let hint = "see pgpool log for details";
        ctx.shared.segment.failures.count(CountedFailure::Client);
        ctx.fatal_with(sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, message, Some(&why), Some(hint));
    }
}

/// True if the client has sent the user and the password of the URL from which the configuration was made.
///
/// That login is stored as the one of the checks. It is not in `pool_passwd`, because a server that demands a password must have
/// the last word. If the server demands none, the stored password is the only one that the client can be measured against.
/// A file of pgpool-II may have a dummy there, so it admits nobody this way. That also holds after `--migrate --profile`, which
/// leaves `auth_user` set.
fn has_login_of_url(ctx: &Ctx<'_>) -> bool {
    let config = &ctx.config;
    let user = &*ctx.client.key().user;
    let Some(Secret::Plain(sent)) = ctx.client.secret().map(Rc::as_ref) else { return false };
    let stored = || ctx.shared.auth.passwords.secret(user, &config.sr_check_password);
    config.profile == Profile::Recommended
        && config.auth_user.is_empty()
        && config.sr_check_user == user
        && !sent.is_empty()
        && stored().is_some_and(|stored| check_password(user, &stored, sent, None).is_ok())
}

/// Returns the SCRAM iteration count for unknown users, and for those with a plain password.
pub(super) fn iterations_without_verifier(ctx: &Ctx<'_>) -> u32 {
    ctx.shared.auth.passwords.iterations_without_verifier(ctx.shared.segment.scram_keys.server_iterations())
}

/// Rejects a client whose check found no thread. The reason is only logged.
pub(super) fn reject_overloaded(ctx: &mut Ctx<'_>, why: &str) {
    base::log::Line::new(base::log::Level::Log, TOO_MANY_WAITING).detail(why).emit();
    ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, TOO_MANY_WAITING);
}

/// The message includes the remedy, since many drivers show no hint.
const NEEDS_TLS: &str = "client authentication failed: this client needs TLS; add sslmode=require to its URL \
    (node-postgres: sslmode=no-verify)";

/// Returns the body of the client's response to an authentication request.
pub(super) fn response_body(header: Header, rest: &[u8], max_length: usize) -> Result<&[u8], Halt> {
    match header.kind {
        frontend::PASSWORD if header.length > max_length => {
            Err(Halt::violation("password response is too long"))
        }
        frontend::PASSWORD => rest.get(5..header.length).ok_or(Halt::Incomplete),
        kind => Err(Halt::violation(format!("expected password response, got message type {kind}"))),
    }
}

/// Returns the network interfaces; after an error none, and `samehost` and `samenet` match no client.
fn interfaces() -> Vec<Interface> {
    let found = base::sys::interfaces::addresses().unwrap_or_else(|e| {
        base::log!(Warning, "could not get the addresses of this host: {}", e);
        Vec::new()
    });
    found.into_iter().map(|(address, mask)| Interface { address, mask }).collect()
}
