//! Connects read batches (`proxy/session/batching`) with the requests of a `Balanced` session, the usual kind that runs each
//! statement on one server.
//!
//! A session that waits for a connection can have its read sent together with the reads of other sessions. `add_to_batch` only
//! copies the request, which stays in the session's input until `on_batched_answer` consumes it. If the batch is given up, the
//! session is woken, and handles the request again from the start.

use super::Balanced;
use crate::pool::OutstandingRequest;
use crate::session::batching::{BatchAnswer, BatchBuilder, BatchedStatement};
use crate::session::client::Ctx;
use crate::session::decode::Decoded;
use crate::session::node_choice::ResolvedRoute;
use base::wire::backend::TxStatus;
use base::wire::frame;
use routing::route::WriteKind;

impl Balanced {
    /// Adds the request that is waiting for a connection to a batch. Returns the session's entry in the batch, which comes back
    /// with the answer in `on_batched_answer`, or `None` if the request must run alone.
    pub(crate) fn add_to_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &mut BatchBuilder,
    ) -> Option<BatchedStatement> {
        if !batch.accepts_session(ctx, &self.core) {
            return None;
        }
        let input = ctx.client.take_input();
        let member = if let Ok(Some(header)) = frame::header(&input)
            && let Ok(Some(request)) = Decoded::decode(ctx, &self.core, &self.copies, header, &input)
        {
            batch.add(ctx, &mut self.core, &mut self.chooser, self.limits.query_timeout(), request)
        } else {
            None
        };
        ctx.client.put_back(input, 0);
        member
    }

    /// Sends the answer that a batch has got for this session's read (`member`) to the client, if the session is still waiting for
    /// it. Then consumes the request, and lets the session continue.
    pub(crate) fn on_batched_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        member: &BatchedStatement,
        answer: BatchAnswer<'_>,
    ) {
        let Some(response) = member.accept(ctx, &mut self.core, answer) else { return };
        let node = answer.node();

        // The request is recorded only now, with the same steps as any other, so that an abandoned batch leaves nothing to undo. A
        // batched read is *plain*, which means that it changes no session state, and it leaves no transaction open.
        let input = ctx.client.take_input();
        self.begin_request(ctx, None);
        self.begin_statement(
            ctx,
            ResolvedRoute { node, write: WriteKind::No, is_plain: true },
            member.query(),
            member.text(&input),
        );
        member.count(ctx, &mut self.core, &input, answer, self.chooser.rule());
        self.close_request(&OutstandingRequest::Query);
        self.finish_request(ctx, Some(node), TxStatus::Idle);
        ctx.client.put_back(input, member.length());
        member.send_response(ctx, &self.core, node, response);

        // The session has been waiting for a connection all this time. It can now read from its client again, or continue with
        // the messages that are buffered already.
        self.on_consumed(ctx, member.length());
        if ctx.client.input().is_empty() {
            ctx.client.end_wait();
            ctx.wire.resume(ctx.client.conn());
        } else {
            ctx.client.wake();
        }
    }
}
