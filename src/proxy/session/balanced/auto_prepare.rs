//! `auto_prepare`: frequent reads run as prepared statements, so that the server does not plan them each time.
//!
//! `SELECT name FROM t WHERE id = 7 LIMIT 21` becomes a Bind of `… WHERE id = $1 LIMIT 21` with the value 7. An unnamed statement
//! keeps its text, and gets a name. `sql::replaceable_literals` tells which literals may become parameters, and
//! `routing::statement::preparation` whether that pays.
//!
//! The client gets nothing until the whole result is there. After an error, a notice or a changed setting, the result is
//! dropped, and the server gets the original text. Only reads without side effects are prepared, so the first run leaves no
//! trace. A read runs as an `plan_generation`, unless it has joined a batch while it waited for a connection.
//!
//! The original also runs if the plan may have chosen the rows of the answer (`catalog::row_choice`).
//!
//! The statements are among the shared ones of their connection (`pool::kept_statements`).
//!
//! * Key: a hash of the text, the parameter types, the settings of the session and its transaction, and the number of the attempt.
//! * They end when the catalog epoch changes, when the server reports a setting that no client has changed, after a failure,
//!   and after ten minutes.
//! * If a connection has too many, or their plans are too large, the one that was used longest ago is closed.

use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::fast::FixedState;

use super::Balanced;
use super::decode::Decoded;
use super::held::Form;
use super::slow_speculation::MIN_LIMIT;
use super::speculation::begins_now;
use crate::pool::{ServerConn, shared_name};
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use crate::session::node_choice::unprepared_reason;
use crate::session::prepared::Prepared;
use base::types::PoolSlot;
use base::wire::single_execution::SingleExecution;
use base::wire::{backend, frontend};
use routing::catalog::Effects;
use routing::catalog::effects::Via;
use routing::statement::prepared_form::PreparedForm;
use routing::statement::route_cache::{RouteCache, RouteEntry};
use sql::{FinalLimit, Kind, ParsedQuery, has_time_keyword};
use state::shm::Unprepared;

/// Seconds after which a statement is prepared again, in case its plan has kept something that no check covers.
const MAX_AGE: u64 = 600;

/// The prepared statement that runs in the place of a read.
#[derive(Clone, Copy)]
pub(super) struct Substitute {
    pub(super) id: u64,
    /// The connection lacked the statement, so a Parse was sent with this execution.
    pub(super) is_new: bool,
    /// Hash of the parameter values.
    pub(super) values: u64,
    /// The LIMIT of the read. If the result reaches it, another plan could have returned other rows.
    limit: Option<u64>,
}

impl Substitute {
    /// True if the plan may have chosen the rows of this answer.
    pub(super) fn reaches_limit(self, answer: &[u8]) -> bool {
        self.limit.is_some_and(|limit| backend::response_rows(answer) >= limit)
    }
}

/// A statement and its values, as parts of Parse and Bind.
#[derive(Clone, Copy)]
pub(super) struct Read<'a> {
    pub(super) text: &'a [u8],
    /// [`frontend::Parse::types_raw`].
    pub(super) types: &'a [u8],
    /// `None` for a simple query.
    pub(super) request: Option<&'a SingleExecution<'a>>,
}

/// True if tests want each read to be prepared, however rare or slow it is.
#[inline(always)]
fn is_forced(ctx: &Ctx<'_>) -> bool {
    ctx.config.debug_batches && ctx.config.auto_prepare
}

/// Estimates the bytes that a server needs for a statement with its generic plan.
fn plan_bytes(effects: &Effects, text: &[u8]) -> usize {
    (16 << 10) + effects.plan_bytes + 50 * text.len()
}

/// Returns a read of all columns of the relations that a text names. The columns behind a view cannot change their types.
fn guard_of(effects: &Effects) -> Option<String> {
    let named = effects.relations.iter().filter(|it| it.via == Via::Text);
    let tables: Vec<_> =
        named.zip(1..).map(|(it, number)| format!("{} t{number}", it.name.quoted())).collect();
    // Other names would have to be in the encoding of the client.
    let text = format!("SELECT * FROM {}", tables.join(", "));
    (text.is_ascii() && !tables.is_empty()).then_some(text)
}

/// True if the client gets the parameter types of the kept statement, so that a guard must precede it (`put_description`).
pub(super) fn needs_guard(execution: &SingleExecution<'_>) -> bool {
    execution.describes_statement && frontend::bound_parameter_count(execution.bind_parameters()) != Some(0)
}

/// Appends the Parse of a statement that the connection keeps. `bytes`: its estimated memory on the server.
fn put_kept_statement(
    connection: &mut ServerConn,
    id: u64,
    (text, types): (&[u8], &[u8]),
    bytes: usize,
    out: &mut Vec<u8>,
) {
    // The server may still have an outdated statement of this name. Closing a missing statement is no error.
    frontend::put_close(out, frontend::STATEMENT, &shared_name(id));
    frontend::put_parse(out, &shared_name(id), text, types);
    connection.add_shared(id, bytes);
}

impl Balanced {
    /// Returns why the next execution of a text that was just routed is not prepared, whichever messages bring it.
    #[inline(always)]
    pub(super) fn unprepared_reason_of_text(
        &self,
        ctx: &Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Unprepared> {
        match ctx.client.route_entry_of(query) {
            Some(entry) => unprepared_reason(ctx, &self.core, entry, (query, text)),
            None if ctx.config.auto_prepare => Some(Unprepared::Statement),
            None => Some(Unprepared::Configuration),
        }
    }

    /// True for a read that is prepared now, or is being measured for that. It need not be routed yet.
    #[inline(never)]
    pub(super) fn may_be_prepared(&self, ctx: &mut Ctx<'_>, request: &Decoded<'_>) -> bool {
        if !ctx.config.auto_prepare || request.query.single().is_none_or(|it| it.kind != Kind::Select) {
            return false;
        }
        let entry = self.core.state.route_entry(ctx, &request.query);
        matches!(
            unprepared_reason(ctx, &self.core, &entry, (&request.query, request.text())),
            None | Some(Unprepared::Measuring)
        )
    }

    /// Appends the Bind of the prepared form, after a Parse if the connection lacks it. The error tells why the original must run.
    pub(super) fn put_prepared(
        &self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        entry: &RouteEntry,
        query: &ParsedQuery,
        read: Read<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Substitute, Unprepared> {
        let settings = self.core.settings_id().ok_or(Unprepared::Session)?;
        let allows_ties = self.core.state.rules(ctx, query, read.text).allows_ties();
        let node = ctx.pool.held(slot).node;
        let round_trip = ctx.pool.connections.round_trips.get(node);
        // Servers may differ in their libraries and defaults, so the connection decides.
        let connection = ctx.pool.held(slot);
        if read.request.is_none() && connection.login.path.login.needs_literals {
            return Err(Unprepared::Audited);
        }
        if self.time_limit(connection) < MIN_LIMIT {
            return Err(Unprepared::Unbounded);
        }
        let is_forced = ctx.config.debug_batches;
        // The RELEASE behind a read that may have to be cancelled needs a round trip of its own (`slow_speculation.rs`).
        let needs_round_trip = self.core.state.transaction().is_some()
            && !entry.effects.is_bounded_by_keys
            && !begins_now(connection);
        if needs_round_trip && !is_forced && !entry.preparation.borrow().may_repay(round_trip) {
            return Err(Unprepared::Unbounded);
        }
        let literals = ctx.shared.scratch.messages_mut();
        let form = read.form(&mut ctx.shared.route_cache, entry, is_forced, literals);
        let mut preparation = entry.preparation.borrow_mut();
        let Some(form) = form else { return Err(preparation.note_unfit(Unprepared::Text)) };
        let limit = if allows_ties { Some(u64::MAX) } else { read.limit(&form) };
        let Some(limit) = limit else {
            preparation.has_reached_limit = true;
            return Err(Unprepared::Limit);
        };
        let has_guard = read.request.is_some_and(needs_guard);
        // A guard covers only a statement that was parsed together with it, so that one has an ID of its own.
        let settings = if has_guard { !settings } else { settings };
        let id =
            statement_id(&form, settings, Some(preparation.plan_generation()), ctx.shared.clock.unix_now);
        let parameters = read.request.map_or(&**literals, |it| it.bind_parameters());
        let values = FixedState::with_seed(id).hash_one(parameters);
        if !is_forced && preparation.avoids(values) {
            return Err(Unprepared::Slower);
        }
        let is_new = connection.shared_statements.get(&id).is_none()
            || (has_guard && connection.shared_statements.get(&!id).is_none());
        if is_new {
            if form.may_skip_error {
                return Err(preparation.note_unfit(Unprepared::Text));
            }
            // A variant of the text is worth a kept plan only if it has occurred before.
            if !is_forced && !preparation.note_variant(id) {
                return Err(Unprepared::Measuring);
            }
            if has_guard {
                // The guard covers tables, but no functions of users.
                let guard = guard_of(&entry.effects).filter(|_| entry.effects.user_function().is_none());
                let Some(guard) = guard else { return Err(Unprepared::Protocol) };
                let bytes = plan_bytes(&entry.effects, &form.text) / 4;
                put_kept_statement(connection, !id, (guard.as_bytes(), &[]), bytes, out);
            }
            put_kept_statement(
                connection,
                id,
                (&form.text, &form.types),
                plan_bytes(&entry.effects, &form.text),
                out,
            );
        }
        if has_guard {
            frontend::put_describe(out, frontend::STATEMENT, &shared_name(!id));
        }
        if read.request.is_some_and(|it| it.describes_statement) {
            frontend::put_describe(out, frontend::STATEMENT, &shared_name(id));
        }
        frontend::put_bind_raw(out, &shared_name(id), parameters);
        Ok(Substitute { id, is_new, values, limit: (limit < u64::MAX).then_some(limit) })
    }

    /// Appends a Describe for a guard (`guard_of`), and one for a kept statement with the text and the types of a Parse. Both
    /// statements are parsed first if the connection lacks either. Neither is ever executed.
    ///
    /// After a change of a table, the server checks the result of a kept statement, but does not infer its parameter types again.
    /// The result of the guard has all columns of the tables, so its Describe fails if any of them has another type now.
    pub(super) fn put_description(
        &self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        entry: &RouteEntry,
        parse: &frontend::Parse<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Substitute, Unprepared> {
        let settings = self.core.settings_id().ok_or(Unprepared::Session)?;
        let read = Read { text: parse.text, types: parse.types_raw, request: None };
        let form = read.parsed_form(&mut ctx.shared.route_cache, entry).ok_or(Unprepared::Text)?;
        let id = statement_id(&form, settings, None, ctx.shared.clock.unix_now);
        let connection = ctx.pool.held(slot);
        let ids = [!id, id];
        let is_new = ids.iter().any(|id| connection.shared_statements.get(id).is_none());
        if is_new {
            let guard = guard_of(&entry.effects).ok_or(Unprepared::Text)?;
            let bytes = plan_bytes(&entry.effects, read.text);
            put_kept_statement(connection, !id, (guard.as_bytes(), &[]), bytes / 4, out);
            put_kept_statement(connection, id, (read.text, read.types), bytes / 2, out);
        }
        for id in ids {
            frontend::put_describe(out, frontend::STATEMENT, &shared_name(id));
        }
        Ok(Substitute { id, is_new, values: 0, limit: None })
    }

    /// Returns what a server must parse and bind for a request; `None` if that could mean something other than the
    /// client's Parse.
    pub(super) fn unnamed_read<'a>(
        &self,
        prepared: &'a Prepared,
        request: &'a SingleExecution<'a>,
    ) -> Option<(Form, Read<'a>)> {
        let parse = prepared.parse()?;
        let (form, types) = match request.parse {
            Some(_) if prepared.types().is_none() => (Form::Parsed, parse.types_raw),
            Some(_) => (Form::Parsed, prepared.parameter_types()?),
            // The server must read the literals as it did for the client's Parse.
            None if prepared.literal_settings().is_some_and(|it| {
                *it != self.core.state.settings().literal_settings() || has_time_keyword(parse.text)
            }) =>
            {
                return None;
            }
            None => {
                prepared.types()?;
                (Form::ParsedEarlier { describes: request.describes }, prepared.parameter_types()?)
            }
        };
        Some((form, Read { text: parse.text, types, request: Some(request) }))
    }

    /// Finds the route of a new read ahead of time if preparation is forced, so that its first execution is prepared, too.
    #[inline(always)]
    pub(super) fn route_if_forced(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), WaitFor> {
        if is_forced(ctx)
            && query.single().is_some_and(|it| it.kind == Kind::Select)
            && self.core.state.transaction().is_none()
            && self.core.requests.is_all_answered()
            && !self.core.must_wait_to_begin(ctx)
            && self.cached_route(ctx, query).is_none()
        {
            self.core.state.await_facts(ctx, &self.core.requests, query)?;
            // Called only to fill the cache of routes; `entry` chooses the node later.
            self.chooser.route_statement(ctx, &mut self.core, query, text);
        }
        Ok(())
    }
}

impl Read<'_> {
    /// Returns the prepared form; `None` if the text must not be prepared. For a simple query, `parameters` gets the values.
    #[inline(always)]
    fn form(
        &self,
        route_cache: &mut RouteCache,
        entry: &RouteEntry,
        is_forced: bool,
        parameters: &mut Vec<u8>,
    ) -> Option<Rc<PreparedForm>> {
        if self.request.is_some() {
            return self.parsed_form(route_cache, entry);
        }
        entry.find_form(|form| form.fits_query(self.text, parameters)).or_else(|| {
            let varies = |index, value| entry.preparation.borrow_mut().note_value(index, value) || is_forced;
            Some(
                route_cache
                    .add_form(entry, PreparedForm::of_query(self.text, &entry.effects, varies, parameters)?),
            )
        })
    }

    /// Returns the prepared form of a Parse message.
    fn parsed_form(&self, route_cache: &mut RouteCache, entry: &RouteEntry) -> Option<Rc<PreparedForm>> {
        entry.find_form(|form| form.fits_parse(self.text, self.types)).or_else(|| {
            Some(route_cache.add_form(entry, PreparedForm::of_parse(self.text, self.types, &entry.effects)?))
        })
    }

    /// Returns the number of rows below which all plans return the same rows; `None` if that is unknown.
    fn limit(&self, form: &PreparedForm) -> Option<u64> {
        let in_text = match form.limit? {
            FinalLimit::Rows(rows) => rows,
            FinalLimit::Parameter(number) => {
                frontend::bound_integer(self.request?.bind, number).ok()??.try_into().ok()?
            }
        };
        // The row limit of an Execute message cuts off the result, too.
        let of_execute =
            self.request.and_then(|it| u64::try_from(it.row_limit).ok()).filter(|rows| *rows > 0);
        Some(in_text.min(of_execute.unwrap_or(u64::MAX)))
    }
}

/// Returns the ID of a kept statement. `plan_generation`: its number, or `None` for a description.
///
/// A new attempt or the next period of `MAX_AGE` changes the ID, so the statement is prepared again without any timer.
#[inline(always)]
fn statement_id(form: &PreparedForm, settings: u64, plan_generation: Option<u32>, unix_now: u64) -> u64 {
    // The first two parts are secret hashes already, so no client can aim at a collision.
    FixedState::default().hash_one((form.hash, settings, plan_generation, unix_now / MAX_AGE))
}
