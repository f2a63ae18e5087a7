//! Queries a server about the user of a new client: for its groups, its password (`auth_query`), or a lock of its role.
//!
//! The primary of the whole cluster answers, whatever nodes the endpoint uses. For example, a standby is an hour behind, and
//! a role gets `NOLOGIN`: that standby would still admit the role on `read_only_port`. So a standby answers only if there is no
//! primary, or this client's lookup could not reach it. A primary that is full or refuses the query is still the primary.
//!
//! Without any server the client waits, as statements do. A failed lookup is never reported as a wrong password.

use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use super::authentication::PasswordChecker;
use super::{Login, LoginPhase};
use crate::pool::Limit;
use crate::session::client::{Ctx, is_console};
use crate::session::halt::WaitFor;
use crate::session::worker_state::{UserLookup, WorkerTask};
use auth::client_login::AuthMethod;
use auth::pgclient::auth_query::{LookupError, LookupFailure};
use auth::pgclient::user_record::{LookupKind, Source, Subject, UserRecord};
use auth::pool_passwd::Secret;
use base::log::{Level, Line};
use base::types::NodeId;
use base::wire::sqlstate;
use state::shm::LoginRefusal;
use state::view::ClusterView;

/// Time for which an authenticated client of the console waits for a silent server.
const CONSOLE_WAIT: Duration = Duration::from_secs(3);

/// The step of a login that needs a lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// `+group` or `samerole` in pool_hba.conf.
    Groups,
    /// `auth_query=1` in pool_hba.conf.
    KnownUser,
    /// Authentication with this method.
    Password(AuthMethod),
    /// Lock of a user that no server will see.
    ClientLock,
    /// Lock of the user that will log in to a standby.
    ServerLock,
}

impl Purpose {
    fn kind(self) -> LookupKind {
        if matches!(self, Purpose::Password(_) | Purpose::KnownUser) {
            LookupKind::Password
        } else {
            LookupKind::Role
        }
    }
}

/// A lookup in progress, which may try several nodes.
pub(super) struct PendingLookup {
    purpose: Purpose,
    since: Instant,
    running: Option<Arc<UserLookup>>,
    unreachable: Vec<NodeId>,
}

impl PendingLookup {
    /// Returns the answer, or queries the best node. After an error, the next call tries all nodes again.
    fn poll(&mut self, ctx: &mut Ctx<'_>, oldest: u64) -> Poll<Result<UserRecord, LookupFailure>> {
        let key = Rc::clone(ctx.client.key());
        let kind = self.purpose.kind();
        if kind.login(&ctx.config).is_none() {
            base::log!(Log, "could not look up role \"{}\": sr_check_user is not set", key.user);
            return Poll::Ready(Err(LookupFailure::Login));
        }
        let Some(subject) = subject(ctx, kind) else { return Poll::Ready(Ok(UserRecord::Missing)) };
        let mut cause = LookupFailure::Unavailable;
        let mut may_query = true;
        if let Some(done) = self.running.take_if(|lookup| lookup.answer().get().is_some())
            && let Some(answer) = done.answer().get()
        {
            match answer {
                Ok(record) if done.source.may_answer_for(self.best_source(&ctx.shared.cluster)) => {
                    ctx.shared.auth.users.put(
                        done.subject.clone(),
                        record.clone(),
                        done.source,
                        done.asked_at(),
                    );
                    return Poll::Ready(Ok(record.clone()));
                }
                Ok(_) => {}
                Err(error) => {
                    report_failure(ctx, &done, error);
                    cause = error.cause;
                    may_query = cause == LookupFailure::Unavailable
                        || (cause.is_transient() && !done.source.is_primary);
                    if may_query {
                        self.unreachable.push(done.source.node);
                    }
                }
            }
        }
        let best = self.best_source(&ctx.shared.cluster);
        if let Some(record) = ctx.shared.auth.users.find(&subject, best, oldest) {
            return Poll::Ready(Ok(record));
        }
        self.running.take_if(|lookup| Some(lookup.source) != best);
        let source = match best {
            Some(source) if may_query => source,
            _ => {
                self.unreachable.clear();
                return Poll::Ready(Err(cause));
            }
        };
        if self.running.is_none() {
            let lookup = Arc::new(UserLookup::new(subject, source, ctx.shared.micros()));
            ctx.shared.tasks.push(WorkerTask::RunAuthQuery(Arc::clone(&lookup)));
            self.running = Some(lookup);
        }
        Poll::Pending
    }

    /// Returns the primary, or else any other node.
    fn best_source(&self, cluster: &ClusterView) -> Option<Source> {
        let nodes = cluster.primary.into_iter().chain(cluster.nodes.iter().map(|node| node.id));
        let node = nodes
            .filter(|node| cluster.is_usable(*node) && !self.unreachable.contains(node))
            .min_by_key(|node| cluster.is_suspect(*node))?;
        Some(Source { node, is_primary: cluster.primary == Some(node) })
    }
}

/// Returns the lookup for a client; `None` if it should run in the database of the client, and there is none.
pub(super) fn subject(ctx: &Ctx<'_>, kind: LookupKind) -> Option<Subject> {
    let config = &ctx.config;
    let key = ctx.client.key();
    let database = if kind == LookupKind::Role || !config.auth_dbname.is_empty() {
        None
    } else if is_console(config, &key.database)
        || (config.has_database_table() && config.database_row.is_none())
    {
        return None;
    } else if key.is_physical_replication() {
        Some(config.auth_user_database())
    } else {
        Some(key.dbname())
    };
    let auth_user = match kind {
        LookupKind::Password => {
            config.database_row.and_then(|row| config.database_auth_user.own(row)).cloned()
        }
        LookupKind::Role => None,
    };
    Some(Subject { database: database.map(str::to_owned), auth_user, ..Subject::new(kind, &key.user) })
}

/// Returns the reason for the operator if a failure lies in the setup of the lookups.
fn refusal_of(kind: LookupKind, cause: LookupFailure) -> Option<LoginRefusal> {
    match (cause, kind) {
        (LookupFailure::Password, LookupKind::Password) => Some(LoginRefusal::AuthUserPassword),
        (LookupFailure::Password, LookupKind::Role) => Some(LoginRefusal::CheckUserPassword),
        (LookupFailure::Login | LookupFailure::Query, _) => Some(LoginRefusal::Lookup),
        (LookupFailure::Unavailable | LookupFailure::TooManyConnections | LookupFailure::NoDatabase, _) => {
            None
        }
    }
}

/// Logs a failed lookup, and makes room on a full server.
fn report_failure(ctx: &mut Ctx<'_>, lookup: &UserLookup, error: &LookupError) {
    let Subject { kind, user, database, .. } = &lookup.subject;
    let place = database.as_ref().map(|name| format!(", database \"{name}\"")).unwrap_or_default();
    let query = if *kind == LookupKind::Password { "auth_query" } else { "query of pg_roles" };
    let text = format!("{query} for user \"{user}\": {error} (backend {}{place})", lookup.source.node);
    let line = Line::new(Level::Log, text);
    match refusal_of(*kind, error.cause).and_then(LoginRefusal::hint) {
        Some(hint) if error.cause == LookupFailure::Password => line.hint(hint).emit(),
        _ => line.emit(),
    }
    if error.cause == LookupFailure::TooManyConnections {
        ctx.pool.note_failed_login(lookup.source.node, 0, ctx.shared.now);
        let filter = Limit::Server.idle_filter(lookup.source.node, ctx.client.key());
        ctx.shared.tasks.push(WorkerTask::CloseIdleConnections(filter));
    }
}

impl Login {
    /// Authenticates the client as soon as the secret of its user is known.
    pub(super) fn find_user_secret(&mut self, ctx: &mut Ctx<'_>, method: AuthMethod) {
        if ctx.config.auth_query.is_empty() || ctx.shared.auth.passwords.get(&ctx.client.key().user).is_some()
        {
            return self.start_authentication(ctx, method, PasswordChecker::Internal);
        }
        self.look_up_user(ctx, Purpose::Password(method));
    }

    /// Applies pool_hba.conf again if pool_passwd or `auth_query` has the user, and rejects the client otherwise.
    pub(super) fn require_known_user(&mut self, ctx: &mut Ctx<'_>) {
        let is_listed = ctx.shared.auth.passwords.get(&ctx.client.key().user).is_some();
        if is_listed || ctx.config.auth_query.is_empty() {
            self.on_user_checked(ctx, is_listed);
        } else {
            self.look_up_user(ctx, Purpose::KnownUser);
        }
    }

    fn on_user_checked(&mut self, ctx: &mut Ctx<'_>, is_known: bool) {
        self.is_known_user = is_known;
        if is_known {
            return self.apply_hba(ctx);
        }
        let text = format!("authentication failed for user \"{}\"", ctx.client.key().user);
        self.reject_authentication(
            ctx,
            sqlstate::INVALID_AUTHORIZATION_SPECIFICATION,
            &text,
            "neither pool_passwd nor auth_query has the user",
        );
    }

    /// Starts a lookup. With the answer, the login continues at the step `purpose`.
    pub(super) fn look_up_user(&mut self, ctx: &mut Ctx<'_>, purpose: Purpose) {
        let lookup = PendingLookup { purpose, since: ctx.shared.now, running: None, unreachable: Vec::new() };
        self.phase = LoginPhase::AwaitingLookup(lookup);
        self.continue_lookup(ctx);
    }

    /// Called after each wait.
    pub(super) fn continue_lookup(&mut self, ctx: &mut Ctx<'_>) {
        let LoginPhase::AwaitingLookup(PendingLookup { purpose, since, .. }) = self.phase else { return };
        let oldest = self.oldest_usable_answer(ctx, purpose.kind());
        let is_optional = purpose == Purpose::ClientLock && self.is_for_console(ctx);
        let LoginPhase::AwaitingLookup(lookup) = &mut self.phase else { return };
        match lookup.poll(ctx, oldest) {
            Poll::Ready(Ok(record)) => self.on_user_record(ctx, purpose, &record),
            Poll::Pending if !is_optional || ctx.shared.now < since + CONSOLE_WAIT => {
                ctx.client.begin_wait(WaitFor::UserLookup)
            }
            Poll::Ready(Err(cause)) if !is_optional => self.on_lookup_failed(ctx, purpose.kind(), cause),
            _ => self.enter_console_without_server(ctx),
        }
    }

    /// Lets the client wait for another attempt on all nodes, if that may succeed.
    fn on_lookup_failed(&mut self, ctx: &mut Ctx<'_>, kind: LookupKind, cause: LookupFailure) {
        // The servers may be restarting.
        let is_paused = ctx.view.paused || ctx.view.is_database_paused(&ctx.client.key().database);
        if cause.is_transient() && is_paused && !self.is_for_console(ctx) {
            return ctx.client.begin_wait(WaitFor::Resume);
        }
        let can_wait = (cause.is_transient() && self.can_wait_for_first_node(ctx))
            || (cause == LookupFailure::TooManyConnections && self.can_wait_for_room(ctx));
        if !can_wait {
            if let Some(reason) = refusal_of(kind, cause) {
                ctx.client.explain_refusal(reason);
            }
            let text =
                format!("could not look up user \"{}\": {}", ctx.client.key().user, cause.describe(kind));
            ctx.fatal_with(cause.sqlstate(), &text, None, Some("see the log of pgbalancer for details"));
        }
    }

    /// Returns the time after which a cached answer must have been requested.
    fn oldest_usable_answer(&self, ctx: &Ctx<'_>, kind: LookupKind) -> u64 {
        let expiry = ctx.config.auth_query_cache_expiry;
        let ttl = ctx.config.login_cache_ttl;
        let expiry = match kind {
            LookupKind::Role => ttl,
            // No login to the primary follows that would notice an old password.
            LookupKind::Password if self.is_checked_only_here(ctx) || super::locks::prefers_standby(ctx) => {
                expiry.min(ttl)
            }
            LookupKind::Password => expiry,
        };
        ctx.shared
            .micros_before(expiry)
            .max(ctx.shared.segment.logins.password_mismatch_at(&ctx.client.key().user))
    }

    fn on_user_record(&mut self, ctx: &mut Ctx<'_>, purpose: Purpose, record: &UserRecord) {
        ctx.client.end_cluster_wait();
        let (secret, role) = match record {
            UserRecord::Missing | UserRecord::NoPassword | UserRecord::Access(_) => (None, None),
            UserRecord::Password(secret) => (Some(Rc::new(Secret::clone(secret))), None),
            UserRecord::Role(role) => (None, Some(&**role)),
        };
        match purpose {
            Purpose::Groups => {
                self.groups = Some(role.map(|role| role.groups.clone()).unwrap_or_default());
                self.apply_hba(ctx);
            }
            Purpose::KnownUser => {
                // A verifier is of no use for a login to a server.
                ctx.client.keep_secret(secret.filter(|it| !matches!(**it, Secret::Scram(_))));
                self.on_user_checked(ctx, *record != UserRecord::Missing);
            }
            Purpose::Password(method) => {
                // Most users on the servers have SCRAM verifiers: unknown users get SCRAM as well, to look the same.
                let can_keep_method = secret.is_some() || method == AuthMethod::Clear;
                let method = if can_keep_method { method } else { AuthMethod::Scram };
                self.auth_query_secret = secret;
                self.start_authentication(ctx, method, PasswordChecker::Internal);
            }
            Purpose::ClientLock => self.on_client_role(ctx, role),
            Purpose::ServerLock => self.on_server_role(ctx, role),
        }
    }
}
