//! Decides whether a request is answered without a server, and passes it to the feature that has the answer.
//!
//! `find_local_answer` only decides, so that a request can still wait and start again. `answer_locally` then changes
//! the session and sends the answer. A new answer to a command that cannot fail belongs in `predictable/`.

use super::Balanced;
use super::predictable::{PredictableAnswer, can_complete_command, complete_command};
use crate::session::client::Ctx;
use crate::session::decode::{Decoded, Protocol};
use crate::session::halt::{Halt, Step};
use crate::session::transaction::{
    aborted_message, defer_begin, deferrable_begin, is_worth_deferring, may_defer_begin,
};
use admin::console::{self, ConsoleCommand};
use base::types::NodeId;
use base::wire::frame::Header;
use base::wire::frontend;
use sql::BeginOptions;

/// An answer that needs no server.
pub(super) enum LocalAnswer {
    /// A simple query with a console command, such as `SHOW POOL_NODES`, which pgbalancer implements itself. In the extended
    /// protocol, `proxy/session/commands/messages.rs` answers each message.
    Console(Box<ConsoleCommand>),
    /// The servers no longer have the transaction, for example after a lost connection or a time limit. So pgbalancer answers for
    /// it until the client ends it.
    Aborted,
    /// A response of the query cache.
    Cached(Vec<u8>),
    /// A BEGIN that is *deferred*: we confirm it now, and each server gets it together with the transaction's first statement
    /// there. The statistics count it for the given node, which is normally the primary.
    Begin(BeginOptions, NodeId),
    /// A command that cannot fail, such as most SET commands.
    Predictable(PredictableAnswer),
}

impl Balanced {
    /// Returns the answer to a request if it needs no server. It is safe to call this again after a wait.
    ///
    /// `drain_all` waits for the responses to earlier messages, which a local answer must not overtake.
    #[inline(always)]
    pub(super) fn find_local_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
    ) -> Result<Option<LocalAnswer>, Halt> {
        // Console commands also work in an aborted transaction.
        if let Protocol::Simple(text) = request.protocol
            && let Some(command) = console::parse_console_command(text)
        {
            self.core.drain_all(ctx)?;
            return Ok(Some(LocalAnswer::Console(Box::new(command))));
        }
        if self.core.state.is_aborted() {
            return Ok(Some(LocalAnswer::Aborted));
        }
        if ctx.query_cache().is_some()
            && let Some(response) =
                self.cache.find_response(ctx, &mut self.core, &mut self.chooser, request)?
        {
            return Ok(Some(LocalAnswer::Cached(response)));
        }
        if let Some(options) = deferrable_begin(ctx, &self.core, &request.query)
            && can_complete_command(&self.core, request)
            && (!request.is_simple() || is_worth_deferring(ctx, &self.core, options, self.channels.is_used()))
            && let Some(node) = may_defer_begin(ctx, &mut self.core, &request.query, request.text())?
        {
            return Ok(Some(LocalAnswer::Begin(options, node)));
        }
        // A cheap first test: only a `Parse Describe Sync`, or a single utility command such as SET or COMMIT, can be predictable.
        let may_be_known = match request.protocol {
            Protocol::Described { .. } => ctx.config.describe_from_memory,
            _ => request.query.single().is_some_and(|it| !it.kind.has_plan()),
        };
        // A session that uses LISTEN may need notifications ahead of its ReadyForQuery, which these answers leave no room for.
        if !may_be_known || self.channels.is_used() {
            return Ok(None);
        }
        Ok(PredictableAnswer::find(ctx, &mut self.core, request).map(LocalAnswer::Predictable))
    }

    /// Changes the state of the session as a server would, and sends the answer.
    #[inline(never)]
    pub(super) fn answer_locally(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        answer: LocalAnswer,
    ) -> Step {
        // Count the round trip that the client saves. Without a Sync there is none, because the client does not wait
        // for this answer.
        if !matches!(answer, LocalAnswer::Console(_) | LocalAnswer::Aborted)
            && request.execution().is_none_or(|it| it.has_sync)
        {
            ctx.shared.segment.gain.count_saved_round_trip(ctx.shared.worker);
        }
        match answer {
            LocalAnswer::Console(command) => {
                self.commands.answer_query(
                    ctx,
                    &mut self.core,
                    &mut self.chooser,
                    &command,
                    request.text(),
                )?;
                Ok(request.messages.len())
            }
            LocalAnswer::Aborted => aborted_message(ctx, &mut self.core, request.header, request.input),
            LocalAnswer::Cached(response) => {
                self.send_cached_response(ctx, request, &response);
                Ok(request.messages.len())
            }
            LocalAnswer::Begin(options, node) => {
                ctx.count_statement(node, &request.query, self.chooser.rule());
                let tag = defer_begin(ctx, &mut self.core, &request.query, request.text(), options);
                self.limits.start_server_limits(ctx, &self.core.state);
                complete_command(ctx, &mut self.core, request, tag, &[])
            }
            LocalAnswer::Predictable(answer) => answer.send(ctx, &mut self.core, request),
        }
    }

    /// Handles a message about a statement or portal that does not begin a complete request, such as a Close, or a Bind in the
    /// middle of a pipeline. Most of these are forwarded. We answer only a Close that needs no server, and the messages of a
    /// transaction that the servers no longer have.
    #[inline(never)]
    pub(super) fn on_undecoded_message(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        if header.kind == frontend::CLOSE
            && !self.channels.is_used()
            && PredictableAnswer::answer_close(ctx, &mut self.core, input.get(..header.length))?
        {
            return Ok(header.length);
        }
        if self.core.state.is_aborted() {
            return aborted_message(ctx, &mut self.core, header, input);
        }
        // A new request begins, whose response must not be added to what the query cache was recording.
        if matches!(header.kind, frontend::PARSE | frontend::BIND)
            && self.core.requests.sync_group_node().is_none()
        {
            self.cache.stop_recording();
        }
        self.forward_message(ctx, header, input)
    }
}
