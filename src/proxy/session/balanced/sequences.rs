//! `lastval()` and `currval()` on shared connections: a session gets its own value or 55000, never that of another one.
//!
//! A connection keeps the last value of each sequence, whichever session has taken it. `DISCARD SEQUENCES` removes them all,
//! and wastes the cached values. So each connection records the sessions that may have used sequences (`SequenceUsers`):
//!
//! 1. A statement that may read the values, which includes unknown code, runs only where they all are the session's own and
//!    newest ones. Otherwise they are discarded first. This rule alone is safe; the others keep own values from being lost.
//! 2. If clients may ask after a statement, it is *guarded*: foreign values are discarded before it.
//!    The session holds the connection until it has saved its values (`sequence_hold`).
//! 3. After an unguarded statement of the same transaction, the server's locks prove which values are the session's own.
//!
//! A client *asks* by calling `lastval()` or `currval()`, which *marks* the texts that took the values. A statement is
//! guarded if its text is new or marked, or if its session has asked before. For example, PDO sends `INSERT`, `DEALLOCATE`
//! and `SELECT lastval()`. A new INSERT is guarded by default. It stays guarded because PDO calls `lastval()` after it.
//!
//! | | The mark | The count that tells whether a text is new |
//! |---|---|---|
//! | Key | database and fingerprint, for all workers (`state/shm/sequence_marks.rs`) | the same, in one worker |
//! | Source | `lastval()` marks the last transaction that has taken values, `currval()` the last `MAX_RECENT` texts | a session takes the next values, or ends |
//! | End | with the program | with the worker |
//! | If full | other texts count as marked | all texts are new again |
//!
//! So a call can miss its value only once: the first time that it follows a text that is no longer new.

use std::rc::Rc;
use std::sync::LazyLock;

use regex::Regex;

use super::Balanced;
use super::route::ResolvedRoute;
use super::sequence_hold::Hold;
use crate::pool::{Leftover, SequenceUsers};
use crate::session::client::Ctx;
use crate::session::halt::Halt;
use crate::session::prepared::Prepared;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{ErrorFields, TxStatus};
use base::wire::sqlstate;
use routing::catalog::effects::SequenceUse;
use routing::catalog::saved_sequences::SavedSequences;
use routing::route::InfoQuery;
use routing::statement::route_cache::RouteEntry;
use sql::{Kind, Name, ParsedQuery, Statement, sequence_calls};
use state::shm::SequenceMark;

/// Transactions without a following `lastval()` or `currval()` after which a text is no longer new.
const UNASKED_USES: u8 = 3;

/// Texts of a worker with a count.
const MAX_COUNTED: usize = 50_000;

/// Texts of a session that a `currval()` can mark.
const MAX_RECENT: usize = 32;

/// The functions by which a text asks for values.
#[derive(Clone, Copy)]
pub(super) struct Calls {
    has_lastval: bool,
    has_currval: bool,
}

/// Where the sequence values of a session are.
#[derive(Default)]
pub(super) struct Sequences {
    /// The connection with the session's newest values.
    slot: Option<PoolSlot>,
    /// Set while that connection has values that `saved` lacks.
    pub(super) hold: Option<Hold>,
    pub(super) saved: SavedSequences,
    /// The hold has just ended, and the connection is not released yet.
    pub(super) must_release: bool,
    /// The cheap query for a single sequence has had no answer, so the session no longer tries it.
    pub(super) has_failed_single: bool,
    /// Texts that may have taken values, each with the number of its last transaction. The newest one last.
    recent: Vec<(u64, u64)>,
    /// Numbers of the last such transaction, and of the last one that was meant to take a value.
    transaction: u64,
    generating_transaction: u64,
    /// True if the last such transaction is still open.
    is_open: bool,
    /// How the session has asked, or is expected to. Unless it is `Never`, all its statements are guarded.
    asked: SequenceMark,
    /// The last statement could use no saved value, and has found no held connection.
    has_missed_hold: bool,
    /// The open transaction has had an error, so a lock may come from a `nextval` that has failed.
    has_failed: bool,
    /// The sequences of the last `InfoQuery::OwnSequences`, and the answer.
    proof: Option<(Vec<String>, Option<bool>)>,
}

share_default!(Sequences);

impl Sequences {
    #[inline]
    pub(super) fn is_holding(&self) -> bool {
        self.hold.is_some()
    }

    pub(super) fn on_proof(&mut self, answer: &[u8]) {
        if let Some((_, is_own)) = &mut self.proof {
            *is_own = Some(answer == b"t");
        }
    }

    /// Records the status after a request.
    #[inline]
    pub(super) fn note_status(&mut self, status: TxStatus) {
        self.has_failed |= status == TxStatus::Failed;
        if status == TxStatus::Idle {
            self.has_failed = false;
            self.is_open = false;
            self.proof = None;
        }
    }

    /// True if a statement is meant to take values, or may outdate those that the session keeps.
    #[inline]
    pub(super) fn is_changed_by(&self, entry: &RouteEntry, query: &ParsedQuery) -> bool {
        let used = sequence_use(entry, query);
        used.generates
            || (used.may_advance
                && (self.is_holding() || !self.saved.is_empty())
                && may_use_any_sequence(used, entry, query))
    }

    /// Marks the texts whose values the client may be asking for: all recent texts from transaction `since` on.
    fn mark_texts(&mut self, ctx: &Ctx<'_>, asked: SequenceMark, since: u64) {
        self.asked = self.asked.max(asked);
        for (text, _) in self.recent.iter().filter(|(_, transaction)| *transaction >= since) {
            ctx.shared.segment.sequence_marks.raise(*text, asked);
        }
    }

    /// Counts a use of each text of the last transaction. Called only when the session moves on: until then, `lastval()` may
    /// follow.
    fn count_texts(&self, ctx: &mut Ctx<'_>) {
        let counts = &mut ctx.shared.sequence_uses;
        if counts.len() >= MAX_COUNTED {
            counts.clear();
        }
        for (text, _) in self.recent.iter().rev().take_while(|(_, it)| *it == self.transaction) {
            let count = counts.entry(*text).or_default();
            *count = count.saturating_add(1);
        }
    }

    fn note_text(&mut self, ctx: &mut Ctx<'_>, text: u64, generates: bool) {
        if !std::mem::replace(&mut self.is_open, true) {
            self.count_texts(ctx);
            self.transaction += 1;
        }
        if generates {
            self.generating_transaction = self.transaction;
        }
        self.recent.retain(|(it, _)| *it != text);
        if self.recent.len() == MAX_RECENT {
            self.recent.remove(0);
        }
        self.recent.push((text, self.transaction));
    }
}

impl Balanced {
    /// Returns the plan of a statement if it concerns the values on a shared connection.
    #[inline(always)]
    pub(super) fn entry_with_sequences(
        &self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Rc<RouteEntry>> {
        let is_unconcerned = |it: &Rc<RouteEntry>| it.effects.sequences == SequenceUse::default();
        if (route.is_plain && ctx.client.route_entry_of(query).is_some_and(is_unconcerned))
            || !ctx.config.shares_connections()
            || query.single().is_some_and(|it| it.kind.ends_transaction())
            || self.core.state.write_node(ctx) != Some(route.node)
        {
            return None;
        }
        let known = Some(self.facts_of(ctx, route, query))
            .filter(|it| !is_unconcerned(it) || discards(query, text))?;
        // Compute and cache the fingerprint now: `is_guarded` does not get the text.
        query.fingerprint(text);
        Some(known)
    }

    /// True if the client may ask for the values that this statement takes.
    #[inline]
    fn is_guarded(&self, ctx: &Ctx<'_>, entry: &RouteEntry, query: &ParsedQuery) -> bool {
        let is_new = |text| ctx.shared.sequence_uses.get(&text).is_none_or(|count| *count < UNASKED_USES);
        entry.effects.sequences.may_advance
            && self.sequences.is_changed_by(entry, query)
            && (self.sequences.asked != SequenceMark::Never
                || mark_of(ctx, entry, query) != SequenceMark::Never
                || query.known_fingerprint().is_none_or(|it| is_new(entry.text_key(it))))
    }

    /// Guards the statements of the session if a text among the first messages of its sync group asks for a value.
    pub(super) fn expect_sequence_read(&mut self, messages: &[u8]) {
        /// Bytes that are searched. Without a limit, each sync group of a long pipeline would search all later groups.
        const AHEAD: usize = 4096;
        let messages = messages.get(..AHEAD).unwrap_or(messages);
        let is_call = |at: usize| {
            messages[..at]
                .last_chunk::<7>()
                .is_some_and(|name| [b"lastval", b"currval"].iter().any(|it| name.eq_ignore_ascii_case(*it)))
        };
        if self.core.requests.sync_group_node().is_none() && memchr::memchr_iter(b'(', messages).any(is_call)
        {
            self.sequences.asked = self.sequences.asked.max(SequenceMark::Lastval);
        }
    }

    /// Lets the next checkout return the connection with the session's values, if that is idle. Safe to repeat.
    ///
    /// If the statement may read both saved and newer values, the newer values are saved first.
    pub(super) fn find_own_sequences(
        &mut self,
        ctx: &Ctx<'_>,
        node: NodeId,
        entry: &RouteEntry,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        let SequenceUse { reads, is_opaque, .. } = sequence_use(entry, query);
        if (reads || is_opaque || self.is_guarded(ctx, entry, query))
            && let Some(slot) = self.sequences.slot
        {
            ctx.pool.prefer(node, slot);
        }
        self.check_held_connection();
        let state = &self.core.state;
        let requests = &self.core.requests;
        // The internal query that saves the values would commit the implicit transaction of an open sync group.
        let can_query = state.still_failed_on(requests).is_none()
            && (requests.sync_group_node().is_none()
                || (state.transaction().is_some() && !requests.has_effects()));
        let needs_both = reads && can_query && !self.sequences.saved.is_empty();
        if needs_both
            && let Some(calls) = self.replaceable_calls(entry, query, text)
            && let Some(info_query) = self.sequences.info_query(calls.has_lastval)
        {
            return Err(info_query.into());
        }
        Ok(())
    }

    /// Removes the foreign values from the attached connection, if the statement requires that. Safe to repeat.
    pub(super) fn prepare_sequences(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        entry: &RouteEntry,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        let SequenceUse { reads, is_opaque, .. } = sequence_use(entry, query);
        if !(reads || is_opaque || self.is_guarded(ctx, entry, query)) {
            return Ok(());
        }
        let backend = ctx.pool.peek(slot).expect("the node of the statement is attached");
        let node = backend.node;
        let own = (self.sequences.slot == Some(slot)).then_some(ctx.client.number());
        let has_failed = self.core.state.still_failed_on(&self.core.requests).is_some();
        match backend.sequence_users {
            SequenceUsers::None => return Ok(()),
            SequenceUsers::Only(session) if Some(session) == own => return Ok(()),
            // Rule 3: this session was the last user, in its open transaction. DISCARD SEQUENCES would lose its own values,
            // too.
            SequenceUsers::Several { last }
                if own.is_some()
                    && last == own
                    && self.sequences.is_open
                    && !is_opaque
                    && !has_failed
                    && if reads {
                        self.has_own_values(query, text)?
                    } else {
                        // Values cannot be saved next to foreign ones.
                        mark_of(ctx, entry, query) == SequenceMark::Never
                    } =>
            {
                return Ok(());
            }
            _ => {}
        }
        if self.send_discard(ctx, node, Leftover::Sequences, query)? {
            ctx.pool.held(slot).sequence_users = SequenceUsers::None;
        }
        Ok(())
    }

    /// True if the open transaction has taken all values that the text asks for.
    fn has_own_values(&mut self, query: &ParsedQuery, text: &[u8]) -> Result<bool, Halt> {
        // The internal query for the locks would commit an implicit transaction. An EXECUTE does not show the arguments of
        // `currval`.
        let can_query = !self.sequences.has_failed
            && self.core.state.transaction().is_some()
            && !self.core.requests.has_effects()
            && query.single().is_some_and(|it| it.prepared_name().is_none());
        if !can_query {
            return Ok(false);
        }
        let Some(names) = currval_arguments(text) else { return Ok(false) };
        match &self.sequences.proof {
            Some((asked, Some(is_own))) if *asked == names => Ok(*is_own),
            _ => {
                self.sequences.proof = Some((names.clone(), None));
                Err(InfoQuery::OwnSequences(names).into())
            }
        }
    }

    /// Records a statement that is being sent.
    pub(super) fn note_sequences(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        entry: &RouteEntry,
        query: &ParsedQuery,
        text: &[u8],
    ) {
        let SequenceUse { may_advance, generates, reads, is_opaque, .. } = sequence_use(entry, query);
        self.check_held_connection();
        self.sequences.proof = None;
        self.sequences.has_missed_hold = false;
        if reads || is_opaque {
            self.note_question(ctx, entry, query, text);
        }
        // A statement in a batch has no connection of its own.
        let slot = self.core.servers.attached_server(node).map(|link| link.pool_slot());
        let is_changed = self.sequences.is_changed_by(entry, query);
        let is_guarded = self.is_guarded(ctx, entry, query);
        let own = ctx.client.number();
        let mut is_alone = false;
        if may_advance {
            if let Some(backend) = slot.and_then(|slot| ctx.pool.get(slot)) {
                is_alone = backend.sequence_users == SequenceUsers::None
                    || (backend.sequence_users == SequenceUsers::Only(own) && self.sequences.slot == slot);
                backend.sequence_users = if is_alone {
                    SequenceUsers::Only(own)
                } else {
                    SequenceUsers::Several { last: Some(own) }
                };
            }
            self.sequences.slot = slot;
        }
        if is_changed {
            self.sequences.note_text(ctx, entry.text_key(query.fingerprint(text)), generates);
        }
        if is_guarded && is_alone {
            let mark = mark_of(ctx, entry, query);
            if mark >= SequenceMark::Currval {
                // Other inserts may come before the `currval()`, so they must be guarded, too.
                self.sequences.asked = self.sequences.asked.max(SequenceMark::Currval);
            }
            self.hold_connection(ctx, node, entry, query, mark);
        } else if is_changed {
            self.forget_sequences();
        } else if discards(query, text) {
            self.forget_sequences();
            self.sequences.slot.take_if(|it| Some(*it) != slot);
        }
    }

    /// Marks the texts before a statement that may read values.
    fn note_question(&mut self, ctx: &Ctx<'_>, entry: &RouteEntry, query: &ParsedQuery, text: &[u8]) {
        let SequenceUse { generates, reads, is_opaque, .. } = sequence_use(entry, query);
        let calls = self.replaceable_calls(entry, query, text);
        let sequences = &mut *self.sequences;
        sequences.has_missed_hold =
            !sequences.is_holding() && calls.is_none_or(|it| generates && it.has_lastval);
        let last = sequences.generating_transaction;
        match calls {
            // Code that an INSERT runs, such as a trigger, usually reads the value of that INSERT. If it does not,
            // `note_missing_sequence_value` marks the texts after the error.
            None if !reads || (generates && is_opaque) => return,
            None if generates => sequences.mark_texts(ctx, SequenceMark::Currval, 0),
            None => {
                sequences.mark_texts(ctx, SequenceMark::Currval, 0);
                sequences.mark_texts(ctx, SequenceMark::OnConnection, last);
            }
            Some(calls) if calls.has_currval => sequences.mark_texts(ctx, SequenceMark::Currval, 0),
            Some(_) => sequences.mark_texts(ctx, SequenceMark::Lastval, last),
        }
        if let Some(hold) = &mut sequences.hold {
            hold.shorten();
        }
    }

    /// Returns the `lastval()` and `currval()` calls of a text and of the statements that it executes, if saved values can
    /// replace all.
    pub(super) fn replaceable_calls(
        &self,
        entry: &RouteEntry,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Calls> {
        let with_executed = self.core.state.executed_query(&self.core.requests, query);
        let whole = with_executed.as_deref().unwrap_or(query);
        let SequenceUse { reads, is_opaque, names_sequence, .. } = sequence_use(entry, whole);
        if !reads
            || is_opaque
            || names_sequence
            || !whole.is_parsed()
            || !whole.statements.iter().all(runs_at_once)
        {
            return None;
        }
        let mut calls = sequence_calls(text)?;
        for name in query.statements.iter().filter_map(Statement::prepared_name) {
            calls.extend(sequence_calls(self.statement_named(name)?.text())?);
        }
        (!calls.is_empty()).then(|| Calls {
            has_lastval: calls.iter().any(|it| it.argument.is_none()),
            has_currval: calls.iter().any(|it| it.argument.is_some()),
        })
    }

    /// Returns the prepared statement with this name in SQL, if any node can get a copy.
    pub(super) fn statement_named(&self, name: &str) -> Option<&Rc<Prepared>> {
        let name = self.core.state.gucs().encoding().name(name);
        self.core.state.prepared().statements().get(&name).filter(|it| it.can_be_copied(true))
    }

    /// Handles an error, if it is the 55000 of `lastval()` or `currval()`.
    pub(super) fn note_missing_sequence_value(&mut self, ctx: &Ctx<'_>, error: &ErrorFields<'_>) {
        let is_missing = matches!(error.routine, Some(b"lastval" | b"currval_oid"))
            && error.sqlstate() == sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE;
        if let Some(sequences) = self.sequences.used_mut().filter(|it| is_missing && it.has_missed_hold) {
            sequences.mark_texts(ctx, SequenceMark::OnConnection, 0);
        }
    }

    /// Handles the end of the session.
    pub(super) fn end_sequences(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(sequences) = self.sequences.used() {
            sequences.count_texts(ctx);
            self.forget_sequences();
        }
    }
}

/// Returns how a text uses sequences. A bare `SELECT lastval()` or `SELECT currval(…)` needs no model of the catalog for
/// that.
#[inline]
pub(super) fn sequence_use(entry: &RouteEntry, query: &ParsedQuery) -> SequenceUse {
    let asks = |it: &Name| matches!(&*it.name, "lastval" | "currval");
    let is_question = |it: &Statement| {
        it.kind == Kind::Select
            && it.relations.is_empty()
            && it.functions.iter().any(asks)
            && it.functions.iter().all(|it| asks(it) || &*it.name == "pg_get_serial_sequence")
    };
    if entry.effects.lacks_facts && query.single().is_some_and(is_question) {
        SequenceUse { reads: true, ..SequenceUse::default() }
    } else {
        entry.effects.sequences
    }
}

/// True if a text may change sequences other than those in the defaults of its tables.
pub(super) fn may_use_any_sequence(used: SequenceUse, entry: &RouteEntry, query: &ParsedQuery) -> bool {
    used.is_opaque
        || used.names_sequence
        || entry.effects.writes_any
        || query.statements.iter().any(Statement::changes_definitions)
}

/// False for statements that may store a call instead of running it, as a view does.
fn runs_at_once(statement: &Statement) -> bool {
    matches!(
        statement.kind,
        Kind::Select
            | Kind::Insert
            | Kind::Update
            | Kind::Delete
            | Kind::Begin(_)
            | Kind::Commit { .. }
            | Kind::Set { .. }
    )
}

#[inline]
fn mark_of(ctx: &Ctx<'_>, entry: &RouteEntry, query: &ParsedQuery) -> SequenceMark {
    query
        .known_fingerprint()
        .map_or(SequenceMark::Never, |it| ctx.shared.segment.sequence_marks.get(entry.text_key(it)))
}

fn discards(query: &ParsedQuery, text: &[u8]) -> bool {
    let names_sequences = || text.windows(9).any(|word| word.eq_ignore_ascii_case(b"sequences"));
    query
        .statements
        .iter()
        .any(|it| it.kind == Kind::DiscardAll || (it.kind == Kind::Discard && names_sequences()))
}

/// Returns the argument of each `currval` in a text; `None` unless all are constants or `pg_get_serial_sequence` of constants.
fn currval_arguments(text: &[u8]) -> Option<Vec<String>> {
    static CALL: LazyLock<Regex> = LazyLock::new(|| {
        let name = r#"\s*'[\w". ]+'\s*"#;
        Regex::new(&format!(r"(?i-u)u&|currval(?:\s*\(({name}|\s*pg_get_serial_sequence\({name},{name}\)\s*)(?:::regclass)?\))?")).expect("the pattern is valid")
    });
    CALL.captures_iter(std::str::from_utf8(text).ok()?)
        .map(|call| Some(call.get(1)?.as_str().to_owned()))
        .collect()
}
