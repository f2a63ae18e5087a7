//! Tells whether a command would change anything, and which changes need an event.
//!
//! The commands of the REST API state a *goal*, so that a script can repeat them: detaching a detached node is a success. PCP and the
//! SQL console refuse some of these repetitions, as pgpool-II and pgbouncer do.

use crate::supervisor::settings::Settings;
use admin::operator::Change;
use admin::{Command, DatabaseChange};
use base::sys::clock;
use state::config::Config;
use state::shm::{NodeStatus, PgRole, Segment};

/// True if the state that the command asks for holds already. A command such as a reload asks for no state.
pub(in crate::supervisor) fn is_goal_reached(
    command: &Command,
    config: &Config,
    segment: &Segment,
    settings: &Settings,
) -> bool {
    match *command {
        Command::Attach { node } => {
            let row = segment.nodes.get(node);
            // Sessions avoid a second primary whatever its status is, and an attach may end that.
            let is_second_primary = row.probe.diverged && row.probe.pg_role == PgRole::Primary;
            row.status.is_used() && !is_second_primary
        }
        Command::Detach { node, .. } | Command::ForceDetach { node } => segment.nodes.get(node).is_detached(),
        // `promotion.rs` decides this for `Promote`, which needs the current roles of the servers.
        Command::AcceptLoss { node, .. } => segment.nodes.primary() == Some(node),
        Command::SetWatchdog(on) => segment.watchdog.is_stopped() != on,
        Command::ChangeDatabase { change: DatabaseChange::Kill, .. } => false,
        _ => Change::of(command, config, clock::unix_seconds()).is_some_and(|it| settings.holds(&it, config)),
    }
}

/// True if executing the command now is a change that only the event `command` would report.
///
/// Settings get their events when they take effect, also on other members (`settings/news.rs`).
pub(in crate::supervisor) fn needs_event(command: &Command, segment: &Segment) -> bool {
    match *command {
        Command::RotateLog
        | Command::InvalidateCache
        | Command::ResetAdaptive
        | Command::CancelSession { .. }
        | Command::TerminateSession { .. }
        | Command::TerminateUser { .. } => true,
        Command::ChangeDatabase { change, .. } => {
            matches!(change, DatabaseChange::Kill | DatabaseChange::Reconnect)
        }
        Command::SetWatchdog(on) => segment.watchdog.is_stopped() == on,
        // A node that has failed keeps its status.
        Command::Detach { node, .. } | Command::ForceDetach { node } => {
            let row = segment.nodes.get(node);
            row.status == NodeStatus::Down && !row.is_detached()
        }
        // These have events of their own.
        Command::Attach { .. }
        | Command::Promote { .. }
        | Command::AcceptLoss { .. }
        | Command::Recover { .. }
        | Command::Reload
        | Command::Stop(_)
        | Command::Pause
        | Command::Resume
        | Command::BlockStatement { .. }
        | Command::UnblockStatement { .. }
        | Command::SetRule(_)
        | Command::DropRule(_)
        | Command::SetWeight { .. }
        | Command::OnAllMembers(_) => false,
        // A client has called `pg_cancel_backend()` or `pg_terminate_backend()`.
        Command::Signal(_) => false,
    }
}
