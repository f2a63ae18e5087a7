//! What keeps a statement out of batches, or from being prepared.

use super::cached_routes::{has_plain_code, shares_routes};
use super::placement::apply_rule;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use routing::catalog::row_choice::RowChoice;
use routing::route::{self, OnWrite};
use routing::statement::route_cache::RouteEntry;
use sql::{ParsedQuery, skips_rows};
use state::shm::{Unbatched, Unprepared};

/// Relations above which a read is not prepared.
const MAX_PREPARED_RELATIONS: usize = 64;

/// Bytes above which a text is not prepared. Longer ones are mostly lists of values, whose length rarely repeats.
const MAX_PREPARED_TEXT: usize = 32 * 1024;

/// Returns why the session must run its statements alone now, whatever their tables and functions are.
pub(crate) fn unbatched_reason_of_session(ctx: &Ctx<'_>, state: &ServerState) -> Option<Unbatched> {
    if !ctx.routes.batches_reads || ctx.shared.tracer.is_some() || ctx.query_cache().is_some() {
        return Some(Unbatched::Configuration);
    }
    if state.has_shared_channels() {
        return Some(Unbatched::Session);
    }
    state.transaction().is_some().then_some(Unbatched::Transaction)
}

/// Returns why a statement that was routed can share no server transaction with those of other sessions.
pub(crate) fn unbatched_reason_of_statement(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    text: &[u8],
) -> Option<Unbatched> {
    if !shares_routes(ctx, &core.state) {
        return Some(if core.state.is_default_state(ctx) {
            Unbatched::Configuration
        } else {
            Unbatched::Session
        });
    }
    let entry = core.state.route_entry(ctx, query);
    if entry.route().is_some() {
        return entry.batch_group().err();
    }
    let group = apply_rule(ctx, core, None, (query, text), route::batch_group);
    group.err().or_else(|| (!has_plain_code(ctx, query, &entry.effects)).then_some(Unbatched::Function))
}

/// True if a BEGIN should take no connection. A pinned one could deliver notifications within the transaction.
pub(crate) fn prefers_deferred_begin(ctx: &Ctx<'_>, core: &Core) -> bool {
    ctx.routes.defers_begin
        && ctx.routes.on_write != OnWrite::TransTransaction
        && !ctx.client.has_own_config()
        && !core.has_pin_besides_locks()
}

/// Returns why `auto_prepare` leaves alone the next execution of a statement. Lasting reasons come first.
#[inline(always)]
pub(crate) fn unprepared_reason(
    ctx: &Ctx<'_>,
    core: &Core,
    entry: &RouteEntry,
    (query, text): (&ParsedQuery, &[u8]),
) -> Option<Unprepared> {
    let effects = &entry.effects;
    let state = &core.state;
    if !ctx.config.auto_prepare {
        return Some(Unprepared::Configuration);
    }
    if !entry.is_repeatable {
        return Some(Unprepared::Statement);
    }
    if !ctx.config.shares_connections() || ctx.query_cache().is_some() {
        return Some(Unprepared::Configuration);
    }
    if !has_usual_state(ctx, core) {
        return Some(Unprepared::Session);
    }
    if state.rules(ctx, query, text).prevents_preparation() {
        return Some(Unprepared::Rule);
    }
    if effects.has_immutable_code || effects.has_unstable_literal {
        return Some(Unprepared::Function);
    }
    if !(1..=MAX_PREPARED_RELATIONS).contains(&effects.relations.len()) {
        return Some(Unprepared::Tables);
    }
    if text.len() > MAX_PREPARED_TEXT {
        return Some(Unprepared::Text);
    }
    if !state.gucs().encoding().is_utf8() && !text.is_ascii() {
        return Some(Unprepared::Text);
    }
    if memchr::memchr(b'\\', text).is_some() && !state.has_standard_strings() {
        return Some(Unprepared::Text);
    }
    if effects.row_choice == RowChoice::ByExtension {
        return Some(Unprepared::Extension);
    }
    let allows_ties = || state.rules(ctx, query, text).allows_ties();
    if effects.row_choice == RowChoice::ByPlan && !allows_ties() {
        return Some(Unprepared::Ties);
    }
    if effects.row_choice == RowChoice::AtLimit && skips_rows(query, text) && !allows_ties() {
        return Some(Unprepared::Ties);
    }
    // A generic plan locks all partitions, so the maintenance of any of them would block the read.
    if effects.has_descendants {
        return Some(Unprepared::Tables);
    }
    if entry.preparation.borrow().has_reached_limit && !allows_ties() {
        return Some(Unprepared::Limit);
    }
    let reason = entry.preparation.borrow().unprepared_reason()?;
    if ctx.config.debug_batches { None } else { Some(reason) }
}

/// True if statements mean for the session what they mean for all others with its settings, and its transaction may use a savepoint.
#[inline(always)]
fn has_usual_state(ctx: &Ctx<'_>, core: &Core) -> bool {
    let is_special = || {
        let history = core.state.history(&ctx.routes);
        history.tx_failed || history.serializable || history.unknown_setting || core.state.is_aborted()
    };
    core.state.is_default_state(ctx)
        && core.settings_id().is_some()
        && !core.has_pin_besides_locks()
        && !(core.state.transaction().is_some() && is_special())
}
