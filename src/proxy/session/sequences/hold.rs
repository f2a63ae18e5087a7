//! Keeps a connection with new sequence values attached to its session, until the session has saved these values.
//!
//! The server process remembers the last value that it has taken from each sequence, and with transaction pooling the session
//! would lose these values together with the connection. The time for which it keeps the connection is called a *hold*. A hold
//! begins with a *guarded* statement: one that takes sequence values, and after which the client may call `lastval()` or
//! `currval()`.
//!
//! A `lastval()` or `currval()` usually follows within one round trip, and then simply runs on the held connection. The hold
//! ends after a short time, or as soon as a session of any worker waits for a connection. An internal query then reads the
//! values, outside of the client's transaction, and later calls get them as constants (`rewrite`).
//!
//! That does not work for a call inside a function, whose text we cannot change. Once such a call has followed a statement,
//! the holds of that statement are *firm*: they last their whole time, even while other sessions wait.

use std::time::{Duration, Instant};

use super::Sequences;
use super::statement::SequenceStatement;
use crate::session::catalog::send_catalog_query;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Servers;
use crate::session::worker_state::SHORTEST_TICK;
use base::types::NodeId;
use routing::catalog::saved_sequences::{SavedSequences, SequenceCandidates};
use routing::catalog::table_sequences::OUTDATED;
use routing::route::InfoQuery;
use sql::{Kind, Statement};
use state::shm::SequenceMark;

/// Duration of a hold if the call may need the connection itself. It covers a few round trips to a client in another region.
/// Other holds last `SHORTEST_TICK`.
const LONG_HOLD: Duration = Duration::from_millis(250);

/// If the statements of a hold have written more tables, the internal query tries all sequences instead of those of the tables.
const MAX_TABLES: usize = 1000;

/// The state of a connection that is held because its values are not saved yet.
#[derive(Default)]
pub(super) struct Hold {
    /// The sequences that may have a new value. PostgreSQL has no function that lists them.
    candidates: SequenceCandidates,
    /// True if we do not know that saved values will be enough for the client's call, so the hold lasts `LONG_HOLD`.
    is_long: bool,
    /// True if a statement of the hold has been followed by a function that calls `lastval()` or `currval()`. We cannot pass a
    /// saved value into a function, so the session keeps its connection even while others are waiting for one.
    is_firm: bool,
    /// When the hold ends. The time starts to run only after the transaction.
    until: Option<Instant>,
    /// The hold is over, and the internal query that saves the values has been sent.
    is_saving: bool,
    /// The client has made its call since the last statement that took values.
    has_had_call: bool,
    /// A statement may have used sequences other than those in the column defaults of its tables.
    is_irregular: bool,
}

impl Hold {
    /// Called when the client runs `lastval()` or `currval()`. The connection was being held for that call, so from now on it
    /// only needs the short hold.
    pub(super) fn note_call(&mut self) {
        self.is_long = false;
        self.is_firm = false;
        self.until = None;
        self.has_had_call = true;
    }
}

impl Sequences {
    /// True while the session keeps a connection for its values. It then needs regular calls of `review_hold`.
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        self.state.used().is_some_and(|it| it.hold.is_some())
    }

    /// Begins or extends the hold of the connection to `node`, on which a guarded statement runs. `mark` tells which calls have
    /// followed the text of that statement in the past.
    pub(super) fn hold_connection(
        &mut self,
        ctx: &Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        statement: &SequenceStatement<'_>,
        mark: SequenceMark,
    ) {
        // A statement that is sent in a batch with those of other sessions has no connection of its own.
        let Some(link) = core.servers.attached_server(node) else { return };
        link.hold(true);

        // Drop the saved values that the statement may outdate in a way that saving again would not repair.
        let effects = &statement.entry.effects;
        let usage = effects.sequences;
        let may_open_cursor = |it: &Statement| match it.kind {
            Kind::Declare { .. } => true,
            Kind::Select | Kind::Call | Kind::Do => {
                core.state.transaction().is_some() && (usage.is_opaque || effects.writing_function.is_some())
            }
            _ => false,
        };
        if statement.query.statements.iter().any(may_open_cursor) {
            // Each FETCH may take values, so the hold must last until the transaction ends. If there were saved values, a
            // call would save the newer ones, too, and so end the hold early.
            self.state.saved = SavedSequences::default();
        } else if usage.is_opaque {
            // A `setval` in unknown code can change the result of `lastval()`, and yet leave it undefined on this connection.
            self.state.saved.forget_last();
        }

        // Each further statement starts the time again. But a firm hold that others wait for keeps its end, because a busy
        // session would otherwise keep the connection forever.
        let hold = self.state.hold.get_or_insert_default();
        hold.is_long |= matches!(mark, SequenceMark::Never | SequenceMark::OnConnection);
        hold.has_had_call = false;
        hold.is_irregular |= statement.may_use_any_sequence(usage);
        let was_firm = hold.is_firm;
        hold.is_firm |= mark == SequenceMark::OnConnection;
        if !(was_firm && ctx.pool.is_awaited(node)) {
            hold.until = None;
        }

        // Record which sequences the internal query must try. Trying all of them is slow, and `lastval()` does not need it.
        let SequenceCandidates { tables, has_others, .. } = &mut hold.candidates;
        tables.extend(&effects.written_oids);
        tables.sort_unstable();
        tables.dedup();
        *has_others |=
            (usage.generates && (usage.names_sequence || usage.is_opaque) && mark != SequenceMark::Lastval)
                || tables.len() > MAX_TABLES;
        tables.truncate(MAX_TABLES);
    }

    /// Sends the internal query that saves the values if the hold must end now. Otherwise schedules the next review.
    #[inline(never)]
    pub(crate) fn review_hold(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) {
        self.check_held_connection(&mut core.servers);
        let Some(link) = core.servers.links().iter().find(|link| link.is_held()) else { return };

        // A request, a transaction or a pin (server state such as a temporary table) keeps the connection anyway. The end of each
        // of them leads to another review, so they need no timer.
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

        // The hold ends when its time is up, or when another session waits. That session may be in another worker, which does
        // not tell us, so we look again at each tick.
        let Some(hold) = &mut self.state.hold else { return };
        let until = *hold.until.get_or_insert(now + if hold.is_long { LONG_HOLD } else { SHORTEST_TICK });
        let can_query = core.servers.catalog_query().is_none()
            && !core.requests.awaits_cancel()
            && ctx.pool.peek(slot).is_some_and(|backend| backend.has_all_responses());
        if !can_query || (now < until && (hold.is_firm || !ctx.pool.is_awaited(node))) {
            return ctx.shared.limit_schedule.check_at(now + SHORTEST_TICK);
        }
        hold.is_saving = true;
        if let Some(query) = self.query_for_unsaved_values(ctx, false) {
            send_catalog_query(ctx, &mut core.servers, slot, query, false);
        }
    }

    /// Returns the internal query that reads the values from the held connection, or `None` if no connection is held.
    /// `is_calling` is true if the client is calling `lastval()` right now.
    pub(super) fn query_for_unsaved_values(&self, ctx: &Ctx<'_>, is_calling: bool) -> Option<InfoQuery> {
        let hold = self.state.hold.as_ref()?;
        // There is a cheaper query for the single sequence of a single table, but it fails if that sequence has no value, and
        // the server logs the error. So we use it only if a call of the client suggests that the INSERT has taken a value.
        let is_single = (is_calling || hold.has_had_call)
            && !hold.is_irregular
            && hold.candidates.tables.len() == 1
            && !self.state.saved.has_other_users()
            && !self.state.has_failed_single;
        let known = match hold.candidates.tables[..] {
            [table] if is_single => ctx.shared.table_sequences.get(ctx.client.key().dbname(), table).cloned(),
            _ => None,
        };
        let saved = self.state.saved.sequences();
        Some(InfoQuery::SequenceValues(SequenceCandidates {
            saved,
            is_single,
            known,
            ..hold.candidates.clone()
        }))
    }

    /// Saves the values that the query of `query_for_unsaved_values` has returned, and ends the hold. If the cheaper query for a
    /// single sequence has returned no values, the hold continues until another query has run.
    pub(crate) fn on_values(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        queried: &SequenceCandidates,
        result: &[u8],
    ) {
        if queried.is_single
            && let [table] = queried.tables[..]
        {
            if result.is_empty() {
                self.state.has_failed_single = true;
                return self.review_hold(ctx, core);
            } else if result == OUTDATED.as_bytes() {
                ctx.shared.table_sequences.forget(ctx.client.key().dbname(), table);
                return self.review_hold(ctx, core);
            } else if queried.known.is_none() {
                ctx.shared.table_sequences.learn(ctx.client.key().dbname(), table, result);
            }
        }
        self.check_held_connection(&mut core.servers);
        let Some(hold) = &self.state.hold else { return };
        self.state.must_release = hold.is_saving;
        match self.state.saved.add(result) {
            Some(()) => self.end_hold(&mut core.servers),
            None => self.forget_values(&mut core.servers),
        }
    }

    /// True while the values are being saved at the end of a hold. The client's next message must wait for that.
    #[inline]
    pub(crate) fn is_saving(&self, servers: &Servers) -> bool {
        self.state.used().is_some_and(|it| it.hold.as_ref().is_some_and(|hold| hold.is_saving))
            && servers.catalog_query().is_some()
    }

    /// Returns true, once, after the values have been saved at the end of a hold. The session must then release the connection
    /// before it handles its next message. Otherwise a client that always has a message ready would never let others have it.
    #[inline]
    pub(crate) fn take_release(&mut self) -> bool {
        self.state.used_mut().is_some_and(|it| std::mem::take(&mut it.must_release))
    }

    /// Forgets all values if the held connection has been lost, because the saved ones are older than those that it had.
    #[inline]
    pub(super) fn check_held_connection(&mut self, servers: &mut Servers) {
        if self.is_holding() && !servers.links().iter().any(|link| link.is_held()) {
            self.forget_values(servers);
        }
    }

    /// Forgets the saved values, and ends the hold without saving its values.
    #[inline]
    pub(super) fn forget_values(&mut self, servers: &mut Servers) {
        self.state.saved = SavedSequences::default();
        self.end_hold(servers);
    }

    /// Ends the hold, so that the connection can return to the pool.
    fn end_hold(&mut self, servers: &mut Servers) {
        if self.state.hold.take().is_some() {
            for link in servers.links_mut().iter_mut() {
                link.hold(false);
            }
        }
    }
}
