//! Answers requests from the query cache.

use super::Balanced;
use super::decode::{Decoded, Protocol};
use crate::base::wire::backend::{TxStatus, response_rows};
use crate::base::wire::single_execution::SingleExecution;
use crate::base::wire::{frame, frontend};
use crate::proxy::pool::OutstandingRequest;
use crate::proxy::session::cache::Lookup;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::halt::Halt;
use crate::proxy::session::prepared::PrepareSource;
use crate::sql::{ParsedQuery, has_time_keyword};
use crate::state::shm::StatementCount;

impl Balanced {
    /// Answers the single execution at the head of the input from the cache, if possible; returns its length.
    #[inline(never)]
    pub(super) fn execution_from_cache(
        &mut self,
        ctx: &mut Ctx<'_>,
        bytes: &[u8],
    ) -> Result<Option<usize>, Halt> {
        // A cached response ends with ReadyForQuery, so it cannot answer the rest of a sync group that a server has begun.
        if self.core.requests.sync_group_node().is_some() {
            return Ok(None);
        }
        self.cache.stop_recording();
        if self.core.must_wait_to_begin(ctx) {
            return Ok(None);
        }
        let Some(Decoded { query, protocol, .. }) =
            self.decode_execution(ctx, bytes, SingleExecution::read(bytes))?
        else {
            return Ok(None);
        };
        let (Protocol::Parsed(execution, _) | Protocol::Prepared(execution, _)) = protocol else {
            return Ok(None);
        };
        let answered = match protocol {
            // A malformed Bind must get the server's error.
            _ if frontend::bind(execution.bind).is_err() => None,
            // Only the server knows whether the name is in use.
            Protocol::Parsed(_, parse)
                if self.core.state.prepared().check_name_is_free(parse.name).is_err() =>
            {
                None
            }
            Protocol::Parsed(_, parse) => {
                let answered =
                    self.answer_from_cache(ctx, &query, parse.text, Some((&execution, parse.types_raw)))?;
                if answered.is_some() {
                    // No server has seen this Parse, but the client may bind the statement again.
                    let source = PrepareSource::Message(execution.parse.unwrap_or_default().into());
                    self.core.state.add_statement(
                        ctx,
                        &self.core.requests,
                        parse.name,
                        &query,
                        parse.text.into(),
                        source,
                    );
                }
                answered
            }
            Protocol::Prepared(_, prepared) => {
                let Some(message) = prepared.message() else {
                    return Ok(None);
                };
                let parse = frontend::parse(frame::body(message));
                let mut key_types = parse.map_or(&[][..], |parse| parse.types_raw).to_vec();
                if let Some(types) = prepared.types()
                    && !execution.describes
                {
                    // Without a description the result must have the types that the client knows.
                    key_types.extend_from_slice(&types.result().to_be_bytes());
                }
                self.answer_from_cache(
                    ctx,
                    prepared.query(),
                    prepared.text(),
                    Some((&execution, &key_types)),
                )?
            }
            Protocol::Simple(_) | Protocol::Described(_) => None,
        };
        if let Some(answer) = &answered
            && execution.describes
            && !execution.statement.is_empty()
        {
            self.copies.learn_cached_types(ctx, &mut self.core, execution.statement, answer);
        }

        Ok(answered.map(|_| execution.length))
    }

    /// Answers a request from the cache, if possible, and returns the response. `execution`: see `ResultCache::look_up`.
    #[inline(never)]
    pub(super) fn answer_from_cache(
        &mut self,
        ctx: &mut Ctx<'_>,

        query: &ParsedQuery,
        text: &[u8],
        execution: Option<(&SingleExecution<'_>, &[u8])>,
    ) -> Result<Option<Vec<u8>>, Halt> {
        self.cache.stop_recording();
        // A hit must not bypass a pause or a blocking rule. A parameter such as `now` has another value each time.
        if self.core.must_wait_to_begin(ctx)
            || self.core.state.rules(ctx, query, text).is_blocked()
            || execution.is_some_and(|(execution, _)| has_time_keyword(execution.bind_parameters()))
        {
            return Ok(None);
        }
        match self.cache.look_up(ctx, &mut self.core, query, text, execution)? {
            Lookup::Hit(answer) => {
                self.begin_request(ctx, None);
                self.chooser.begin_read(ctx, &self.core.servers, None, query, text);
                self.close_request(ctx, None, OutstandingRequest::Query);
                self.finish_request(ctx, None, TxStatus::Idle);
                if let Some(mut call) = ctx.begin_call(query, text, None) {
                    call.add(StatementCount::CacheHits, 1);
                    call.add_rows(response_rows(&answer));
                    call.end(None);
                }
                ctx.send(&answer);
                return Ok(Some(answer));
            }
            // A standby's result is reusable only if the standby has the last writes to its tables, so find that out first.
            Lookup::Miss(key, table_slots) => match self.chooser.standby_position_question(
                ctx,
                &self.core,
                &table_slots,
                ctx.shared.class(query, text),
            ) {
                Some(question) => return Err(question.into()),
                None => self.cache.begin_recording(ctx, key, table_slots),
            },
            Lookup::NotCacheable => {}
        }
        Ok(None)
    }
}
