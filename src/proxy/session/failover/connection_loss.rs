//! Handles the loss of a server connection.
//!
//! Statements on other nodes continue. Reads are replayed (`replay`), other statements get an error. A
//! transaction fails until its end (`transaction::aborted`). A session with state that cannot be restored is
//! closed.
//!
//! The SQLSTATE tells the client whether a retry is safe: 08006 (connection_failure) if nothing was committed, and
//! 08007 (transaction_resolution_unknown) if the server may have committed before the connection broke.

use super::Failover;
use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::LostConnection;
use crate::session::core::state::Aborted;
use crate::session::halt::ErrorReply;
use crate::session::transaction::{end_aborted, reject_query, reject_until_sync, roll_back_aborted};
use base::wire::sqlstate;
use sql::{Kind, ParsedQuery, StatementEffect};

impl Failover {
    /// Handles statements outside of a transaction that were running on the lost node.
    pub(crate) fn on_statements_lost(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        lost: &LostConnection,
        was_primary: bool,
    ) {
        let node = lost.node();
        let queries = lost.client_request_count();
        let message = &lost.message();

        // `queries` counts the complete requests. A sync group that still lacks its Sync comes on top of these.
        let is_open = core.requests.sync_group_node() == Some(node);
        let effects = core.requests.data_effects();
        let errored = core.requests.query_failed();
        debug_assert_eq!(
            effects.len(),
            queries + usize::from(is_open),
            "the connection and the queue disagree"
        );
        if core.requests.is_released() {
            // The client has all its responses, and its sync group continues on another connection anyway.
            core.requests.abandon(ctx.shared, Some(node), None);
            if errored {
                core.requests.begin_skipping();
            }
            return;
        }
        let last = core.requests.last_query();
        // Procedures and some DDL commit by themselves.
        let commits = effects.last() == Some(&StatementEffect::Commits)
            || last.is_some_and(|it| {
                it.statements.iter().any(|it| matches!(it.kind, Kind::Call | Kind::Do | Kind::Ddl))
            });
        // With some configurations, routing does not detect every write in a function. A SELECT on the primary then
        // counts as a possible write, unless the catalog shows that it only reads.
        let may_hide_writes = was_primary && !ctx.routes.knows_writes();
        let only_reads = |query: &ParsedQuery| {
            let plan = core.state.plan(ctx, query);
            !plan.effects.writes_any && plan.effects.writing_function.is_none()
        };
        let hides_writes = may_hide_writes && !(queries == 1 && last.is_some_and(only_reads));
        // The requests before `first` get an error each. The requests from `first` on are replayed.
        let first = core.requests.first_replayable();
        // After a conflict with recovery the node works, and keeps its share of the other reads.
        let failed_node = if core.requests.is_repeating_on_primary() { None } else { Some(node) };
        let messages = core.requests.abandon(ctx.shared, failed_node, first);
        let failed = first.unwrap_or(effects.len());
        let refusal = |is_unknown: bool| {
            if is_unknown {
                ErrorReply::Local(
                    sqlstate::TRANSACTION_RESOLUTION_UNKNOWN,
                    format!("{message}; whether the statement took effect is not known"),
                )
            } else {
                ErrorReply::Local(sqlstate::CONNECTION_FAILURE, message.to_owned())
            }
        };
        for at in 0..failed.min(queries) {
            let unknown = effects
                .get(at)
                .is_none_or(|effect| matches!(effect, StatementEffect::Writes | StatementEffect::Commits));
            // Only the oldest request can have sent its own error to the client before the loss.
            end_failed_query(ctx, core, refusal(unknown || hides_writes), errored && at == 0);
        }
        if is_open && first.is_none() {
            // Without its Sync, the sync group can have taken effect only by a COMMIT of its own.
            fail_sync_group(ctx, core, refusal(commits), errored && queries == 0);
        }
        if first.is_some() {
            if failed_node.is_some() {
                core.servers.avoid_node(ctx, node);
            }
            ctx.client.stop_streaming(node, true);
            self.replay_messages(ctx, core, lost, messages);
        }
    }
}

/// Sends the error, unless the client has received one already, and ReadyForQuery.
fn end_failed_query(ctx: &mut Ctx<'_>, core: &mut Core, refusal: ErrorReply, has_error: bool) {
    if has_error {
        ctx.send_ready_for_query(core.state.status());
    } else {
        reject_query(ctx, core, refusal);
    }
}

/// Sends the error, unless the client has received an error already, and skips the client's messages until Sync.
fn fail_sync_group(ctx: &mut Ctx<'_>, core: &mut Core, refusal: ErrorReply, has_error: bool) {
    if has_error {
        core.requests.begin_skipping();
    } else {
        reject_until_sync(ctx, core, refusal);
    }
}

/// Handles a transaction that was open on the lost node. Nothing of it is replayed.
pub(crate) fn on_transaction_lost(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    cache: &ResultCache,
    lost: &LostConnection,
) {
    let node = lost.node();
    let queries = lost.client_request_count();
    let message = &lost.message();
    let is_open = core.requests.sync_group_node() == Some(node);
    let is_busy = queries > 0 || is_open;

    let end_effect = if is_busy { transaction_end_effect(&core.requests) } else { None };
    let commits = end_effect == Some(StatementEffect::Commits);
    // After a savepoint, a conflict with recovery ends the connection instead of the statement.
    let code = lost.timeout_code().unwrap_or(if lost.code() == sqlstate::SERIALIZATION_FAILURE {
        sqlstate::SERIALIZATION_FAILURE
    } else {
        sqlstate::CONNECTION_FAILURE
    });
    let was_client_informed = core.state.failed_on().is_some();
    let errored = is_busy && core.requests.query_failed();
    if is_busy {
        core.requests.abandon(ctx.shared, Some(node), None);
    }
    let message = if commits {
        format!("{message}; whether the transaction was committed is not known")
    } else {
        message.to_owned()
    };
    // The client still believes that its transaction is open. The session keeps it as failed, so that the remaining
    // statements do not run in autocommit on another connection. An idle client gets the error with its next
    // statement.
    core.state.abort_transaction(Aborted::new(code, message.clone(), is_busy || was_client_informed));
    let code = if commits { sqlstate::TRANSACTION_RESOLUTION_UNKNOWN } else { code };
    for at in 0..queries {
        // The client has already sent COMMIT or ROLLBACK, so the last ReadyForQuery must report the status idle.
        if end_effect.is_some() && at + 1 == queries && !is_open {
            end_uncertain_transaction(ctx, core, cache, commits);
        }
        end_failed_query(ctx, core, ErrorReply::Local(code, message.clone()), errored && at == 0);
    }
    if is_open {
        if end_effect.is_some() {
            end_uncertain_transaction(ctx, core, cache, commits);
        }
        fail_sync_group(ctx, core, ErrorReply::Local(code, message), errored && queries == 0);
    }
    // The transaction may be open on other nodes, too.
    if core.requests.is_all_answered() {
        roll_back_aborted(ctx, core);
    }
}

/// Returns the effect of the running statement that ends the transaction, if there is one.
fn transaction_end_effect(requests: &Requests) -> Option<StatementEffect> {
    // The server has skipped everything after an error.
    let skipped = usize::from(requests.query_failed() && requests.commit_tags().is_empty());
    requests
        .data_effects()
        .into_iter()
        .skip(skipped)
        .max()
        .filter(|effect| *effect >= StatementEffect::RollsBack)
}

/// Ends a transaction after the loss; `commits`: it may have been committed.
fn end_uncertain_transaction(ctx: &mut Ctx<'_>, core: &mut Core, cache: &ResultCache, commits: bool) {
    if commits {
        // Other sessions must see writes that may have been committed.
        cache.announce_writes(ctx, &core.state, true);
        core.state.writes_mut().note_unknown_commit();
    }
    end_aborted(ctx, core);
}
