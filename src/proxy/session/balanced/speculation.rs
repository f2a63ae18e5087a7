//! Connects automatic preparation (`proxy/session/auto_prepare`) with the requests of a session.
//!
//! In a *speculative execution*, the server runs a prepared statement in the place of the client's read, to save the planning.
//! Its answer is held back until it is complete, so that the client's original messages can still be sent if anything goes wrong.
//! The session records the client's request exactly as if it had forwarded it, and later reads a response that looks as if the
//! server had sent it for that request. So the rest of the session needs no special cases.

use std::rc::Rc;

use super::Balanced;
use crate::pool::{OutstandingRequest, Reply};
use crate::session::auto_prepare::{Finished, Pipeline, Progress, Speculation};
use crate::session::client::Ctx;
use crate::session::decode::{Decoded, Protocol};
use crate::session::handler::Handler;
use crate::session::node_choice::ResolvedRoute;
use base::wire::frame;
use routing::route::WriteKind;
use state::shm::Unprepared;

impl Balanced {
    /// Sends a prepared statement in the place of a request. Returns how many bytes of the client's input this has consumed,
    /// which can be several reads of a pipeline.
    ///
    /// The error is the reason why the request cannot be prepared after all. Nothing has been sent in that case.
    #[inline(never)]
    pub(super) fn begin_speculation(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        route: ResolvedRoute,
    ) -> Result<usize, Unprepared> {
        let entry = Rc::clone(ctx.client.route_entry_of(&request.query).ok_or(Unprepared::Statement)?);
        let mut speculation = Speculation::new(ctx, &self.core, route.node, self.limits.query_timeout())?;
        let mut messages = request.messages;
        // The client's message that ends the request, or `None` if its Sync is still to come.
        let mut end = Some(OutstandingRequest::Sync { reply: Reply::Forward });
        match &request.protocol {
            Protocol::Simple(_) => {
                speculation.add_query(ctx, &self.core, entry, request)?;
                self.begin_request(ctx, Some(route.node));
                self.record_query(ctx, request, route);
                end = Some(OutstandingRequest::Query);
            }
            Protocol::Known(execution, prepared) if execution.has_sync => {
                speculation.add_single_execution(ctx, &self.core, entry, execution, prepared)?;
                if self.core.requests.sync_group_node().is_none() {
                    self.begin_request(ctx, Some(route.node));
                }
                self.record_execution(ctx, messages, execution, prepared, route);
            }
            // Treat the execution as the start of a pipeline, whose reads share one speculative execution.
            Protocol::Known(..) | Protocol::Parsed(..) => {
                let mut pipeline =
                    Pipeline::admit(ctx, &mut self.core, &mut self.chooser, request, speculation.slot())?;
                let route = ResolvedRoute { node: route.node, write: WriteKind::No, is_plain: true };
                while let Some(((execution, own), prepared)) =
                    pipeline.add_next(ctx, &mut self.core, &mut speculation)
                {
                    self.record_execution(ctx, own, execution, &prepared, route);
                    self.core.state.prepared_mut().define(prepared);
                    frame::messages(own).for_each(|_| self.core.requests.note_sync_group_message());
                }
                let has_sync;
                (messages, has_sync) = pipeline.finish(ctx, &mut self.core);
                if !has_sync {
                    end = None;
                }
            }
            Protocol::Described { parse, .. } => {
                speculation.add_description(ctx, &mut self.core, entry, request, parse)?
            }
        }

        self.core.requests.note_sent(messages);
        if let Some(end) = &end {
            self.close_request(end);
        }
        self.auto_prepare.send(ctx, speculation, messages, end);
        Ok(messages.len())
    }

    /// Acts on the progress of the speculative execution. Returns false if the server message that has caused this progress is not
    /// held back, so that the caller must handle it as usual.
    #[inline(always)]
    pub(super) fn continue_speculation(&mut self, ctx: &mut Ctx<'_>, progress: Progress) -> bool {
        match progress {
            Progress::Running => {}
            Progress::NotHeld => return false,
            Progress::Finished(finished) => self.finish_speculation(ctx, finished),
            Progress::Broken(node) => {
                self.drop_node(ctx, node, "it has left a transaction, or sent an invalid message", true)
            }
        }
        true
    }

    /// Handles the held response, if it is usable, like any response of a server. Otherwise `complete` sends the client's
    /// original messages.
    #[inline(never)]
    fn finish_speculation(&mut self, ctx: &mut Ctx<'_>, finished: Finished) {
        let (node, slot, response) = finished.response();
        if !response.is_empty() {
            self.read_response(ctx, node, slot, response);
        }
        finished.complete(ctx, &mut self.core);
    }
}
