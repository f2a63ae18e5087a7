//! Method `gss`: exchanges Kerberos tokens with the client. Another thread checks them.

use std::sync::Arc;

use super::authentication::{ExternalCheck, response_body};
use super::{Login, LoginPhase};
use crate::session::client::Ctx;
use crate::session::halt::{Halt, Step};
use auth::external::LookupRequest;
use auth::gss::{ClientToken, Exchange, Progress};
use auth::hba;
use base::wire::{backend, frame, sqlstate};

/// Longest message in bytes, as in PostgreSQL. Tickets of Active Directory list all groups of the user.
const MAX_MESSAGE: usize = 65_536;

/// A Kerberos login in progress.
#[derive(Clone)]
pub(crate) struct GssLogin {
    options: Arc<hba::Gss>,
    exchange: Arc<Exchange>,
}

impl Login {
    /// Asks the client for a ticket.
    pub(super) fn start_gss(&mut self, ctx: &mut Ctx<'_>, options: Arc<hba::Gss>) {
        let mut out = Vec::new();
        backend::put_auth_gss(&mut out);
        ctx.send(&out);
        self.asked_at = Some(ctx.shared.now);
        self.phase = LoginPhase::AwaitingGssToken(GssLogin {
            options,
            exchange: Arc::new(Exchange::new(&ctx.config)),
        });
        ctx.client.wake();
    }

    /// Passes the token at the start of `rest` to a thread.
    pub(super) fn gss_message(&mut self, ctx: &mut Ctx<'_>, login: GssLogin, rest: &[u8]) -> Step {
        let header = frame::header(rest)?.ok_or(Halt::Incomplete)?;
        let bytes = response_body(header, rest, MAX_MESSAGE)?.to_vec();
        if self.is_throttled(ctx) {
            self.reject_throttled(ctx);
            return Err(Halt::Incomplete);
        }
        let token = ClientToken { exchange: Arc::clone(&login.exchange), bytes };
        self.start_external_check(ctx, ExternalCheck::Gss(login), LookupRequest::Gss(token));
        Ok(header.length)
    }

    /// Handles the answer of that thread.
    pub(super) fn on_gss_result(
        &mut self,
        ctx: &mut Ctx<'_>,
        login: GssLogin,
        result: Result<Progress, String>,
    ) {
        if let Err(why) = result.and_then(|progress| self.continue_gss(ctx, login, progress)) {
            let text = format!("GSSAPI authentication failed for user \"{}\"", ctx.client.key().user);
            self.reject_authentication(ctx, sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &text, &why);
        }
    }

    fn continue_gss(&mut self, ctx: &mut Ctx<'_>, login: GssLogin, progress: Progress) -> Result<(), String> {
        if !progress.reply.is_empty() {
            let mut out = Vec::new();
            backend::put_auth_gss_continue(&mut out, &progress.reply);
            ctx.send(&out);
        }
        if let Some(principal) = progress.principal {
            login.options.authorize(&principal, &ctx.client.key().user)?;
            ctx.set_system_user("gss", &principal);
            self.accept(ctx);
        } else {
            self.phase = LoginPhase::AwaitingGssToken(login);
            ctx.client.wake();
        }
        Ok(())
    }
}
