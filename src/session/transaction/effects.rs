//! Applies the statements that have succeeded to the state of the session, and records that their node has this state.

use std::borrow::Cow;

use super::aborted::roll_back_aborted;
use super::modes::note_transaction_modes;
use super::{
    chains_options_after_error, end_on_other_nodes, end_transaction, mark_begin, note_standby_rollback,
    start_transaction,
};
use crate::session::client::Ctx;
use crate::session::requests::{Finished, PendingEffect, Requests};
use crate::session::servers::Servers;
use crate::session::state::{GucTracker, Pin, PinnedState, ServerState};
use crate::session::statements::note_prepared;
use crate::session::worker::WorkerTask;
use crate::shm::{NameMask, PinCause};
use crate::sql::{Isolation, Kind, ParseOutcome, SetConfig, StateChange, Statement};
use crate::types::NodeId;
use crate::wire::backend::TxStatus;

/// Applies a finished request to the state of the session. Returns whether an explicit transaction has ended.
#[inline(never)]
pub(crate) fn apply_request(
    ctx: &mut Ctx<'_>,
    requests: &Requests,
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    status: TxStatus,
    request: &Finished,
) -> bool {
    state.note_initial_parameters(status, request);
    let unexplained = state.take_unexplained_settings(request);
    let was_open = state.transaction().is_some();
    let has_ended = apply_effects(ctx, requests, state, servers, node, request);
    if !unexplained.is_empty() {
        track_reported_settings(state, servers, node, &unexplained);
    }
    let is_open = state.transaction().is_some();
    if status == TxStatus::Idle {
        end_transaction(ctx, state, servers, Some(node), request.is_committed(), false);
        return has_ended || is_open;
    }
    if !is_open {
        start_transaction(state, servers, ctx.shared.now, Some(node), None);
    }
    if let Some(tx) = state.transaction_mut() {
        // The statements after BEGIN may have read.
        tx.note_status(node, status, (!was_open || has_ended) && request.completed_statements() > 1);
    }
    if requests.is_all_answered() {
        roll_back_aborted(ctx, state, servers);
    }
    has_ended
}

/// Applies the effects of the statements that have succeeded; returns whether a transaction has ended.
fn apply_effects(
    ctx: &mut Ctx<'_>,
    requests: &Requests,
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    request: &Finished,
) -> bool {
    let mut has_ended = false;
    if state.transaction().is_none() && !request.effects().is_empty() {
        // Statements before a COMMIT or an error form an implicit transaction.
        mark_begin(state, servers, Some(node));
    }
    for effect in request.effects() {
        for (at, statement) in effect.statements_among_first(request.succeeded_statements()).enumerate() {
            let was_open = state.transaction().is_some();
            let ends_transaction = statement.kind.ends_transaction();
            if ends_transaction && effect.preceding_statements() + at + 1 < request.completed_statements() {
                state.keep_later_writes();
            }
            // Only the number of responses shows whether a long text had several statements.
            if effect.query().parse == ParseOutcome::TooLong && request.is_script() {
                apply_unknown_text(ctx, state, servers, node, request);
            }
            let (statement, alone) = (
                statement.run_statement(),
                effect.query().statements.len() == 1 && effect.preceding_statements() == 0,
            );
            note_prepared(ctx, requests, state, servers, node, statement, effect);
            apply(ctx, state, servers, node, request, statement, alone);
            note_state_changes(ctx, state, servers, node, request, effect, statement);
            has_ended |= was_open && (state.transaction().is_none() || ends_transaction);
        }
        ctx.count_state_memory(state.memory());
    }
    has_ended
}

/// Applies the effects of a statement that has succeeded on `node`.
fn apply(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    request: &Finished,

    statement: &Statement,
    alone: bool,
) {
    match &statement.kind {
        Kind::Begin(options) if state.transaction().is_none() => {
            // Only a BEGIN that was sent alone can be repeated on other nodes.

            start_transaction(state, servers, ctx.shared.now, Some(node), alone.then_some(*options));
        }
        // Each savepoint copies the state. Above the limit, the session ends before its next statement.
        Kind::Savepoint(name) if !ctx.is_state_too_large() => {
            state.savepoint(name);
            ctx.count_state_memory(state.memory());
        }
        Kind::Release(name) => state.release(name),
        Kind::RollbackTo(name) => {
            request.next_commit_tag();
            state.roll_back_to(name);
            if let Some(tx) = state.transaction_mut() {
                tx.recover(&ctx.routes);
            }
            note_standby_rollback(ctx, state, servers);
            end_on_other_nodes(ctx, state, servers, node, false, false);
        }
        Kind::Commit { chain } | Kind::Rollback { chain } => {
            let committed =
                request.next_commit_tag().unwrap_or(matches!(statement.kind, Kind::Commit { .. }));
            let keeps_options = *chain && chains_options_after_error(ctx, state, servers, node);
            let chained = state.transaction().filter(|_| *chain);
            let chained = chained.map(|tx| (tx.write_node(), tx.next_options(keeps_options)));
            end_transaction(ctx, state, servers, Some(node), committed, *chain);
            mark_begin(state, servers, Some(node));
            if let Some((write_node, options)) = chained {
                start_transaction(state, servers, ctx.shared.now, write_node, options);
                if let Some(link) =
                    servers.attached_server(node).filter(|link| Some(link.node()) != write_node)
                {
                    link.chain_transaction();
                }
            }
        }

        Kind::DiscardAll => {
            state.close_portals();
            state.temp_tables_mut().replace_with(None);
        }
        // Another database may get this name at once.
        Kind::Ddl if let Some(database) = &statement.exclusive_database => {
            ctx.shared.segment.invalidate_catalog(database, NameMask::ALL)
        }
        Kind::Discard => state.temp_tables_mut().mark_uncertain(),
        Kind::Unknown => {
            state.add_pin(Some(Pin::new(PinCause::UnknownState, node, "unparsed statement")));
            state.temp_tables_mut().mark_uncertain();
        }
        _ => {}
    }
}

/// Records what a successful statement changes on the server: settings, temporary tables, pinned state.
fn note_state_changes(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    request: &Finished,
    effect: &PendingEffect,
    statement: &Statement,
) {
    // The process may be that of a session whose statement runs on another node.
    let pids = statement.signaled.pids.iter().copied().chain(effect.signaled_pid());
    ctx.shared.tasks.extend(pids.map(WorkerTask::CancelOnOtherNodes));
    note_transaction_modes(ctx, state, servers, node, &statement.kind);
    state.note_default_isolation(&statement.kind);
    if !statement.creates_temp.is_empty() || state.temp_tables().used().is_some() {
        state.temp_tables_mut().note(statement);
    }
    if PinnedState::is_changed_by(statement) {
        state.pinned_mut().note(statement);
        note_listen(state, servers, node, &statement.kind);
    }
    note_configs(state, servers, node, statement);
    if matches!(
        statement.kind,
        Kind::Set { .. }
            | Kind::SetTransaction { session: true, .. }
            | Kind::Reset { .. }
            | Kind::ResetAll
            | Kind::DiscardAll
    ) {
        if let Some(pinned) = state.pinned_mut().used_mut() {
            pinned.note_reset(&statement.kind, request.number());
        }
        let text = state.complete_datestyle(&statement.kind).map(Cow::Owned);
        let text = text.or_else(|| effect.text_of(statement).map(Cow::Borrowed));
        note_setting(state, servers, node, statement, text.as_deref());
    }
}

/// Applies a text with several statements of which none is known.
fn apply_unknown_text(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    request: &Finished,
) {
    if let Some(committed) = request.next_commit_tag() {
        end_transaction(ctx, state, servers, Some(node), committed, false);
        mark_begin(state, servers, Some(node));
    }
    state.add_pin(Some(Pin::new(PinCause::UnknownState, node, "unparsed statement")));
    state.note_ddl(NameMask::ALL);
}

/// Records parameters set by `set_config`. A value that only the server knows cannot be restored on other
/// nodes: reads must stay on the node that has it.
fn note_configs(state: &mut ServerState, servers: &mut Servers, node: NodeId, statement: &Statement) {
    for config in &statement.set_config {
        match (config, state.transaction_mut()) {
            (SetConfig::Known { name, value, local }, _) => {
                if &**name == "default_transaction_isolation" {
                    state.set_default_isolation(Isolation::parse(value));
                }
                if state.gucs().has_room_for(name) {
                    change_settings(state, servers, node, |settings| {
                        settings.note_config(name, value, *local)
                    });
                } else {
                    state.note_untracked_setting(node, name, *local);
                }
            }
            (SetConfig::Unknown { local: true, .. }, Some(tx)) => {
                tx.note_unknown_setting();
            }
            (SetConfig::Unknown { local: true, .. }, None) => {}
            (SetConfig::Unknown { name, local: false, .. }, _) => {
                let value = name.as_deref().and_then(|name| Some((name, state.reported_value(name)?)));
                match value {
                    Some((name, value)) => {
                        change_settings(state, servers, node, |settings| {
                            settings.note_config(name, &value, false)
                        });
                    }
                    None => {
                        state.add_pin(
                            StateChange::of_call(config).and_then(|change| Pin::after(&change, node, "")),
                        );
                    }
                }
            }
        }
    }
}

fn note_setting(
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    statement: &crate::sql::Statement,
    sql: Option<&str>,
) {
    match &statement.kind {
        Kind::Set { name, local, .. } if !state.gucs().has_room_for(name) => {
            state.note_untracked_setting(node, name, *local)
        }
        Kind::Reset { name } if !state.gucs().has_room_for(name) => {
            state.note_untracked_setting(node, name, false)
        }
        _ => change_settings(state, servers, node, |settings| settings.note(statement, sql)),
    }
}

pub(super) fn change_settings(
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    change: impl FnOnce(&mut GucTracker),
) {
    let previous = state.gucs().newest_valid();
    change(state.gucs_mut());
    let newest = state.gucs().newest();
    if let Some(link) = servers.attached_server(node) {
        link.note_setting(previous, newest);
    }
}

/// Repeats unexplained settings on other nodes, with the reported values.
pub(crate) fn track_reported_settings(
    state: &mut ServerState,
    servers: &mut Servers,
    node: NodeId,
    names: &[&'static str],
) {
    for name in names {
        if let Some(value) = state.reported_value(name) {
            change_settings(state, servers, node, |settings| settings.note_config(name, &value, false));
        }
    }
    state.note_hidden_settings(names);
}

/// Records a successful LISTEN on the session's own connection to `node`.
pub(crate) fn note_listen(state: &ServerState, servers: &mut Servers, node: NodeId, kind: &Kind) {
    if let Kind::Listen(channel) = kind
        && state.shared_channels().contains(channel)
        && let Some(link) = servers.attached_server(node)
    {
        link.note_listen();
    }
}
