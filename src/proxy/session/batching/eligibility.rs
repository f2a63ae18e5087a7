//! Decides whether a read may join a batch, and counts the reasons why reads run alone.
//!
//! A *batch* consists of reads of several sessions that are waiting for a connection. They are sent together, and share one
//! transaction on the server. So a read may join only if it cannot notice that, and cannot affect the others.
//! `routing::route::batch_group` checks this for the statement itself; this file adds the state of its session and the messages
//! in which it has arrived.
//!
//! The argument `uses_listen` of these functions is true if the session has state for LISTEN. Its notifications must be ordered
//! with its responses, which a batch does not do.

use std::rc::Rc;

use crate::pool::BatchOffer;
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE};
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use crate::session::decode::{Decoded, Protocol};
use crate::session::node_choice::{apply_rule, has_plain_code};
use routing::route;
use sql::ParsedQuery;
use state::shm::{StatementCount, Unbatched};

/// Called when a request has entered the queue for a connection. Tells the pool if the request may be sent together with others.
pub(crate) fn offer_for_batch(ctx: &Ctx<'_>, core: &Core, uses_listen: bool, request: &Decoded<'_>) {
    // If pgbalancer has answered the client's Describe with types that it remembered, a server must still confirm its types. A
    // batch has no place for that, nor for any other description of a statement.
    let needs_proof =
        matches!(&request.protocol, Protocol::Known(_, prepared) if prepared.description_key().is_some());
    if !needs_proof
        // The other reads would have to wait behind a long message.
        && request.messages.len() <= MAX_SHORT_MESSAGE
        && request.execution().is_none_or(|it| !it.describes_statement)
        && ctx.client.route_entry_of(&request.query).is_some_and(|entry| entry.batch_group().is_ok())
        && unbatched_reason_of_request(ctx, core, uses_listen).is_none()
        && (!request.is_simple() || can_share_message(request.text(), &core.state))
        && let Some(entry) = ctx.client.last_route_entry()
    {
        let read = BatchOffer {
            entry: Rc::clone(entry),
            is_simple: request.is_simple(),
            application_name: ctx.client.shared_application_name(),
        };
        core.offer_to_pool(ctx, read);
    }
}

/// Called for a statement that has waited for a connection. Counts the reason why it is not sent in a batch.
#[inline(never)]
pub(crate) fn count_unbatched(
    ctx: &mut Ctx<'_>,
    core: &Core,
    uses_listen: bool,
    query: &ParsedQuery,
    text: &[u8],
) {
    let reason = unbatched_reason_of_request(ctx, core, uses_listen)
        .or_else(|| unbatched_reason_of_statement(ctx, core, query, text));
    // If nothing forbids a batch, the statement is not yet known to be fast (`History`), follows unanswered messages of its
    // client (`Protocol`), or has found no other read to go with (`NoPartner`).
    let otherwise = if ctx.client.route_entry_of(query).is_some_and(|entry| entry.awaits_batches()) {
        Unbatched::History
    } else if core.requests.unanswered_messages() > 0 {
        Unbatched::Protocol
    } else {
        Unbatched::NoPartner
    };
    let reason = reason.unwrap_or(otherwise);
    ctx.shared.segment.routing.count_unbatched(ctx.shared.worker, reason);
    if let Some(statement) = ctx.tracked_statement(query, text) {
        statement.slot().add(StatementCount::Unbatched(reason), 1);
    }
}

/// Returns the reason that `PGPOOL EXPLAIN ROUTE` shows for a statement that cannot be batched.
pub(crate) fn explain_not_batched(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    text: &[u8],
) -> Option<Unbatched> {
    let of_statement = unbatched_reason_of_statement(ctx, core, query, text);
    unbatched_reason_of_session(ctx, &core.state).or(of_statement)
}

/// Returns why the session must run its statements alone, whatever tables and functions they use.
fn unbatched_reason_of_session(ctx: &Ctx<'_>, state: &ServerState) -> Option<Unbatched> {
    if !ctx.routes.batches_reads || ctx.shared.tracer.is_some() || ctx.query_cache().is_some() {
        return Some(Unbatched::Configuration);
    }
    if state.has_shared_channels() {
        return Some(Unbatched::Session);
    }
    state.transaction().is_some().then_some(Unbatched::Transaction)
}

/// Like `unbatched_reason_of_session`, with further reasons for the request that is being handled: the session uses LISTEN, the
/// request is being sent again after a lost connection, or an operator's statement rule limits it.
fn unbatched_reason_of_request(ctx: &Ctx<'_>, core: &Core, uses_listen: bool) -> Option<Unbatched> {
    let is_special =
        uses_listen || core.requests.is_replaying() || ctx.shared.rules.is_limited(ctx.client.slot());
    unbatched_reason_of_session(ctx, &core.state).or(is_special.then_some(Unbatched::Session))
}

/// Returns why a statement cannot share a server transaction with the statements of other sessions. It must have been routed.
fn unbatched_reason_of_statement(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    text: &[u8],
) -> Option<Unbatched> {
    // Only statements with a cached route are batched. That is a routing decision which all sessions of the worker share, and a
    // session with special state, such as temporary tables, cannot use it.
    if !core.state.shares_routes(ctx) {
        return Some(if core.state.is_default_state(ctx) {
            Unbatched::Configuration
        } else {
            Unbatched::Session
        });
    }
    // The result of `route::batch_group` is stored together with the cached route. If there is none, call that function now, to
    // find a reason that is worth showing.
    let entry = core.state.route_entry(ctx, query);
    if entry.route().is_some() {
        return entry.batch_group().err();
    }
    let group = apply_rule(ctx, core, None, (query, text), route::batch_group);
    group.err().or_else(|| (!has_plain_code(ctx, query, &entry.effects)).then_some(Unbatched::Function))
}

/// True if a simple query can be joined with the texts of other sessions into one Query message without affecting them.
///
/// A reload of the server can change what a backslash before a quote means, so such a backslash could hide the end of the text.
/// Without `standard_conforming_strings`, any backslash causes a warning before the first statement runs. And pg_hint_plan applies
/// a hint in a comment to all statements of a message.
fn can_share_message(text: &[u8], state: &ServerState) -> bool {
    let is_standard = std::cell::LazyCell::new(|| state.settings().has_standard_strings());
    memchr::memchr2_iter(b'\\', b'+', text).all(|at| match text[at] {
        b'+' => !text[..at].ends_with(b"/*"),
        _ => text.get(at + 1) != Some(&b'\'') && *is_standard,
    })
}
