//! Finds writes that a killed client has sent behind a running statement, and that no server has received yet.
//!
//! On a direct connection they would run, so the session must not end before it has forwarded them.

use super::Balanced;
use crate::session::client::Ctx;
use base::wire::{frame, frontend};
use sql::{ParsedQuery, StatementEffect};

impl Balanced {
    /// True if a statement runs, and a message in the input may write or commit on a direct connection.
    pub(crate) fn has_queued_write(&self, ctx: &mut Ctx<'_>) -> bool {
        if self.core.requests.is_all_answered() || self.core.state.gucs().checks_client() {
            return false;
        }
        let input = ctx.client.input().to_vec();
        let mut has_bound = false;
        frame::messages(&input).any(|(header, message)| {
            let body = frame::body(message);
            match header.kind {
                frontend::QUERY => frontend::query(body).is_ok_and(|text| self.may_text_write(ctx, text)),
                frontend::PARSE => frontend::parse(body).is_ok_and(|it| self.may_text_write(ctx, it.text)),
                frontend::BIND => {
                    has_bound = true;
                    // A statement that the session does not know yet comes from a Parse in the input.
                    let name = frontend::bind_head(body).ok().flatten().map(|head| head.statement);
                    let prepared = name.and_then(|name| self.core.state.prepared().statements().get(name));
                    prepared.is_some_and(|it| self.may_query_write(ctx, it.query()))
                }
                // Without a Bind in the input, the portal may belong to a write.
                frontend::EXECUTE => !has_bound,
                frontend::FUNCTION_CALL => true,
                _ => false,
            }
        })
    }

    fn may_text_write(&self, ctx: &mut Ctx<'_>, text: &[u8]) -> bool {
        // A longer text would have to wait for a parser process.
        if !sql::can_parse(text) {
            return true;
        }
        let Ok(query) = ctx.parse(text, self.core.state.gucs().encoding()) else { return true };
        self.may_query_write(ctx, &query)
    }

    fn may_query_write(&self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> bool {
        query.effect != StatementEffect::RollsBack && !self.core.state.route_entry(ctx, query).is_proven_read
    }
}
