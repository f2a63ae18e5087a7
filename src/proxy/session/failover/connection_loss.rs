//! Handles the loss of a server connection, by one rule: **a session survives only if its client notices nothing.**
//!
//! That is so if nothing of the session was on the connection, or if all that was running there can run again (`replay`).
//! In every other case, the client gets a FATAL error, and its connection is closed. An ordinary error is not enough, because many
//! clients learn of a loss only from a closed connection. For example, psql continues after an error by default:
//!
//! ```text
//! BEGIN; INSERT INTO archive SELECT * FROM live; COMMIT; TRUNCATE live;
//! ```
//!
//! If the transaction were lost and the session went on, this script would empty a table that it has not copied. An import that
//! sets a savepoint for each row would likewise take the error for the failure of one row.
//!
//! The SQLSTATE tells the client whether a retry is safe: 08006 (connection_failure) if nothing was committed, and
//! 08007 (transaction_resolution_unknown) if the server may have committed before the connection broke.

use super::Failover;
use super::recovery_conflict::can_repeat;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::{AttachedServer, LostConnection};
use crate::session::core::state::Aborted;
use crate::session::halt::ErrorReply;
use crate::session::prepared::StatementCopies;
use base::wire::error_origin::ErrorCode;
use base::wire::sqlstate;
use sql::{Kind, ParsedQuery, StatementEffect};
use state::shm::PinCause;

impl Failover {
    /// Replays what was running on a lost connection, which `link` has described. Returns false if the session cannot continue
    /// without that connection, and has been ended.
    pub(crate) fn continue_without(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        copies: &mut StatementCopies,
        mut lost: LostConnection,
        link: &AttachedServer,
    ) -> bool {
        // State such as temporary tables cannot be restored, and the client must not continue as if it still had that state.
        let node = lost.node();
        let has_statement = || {
            core.state.prepared().uncopyable_statements().any(|(name, only)| only == node && !name.is_empty())
        };
        if let Some(cause) =
            link.pin(&core.state).or_else(|| has_statement().then_some(PinCause::PreparedStatement))
        {
            let message = format!("{}; the session has lost {}", lost.message(), describe(cause));
            ctx.fatal(lost.session_end_code(), &message);
            return false;
        }
        self.forget_read_only_error(&mut core.requests, node);
        core.state.forget_code_on(node);

        // A transaction is usually lost with any of its connections. There are two exceptions, both for a node on which it has
        // only read: its running read can be repeated elsewhere, or nothing runs and it no longer needs the node.
        let is_busy = lost.client_request_count() > 0 || core.requests.sync_group_node() == Some(node);
        let can_leave = if is_busy {
            link.in_transaction() && lost.is_server_down() && can_repeat(core, link)
        } else {
            core.is_dispensable(link)
        };
        let has_transaction =
            link.in_transaction() || core.state.transaction().is_some_and(|tx| tx.depends_on(node));
        let loses_transaction = has_transaction && !can_leave;
        copies.forget_lost_objects(&mut core.state, node, lost.take_outstanding());

        if loses_transaction && !is_busy && !core.requests.is_all_answered() {
            // Another node is answering the client, and that may be a COMMIT which succeeds. So the session ends only if the
            // client goes on with this transaction.
            core.state.abort_transaction(Aborted::lost(failure_code(&lost), lost.message()));
        } else if loses_transaction {
            end_session(ctx, core, &lost, may_have_committed_transaction(&core.requests));
        } else if is_busy {
            self.replay_or_end(ctx, core, &lost, link.was_primary());
        }
        if ctx.client.is_closed() {
            return false;
        }

        let write_node = core.state.write_node(ctx);
        if can_leave && let Some(tx) = core.state.transaction_mut() {
            tx.leave_read_node(node, write_node);
        }
        true
    }

    /// Handles the requests that were running on the lost node, if they have lost no transaction with it.
    fn replay_or_end(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        lost: &LostConnection,
        was_primary: bool,
    ) {
        let node = lost.node();
        let may_have_committed = may_have_committed_statements(ctx, core, was_primary);
        if core.requests.is_released() && !core.requests.query_failed() {
            // The client has all its responses, and its sync group continues on another connection anyway.
            core.requests.abandon(ctx.shared, Some(node), false);
        } else if core.requests.is_all_replayable() {
            // After a conflict with recovery the node works, and keeps its share of the other reads.
            let failed_node = (!core.requests.is_repeating_on_primary()).then_some(node);
            let messages = core.requests.abandon(ctx.shared, failed_node, true);
            if failed_node.is_some() {
                core.servers.avoid_node(ctx, node);
            }
            ctx.client.restart_streaming(node);
            self.replay_messages(ctx, core, lost, messages, may_have_committed && !ctx.client.is_read_only());
        } else {
            end_session(ctx, core, lost, may_have_committed);
        }
    }
}

/// Ends a session that has lost its transaction or its running requests.
fn end_session(ctx: &mut Ctx<'_>, core: &mut Core, lost: &LostConnection, may_have_committed: bool) {
    core.requests.abandon(ctx.shared, Some(lost.node()), false);
    ctx.end_with_error(&if may_have_committed {
        let message = format!("{}; whether the request was committed is not known", lost.message());
        ErrorReply::fatal(sqlstate::TRANSACTION_RESOLUTION_UNKNOWN, message)
    } else {
        ErrorReply::fatal(failure_code(lost), lost.message())
    });
}

/// Returns the SQLSTATE for a loss that has committed nothing. The server's own code is kept if it tells the client more: a time
/// limit, or a conflict with recovery, after which applications repeat the transaction.
fn failure_code(lost: &LostConnection) -> ErrorCode<'static> {
    lost.timeout_code().unwrap_or(if lost.code() == sqlstate::SERIALIZATION_FAILURE {
        sqlstate::SERIALIZATION_FAILURE.into()
    } else {
        sqlstate::CONNECTION_FAILURE.into()
    })
}

/// True if the unanswered requests of a transaction may have committed it, or a write behind its ROLLBACK.
fn may_have_committed_transaction(requests: &Requests) -> bool {
    // The server has skipped everything after an error.
    let skipped = usize::from(requests.query_failed() && requests.commit_tags().is_empty());
    requests.outcomes().skip(skipped).fold(StatementEffect::Nothing, StatementEffect::and_then)
        == StatementEffect::Commits
}

/// True if unanswered requests outside of a transaction may have committed a write.
fn may_have_committed_statements(ctx: &mut Ctx<'_>, core: &Core, was_primary: bool) -> bool {
    let requests = &core.requests;
    let last = requests.last_query();
    // The first `complete` requests have their Query or Sync, and so commit what they write. A sync group that still lacks its
    // Sync can have committed only by a statement of its own: COMMIT, a procedure, or some DDL.
    let complete = requests.outstanding();
    let has_write = requests.outcomes().take(complete).any(|it| it == StatementEffect::Writes);
    let commits_itself = |query: &ParsedQuery| {
        query.statements.iter().any(|it| matches!(it.kind, Kind::Call | Kind::Do | Kind::Ddl))
    };
    if requests.outcomes().any(|it| it == StatementEffect::Commits) || last.is_some_and(commits_itself) {
        return true;
    }

    // Routing counts each volatile function as a write, even `random()`, and with some configurations it does not detect every
    // write in a function. So if only one text was running, the catalog decides.
    let may_hide_writes = was_primary && !ctx.routes.knows_writes() && complete > 0;
    let only_reads = |query: &ParsedQuery| {
        query.effect <= StatementEffect::Reads
            && requests.statement_count() == query.statements.len()
            && core.state.route_entry(ctx, query).effects.only_computes()
    };
    (has_write || may_hide_writes) && !last.is_some_and(only_reads)
}

fn describe(cause: PinCause) -> &'static str {
    match cause {
        PinCause::TemporaryObject => "its temporary tables",
        PinCause::AdvisoryLock => "its advisory locks",
        PinCause::Listen => "its LISTEN channels",
        PinCause::Cursor => "its cursors WITH HOLD",
        PinCause::Setting => "settings that only the server knows",
        _ => "state that only the server knows",
    }
}
