//! Reads the settings that only a server knows, so that they need not pin the session.
//!
//! `SELECT set_tenant(7)` or `set_config('app.tenant', f(), false)` pins the session until the end of its transaction. Then the
//! server tells the value, which is tracked like that of a SET. The server cannot list custom settings. So after unknown code
//! it is asked for all names that occur in the session's settings, in the texts of the transaction, or in the catalog.

use std::collections::BTreeSet;

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::core::state::{GucTracker, Pin};
use base::types::NodeId;
use routing::catalog::found_state::{Finding, FoundState, StateQuery};
use routing::catalog::freshness::Moment;
use routing::statement::route_cache::custom_settings;
use sql::{Isolation, READ_ONLY_SETTING, StateChange, is_path_setting, is_placeholder};

/// The settings that decide about privileges, in the order in which they must be set.
const ROLES: [&str; 2] = ["session_authorization", "role"];

/// Changes the tracked settings, and records that this node has the change.
pub(crate) fn change_settings(core: &mut Core, node: NodeId, change: impl FnOnce(&mut GucTracker)) {
    let previous = core.state.gucs().newest_valid();
    change(core.state.gucs_mut());
    let newest = core.state.gucs().newest();
    if let Some(link) = core.servers.attached_server(node) {
        link.note_setting(previous, newest);
    }
}

/// Tracks a value that this node has, or pins the session if it has too many settings.
pub(crate) fn note_value(core: &mut Core, node: NodeId, name: &str, value: &str, local: bool) {
    if name == "default_transaction_isolation" {
        core.state.set_default_isolation(Isolation::parse(value));
    }
    if core.state.gucs().has_room_for(name) {
        change_settings(core, node, |settings| settings.note_config(name, value, local));
    } else {
        core.state.note_untracked_setting(node, name, local);
    }
}

/// Adds the pin for a change on a node. That for a setting with a known name lasts until the server has told the value.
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

/// False if the server does not show the value, or if the name depends on the encoding.
fn can_read(name: &str) -> bool {
    !matches!(name, "" | "seed") && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'=')
}

/// Returns what the server must tell after the transaction.
pub(crate) fn state_query(ctx: &Ctx<'_>, core: &Core, link: &AttachedServer) -> StateQuery {
    let state = &core.state;
    let cleanup = link.cleanup();
    // Otherwise the answer would undo a later SET on another node, or the rollback of a transaction without a server.
    let is_current =
        !state.gucs().has_newer_than(link.guc_version(), link.was_primary()) && state.transaction().is_none();
    let in_texts = match state.check().setting_names() {
        Some(names) if is_current => names,
        _ => return StateQuery { with_objects: true, ..StateQuery::default() },
    };
    let mut names: BTreeSet<Box<str>> = state.pinned().unread_settings(link.node()).map(Box::from).collect();
    let is_unknown = (cleanup.must_reset() && cleanup.must_query()) || names.contains("");
    let with_settings = is_unknown
        || names.iter().any(|name| {
            !is_placeholder(name) && (!is_path_setting(name) || !state.gucs().startup_settings().is_empty())
        });
    if is_unknown {
        names.extend(state.gucs().names(link.was_primary()).map(Box::from));
        let guessed = custom_settings(&ctx.shared.segment, ctx.client.key().dbname())
            .into_iter()
            .chain(in_texts.iter().cloned());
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
        names: names.into_iter().filter(|name| can_read(name)).collect(),
        // A standby may lack a new one. The query may have failed because the role cannot read them.
        event_triggers: (is_unknown && link.was_primary() && !state.check().has_failed())
            .then(|| Moment { epoch: ctx.catalog_epoch(), time: ctx.shared.micros() }),
    }
}

/// Tracks the values in the answer to `state_query`, and ends their pins.
pub(crate) fn on_found_settings(ctx: &Ctx<'_>, core: &mut Core, node: NodeId, found: &FoundState) {
    let expected: Vec<Box<str>> = core.state.pinned().unread_settings(node).map(Box::from).collect();
    if !expected.is_empty() {
        core.state.pinned_mut().end_unread_settings(node);
    }
    let roles = ROLES.into_iter().filter_map(|name| found.settings.get_key_value(name));
    for (name, (finding, bytes)) in
        roles.chain(found.settings.iter().filter(|(name, _)| !ROLES.contains(&name.as_str())))
    {
        let gucs = core.state.gucs();
        let is_expected = expected.iter().any(|it| **it == **name);
        if *finding == Finding::Default
            && let Some((_, value)) = gucs.startup_settings().iter().find(|(key, _)| *key == *name).cloned()
        {
            // The connection gets it again before the next statement.
            core.state.gucs_mut().note_config(name, &value, false);
            continue;
        }
        let value = gucs.encoding().of_text(bytes).decode(bytes);
        let is_new = match (name.as_str(), value.as_deref(), gucs.value(name)) {
            (READ_ONLY_SETTING, ..) if ctx.client.is_read_only() => false,
            ("role", Some("none"), _) => gucs.path_value(name) != gucs.path_value(ROLES[0]),
            (name, value, _) if is_path_setting(name) => gucs.path_value(name) != value,
            // The server may spell the session's own value differently.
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
