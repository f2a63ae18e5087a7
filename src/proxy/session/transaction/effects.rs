//! Applies the statements that have succeeded to the state of the session, and records that their node has this state.

use super::aborted::roll_back_aborted;
use super::modes::note_transaction_modes;
use super::{
    chains_options_after_error, end_on_other_nodes, end_transaction, mark_begin, note_standby_rollback,
    start_transaction,
};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::{Finished, PendingEffect};
use crate::session::core::state::{Pin, PinnedState};
use crate::session::prepared::note_prepared;
use crate::session::settings::{note_setting_changes, pin_for, track_reported_settings};
use crate::session::worker_state::{FIRST_SESSION_PID, WorkerTask};
use admin::ipc::idle_filter::IdleFilter;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use sql::{Advisory, Kind, ParseOutcome, StateChange, Statement};
use state::shm::{NameMask, PinCause};

/// Applies a finished request to the state of the session. Returns whether an explicit transaction has ended.
#[inline(never)]
pub(crate) fn apply_request(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    status: TxStatus,
    request: &Finished,
) -> bool {
    core.state.settings_mut().note_initial_parameters(status);
    let unexplained = core.state.settings_mut().take_unexplained_settings(request);
    let was_open = core.state.transaction().is_some();
    let has_earlier_set = was_open && core.state.gucs().is_changed_by_transaction();
    let has_ended = apply_effects(ctx, core, node, request);
    if !unexplained.is_empty() {
        track_reported_settings(core, node, &unexplained);
    }
    let is_open = core.state.transaction().is_some();
    if status == TxStatus::Idle {
        end_transaction(ctx, core, Some(node), request.is_committed(), false);
        let misstated = core.state.settings().misstated_settings(request, has_earlier_set);
        if !misstated.is_empty() {
            track_reported_settings(core, node, &misstated);
        }
        return has_ended || is_open;
    }
    if !is_open {
        start_transaction(core, ctx.shared.now, Some(node), None);
    }
    if let Some(tx) = core.state.transaction_mut() {
        // The statements after BEGIN may have read.
        tx.note_status(node, status, (!was_open || has_ended) && request.completed_statements() > 1);
    }
    if core.requests.is_all_answered() {
        roll_back_aborted(ctx, core);
    }
    has_ended
}

/// Applies the effects of the statements that have succeeded; returns whether a transaction has ended.
fn apply_effects(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, request: &Finished) -> bool {
    let mut has_ended = false;
    if core.state.transaction().is_none() && !request.effects().is_empty() {
        // Statements before a COMMIT or an error form an implicit transaction.
        mark_begin(core, Some(node));
    }
    for effect in request.effects() {
        for (at, statement) in effect.statements_among_first(request.succeeded_statements()).enumerate() {
            let was_open = core.state.transaction().is_some();
            let ends_transaction = statement.kind.ends_transaction();
            if ends_transaction && effect.preceding_statements() + at + 1 < request.completed_statements() {
                core.state.keep_later_writes();
            }
            // Only the number of responses shows whether a long text had several statements.
            if effect.query().parse == ParseOutcome::TooLong && request.is_script() {
                apply_unknown_text(ctx, core, node, request);
            }
            let statement = statement.run_statement();
            let alone = effect.query().statements.len() == 1 && effect.preceding_statements() == 0;
            note_prepared(ctx, core, node, statement, effect);
            apply(ctx, core, node, request, statement, alone);
            note_state_changes(ctx, core, node, request, effect, statement);
            has_ended |= was_open && (core.state.transaction().is_none() || ends_transaction);
        }
        ctx.count_state_memory(core.state.memory());
    }
    has_ended
}

/// Applies the effects of a statement that has succeeded on `node`.
fn apply(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    request: &Finished,

    statement: &Statement,
    alone: bool,
) {
    match &statement.kind {
        Kind::Begin(options) if core.state.transaction().is_none() => {
            // Only a BEGIN that was sent alone can be repeated on other nodes.

            start_transaction(core, ctx.shared.now, Some(node), alone.then_some(*options));
        }
        // Each savepoint copies the state. Above the limit, the session ends before its next statement.
        Kind::Savepoint(name) if !ctx.is_state_too_large() => {
            core.state.savepoint(name);
            ctx.count_state_memory(core.state.memory());
        }
        Kind::Release(name) => core.state.release(name),
        Kind::RollbackTo(name) => {
            request.next_commit_tag();
            core.state.roll_back_to(name);
            if let Some(tx) = core.state.transaction_mut() {
                tx.recover(&ctx.routes);
            }
            note_standby_rollback(ctx, core);
            end_on_other_nodes(ctx, core, node, false, false);
        }
        Kind::Commit { chain } | Kind::Rollback { chain } => {
            let committed =
                request.next_commit_tag().unwrap_or(matches!(statement.kind, Kind::Commit { .. }));
            let keeps_options = *chain && chains_options_after_error(ctx, core, node);
            let chained = match core.state.transaction() {
                Some(tx) if *chain => Some((tx.write_node(), tx.next_options(keeps_options))),
                _ => None,
            };
            end_transaction(ctx, core, Some(node), committed, *chain);
            mark_begin(core, Some(node));
            if let Some((write_node, options)) = chained {
                start_transaction(core, ctx.shared.now, write_node, options);
                if let Some(link) =
                    core.servers.attached_server(node).filter(|link| Some(link.node()) != write_node)
                {
                    link.chain_transaction();
                }
            }
        }

        Kind::DiscardAll => {
            core.state.close_portals();
            core.state.temp_tables_mut().replace_with(None);
        }
        // Another database may get this name at once.
        Kind::Ddl if let Some(database) = &statement.exclusive_database => {
            ctx.shared.segment.catalog.invalidate(database, NameMask::ALL);
        }
        // The other connections have the old library.
        Kind::Ddl if statement.updates_extension => ctx
            .shared
            .tasks
            .push(WorkerTask::CloseIdleConnections(IdleFilter::for_database(ctx.client.key().dbname()))),
        Kind::Discard => core.state.temp_tables_mut().mark_uncertain(),
        Kind::Unknown => {
            pin_unparsed(ctx, core, node);
            core.state.temp_tables_mut().mark_uncertain();
        }
        _ => {}
    }
}

/// Records what a successful statement changes on the server: settings, temporary tables, pinned state.
fn note_state_changes(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    request: &Finished,
    effect: &PendingEffect,
    statement: &Statement,
) {
    // The process may belong to a session that runs its statement on another node.
    let pids = statement.signaled.pids.iter().copied().chain(effect.signaled_pid());
    ctx.shared.tasks.extend(pids.filter(|pid| *pid < FIRST_SESSION_PID).map(WorkerTask::CancelOnOtherNodes));
    if statement.signaled.terminates_many {
        ctx.shared.segment.sessions.note_mass_termination(ctx.shared.micros());
    }
    note_transaction_modes(ctx, core, node, &statement.kind);
    core.state.note_default_isolation(&statement.kind);
    if !statement.creates_temp.is_empty() || core.state.temp_tables().used().is_some() {
        core.state.temp_tables_mut().note(statement);
    }
    let lock_result = request.lock_result(effect, statement);
    if lock_result.is_none() && PinnedState::is_changed_by(statement) {
        core.state.pinned_mut().note(statement);
        note_listen(core, node, &statement.kind);
    }
    if statement.advisory != Advisory::default() {
        core.state.pinned_mut().note_lock_result(statement.advisory, lock_result);
    }
    note_setting_changes(ctx, core, node, request, effect, statement);
}

/// Applies a text with several statements of which none is known.
fn apply_unknown_text(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, request: &Finished) {
    if let Some(committed) = request.next_commit_tag() {
        end_transaction(ctx, core, Some(node), committed, false);
        mark_begin(core, Some(node));
    }
    pin_unparsed(ctx, core, node);
    core.state.note_unknown_ddl();
}

/// Keeps the session on the node of a statement that could not be parsed, until the server has told its state.
fn pin_unparsed(ctx: &Ctx<'_>, core: &mut Core, node: NodeId) {
    pin_for(
        ctx,
        core,
        node,
        &StateChange::Unknown,
        Some(Pin::new(PinCause::UnknownState, node, "unparsed statement")),
    );
}

/// Records a successful LISTEN on the session's own connection to `node`.
pub(crate) fn note_listen(core: &mut Core, node: NodeId, kind: &Kind) {
    if let Kind::Listen(channel) = kind
        && core.state.shared_channels().contains(&**channel)
        && let Some(link) = core.servers.attached_server(node)
    {
        link.note_listen();
    }
}
