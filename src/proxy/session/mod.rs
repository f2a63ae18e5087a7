//! One client connection, from startup to disconnect.
//!
//! A state machine without sockets and clock: a session gets the bytes of the client and the servers, and calls `Transport`
//! and `Pool`. This file has the loop, which passes each event to the `SessionKind`. Ordinary SQL sessions are in
//! `balanced`.
//!
//! A handler never blocks. For example, a Query finds no free connection: the handler returns `Halt::Wait`, and the message
//! stays in the input. When a connection is free, `Client::wake` is called, and `retry` handles the Query again from its
//! first byte. Only this file retries a message or releases the resources of a session.
//!
//! The modules are ordered by dependency: a module uses only those above it. The exception is the data of `prepared`
//! and `settings` that `core` holds; `README.md` has the exact order.

#[macro_use]
mod on_demand;

mod halt;

mod report_job;

mod message_state;

mod worker_state;

mod client;

mod core;

mod prepared;

mod decode;

mod catalog;

mod settings;

mod code;

mod transaction;

mod node_choice;

mod cache;

mod listen;

mod sequences;

mod auto_prepare;

mod batching;

mod commands;

mod limits;

mod failover;

mod handler;

mod login;

mod balanced;

mod replicated;

mod walsender;

mod console;

mod abandoned;

mod imagined;

mod events;

mod table;

#[cfg(test)]
mod tests;

use std::time::Instant;

use crate::session::core::Core;
use abandoned::Abandoned;
use balanced::Balanced;
use client::Stage;
use console::{Console, greet};
use halt::{Halt, WaitFor};
use handler::Handler;
use login::Login;
use replicated::Replicated;
use state::shm::SessionCount;

use walsender::Walsender;

pub(crate) use client::log_cancel_request;
pub use client::{Client, Ctx};
pub use handler::SessionEvent;
pub use imagined::imagine_session;
pub use report_job::ReportJob;
pub use table::SessionTable;
pub use worker_state::{CancelTarget, UserLookup, WorkerState, WorkerTask};

/// Size of the buffered input above which reading from the client is paused.
const MAX_INPUT: usize = 64 * 1024;

/// Protocol state of a client connection. Socket, input and identity are in the `Client`, which each step gets through
/// `Ctx`.
pub struct Session {
    kind: SessionKind,
}

#[expect(clippy::large_enum_variant, reason = "almost all sessions are balanced")]
pub(crate) enum SessionKind {
    Login(Box<Login>),
    Balanced(Balanced),
    Replicated(Box<Replicated>),
    Walsender(Box<Walsender>),
    Console(Box<Console>),
    Abandoned(Box<Abandoned>),
    Closed,
}

impl Session {
    /// Creates the session of a new client. `deadline`: end of `authentication_timeout`; `is_over_limit`: only reserved
    /// connections are left, so the client gets "too many clients", unless it wants the console.
    pub fn new(deadline: Option<Instant>, is_over_limit: bool) -> Session {
        Session { kind: SessionKind::Login(Box::new(Login::new(deadline, is_over_limit))) }
    }

    /// Handles an event, then retries waiting messages until the session waits again, has no input, or is closed.
    #[inline(always)]
    fn step(&mut self, ctx: &mut Ctx<'_>, event: impl FnOnce(&mut Session, &mut Ctx<'_>)) {
        event(self, ctx);

        // Handlers only mark the client as woken or closed. Acting on these marks here means that no handler is re-entered.
        while !ctx.client.is_closed() {
            if ctx.client.is_woken() {
                self.retry(ctx);
                continue;
            }

            // The session can do no more for now, so other sessions get the connections and permits that it does not use.
            if let SessionKind::Balanced(session) = &mut self.kind
                && session.core().has_spare_connection(ctx)
            {
                session.return_spare_connections(ctx);
            }
            if ctx.shared.rules.is_limited(ctx.client.slot())
                && let SessionKind::Balanced(session) = &self.kind
            {
                limits::release_unused_permits(ctx, &session.core().requests);
            }
            if ctx.shared.ends_sessions {
                self.end_if_unwanted(ctx);
            }

            // The steps above may have woken or closed the session.
            if !ctx.client.is_woken() && !ctx.client.is_closed() {
                if cfg!(debug_assertions)
                    && let SessionKind::Balanced(session) = &self.kind
                {
                    session.check_invariants(ctx);
                }
                return;
            }
        }

        self.end(ctx);
    }

    /// Handles bytes received from the client.
    fn on_client_data(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        ctx.client.note_activity(ctx.shared.now);
        ctx.client.forget_catalog_wait();
        ctx.client.count(SessionCount::Received, bytes.len() as u64);
        match &mut self.kind {
            SessionKind::Balanced(session) => session.before_input(ctx),
            SessionKind::Replicated(session) => session.before_input(ctx),
            _ => {}
        }

        if ctx.client.input().is_empty() {
            // The usual case: handle the messages in the receive buffer, and copy only the unconsumed rest.
            let used = self.consume(ctx, bytes);
            ctx.client.buffer(bytes.get(used..).unwrap_or_default());
        } else {
            ctx.client.buffer(bytes);
            if !ctx.client.is_blocked() {
                self.consume_input(ctx);
            }
        }

        // Only a blocked session is paused. Any other session needs more bytes to complete its message.
        if ctx.client.input().len() > MAX_INPUT && ctx.client.is_blocked() {
            ctx.wire.pause(ctx.client.conn());
        }
        if let SessionKind::Balanced(session) = &mut self.kind {
            session.after_input(ctx);
        }
    }

    /// Ends the wait of a woken session, and handles its buffered input again.
    #[inline(never)]
    fn retry(&mut self, ctx: &mut Ctx<'_>) {
        // The message may go to another node this time. If it must wait again, its handler registers the new wait.
        ctx.client.end_wait();
        ctx.shared.position_queries.withdraw(ctx.client.slot());
        self.with_core(|core| core.servers.stop_waiting_for_connection(ctx.pool, ctx.client.slot()));

        match &mut self.kind {
            SessionKind::Login(login) => {
                if let Some((stage, core)) = login.resume(ctx) {
                    self.kind = start(ctx, stage, core);
                }
            }
            SessionKind::Replicated(session) => session.resume(ctx),
            _ => {}
        }

        self.consume_input(ctx);
        if ctx.client.wait().is_none() && !self.is_queued() {
            // A login or a replicated request ends its wait without consuming a message.
            ctx.client.end_connection_wait();
            ctx.wire.resume(ctx.client.conn());
        }
        if let SessionKind::Balanced(session) = &mut self.kind {
            session.after_retry(ctx);
        }
    }

    fn consume_input(&mut self, ctx: &mut Ctx<'_>) {
        let input = ctx.client.take_input();
        let used = self.consume(ctx, &input);
        ctx.client.put_back(input, used);
    }

    /// Handles as many messages as possible; returns the number of consumed bytes.
    fn consume(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) -> usize {
        let mut at = 0;
        let mut started = None;
        while at < bytes.len() && !ctx.client.is_closed() {
            if ctx.shared.ends_sessions && (self.is_expired(ctx) || self.has_lost_database(ctx)) {
                break;
            }

            let rest = &bytes[at..];
            let step = match &mut self.kind {
                _ if ctx.is_client_backlogged() => Err(WaitFor::Output.into()),
                // A long pipeline must not starve other sessions. The first message always runs, so each turn makes
                // progress.
                _ if at > 0 && ctx.yield_after_time_slice(&mut started) => Err(WaitFor::Turn.into()),
                SessionKind::Balanced(session) => session.on_message(ctx, rest),
                SessionKind::Login(session) => session.on_message(ctx, rest),
                SessionKind::Replicated(session) => session.on_message(ctx, rest),
                SessionKind::Walsender(session) => session.on_message(ctx, rest),
                SessionKind::Console(session) => session.on_message(ctx, rest),
                SessionKind::Abandoned(_) | SessionKind::Closed => Ok(rest.len()),
            };

            match step {
                Ok(used) => at += used,
                Err(halt) => {
                    self.on_halt(ctx, halt, rest);
                    break;
                }
            }
        }
        at
    }

    /// Lets a message wait, or ends the session.
    #[inline(never)]
    fn on_halt(&self, ctx: &mut Ctx<'_>, halt: Halt, message: &[u8]) {
        let Halt::Wait(reason) = halt else { return ctx.halt(halt) };
        debug_assert!(reason != WaitFor::Responses || !self.is_all_answered(), "no response will come");
        // The login or a replicated request may wait already, ahead of the message.
        ctx.client.begin_wait(ctx.client.wait().unwrap_or(reason));
        if self.handler().is_some_and(|session| session.core().requests.outstanding() == 0) {
            ctx.show_wait(message);
        }
    }

    /// Releases the server connections and other resources of the session, and closes the client's socket.
    ///
    /// If a server still runs its statements, the session becomes `Abandoned`, and ends a second time later.
    #[inline(never)]
    fn end(&mut self, ctx: &mut Ctx<'_>) {
        // Ask before the server connections are released: they know whether the client has only a part of a message.
        let is_mid_message = self.is_mid_message(ctx);

        self.with_core(|core| core.servers.stop_waiting_for_connection(ctx.pool, ctx.client.slot()));
        let abandoned = self.balanced().and_then(|session| Abandoned::take_over(ctx, session.core_mut()));
        if let Some(session) = self.handler_mut() {
            session.end(ctx);
        }
        match &self.kind {
            SessionKind::Abandoned(session) => session.end(ctx),
            _ => ctx.close_socket(is_mid_message),
        }

        if let Some(abandoned) = abandoned {
            self.kind = SessionKind::Abandoned(Box::new(abandoned));
            ctx.continue_without_client();
        } else {
            ctx.shared.forget_session(ctx.client.slot());
            self.kind = SessionKind::Closed;
            ctx.clear_row();
        }
    }

    #[inline]
    fn handler(&self) -> Option<&dyn Handler> {
        match &self.kind {
            SessionKind::Balanced(session) => Some(session),
            SessionKind::Login(session) => Some(&**session),
            SessionKind::Replicated(session) => Some(&**session),
            SessionKind::Walsender(session) => Some(&**session),
            SessionKind::Console(_) | SessionKind::Abandoned(_) | SessionKind::Closed => None,
        }
    }

    #[inline]
    fn handler_mut(&mut self) -> Option<&mut dyn Handler> {
        match &mut self.kind {
            SessionKind::Balanced(session) => Some(session),
            SessionKind::Login(session) => Some(&mut **session),
            SessionKind::Replicated(session) => Some(&mut **session),
            SessionKind::Walsender(session) => Some(&mut **session),
            SessionKind::Console(_) | SessionKind::Abandoned(_) | SessionKind::Closed => None,
        }
    }

    fn with_core(&mut self, change: impl FnOnce(&mut Core)) {
        if let Some(session) = self.handler_mut() {
            change(session.core_mut());
        }
    }
}

/// Returns the kind of session that follows a login.
fn start(ctx: &mut Ctx<'_>, stage: Stage, core: Core) -> SessionKind {
    match stage {
        Stage::Sql if ctx.config.backend_clustering_mode.replicates() => {
            SessionKind::Replicated(Box::new(Replicated::start(ctx, core)))
        }
        Stage::Sql => SessionKind::Balanced(Balanced::start(ctx, core)),
        Stage::ReplicationStream => SessionKind::Walsender(Box::new(Walsender::start(ctx, core))),
        Stage::Console => {
            greet(ctx);
            SessionKind::Console(Box::default())
        }
    }
}
