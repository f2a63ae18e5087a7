//! Runs a SET on a pooled connection that already has this setting, without resetting the connection first.
//!
//! Idle connections are kept in *shared pools*, one for each combination of settings. Suppose that each web request
//! logs in, sends `SET a` and `SET b`, and then reads. The idle connection has both settings from the previous request,
//! while the new session has none yet. Resetting the connection to match would cost round trips, only for it to get the
//! same settings again. Instead, it runs `SET a` as it is, which changes nothing there, and returns to its pool. The
//! same happens for `SET b`. Now the session has the settings of that pool, and its read finds the connection ready.
//! Such a SET is called a *repetition*.
//!
//! * The server really runs each SET, so the results and errors are its own.
//! * The connection and the session may differ only in settings that cannot change the answer to the SET. That includes
//!   the role, unless the query sets a custom parameter, which an extension may reserve for superusers, or calls a
//!   function.
//! * With the extended protocol, the sync group must be complete and have only this statement.
//! * DEALLOCATE is treated like such a SET, because PDO sends it after each statement.
//! * Any other use of the connection first gives it the settings of the session (`adjust_settings`).
//! * The server does not report a value that has not changed, but the client expects a ParameterStatus. So a SHOW in
//!   the same round trip gets the value.

use crate::pool::{InternalQuery, ServerConn, Setting};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Attach;
use crate::session::core::state::ServerState;
use base::types::NodeId;
use base::wire::{backend, frame};
use sql::{Kind, ParsedQuery, SetConfig, Statement};

/// Further settings, besides those of `is_plain_setting`, that every role may change and that cannot affect the answer
/// to a SET.
const NEUTRAL: [&str; 3] = ["idle_in_transaction_session_timeout", "lc_monetary", "lc_numeric"];
/// Maximum length of the text, so that each value that SHOW returns fits into a message that is read whole instead of being
/// streamed.
const MAX_TEXT: usize = 4096;
/// The first major version that reports several changed settings in reverse order of their changes. Older ones sort
/// them by name.
const MIN_VERSION_WITH_REVERSE_REPORTS: u32 = 16;

/// A cheap first test for a repetition: true if the query begins with a SET or DEALLOCATE, and the session has nothing
/// else running.
#[inline]
pub(crate) fn may_repeat_settings(core: &Core, query: &ParsedQuery) -> bool {
    query.statements.first().is_some_and(|it| assignment(it).is_some() || is_deallocation(it))
        && core.state.transaction().is_none()
        && core.requests.is_all_answered()
        && core.servers.has_shared_pool()
        && core.state.gucs().has_room_for_more(query.statements.len())
}

/// True if the connection to `node` still has the settings of another shared pool than the session's, because the current
/// request is a repetition.
pub(crate) fn is_repeating_settings(ctx: &Ctx<'_>, core: &Core, node: NodeId) -> bool {
    core.servers.unadjusted(ctx.pool, node).is_some()
}

/// Takes a connection to `node` from the pool for a request that consists of this query alone. If the query is a repetition,
/// the connection keeps all its settings. Otherwise it gets those of the session, as usual.
#[inline(never)]
pub(crate) fn attach_for_query(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    query: &ParsedQuery,
    text: &[u8],
) -> Attach {
    if !may_repeat_settings(core, query) {
        return core.attach_node(ctx, node);
    }
    // Take a connection without adjusting it, in order to look at its settings first. The flag lasts while the session
    // waits for one.
    ctx.client.message_mut().connection.awaits_repetition = true;
    if let Some(incomplete) = core.connect_node(ctx, node) {
        return incomplete;
    }
    ctx.client.message_mut().connection.awaits_repetition = false;
    match is_repetition(ctx, core, node, query, text) {
        Some(true) => core.update_server(ctx, node, true),
        _ => core.attach_node(ctx, node),
    }
}

/// Returns `Some(true)` if the query changes nothing on the connection, and gets the same answer as it would with the
/// session's settings. `None` means the same as `Some(false)`.
fn is_repetition(ctx: &Ctx<'_>, core: &Core, node: NodeId, query: &ParsedQuery, text: &[u8]) -> Option<bool> {
    let present = core.servers.unadjusted(ctx.pool, node)?.shared_pool.as_ref()?.settings();
    let (joined_at, own) = core.servers.settings_of_shared_pool()?;
    // Texts are compared literally. Non-ASCII characters and backslashes are ruled out, because their meaning depends
    // on `client_encoding` and `standard_conforming_strings`.
    let text = std::str::from_utf8(text)
        .ok()
        .filter(|it| it.len() <= MAX_TEXT && it.is_ascii() && !it.contains('\\'))?;
    let texts = match query.statements.len() {
        1 => vec![text],
        count => {
            sql::statement_ranges(text, count)?.into_iter().map(|it| text.get(it)).collect::<Option<_>>()?
        }
    };
    // A role is known by its name, which may belong to another role after DDL. The catalog epoch rises with DDL, so it must
    // be the same as when the role was set.
    let is_current_role = |it: &Setting| &*it.name == "role" && it.epoch == ctx.catalog_epoch();
    let is_present = |(statement, text): (&Statement, &str)| {
        is_deallocation(statement)
            || present.iter().any(|it| {
                (is_neutral(it) || is_current_role(it)) && repeats(&core.state, statement, text.trim(), it)
            })
    };
    let may_differ =
        |it: &Setting| is_neutral(it) || (&*it.name == "role" && query.statements.iter().all(ignores_role));
    let is_covered =
        |all: &[Setting], other: &[Setting]| all.iter().all(|it| other.contains(it) || may_differ(it));
    Some(
        joined_at == core.state.gucs().newest()
            && is_covered(present, own)
            && is_covered(own, present)
            && query.statements.iter().zip(texts).all(is_present),
    )
}

/// If `query` is a repetition, sends a SHOW ahead of it for the settings that the client expects to be reported. They
/// are listed in the order in which this version of PostgreSQL would report them.
#[inline(never)]
pub(crate) fn show_repeated_settings(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, query: &ParsedQuery) {
    if !is_repeating_settings(ctx, core, node) {
        return;
    }
    let reported = |(name, _): (&str, &str)| {
        let name = if name == "role" { "is_superuser" } else { name };
        let mut names = core.state.parameters().iter().map(|(name, _)| name);
        names.find(|it| it.eq_ignore_ascii_case(name.as_bytes()))
    };
    let mut names: Vec<&[u8]> = query.statements.iter().filter_map(assignment).filter_map(reported).collect();
    if names.is_empty() {
        return;
    }
    core.servers.send_own(ctx, node, |server, out| {
        if server.login.parameters.major_version() >= Some(MIN_VERSION_WITH_REVERSE_REPORTS) {
            names.reverse();
        } else {
            names.sort_by_key(|name| name.to_ascii_lowercase());
        }
        let show = |name: &&[u8]| format!("SHOW {}", sql::quote_ident(&String::from_utf8_lossy(name)));
        let texts: Vec<String> = names.iter().map(show).collect();
        server.put_query(out, texts.join("; ").as_bytes(), InternalQuery::ShowSettings);
        server.results.shown_settings = names.iter().map(|name| (name.to_vec(), None)).collect();
    });
}

/// Called at the end of a repetition with the values that SHOW has returned. Records them, and returns the
/// ParameterStatus messages for those that are new to the client.
#[inline]
pub(crate) fn report_shown_settings(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    shown: Vec<(Vec<u8>, Option<Vec<u8>>)>,
) -> Vec<u8> {
    let mut messages = Vec::new();
    for (name, value) in shown {
        let Some(value) = value else { continue };
        if core.requests.query_failed() {
            continue;
        }
        let mut message = Vec::new();
        backend::put_parameter_status(&mut message, &name, &value);
        if core.state.settings_mut().on_parameter(ctx, node, frame::body(&message), false) {
            messages.append(&mut message);
        }
    }
    messages
}

/// Records the next row of the answer to `show_repeated_settings`. Each SHOW returns one row, so the row belongs to the first
/// setting that has no value yet.
pub(crate) fn on_shown_setting(server: &mut ServerConn, row: &[u8]) {
    if let Some((_, value)) = server.results.shown_settings.iter_mut().find(|(_, value)| value.is_none()) {
        *value =
            backend::data_row(row).ok().and_then(|row| row.first().copied().flatten().map(<[u8]>::to_vec));
    }
}

/// Returns the name and the value that a SET, or a single call of `set_config`, assigns beyond the end of the transaction.
fn assignment(statement: &Statement) -> Option<(&str, &str)> {
    match (&statement.kind, &statement.set_config[..]) {
        (Kind::Set { name, local: false, value: Some(value) }, _) => Some((&**name, &**value)),
        (_, [SetConfig::Known { name, value, local: false }]) => Some((&**name, &**value)),
        _ => None,
    }
}

fn is_deallocation(statement: &Statement) -> bool {
    matches!(statement.kind, Kind::Deallocate(Some(_)))
}

/// True if the current role cannot change the answer. SET ROLE checks the rights of the session user.
fn ignores_role(statement: &Statement) -> bool {
    is_deallocation(statement) || matches!(&statement.kind, Kind::Set { name, .. } if !name.contains('.'))
}

/// True if the statement with this text only assigns the value that the connection already has through `setting`.
fn repeats(state: &ServerState, statement: &Statement, text: &str, setting: &Setting) -> bool {
    let Some((name, value)) = assignment(statement).filter(|(name, _)| **name == *setting.name) else {
        return false;
    };
    if name.split('.').chain(value.split(',')).any(|it| it.len() >= sql::MAX_IDENTIFIER) {
        return false;
    }
    match (&statement.kind, name) {
        (Kind::Set { .. }, "datestyle") => is_same_datestyle(state, value, &setting.sql),
        (Kind::Set { .. }, _) => text == setting.sql.trim(),
        (_, "datestyle") => false,
        // Django sets its time zone like this. Any other SELECT may read more.
        _ => {
            text.eq_ignore_ascii_case(&format!("SELECT set_config('{name}', '{value}', false)"))
                && *setting.sql == state.gucs().config_sql(name, value)
        }
    }
}

/// True if setting `DateStyle` to `value` has the same result for the session as the tracked command `sql`, which
/// always names both the format and the order of the fields.
fn is_same_datestyle(state: &ServerState, value: &str, sql: &str) -> bool {
    let words = |text: &str| text.split(',').map(|it| it.trim().to_ascii_uppercase()).collect::<Vec<_>>();
    let mut wanted = words(value);
    if wanted == ["ISO"] {
        // The order of the fields stays.
        wanted.extend(state.settings().reported_value("datestyle").and_then(|it| words(&it).pop()));
    }
    sql.strip_prefix("SET datestyle TO ").is_some_and(|it| words(it) == wanted)
}

/// True if it does not matter for the answer to a SET whether the connection has this setting.
fn is_neutral(setting: &Setting) -> bool {
    let sql = setting.sql.to_ascii_lowercase();
    let value =
        sql.trim_end().trim_end_matches([';', '\'']).rsplit([' ', '=', '\'']).next().unwrap_or_default();
    match &*setting.name {
        name if sql::disturbs_next_setting(name, value) => false,
        "default_transaction_isolation" => false,
        // A schema before `pg_catalog` could have another `set_config`.
        "search_path" => !sql.trim_start_matches("select pg_catalog.").contains("pg_catalog"),
        name => {
            sql::is_plain_setting(name)
                || NEUTRAL.contains(&name)
                || name.starts_with("enable_")
                || name.contains('.')
        }
    }
}
