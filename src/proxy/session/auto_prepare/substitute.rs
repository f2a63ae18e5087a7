//! Builds the messages that run the prepared form of a read in the place of its original. The *original* is what the client has
//! sent. The *prepared form* is the same read as a named prepared statement, so that the server can reuse its plan. In a simple
//! query, literals become parameters for that.
//!
//! The prepared statements belong to their server connection, and all sessions that use the connection share them
//! (`pool::kept_statements`). We call them *kept statements*.
//!
//! * The name of a statement is a hash of its text, its parameter types, and the settings of the session and its transaction.
//! * A statement is no longer used after the catalog has changed, after the server has reported a setting that no client has
//!   changed, after a failure, and after ten minutes.
//! * If a connection has too many statements, or if their plans are too large, the one that was used longest ago is closed.
//!
//! # Guards
//!
//! Some clients ask for the parameter types of their statement, and then get those of the kept statement. After a table has
//! changed, PostgreSQL checks the result columns of a kept statement (`RevalidateCachedQuery`), but it does not infer the parameter
//! types again. So we prepare a second statement together with it, the *guard*: `SELECT * FROM` all its tables. The guard is never
//! executed. We describe it first, and that fails if any column of those tables has another type now.

use std::hash::BuildHasher;
use std::rc::Rc;
use std::time::Duration;

use foldhash::fast::FixedState;

use super::held::Form;
use crate::pool::{OutstandingRequest, ServerConn, shared_name};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::prepared::Prepared;
use base::types::PoolSlot;
use base::wire::backend::{self, TxStatus};
use base::wire::frontend;
use base::wire::single_execution::SingleExecution;
use routing::catalog::Effects;
use routing::catalog::effects::Via;
use routing::statement::prepared_form::PreparedForm;
use routing::statement::route_cache::{RouteCache, RouteEntry};
use sql::{FinalLimit, ParsedQuery, has_time_keyword};
use state::config::Timeout;
use state::shm::Unprepared;

/// Seconds after which a statement is prepared again, in case its plan depends on something that none of our checks covers.
const MAX_AGE: u64 = 600;

/// The most columns that PostgreSQL allows in a result (`MaxTupleAttributeNumber`).
const MAX_RESULT_COLUMNS: usize = 1664;

/// With a shorter statement timeout than this, reads are not prepared. The timers of a worker could not give up a slow prepared
/// form early enough for the original to finish in time.
const MIN_TIME_LIMIT: Duration = Duration::from_millis(200);

/// The server connection for which a prepared form is built.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    slot: PoolSlot,
    time_limit: Duration,
}

impl Destination {
    /// `query_timeout` is pgbalancer's own limit for the statements of the session.
    #[inline]
    pub(crate) fn new(
        connection: &ServerConn,
        slot: PoolSlot,
        state: &ServerState,
        query_timeout: Timeout,
    ) -> Self {
        let of_server = state.gucs().statement_timeout(&connection.login.path.login);
        Destination { slot, time_limit: of_server.shorter(query_timeout).get().unwrap_or(Duration::MAX) }
    }

    pub(super) fn slot(self) -> PoolSlot {
        self.slot
    }

    /// Returns the time after which a statement of the session fails on this connection, or `Duration::MAX` if there is no limit.
    pub(crate) fn time_limit(self) -> Duration {
        self.time_limit
    }
}

/// The prepared statement that runs in the place of a read.
#[derive(Clone, Copy)]
pub(crate) struct Substitute {
    id: u64,
    /// The connection did not have the statement, so its Parse travels with this execution.
    is_new: bool,
    /// Hash of the parameter values, by which we remember values for which the generic plan has been slow.
    values: u64,
    /// The LIMIT of the read. If the result has that many rows, another plan could have returned other rows.
    limit: Option<u64>,
}

impl Substitute {
    pub(super) fn values(self) -> u64 {
        self.values
    }

    /// True if this answer has filled its LIMIT, so that the plan may have chosen which rows it contains.
    pub(super) fn reaches_limit(self, answer: &[u8]) -> bool {
        self.limit.is_some_and(|limit| backend::response_rows(answer) >= limit)
    }

    /// Removes the statement from those that the connection keeps, so that the next execution prepares it again.
    pub(super) fn forget(self, connection: &mut ServerConn) {
        connection.remove_shared(self.id);
    }

    /// Called if the server may not get, or may have skipped, the messages of this execution. If they include the Parse, the
    /// connection must not count on having the statement.
    pub(super) fn forget_if_new(self, connection: &mut ServerConn) {
        if self.is_new {
            self.forget(connection);
        }
    }
}

/// The text of a read and its values, as the client has sent them.
#[derive(Clone, Copy)]
pub(crate) struct Read<'a> {
    text: &'a [u8],
    /// The parameter types, in the format of [`frontend::Parse::types_raw`].
    types: &'a [u8],
    /// `None` for a simple query, whose values are literals in the text.
    execution: Option<&'a SingleExecution<'a>>,
}

impl<'a> Read<'a> {
    pub(crate) fn of_query(text: &'a [u8]) -> Read<'a> {
        Read { text, types: &[], execution: None }
    }

    /// Returns what a server must parse and bind for an execution of `prepared`, and the form of the client's messages.
    ///
    /// Returns `None` if parsing the text now could give it another meaning than it had at the client's own Parse.
    pub(crate) fn of_execution(
        state: &ServerState,
        prepared: &'a Prepared,
        execution: &'a SingleExecution<'a>,
    ) -> Option<(Form, Read<'a>)> {
        let parse = prepared.parse()?;
        // Once the client has been told the parameter types, it encodes its values for them. They must not be inferred again.
        let (form, types) = match execution.parse {
            Some(_) if prepared.types().is_none() => (Form::Parsed, parse.types_raw),
            Some(_) => (Form::Parsed, prepared.parameter_types()?),
            // The Parse was in an earlier request. Since then, a setting such as DateStyle may have changed, or the value of 'now'.
            None if prepared.literal_settings().is_some_and(|it| {
                *it != state.settings().literal_settings() || has_time_keyword(parse.text)
            }) =>
            {
                return None;
            }
            None => {
                prepared.types()?;
                (Form::ParsedEarlier { describes: execution.describes }, prepared.parameter_types()?)
            }
        };
        Some((form, Read { text: parse.text, types, execution: Some(execution) }))
    }

    pub(crate) fn text(&self) -> &'a [u8] {
        self.text
    }

    pub(crate) fn types(&self) -> &'a [u8] {
        self.types
    }

    /// Appends the Bind of the prepared form to `out`, behind its Parse if the connection does not have the statement yet.
    ///
    /// The error is the reason why the original must run instead. Nothing has been appended in that case.
    pub(crate) fn put_prepared(
        self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        destination: Destination,
        entry: &RouteEntry,
        query: &ParsedQuery,
        out: &mut Vec<u8>,
    ) -> Result<Substitute, Unprepared> {
        let settings = core.settings_id().ok_or(Unprepared::Session)?;
        // With `allows_ties`, an operator's rule accepts that the choice among rows that sort equally depends on the plan.
        let allows_ties = core.state.rules(ctx, query, self.text).allows_ties();
        let node = ctx.pool.held(destination.slot).node;
        let round_trip = ctx.pool.connections.round_trips.get(node);

        // Servers may differ in their libraries and defaults, so these checks need the connection. An audit log, for example,
        // would lose the values of a simple query if they became parameters.
        let connection = ctx.pool.held(destination.slot);
        if self.execution.is_none() && connection.login.path.login.needs_literals {
            return Err(Unprepared::Audited);
        }
        if destination.time_limit < MIN_TIME_LIMIT {
            return Err(Unprepared::Unbounded);
        }

        // Behind a read that we may have to cancel, the savepoint is released in a round trip of its own
        // (`speculation/watch.rs`). That is worthwhile only if planning takes longer than the round trip.
        // The test setting `debug_batches` skips all checks of whether preparation is worthwhile.
        let is_forced = ctx.config.debug_batches;
        let needs_round_trip =
            core.state.transaction().is_some() && !entry.effects.is_key_lookup && !begins_now(connection);
        if needs_round_trip && !is_forced && !entry.preparation.borrow().may_repay(round_trip) {
            return Err(Unprepared::Unbounded);
        }

        // Find the text with parameters. If its rows can depend on the plan, we must know the LIMIT, so that we can check the
        // result against it afterwards.
        let literals = ctx.shared.scratch.messages_mut();
        let form = self.form(&mut ctx.shared.route_cache, entry, is_forced, literals);
        let mut preparation = entry.preparation.borrow_mut();
        let Some(form) = form else { return Err(preparation.note_unfit(Unprepared::Text)) };
        let limit = if allows_ties { Some(u64::MAX) } else { self.limit(&form) };
        let Some(limit) = limit else {
            preparation.has_reached_limit = true;
            return Err(Unprepared::Limit);
        };

        // A guard covers only a statement that was parsed together with it. So a guarded statement gets another ID than the same
        // text without a guard, and the guard gets the complement of that ID.
        let has_guard = self.execution.is_some_and(needs_guard);
        let settings = if has_guard { !settings } else { settings };
        let id =
            statement_id(&form, settings, Some(preparation.plan_generation()), ctx.shared.clock.unix_now);

        // The generic plan may be good for most values, but it has been slow for these.
        let parameters = self.execution.map_or(&**literals, |it| it.bind_parameters());
        let values = FixedState::with_seed(id).hash_one(parameters);
        if !is_forced && preparation.avoids(values) {
            return Err(Unprepared::Slower);
        }

        let is_new = connection.shared_statements.get(&id).is_none()
            || (has_guard && connection.shared_statements.get(&!id).is_none());
        if is_new {
            // The prepared form might succeed where the original reports an error.
            if form.may_skip_error {
                return Err(preparation.note_unfit(Unprepared::Text));
            }
            // A text can have many variants, for example one for each length of an IN list. A variant is worth the memory of a
            // plan only if it has occurred before.
            if !is_forced && !preparation.note_variant(id) {
                return Err(Unprepared::Measuring);
            }
            let bytes = plan_bytes(&entry.effects, &form.text);
            if has_guard {
                // A guard notices changed tables, but no changed functions of users.
                let guard = guard_of(&entry.effects).filter(|_| entry.effects.user_function().is_none());
                let Some(guard) = guard else { return Err(Unprepared::Protocol) };
                put_kept_statement(connection, !id, (guard.as_bytes(), &[]), bytes / 4, out);
            }
            put_kept_statement(connection, id, (&form.text, &form.types), bytes, out);
        }

        if has_guard {
            frontend::put_describe(out, frontend::STATEMENT, &shared_name(!id));
        }
        if self.execution.is_some_and(|it| it.describes_statement) {
            frontend::put_describe(out, frontend::STATEMENT, &shared_name(id));
        }
        frontend::put_bind_raw(out, &shared_name(id), parameters);
        Ok(Substitute { id, is_new, values, limit: (limit < u64::MAX).then_some(limit) })
    }

    /// Returns the prepared form, or `None` if the text must not be prepared. For a simple query, `parameters` receives the values
    /// of the literals that have become parameters. The forms are cached with the `entry` of the text, so a new one is built only
    /// if none of them fits.
    #[inline(always)]
    fn form(
        &self,
        cache: &mut RouteCache,
        entry: &RouteEntry,
        is_forced: bool,
        parameters: &mut Vec<u8>,
    ) -> Option<Rc<PreparedForm>> {
        if self.execution.is_some() {
            return self.parsed_form(cache, entry);
        }
        entry.find_form(|form| form.fits_query(self.text, parameters)).or_else(|| {
            // A literal that always has the same value stays in the text, where the planner can use it.
            let varies = |index, value| entry.preparation.borrow_mut().note_value(index, value) || is_forced;
            Some(
                cache.add_form(entry, PreparedForm::of_query(self.text, &entry.effects, varies, parameters)?),
            )
        })
    }

    /// Returns the prepared form of a text that the client has sent in a Parse message.
    fn parsed_form(&self, cache: &mut RouteCache, entry: &RouteEntry) -> Option<Rc<PreparedForm>> {
        entry.find_form(|form| form.fits_parse(self.text, self.types)).or_else(|| {
            Some(cache.add_form(entry, PreparedForm::of_parse(self.text, self.types, &entry.effects)?))
        })
    }

    /// Returns the row count below which every plan returns the same rows, or `None` if that is unknown. A result that reaches this
    /// count may have been cut off, and another plan might have kept other rows.
    fn limit(&self, form: &PreparedForm) -> Option<u64> {
        let in_text = match form.limit? {
            FinalLimit::Rows(rows) => rows,
            FinalLimit::Parameter(number) => {
                frontend::bound_integer(self.execution?.bind, number).ok()??.try_into().ok()?
            }
        };
        // The row limit of an Execute message cuts off the result, too.
        let of_execute =
            self.execution.and_then(|it| u64::try_from(it.row_limit).ok()).filter(|rows| *rows > 0);
        Some(in_text.min(of_execute.unwrap_or(u64::MAX)))
    }
}

/// Appends the messages that describe the statement of a client's Parse, without having the server analyse its text again.
///
/// These are a Describe for the guard, and one for a kept statement with the same text and types. If the connection lacks either
/// statement, both are parsed first. Neither is ever executed.
pub(super) fn put_description(
    ctx: &mut Ctx<'_>,
    core: &Core,
    slot: PoolSlot,
    entry: &RouteEntry,
    parse: &frontend::Parse<'_>,
    out: &mut Vec<u8>,
) -> Result<Substitute, Unprepared> {
    let settings = core.settings_id().ok_or(Unprepared::Session)?;
    let read = Read { text: parse.text, types: parse.types_raw, execution: None };
    let form = read.parsed_form(&mut ctx.shared.route_cache, entry).ok_or(Unprepared::Text)?;
    let id = statement_id(&form, settings, None, ctx.shared.clock.unix_now);
    let connection = ctx.pool.held(slot);
    let ids = [!id, id];
    let is_new = ids.iter().any(|id| connection.shared_statements.get(id).is_none());
    if is_new {
        let guard = guard_of(&entry.effects).ok_or(Unprepared::Text)?;
        // Statements that are never executed have no plan, and need only a part of the usual memory.
        let bytes = plan_bytes(&entry.effects, read.text);
        put_kept_statement(connection, !id, (guard.as_bytes(), &[]), bytes / 4, out);
        put_kept_statement(connection, id, (read.text, read.types), bytes / 2, out);
    }
    for id in ids {
        frontend::put_describe(out, frontend::STATEMENT, &shared_name(id));
    }
    Ok(Substitute { id, is_new, values: 0, limit: None })
}

/// True if the client will get the parameter types of the kept statement, so that a guard must be described before it.
pub(super) fn needs_guard(execution: &SingleExecution<'_>) -> bool {
    execution.describes_statement && frontend::bound_parameter_count(execution.bind_parameters()) != Some(0)
}

/// True if the client's transaction is only just beginning on this connection: the server has received nothing of it but the
/// BEGIN, and has not answered that yet. Such a transaction can be rolled back and begun again without losing anything.
pub(super) fn begins_now(connection: &ServerConn) -> bool {
    let begins = connection.outstanding.iter().filter(|it| **it == OutstandingRequest::Begin);
    connection.tx == TxStatus::Idle
        && begins.count() == 1
        && !connection.outstanding.contains(&OutstandingRequest::Prelude)
}

/// Returns the text of the guard: a read of all columns of the relations that the statement names. The tables behind a view need
/// no guard, because PostgreSQL refuses to change the type of a column that a view uses. Returns `None` if the server would
/// refuse the guard.
fn guard_of(effects: &Effects) -> Option<String> {
    let named = effects.relations.iter().filter(|it| it.via == Via::Text);
    if named.clone().map(|it| usize::from(it.columns)).sum::<usize>() > MAX_RESULT_COLUMNS {
        return None;
    }
    let tables: Vec<_> =
        named.zip(1..).map(|(it, number)| format!("{} t{number}", it.name.quoted())).collect();
    let text = format!("SELECT * FROM {}", tables.join(", "));
    // A name that is not ASCII would have to be converted to the encoding of the client.
    (text.is_ascii() && !tables.is_empty()).then_some(text)
}

/// Estimates the bytes that a server needs for a statement with its generic plan. The estimate counts towards the connection's
/// limit for kept statements.
fn plan_bytes(effects: &Effects, text: &[u8]) -> usize {
    (16 << 10) + effects.plan_bytes + 50 * text.len()
}

/// Appends the Parse of a statement that the connection will keep. `bytes` is its estimated memory on the server.
fn put_kept_statement(
    connection: &mut ServerConn,
    id: u64,
    (text, types): (&[u8], &[u8]),
    bytes: usize,
    out: &mut Vec<u8>,
) {
    // The server may still have an outdated statement of this name. Closing a statement that does not exist is no error.
    frontend::put_close(out, frontend::STATEMENT, &shared_name(id));
    frontend::put_parse(out, &shared_name(id), text, types);
    connection.add_shared(id, bytes);
}

/// Returns the ID of a kept statement, from which its name is derived.
///
/// `generation` counts how often preparation has been started anew for the text; it is `None` for a statement that is only described.
/// A new generation changes the ID, and so does the next period of `MAX_AGE`. The statement is then prepared again without any timer.
#[inline(always)]
fn statement_id(form: &PreparedForm, settings: u64, generation: Option<u32>, unix_now: u64) -> u64 {
    // The first two parts are secret hashes already, so no client can aim at a collision.
    FixedState::default().hash_one((form.hash, settings, generation, unix_now / MAX_AGE))
}
