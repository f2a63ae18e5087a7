//! Decodes the request at the head of the input, for all stages that handle it as a whole.

use std::rc::Rc;

use super::Balanced;
use crate::base::wire::frame::{self, Header};
use crate::base::wire::frontend::{self, Parse};
use crate::base::wire::single_execution::SingleExecution;
use crate::proxy::session::client::{Ctx, MAX_STATEMENT_LENGTH};
use crate::proxy::session::halt::Halt;
use crate::proxy::session::prepared::Prepared;
use crate::sql::{Kind, ParsedQuery};

/// A simple query, or a sync group that executes or describes one statement.
pub(super) struct Decoded<'a> {
    pub(super) query: Rc<ParsedQuery>,
    pub(super) protocol: Protocol<'a>,
    /// The bytes of the request in the input.
    pub(super) messages: &'a [u8],
}

/// How a request brings its statement.
pub(super) enum Protocol<'a> {
    /// A Query message with this text.
    Simple(&'a [u8]),
    /// The sync group has a Parse message.
    Parsed(SingleExecution<'a>, Parse<'a>),
    /// The sync group refers to a statement of the session.
    Prepared(SingleExecution<'a>, Rc<Prepared>),
    /// `Parse [Describe] Sync` with this text: the first of the two steps of lib/pq.
    Described(&'a [u8]),
}

impl Decoded<'_> {
    #[inline(always)]
    pub(super) fn text(&self) -> &[u8] {
        match &self.protocol {
            Protocol::Simple(text) | Protocol::Described(text) => text,
            Protocol::Parsed(_, parse) => parse.text,
            Protocol::Prepared(_, prepared) => prepared.text(),
        }
    }

    /// Returns the extended-protocol messages of the request, if they execute the statement.
    pub(super) fn execution(&self) -> Option<&SingleExecution<'_>> {
        match &self.protocol {
            Protocol::Simple(_) | Protocol::Described(_) => None,
            Protocol::Parsed(execution, _) | Protocol::Prepared(execution, _) => Some(execution),
        }
    }
}

impl Balanced {
    /// Decodes the Query message at the start of `rest`.
    #[inline(always)]
    pub(super) fn decode_query<'a>(
        &self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &'a [u8],
    ) -> Result<Decoded<'a>, Halt> {
        let messages = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let text = frontend::query(frame::body(messages))?;
        let query = ctx.parse(text, self.core.state.gucs().encoding())?;
        Ok(Decoded { query, protocol: Protocol::Simple(text), messages })
    }

    /// Decodes a sync group in a late transaction. There, a SELECT may also be only described.
    ///
    /// A sync group with a row limit is not decoded: the client may continue its portal, which needs a transaction on the server.
    pub(super) fn decode_late_request<'a>(
        &self,
        ctx: &mut Ctx<'_>,
        rest: &'a [u8],
    ) -> Result<Option<Decoded<'a>>, Halt> {
        let mut request = self.decode_execution(ctx, rest, SingleExecution::read(rest))?;
        if request.is_none()
            && let Some((text, messages)) = read_description(rest)
        {
            let query = ctx.parse(text, self.core.state.encoding_of_next_text(&self.core.requests))?;
            request = Some(Decoded { query, protocol: Protocol::Described(text), messages });
        }
        Ok(request.filter(|it| {
            it.execution().is_some() || it.query.single().is_some_and(|it| it.kind == Kind::Select)
        }))
    }

    /// Finds the statement of a single execution at the start of `rest`. `None`: the messages must be handled one by one.
    pub(super) fn decode_execution<'a>(
        &self,
        ctx: &mut Ctx<'_>,
        rest: &'a [u8],
        execution: Option<SingleExecution<'a>>,
    ) -> Result<Option<Decoded<'a>>, Halt> {
        let Some(execution) = execution.filter(|it| it.length <= MAX_STATEMENT_LENGTH) else {
            return Ok(None);
        };
        let state = &self.core.state;
        let (query, protocol) =
            match (execution.parsed()?, state.prepared().statements().get(execution.statement)) {
                (Some(parse), _) => (
                    ctx.parse(parse.text, state.encoding_of_next_text(&self.core.requests))?,
                    Protocol::Parsed(execution, parse),
                ),
                (None, Some(known)) => {
                    (Rc::clone(known.query()), Protocol::Prepared(execution, Rc::clone(known)))
                }
                // Unknown statement name: `bind_message` lets a server report the error.
                (None, None) => return Ok(None),
            };
        Ok(rest.get(..execution.length).map(|messages| Decoded { query, protocol, messages }))
    }
}

/// Returns the text and the messages of `Parse [Describe] Sync` at the start of `rest`.
fn read_description(rest: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut messages = frame::messages(rest).peekable();
    let (_, first) =
        messages.next_if(|(it, _)| it.kind == frontend::PARSE && it.length <= MAX_STATEMENT_LENGTH)?;
    let parse = frontend::parse(frame::body(first)).ok()?;
    let describe = messages.next_if(|(header, message)| {
        header.kind == frontend::DESCRIBE
            && frontend::describe(frame::body(message))
                .is_ok_and(|it| it.kind == b'S' && it.name == parse.name)
    });
    let (_, sync) = messages.next_if(|(it, _)| it.kind == frontend::SYNC)?;
    Some((parse.text, rest.get(..first.len() + describe.map_or(0, |(it, _)| it.length) + sync.len())?))
}
