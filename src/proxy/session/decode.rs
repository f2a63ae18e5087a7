//! Recognizes a whole request at the start of the client's input.
//!
//! Drivers send a statement in a few typical shapes, such as one Query message, or `Parse Bind Describe Execute Sync`. If the
//! messages are seen as one request, pgbalancer can answer it itself, send it together with reads of other sessions, run it as a
//! prepared statement, or forward it in one piece. Anything else is handled message by message (`balanced/extended.rs`).

use std::rc::Rc;

use crate::pool::is_shared_name;
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH};
use crate::session::core::Core;
use crate::session::halt::{Halt, WaitFor};
use crate::session::prepared::{Prepared, StatementCopies, define_statement};
use admin::console;
use base::wire::frame::{self, Header};
use base::wire::frontend::{self, Parse};
use base::wire::single_execution::SingleExecution;
use sql::{Kind, ParsedQuery};

/// The longest shape is Parse, Describe, Bind, Describe and Execute. Looking further ahead would take quadratic time
/// for a long series of Parse messages.
const MAX_REQUEST_MESSAGES: usize = 5;

/// The messages that execute or describe one statement.
pub(crate) struct Decoded<'a> {
    pub(super) query: Rc<ParsedQuery>,
    pub(super) protocol: Protocol<'a>,
    /// Header of the first message.
    pub(super) header: Header,
    pub(super) messages: &'a [u8],
    /// `messages`, and everything that the client has sent after them.
    pub(super) input: &'a [u8],
}

/// How a request specifies its statement.
pub(crate) enum Protocol<'a> {
    /// A Query message with this text.
    Simple(&'a [u8]),
    /// An execution with the Parse of a statement that the session does not have yet.
    Parsed(SingleExecution<'a>, Parse<'a>),
    /// An execution of a statement of the session. It may repeat the Parse of the unnamed statement.
    Known(SingleExecution<'a>, Rc<Prepared>),
    /// `Parse [Describe] Sync`, which drivers such as lib/pq send in a round trip before the execution.
    Described { parse: Parse<'a>, has_describe: bool },
}

impl<'a> Decoded<'a> {
    #[inline(always)]
    pub(super) fn text(&self) -> &[u8] {
        match &self.protocol {
            Protocol::Simple(text) => text,
            Protocol::Parsed(_, parse) | Protocol::Described { parse, .. } => parse.text,
            Protocol::Known(_, prepared) => prepared.text(),
        }
    }

    /// Returns the extended-protocol messages of the request, if they execute the statement.
    #[inline(always)]
    pub(super) fn execution(&self) -> Option<&SingleExecution<'a>> {
        match &self.protocol {
            Protocol::Simple(_) | Protocol::Described { .. } => None,
            Protocol::Parsed(execution, _) | Protocol::Known(execution, _) => Some(execution),
        }
    }

    #[inline(always)]
    pub(super) fn is_simple(&self) -> bool {
        matches!(self.protocol, Protocol::Simple(_))
    }

    /// True if the client has sent nothing after this request.
    #[inline(always)]
    pub(super) fn is_last(&self) -> bool {
        self.messages.len() == self.input.len()
    }

    /// Decodes the request that begins with a Query, Parse or Bind. Returns `None` if the messages must be handled one by one.
    /// The error is a protocol violation, or a reason to wait and call again, such as incomplete input.
    #[inline(always)]
    pub(super) fn decode(
        ctx: &mut Ctx<'_>,
        core: &Core,
        copies: &StatementCopies,
        header: Header,
        input: &'a [u8],
    ) -> Result<Option<Decoded<'a>>, Halt> {
        let Core { requests, state, .. } = core;
        if header.length > MAX_STATEMENT_LENGTH {
            return Ok(None);
        }

        if header.kind == frontend::QUERY {
            // The encoding and the route depend on the settings and the transaction status that earlier requests leave.
            if requests.outstanding() > 0 {
                return Err(WaitFor::Responses.into());
            }
            let messages = input.get(..header.length).ok_or(Halt::Incomplete)?;
            let text = frontend::query(frame::body(messages))?;
            let query = ctx.parse(text, state.gucs().encoding())?;
            return Ok(Some(Decoded { query, protocol: Protocol::Simple(text), header, messages, input }));
        }

        // Extended protocol: find the messages that belong together. If a server has got messages whose Sync is still to come (an
        // open *sync group*), a new request can begin only where that server is waiting for the client.
        if requests.sync_group_node().is_some() && !requests.awaits_client() {
            return Ok(None);
        }
        let mut execution = SingleExecution::read_with_optional_sync(input);
        // Some drivers also describe the statement between Parse and Bind. The answers that pgbalancer gives itself include no
        // such description, so this shape is taken as a unit only for reads that may be prepared automatically.
        if execution.is_none()
            && ctx.config.auto_prepare
            && requests.is_all_answered()
            && ctx.query_cache().is_none()
        {
            execution = SingleExecution::read_described(input);
        }

        // Find the statement that they name.
        let (protocol, length) = match execution {
            Some(execution) => match state.prepared().statements().get(execution.statement) {
                Some(known)
                    if execution.parse.is_none_or(|parse| is_repeated(core, copies, known, parse)) =>
                {
                    (Protocol::Known(execution, Rc::clone(known)), execution.length)
                }
                _ if let Some(parse) = execution.parsed()? => {
                    (Protocol::Parsed(execution, parse), execution.length)
                }
                // A server must report the unknown name.
                _ => return Ok(None),
            },
            None if let Some(description) = read_description(input) => description,
            None => return Ok(None),
        };

        // Get the parse result. Special cases are left to `extended.rs`: a statement that only one node has, types that
        // pgbalancer has described from memory and that a server must confirm first, a name that is reserved for pgbalancer's own
        // statements, and a command that pgbalancer answers itself, such as `SHOW POOL_NODES`.
        let query = match &protocol {
            Protocol::Known(_, known) if known.can_be_copied(true) => Rc::clone(known.query()),
            Protocol::Parsed(_, parse) if state.prepared().unused_description(parse.text).is_some() => {
                return Ok(None);
            }
            Protocol::Parsed(_, parse) | Protocol::Described { parse, .. }
                if !is_shared_name(parse.name) && console::parse_console_command(parse.text).is_none() =>
            {
                ctx.parse(parse.text, state.settings().encoding_of_next_text(requests)?)?
            }
            _ => return Ok(None),
        };

        if execution.is_some_and(|it| it.describes_statement)
            && query.single().is_none_or(|it| it.kind != Kind::Select)
        {
            return Ok(None);
        }
        Ok(input.get(..length).map(|messages| Decoded { query, protocol, header, messages, input }))
    }

    /// If the request has its own Parse, records the statement of that Parse as the unnamed statement of the session. The request
    /// is `Protocol::Known` from then on.
    #[inline(always)]
    pub(super) fn define_unnamed(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) {
        if let Protocol::Parsed(execution, parse) = &self.protocol {
            let prepared = define_statement(ctx, core, &self.query, parse);
            self.protocol = Protocol::Known(*execution, prepared);
        }
    }
}

/// True if a Parse message only repeats the unnamed statement that the session has, so that the `known` one can be used
/// again.
///
/// If the client knows the types of that statement, they may be outdated, and a new Parse must start afresh. The
/// exception is a statement that the same sync group has just described: asyncpg parses a second time there, and sends
/// values of these types.
#[inline(always)]
fn is_repeated(core: &Core, copies: &StatementCopies, known: &Prepared, parse: &[u8]) -> bool {
    known.name().is_empty()
        && known.strip_parse(parse).is_some()
        && (known.types().is_none() || copies.is_just_parsed(&core.requests, known.id()))
}

/// Reads `Parse [Describe] Sync` at the start of `input`, and returns its length, too.
pub(super) fn read_description(input: &[u8]) -> Option<(Protocol<'_>, usize)> {
    let mut messages = frame::messages(input).peekable();
    let (_, first) = messages.next_if(|(header, _)| header.kind == frontend::PARSE)?;
    let parse = frontend::parse(frame::body(first)).ok()?;
    let describe = messages.next_if(|(header, message)| {
        header.kind == frontend::DESCRIBE
            && frontend::describe(frame::body(message))
                .is_ok_and(|it| it.kind == frontend::STATEMENT && it.name == parse.name)
    });
    let (_, sync) = messages.next_if(|(header, _)| header.kind == frontend::SYNC)?;
    let length = first.len() + describe.map_or(0, |(header, _)| header.length) + sync.len();
    Some((Protocol::Described { parse, has_describe: describe.is_some() }, length))
}

/// Waits for more input if a Parse or Bind of up to [`MAX_STATEMENT_LENGTH`] is incomplete, or if a short request still
/// lacks its Execute.
///
/// Otherwise the handling of a request would depend on how TCP has split it. For example, asyncpg sends a Parse and its
/// execution in separate packets, and the values of a Bind can decide its node.
pub(super) fn await_rest(header: Header, input: &[u8]) -> Result<(), Halt> {
    let is_cut = input.len() < header.length && header.length <= MAX_STATEMENT_LENGTH;
    if is_cut || may_continue(input) { Err(Halt::Incomplete) } else { Ok(()) }
}

/// True if the received messages end before Execute. The client then sends more without waiting for
/// responses, since it has sent neither Flush nor Sync.
pub(super) fn may_continue(messages: &[u8]) -> bool {
    if messages.len() > MAX_SHORT_MESSAGE {
        // The input must not grow without limit.
        return false;
    }
    let mut rest = messages;
    for _ in 0..MAX_REQUEST_MESSAGES {
        // A complete header that cannot be read is invalid.
        let Ok(Some(header)) = frame::header(rest) else { return rest.len() < frame::HEADER_LENGTH };
        if !matches!(header.kind, frontend::PARSE | frontend::BIND | frontend::DESCRIBE | frontend::EXECUTE)
            || header.length > MAX_SHORT_MESSAGE
        {
            return false;
        }
        match rest.get(header.length..) {
            Some(_) if header.kind == frontend::EXECUTE => return false,
            Some(behind) => rest = behind,
            None => return true,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parses(count: usize, text: &[u8]) -> Vec<u8> {
        let mut messages = Vec::new();
        (0..count).for_each(|_| frontend::put_parse(&mut messages, b"", text, &[]));
        messages
    }

    #[test]
    fn request_may_continue_until_execute_flush_or_sync() {
        let ends: [fn(&mut Vec<u8>); 3] =
            [|out| frontend::put_execute(out, b""), frontend::put_flush, frontend::put_sync];
        for put_end in ends {
            let mut request = parses(1, b"SELECT 1");
            frontend::put_describe(&mut request, frontend::STATEMENT, b"");
            frontend::put_bind(&mut request, b"", b"");
            frontend::put_describe(&mut request, frontend::PORTAL, b"");
            put_end(&mut request);
            assert!((0..request.len()).all(|length| may_continue(&request[..length])));
            assert!(!may_continue(&request));
        }
    }

    #[test]
    fn long_series_and_long_messages_are_not_awaited() {
        assert!(!may_continue(&parses(MAX_REQUEST_MESSAGES, b"SELECT 1")));
        assert!(!may_continue(&parses(2, &[b' '; MAX_SHORT_MESSAGE / 2])));
        assert!(!may_continue(&parses(1, &[b' '; MAX_SHORT_MESSAGE])[..100]));
    }
}
