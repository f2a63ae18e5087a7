//! Keeps a session from seeing an empty string for a custom setting that it has never had, where a direct connection has NULL.
//!
//! `pool/defined_settings.rs` explains the problem, and how the pool finds a connection without such a setting. This file decides
//! which requests need one, and records the settings that statements define.
//!
//! A session cannot change its connection once it has a transaction or other state there, and its later statements are unknown. So
//! every request is *strict*, unless it observes no custom setting and leaves the session free to change its connection:
//!
//! * outside of a transaction: SET, SHOW of a built-in setting, and a plain read that reaches no `current_setting`
//! * in a transaction: BEGIN and SET, since another connection can repeat them without the client noticing
//!
//! These exceptions are for sites whose sessions all have the same settings. A new session has had none yet, and would otherwise
//! spoil a new connection with its first transaction:
//!
//! ```text
//! BEGIN
//! SET LOCAL app.tenant = 7     any connection will do
//! SET LOCAL app.user = 'ann'
//! UPDATE …                     strict: if that connection has a third setting, the transaction begins again on another one
//! ```

use std::rc::Rc;

use crate::pool::{DefinedSettings, Key};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::halt::{Halt, WaitFor};
use base::wire::backend::TxStatus;
use routing::catalog::Effects;
use routing::statement::route_cache::RouteEntry;
use sql::{Kind, ParsedQuery, SetConfig, Statement, is_placeholder};

/// Decides which connections can serve a statement, for the checkouts of the current message. Returns the custom settings that
/// the connection may have, or `None` if it may have any. `is_whole` is true if no further statement follows before the Sync.
#[inline]
pub(crate) fn choose_allowed_settings(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    entry: &RouteEntry,
    is_whole: bool,
) -> Option<DefinedSettings> {
    let own = ctx.client.defined_settings();
    let mut allowed = own.clone();
    // The settings that the statement itself defines count already, unless its code asks first whether they exist. A name that is
    // a parameter is known only after the Bind. Such a statement in a new session may be about to define any name.
    for name in defined_names(ctx.client.key(), query, &entry.effects) {
        let is_probed = entry.effects.probed_settings.iter().any(|it| **it == *name);
        if !is_probed && (!name.is_empty() || own.is_empty()) {
            allowed.add(name);
        }
    }
    let takes_any = is_whole && may_run_anywhere(ctx, core, query, entry);
    let wait = &mut ctx.client.message_mut().connection;
    wait.setting_bits = allowed.bits();
    wait.takes_any_names = takes_any;
    (!takes_any).then_some(allowed)
}

/// True if a request observes no custom setting, and does not tie the session to its connection.
#[inline]
fn may_run_anywhere(ctx: &Ctx<'_>, core: &Core, query: &ParsedQuery, entry: &RouteEntry) -> bool {
    let in_transaction = core.state.transaction().is_some();
    // A session that has had to leave a connection belongs to a site with several kinds of sessions. It asks for a fitting
    // connection at once, instead of beginning each transaction twice.
    let may_begin = !ctx.client.has_met_other_settings();
    let is_free = |statement: &Statement| match &statement.kind {
        Kind::Begin(_) => may_begin && query.statements.len() == 1,
        Kind::Commit { chain } | Kind::Rollback { chain } => !chain,
        Kind::Set { name, .. } | Kind::Reset { name } => is_tracked(name) && (may_begin || !in_transaction),
        Kind::Select if is_plain_assignment(statement, &entry.effects) => {
            !in_transaction || (may_begin && !core.state.keeps_snapshot())
        }
        _ if in_transaction => false,
        Kind::Show(name) => !name.contains('.'),
        Kind::ResetAll | Kind::DiscardAll | Kind::Deallocate(_) => true,
        // In session pooling, a client expects to keep the process whose ID it has asked for.
        Kind::Select => {
            entry.is_repeatable
                && !entry.effects.reads_settings
                && statement.functions.iter().all(|it| &*it.name != "pg_backend_pid")
        }
        _ => false,
    };
    query.is_parsed() && query.statements.iter().all(is_free)
}

/// True if the session repeats a change of this setting on its other connections.
fn is_tracked(name: &str) -> bool {
    name != "seed" && !name.starts_with("transaction_")
}

/// True for a SELECT that only calls `set_config` with constants.
#[inline]
fn is_plain_assignment(statement: &Statement, effects: &Effects) -> bool {
    !statement.set_config.is_empty()
        && statement
            .set_config
            .iter()
            .all(|it| matches!(it, SetConfig::Known { name, .. } if is_tracked(name)))
        && statement.functions.len() == 1
        && statement.relations.is_empty()
        && !(effects.uses_time || effects.reads_settings)
}

/// Called before a strict statement is sent. Gives up a connection of the session that has other custom settings than the
/// `allowed` ones. The error then lets the statement start again, and choose its node anew.
///
/// All connections are checked, because the transaction may return to any of them later.
#[inline]
pub(crate) fn leave_other_settings(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    allowed: &DefinedSettings,
) -> Result<(), Halt> {
    let is_unfit = |link: &&AttachedServer| {
        !link.has_run_strict()
            && ctx.pool.peek(link.pool_slot()).is_some_and(|it| !allowed.includes(&it.defined_settings))
            && !link.is_pinned(&core.state)
            && core.requests.sync_group_node() != Some(link.node())
            && core.state.status() != TxStatus::Failed
    };
    let Some(link) = core.servers.links().iter().find(is_unfit) else {
        core.servers.links_mut().iter_mut().for_each(AttachedServer::note_strict_statement);
        return Ok(());
    };
    if link.opening() {
        return Err(WaitFor::Connection.into());
    }
    let node = link.node();
    core.drain_all(ctx)?;
    ctx.client.note_other_settings();
    core.exchange_connection(ctx, node);
    ctx.client.wake();
    Err(WaitFor::Turn.into())
}

/// Records the custom settings that a statement may define, when it is sent. PostgreSQL keeps them even if the statement fails.
pub(crate) fn note_defined_settings(ctx: &mut Ctx<'_>, core: &Core, query: &ParsedQuery, effects: &Effects) {
    let key = Rc::clone(ctx.client.key());
    for name in defined_names(&key, query, effects) {
        define_setting(ctx, core, name);
    }
}

/// Records that the session has had a custom setting. Each of its connections may get that setting from now on.
pub(crate) fn define_setting(ctx: &mut Ctx<'_>, core: &Core, name: &str) {
    ctx.client.define_setting(name);
    for link in core.servers.links() {
        if let Some(connection) = ctx.pool.get(link.pool_slot()) {
            connection.define_settings(ctx.client.defined_settings());
        }
    }
}

/// Returns the custom settings that a text or its code may define. An empty name stands for one that is computed.
#[inline]
fn defined_names<'a>(
    key: &'a Key,
    query: &'a ParsedQuery,
    effects: &'a Effects,
) -> impl Iterator<Item = &'a str> {
    let of_text = query.statements.iter().map(Statement::run_statement).flat_map(|statement| {
        let of_command = match &statement.kind {
            Kind::Set { name, .. } | Kind::Reset { name } => Some(&**name),
            _ => None,
        };
        of_command.into_iter().chain(statement.set_config.iter().map(|call| match call {
            SetConfig::Known { name, .. } => &**name,
            SetConfig::Unknown { name, .. } => name.as_deref().unwrap_or_default(),
        }))
    });
    let all = of_text.chain(effects.defined_settings.iter().map(|name| &**name));
    all.filter(|name| name.is_empty() || is_undefined_at_login(key, name))
}

/// True for a custom setting that a new connection with this key lacks.
pub(super) fn is_undefined_at_login(key: &Key, name: &str) -> bool {
    let defaults = key.defaults.settings().chain(key.defaults.trigger_settings()).map(|(name, _)| name);
    let mut at_login = defaults.chain(key.options.iter().map(|(name, _)| name.as_str()));
    is_placeholder(name) && !at_login.any(|it| it.eq_ignore_ascii_case(name))
}
