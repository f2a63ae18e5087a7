//! Authenticates clients by OAuth tokens. A token is dropped after its check; no server gets it.

use std::sync::Arc;

use super::Login;
use super::authentication::{ExternalCheck, PasswordChecker};
use crate::session::client::{Ctx, Ending};
use auth::client_login::{AuthMethod, ClientLogin, Outcome};
use auth::external::LookupRequest;
use auth::hba::OAuth;
use auth::oauth::{Refusal, TokenCheck, Verdict, sasl};
use auth::password::Password;
use base::log::{Level, Line};
use base::wire::backend::{self, Notice};
use base::wire::sqlstate;
use state::shm::CountedFailure;

impl Login {
    /// Asks the client for a token, unless others could read it.
    pub(super) fn request_token(&mut self, ctx: &mut Ctx<'_>, options: Arc<OAuth>) {
        if !self.tls.is_on() && ctx.client.peer().ip().is_some() {
            ctx.shared.segment.failures.count(CountedFailure::Client);
            return ctx.fatal(
                sqlstate::INVALID_AUTHORIZATION_SPECIFICATION,
                "OAuth authentication requires TLS or a Unix socket",
            );
        }
        if options.token_as_password {
            return self.start_authentication(ctx, AuthMethod::Clear, PasswordChecker::OAuth(options));
        }
        let mut out = Vec::new();
        let login = ClientLogin::start_oauth(sasl::discovery_answer(&options), &mut out);
        ctx.send(&out);
        self.begin_exchange(ctx, login, PasswordChecker::OAuth(options), Outcome::Continue);
    }

    pub(super) fn check_token(&mut self, ctx: &mut Ctx<'_>, options: Arc<OAuth>, token: Password) {
        let user = &ctx.client.key().user;
        let from = ctx.client.peer().ip();
        let check = TokenCheck::new(options, user, token, from, ctx.shared.segment);
        match check.run_cached() {
            Some(verdict) => self.on_token_checked(ctx, verdict),
            None => {
                self.start_external_check(ctx, ExternalCheck::Token, LookupRequest::Token(Box::new(check)))
            }
        }
    }

    pub(super) fn on_token_checked(&mut self, ctx: &mut Ctx<'_>, verdict: Verdict) {
        match verdict {
            Ok(bearer) => {
                ctx.set_system_user("oauth", &bearer.identity);
                ctx.client.set_expiry(bearer.session_expiry);
                self.accept_unthrottled(ctx);
            }
            // PostgreSQL sends the discovery answer first. That would tell the result before `auth_failure_delay`.
            Err(Refusal::Invalid(why)) => self.reject_authentication(
                ctx,
                sqlstate::INVALID_AUTHORIZATION_SPECIFICATION,
                &failure_text(ctx),
                &why,
            ),
            Err(Refusal::Unavailable(why)) => {
                let text = "could not check the token: the OAuth provider is not available";
                Line::new(Level::Log, text).detail(&why).emit();
                ctx.fatal_with(
                    sqlstate::CANNOT_CONNECT_NOW,
                    text,
                    None,
                    Some("See the log of pgbalancer for details."),
                );
            }
        }
    }
}

/// Ends a connection that has only asked for the provider. libpq needs the error, but it is neither counted nor logged.
pub(super) fn end_discovery(ctx: &mut Ctx<'_>) {
    let mut out = Vec::new();
    let message = &failure_text(ctx);
    backend::put_error(
        &mut out,
        &Notice {
            severity: "FATAL",
            code: sqlstate::INVALID_AUTHORIZATION_SPECIFICATION,
            message,
            detail: None,
            hint: None,
        },
    );
    ctx.send(&out);
    ctx.client.end(Ending::Message(Vec::new()));
}

fn failure_text(ctx: &Ctx<'_>) -> String {
    format!("OAuth bearer authentication failed for user \"{}\"", ctx.client.key().user)
}
