//! Finds the reason why a statement is not eligible for a read batch, or for automatic preparation.
//!
//! Each `…_reason` function returns `None` if the statement is eligible. Operators see the reasons in the statistics, and in
//! `PGPOOL EXPLAIN ROUTE`.

use super::cached_routes::has_plain_code;
use super::placement::apply_rule;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use routing::catalog::row_choice::RowChoice;
use routing::route;
use routing::statement::route_cache::RouteEntry;
use sql::{ParsedQuery, skips_rows};
use state::shm::{Unbatched, Unprepared};

/// Relations above which a read is not prepared.
const MAX_PREPARED_RELATIONS: usize = 64;

/// Bytes above which a text is not prepared. Longer ones are mostly lists of values, whose length rarely repeats.
const MAX_PREPARED_TEXT: usize = 32 * 1024;

/// Returns why no statement of this session can join a batch now, whatever its tables and functions are.
pub(crate) fn unbatched_reason_of_session(ctx: &Ctx<'_>, state: &ServerState) -> Option<Unbatched> {
    if !ctx.routes.batches_reads || ctx.shared.tracer.is_some() || ctx.query_cache().is_some() {
        return Some(Unbatched::Configuration);
    }
    if state.has_shared_channels() {
        return Some(Unbatched::Session);
    }
    state.transaction().is_some().then_some(Unbatched::Transaction)
}

/// Returns why a statement cannot join a batch, in which it would share a server transaction with reads of other sessions.
pub(crate) fn unbatched_reason_of_statement(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    text: &[u8],
) -> Option<Unbatched> {
    if !core.state.shares_routes(ctx) {
        return Some(if core.state.is_default_state(ctx) {
            Unbatched::Configuration
        } else {
            Unbatched::Session
        });
    }

    // The result is stored together with a cached route. Without one, the rules must be applied.
    let entry = core.state.route_entry(ctx, query);
    if entry.route().is_some() {
        return entry.batch_group().err();
    }
    let group = apply_rule(ctx, core, None, (query, text), route::batch_group);
    group.err().or_else(|| (!has_plain_code(ctx, query, &entry.effects)).then_some(Unbatched::Function))
}

/// Returns why `auto_prepare` must not prepare the next execution of a statement. Permanent reasons are tested before
/// temporary ones, so that the operator sees the one that matters.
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

    // If the prepared form fails, the original text runs after it, so running the statement twice must be harmless.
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

    // The planner evaluates IMMUTABLE functions, and the parser literals such as `'now'`. A kept plan would freeze their
    // values.
    if effects.has_immutable_code || effects.has_unstable_literal {
        return Some(Unprepared::Function);
    }
    if !(1..=MAX_PREPARED_RELATIONS).contains(&effects.relations.len()) {
        return Some(Unprepared::Tables);
    }
    if text.len() > MAX_PREPARED_TEXT {
        return Some(Unprepared::Text);
    }

    // To replace literals by parameters, we must read them exactly as the server does. That is not certain in other
    // encodings, or for backslashes while `standard_conforming_strings` is off.
    if !state.gucs().encoding().is_utf8() && !text.is_ascii() {
        return Some(Unprepared::Text);
    }
    if memchr::memchr(b'\\', text).is_some() && !state.settings().has_standard_strings() {
        return Some(Unprepared::Text);
    }

    // A generic plan must return the same rows as the plan for the client's values (`routing/catalog/row_choice.rs`). A rule
    // of the operator can accept other choices among tied rows, but not the approximate index of an extension.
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

    // Finally, the measured times decide. `debug_batches` ignores them, so that tests do not depend on the speed of the
    // machine.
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
