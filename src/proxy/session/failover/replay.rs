//! Replays the requests of a lost node on another node, if that is harmless.
//!
//! A request is replayed at most once, and only if it is a read that needs no snapshot of its transaction, and the client
//! has received no row. `is_all_replayable` in `proxy/session/core/requests/replay_buffer.rs` checks that.
//!
//! Requests that were routed to a standby only read. For requests to the primary the catalog must confirm
//! that when the statement is routed again (`check_replay`).

use std::rc::Rc;

use super::Failover;
use super::read_only_error::requeue_messages;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::LostConnection;
use crate::session::halt::Halt;
use crate::session::node_choice::apply_rule;
use base::wire::sqlstate;
use routing::catalog::store::find_row;
use routing::route;
use sql::{Kind, ParsedQuery};

/// Reason for a replay.
pub(crate) struct Replay {
    /// Error for the client, if the replay turns out to be impossible.
    message: String,
    /// The first run is not known to have only read.
    may_have_committed: bool,
}

impl Failover {
    /// Puts the messages back into the client's input, so that they are routed again.
    pub(super) fn replay_messages(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        lost: &LostConnection,
        messages: Vec<u8>,
        may_have_committed: bool,
    ) {
        let node = lost.node();
        base::log!(Debug1, "replaying the requests of backend {}", node);

        let may_have_committed = may_have_committed || self.is_outcome_unknown(&core.requests);
        self.replay = Some(Box::new(Replay { message: lost.message(), may_have_committed }));
        requeue_messages(ctx, core, messages);
    }

    /// True if the messages that are being replayed may have committed a write on the lost node.
    pub(crate) fn is_outcome_unknown(&self, requests: &Requests) -> bool {
        requests.must_confirm_read() && self.replay.as_ref().is_some_and(|replay| replay.may_have_committed)
    }

    /// Checks that a replayed statement may run again.
    #[inline(never)]
    pub(crate) fn check_replay(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        self.resolve_read_only_error(ctx, core)?;

        if !core.requests.must_confirm_read() || ctx.client.is_read_only() {
            return Ok(());
        }
        // For EXECUTE, the prepared statement decides whether the request only reads.
        let prepared = match query.single().map(|statement| &statement.kind) {
            Some(Kind::Execute(name)) => core
                .state
                .prepared()
                .statements()
                .get(&core.state.gucs().encoding().name(name))
                .map(Rc::clone),
            _ => None,
        };
        let (query, text) =
            prepared.as_ref().map_or((query, text), |known| (&**known.query(), &**known.text()));
        let entry = core.state.await_route_entry(ctx, query);
        // Without facts from the catalog the statement would count as a write. The next primary can supply these facts. The check
        // may also have failed because its server has just died, and is not detached yet. So if the database has a schema cache,
        // which shows that checks can succeed, we wait for a later one.
        let must_wait = match &entry {
            Ok(entry) if !entry.effects.lacks_facts => false,
            _ if ctx.view.default_node().is_none() => true,
            Ok(_) => find_row(&ctx.shared.segment, ctx.client.key().dbname()).version != 0,
            Err(_) => false,
        };
        if must_wait {
            return Err(core.wait_for_any_node(ctx));
        }
        entry?;
        if apply_rule(ctx, core, None, (query, text), route::only_reads) {
            Ok(())
        } else {
            let message = self.replay.as_ref().map_or("", |replay| &replay.message);
            // The code becomes 08007 if `is_outcome_unknown`.
            Err(Halt::fatal(sqlstate::CONNECTION_FAILURE, message))
        }
    }

    /// Records that this many bytes of the replayed messages were consumed.
    pub(crate) fn note_replayed_bytes(&mut self, requests: &mut Requests, bytes: usize) {
        requests.note_consumed(bytes);
        if !requests.is_replaying() {
            self.replay = None;
            self.read_only_error = None;
        }
    }
}
