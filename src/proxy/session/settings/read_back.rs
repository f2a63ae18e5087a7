//! Reads the settings that only a server knows, so that they need not pin the session to its connection.
//!
//! After `SELECT set_tenant(7)` or `set_config('app.tenant', f(), false)`, pgbalancer does not know the new value, so it
//! cannot set it on other connections. The session is therefore *pinned*: it keeps its connection. At the end of the
//! transaction, an internal query reads the value. The value is then *tracked* like that of a SET, which means that the
//! session's other connections get it, too. Now the connection can return to the pool.
//!
//! PostgreSQL does not list custom settings such as `app.tenant` in `pg_settings`. So after *unknown code*, whose effects
//! pgbalancer cannot determine, the query tries all names that occur in the session's settings, in the texts of the
//! transaction, or in the functions of the database.

use std::collections::BTreeSet;

use super::changes::note_value;
use super::computed_names::{confirm_guesses, note_bound_words};
use super::custom_names::{define_setting, is_undefined_at_login};
use super::resets::{lacking_options, note_empty_parameter};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::core::state::{Pin, ServerState};
use base::types::NodeId;
use base::wire::backend;
use routing::catalog::found_state::{Finding, FoundState, StateQuery};
use routing::catalog::freshness::Moment;
use routing::statement::route_cache::custom_settings;
use sql::{ParsedQuery, READ_ONLY_SETTING, StateChange, is_path_setting, is_placeholder};

/// The settings that decide about privileges, in the order in which they must be set.
const ROLES: [&str; 2] = ["session_authorization", "role"];

/// Pins the session to `node` because of a change that pgbalancer cannot repeat elsewhere. If the change is one of
/// settings that can be read, the pin lasts only until the server has told the values.
pub(crate) fn pin_for(ctx: &Ctx<'_>, core: &mut Core, node: NodeId, change: &StateChange, pin: Option<Pin>) {
    let is_readable = match change {
        StateChange::Setting(name) => can_read(name),
        change => *change == StateChange::Unknown && ctx.config.shares_connections(),
    };
    match (pin, core.servers.attached_server(node)) {
        (Some(pin), Some(link)) if is_readable && ctx.routes.follows_state => {
            link.note_settings_unknown(true);
            core.state.check_mut().note_source("");
            core.state.add_pin(Some(pin.until_read()));
        }
        (pin, _) => core.state.add_pin(pin),
    }
}

/// False for a setting that cannot be read back: the server does not show `seed`, and a name with unusual characters
/// may depend on the encoding.
fn can_read(name: &str) -> bool {
    !matches!(name, "" | "seed") && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'=')
}

/// Returns what the internal query after a transaction must find out on this connection.
pub(crate) fn state_query(ctx: &Ctx<'_>, core: &Core, link: &AttachedServer) -> StateQuery {
    let state = &core.state;
    let cleanup = link.cleanup();
    // Settings are read only if the connection has the session's newest ones. Otherwise the answer would undo a later
    // SET on another node, or the rollback of a transaction that had no server.
    let is_current =
        !state.gucs().has_newer_than(link.guc_version(), link.was_primary()) && state.transaction().is_none();
    let in_texts = match state.check().setting_names() {
        Some(names) if is_current => names,
        _ => return StateQuery { with_objects: true, ..StateQuery::default() },
    };
    // Begin with the settings that are known to have changed; an empty name stands for any. Listing all changed settings
    // (`with_settings`) takes the server about a millisecond. So that is left out if only custom settings have changed, or
    // the role or the search path of a session without startup options.
    let mut names: BTreeSet<Box<str>> = state.pinned().unread_settings(link.node()).map(Box::from).collect();
    let is_unknown = (cleanup.must_reset() && cleanup.must_query()) || names.contains("");
    let with_settings = is_unknown
        || names.iter().any(|name| {
            !is_placeholder(name) && (!is_path_setting(name) || !state.gucs().startup_settings().is_empty())
        });
    // Unknown code may have changed any setting, so add the tracked ones, and all custom names that can be guessed.
    if is_unknown {
        names.extend(state.gucs().names(link.was_primary()).map(Box::from));
        let guessed = custom_settings(&ctx.shared.segment, ctx.client.key().dbname())
            .into_iter()
            .chain(in_texts.iter().cloned())
            .chain(state.check().settings().guesses.iter().flat_map(|(_, names)| names).cloned());
        names.extend(guessed.filter(|name| is_placeholder(name)));
    }
    if is_unknown || cleanup.must_read() {
        names.extend(ROLES.map(Box::from));
    }
    StateQuery {
        with_objects: cleanup.must_query(),
        with_only_locks: false,
        drops_empty_tables: false,
        with_settings,
        options: lacking_options(ctx.client.key(), state)
            .map(|(_, (name, _))| name.as_str())
            .filter(|name| is_placeholder(name) && names.contains(*name))
            .map(Box::from)
            .collect(),
        names: names.into_iter().filter(|name| can_read(name)).collect(),
        // Event triggers are read on the primary, because a standby may lack a new one. They are left out after a
        // failure, whose cause may be that the role cannot read them.
        event_triggers: (is_unknown && link.was_primary() && !state.check().has_failed())
            .then(|| Moment { epoch: ctx.catalog_epoch(), time: ctx.shared.micros() }),
    }
}

/// Handles the answer to the internal query of `state_query`: tracks the values that differ from the tracked ones, and ends
/// the pins that were waiting for them. A value that cannot be repeated on other connections pins the session for good.
pub(crate) fn on_found_settings(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, found: &FoundState) {
    let expected: Vec<Box<str>> = core.state.pinned().unread_settings(node).map(Box::from).collect();
    if !expected.is_empty() {
        core.state.pinned_mut().end_unread_settings(node);
    }
    confirm_guesses(&mut core.state, node, found);
    // The roles come first, because the other settings may need their privileges.
    let roles = ROLES.into_iter().filter_map(|name| found.settings.get_key_value(name));
    for (name, (finding, bytes)) in
        roles.chain(found.settings.iter().filter(|(name, _)| !ROLES.contains(&name.as_str())))
    {
        // The statement was strict, so it is this session that has defined the setting, even if that has no value any more.
        if is_undefined_at_login(ctx.client.key(), name) {
            define_setting(ctx, core, name);
        }
        let is_expected = expected.iter().any(|it| **it == **name);
        if on_found_option(ctx, core, name, (*finding, bytes), is_expected) {
            continue;
        }
        let gucs = core.state.gucs();
        let value = gucs.encoding().of_text(bytes).decode(bytes);
        let is_new = match (name.as_str(), value.as_deref(), gucs.value(name)) {
            (READ_ONLY_SETTING, ..) if ctx.client.is_read_only() => false,
            ("role", Some("none"), _) => gucs.path_value(name) != gucs.path_value(ROLES[0]),
            (name, value, _) if is_path_setting(name) => gucs.path_value(name) != value,
            // The server may spell the session's own value differently. For a setting that needs privileges, that would
            // pin the session, so a difference counts only if a change was expected.
            (_, value, Some(tracked)) => {
                value != Some(tracked) && (*finding != Finding::Privileged || is_expected)
            }
            _ if *finding == Finding::Default => false,
            // Any connection that has ever had a custom setting shows it as empty.
            _ => *finding != Finding::Named || (name.contains('.') && (is_expected || !bytes.is_empty())),
        };
        if !is_new {
            continue;
        }
        match value {
            Some(value) if *finding != Finding::Privileged => note_value(core, node, name, &value, false),
            _ => {
                let pin = Pin::after(
                    &StateChange::Setting(name.as_str().into()),
                    node,
                    core.state.check().source(),
                );
                core.state.add_pin(pin);
            }
        }
    }
}

/// Handles the value that was found for a setting, if it is a startup option that the connection lacks. Returns true if code has
/// reset it to the server's default. On a direct connection it would have the client's value again, so the connection gets that
/// value before its next statement (`resets.rs`).
fn on_found_option(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    name: &str,
    (finding, bytes): (Finding, &[u8]),
    is_expected: bool,
) -> bool {
    let state = &mut core.state;
    let option = lacking_options(ctx.client.key(), state).find(|(_, (it, _))| it == name);
    let Some(value) = option.map(|(_, (_, value))| value.clone()) else { return false };
    // A custom setting also has its default if code, or the client earlier, has assigned that value.
    let is_reset = finding == Finding::Default
        && (!is_placeholder(name)
            || state.check().settings().resets.iter().any(|it| it.name == name && it.is_lasting)
            || (!is_expected && state.gucs().value(name).map(str::as_bytes) != Some(bytes)));
    if is_reset {
        state.gucs_mut().note_config(name, &value, false);
    }
    // The server has told the client of the reset, but does not tell it of pgbalancer's statements.
    let value = if is_reset { value.as_bytes() } else { bytes };
    if state.settings().reported_value(name).is_some()
        && state.settings_mut().set_parameter(name.as_bytes(), value)
    {
        ctx.send_to_client(|out| backend::put_parameter_status(out, name.as_bytes(), value));
    }
    is_reset
}

/// Collects the names of custom settings in a text, or in the next part of a long one, if the server's state will be read
/// after the transaction. `state_query` can only read the custom settings whose names it knows.
pub(crate) fn note_setting_names(state: &mut ServerState, text: &[u8]) {
    if let Some(check) = state.check_mut().used_mut() {
        check.note_setting_names(text);
    }
}

/// Collects what the body of a Bind message tells about custom settings. A function with dynamic SQL may take a name, or a part
/// of one, as a parameter.
pub(crate) fn note_bound_setting_names(
    ctx: &Ctx<'_>,
    state: &mut ServerState,
    query: &ParsedQuery,
    bind: &[u8],
) {
    let Some(entry) = ctx.client.route_entry_of(query) else { return };
    note_empty_parameter(state, query, &entry.effects, bind);
    note_bound_words(state, &entry.effects, bind);
    if ctx.config.shares_connections()
        && entry.effects.states.iter().any(|it| it.change == StateChange::Unknown)
        && sql::named_settings(bind).next().is_some()
    {
        state.check_mut().note_setting_names(bind);
    }
}
