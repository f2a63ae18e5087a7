//! Finds the session state that is lost with a server connection and cannot be restored.
//!
//! The effects of a request are recorded at its ReadyForQuery. But the client may rely on a statement as soon as it
//! has the CommandComplete, for example in a pipeline. So the statements of an unfinished request count, too.

use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::core::state::PinnedState;
use sql::{Kind, SetConfig, Statement};
use state::shm::PinCause;

/// Returns the state that the client expects to have, and that no other server can get.
pub(crate) fn lost_state(core: &Core, link: &AttachedServer) -> Option<&'static str> {
    let pin = link.pin(&core.state);
    if pin.is_some() || !link.was_primary() {
        return pin.map(describe);
    }
    let completed = || {
        core.requests
            .statements_with_effects(core.requests.completed_statements())
            .map(Statement::run_statement)
    };
    let has_committed = || {
        core.requests.commit_tags().contains(&true)
            || completed()
                .any(|statement| matches!(statement.kind, Kind::PrepareTransaction | Kind::DiscardAll))
    };
    let is_changed = || core.state.is_changed_by_transaction() || completed().any(outlasts_commit);
    // An error does not release locks, so they need no commit.
    let mut pinned = PinnedState::default();
    for statement in completed() {
        pinned.note(statement);
    }
    let has_run_unknown = completed().any(|statement| statement.kind == Kind::Unknown);
    pinned
        .locks()
        .or(has_run_unknown.then_some(PinCause::UnknownState))
        .map(describe)
        .or_else(|| (has_committed() && is_changed()).then_some("the state of its last transaction"))
}

fn describe(cause: PinCause) -> &'static str {
    match cause {
        PinCause::TemporaryObject => "its temporary tables",
        PinCause::AdvisoryLock => "its advisory locks",
        PinCause::Listen => "its LISTEN channels",
        PinCause::Cursor => "its cursors WITH HOLD",
        PinCause::Setting => "settings that only the server knows",
        _ => "state that only the server knows",
    }
}

/// True if the statement changes session state that remains after a commit.
fn outlasts_commit(statement: &Statement) -> bool {
    let is_local = |config: &SetConfig| {
        matches!(config, SetConfig::Known { local: true, .. } | SetConfig::Unknown { local: true, .. })
    };
    (!statement.creates_temp.is_empty() && !statement.drops_at_commit)
        || !statement.set_config.iter().all(is_local)
        || matches!(
            statement.kind,
            Kind::Set { local: false, .. }
                | Kind::SetTransaction { session: true, .. }
                | Kind::Reset { .. }
                | Kind::ResetAll
                | Kind::Listen(_)
                | Kind::Declare { hold: true, .. }
                | Kind::DiscardAll
        )
}
