//! `lastval()` and `currval()` on shared connections: a session gets its own value or 55000, never that of another one.
//!
//! A connection keeps the last value of each sequence, whichever session has taken it. `DISCARD SEQUENCES` removes them all,
//! and wastes the cached values. So each connection records the sessions that may have used sequences (`SequenceUsers`):
//!
//! 1. A statement that may read the values, which includes unknown code, runs only where they all are the session's own and
//!    newest ones. Otherwise they are discarded first. This rule alone is safe; the others keep own values from being lost.
//! 2. If clients may ask after a statement (`catalog::habits`), it is *guarded*: foreign values are discarded before it, and
//!    it joins no batch. If they usually do, the session also keeps the connection for a moment.
//! 3. After an unguarded statement of the same transaction, the server's locks prove which values are the session's own.
//!
//! For example, PDO sends `INSERT`, `DEALLOCATE` and `SELECT lastval()` in autocommit. The insert is guarded because it is new,
//! and stays so because the question follows. An insert of another application is not guarded after its third execution.

use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use regex::Regex;

use super::Routed;
use super::plan::{Plan, recovery_sql};
use crate::catalog::effects::SequenceUse;
use crate::catalog::habits::SequenceHabit;
use crate::catalog::plans::CachedPlan;
use crate::pool::{InternalQuery, SequenceUsers};
use crate::route::Question;
use crate::session::client::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::sql::{Kind, ParsedQuery};
use crate::types::{NodeId, PoolSlot};
use crate::wire::backend::TxStatus;

/// Time for which a session keeps the connection. It covers a few round trips to a client in another region.
const HOLD: Duration = Duration::from_millis(250);

/// Statements of a transaction that learn from a question.
const MAX_HABITS: usize = 16;

const DISCARD_SQL: &str = "DISCARD SEQUENCES";

/// Where the sequence values of a session are.
#[derive(Default)]
pub(super) struct Sequences {
    /// The connection with its newest ones.
    slot: Option<PoolSlot>,
    /// Habits of the statements that have taken values, in the last transaction that has taken any.
    habits: Vec<Rc<SequenceHabit>>,
    /// True if the last transaction that has taken sequence values is still open.
    is_open: bool,
    /// The session has asked before, so all its statements are guarded.
    has_read: bool,
    /// The open transaction has had an error, so a lock may come from a `nextval` that has failed.
    has_failed: bool,
    is_holding: bool,
    /// End of the hold, once the transaction has ended.
    held_until: Option<Instant>,
    /// The sequences of the last `Question::OwnSequences`, and the answer.
    proof: Option<(Vec<String>, Option<bool>)>,
}

share_default!(Sequences);

impl Sequences {
    pub(super) fn is_holding(&self) -> bool {
        self.is_holding
    }

    pub(super) fn on_proof(&mut self, answer: &[u8]) {
        if let Some((_, is_own)) = &mut self.proof {
            *is_own = Some(answer == b"t");
        }
    }

    /// Records the status after a request.
    #[inline]
    pub(super) fn note_status(&mut self, ctx: &mut Ctx<'_>, status: TxStatus) {
        self.has_failed |= status == TxStatus::Failed;
        if status != TxStatus::Idle {
            return;
        }
        self.has_failed = false;
        self.is_open = false;
        self.proof = None;
        if self.is_holding {
            ctx.shared.limit_schedule.check_at(*self.held_until.get_or_insert(ctx.shared.now + HOLD));
        }
    }
}

impl Routed {
    /// Returns the plan of a statement if it concerns the values on a shared connection.
    #[inline(always)]
    pub(super) fn plan_with_sequences(
        &self,
        ctx: &mut Ctx<'_>,
        plan: Plan,
        query: &ParsedQuery,
    ) -> Option<Rc<CachedPlan>> {
        let is_unconcerned = |it: &Rc<CachedPlan>| it.effects.sequences == SequenceUse::default();
        if plan.is_plain && ctx.client.plan_of(query).is_some_and(is_unconcerned)
            || !ctx.config.shares_connections()
            || query.single().is_some_and(|it| it.kind.ends_transaction())
            || self.core.state.write_node(ctx) != Some(plan.node)
        {
            return None;
        }
        Some(self.facts_of(ctx, plan, query)).filter(|it| !is_unconcerned(it) || discards(query))
    }

    /// True if the client may ask for the values that this statement takes.
    #[inline]
    pub(super) fn is_guarded(&self, plan: &CachedPlan) -> bool {
        plan.effects.sequences.generates
            && (plan.sequence_habit.may_be_read() || self.sequences.used().is_some_and(|it| it.has_read))
    }

    /// Guards the statements of the session if a text among the first messages of its batch asks for a value.
    pub(super) fn expect_sequence_read(&mut self, messages: &[u8]) {
        /// Bytes that are searched. Each batch of a long pipeline is followed by all others.
        const AHEAD: usize = 4096;
        let messages = messages.get(..AHEAD).unwrap_or(messages);
        let is_call = |at: usize| {
            messages[..at]
                .last_chunk::<7>()
                .is_some_and(|name| [b"lastval", b"currval"].iter().any(|it| name.eq_ignore_ascii_case(*it)))
        };
        if self.core.requests.batch_node().is_none() && memchr::memchr_iter(b'(', messages).any(is_call) {
            self.sequences.has_read = true;
        }
    }

    /// Lets the next checkout return the connection with the session's values, if that is idle.
    pub(super) fn prefer_own_sequences(&self, ctx: &Ctx<'_>, node: NodeId, plan: &CachedPlan) {
        let SequenceUse { reads, is_opaque, .. } = plan.effects.sequences;
        if (reads || is_opaque || self.is_guarded(plan))
            && let Some(slot) = self.sequences.slot
        {
            ctx.pool.prefer(node, slot);
        }
    }

    /// Removes the foreign values from the attached connection, if the statement requires that. Safe to repeat.
    pub(super) fn prepare_sequences(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        plan: &CachedPlan,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        let SequenceUse { reads, is_opaque, .. } = plan.effects.sequences;
        let Some(backend) = ctx.pool.peek(slot).filter(|_| reads || is_opaque || self.is_guarded(plan))
        else {
            return Ok(());
        };
        let (node, own) = (backend.node, (self.sequences.slot == Some(slot)).then_some(ctx.client.number()));
        let has_failed = self.core.state.still_failed_on(&self.core.requests).is_some();
        match backend.sequence_users {
            SequenceUsers::None => return Ok(()),
            SequenceUsers::Only(session) if Some(session) == own => return Ok(()),
            SequenceUsers::Several { last }
                if own.is_some()
                    && last == own
                    && self.sequences.is_open
                    && !is_opaque
                    && !has_failed
                    && (!reads || self.has_own_values(query, text)?) =>
            {
                return Ok(());
            }
            _ => {}
        }
        if has_failed {
            // The statement runs only if its text first ends the failure.
            let Some(recovery) = recovery_sql(query) else { return Ok(()) };
            self.drain(ctx)?;
            self.core.run_on(
                ctx,
                node,
                &format!("{recovery}; {DISCARD_SQL}"),
                InternalQuery::DiscardSequences,
            );
            self.core.servers.fail_on(ctx, node);
        } else if self.core.requests.outstanding() > 0 {
            // An earlier request may fail the transaction.
            return Err(WaitFor::Responses.into());
        } else if self.core.requests.batch_node().is_none() {
            ctx.run_internal_query(slot, DISCARD_SQL, InternalQuery::DiscardSequences);
        } else if self.core.is_batch_answered(ctx, node) {
            self.core
                .servers
                .send_own(ctx, node, |backend, out| backend.put_begin(out, DISCARD_SQL.as_bytes()));
        } else {
            // After an error the server skips the statement.
            return if self.core.requests.query_failed() { Ok(()) } else { Err(WaitFor::Responses.into()) };
        }
        if let Some(backend) = ctx.pool.get(slot) {
            backend.sequence_users = SequenceUsers::None;
        }
        Ok(())
    }

    /// True if the open transaction has taken all values that the text asks for.
    fn has_own_values(&mut self, query: &ParsedQuery, text: &[u8]) -> Result<bool, Halt> {
        // The question would commit an implicit transaction, and EXECUTE does not show its arguments.
        let can_ask = !self.sequences.has_failed
            && self.core.state.transaction().is_some()
            && !self.core.requests.has_effects()
            && query.single().is_some_and(|it| it.prepared_name().is_none());
        let Some(names) = currval_arguments(text).filter(|_| can_ask) else { return Ok(false) };
        match &self.sequences.proof {
            Some((asked, Some(is_own))) if *asked == names => Ok(*is_own),
            _ => {
                self.sequences.proof = Some((names.clone(), None));
                Err(Question::OwnSequences(names).into())
            }
        }
    }

    /// Records a statement that is being sent, or that an insert batch has run.
    pub(super) fn note_sequences(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        plan: &CachedPlan,
        query: &ParsedQuery,
    ) {
        let SequenceUse { may_advance, generates, reads, .. } = plan.effects.sequences;
        let begins = generates && !self.sequences.is_open;
        if reads || begins {
            self.end_hold();
        }
        let (sequences, link) = (&mut *self.sequences, self.core.servers.attached_server(node));
        let slot = link.as_ref().map(|link| link.pool_slot());
        sequences.proof = None;
        if reads {
            sequences.has_read = true;
            sequences.habits.iter().for_each(|habit| habit.note_read());
        }
        if begins {
            sequences.habits.clear();
            sequences.is_open = true;
        }
        if generates
            && sequences.habits.len() < MAX_HABITS
            && !sequences.habits.iter().any(|it| Rc::ptr_eq(it, &plan.sequence_habit))
        {
            sequences.habits.push(Rc::clone(&plan.sequence_habit));
        }
        if generates
            && !reads
            && plan.sequence_habit.expects_read()
            && let Some(link) = link
        {
            link.hold(true);
            sequences.is_holding = true;
        }
        if may_advance {
            if let Some(backend) = slot.and_then(|slot| ctx.pool.get(slot)) {
                let own = ctx.client.number();
                let is_alone = backend.sequence_users == SequenceUsers::None
                    || backend.sequence_users == SequenceUsers::Only(own) && sequences.slot == slot;
                backend.sequence_users = if is_alone {
                    SequenceUsers::Only(own)
                } else {
                    SequenceUsers::Several { last: Some(own) }
                };
            }
            sequences.slot = slot;
        } else if discards(query) && sequences.slot != slot {
            sequences.slot = None;
        }
    }

    /// Stops keeping the connection, and counts its statements as unread.
    pub(super) fn end_hold(&mut self) {
        let Some(sequences) = self.sequences.used_mut().filter(|it| it.is_holding) else { return };
        sequences.is_holding = false;
        sequences.held_until = None;
        sequences.habits.iter().for_each(|habit| habit.note_unread());
        self.core.servers.links_mut().iter_mut().for_each(|link| link.hold(false));
    }

    /// Ends the hold if its time is over.
    pub(super) fn check_hold(&mut self, ctx: &mut Ctx<'_>) {
        match self.sequences.held_until {
            Some(end) if end > ctx.shared.now => ctx.shared.limit_schedule.check_at(end),
            Some(_) => self.end_hold(),
            None => {}
        }
    }
}

fn discards(query: &ParsedQuery) -> bool {
    query.statements.iter().any(|it| matches!(it.kind, Kind::Discard | Kind::DiscardAll))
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
