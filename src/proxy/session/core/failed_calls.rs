//! Counts failures that happen outside of an execution, such as a rejected message or a failed Parse, in the statistics of their
//! statement. A running statement counts its own failure (`requests/timing.rs`).

use std::rc::Rc;

use super::Core;
use crate::pool::OutstandingRequest;
use crate::session::client::Ctx;
use base::types::PoolSlot;
use base::wire::{frame, frontend};

impl Core {
    /// Called when pgbalancer itself rejects the message at the start of `input`. Counts a failed call for its statement, if we know
    /// that without parsing the text.
    pub(crate) fn count_rejected(&self, ctx: &mut Ctx<'_>, input: &[u8]) {
        let Some((header, message)) = frame::messages(input).next() else {
            return ctx.count_failed_call(None);
        };
        let body = frame::body(message);
        let mut parsed = |text| Some((ctx.shared.parsed_queries.find(text)?, text));
        let statement = match header.kind {
            frontend::QUERY => frontend::query(body).ok().and_then(parsed),
            frontend::PARSE => frontend::parse(body).ok().and_then(|parse| parsed(parse.text)),
            frontend::BIND => frontend::bind_head(body)
                .ok()
                .flatten()
                .and_then(|head| self.state.prepared().statements().get(head.statement))
                .map(|prepared| (Rc::clone(prepared.query()), &**prepared.text())),
            _ => None,
        };
        ctx.count_failed_call(statement.as_ref().map(|(query, text)| (&**query, *text)));
    }

    /// Called for an error of the server on the connection in `slot`. Many drivers send Parse in a request of its own, so a syntax
    /// error would otherwise not appear in the statistics.
    pub(crate) fn count_failed_message(&self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        if self.requests.has_running_statement() {
            return;
        }
        let prepared = match ctx.pool.peek(slot).and_then(|backend| backend.outstanding.front()) {
            // The last call was rejected, or its commit has failed.
            Some(OutstandingRequest::Rejection(_) | OutstandingRequest::Sync { .. }) => return,
            Some(OutstandingRequest::Parse { name, id, .. }) => {
                self.state.prepared().statements().get(name).filter(|prepared| prepared.id() == *id)
            }
            _ => None,
        };
        ctx.count_failed_call(prepared.map(|prepared| (&**prepared.query(), &**prepared.text())));
    }
}
