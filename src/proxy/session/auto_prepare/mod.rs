//! Automatic preparation (`auto_prepare`): frequent reads run as prepared statements, so that the server does not plan them
//! again for each execution.
//!
//! ```text
//! client   Query   SELECT name FROM t WHERE id = 7 LIMIT 21
//! server   Parse   SELECT name FROM t WHERE id = $1 LIMIT 21      only the first time on this connection
//!          Bind    7
//!          Describe, Execute, Sync
//! ```
//!
//! The text with parameters is the *prepared form* of the read, and the client's own text is the *original*. If the client uses
//! the unnamed statement of the extended protocol, its text stays as it is, and only gets a name. `sql::replaceable_literals`
//! tells which literals may become parameters, and `routing::statement::preparation` measures whether preparation saves time.
//!
//! The client must not be able to tell the difference. So it gets nothing until the whole result of the prepared form has arrived.
//! After an error, a notice or a changed setting, that result is dropped, and the server gets the original. The same happens if
//! another plan might have returned other rows (`routing::catalog::row_choice`). Running a read twice is harmless, because only
//! reads without side effects are prepared. We call this a *speculative execution*.
//!
//! | File | Content |
//! |---|---|
//! | `eligibility.rs` | whether a read is prepared, and the reason if it is not |
//! | `substitute.rs` | the Parse and Bind messages of the prepared form |
//! | `held.rs` | the answers that are held back until they are complete |
//! | `speculation/` | one speculative execution, from its savepoint to its result |
//! | `pipeline.rs` | several reads of a pipeline in one speculative execution |
//!
//! A session builds a [`Speculation`], and sends it with [`AutoPrepare::send`]. It then passes the server's replies to
//! [`AutoPrepare::hold_message`], until that returns [`Progress::Finished`]. A read that is sent together with those of other
//! sessions, in a *read batch*, uses the same messages, but the batch takes the place of the speculative execution
//! (`proxy/session/batching`).

mod eligibility;
mod held;
mod pipeline;
mod speculation;
mod substitute;

use crate::pool::OutstandingRequest;
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use base::wire::frame::Header;

pub(super) use eligibility::{
    explain_not_prepared, may_be_prepared, route_if_forced, unprepared_reason_of_request,
    unprepared_reason_of_text, wants_kept_description,
};
pub(super) use held::{Form, Held, HeldAnswers, HeldRead, MAX_HELD};
pub(super) use pipeline::{Pipeline, can_undo_in_sync_group, is_pipeline};
pub(super) use speculation::{Finished, Progress, Speculation};
pub(super) use substitute::{Destination, Read, Substitute};

/// A session's state of automatic preparation: the speculative execution that its server is running, if there is one.
///
/// There is at most one. If it fails, its original must run before any later message, so the session sends nothing else meanwhile.
#[derive(Default)]
pub(crate) struct AutoPrepare {
    running: Option<Box<Speculation>>,
}

impl AutoPrepare {
    #[inline(always)]
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the node that is running the speculative execution.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.running.as_ref().map(|it| it.node())
    }

    /// Returns the bytes of the client's messages and of the held answers.
    pub(crate) fn memory(&self) -> usize {
        self.running.as_ref().map_or(0, |it| it.memory())
    }

    /// Sends a speculative execution in the place of the client's messages `original`.
    ///
    /// `end` is the entry that the connection's queue of expected replies gets for the last of those messages, if that is a Query
    /// or a Sync. It is `None` if the client's Sync is still to come.
    #[inline(always)]
    pub(crate) fn send(
        &mut self,
        ctx: &mut Ctx<'_>,
        mut speculation: Box<Speculation>,
        original: &[u8],
        end: Option<OutstandingRequest>,
    ) {
        speculation.send(ctx, original, end);
        self.running = Some(speculation);
    }

    /// Holds back a message that the server has sent in reply to the speculative execution, and returns what the session must do
    /// next.
    #[inline(always)]
    pub(crate) fn hold_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        header: Header,
        message: &[u8],
    ) -> Progress {
        let speculation =
            self.running.as_deref_mut().expect("only a speculative execution holds replies back");
        let next = speculation.hold_message(ctx, core, header, message);
        Progress::after(next, &mut self.running)
    }

    /// Called when a cancel request for the session is about to be sent, no matter who has asked for it. Unless the request is our
    /// own (`cancel_if_slow`), the client's statement must then not start again as the original.
    pub(crate) fn on_cancel_begun(&mut self) {
        if let Some(speculation) = &mut self.running {
            speculation.on_cancel_begun();
        }
    }

    /// Called when a cancel request has ended. Returns `None` unless the speculative execution has been waiting for that. It waits
    /// after it has cancelled a slow prepared form, because that request could otherwise hit the next command.
    pub(crate) fn on_cancel_done(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) -> Option<Progress> {
        let next = self.running.as_mut()?.on_cancel_done(ctx, core)?;
        Some(Progress::after(next, &mut self.running))
    }

    /// Called by the session's timer. Cancels a prepared form that takes too long, so that the original can run instead.
    pub(crate) fn cancel_if_slow(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) {
        if let Some(speculation) = &mut self.running {
            speculation.cancel_if_slow(ctx, core);
        }
    }

    /// Forgets a speculative execution whose connection is lost. The replay buffer, from which a request can be repeated on another
    /// node, has the client's own messages, so the session handles the loss as it does for any other request.
    pub(crate) fn on_connection_lost(&mut self, node: NodeId) {
        self.running.take_if(|it| it.node() == node);
    }
}
