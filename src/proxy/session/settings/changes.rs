//! Records the changes of settings that a statement has made on a node.
//!
//! The statements of a session run on different server connections, which all need its settings. So a change is *tracked*: it
//! is stored as a command that the other connections can repeat. If its value is not known, the session is pinned instead: it
//! keeps its connection to that node, usually only until the server has told the value (`read_back.rs`).

use std::borrow::Cow;

use super::custom_names::local_value_to_track;
use super::read_back::pin_for;
use super::tracked::GucTracker;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::{Finished, PendingEffect};
use crate::session::core::state::Pin;
use base::types::NodeId;
use sql::{Isolation, Kind, SetConfig, StateChange, Statement};

/// Records what `statement` has done to the settings, after it has succeeded on `node`. `effect` has the client's
/// query, of which the statement is a part.
pub(crate) fn note_setting_changes(
    ctx: &Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    request: &Finished,
    effect: &PendingEffect,
    statement: &Statement,
) {
    note_configs(ctx, core, node, statement);
    if matches!(
        statement.kind,
        Kind::Set { .. }
            | Kind::SetTransaction { session: true, .. }
            | Kind::Reset { .. }
            | Kind::ResetAll
            | Kind::DiscardAll
    ) {
        // RESET ALL skips a setting that currently has its default only through SET LOCAL, and the session's value
        // returns after the transaction. If that is possible here, the server must tell the values. Otherwise a reset
        // may end the pins of earlier changes.
        if statement.kind == Kind::ResetAll && ctx.routes.follows_state && core.state.may_survive_reset_all()
        {
            pin_all_settings(ctx, core, node);
        } else if let Some(pinned) = core.state.pinned_mut().used_mut() {
            pinned.note_reset(&statement.kind, request.number());
        }
        let text = core.state.settings().complete_datestyle(&statement.kind).map(Cow::Owned);
        let text = text.or_else(|| effect.text_of(statement).map(Cow::Borrowed));
        note_setting(core, node, statement, text.as_deref());
        // The reset has also removed the client's startup options. If pgbalancer has added SET commands behind the reset to
        // restore them (`follow_ups.rs`), this node has them. Otherwise it gets them before its next statement, like the
        // other nodes.
        for (name, value, local) in
            core.state.gucs().restored_after(&statement.kind, ctx.client.is_read_only())
        {
            if effect.has_follow_ups() {
                note_value(core, node, &name, &value, local);
            } else {
                core.state.gucs_mut().note_config(&name, &value, local);
            }
        }
    }
    read_back_settings(ctx, core, node, effect, statement);
}

/// Records the calls of `set_config` in a statement. A value is tracked if the text shows it, or if the server has reported
/// it with ParameterStatus.
fn note_configs(ctx: &Ctx<'_>, core: &mut Core, node: NodeId, statement: &Statement) {
    for config in &statement.set_config {
        match (config, StateChange::of_call(config)) {
            // The argument may name only a part of `DateStyle`, so the reported value is tracked instead.
            (SetConfig::Known { name, local, .. }, _)
                if &**name == "datestyle"
                    && let Some(value) = core.state.settings().reported_value(name) =>
            {
                note_value(core, node, name, &value, *local)
            }
            (SetConfig::Known { name, value, local }, _) => note_value(core, node, name, value, *local),
            // The value was computed, but the server has reported it. In a transaction, a reported value might be only
            // local.
            (SetConfig::Unknown { name: Some(name), .. }, Some(_))
                if core.state.transaction().is_none()
                    && let Some(value) = core.state.settings().reported_value(name) =>
            {
                note_value(core, node, name, &value, false)
            }
            // Only the server knows the value. A change that outlasts the transaction pins the session. A local change only
            // keeps the reads of this transaction on the node.
            (_, Some(change)) => pin_for(ctx, core, node, &change, Pin::after(&change, node, "")),
            (_, None) => {
                if let Some(tx) = core.state.transaction_mut() {
                    tx.note_unknown_setting();
                    if let Some((name, value)) = local_value_to_track(ctx, core, node, config) {
                        note_value(core, node, name, value, true);
                    }
                }
            }
        }
    }
}

/// Tracks a SET, RESET or DISCARD ALL with the text `sql`. If the session has too many settings already, it is tied to
/// the node instead.
fn note_setting(core: &mut Core, node: NodeId, statement: &Statement, sql: Option<&str>) {
    match &statement.kind {
        Kind::Set { name, local, .. } if !core.state.gucs().has_room_for(name) => {
            core.state.note_untracked_setting(node, name, *local)
        }
        Kind::Reset { name } if !core.state.gucs().has_room_for(name) => {
            core.state.note_untracked_setting(node, name, false)
        }
        _ => change_settings(core, node, |settings| settings.note(statement, sql)),
    }
}

/// Pins the session until an internal query has read the new value from the server, if the meaning of the assigned text
/// depends on other settings: a backslash depends on `standard_conforming_strings`, and the name of a text search
/// configuration on the search path. Repeating such a command later could give another value.
fn read_back_settings(
    ctx: &Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    effect: &PendingEffect,
    statement: &Statement,
) {
    let mut assigned = Vec::new();
    if let Kind::Set { name, value: Some(value), local: false } = &statement.kind {
        assigned.push((name, value));
    }
    for config in &statement.set_config {
        if let SetConfig::Known { name, value, local: false } = config {
            assigned.push((name, value));
        }
    }
    for (name, value) in assigned {
        let has_escapes = value.contains('\\')
            && (!core.state.settings().has_standard_strings() || effect.query().statements.len() > 1);
        let uses_path = &**name == "default_text_search_config" && !value.contains('.');
        if (has_escapes || uses_path) && ctx.routes.follows_state {
            let change = StateChange::Setting(name.clone());
            pin_for(ctx, core, node, &change, Pin::after(&change, node, ""));
        }
    }
}

/// Keeps the session on a node until its server has told the values of the tracked settings.
fn pin_all_settings(ctx: &Ctx<'_>, core: &mut Core, node: NodeId) {
    let changes: Vec<StateChange> =
        core.state.gucs().names(true).map(|name| StateChange::Setting(name.into())).collect();
    for change in changes {
        pin_for(ctx, core, node, &change, Pin::after(&change, node, ""));
    }
}

/// Tracks these settings with the values that the server has reported, because no tracked command leads to those
/// values.
pub(crate) fn track_reported_settings(core: &mut Core, node: NodeId, names: &[&'static str]) {
    for name in names {
        if let Some(value) = core.state.settings().reported_value(name) {
            change_settings(core, node, |settings| settings.note_config(name, &value, false));
        }
    }
    let is_in_transaction = core.state.transaction().is_some();
    core.state.settings_mut().note_hidden_settings(names, is_in_transaction);
}

/// Changes the tracked settings, and records that the connection to `node` already has the change, so that it does not
/// get it again.
fn change_settings(core: &mut Core, node: NodeId, change: impl FnOnce(&mut GucTracker)) {
    let previous = core.state.gucs().newest_valid();
    change(core.state.gucs_mut());
    let newest = core.state.gucs().newest();
    if let Some(link) = core.servers.attached_server(node) {
        link.note_setting(previous, newest);
    }
}

/// Records a value that the session's connection to `node` already has, so that its other connections get it, too.
/// `local` is true if the value lasts only until the end of the transaction, as with SET LOCAL.
///
/// The number of tracked custom settings (those with a dot in the name) is limited, because each change searches all
/// entries. Beyond that limit, the session is pinned to the node instead. For a local value, only the reads of the
/// current transaction stay there.
pub(super) fn note_value(core: &mut Core, node: NodeId, name: &str, value: &str, local: bool) {
    // Routing depends on this setting: for example, a standby cannot run SERIALIZABLE transactions.
    if name == "default_transaction_isolation" {
        core.state.set_default_isolation(Isolation::parse(value));
    }
    if core.state.gucs().has_room_for(name) {
        change_settings(core, node, |settings| settings.note_config(name, value, local));
    } else {
        core.state.note_untracked_setting(node, name, local);
    }
}
