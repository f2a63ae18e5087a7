//! Admits new clients to the open connections while the primary has no room for the periodic login (`first_server.rs`).
//!
//! A query on the kept connection of `auth_query` replaces that login. It checks the password, the locks and CONNECT, and that a
//! login would find the same role, database and defaults as the last one. Its result counts for `login_cache_ttl`, as that of a login.
//! If it is unknown, the client waits for room on the server. The query cannot apply `pg_hba.conf` and login triggers.

use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use super::locks::reject_role;
use super::user_lookup::subject;
use super::{Login, LoginPhase};
use crate::pool::{KnownLogin, Limit, LoginNeed};
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use crate::session::worker_state::{UserLookup, WorkerTask};
use auth::client_login::is_same_password;
use auth::pgclient::access::{Access, Closed};
use auth::pgclient::kept_lookups::Keepers;
use auth::pgclient::user_record::{LookupKind, Source, Subject, UserRecord};
use auth::pool_passwd::Secret;
use auth::scram::Derivation;
use auth::server_login::RequestedAuth;
use base::types::NodeId;
use base::wire::{error_origin, sqlstate};
use state::shm::{CountedFailure, LoginId};

/// A running query that replaces a login.
pub(super) struct AccessCheck {
    lookup: Arc<UserLookup>,
    /// The login that is replaced, and the last real one.
    id: LoginId,
    known: KnownLogin,
    /// `RecentLogins::changes` before the query.
    changes: u64,
    /// Set if the session's password is being compared with a SCRAM verifier that the query has returned.
    derivation: Option<Arc<Derivation>>,
}

impl Login {
    /// Starts the query instead of the login `id`. Returns false if that is impossible, or has been tried.
    pub(super) fn check_access_by_query(&mut self, ctx: &mut Ctx<'_>, node: NodeId, id: LoginId) -> bool {
        let key = Rc::clone(ctx.client.key());
        if self.has_checked_access
            || !matches!(self.phase, LoginPhase::AwaitingServer { is_authenticated: true })
            || !self.core.servers.links().is_empty()
            || ctx.shared.cluster.primary != Some(node)
            || key.may_set_role()
            || !ctx.pool.may_get_room(Limit::Pool, node, &key)
        {
            return false;
        }
        let Some(subject) = subject_with_kept_connection(ctx, node) else { return false };
        let Some(known) = ctx.pool.logins.known_login(node, &key) else {
            // This is the first such client of the worker. A connection of another worker brings the report of its login.
            let is_asked =
                ctx.pool.ask_for_known_login(ctx.wire, &key, node, ctx.client.slot(), ctx.shared.now);
            if is_asked {
                ctx.shared.segment.logins.release_claim(id);
                self.core.servers.queue_behind_login();
            }
            return is_asked;
        };
        let lookup =
            Arc::new(UserLookup::new(subject, Source { node, is_primary: true }, ctx.shared.micros()));
        ctx.shared.tasks.push(WorkerTask::RunAuthQuery(Arc::clone(&lookup)));
        self.has_checked_access = true;
        let changes = ctx.shared.segment.logins.changes();
        self.phase = LoginPhase::AwaitingAccessCheck(Box::new(AccessCheck {
            lookup,
            id,
            known,
            changes,
            derivation: None,
        }));
        ctx.client.begin_wait(WaitFor::UserLookup);
        true
    }

    /// Called after each wait.
    pub(super) fn continue_access_check(&mut self, ctx: &mut Ctx<'_>) {
        let LoginPhase::AwaitingAccessCheck(check) = &mut self.phase else { return };
        let lookup = Arc::clone(&check.lookup);
        let id = check.id;
        let Some(answer) = lookup.answer().get() else {
            return ctx.client.begin_wait(WaitFor::UserLookup);
        };
        match answer {
            Ok(UserRecord::Access(access)) => match check.has_current_password(ctx, access) {
                Poll::Ready(has_password) => self.apply_access(ctx, access, has_password),
                Poll::Pending => return ctx.client.begin_wait(WaitFor::KeyDerivation),
            },
            Ok(_) => {}
            Err(error) => {
                base::log!(Log, "could not check the access of user \"{}\": {error}", ctx.client.key().user)
            }
        }
        ctx.shared.segment.logins.release_claim(id);
        if !ctx.client.is_closed() {
            self.phase = LoginPhase::AwaitingServer { is_authenticated: true };
            ctx.client.require_login(LoginNeed::None);
            self.attach_first_server(ctx);
        }
    }

    /// Rejects the client as the server would, or records the login as accepted, or leaves the decision to a real login.
    fn apply_access(&self, ctx: &mut Ctx<'_>, access: &Access, has_password: Option<bool>) {
        let LoginPhase::AwaitingAccessCheck(check) = &self.phase else { return };
        if has_password == Some(false) {
            self.reject_password(ctx, "the password of the role has changed or expired");
        } else if !access.can_log_in {
            reject_role(ctx, "is not permitted to log in");
        } else if !access.may_connect {
            ctx.shared.segment.failures.count(CountedFailure::Client);
            let text = format!("permission denied for database \"{}\"", ctx.client.key().dbname());
            ctx.fatal_with(
                sqlstate::INSUFFICIENT_PRIVILEGE,
                &text,
                Some("User does not have CONNECT privilege."),
                None,
            );
        } else if let Some(closed) = access.closed {
            ctx.shared.segment.failures.count(CountedFailure::Client);
            let key = ctx.client.key();
            let (code, text) = match closed {
                Closed::Role => (
                    error_origin::ROLE_CONNECTION_LIMIT,
                    format!("too many connections for role \"{}\"", key.user),
                ),
                Closed::Database => (
                    error_origin::DATABASE_CONNECTION_LIMIT,
                    format!("too many connections for database \"{}\"", key.dbname()),
                ),
            };
            ctx.fatal(code, &text);
        } else if has_password == Some(true) && check.known.agrees_with(access, check.changes) {
            for id in [check.known.confirmed_by(check.id, check.changes), check.id] {
                ctx.shared.segment.logins.record_accepted(id, ctx.shared.micros());
            }
        }
    }
}

/// Returns the lookup that checks the access of the client, if a worker has a connection for it.
fn subject_with_kept_connection(ctx: &Ctx<'_>, node: NodeId) -> Option<Subject> {
    if ctx.config.auth_query.is_empty() {
        return None;
    }
    let subject = subject(ctx, LookupKind::Password)?;
    let login = subject.login(&ctx.config)?;
    Keepers::of(ctx.shared.segment, node, login, subject.database.as_deref()).workers().next()?;
    Some(Subject { access_to: Some(ctx.client.key().dbname().to_owned()), ..subject })
}

impl AccessCheck {
    /// Returns whether the server would accept the password of the session; `None` if that is unknown.
    fn has_current_password(&mut self, ctx: &mut Ctx<'_>, access: &Access) -> Poll<Option<bool>> {
        let key = ctx.client.key();
        if !self.known.auth_kind.checks_password()
            || ctx.pool.settings().has_password_command(self.known.node, key)
        {
            return Poll::Ready(Some(true));
        }
        // The server may pass a cleartext password to LDAP or PAM.
        if self.known.auth_kind == RequestedAuth::Password {
            return Poll::Ready(None);
        }
        if !access.is_password_valid {
            return Poll::Ready(Some(false));
        }
        let own = ctx.pool.secret_for(&key.user, ctx.client.checkout_request(std::time::Duration::ZERO));
        let (Some(own), Some(stored)) = (own, &access.password) else { return Poll::Ready(None) };
        let (Secret::Plain(password), Secret::Scram(verifier)) = (own, stored) else {
            return Poll::Ready(is_same_password(&key.user, own, stored));
        };

        // The keys are usually cached. If the role has a new password, a thread must derive them. Should that fail, the result
        // is unknown, and a real login decides.
        if self.derivation.is_none() {
            let wanted = verifier.derivation_for(&key.user, password);
            self.derivation = ctx.pool.salted_keys.find_or_derive(wanted).ok();
        }
        let Some(derivation) = &self.derivation else { return Poll::Ready(None) };
        derivation.keys().map(|keys| is_same_password(&key.user, &Secret::Proved(keys.ok()?), stored))
    }
}
