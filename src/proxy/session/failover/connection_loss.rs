//! Handles the loss of a server connection.
//!
//! Statements on other nodes continue. Reads are replayed (`replay`), other statements get an error. A
//! transaction fails until its end (`transaction::aborted`). A session with state that cannot be restored is
//! closed, and so is a session whose lost transaction has used savepoints.
//!
//! The SQLSTATE tells the client whether a retry is safe: 08006 (connection_failure) if nothing was committed, and
//! 08007 (transaction_resolution_unknown) if the server may have committed before the connection broke.

use super::Failover;
use super::lost_state::lost_state;
use super::recovery_conflict::can_repeat;
use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::{AttachedServer, LostConnection};
use crate::session::core::state::Aborted;
use crate::session::halt::ErrorReply;
use crate::session::prepared::StatementCopies;
use crate::session::transaction::{
    end_aborted, may_be_savepoint_command, reject_query, reject_until_sync, roll_back_aborted,
    savepoint_loss_error, start_transaction,
};
use base::wire::sqlstate;
use sql::{Kind, ParsedQuery, StatementEffect};

impl Failover {
    /// Answers or replays what was running on a lost connection, which `link` has described. Returns false if the session
    /// cannot continue without that connection, and has been ended.
    pub(crate) fn continue_without(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        copies: &mut StatementCopies,
        cache: &ResultCache,
        mut lost: LostConnection,
        link: &AttachedServer,
    ) -> bool {
        // State such as temporary tables cannot be restored, and the client must not continue as if it still had that state.
        let node = lost.node();
        let is_dispensable = core.is_dispensable(link);
        if let Some(what) = lost_state(core, link) {
            ctx.fatal(lost.session_end_code(), &format!("{}; the session has lost {what}", lost.message()));
            return false;
        }
        self.forget_read_only_error(&mut core.requests, node);
        core.state.forget_code_on(node);

        // A transaction is usually lost with any of its connections. There are two exceptions, both for a node on which it has
        // only read: its running read can be repeated elsewhere, or nothing runs and it no longer needs the node. A transaction
        // that is aborted already cannot be lost again.
        let is_busy = lost.client_request_count() > 0 || core.requests.sync_group_node() == Some(node);
        let is_repeated = is_busy
            && link.in_transaction()
            && lost.is_server_down()
            && can_repeat(core, link, lost.status());
        copies.forget_lost_objects(&mut core.state, node, lost.take_outstanding());
        let depends_on_node = core.state.transaction().is_some_and(|tx| tx.depends_on(node));
        let is_affected = is_busy || !(core.state.is_aborted() || is_dispensable);
        if is_affected
            && !is_repeated
            && (depends_on_node || (link.in_transaction() && core.state.failed_on().is_none()))
        {
            on_transaction_lost(ctx, core, cache, &lost);
        } else if is_busy {
            self.on_statements_lost(ctx, core, &lost, link.was_primary());
        }
        if ctx.client.is_closed() {
            return false;
        }

        // In those two cases the transaction keeps no snapshot on the node, so it continues without an error.
        if is_repeated || (is_dispensable && !is_busy) {
            let write_node = core.state.write_node(ctx);
            if let Some(tx) = core.state.transaction_mut() {
                tx.leave_read_node(node, write_node);
            }
        }
        ctx.client.stop_streaming(node, false);
        true
    }

    /// Handles statements outside of a transaction that were running on the lost node.
    fn on_statements_lost(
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
            let entry = core.state.route_entry(ctx, query);
            !entry.effects.writes_any && entry.effects.writing_function.is_none()
        };
        let hides_writes = may_hide_writes && !(queries == 1 && last.is_some_and(only_reads));
        // The requests before `first` get an error each. The requests from `first` on are replayed.
        let first = core.requests.first_replayable();
        // After a conflict with recovery the node works, and keeps its share of the other reads.
        let failed_node = if core.requests.is_repeating_on_primary() { None } else { Some(node) };
        // Drivers send BEGIN together with the first statement. That transaction is lost like any other, and the
        // statements that follow must not run in autocommit. But a client whose BEGIN alone fails knows that it has
        // no transaction.
        let is_lone_begin =
            last.and_then(ParsedQuery::single).is_some_and(|it| matches!(it.kind, Kind::Begin(_)))
                && core.requests.completed_statements() == 0;
        let has_begun = first.is_none()
            && core.state.transaction().is_none()
            && is_open_after(&core.requests) == Some(true)
            && !is_lone_begin;
        if has_begun && uses_savepoints(core) {
            let may_have_committed = effects.len() > 1 || effects.contains(&StatementEffect::Commits);
            return end_session(ctx, sqlstate::CONNECTION_FAILURE, message, may_have_committed);
        }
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
            if has_begun && at + 1 == queries && !is_open {
                begin_lost_transaction(ctx, core, message);
            }
            // Only the oldest request can have sent its own error to the client before the loss.
            end_failed_query(ctx, core, refusal(unknown || hides_writes), errored && at == 0);
        }
        if is_open && first.is_none() {
            if has_begun {
                begin_lost_transaction(ctx, core, message);
            }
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

/// Records a transaction that was lost together with the request that began it.
fn begin_lost_transaction(ctx: &Ctx<'_>, core: &mut Core, message: &str) {
    start_transaction(core, ctx.shared.now, None, None);
    core.state.abort_transaction(Aborted::lost(sqlstate::CONNECTION_FAILURE, message.to_owned(), true));
}

/// True if the client has set a savepoint in its transaction, or waits for the result of a savepoint command.
///
/// A savepoint command does not count if the client already knows that it has failed, or that the server has skipped it after an
/// error. The client then has no savepoint, whether or not ReadyForQuery arrived before the connection broke.
fn uses_savepoints(core: &Core) -> bool {
    core.state.transaction().is_some_and(|tx| tx.has_used_savepoints())
        || core.requests.unskipped_statements().any(may_be_savepoint_command)
}

/// Ends a session that has lost a transaction with savepoints; `transaction::aborted` gives the reason.
fn end_session(ctx: &mut Ctx<'_>, code: &'static str, message: &str, may_have_committed: bool) {
    let (code, message) = if may_have_committed {
        savepoint_loss_error(sqlstate::TRANSACTION_RESOLUTION_UNKNOWN, &unknown_commit(message))
    } else {
        savepoint_loss_error(code, message)
    };
    ctx.fatal(code, &message);
}

fn unknown_commit(message: &str) -> String {
    format!("{message}; whether the transaction was committed is not known")
}

/// Returns whether the client expects an open transaction after its unanswered requests. `None`: they neither begin
/// nor end one, as far as their text could be parsed.
fn is_open_after(requests: &Requests) -> Option<bool> {
    let is_open = |statement: &sql::Statement| match statement.run_statement().kind {
        Kind::Begin(_) => Some(true),
        // In PostgreSQL, a COMMIT AND CHAIN that fails begins no transaction.
        Kind::Commit { chain } => Some(chain && requests.commit_tags().contains(&true)),
        Kind::Rollback { chain } => Some(chain),
        Kind::PrepareTransaction => Some(false),
        _ => None,
    };
    requests.unskipped_statements().filter_map(is_open).last()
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
fn on_transaction_lost(ctx: &mut Ctx<'_>, core: &mut Core, cache: &ResultCache, lost: &LostConnection) {
    let node = lost.node();
    let queries = lost.client_request_count();
    let message = &lost.message();
    let is_open = core.requests.sync_group_node() == Some(node);
    let is_busy = queries > 0 || is_open;

    let commits = is_busy && may_commit(&core.requests);
    // After AND CHAIN or another BEGIN, the client's next statements belong to a transaction again.
    let ends = is_busy && is_open_after(&core.requests) == Some(false);
    // After a savepoint, a conflict with recovery ends the connection instead of the statement.
    let code = lost.timeout_code().unwrap_or(if lost.code() == sqlstate::SERIALIZATION_FAILURE {
        sqlstate::SERIALIZATION_FAILURE
    } else {
        sqlstate::CONNECTION_FAILURE
    });
    // If another node is answering the client, that may be a COMMIT which succeeds. The next message decides then.
    if uses_savepoints(core) && (is_busy || core.requests.is_all_answered()) {
        return end_session(ctx, code, message, commits);
    }
    let was_client_informed = core.state.failed_on().is_some();
    let errored = is_busy && core.requests.query_failed();
    if is_busy {
        core.requests.abandon(ctx.shared, Some(node), None);
    }
    if commits {
        // Other sessions must see writes that may have been committed.
        cache.announce_writes(ctx, &core.state, true);
        core.state.writes_mut().note_unknown_commit();
    }
    // The client still believes that its transaction is open. The session keeps it as failed, so that the remaining
    // statements do not run in autocommit on another connection. An idle client gets the error with its next
    // statement.
    core.state.abort_transaction(Aborted::lost(code, message.clone(), is_busy || was_client_informed));
    let message = if commits { unknown_commit(message) } else { message.to_owned() };
    let code = if commits { sqlstate::TRANSACTION_RESOLUTION_UNKNOWN } else { code };
    for at in 0..queries {
        // The client has already sent COMMIT or ROLLBACK, so the last ReadyForQuery must report the status idle.
        if ends && at + 1 == queries && !is_open {
            end_aborted(ctx, core);
        }
        end_failed_query(ctx, core, ErrorReply::Local(code, message.clone()), errored && at == 0);
    }
    if is_open {
        if ends {
            end_aborted(ctx, core);
        }
        fail_sync_group(ctx, core, ErrorReply::Local(code, message), errored && queries == 0);
    }
    // The transaction may be open on other nodes, too.
    if core.requests.is_all_answered() {
        roll_back_aborted(ctx, core);
    }
}

/// True if the server may have committed the transaction before its connection was lost.
fn may_commit(requests: &Requests) -> bool {
    // The server has skipped everything after an error.
    let skipped = usize::from(requests.query_failed() && requests.commit_tags().is_empty());
    requests.data_effects().into_iter().skip(skipped).any(|effect| effect == StatementEffect::Commits)
}
