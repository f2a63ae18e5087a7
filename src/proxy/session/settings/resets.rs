//! Makes a reset by a function, a DO block or `set_config(name, NULL, …)` return to the client's startup option.
//!
//! Clients that connect with `-c crm.tenant=a` and `-c crm.tenant=b` share their connections, which have logged in without this
//! option (`login/options.rs`). A reset there leads to the server's default, so the session would lose its tenant. After the
//! client's own RESET, pgbalancer adds a SET (`follow_ups.rs`), but it can add nothing to the body of a function. So:
//!
//! 1. Before a statement that *visibly* resets an option, that option returns to the session's [`Key`]. From then on the session
//!    uses connections that have logged in with it, and PostgreSQL itself gets every reset right. Other sessions are not affected.
//! 2. That is too late if the session has a transaction or other state on its connection. It is not done either if the code only
//!    computes a name or a value, which is rarely NULL. In both cases, a hidden statement ahead of the next one in the transaction
//!    *repairs* the setting if it has its default.
//! 3. After the transaction, the value is read back (`read_back.rs`), and a default is replaced by the option.
//!
//! The server does not show whether a custom setting was reset, or was set to `''`. A computed value counts as a reset, unless the
//! statement passes an empty string.

use std::rc::Rc;

use super::custom_names::calls_of;
use super::read_back::pin_for;
use crate::pool::{InternalQuery, Key};
use crate::session::client::{Ctx, log_internal};
use crate::session::core::Core;
use crate::session::core::state::{Pin, PossibleReset, ServerState};
use crate::session::halt::{Halt, WaitFor};
use base::types::NodeId;
use base::wire::frontend;
use routing::catalog::Effects;
use sql::{
    Kind, ParsedQuery, SetConfig, SettingReset, StateChange, Statement, is_placeholder, matches_name,
    quote_literal,
};

/// Number of the parameters of a Bind among which an empty one is searched.
const MAX_PARAMETERS: u16 = 32;

/// Returns the startup options that the connections with this key lack: their positions, names and values.
pub(super) fn lacking_options<'a>(
    key: &'a Key,
    state: &'a ServerState,
) -> impl Iterator<Item = (usize, &'a (String, String))> {
    let all = state.gucs().startup_settings().iter().enumerate();
    all.filter(|(_, option)| !key.options.contains(option))
}

/// Called before a statement takes a connection. Returns the startup options that it visibly resets to the session's key, and
/// those of earlier statements, as soon as the session can give up its connections.
#[inline(never)]
pub(crate) fn return_reset_options(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &ParsedQuery,
    effects: &Effects,
) -> Result<(), Halt> {
    let key = Rc::clone(ctx.client.key());
    let calls = query.statements.iter().flat_map(|statement| calls_of(ctx.client, statement));
    let resets: Vec<SettingReset> = calls.filter_map(SettingReset::of_call).collect();
    let mut options = ctx.client.options_to_return();
    for (at, (name, _)) in lacking_options(&key, &core.state) {
        if resets.iter().chain(&effects.resets).any(|it| it.is_visible && matches_name(&it.pattern, name)) {
            options |= bit_of(at);
        }
    }
    ctx.client.set_options_to_return(options);
    if options == 0 || core.requests.sync_group_node().is_some() {
        return Ok(());
    }

    core.drain_all(ctx)?;
    if core.servers.links().iter().any(|link| link.opening()) {
        return Err(WaitFor::Connection.into());
    }
    if core.may_change_key() {
        let returned = lacking_options(&key, &core.state).filter(|(at, _)| options & bit_of(*at) != 0);
        let mut key = Key::clone(&key);
        key.options.extend(returned.map(|(_, option)| option.clone()));
        key.options.sort();
        ctx.client.set_options_to_return(0);
        core.change_key(ctx, key);
    }
    Ok(())
}

/// Returns the bit of a startup option in `Client::options_to_return`. A login takes fewer than 64 options out of its key.
fn bit_of(position: usize) -> u64 {
    1 << position.min(63)
}

/// Records whether the body of a Bind message has an empty value, for `note_resets`.
pub(super) fn note_empty_parameter(
    state: &mut ServerState,
    query: &ParsedQuery,
    effects: &Effects,
    bind: &[u8],
) {
    if state.gucs().startup_settings().is_empty()
        || (effects.resets.is_empty() && query.statements.iter().all(|it| it.set_config.is_empty()))
    {
        return;
    }
    let count = frontend::bind(bind).map_or(0, |it| it.parameter_count.min(MAX_PARAMETERS));
    if (1..=count).any(|number| matches!(frontend::bound_value(bind, number), Ok(Some(([], _))))) {
        state.check_mut().settings_mut().has_empty_parameter = true;
    }
}

/// Records the startup options that a statement may reset on a connection that has logged in without them, when it is sent.
pub(crate) fn note_resets(
    ctx: &Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    (query, text): (&ParsedQuery, &[u8]),
    effects: &Effects,
) {
    if core.state.gucs().startup_settings().is_empty() {
        return;
    }
    let has_empty_parameter = core
        .state
        .check_mut()
        .used_mut()
        .is_some_and(|check| std::mem::take(&mut check.settings_mut().has_empty_parameter));
    let has_word = |word: &str| text.windows(word.len()).any(|it| it.eq_ignore_ascii_case(word.as_bytes()));
    let calls = || query.statements.iter().flat_map(|statement| &statement.run_statement().set_config);
    let of_calls: Vec<SettingReset> = calls().filter_map(SettingReset::of_call).collect();
    let has_dynamic_sql =
        !effects.lacks_facts && effects.states.iter().any(|it| it.change == StateChange::Unknown);
    if of_calls.is_empty()
        && effects.resets.is_empty()
        && !has_dynamic_sql
        && core.state.check().used().is_none()
    {
        return;
    }

    let names: Vec<String> =
        lacking_options(ctx.client.key(), &core.state).map(|(_, (name, _))| name.clone()).collect();
    for name in names {
        let is_custom = is_placeholder(&name);
        let passes_empty = || (has_empty_parameter || has_word("''")) && !has_word("null");
        let is_likely = |reset: &&SettingReset| {
            let is_any_name = reset.pattern.ends_with('*');
            let is_unlikely = if is_custom {
                // A value that the client has emptied stays empty, unless the code names the setting.
                passes_empty() || (is_any_name && core.state.gucs().value(&name) == Some(""))
            } else {
                // Repairing a built-in setting takes a millisecond, and frameworks set computed names in each transaction.
                is_any_name && reset.is_local
            };
            reset.is_visible || !is_unlikely
        };
        // Dynamic SQL may get the whole command as an argument.
        let is_passed = has_dynamic_sql
            && (has_word("reset all") || ((has_word("reset ") || has_word(" default")) && has_word(&name)));
        let passed = is_passed.then(|| SettingReset::of_value(name.as_str().into(), false, false));
        let resets = of_calls.iter().chain(&effects.resets).chain(&passed);
        let is_lasting = resets
            .filter(|reset| matches_name(&reset.pattern, &name))
            .filter(is_likely)
            .map(|reset| !reset.is_local)
            .max();

        let change = StateChange::Setting(name.as_str().into());
        if let Some(is_lasting) = is_lasting {
            // The server does not report a setting again if the hidden repair has already led to its final value.
            if is_lasting || core.state.settings().reported_value(&name).is_some() {
                pin_for(ctx, core, node, &change, Pin::after(&change, node, ""));
            }
            let known = &mut core.state.check_mut().settings_mut().resets;
            let was_lasting = known.extract_if(.., |it| it.name == name).any(|it| it.is_lasting);
            known.push(PossibleReset {
                name,
                node,
                is_lasting: is_lasting || was_lasting,
                is_last_local: !is_lasting,
                is_repaired: false,
            });
        } else if let Some(check) = core.state.check_mut().used_mut()
            && (effects.states.iter().any(|it| it.change == change)
                || query.statements.iter().any(|statement| assigns(statement, &name)))
        {
            // Whatever value the setting has afterwards is meant, even an empty one.
            check.settings_mut().resets.retain(|it| it.name != name);
        }
    }
}

/// True if the text of a statement gives a setting a value for the session.
fn assigns(statement: &Statement, setting: &str) -> bool {
    let is_it = |call: &SetConfig| matches!(StateChange::of_call(call), Some(StateChange::Setting(name)) if *name == *setting);
    matches!(&statement.kind, Kind::Set { name, local: false, .. } if **name == *setting)
        || statement.set_config.iter().any(is_it)
}

/// Called before a statement goes to `node`. Gives the startup options that earlier statements of its transaction have reset there
/// their values again. The error means that the statement must wait for earlier responses.
#[inline(never)]
pub(crate) fn repair_resets(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) -> Result<(), Halt> {
    let is_due = |reset: &PossibleReset| reset.node == node && !reset.is_repaired;
    if !core.state.check().settings().resets.iter().any(is_due) || !core.servers.is_attached_to(node) {
        return Ok(());
    }
    // An earlier request may still fail or end the transaction. In a failed one, the repair would be an error.
    if core.requests.outstanding() > 0 {
        return Err(WaitFor::Responses.into());
    }
    let is_in_group = core.requests.sync_group_node().is_some();
    if (!is_in_group && core.state.transaction().is_none())
        || core.state.still_failed_on(&core.requests).is_some()
        || (is_in_group && !core.await_sync_group_answers(ctx, node)?)
    {
        return Ok(());
    }

    let resets = &core.state.check().settings().resets;
    let options = core.state.gucs().startup_settings().iter();
    let texts: Vec<String> = options
        .filter_map(|(name, value)| {
            let reset = resets.iter().find(|reset| is_due(reset) && reset.name == *name)?;
            Some(repair_sql(name, value, reset.is_last_local))
        })
        .collect();
    for reset in &mut core.state.check_mut().settings_mut().resets {
        reset.is_repaired |= reset.node == node;
    }
    let config = Rc::clone(&ctx.config);
    core.servers.send_own(ctx, node, |backend, out| {
        for sql in &texts {
            log_internal(&config, node, backend.pid, sql);
            // A simple query would drop the unnamed statement and portal of the client.
            backend.put_hidden_execution(out, sql.as_bytes(), None);
        }
        if !is_in_group {
            backend.put_hidden_sync(out, InternalQuery::Repair);
        }
    });
    Ok(())
}

/// Returns a query without rows that gives a setting this value if it has its default. `is_local` is true if the reset ends with
/// the transaction.
fn repair_sql(name: &str, value: &str, is_local: bool) -> String {
    let is_custom = is_placeholder(name);
    let [name, value] = [name, value].map(quote_literal);
    if is_custom {
        // The server lists no custom settings, so only another reset shows the default. That must not outlast the transaction.
        format!(
            "SELECT FROM pg_catalog.current_setting({name}) AS found WHERE pg_catalog.set_config({name}, CASE WHEN found \
             OPERATOR(pg_catalog.=) pg_catalog.set_config({name}, NULL, true) THEN {value} ELSE found END, true) IS NULL"
        )
    } else {
        // After a local value, the server would no longer show that the session's value has come from a reset (`AtEOXact_GUC`).
        format!(
            "SELECT FROM pg_catalog.pg_show_all_settings() WHERE CASE WHEN name OPERATOR(pg_catalog.=) {name} \
             AND source OPERATOR(pg_catalog.<>) 'session' THEN pg_catalog.set_config({name}, {value}, {is_local}) IS NULL END"
        )
    }
}
