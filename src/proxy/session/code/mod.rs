//! State that functions, triggers, views and DO blocks leave on a server connection.
//!
//! 1. The catalog tells what the code of a statement may leave. A statement without facts is unknown code, and is
//!    looked up again after the transaction: the schema cache has its DDL then.
//! 2. State that the code is known to leave pins the session at once (`pinned`).
//! 3. After the transaction an internal query reads the state that the server connection has. That adds pins and removes
//!    them. Cursors, channels and advisory locks (`lock_proof`) that the statements show exactly need no internal query.
//!    With `drop_empty_temp_tables`, a session that only temporary tables pin then offers them while others wait.
//! 4. A connection that has run unknown code gets the settings of the session again before it is released.
//!
//! The catalog may be a moment behind, so functions are first compared with those of the server (`replaced_functions`).
//!
//! The client's next request waits for these steps. Otherwise a busy client would never release its connection.

mod replaced_functions;

use std::rc::Rc;
use std::time::Duration;

use crate::pool::{InternalQuery, RESET_SQL};
use crate::session::catalog::send_catalog_query;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::{Attach, Cleanup, reason_not_to_share};
use crate::session::core::state::{Pin, is_stateless, is_stateless_ddl, is_stateless_migration, left_states};
use crate::session::halt::WaitFor;
use crate::session::settings::{
    guess_computed_names, note_defined_settings, note_resets, on_found_settings, pin_for, state_query,
};
use base::types::NodeId;
use replaced_functions::send_comparison;
use routing::catalog::Effects;
use routing::catalog::effects::LeftState;
use routing::catalog::found_state::{FoundState, StateQuery};
use routing::catalog::schema_cache::Volatility;
use routing::route::{InfoQuery, WriteKind};
use sql::{Advisory, ParsedQuery, StateChange, is_path_setting};
use state::shm::{CountedFailure, PinCause};

pub(crate) use replaced_functions::{compare_behind_request, is_comparing, note_calls, on_function_versions};

/// Interval in which an idle session with temporary tables looks for waiting sessions. They may be in other workers.
const OFFER_INTERVAL: Duration = Duration::from_millis(100);

/// Least time between two offers of a session that had to keep its tables.
const OFFER_PAUSE: Duration = Duration::from_secs(1);

/// Records the code of statements that are being sent. An error does not undo all that it leaves.
/// Returns false if the statement is known to leave no state.
pub(crate) fn note_code(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    query: &Rc<ParsedQuery>,
    write: WriteKind,
) -> bool {
    let effects = &core.state.route_entry(ctx, query).effects;
    let unresolved = (effects.lacks_facts && query.uses_objects()).then(|| core.state.name_scope(ctx, query));
    core.state.note_own_changes(ctx, query, effects, core.state.write_node(ctx) == Some(node));
    if !ctx.routes.follows_state {
        if write == WriteKind::AnyTable {
            core.state.temp_tables_mut().mark_uncertain();
        }
        return write == WriteKind::AnyTable;
    }
    let request = core.requests.request_number();

    if is_stateless(query, effects)
        || is_stateless_ddl(ctx, &core.state, query)
        || ((effects.lacks_facts || query.statements.iter().any(|it| it.adds_no_code))
            && is_stateless_migration(ctx, &core.state, query))
    {
        return false;
    }
    if ctx.config.shares_connections() {
        note_lock_calls(core, node, query, effects);
    }
    if let Some(scope) = unresolved
        && let Some(link) = core.servers.attached_server(node)
    {
        link.note_unresolved_code(true);
        core.state.check_mut().unresolved().add(query, scope, (node, request));
    }
    note_left_state(ctx, core, node, request, &left_states(query, effects), write);
    true
}

/// Has the advisory locks checked after the transaction, if a text takes or releases any.
fn note_lock_calls(core: &mut Core, node: NodeId, query: &ParsedQuery, effects: &Effects) {
    let count =
        query.statements.iter().filter(|it| it.run_statement().advisory != Advisory::default()).count();
    if count == 0 {
        return;
    }
    // A function of users may have the name of a built-in one.
    let is_built_in =
        !effects.lacks_facts && effects.calls.iter().all(|it| it.volatility != Volatility::Volatile);
    match core.servers.attached_server(node) {
        Some(link) if link.was_primary() && is_built_in => {
            link.note_changed_locks(true);
            core.state.pinned_mut().lock_proof().note_sent(count);
            core.state.check_mut().note_source("");
        }
        _ => query_server_later(core, node, ""),
    }
}

/// Records an Execute of a named portal with a row limit. FETCH can continue that portal, and its locks are not counted.
pub(crate) fn note_suspended_portal(ctx: &Ctx<'_>, core: &mut Core, node: NodeId, query: &ParsedQuery) {
    if ctx.routes.follows_state
        && ctx.config.shares_connections()
        && query.statements.iter().any(|it| it.is_lone_lock_call)
    {
        query_server_later(core, node, "");
    }
}

/// Arranges for an internal query that reads the state of the server connection after the transaction.
pub(crate) fn query_server_later(core: &mut Core, node: NodeId, source: &str) {
    if let Some(link) = core.servers.attached_server(node) {
        link.note_state_unknown(true);
        core.state.check_mut().note_source(source);
    }
}

fn note_left_state(
    ctx: &Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    request: u64,
    states: &[LeftState],
    write: WriteKind,
) {
    let is_shared = ctx.config.shares_connections();
    for LeftState { change, source } in states {
        // Code may be resolved after its connection has gone, and its state with it.
        let Some(link) = core.servers.attached_server(node) else { return };
        let has_found_state = core.state.pinned().has_found_state(node);
        let must_query = match change {
            StateChange::Removal => {
                let is_tracked = source.is_empty()
                    && link.was_primary()
                    && core.state.pinned().is_all_tracked()
                    && !core.state.temp_tables().is_any()
                    && link.pin(&core.state) != Some(PinCause::TemporaryObject);
                has_found_state
                    || (is_shared
                        && (link.cleanup().must_reset() || (link.pin(&core.state).is_some() && !is_tracked)))
            }
            // A connection of its own is queried before it is replaced, or if other nodes could keep a former tenant.
            StateChange::Unknown => {
                link.note_unknown_code();
                has_found_state
                    || is_shared
                    || core.state.gucs().names(true).any(|name| name.contains('.') || is_path_setting(name))
            }
            _ => matches!(change, StateChange::Objects | StateChange::Lock),
        };
        if must_query {
            query_server_later(core, node, if *change == StateChange::Removal { "" } else { source });
        }
        if *change == StateChange::Objects
            || (*change == StateChange::Unknown && write == WriteKind::AnyTable)
        {
            core.state.temp_tables_mut().mark_uncertain();
        }
        // Other nodes get the values that the server reports.
        if !matches!(change, StateChange::Setting(name) if core.state.settings().reported_value(name).is_some())
        {
            pin_for(
                ctx,
                core,
                node,
                change,
                Pin::after(change, node, source).map(|pin| pin.of_request(request)),
            );
        }
    }
}

/// Applies what the catalog knows by now about code that the session has run without facts.
fn resolve_earlier_code(ctx: &mut Ctx<'_>, core: &mut Core) -> Result<(), WaitFor> {
    while let Some((query, scope, (node, request))) = core.state.check_mut().unresolved().last() {
        let entry = core.state.await_route_entry_in(ctx, &query, Some(&scope))?;
        core.state.check_mut().unresolved().remove_last();
        if entry.effects.has_login_command {
            ctx.outdate_logins();
        }
        note_defined_settings(ctx, core, &query, &entry.effects);
        note_resets(ctx, core, node, (&query, b""), &entry.effects);
        guess_computed_names(core, node, b"", &entry.effects);
        note_left_state(ctx, core, node, request, &entry.effects.states, WriteKind::AnyTable);
    }
    Ok(())
}

/// Replaces the pins on a node by the state that its server has reported.
pub(crate) fn on_found_state(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    requested: &StateQuery,
    answer: &[u8],
) {
    let found = FoundState::parse(answer);
    if found.is_none() && core.state.check_mut().may_repeat() {
        return;
    }
    let link = core.servers.attached_server(node).expect("the node has just answered");
    link.note_state_unknown(false);
    link.note_settings_unknown(false);
    if requested.with_only_locks || found.is_none() {
        link.note_changed_locks(false);
    }
    let Some(found) = found else {
        return core.state.add_pin(Some(Pin::new(
            PinCause::UnknownState,
            node,
            "failed query for the state",
        )));
    };
    if let Some(asked_at) = requested.event_triggers
        && found.lacks_event_triggers
    {
        ctx.shared.event_triggers.note_none(ctx.client.key().dbname(), asked_at);
    }
    if requested.with_only_locks {
        core.state.pinned_mut().note_found_locks(found.has_locks);
        if found.has_locks && core.state.pinned().locks().is_none() {
            core.state.add_pin(Some(Pin::new(PinCause::AdvisoryLock, node, "")));
        }
    }
    if requested.drops_empty_tables && !found.has_temporary_objects {
        core.state.pinned_mut().set_kept_tables(None);
        ctx.shared.segment.failures.count(CountedFailure::DroppedTempTables);
        base::log!(
            Debug1,
            "dropped the empty temporary tables of the session, since others wait for a connection"
        );
    }
    if requested.with_objects {
        on_found_objects(ctx, core, node, &found);
    }
    if !requested.names.is_empty() {
        on_found_settings(ctx, core, node, &found);
    } else if core.state.check().setting_names().is_none() {
        core.state.add_pin(Some(Pin::new(PinCause::UnknownState, node, "too many settings")));
    }
}

fn on_found_objects(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, found: &FoundState) {
    let link = core.servers.attached_server(node).expect("the node has just answered");
    let backend = ctx.pool.held(link.pool_slot());
    let kept = backend.statements.names().count() + backend.shared_statements.len();
    if found.statement_count.is_some_and(|count| count < kept)
        || found.statements.iter().any(|it| crate::pool::is_shared_name(it))
    {
        // The code has removed or replaced statements that other sessions expect.
        backend.drop_kept_statements();
    }

    if link.was_primary() {
        core.state.correct_tracked_state(found);
    }
    let is_tracked_channel = |name: &Vec<u8>| {
        let name = core.state.gucs().encoding().decode(name).unwrap_or_default();
        core.state.listens_on(&name) || core.state.shared_channels().contains(&*name)
    };
    let is_tracked_statement = |name: &Vec<u8>| {
        backend.statements.contains(name) || backend.statements_to_close.contains(name.as_slice())
    };
    // A shared connection is queried again when the tracked state ends.
    let is_pinned =
        ctx.config.shares_connections() && link.was_primary() && core.state.tracked_pin().is_some();
    let causes = [
        (PinCause::AdvisoryLock, found.has_locks && !is_pinned),
        (PinCause::TemporaryObject, found.has_temporary_objects && !is_pinned),
        (PinCause::Cursor, found.has_cursors && !is_pinned),
        (PinCause::Listen, !found.channels.iter().all(is_tracked_channel)),
        (PinCause::PreparedStatement, !found.statements.iter().all(is_tracked_statement)),
    ];
    let causes: Vec<PinCause> = causes.into_iter().filter(|(_, is_it)| *is_it).map(|(it, _)| it).collect();
    if link.was_primary() {
        core.state
            .pinned_mut()
            .set_masked(is_pinned && (found.has_locks || found.has_temporary_objects || found.has_cursors));
    }
    let source = core.state.check().source().to_owned();
    core.state.pinned_mut().set_found(node, &causes, &source);
}

/// Takes the next step of the check after a transaction. Returns true while the session must wait for it.
#[inline(never)]
pub(crate) fn check_left_state(ctx: &mut Ctx<'_>, core: &mut Core) -> bool {
    if is_comparing(core) {
        return true;
    }
    let can_check = core.state.check().used().is_some()
        && core.requests.is_all_answered()
        && (core.state.transaction().is_none() || core.state.is_aborted())
        && !ctx.client.is_streaming()
        && !core.requests.awaits_cancel()
        && !core.requests.is_replaying();
    if !can_check {
        return false;
    }
    if resolve_earlier_code(ctx, core).is_err() {
        return true;
    }
    let links =
        core.servers.links().iter().filter(|link| {
            link.cleanup() != Cleanup::default() || core.state.has_uncompared_calls(link.node())
        });
    let nodes: Vec<NodeId> = links.map(|link| link.node()).collect();
    if core.servers.catalog_query().is_some()
        || nodes.into_iter().any(|node| clean_up(ctx, core, node))
        || offer_temporary_tables(ctx, core)
    {
        return true;
    }
    core.state.check_mut().replace_with(None);

    false
}

/// Takes the next step for one connection; returns true if it waits for the server.
fn clean_up(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) -> bool {
    let may_share = ctx.config.shares_connections() && reason_not_to_share(ctx, &core.state).is_none();
    let link = core.servers.attached_server(node).expect("only attached nodes are cleaned up");
    let slot = link.pool_slot();
    if ctx.pool.peek(slot).is_some_and(|backend| !backend.has_all_responses()) {
        return true;
    }
    if core.state.has_uncompared_calls(node) {
        send_comparison(ctx, core, node);
        return true;
    }
    link.note_unresolved_code(false);
    if link.cleanup().must_query() || link.cleanup().must_read() {
        if let Some(info_query) =
            core.servers.links().iter().find(|it| it.node() == node).map(|link| state_query(ctx, core, link))
        {
            send_catalog_query(
                ctx,
                &mut core.servers,
                slot,
                InfoQuery::SessionState(node, info_query),
                false,
            );
        }
        return true;
    }
    if link.cleanup().must_check_locks() && core.state.pinned_mut().lock_proof().needs_query() {
        let info_query = StateQuery { with_only_locks: true, ..StateQuery::default() };
        send_catalog_query(ctx, &mut core.servers, slot, InfoQuery::SessionState(node, info_query), false);
        return true;
    }
    link.note_changed_locks(false);
    if link.cleanup().must_reset() && may_share && link.pin(&core.state).is_none() {
        if core.state.transaction().is_some() {
            // The settings after the aborted transaction are not known yet.
            core.servers.discard(ctx, node);
            return false;
        }
        if !ctx.pool.held(slot).has_login_trigger() {
            link.note_reset(core.state.gucs().version_after_reset());
            let key = Rc::clone(ctx.client.key());
            for sql in [RESET_SQL].into_iter().chain(key.connect_query()) {
                ctx.run_internal_query(slot, sql, InternalQuery::Settings);
            }
            return true;
        }
        // A reset would undo the trigger, so the connection is closed at its release.
        link.note_reset(link.guc_version());
        ctx.pool.connections.retire(ctx.wire, slot);
    }
    if link.cleanup().must_restore() && matches!(core.attach_node(ctx, node), Attach::Wait(_)) {
        return true;
    }
    if let Some(link) = core.servers.attached_server(node) {
        link.note_restored();
    }
    false
}

/// True if the session is idle, and nothing but temporary objects keeps its connection to the primary.
#[inline]
pub(crate) fn has_tables_to_offer(core: &Core) -> bool {
    core.state.is_unsettled()
        && core.state.transaction().is_none()
        && core.requests.is_all_answered()
        && core
            .state
            .pinned()
            .kept_tables()
            .is_none_or(|(request, _)| request != core.requests.request_number())
        && core
            .servers
            .links()
            .iter()
            .any(|link| link.was_primary() && core.state.has_only_temporary_objects(link.node()))
}

/// Offers the temporary tables of an idle session now, or as soon as another session waits.
#[inline(never)]
pub(crate) fn watch_temporary_tables(ctx: &mut Ctx<'_>, core: &mut Core) {
    if !may_offer_tables(ctx, core) {
        return;
    }
    ctx.shared.limit_schedule.check_at(ctx.shared.now + OFFER_INTERVAL);
    if !ctx.client.is_blocked() && core.state.check().used().is_none() {
        core.state.check_mut().note_source("");
        check_left_state(ctx, core);
    }
}

fn may_offer_tables(ctx: &Ctx<'_>, core: &Core) -> bool {
    ctx.config.drop_empty_temp_tables
        && core.servers.has_shared_pool()
        && !ctx.client.is_closed()
        && has_tables_to_offer(core)
}

/// Lets the primary drop the empty temporary tables if others wait for its connections. True: the session awaits the answer.
fn offer_temporary_tables(ctx: &mut Ctx<'_>, core: &mut Core) -> bool {
    if !may_offer_tables(ctx, core) {
        return false;
    }
    let link =
        core.servers.links().iter().find(|link| link.was_primary()).expect("the tables are on a primary");
    let node = link.node();
    let slot = link.pool_slot();
    let now = ctx.shared.now;
    let key = ctx.client.key();
    let is_due = ctx.pool.is_awaited(node)
        && (ctx.pool.is_at_limit(node, key)
            || !ctx.pool.limits.has_place_for_login(&ctx.pool.connections, node, key, Duration::ZERO))
        && ctx.pool.peek(slot).is_some_and(|backend| backend.has_all_responses())
        && core.state.pinned().kept_tables().is_none_or(|(_, at)| now >= at + OFFER_PAUSE);
    if !is_due {
        return false;
    }

    core.state.pinned_mut().set_kept_tables(Some((core.requests.request_number(), now)));
    // After an error, `clean_up` queries again without the DROP.
    query_server_later(core, node, "");
    let info_query = StateQuery { with_objects: true, drops_empty_tables: true, ..StateQuery::default() };
    send_catalog_query(ctx, &mut core.servers, slot, InfoQuery::SessionState(node, info_query), false);
    true
}
