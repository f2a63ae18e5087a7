//! Keeps a connection with new values for `lastval()` and `currval()` until the session has saved them (see `sequences`).
//!
//! The hold ends after a short time, or as soon as a session of any worker waits for a connection. A request of its own then reads
//! the values, outside of the client's transaction. No server accepts them back, so later questions get them as constants in
//! their texts. A function cannot get them that way. After such a question, the holds of its texts last their whole time.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Balanced;
use super::sequences::{Sequences, may_use_any_sequence, sequence_use};
use crate::session::catalog::send_catalog_query;
use crate::session::client::Ctx;
use crate::session::prepared::{Prepared, REJECTED_ID};
use crate::session::worker_state::SHORTEST_TICK;
use base::types::NodeId;
use routing::catalog::saved_sequences::{SavedSequences, SequenceCandidates};
use routing::route::InfoQuery;
use routing::statement::route_cache::RouteEntry;
use sql::{Kind, ParsedQuery, Statement, sequence_calls};
use state::shm::SequenceMark;

/// Time of a hold if the question may need the connection. It covers a few round trips to a client in another region.
const LONG_HOLD: Duration = Duration::from_millis(250);

/// Tables of a hold above which all sequences are searched instead.
const MAX_TABLES: usize = 1000;

/// A connection with values that are not saved yet.
#[derive(Default)]
pub(super) struct Hold {
    candidates: SequenceCandidates,
    /// Saved values may not be enough for the question.
    is_long: bool,
    /// Saved values are known to be insufficient, so waiting sessions do not end the hold.
    is_firm: bool,
    /// Its end, once the transaction has ended.
    until: Option<Instant>,
    is_saving: bool,
    /// The question has come after the last statement that took values.
    was_asked: bool,
    /// A statement may have used sequences other than those of its tables.
    is_irregular: bool,
}

impl Hold {
    /// Records that the question has come.
    pub(super) fn shorten(&mut self) {
        self.is_long = false;
        self.is_firm = false;
        self.until = None;
        self.was_asked = true;
    }
}

impl Sequences {
    /// Returns the question for the values that are not saved yet, if there are any. `is_asking`: the client calls `lastval()` now.
    pub(super) fn info_query(&self, is_asking: bool) -> Option<InfoQuery> {
        let hold = self.hold.as_ref()?;
        // Without such a call, the INSERT may well have taken no value, and the server would log an error.
        let is_single = (is_asking || hold.was_asked)
            && !hold.is_irregular
            && hold.candidates.tables.len() == 1
            && !self.saved.has_other_users()
            && !self.has_failed_single;
        let saved = self.saved.sequences();
        Some(InfoQuery::SequenceValues(SequenceCandidates { saved, is_single, ..hold.candidates.clone() }))
    }
}

impl Balanced {
    /// Keeps the connection on which a guarded statement runs. `mark`: that of its text.
    pub(super) fn hold_connection(
        &mut self,
        ctx: &Ctx<'_>,
        node: NodeId,
        entry: &RouteEntry,
        query: &ParsedQuery,
        mark: SequenceMark,
    ) {
        // A statement in a batch has no connection of its own.
        let Some(link) = self.core.servers.attached_server(node) else { return };
        link.hold(true);
        let used = entry.effects.sequences;
        let may_open_cursor = |it: &Statement| match it.kind {
            Kind::Declare { .. } => true,
            Kind::Select | Kind::Call | Kind::Do => {
                self.core.state.transaction().is_some()
                    && (used.is_opaque || entry.effects.writing_function.is_some())
            }
            _ => false,
        };
        if query.statements.iter().any(may_open_cursor) {
            // Each FETCH may take values. Without saved ones, no question ends the hold before the transaction does.
            self.sequences.saved = SavedSequences::default();
        } else if used.is_opaque {
            // `setval` can change it, although `lastval()` stays undefined on this connection.
            self.sequences.saved.forget_last();
        }
        let hold = self.sequences.hold.get_or_insert_default();
        hold.is_long |= matches!(mark, SequenceMark::Never | SequenceMark::OnConnection);
        hold.was_asked = false;
        hold.is_irregular |= may_use_any_sequence(used, entry, query);
        let was_firm = hold.is_firm;
        hold.is_firm |= mark == SequenceMark::OnConnection;
        // Otherwise a busy session would keep the connection forever.
        if !(was_firm && ctx.pool.is_awaited(node)) {
            hold.until = None;
        }
        let SequenceCandidates { tables, has_others, .. } = &mut hold.candidates;
        tables.extend(&entry.effects.written_oids);
        tables.sort_unstable();
        tables.dedup();
        // The search is slow, and `lastval()` does not need it.
        *has_others |=
            (used.generates && (used.names_sequence || used.is_opaque) && mark != SequenceMark::Lastval)
                || tables.len() > MAX_TABLES;
        tables.truncate(MAX_TABLES);
    }

    /// Forgets all values if the connection with the newest ones is lost.
    #[inline]
    pub(super) fn check_held_connection(&mut self) {
        if self.sequences.is_holding() && !self.core.servers.links().iter().any(|link| link.is_held()) {
            self.forget_sequences();
        }
    }

    /// Forgets the saved values, which may be outdated, and ends the hold.
    #[inline]
    pub(super) fn forget_sequences(&mut self) {
        self.sequences.saved = SavedSequences::default();
        self.end_hold();
    }

    fn end_hold(&mut self) {
        if self.sequences.hold.take().is_some() {
            for link in self.core.servers.links_mut().iter_mut() {
                link.hold(false);
            }
        }
    }

    /// Saves the values if the hold must end, or else schedules the next review.
    #[inline(never)]
    pub(super) fn review_hold(&mut self, ctx: &mut Ctx<'_>) {
        self.check_held_connection();
        let core = &mut self.core;
        let Some(link) = core.servers.links().iter().find(|link| link.is_held()) else { return };
        // The end of each of these leads here again.
        if ctx.client.is_closed()
            || !core.requests.is_all_answered()
            || (core.state.transaction().is_some() && !core.state.is_aborted())
            || link.is_pinned(&core.state)
        {
            return;
        }
        let node = link.node();
        let slot = link.pool_slot();
        let now = ctx.shared.now;

        let Some(hold) = &mut self.sequences.hold else { return };
        let until = *hold.until.get_or_insert(now + if hold.is_long { LONG_HOLD } else { SHORTEST_TICK });
        let is_free = core.servers.catalog_query().is_none()
            && !core.requests.awaits_cancel()
            && ctx.pool.peek(slot).is_some_and(|backend| backend.has_all_responses());
        if !is_free || (now < until && (hold.is_firm || !ctx.pool.is_awaited(node))) {
            return ctx.shared.limit_schedule.check_at(now + SHORTEST_TICK);
        }
        hold.is_saving = true;
        if let Some(info_query) = self.sequences.info_query(false) {
            send_catalog_query(ctx, &mut core.servers, slot, info_query, false);
        }
    }

    /// Takes the answer to `InfoQuery::SequenceValues`.
    pub(super) fn on_sequence_values(
        &mut self,
        ctx: &mut Ctx<'_>,
        asked: &SequenceCandidates,
        answer: &[u8],
    ) {
        if asked.is_single && answer.is_empty() {
            self.sequences.has_failed_single = true;
            return self.review_hold(ctx);
        }
        self.check_held_connection();
        let Some(hold) = &self.sequences.hold else { return };
        self.sequences.must_release = hold.is_saving;
        match self.sequences.saved.add(answer) {
            Some(()) => self.end_hold(),
            None => self.forget_sequences(),
        }
    }

    /// True while the values are being saved. Afterwards the connection is released, so that a busy client gives way, too.
    #[inline]
    pub(super) fn is_saving_sequences(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if std::mem::take(&mut self.sequences.must_release) {
            self.update_shared_pooling(ctx);
        }
        self.sequences.hold.as_ref().is_some_and(|it| it.is_saving)
            && self.core.servers.catalog_query().is_some()
    }

    /// True if the text with the last plan of the client may get saved values.
    #[inline]
    pub(super) fn may_need_saved_sequences(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> bool {
        self.sequences.used().is_some_and(|it| !it.saved.is_empty())
            && (ctx.client.route_entry_of(query).is_none_or(|entry| sequence_use(entry, query).reads)
                || query.statements.iter().any(|it| it.prepared_name().is_some()))
    }

    /// Returns a text with saved values in the place of its questions; `None` if it runs as it is.
    #[inline]
    pub(super) fn with_saved_sequences(
        &self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Vec<u8>> {
        self.may_need_saved_sequences(ctx, query)
            .then(|| self.put_saved_sequences(ctx, (query, text), text))?
    }

    /// Returns copies with saved values of the prepared statements that a text executes. The node gets these instead.
    pub(super) fn executed_with_saved_sequences(
        &self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Vec<Rc<Prepared>> {
        if !self.may_need_saved_sequences(ctx, query) {
            return Vec::new();
        }
        let with_values = |name| {
            let prepared = self.statement_named(name)?;
            Some(Rc::new(prepared.with_text(&self.put_saved_sequences(
                ctx,
                (query, text),
                prepared.text(),
            )?)))
        };
        query.statements.iter().filter_map(Statement::prepared_name).filter_map(with_values).collect()
    }

    /// Puts the saved values into `target`, which is the text of the request or of a statement that it executes.
    fn put_saved_sequences(
        &self,
        ctx: &mut Ctx<'_>,
        (query, text): (&ParsedQuery, &[u8]),
        target: &[u8],
    ) -> Option<Vec<u8>> {
        if self.sequences.is_holding() {
            return None;
        }
        let with_executed = self.core.state.executed_query(&self.core.requests, query);
        let whole = with_executed.as_deref().unwrap_or(query);
        let entry = self.core.state.route_entry(ctx, whole);
        self.replaceable_calls(&entry, query, text)?;
        let writer = self.sequences.is_changed_by(&entry, whole).then_some(&entry.effects);
        self.sequences.saved.put_into(target, &sequence_calls(target)?, writer)
    }

    /// Lets the node parse the result of `with_saved_sequences` as its unnamed statement; returns whether there is such a text.
    pub(super) fn parse_with_saved_sequences(
        &self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        prepared: &Prepared,
    ) -> bool {
        if let Some(text) = self.with_saved_sequences(ctx, prepared.query(), prepared.text())
            && prepared.parse().is_some()
            && let Some(types) = prepared.parameter_types()
        {
            self.core.servers.send_own(ctx, node, |backend, out| {
                backend.statements.remove(b"");
                backend.put_hidden_parse(out, b"", REJECTED_ID, &text, types);
            });
            return true;
        }
        false
    }
}
