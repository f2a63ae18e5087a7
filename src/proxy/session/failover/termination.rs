//! Tells whether a server has closed a connection because it is going away, or because this session was meant to end.
//!
//! A session can survive the loss of a server, but it must not survive an end that was meant for it. Applications rely on that. For
//! example, `idle_in_transaction_session_timeout` removes a leaked transaction from an application's pool only because the
//! connection is closed.
//!
//! The server's timeouts have error codes of their own. But a fast shutdown sends the same 57P01 as `pg_terminate_backend()`. A
//! server stops accepting logins before it signals its processes, so one *test login* right after the error tells which of the two
//! it was. The client gets nothing until then. In doubt, it counts as a shutdown.
//!
//! The error can arrive late, for example behind the rows for a slow client. The server may be running again by then, so we also
//! compare its start time.

use crate::pool::{Checkout, Failure};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::{AttachedServer, LostConnection};
use base::types::{NodeId, PoolSlot};
use state::shm::QueryHold;

/// A lost connection that was not closed in order to end the session, with the session's record of it. The session still ends if
/// its client would notice the loss (`connection_loss`).
pub(crate) type SurvivedLoss = (LostConnection, AttachedServer);

/// Decides whether the loss of a connection ends the session, and holds the loss while a test login is under way.
#[derive(Default)]
pub(crate) struct TerminationCheck {
    pending: Option<Box<TestLogin>>,
}

struct TestLogin {
    lost: LostConnection,
    link: AttachedServer,
    login: PoolSlot,
}

impl TerminationCheck {
    /// True while a test login is under way. The session must handle no client messages meanwhile.
    #[inline(always)]
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Judges the loss of a connection. `is_busy` is true if it had unanswered messages of the client.
    ///
    /// Returns the loss if the session survives it. Returns `None` if the session has been ended, or if a test login has begun
    /// whose result `finish` will judge.
    pub(crate) fn begin(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        lost: LostConnection,
        link: AttachedServer,
        is_busy: bool,
    ) -> Option<SurvivedLoss> {
        // True if the transaction was open on this connection. If it has a node for its writes, a connection on which it has only
        // read, and keeps no snapshot or portal, does not count.
        let has_transaction = core.state.transaction().is_some_and(|tx| {
            link.has_transaction(tx) && (tx.write_node().is_none() || !core.is_dispensable(&link))
        });

        // A timeout of the server ends the session, as it would on a direct connection. The exception is a server that has counted
        // the time as idle while the session was working on another node.
        let is_elsewhere = !is_busy && !core.requests.is_all_answered() && lost.was_idle_in_transaction();
        if lost.timeout_code().is_some() && (is_busy || has_transaction) && !is_elsewhere {
            lost.end_session(ctx);
            return None;
        }

        // An administrator can have meant this session only if the server process was working for it. A pinned session needs no
        // test: it had state on this connection that cannot be restored, such as temporary tables, so it ends in either case.
        let is_own = is_busy || has_transaction || (link.was_primary() && !ctx.config.shares_connections());
        if lost.is_terminated_by_admin()
            && is_own
            && link.pin(&core.state).is_none()
            && is_undisturbed(ctx, &link)
            && let Checkout::Opening(login) = ctx.open_connection(lost.node())
        {
            self.pending = Some(Box::new(TestLogin { lost, link, login }));
            return None;
        }
        Some((lost, link))
    }

    /// Called when a login of the session to `node` has ended. If it was the test login, returns whether the server is running.
    /// A server that refuses this user, or that has too many connections, is running, too.
    pub(crate) fn judge_login(&self, node: NodeId, failure: Option<&Failure>) -> Option<bool> {
        self.pending.as_ref().filter(|it| it.lost.node() == node)?;
        Some(failure.is_none_or(|it| it.is_refusal() || it.exceeded_limit().is_some()))
    }

    /// True if the cluster has begun to change during the test. The caller then need not wait for the result of the login.
    pub(crate) fn is_obsolete(&self, ctx: &Ctx<'_>) -> bool {
        self.pending.as_ref().is_some_and(|it| !is_undisturbed(ctx, &it.link))
    }

    /// Ends the test, if there is one. `is_running` is true if the server has proved that it is not shutting down.
    ///
    /// If the same server is still running, the 57P01 was meant for this session, and ends it. Otherwise the loss is returned,
    /// unless the session has ended for another reason.
    pub(crate) fn finish(&mut self, ctx: &mut Ctx<'_>, is_running: bool) -> Option<SurvivedLoss> {
        let TestLogin { lost, link, login } = *self.pending.take()?;
        let has_restarted = lost.has_server_restarted(ctx.pool);
        // If the login has failed, the pool may have given its slot to another connection.
        if ctx
            .pool
            .peek(login)
            .is_some_and(|it| it.session() == Some(ctx.client.slot()) && it.node == lost.node())
        {
            ctx.pool.close_connection(ctx.wire, login);
        }
        if is_running && !has_restarted && is_undisturbed(ctx, &link) {
            lost.end_session(ctx);
            return None;
        }
        (!ctx.client.is_closed()).then_some((lost, link))
    }
}

/// True if the node is healthy and has kept its role, and no failover or switchover is under way. These two terminate the
/// connections of a server that keeps running, and the sessions must survive that.
fn is_undisturbed(ctx: &Ctx<'_>, link: &AttachedServer) -> bool {
    let view = &ctx.view;
    view.is_usable(link.node())
        && !view.is_suspect(link.node())
        && !matches!(view.hold, QueryHold::Writes | QueryHold::Transactions)
        && !link.has_lost_primary_role(view)
}
