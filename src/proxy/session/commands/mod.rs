//! Console commands (`SHOW POOL_…`, `PGPOOL …`), which pgbalancer answers itself, and signals to other sessions.

mod explain;
mod messages;
mod process_id;
mod reports;
mod stopped_nodes;
mod superuser;
mod supervisor;

use crate::session::cache::delete_cached_query;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::halt::{Halt, WaitFor};
use crate::session::node_choice::NodeChooser;
use crate::session::on_demand::OnDemand;
use crate::session::worker_state::WorkerTask;
use admin::AccessLevel;
use admin::Request::{ShowPools, ShowProcesses, ShowSessions};
use admin::console::{self, ConsoleCommand, ConsoleResult, EncodedRows};
use base::sys::clock;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::sqlstate;

pub(super) use messages::{bind_command, describe_command, parse_command};
pub(super) use process_id::{ResultChange, SessionSignal, adapt_process_call, missing_signal_result};
pub(super) use reports::take_report;
pub(super) use supervisor::{CommandProgress, on_command_done, take_command_progress};

/// State of the console in a session.
#[derive(Default)]
pub(crate) struct ConsoleState {
    /// Number of the last command for the supervisor.
    last_command: u64,
    /// Number of the pause that this session has requested.
    own_pause: Option<u64>,
    stopped_nodes: stopped_nodes::StoppedNodes,
}

/// Lets a report wait for a round of the replication check, if no periodic one runs.
fn await_roles(ctx: &mut Ctx<'_>) -> Result<(), WaitFor> {
    if !admin::needs_role_check(&ctx.shared.segment, &ctx.shared.common.config, clock::unix_seconds()) {
        return Ok(());
    }
    let now = ctx.shared.now;
    let until = *ctx.client.message_mut().rare.role_check_until.get_or_insert_with(|| {
        ctx.shared.tasks.push(WorkerTask::CheckNodeRoles);
        now + admin::ROLE_CHECK_WAIT
    });
    if now < until { Err(WaitFor::StoppedNodes) } else { Ok(()) }
}

share_default!(ConsoleState);

/// The console commands of a session.
pub(crate) type Commands = OnDemand<ConsoleState>;

/// What the result of a command depends on, besides the client.
#[derive(Clone, Copy)]
pub(crate) struct Caller {
    /// The server has reported that the current role is a superuser.
    has_superuser_role: bool,
    /// The level unless the role is a superuser.
    access: AccessLevel,
    /// A server has just confirmed that the user may call the function for this CANCEL or TERMINATE.
    may_signal: bool,
    in_transaction: bool,
    balance_node: Option<NodeId>,
}

impl Commands {
    pub(crate) fn run_console_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        command: &ConsoleCommand,
    ) -> Result<ConsoleResult, Halt> {
        if let ConsoleCommand::Report(request) = command
            && let Some(result) = take_report(ctx)?
        {
            let columns = request.columns_of_long_report().unwrap_or_default();
            return Ok(match result {
                Ok(rows) => ConsoleResult::Table { columns, rows },
                Err(error) => ConsoleResult::Error { message: error.to_string(), detail: None },
            });
        }
        let mut caller = Caller::of_session(&core.state, chooser);
        self.confirm_rights(ctx, &mut caller, command)?;
        if matches!(command, ConsoleCommand::Report(admin::Request::ShowNodes)) {
            await_roles(ctx)?;
            self.stopped_nodes.detach(ctx)?;
        }
        if matches!(command, ConsoleCommand::Report(ShowSessions | ShowPools | ShowProcesses)) {
            warn_of_unreadable_program(ctx);
        }
        Ok(match command {
            ConsoleCommand::Report(request) if request.columns_of_long_report().is_some() => {
                let request = request.clone();
                let wait = caller.start_report(ctx, move |context| {
                    let admin::Reply::Table { rows, .. } = admin::handle(request, context)?;
                    Ok(EncodedRows::of_texts(rows))
                });
                return Err(wait.into());
            }
            ConsoleCommand::Report(request) => caller.report(ctx, request.clone()).into(),
            ConsoleCommand::Command(command) => self.run_supervisor_command(ctx, caller, command)?,
            ConsoleCommand::Invalid(message) => {
                ConsoleResult::Error { message: message.clone(), detail: None }
            }
            ConsoleCommand::Help => console::help(),
            ConsoleCommand::Set(name, value) => ctx
                .set_session_parameter(name, value.as_deref(), caller.admin_context(ctx).is_privileged())
                .into(),
            ConsoleCommand::ResetAll => {
                ctx.reset_session_parameters();
                ConsoleResult::CommandComplete("RESET")
            }
            ConsoleCommand::DeleteCachedQuery(text) => delete_cached_query(ctx, text).into(),
            ConsoleCommand::ExplainRoute(text) => {
                explain::explain_route(ctx, core, chooser, text.as_bytes())?
            }
        })
    }
}

/// Warns the client if a report lacks the sessions or connections of the program before an upgrade.
pub(super) fn warn_of_unreadable_program(ctx: &mut Ctx<'_>) {
    if let Some(message) = &ctx.shared.segment.upgrade.unreadable() {
        send_warning(ctx, message);
    }
}

fn send_warning(ctx: &mut Ctx<'_>, message: &str) {
    let notice =
        backend::Notice { severity: "WARNING", code: sqlstate::WARNING, message, detail: None, hint: None };
    ctx.send_to_client(|out| backend::put_notice(out, &notice));
}

impl Caller {
    pub(crate) fn report(
        &self,
        ctx: &Ctx<'_>,
        request: admin::Request,
    ) -> Result<admin::Reply, admin::AdminError> {
        admin::handle(request, &self.admin_context(ctx))
    }

    pub(crate) fn admin_context<'a>(&self, ctx: &'a Ctx<'_>) -> admin::Context<'a> {
        let shared = &*ctx.shared;
        admin::Context {
            segment: &shared.segment,
            config: &ctx.config,
            access: if self.is_superuser(ctx) { AccessLevel::Operator } else { self.access },
            session: Some(admin::RequestingSession {
                balance_node: self.balance_node,
                slot: (shared.worker, ctx.client.slot().index()),
            }),
            now: shared.clock.unix_now,
        }
    }

    /// Returns the caller in a session with this state.
    pub(crate) fn of_session(state: &ServerState, chooser: &NodeChooser) -> Caller {
        Caller {
            has_superuser_role: state.parameters().is_superuser(),
            access: AccessLevel::User,
            may_signal: false,
            in_transaction: state.transaction().is_some(),
            balance_node: chooser.session_node(),
        }
    }

    /// Returns the caller in the console database.
    pub(crate) fn of_console(is_console_admin: bool) -> Caller {
        let access = if is_console_admin { AccessLevel::Operator } else { AccessLevel::Viewer };
        Caller {
            has_superuser_role: false,
            access,
            may_signal: false,
            in_transaction: false,
            balance_node: None,
        }
    }
}

/// Answers a console command in a simple query. pgpool-II always reports the status idle; a client in a transaction needs the real one.
pub(crate) fn send_console_result(ctx: &mut Ctx<'_>, text: &[u8], result: &ConsoleResult, status: TxStatus) {
    ctx.log_statement(text);
    ctx.send_to_client(|out| {
        console::encode(result, out);
        backend::put_ready(out, status);
    });
}
