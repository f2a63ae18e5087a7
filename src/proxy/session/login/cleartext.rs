//! Checks a cleartext password against pool_passwd or the result of `auth_query`.
//!
//! If the stored secret is a SCRAM verifier, the check needs a key derivation whose cost the role has chosen. The session waits
//! while a thread does that work (`auth/scram/derivation.rs`).

use std::rc::Rc;
use std::task::Poll;

use super::authentication::{iterations_without_verifier, reject_overloaded};
use super::{Login, LoginPhase};
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use auth::client_login::{check_password, derivation_for_check};
use auth::password::Password;
use auth::pool_passwd::Secret;
use auth::scram::{DerivationError, ProvedKeys};

/// A password that a client has sent, and what it is compared with.
pub(super) struct CleartextCheck {
    password: Password,
    /// `None` if the user is unknown here.
    secret: Option<Secret>,
}

impl Login {
    /// Starts the check, and completes it unless it needs a key derivation.
    pub(super) fn start_cleartext_check(&mut self, ctx: &mut Ctx<'_>, password: Password) {
        let user = &ctx.client.key().user;
        let passwords = &ctx.shared.auth.passwords;
        let secret = passwords.get(user).or(self.auth_query_secret.as_deref()).cloned();
        // If some users have verifiers, all checks derive a key, so that a quick answer does not reveal an unknown user.
        let may_have_verifiers = passwords.has_verifiers() || !ctx.config.auth_query.is_empty();
        if !may_have_verifiers && !matches!(secret, Some(Secret::Scram(_))) {
            return self.finish_cleartext_check(ctx, &CleartextCheck { password, secret }, None);
        }
        // Cached keys are not used here. They would confirm a right guess at once, so an attacker could skip both the iterations
        // and `auth_failure_delay` by disconnecting whenever the answer takes longer.
        let wanted = derivation_for_check(user, secret.as_ref(), &password, iterations_without_verifier(ctx));
        match ctx.pool.salted_keys.derive(wanted) {
            Ok(derivation) => {
                let check = Box::new(CleartextCheck { password, secret });
                self.phase = LoginPhase::AwaitingKeys { check, derivation };
                self.continue_cleartext_check(ctx);
            }
            Err(error @ DerivationError::TooManyIterations(_)) => {
                self.reject_password(ctx, &error.to_string())
            }
            Err(error) => reject_overloaded(ctx, &error.to_string()),
        }
    }

    /// Called after each wait.
    pub(super) fn continue_cleartext_check(&mut self, ctx: &mut Ctx<'_>) {
        let LoginPhase::AwaitingKeys { derivation, .. } = &self.phase else { return };
        let keys = match derivation.keys() {
            Poll::Pending => return ctx.client.begin_wait(WaitFor::KeyDerivation),
            Poll::Ready(Err(error)) => return reject_overloaded(ctx, &error.to_string()),
            Poll::Ready(Ok(keys)) => keys,
        };
        if let LoginPhase::AwaitingKeys { check, derivation } = std::mem::take(&mut self.phase) {
            self.password_derivation = Some(derivation);
            self.finish_cleartext_check(ctx, &check, Some(&keys));
        }
    }

    fn finish_cleartext_check(
        &mut self,
        ctx: &mut Ctx<'_>,
        check: &CleartextCheck,
        keys: Option<&ProvedKeys>,
    ) {
        let user = &ctx.client.key().user;
        let checked = check.secret.as_ref().map(|secret| check_password(user, secret, &check.password, keys));
        let sent = Rc::new(Secret::Plain((*check.password).to_owned().into()));
        if checked == Some(Ok(())) {
            ctx.client.keep_secret(Some(sent));
            return self.accept(ctx);
        }
        self.password_error = checked.and_then(Result::err);
        if self.is_checked_only_here(ctx) {
            let why = self.password_error.take();
            return self.reject_password(ctx, why.as_deref().unwrap_or("the user is not in pool_passwd"));
        }
        ctx.client.keep_unverified_password(sent);
        ctx.enter_endpoint();
        self.phase = LoginPhase::AwaitingServer { is_authenticated: false };
        self.attach_first_server(ctx);
    }
}
