//! Removes what other sessions have left on a shared connection, right before a statement that would notice it: cached
//! plans (`DISCARD PLANS`), or the values of `lastval()` and `currval()` (`DISCARD SEQUENCES`).

use std::rc::Rc;

use crate::pool::{InternalQuery, Leftover};
use crate::session::client::{Ctx, log_internal};
use crate::session::core::Core;
use crate::session::halt::{Halt, WaitFor};
use base::types::NodeId;
use sql::{Kind, ParsedQuery, quote_ident};

impl Core {
    /// Sends DISCARD on the session's connection to `node`, ahead of the client's `query`, and hides its result from the client.
    /// Returns false, and sends nothing, if the server will not run that query anyway. The error means that the query must wait
    /// for earlier responses, after which this function is called again.
    #[cold]
    pub(crate) fn send_discard(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        leftover: Leftover,
        query: &ParsedQuery,
    ) -> Result<bool, Halt> {
        let sql = leftover.discard_sql();
        let purpose = InternalQuery::Discard(leftover);
        // True if the client's transaction has begun on this connection.
        let has_joined = match (self.servers.attached_server(node), self.state.transaction()) {
            (Some(link), Some(tx)) => link.has_transaction(tx),
            _ => false,
        };
        if has_joined && self.state.still_failed_on(&self.requests).is_some() {
            // A failed transaction rejects DISCARD, and also the query unless that first ends the failure. In that
            // case, leave the failed state, discard, and fail again, so that the query finds the state that it expects.
            let Some(recovery) = recovery_sql(query) else { return Ok(false) };
            self.drain_all(ctx)?;
            self.run_on(ctx, node, &format!("{recovery}; {sql}"), purpose);
            self.servers.fail_on(ctx, node);
        } else if self.requests.outstanding() > 0 {
            // An earlier request may still fail the transaction, which would need the branch above.
            return Err(WaitFor::Responses.into());
        } else if self.requests.sync_group_node().is_some() && !self.await_sync_group_answers(ctx, node)? {
            // One of the client's messages since its last Sync has failed, so the server will skip the query.
            return Ok(false);
        } else {
            // Without a Sync after the DISCARD, the client's statement would be the second one of its transaction, which REINDEX
            // CONCURRENTLY refuses. But a Sync must not commit what the client has bound or executed since its own last Sync.
            let requests = &self.requests;
            let may_sync = requests.sync_group_node().is_none() || requests.described_sync_group().is_some();
            let config = Rc::clone(&ctx.config);
            self.servers.send_own(ctx, node, |backend, out| {
                log_internal(&config, node, backend.pid, sql);
                // A simple query would drop the unnamed statement and portal of the client.
                backend.put_hidden_execution(out, sql.as_bytes(), None);
                if may_sync {
                    backend.put_hidden_sync(out, purpose);
                }
            });
        }
        Ok(true)
    }
}

/// Returns the SQL that takes a connection out of its failed state, so that it can run internal commands ahead of
/// `query`. The caller must then fail the transaction again.
///
/// Returns `None` unless the query begins with COMMIT, ROLLBACK or ROLLBACK TO and has further statements. Any other
/// query executes nothing in a failed transaction, and so needs no preparation.
pub(crate) fn recovery_sql(query: &ParsedQuery) -> Option<String> {
    if query.statements.len() < 2 {
        return None;
    }
    match &query.statements[0].kind {
        // AND CHAIN begins a new transaction with the same options. The savepoint confines the caller's new failure to a
        // subtransaction, so that an AND CHAIN in the client's text still finds these options.
        Kind::Commit { .. } | Kind::Rollback { .. } => {
            Some("ROLLBACK AND CHAIN; SAVEPOINT pgbalancer_prepare".to_owned())
        }
        Kind::RollbackTo(name) => Some(format!("ROLLBACK TO {}", quote_ident(name))),
        _ => None,
    }
}
