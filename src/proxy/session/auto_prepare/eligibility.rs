//! Decides whether a read is prepared automatically.
//!
//! A frequent read runs as a prepared statement (its *prepared form*) in the place of the client's own text (the *original*), so
//! that the server need not plan it again. The answer is held back until it is complete, and if anything goes wrong, the original
//! runs after all. This is a *speculative execution*. The original is timed first, so that we can tell whether preparation saves
//! time.
//!
//! A *route* says on which servers a statement may run, and the *route cache* has one `RouteEntry` with what we know about each
//! text. A *sync group* is the extended-protocol messages up to a Sync.
//!
//! Most functions return the reason why a read is *not* prepared, so `None` means that it is. The reasons appear in the statistics
//! and in `PGPOOL EXPLAIN ROUTE`. A few more reasons depend on the connection or on the parameter values, and show only when the
//! messages are built (`substitute.rs`).

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::decode::{Decoded, Protocol};
use crate::session::halt::WaitFor;
use crate::session::node_choice::{NodeChooser, cached_route};
use routing::catalog::row_choice::RowChoice;
use routing::route::WriteKind;
use routing::statement::route_cache::RouteEntry;
use sql::{Kind, ParsedQuery, skips_rows};
use state::shm::Unprepared;

/// A read with more relations than this is not prepared.
const MAX_PREPARED_RELATIONS: usize = 64;

/// A text with more bytes than this is not prepared. Longer ones are mostly lists of values, whose length rarely repeats.
const MAX_PREPARED_TEXT: usize = 32 * 1024;

/// Returns why a request that has been routed is not prepared. `write` is what routing has found that it may write.
///
/// In addition to the text, this considers the messages in which the client has sent it.
#[inline(always)]
pub(crate) fn unprepared_reason_of_request(
    ctx: &Ctx<'_>,
    core: &Core,
    request: &Decoded<'_>,
    write: WriteKind,
) -> Option<Unprepared> {
    let lacks_sync = request.execution().is_some_and(|execution| !execution.has_sync);
    match unprepared_reason_of_text(ctx, core, &request.query, request.text()) {
        // The original is still being timed. The reads of a pipeline are timed only within a speculative execution, so we allow one
        // here. It then sends their original texts instead of prepared forms.
        Some(Unprepared::Measuring) if lacks_sync => {}
        Some(reason) => return Some(reason),
        None => {}
    }

    let has_later_request = !lacks_sync && !request.is_last();
    // A simple query behind unanswered messages ends their sync group in the place of a Sync.
    let ends_sync_group = request.is_simple() && !core.requests.is_all_answered();
    if write != WriteKind::No {
        Some(Unprepared::Statement)
    } else if request.execution().is_some_and(|execution| !execution.portal.is_empty()) {
        Some(Unprepared::Protocol)
    } else if has_later_request || ends_sync_group {
        // Nothing may be sent behind a speculative execution until it is answered. That would cost the later requests a round trip.
        Some(Unprepared::Pipeline)
    } else if core.requests.is_replaying() {
        // The request is being repeated after its first connection was lost.
        Some(Unprepared::Connection)
    } else {
        None
    }
}

/// Returns why the next execution of a text is not prepared, whichever messages bring it. The text must just have been routed,
/// because routing leaves what is known about it in `ctx.client`.
#[inline(always)]
pub(crate) fn unprepared_reason_of_text(
    ctx: &Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    text: &[u8],
) -> Option<Unprepared> {
    match ctx.client.route_entry_of(query) {
        Some(entry) => unprepared_reason(ctx, core, entry, (query, text)),
        None if ctx.config.auto_prepare => Some(Unprepared::Statement),
        None => Some(Unprepared::Configuration),
    }
}

/// True if a read would be prepared now, or if its original is being timed for that purpose. The read need not be routed yet.
#[inline(never)]
pub(crate) fn may_be_prepared(ctx: &mut Ctx<'_>, core: &Core, request: &Decoded<'_>) -> bool {
    if !ctx.config.auto_prepare || request.query.single().is_none_or(|it| it.kind != Kind::Select) {
        return false;
    }
    let entry = core.state.route_entry(ctx, &request.query);
    matches!(
        unprepared_reason(ctx, core, &entry, (&request.query, request.text())),
        None | Some(Unprepared::Measuring)
    )
}

/// True if a request `Parse Describe Sync` for the unnamed statement should be answered by describing a statement that the
/// connection keeps. The server then need not analyse the text again (`Speculation::add_description`).
pub(crate) fn wants_kept_description(ctx: &Ctx<'_>, core: &Core, request: &Decoded<'_>) -> bool {
    matches!(&request.protocol, Protocol::Described { parse, has_describe: true } if parse.name.is_empty())
        && core.requests.is_all_answered()
        // Within a transaction, the client's Parse must reach the server, because it may take the snapshot.
        && core.state.transaction().is_none()
        // The kept statement fails if a table has changed, but not if a user-defined function has. `batch_group` succeeds only for
        // reads that call no such function.
        && ctx.client.route_entry_of(&request.query).is_some_and(|entry| entry.batch_group().is_ok())
        && unprepared_reason_of_text(ctx, core, &request.query, request.text()).is_none()
}

/// Returns the reason that `PGPOOL EXPLAIN ROUTE` shows for a text that is not prepared.
pub(crate) fn explain_not_prepared(
    ctx: &Ctx<'_>,
    core: &Core,
    entry: &RouteEntry,
    (query, text): (&ParsedQuery, &[u8]),
) -> Option<Unprepared> {
    match unprepared_reason(ctx, core, entry, (query, text)) {
        reason @ Some(Unprepared::Configuration | Unprepared::Statement | Unprepared::Session) => reason,
        // A real execution finds these two reasons only when it builds the prepared form: that form might succeed where the
        // original raises an error, or an audit log would lose the literals that become parameters.
        _ if entry.effects.may_skip_error(&String::from_utf8_lossy(text), &[]) => Some(Unprepared::Text),
        _ if core.state.gucs().needs_literals() && !text.contains(&b'$') => Some(Unprepared::Audited),
        reason => reason,
    }
}

/// Routes a new read ahead of time if the test setting `debug_batches` asks for every read to be prepared, however rare or slow it
/// is.
///
/// Only a read with a cached route can be prepared, and normally its first execution stores that route. The random tests want the
/// first execution to be prepared, too.
#[inline(always)]
pub(crate) fn route_if_forced(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &mut NodeChooser,
    request: &Decoded<'_>,
) -> Result<(), WaitFor> {
    let query = &*request.query;
    if ctx.config.debug_batches
        && ctx.config.auto_prepare
        && query.single().is_some_and(|it| it.kind == Kind::Select)
        && core.state.transaction().is_none()
        && core.requests.is_all_answered()
        && !core.must_wait_to_begin(ctx)
        && cached_route(ctx, core, query).is_none()
    {
        core.state.await_facts(ctx, &core.requests, query)?;
        // The result is not needed: this call only fills the route cache, and the node is chosen later.
        chooser.route_statement(ctx, core, query, request.text());
    }
    Ok(())
}

/// Returns why the next execution of a statement is not prepared. Reasons that will last come first, because they tell an
/// operator the most.
#[inline(always)]
fn unprepared_reason(
    ctx: &Ctx<'_>,
    core: &Core,
    entry: &RouteEntry,
    (query, text): (&ParsedQuery, &[u8]),
) -> Option<Unprepared> {
    let effects = &entry.effects;
    let state = &core.state;

    // The read may have to run twice, and its prepared statement is shared with other sessions. So it must have no side effects,
    // and it must mean the same for this session as for the others.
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

    // A prepared statement would keep a value that the original computes anew: the planner folds calls of immutable functions
    // into constants, and a literal such as 'now' is read at Parse.
    if effects.has_immutable_code || effects.has_unstable_literal {
        return Some(Unprepared::Function);
    }
    if !(1..=MAX_PREPARED_RELATIONS).contains(&effects.relations.len()) {
        return Some(Unprepared::Tables);
    }
    if text.len() > MAX_PREPARED_TEXT {
        return Some(Unprepared::Text);
    }

    // We must find the literals exactly where the server does. That is uncertain in other encodings than UTF-8, and if a backslash
    // can escape a quote.
    if !state.gucs().encoding().is_utf8() && !text.is_ascii() {
        return Some(Unprepared::Text);
    }
    if memchr::memchr(b'\\', text).is_some() && !state.settings().has_standard_strings() {
        return Some(Unprepared::Text);
    }

    // Some reads leave it to the plan which rows they return, for example with LIMIT and an ORDER BY that has ties. A generic plan
    // could then return other rows than the original. An operator can accept that with a statement rule, except for the
    // approximate index of an extension.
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

    // The remaining reasons come from earlier executions: a result has filled its LIMIT, or the measured times speak against
    // preparation, or they are not complete yet.
    if entry.preparation.borrow().has_reached_limit && !allows_ties() {
        return Some(Unprepared::Limit);
    }
    let reason = entry.preparation.borrow().unprepared_reason()?;
    if ctx.config.debug_batches { None } else { Some(reason) }
}

/// True if a text means the same for this session as for all other sessions with its settings, and if its transaction, should it
/// have one, can take the savepoint of a speculative execution.
///
/// Temporary tables, settings that we could not track, and other state that ties the session to its connection rule that out.
/// Advisory locks do not, because they change the meaning of no statement.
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
