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
//!
//! A setting is *lenient* if the code of the database reads it, but never so that it could tell NULL from `''`, as in
//! `nullif(current_setting('audit.who', true), '')`. All lenient settings together count as one name, which every session has had from
//! its start. A request that tells the two apart after all, for example by its own text, goes by the names that its session has
//! really had.

use std::rc::Rc;

use crate::pool::{DefinedSettings, Key};
use crate::session::client::{Client, Ctx};
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::halt::{Halt, WaitFor};
use crate::session::prepared::bound_calls;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::{frame, frontend};
use routing::catalog::Effects;
use routing::catalog::lenient_settings::lenient_settings;
use routing::statement::route_cache::RouteEntry;
use sql::{Argument, Kind, ParsedQuery, SetConfig, Statement, has_strict_read, is_placeholder, matches_name};

/// Number of messages of a pipeline that are searched for the Binds of a statement.
const MAX_MESSAGES: usize = 100;

/// Called before a Parse or Bind of the statement with this name and text is routed. `input` begins with that message. If the
/// statement passes parameters to `set_config`, takes their values from its Binds up to the next Sync, which all get one connection.
#[inline]
pub(crate) fn look_at_binds(
    ctx: &mut Ctx<'_>,
    query: &ParsedQuery,
    (name, text): (&[u8], &[u8]),
    input: &[u8],
) {
    if query.single().is_none_or(|statement| statement.set_config.is_empty()) {
        return;
    }
    let mut names = vec![name];
    let mut calls = Vec::new();
    for (header, message) in frame::messages(input).take(MAX_MESSAGES) {
        let body = frame::body(message);
        match header.kind {
            frontend::PARSE if let Ok(parse) = frontend::parse(body) => {
                names.retain(|name| *name != parse.name);
                names.extend((parse.text == text).then_some(parse.name));
            }
            frontend::BIND if matches!(frontend::bind_head(body), Ok(Some(head)) if names.contains(&head.statement)) =>
            {
                calls.extend(bound_calls(query, body).into_iter().flatten());
            }
            frontend::SYNC => break,
            _ => {}
        }
    }
    if !calls.is_empty() {
        ctx.client.message_mut().rare.bound_calls = calls;
    }
}

/// Returns the calls of `set_config` in a statement of the current message, with the values of their parameters if these are known.
#[inline]
pub(super) fn calls_of<'a>(client: &'a Client, statement: &'a Statement) -> &'a [SetConfig] {
    let calls = &statement.run_statement().set_config;
    match client.message().rare.used() {
        Some(rare) if !calls.is_empty() && !rare.bound_calls.is_empty() => &rare.bound_calls,
        _ => calls,
    }
}

/// Decides which connections can serve a statement, for the checkouts of the current message. Returns the custom settings that
/// the connection may have, or `None` if it may have any. `is_whole` is true if no further statement follows before the Sync.
#[inline]
pub(crate) fn choose_allowed_settings(
    ctx: &mut Ctx<'_>,
    core: &Core,
    (query, text): (&ParsedQuery, &[u8]),
    entry: &RouteEntry,
    is_whole: bool,
) -> Option<DefinedSettings> {
    if !ctx.client.knows_lenient_names() && core.is_new_session() {
        read_lenient_names(ctx);
    }
    let effects = &entry.effects;
    let needs_own_names =
        !ctx.client.lenient_names().is_empty() && reads_lenient_setting(ctx.client, (query, text), effects);
    ctx.client.message_mut().connection.needs_own_names = needs_own_names;

    let client = &*ctx.client;
    let mut allowed = client.defined_settings().clone();
    // The settings that the statement itself defines count already, unless its code asks first whether they exist. If it computes a
    // name, a new session may be about to define any name.
    for name in defined_names(client.key(), query, |statement| calls_of(client, statement), effects) {
        let is_covered = !needs_own_names && client.lenient_names().iter().any(|it| **it == *name);
        let is_probed = effects.probed_settings.iter().any(|it| **it == *name);
        if !is_covered && !is_probed && (!name.is_empty() || client.own_settings().is_empty()) {
            allowed.add(name);
        }
    }
    // A Parse without its Bind runs nothing, and the names are not known yet.
    let lacks_bind = || query.single().is_some_and(|it| calls_of(client, it).iter().any(has_parameter));
    let takes_any = (is_whole || lacks_bind()) && may_run_anywhere(ctx, core, query, entry);
    let wait = &mut ctx.client.message_mut().connection;
    wait.setting_bits = allowed.bits();
    wait.takes_any_names = takes_any;
    (!takes_any).then_some(allowed)
}

fn has_parameter(call: &SetConfig) -> bool {
    matches!(call, SetConfig::Unknown { arguments, .. } if arguments.iter().any(|it| matches!(it, Argument::Parameter(_))))
}

/// Takes the lenient settings of the session's database from the schema cache.
#[inline(never)]
pub(crate) fn read_lenient_names(ctx: &mut Ctx<'_>) {
    if let Some(names) = lenient_settings(&ctx.shared.segment, ctx.client.key().dbname()) {
        ctx.client.set_lenient_names(names);
    }
}

/// True if a request can tell NULL from `''` for a lenient setting that neither its session has had, nor the request itself sets.
fn reads_lenient_setting(client: &Client, (query, text): (&ParsedQuery, &[u8]), effects: &Effects) -> bool {
    let is_in_text = |statement: &Statement| {
        matches!(statement.kind, Kind::Show(_))
            || (effects.reads_settings && statement.functions.iter().any(|it| &*it.name == "current_setting"))
    };
    let is_in_text = query.statements.iter().any(is_in_text);
    if !is_in_text && effects.strict_reads.is_empty() {
        return false;
    }
    let is_shown =
        |name: &str| query.statements.iter().any(|it| matches!(&it.kind, Kind::Show(it) if **it == *name));
    let is_set = |name: &str| {
        !effects.probed_settings.iter().any(|it| **it == *name)
            && defined_names(client.key(), query, |statement| calls_of(client, statement), effects)
                .any(|it| it == name)
    };
    client.lenient_names().iter().map(|name| &**name).any(|name| {
        !client.own_settings().has_name(name)
            && (effects.strict_reads.iter().any(|pattern| matches_name(pattern, name))
                || (is_in_text && (is_shown(name) || has_strict_read(text, name))))
            && is_undefined_at_login(client.key(), name)
            && !is_set(name)
    })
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
        Kind::Select if is_plain_assignment(statement, calls_of(ctx.client, statement), &entry.effects) => {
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

/// True for a SELECT that only makes these calls of `set_config`, with constants or parameters.
#[inline]
fn is_plain_assignment(statement: &Statement, calls: &[SetConfig], effects: &Effects) -> bool {
    let is_repeatable = |call: &SetConfig| match call {
        SetConfig::Known { name, .. } => is_tracked(name),
        SetConfig::Unknown { name, arguments, .. } => {
            name.as_deref().is_none_or(is_tracked)
                && arguments.iter().all(|it| matches!(it, Argument::Constant(_) | Argument::Parameter(_)))
        }
    };
    !calls.is_empty()
        && calls.iter().all(is_repeatable)
        && statement.functions.len() == 1
        && statement.relations.is_empty()
        && !(effects.uses_time || effects.reads_settings)
}

/// Called after a local call of `set_config` with parameters has succeeded on `node`. Returns its name and value if the session must
/// track them, because its next strict statement may have to leave this connection. Otherwise the transaction stays there.
pub(super) fn local_value_to_track<'a>(
    ctx: &Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    call: &'a SetConfig,
) -> Option<(&'a str, &'a str)> {
    let link = core.servers.attached_server(node).filter(|link| !link.has_run_strict())?;
    let connection = ctx.pool.peek(link.pool_slot())?;
    if let SetConfig::Unknown { name: Some(name), arguments, .. } = call
        && let Argument::Constant(value) = &arguments[1]
        && is_tracked(name)
        && !ctx.client.defined_settings().includes(&connection.defined_settings)
    {
        return Some((&**name, &**value));
    }
    link.note_strict_statement();
    None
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
    for name in defined_names(&key, query, |statement| &statement.run_statement().set_config, effects) {
        define_setting(ctx, core, name);
    }
}

/// Records that the session has had a custom setting. Each of its connections may get that setting from now on.
pub(crate) fn define_setting(ctx: &mut Ctx<'_>, core: &Core, name: &str) {
    if !ctx.client.own_settings().has_name(name) {
        // The code that makes this setting lenient may be newer than the session.
        read_lenient_names(ctx);
        ctx.client.define_setting(name);
    }
    for link in core.servers.links() {
        if let Some(connection) = ctx.pool.get(link.pool_slot()) {
            let was_reserved = connection.setting_mask().is_strict;
            connection.define_settings(ctx.client.defined_settings());
            // The connection was opened because the others had such a setting. The next new session will need a login, too.
            if was_reserved && !connection.setting_mask().is_strict && ctx.client.has_passed_connection() {
                ctx.shared.segment.spoiled_connections.count(ctx.client.key().dbname(), name);
            }
        }
    }
}

/// Returns the custom settings that a text or its code may define. An empty name stands for one that is computed. `calls`
/// returns the calls of `set_config` in a statement.
#[inline]
fn defined_names<'a>(
    key: &'a Key,
    query: &'a ParsedQuery,
    calls: impl Fn(&'a Statement) -> &'a [SetConfig],
    effects: &'a Effects,
) -> impl Iterator<Item = &'a str> {
    let of_text = query.statements.iter().flat_map(move |statement| {
        let of_command = match &statement.run_statement().kind {
            Kind::Set { name, .. } | Kind::Reset { name } => Some(&**name),
            _ => None,
        };
        of_command.into_iter().chain(calls(statement).iter().map(|call| match call {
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
