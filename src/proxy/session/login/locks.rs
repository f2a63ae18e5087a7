//! Refuses authenticated clients whose role is locked on the primary, whatever their authentication method.
//!
//! Usually a login to the primary confirms the role. Two kinds of clients cause no such login, so their role is looked up:
//!
//! 1. No server sees the user of a console, or of a name with `database_user`. It needs no role, but a locked one counts.
//! 2. A standby may not know the lock yet. The role that logs in there must exist on the primary and be unlocked.
//!
//! A failed lookup refuses the client. Only the console stays open: operators need it most while the servers fail.

use super::user_lookup::Purpose;
use super::{Login, LoginPhase};
use crate::session::client::{Ctx, Stage};
use auth::pgclient::user_record::{LookupKind, Role, Subject, UserRecord};
use base::wire::sqlstate;
use state::shm::CountedFailure;

impl Login {
    /// Continues after the authentication: in the console, or with a server connection.
    pub(super) fn enter_database(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_checked_only_here(ctx) && can_read_roles(ctx) {
            self.look_up_user(ctx, Purpose::ClientLock);
        } else {
            self.on_client_role(ctx, None);
        }
    }

    /// Decides by the last answer about the role, however old it is.
    pub(super) fn enter_console_without_server(&mut self, ctx: &mut Ctx<'_>) {
        let user = &ctx.client.key().user;
        base::log!(Warning, "could not check whether console user \"{user}\" is locked");
        match ctx.shared.auth.users.find(&Subject::new(LookupKind::Role, user), None, 0) {
            Some(UserRecord::Role(role)) => self.on_client_role(ctx, Some(&role)),
            _ => self.on_client_role(ctx, None),
        }
    }

    pub(super) fn on_client_role(&mut self, ctx: &mut Ctx<'_>, role: Option<&Role>) {
        if role.is_some_and(|role| self.reject_if_locked(ctx, role)) {
            return;
        }
        if self.is_for_console(ctx) {
            return self.complete(ctx, Stage::Console);
        }
        self.has_used_password &= !ctx.client.has_fixed_user();
        ctx.assume_server_user();
        if prefers_standby(ctx) && can_read_roles(ctx) {
            self.look_up_user(ctx, Purpose::ServerLock);
        } else {
            self.enter_server(ctx);
        }
    }

    pub(super) fn on_server_role(&mut self, ctx: &mut Ctx<'_>, role: Option<&Role>) {
        let Some(role) = role else { return reject_role(ctx, "does not exist") };
        if !self.reject_if_locked(ctx, role) {
            self.enter_server(ctx);
        }
    }

    fn enter_server(&mut self, ctx: &mut Ctx<'_>) {
        self.phase = LoginPhase::AwaitingServer { is_authenticated: true };
        self.attach_first_server(ctx);
    }

    /// Returns whether the client was rejected.
    fn reject_if_locked(&self, ctx: &mut Ctx<'_>, role: &Role) -> bool {
        let is_expired = self.has_used_password && !role.is_password_valid;
        if is_expired {
            self.reject_password(ctx, "the password of the role has expired");
        } else if !role.can_log_in {
            reject_role(ctx, "is not permitted to log in");
        }
        is_expired || !role.can_log_in
    }
}

/// True if the client may log in to a standby although the primary is available.
pub(super) fn prefers_standby(ctx: &Ctx<'_>) -> bool {
    let application = ctx.client.application_name().unwrap_or_default();
    ctx.client.is_read_only()
        || (ctx.client.key().is_replication()
            && routing::route::application_preference(&ctx.routes, application).is_some())
}

/// False if pgbalancer has no login of its own.
fn can_read_roles(ctx: &Ctx<'_>) -> bool {
    LookupKind::Role.login(&ctx.config).is_some()
}

/// Sends the error of PostgreSQL. The next attempt queries the server again.
pub(super) fn reject_role(ctx: &mut Ctx<'_>, why: &str) {
    let user = &ctx.client.key().user;
    ctx.shared.segment.logins.record_password_mismatch(user, ctx.shared.micros());
    ctx.shared.segment.failures.count(CountedFailure::Client);
    ctx.fatal(sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &format!("role \"{user}\" {why}"));
}
