//! Gets the password of a user that is not in pool_passwd from a server (`auth_query`).
//!
//! A standby answers if the primary cannot. Without any server the client waits, as statements do. A failed lookup is never
//! reported as a wrong password.

use std::rc::Rc;
use std::sync::Arc;

use super::authentication::PasswordChecker;
use super::{Login, LoginPhase};
use crate::auth::client_login::AuthMethod;
use crate::auth::pool_passwd::Secret;
use crate::pgclient::auth_query::{LookupError, LookupFailure};
use crate::pool::{IdleFilter, Limit};
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use crate::session::worker::{UserLookup, WorkerTask};
use crate::types::NodeId;

impl Login {
    /// Authenticates the client as soon as the secret of its user is known. Called again after each wait.
    pub(super) fn find_user_secret(&mut self, ctx: &mut Ctx<'_>, method: AuthMethod) {
        let key = Rc::clone(ctx.client.key());
        if ctx.config.auth_query.is_empty() || ctx.shared.auth.passwords.get(&key.user).is_some() {
            return self.start_authentication(ctx, method, PasswordChecker::Internal);
        }
        let waiting = LoginPhase::AwaitingAuthQuery { method, lookup: None };
        let mut lookup = match std::mem::replace(&mut self.phase, waiting) {
            LoginPhase::AwaitingAuthQuery { lookup, .. } => lookup,
            _ => None,
        };
        let mut cause = LookupFailure::Unavailable;
        if let Some(done) = lookup.take_if(|lookup| lookup.answer().get().is_some())
            && let Some(answer) = done.answer().get()
        {
            match answer {
                Ok(secret) => {
                    let secret = secret.clone().map(Rc::new);
                    ctx.shared.auth.auth_query_cache.put(&key.user, secret.clone(), done.asked_at());
                    return self.on_user_secret(ctx, method, secret);
                }
                Err(error) => cause = self.on_lookup_failed(ctx, done.node, error),
            }
        }
        let oldest = self.oldest_usable_answer(ctx);
        if let Some(secret) = ctx.shared.auth.auth_query_cache.find(&key.user, oldest) {
            return self.on_user_secret(ctx, method, secret);
        }
        // A standby may lack the change that has caused a permanent failure.
        if let Some(node) = self.first_node(ctx).filter(|_| cause.is_transient()) {
            let lookup = lookup.filter(|lookup| lookup.node == node).unwrap_or_else(|| {
                let (user, asked_at) = (key.user.clone(), ctx.shared.micros());
                let lookup = Arc::new(UserLookup::new(user, node, asked_at));
                ctx.shared.tasks.push(WorkerTask::RunAuthQuery(Arc::clone(&lookup)));
                lookup
            });
            self.phase = LoginPhase::AwaitingAuthQuery { method, lookup: Some(lookup) };
            // The node may become suspect.
            ctx.client.begin_wait(WaitFor::UserLookup);
        } else if !self.can_repeat_lookup(ctx, cause) {
            let text = format!("could not look up user \"{}\": {cause}", key.user);
            ctx.fatal_with(cause.sqlstate(), &text, None, Some("see the log of pgbalancer for details"));
        }
    }

    /// Lets the client wait for another attempt on all nodes, if that may succeed.
    fn can_repeat_lookup(&mut self, ctx: &mut Ctx<'_>, cause: LookupFailure) -> bool {
        cause.is_transient() && self.can_wait_for_first_node(ctx)
            || cause == LookupFailure::TooManyConnections && self.can_wait_for_room(ctx)
    }

    /// Returns the time after which a cached answer must have been requested.
    fn oldest_usable_answer(&self, ctx: &Ctx<'_>) -> u64 {
        let mut expiry = ctx.config.auth_query_cache_expiry;
        if self.is_checked_only_here(ctx) {
            // No login to a server follows that would notice a locked role.
            expiry = expiry.min(ctx.config.login_cache_ttl);
        }
        ctx.shared.micros_before(expiry).max(ctx.shared.segment.password_mismatch_at(&ctx.client.key().user))
    }

    fn on_lookup_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, error: &LookupError) -> LookupFailure {
        crate::log!(Log, "auth_query for user \"{}\": {error} (backend {node})", ctx.client.key().user);
        if error.cause == LookupFailure::TooManyConnections {
            let filter = IdleFilter::for_limit(Limit::Server, node, ctx.client.key());
            ctx.shared.tasks.push(WorkerTask::CloseIdleConnections(filter));
        }
        self.core.servers.avoid_node(ctx, node);
        error.cause
    }

    fn on_user_secret(&mut self, ctx: &mut Ctx<'_>, method: AuthMethod, secret: Option<Rc<Secret>>) {
        ctx.client.end_cluster_wait();
        self.core.servers.forget_avoided_nodes();
        // Most users on the servers have SCRAM verifiers: unknown users get SCRAM as well, to look the same.
        let can_keep_method = secret.is_some() || method == AuthMethod::Clear;
        let method = if can_keep_method { method } else { AuthMethod::Scram };
        self.auth_query_secret = secret;
        self.start_authentication(ctx, method, PasswordChecker::Internal);
    }
}
