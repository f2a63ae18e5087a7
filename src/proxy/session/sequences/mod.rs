//! Makes `lastval()` and `currval()` work on shared connections. A session gets its own value or the error 55000, but never
//! the value of another session.
//!
//! A server process remembers the last value that it has taken from each sequence, whichever session has taken it. With
//! transaction pooling, this exchange, which is usual for PDO, could therefore return the ID of somebody else's row:
//!
//! ```text
//! INSERT INTO orders …    -- commits, so the connection may go to another session, which inserts, too
//! SELECT lastval()        -- may run on any connection of the pool
//! ```
//!
//! `DISCARD SEQUENCES` removes the remembered values, but it also wastes the values that the process has cached, so we do not
//! want to send it before every statement. Each connection records instead which sessions may have used sequences on it
//! (`SequenceUsers`), and three rules apply:
//!
//! 1. A statement that may read the values, which includes unknown code, runs only on a connection where all values are the
//!    session's own and newest ones. Otherwise they are discarded first. This rule alone is safe. The other two only keep a
//!    session from losing its own values.
//! 2. A statement is *guarded* if the client may call one of the two functions after it (`prediction`). The values of other
//!    sessions are discarded before such a statement. Afterwards the session keeps the connection for a short time, and then
//!    saves its values (`hold`). A later call gets the saved value as a constant in its text (`rewrite`).
//! 3. If a call follows an unguarded statement of the same transaction, the server's locks prove which values are the
//!    session's own: `nextval` locks its sequence until the end of the transaction.
//!
//! Unknown code is called *opaque*. The *mark* of a text records which calls clients have made after it so far. A *checkout*
//! takes a connection from the pool, and a *sync group* is the extended-protocol messages up to a Sync.
//!
//! For each [`SequenceStatement`], the session calls `before_checkout`, `after_checkout` and `on_statement_sent` of
//! [`Sequences`], in this order.

mod hold;
mod prediction;
mod rewrite;
mod statement;

use crate::pool::{Leftover, SequenceUsers};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::halt::Halt;
use crate::session::on_demand::OnDemand;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{ErrorFields, TxStatus};
use base::wire::sqlstate;
use hold::Hold;
use prediction::CallHistory;
use routing::catalog::effects::SequenceUse;
use routing::catalog::saved_sequences::SavedSequences;
use routing::route::InfoQuery;
use state::shm::SequenceMark;
use statement::{currval_arguments, has_call_ahead};

pub(super) use statement::SequenceStatement;

/// Tracks where the sequence values of a session are. Takes no memory until the session uses a sequence.
#[derive(Default)]
pub(crate) struct Sequences {
    state: OnDemand<SequenceState>,
}

#[derive(Default)]
struct SequenceState {
    /// The connection on which the session has last taken values. It may have gone to another session since.
    slot: Option<PoolSlot>,
    /// Set while the session keeps that connection, because it has values that are not in `saved` yet.
    hold: Option<Hold>,
    /// The values that the session has read from connections before it released them.
    saved: SavedSequences,
    /// The hold has just ended because the values are saved, and the connection has not been released yet.
    must_release: bool,
    /// The cheap query that saves a single sequence has failed or returned no row, so the session no longer tries it.
    has_failed_single: bool,
    history: CallHistory,
    /// The open transaction has had an error, so a lock may come from a `nextval` that has failed, and proves nothing.
    has_failed: bool,
    /// For rule 3: the sequences whose locks were last queried, and the result once it has arrived.
    proof: Option<(Vec<String>, Option<bool>)>,
}

share_default!(SequenceState);

impl Sequences {
    /// Looks ahead at the messages of a sync group that is about to begin. If one of them calls `lastval()` or `currval()`, the
    /// statements before that call must be guarded, even if no call has ever followed their texts.
    pub(crate) fn look_ahead(&mut self, requests: &Requests, messages: &[u8]) {
        if requests.sync_group_node().is_none() && has_call_ahead(messages) {
            self.state.history.expect(SequenceMark::Lastval);
        }
    }

    /// Called before the session takes a connection to `node` for the statement. Asks the pool to prefer the connection that has
    /// the session's values. Returns an internal query as a `Halt` if the values on a held connection must be saved first. The
    /// client's message is then handled again, so this function is safe to repeat.
    pub(crate) fn before_checkout(
        &mut self,
        ctx: &Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        statement: &SequenceStatement<'_>,
    ) -> Result<(), Halt> {
        // If the connection with the session's values is idle, taking it again may save a DISCARD.
        if self.needs_own_values(ctx, statement)
            && let Some(slot) = self.state.slot
        {
            ctx.pool.prefer(node, slot);
        }
        self.check_held_connection(&mut core.servers);

        // Some values may be saved while newer ones are still on the held connection, and a call could need either. So the
        // newer ones are saved first, and the call then gets constants. That is impossible in a failed transaction, and in a
        // sync group whose implicit transaction the internal query would commit.
        let Core { state, requests, .. } = &*core;
        let can_query = state.still_failed_on(requests).is_none()
            && (requests.sync_group_node().is_none()
                || (state.transaction().is_some() && !requests.has_effects()));
        let needs_both = statement.usage().reads && can_query && !self.state.saved.is_empty();
        if needs_both
            && let Some(calls) = statement.replaceable_calls(core)
            && let Some(query) = self.query_for_unsaved_values(ctx, calls.has_lastval)
        {
            return Err(query.into());
        }
        Ok(())
    }

    /// Discards the values of other sessions on the connection in `slot`, if the statement could see them or is guarded (rules 1
    /// and 2). Called after the *checkout*, in which the session gets that connection from the pool, and before the statement
    /// is sent.
    ///
    /// A `Halt` can mean that we must first wait for earlier responses, or for the lock query of rule 3. The client's message is
    /// then handled again from its start, so this function must be safe to repeat.
    pub(crate) fn after_checkout(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        slot: PoolSlot,
        statement: &SequenceStatement<'_>,
    ) -> Result<(), Halt> {
        if !self.needs_own_values(ctx, statement) {
            return Ok(());
        }
        let SequenceUse { reads, is_opaque, .. } = statement.usage();
        let backend = ctx.pool.peek(slot).expect("the node of the statement is attached");
        let node = backend.node;
        // If the session has taken values on another connection since, its own values on this one are outdated.
        let own = (self.state.slot == Some(slot)).then_some(ctx.client.number());
        let has_failed = core.state.still_failed_on(&core.requests).is_some();
        let keeps_values = match backend.sequence_users {
            SequenceUsers::None => true,
            SequenceUsers::Only(session) => Some(session) == own,
            // Rule 3: this session was the last user, in its open transaction. DISCARD SEQUENCES would remove its own values
            // together with those of the others.
            SequenceUsers::Several { last }
                if own.is_some()
                    && last == own
                    && self.state.history.is_transaction_open()
                    && !is_opaque
                    && !has_failed =>
            {
                if reads {
                    self.prove_own_values(core, statement)?
                } else {
                    // If a call is known to follow this text, its values must be saved, and that is not possible next to
                    // those of other sessions. The mark `Never` means that no such call has been seen.
                    statement.mark(ctx) == SequenceMark::Never
                }
            }
            SequenceUsers::Several { .. } => false,
        };
        // `send_discard` sends nothing, and returns false, if an earlier error keeps the server from running the statement.
        if !keeps_values && core.send_discard(ctx, node, Leftover::Sequences, statement.query)? {
            ctx.pool.held(slot).sequence_users = SequenceUsers::None;
        }
        Ok(())
    }

    /// True if the open transaction has itself taken all values that the statement reads. The first try returns the internal
    /// query for the locks as a `Halt`, and the retry finds its result.
    fn prove_own_values(&mut self, core: &Core, statement: &SequenceStatement<'_>) -> Result<bool, Halt> {
        // The internal query would commit an implicit transaction. An EXECUTE does not show the arguments of `currval`.
        let can_query = !self.state.has_failed
            && core.state.transaction().is_some()
            && !core.requests.has_effects()
            && statement.query.single().is_some_and(|it| it.prepared_name().is_none());
        if !can_query {
            return Ok(false);
        }
        let Some(names) = currval_arguments(statement.text) else { return Ok(false) };
        match &self.state.proof {
            Some((queried, Some(is_own))) if *queried == names => Ok(*is_own),
            _ => {
                self.state.proof = Some((names.clone(), None));
                Err(InfoQuery::OwnSequences(names).into())
            }
        }
    }

    /// Takes the result of the internal query that `prove_own_values` has requested.
    pub(crate) fn on_proof(&mut self, result: &[u8]) {
        if let Some((_, is_own)) = &mut self.state.proof {
            *is_own = Some(result == b"t");
        }
    }

    /// Records what a statement that is being sent to `node` does to the values, and begins a hold if it is guarded.
    pub(crate) fn on_statement_sent(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,
        statement: &SequenceStatement<'_>,
    ) {
        let usage = statement.usage();
        self.check_held_connection(&mut core.servers);

        // If the statement reads values, we learn that the texts before it need to be guarded in the future.
        let state = &mut *self.state;
        state.proof = None;
        state.history.begin_statement();
        if (usage.reads || usage.is_opaque)
            && state.history.note_read(ctx, usage, statement.replaceable_calls(core), state.hold.is_some())
            && let Some(hold) = &mut state.hold
        {
            hold.note_call();
        }

        // The connection remembers that this session has used it. A statement that is sent in a batch with those of other
        // sessions has no connection of its own.
        let slot = core.servers.attached_server(node).map(|link| link.pool_slot());
        let changes_values = self.is_changed_by(statement);
        let is_guarded = self.is_guarded(ctx, statement);
        let own = ctx.client.number();
        let mut is_only_user = false;
        if usage.may_advance {
            if let Some(backend) = slot.and_then(|slot| ctx.pool.get(slot)) {
                is_only_user = backend.sequence_users == SequenceUsers::None
                    || (backend.sequence_users == SequenceUsers::Only(own) && self.state.slot == slot);
                backend.sequence_users = if is_only_user {
                    SequenceUsers::Only(own)
                } else {
                    SequenceUsers::Several { last: Some(own) }
                };
            }
            self.state.slot = slot;
        }
        if changes_values {
            self.state.history.note_text(ctx, statement.key(), usage.generates);
        }

        // New values outdate the saved ones. So either we hold the connection in order to save the new values, too, or we
        // forget all of them, and a later call gets an error instead of an old value.
        if is_guarded && is_only_user {
            let mark = statement.mark(ctx);
            if mark >= SequenceMark::Currval {
                // Other inserts may come before the `currval()`, so they must be guarded, too.
                self.state.history.expect(SequenceMark::Currval);
            }
            self.hold_connection(ctx, core, node, statement, mark);
        } else if changes_values {
            self.forget_values(&mut core.servers);
        } else if statement.discards_values() {
            self.forget_values(&mut core.servers);
            self.state.slot.take_if(|it| Some(*it) != slot);
        }
    }

    /// Called with the transaction status at the end of each request. Records whether the transaction has had an error, after
    /// which its locks prove nothing (rule 3). When the transaction ends, forgets what was known about it.
    #[inline]
    pub(crate) fn on_request_finished(&mut self, status: TxStatus) {
        let Some(state) = self.state.used_mut() else { return };
        state.has_failed |= status == TxStatus::Failed;
        if status == TxStatus::Idle {
            state.has_failed = false;
            state.history.end_transaction();
            state.proof = None;
        }
    }

    /// Called for each error of a server. If a `lastval()` or `currval()` has found no value, the prediction of which statements
    /// must be guarded learns from that.
    pub(crate) fn on_error(&mut self, ctx: &Ctx<'_>, error: &ErrorFields<'_>) {
        let is_missing_value = matches!(error.routine, Some(b"lastval" | b"currval_oid"))
            && error.sqlstate() == sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE;
        if is_missing_value && let Some(state) = self.state.used_mut() {
            state.history.note_missing_value(ctx);
        }
    }

    /// Called at the end of the session, so that its connection is not held any longer.
    pub(crate) fn end(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) {
        if let Some(state) = self.state.used() {
            state.history.count_last_transaction(ctx);
            self.forget_values(&mut core.servers);
        }
    }

    /// True if the statement must not run next to the values of other sessions (rules 1 and 2).
    #[inline]
    fn needs_own_values(&self, ctx: &Ctx<'_>, statement: &SequenceStatement<'_>) -> bool {
        let SequenceUse { reads, is_opaque, .. } = statement.usage();
        reads || is_opaque || self.is_guarded(ctx, statement)
    }

    /// True if the statement takes values, and the client may call `lastval()` or `currval()` for them.
    #[inline]
    fn is_guarded(&self, ctx: &Ctx<'_>, statement: &SequenceStatement<'_>) -> bool {
        statement.entry.effects.sequences.may_advance
            && self.is_changed_by(statement)
            && self.state.history.predicts_call(ctx, statement)
    }

    /// True if the statement is meant to take values, or if it may outdate values that the session holds or has saved.
    #[inline]
    fn is_changed_by(&self, statement: &SequenceStatement<'_>) -> bool {
        let usage = statement.usage();
        usage.generates
            || (usage.may_advance
                && (self.is_holding() || !self.state.saved.is_empty())
                && statement.may_use_any_sequence(usage))
    }
}
