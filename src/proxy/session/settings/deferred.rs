//! Decides when pgbalancer may answer SET, RESET and SHOW without a server, and tracks a SET that it has answered.
//!
//! Many frameworks send several SET commands at the start of each web request, and each would cost a round trip. A SET that
//! cannot fail is therefore *deferred*: it is only added to the session's *tracked* settings, the list of commands that each
//! of its connections must have run. A connection gets the SET with the next statement, unless it has that value already.
//! SHOW is answered if the session has set the value itself.
//!
//! A reload of the server can change any default without pgbalancer noticing, so no such answer may depend on a
//! default. The messages themselves are those that a server has sent for the same command before
//! (`balanced/predictable/remembered.rs`).

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use sql::{Kind, ParsedQuery, disturbs_next_setting, is_plain_setting};

/// The first major version that sends ParameterStatus right before ReadyForQuery, which is the order that pgbalancer imitates.
const MIN_VERSION_WITH_LATE_REPORTS: u32 = 14;

/// Returns the name of the setting in a SET, RESET or SHOW, if the answer to that command follows from the tracked settings.
/// `is_simple` is true if the command came as a simple query.
pub(crate) fn answerable_setting<'a>(
    ctx: &Ctx<'_>,
    core: &Core,
    kind: &'a Kind,
    text: &[u8],
    is_simple: bool,
) -> Option<&'a str> {
    let gucs = core.state.gucs();
    let name = match kind {
        Kind::Show(name) if is_simple && is_plain_setting(name) && gucs.value(name).is_some() => name,
        _ => kind.deferrable_setting().filter(|name| may_defer(ctx, core, kind, text, name))?,
    };
    // With debug messages or a very short timeout, even a SET can get a notice or an error.
    let is_disturbed = ["client_min_messages", "statement_timeout"]
        .iter()
        .any(|name| gucs.value(name).is_some_and(|value| disturbs_next_setting(name, value)));
    // The text must mean the same when a server gets it later. Non-ASCII characters depend on `client_encoding`, and backslashes
    // on `standard_conforming_strings`. Backslashes are not ruled out altogether, because MediaWiki has them in its comments.
    let has_escapes = text.contains(&b'\\') && !core.state.settings().has_standard_strings();
    if is_disturbed || !text.is_ascii() || has_escapes { None } else { Some(name) }
}

/// True if pgbalancer may answer a SET that gives a new value to a setting that servers report with ParameterStatus.
///
/// In a transaction, a rollback would have to be reported, too, which is left to the server. The two excluded settings change
/// how the following queries are read.
pub(crate) fn may_change_reported_value(state: &ServerState, name: &str) -> bool {
    state.transaction().is_none()
        && !matches!(name, "client_encoding" | "standard_conforming_strings")
        && state.parameters().major_version() >= Some(MIN_VERSION_WITH_LATE_REPORTS)
}

/// True if this SET or RESET has the same effect when a server gets it later, and if deferring it is worthwhile.
fn may_defer(ctx: &Ctx<'_>, core: &Core, kind: &Kind, text: &[u8], name: &str) -> bool {
    let state = &core.state;
    // The value that the client must be told would depend on the server's default: after the RESET of a reported setting, and
    // after a `DateStyle` that keeps a part of the old value. A RESET is not deferred either if the client's startup options
    // must be set again after it (`follow_ups.rs`).
    let depends_on_default = match kind {
        Kind::Set { value: Some(value), .. } => name == "datestyle" && !is_complete_datestyle(value),
        _ => state.parameters().get(name).is_some(),
    };
    if depends_on_default || !state.gucs().restored_after(kind, ctx.client.is_read_only()).is_empty() {
        return false;
    }
    if state.transaction().is_some() {
        return true;
    }

    // Outside of a transaction, SET LOCAL needs the server's warning. And a connection that is about to return to the pool
    // should run the SET first: if it lacked the setting at its release, it would be reset and lose its cached plans.
    let is_released_soon = core.servers.links().iter().any(|link| !link.is_pinned(state));
    !matches!(kind, Kind::Set { local: true, .. })
        && (!is_released_soon || changes_nothing(state, kind, text, name))
}

/// True if a SET or RESET outside of a transaction leaves the tracked settings as they are. That holds if the same text has
/// changed the setting last, or if the command resets a setting that still has the value of a new session.
fn changes_nothing(state: &ServerState, kind: &Kind, text: &[u8], name: &str) -> bool {
    let gucs = state.gucs();
    match gucs.source_of(name) {
        _ if state.transaction().is_some() => false,
        Some(source) => source.as_bytes() == text,
        None => !matches!(kind, Kind::Set { value: Some(_), .. }) && gucs.resets_to_login(),
    }
}

/// Tracks a single SET or RESET that no server has received. `report` has the name and the new value if servers report this
/// setting. Returns true if the value has changed, so that the client needs a ParameterStatus.
pub(crate) fn track_deferred_setting(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    query: &ParsedQuery,
    text: &[u8],
    report: Option<(&[u8], &[u8])>,
) -> bool {
    let statement = &query.statements[0];
    let kind = &statement.kind;
    if statement.allows_local_commits() {
        ctx.shared.segment.commit_log.note_local_commits();
    }
    if kind.deferrable_setting().is_some_and(|name| changes_nothing(state, kind, text, name)) {
        return false;
    }
    let has_changed = report.is_some_and(|(name, value)| state.settings_mut().set_parameter(name, value));
    if state.transaction().is_some() {
        state.note_assignments(query);
    }
    state.note_default_isolation(kind);
    let datestyle = state.settings().complete_datestyle(kind);
    state.gucs_mut().note(statement, datestyle.as_deref().or(std::str::from_utf8(text).ok()));
    ctx.count_state_memory(state.memory());
    has_changed
}

/// True for a value such as `ISO, YMD`, which has both the format and the order of the fields.
fn is_complete_datestyle(value: &str) -> bool {
    let has_any = |words: &[&str]| {
        value.split(',').any(|part| words.iter().any(|word| part.trim().eq_ignore_ascii_case(word)))
    };
    has_any(&["iso", "sql", "postgres", "german"]) && has_any(&["ymd", "dmy", "mdy"])
}
