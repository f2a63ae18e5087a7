//! Whether a session has the rights of a superuser in the console.
//!
//! A server reports `is_superuser` at the login, but not that the role has lost this right. So a command queries a server each
//! time. For reports, an answer or a login is valid for `login_cache_ttl`.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::{Caller, Commands};
use crate::session::client::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::session::worker_state::WorkerTask;
use admin::console::ConsoleCommand;
use admin::{AccessLevel, Command, Request};
use auth::pgclient::client::Target;
use auth::pgclient::superuser::SuperuserCheck;
use base::wire::sqlstate;
use routing::catalog::info_query::signal_function;
use state::shm::LoginId;

impl Caller {
    /// True if the current role is a superuser or the user is in `operator_users`, and a server has recently confirmed that.
    pub(super) fn is_superuser(&self, ctx: &Ctx<'_>) -> bool {
        self.may_be_superuser(ctx) && ctx.is_recent_login(superuser_id(ctx))
    }

    /// A client has the rights of `database_user` only on the servers.
    fn may_be_superuser(&self, ctx: &Ctx<'_>) -> bool {
        // The console database has its own lists of users.
        let is_named = self.access == AccessLevel::User && is_operator(ctx);
        (self.has_superuser_role || is_named) && !ctx.client.has_fixed_user()
    }
}

impl Commands {
    /// Brings `is_superuser` and `may_signal` up to date if the command depends on them.
    pub(super) fn confirm_rights(
        &mut self,
        ctx: &mut Ctx<'_>,
        caller: &mut Caller,
        command: &ConsoleCommand,
    ) -> Result<(), Halt> {
        let must_query = match command {
            ConsoleCommand::Command(command) if caller.signals_own_session(ctx, command) => {
                ctx.client.message().rare.command.is_none()
            }
            _ if !caller.may_be_superuser(ctx) => false,
            ConsoleCommand::Command(command) => {
                ctx.client.message().rare.command.is_none() && !self.ends_own_pause(ctx, command)
            }
            // These are the same for all users, and must not wait for a server.
            ConsoleCommand::Report(
                Request::ShowNodes
                | Request::ShowCache
                | Request::ShowVersion
                | Request::ShowBackendStats
                | Request::ShowHealthCheckStats
                | Request::ShowAdaptive,
            ) => false,
            ConsoleCommand::Report(_) | ConsoleCommand::Set(..) => !caller.is_superuser(ctx),
            _ => false,
        };
        if !must_query {
            return Ok(());
        }
        let earlier = ctx.client.message_mut().rare.superuser_check.take();
        let check = earlier.unwrap_or_else(|| start_superuser_check(ctx, command));
        let Some(answer) = check.answer.get() else {
            ctx.client.message_mut().rare.superuser_check = Some(check);
            return Err(WaitFor::SuperuserCheck.into());
        };
        match answer {
            Ok(rights) if rights.is_superuser => {
                ctx.shared.segment.logins.record_accepted(superuser_id(ctx), ctx.shared.micros())
            }
            _ => ctx.shared.segment.logins.forget_accepted(superuser_id(ctx)),
        }
        caller.may_signal = answer.as_ref().is_ok_and(|rights| rights.may_call);
        let Err(why) = answer else { return Ok(()) };
        let right = if caller.may_be_superuser(ctx) { "is a superuser" } else { "may signal sessions" };
        let text = format!("no server has confirmed that the user {right}: {why}");
        if matches!(command, ConsoleCommand::Command(_)) {
            return Err(Halt::reject(sqlstate::INSUFFICIENT_PRIVILEGE, text));
        }
        // The client gets this warning, and the result for ordinary users.
        base::log!(Warning, "{text}");
        Ok(())
    }
}

fn is_operator(ctx: &Ctx<'_>) -> bool {
    ctx.config.operator_users.contains(&ctx.client.key().user)
}

fn superuser_id(ctx: &Ctx<'_>) -> LoginId {
    ctx.shared.segment.logins.superuser_id(ctx.view.default_node(), &ctx.client.key().user)
}

fn start_superuser_check(ctx: &mut Ctx<'_>, command: &ConsoleCommand) -> Arc<SuperuserCheck> {
    let view = &ctx.view;
    let key = ctx.client.key();
    let mut backends = ctx.config.backends();
    // A detached node may have old roles. It counts only if there is no other, so that an operator can attach one.
    backends.retain(|it| view.is_usable(it.id) || view.main.is_none());
    backends.sort_by_key(|it| (view.is_suspect(it.id), view.default_node() != Some(it.id)));
    let check = Arc::new(SuperuserCheck {
        targets: backends.iter().map(|backend| Target::of(backend, &key.user, key.dbname())).collect(),
        secret: ctx.pool.secret_for(&key.user, ctx.client.checkout_request(Duration::ZERO)).cloned(),
        is_operator: is_operator(ctx),
        function: match command {
            ConsoleCommand::Command(Command::CancelSession { .. }) => Some(signal_function(false)),
            ConsoleCommand::Command(Command::TerminateSession { .. }) => Some(signal_function(true)),
            _ => None,
        },
        retry_time: match command {
            ConsoleCommand::Command(Command::Resume) if view.paused => ctx.config.failover_wait_timeout,
            _ => Duration::ZERO,
        },
        answer: OnceLock::new(),
    });
    ctx.shared.tasks.push(WorkerTask::CheckSuperuser(Arc::clone(&check)));
    check
}
