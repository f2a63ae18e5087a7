//! Finds writes that a client has sent behind a running statement before its connection closed without Terminate, and that no
//! server has received yet.
//!
//! On a direct connection, these messages would be in the server's socket buffer, and would run although the client has gone.
//! So the session must not end before it has forwarded them.

use super::Core;
use super::state::ServerState;
use crate::session::client::Ctx;
use base::wire::{frame, frontend};
use sql::{ParsedQuery, StatementEffect};

impl Core {
    /// True if a statement is running, and a message that still waits in the client's input may write or commit.
    pub(crate) fn has_queued_write(&self, ctx: &mut Ctx<'_>) -> bool {
        // With `client_connection_check_interval`, the server would notice the closed socket, and run nothing more.
        let state = &self.state;
        if self.requests.is_all_answered() || state.gucs().checks_client() {
            return false;
        }
        let input = ctx.client.input().to_vec();
        let mut has_bound = false;
        frame::messages(&input).any(|(header, message)| {
            let body = frame::body(message);
            match header.kind {
                frontend::QUERY => frontend::query(body).is_ok_and(|text| may_text_write(ctx, state, text)),
                frontend::PARSE => frontend::parse(body).is_ok_and(|it| may_text_write(ctx, state, it.text)),
                frontend::BIND => {
                    has_bound = true;
                    // A statement that the session does not know yet comes from a Parse in the input, which was checked above.
                    let name = frontend::bind_head(body).ok().flatten().map(|head| head.statement);
                    let prepared = name.and_then(|name| state.prepared().statements().get(name));
                    prepared.is_some_and(|it| may_query_write(ctx, state, it.query()))
                }
                // Without a Bind in the input, the portal may belong to a write.
                frontend::EXECUTE => !has_bound,
                frontend::FUNCTION_CALL => true,
                _ => false,
            }
        })
    }
}

fn may_text_write(ctx: &mut Ctx<'_>, state: &ServerState, text: &[u8]) -> bool {
    // A long text is parsed in a separate process. We cannot wait for that here, so the text counts as a write.
    if !sql::can_parse(text) {
        return true;
    }
    let Ok(query) = ctx.parse(text, state.gucs().encoding()) else { return true };
    may_query_write(ctx, state, &query)
}

/// True unless the query is proven to only read. A ROLLBACK does not count as a write, because closing the connection has the
/// same effect.
fn may_query_write(ctx: &mut Ctx<'_>, state: &ServerState, query: &ParsedQuery) -> bool {
    query.effect != StatementEffect::RollsBack && !state.route_entry(ctx, query).is_proven_read
}
