//! Sends the settings that a connection lacks, if possible in one packet with the client's next statement.
//!
//! ```text
//! in a transaction    SET, statement
//! outside of one      BEGIN, SET, COMMIT, statement
//! ```
//!
//! No Sync separates them, so the server skips the statement if a SET fails. The COMMIT lets the SET survive a failure of the
//! statement, and keeps that statement out of a transaction, which VACUUM needs. All other settings are queries of their own, and
//! the statement waits for their answers.

use std::rc::Rc;

use super::link::AttachedServer;
use crate::pool::{DISCARD_SQL, InternalQuery, OutstandingRequest, ServerConn};
use crate::session::client::log_internal;
use crate::session::core::state::ServerState;
use base::wire::frontend;
use sql::{ParseCache, can_parse};
use state::config::Config;

/// How settings that cannot fail reach a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// With the statement, in a transaction of their own.
    Committed,
    /// With the statement, in the client's transaction.
    InTransaction,
    /// As all other settings.
    Awaited,
}

impl Delivery {
    pub(super) fn to(link: &AttachedServer, state: &ServerState) -> Delivery {
        // A cancel request for the statement may hit a SET, which costs the connection. Locks and savepoints must survive that.
        if link.is_pinned(state) || state.has_savepoint() {
            Delivery::Awaited
        } else if state.transaction().is_some_and(|tx| link.has_transaction(tx)) {
            Delivery::InTransaction
        } else {
            Delivery::Committed
        }
    }
}

/// Appends these statements; returns whether the client's statement must wait for their answers.
#[inline(never)]
pub(super) fn put_settings(
    config: &Config,
    parsed: &mut ParseCache,
    backend: &mut ServerConn,
    texts: Vec<Rc<str>>,
    delivery: Delivery,
    out: &mut Vec<u8>,
) -> bool {
    if texts.is_empty() {
        return false;
    }
    for text in &texts {
        log_internal(config, backend.node, backend.pid, text);
    }
    if delivery != Delivery::Awaited
        && config.shares_connections()
        && texts.iter().all(|text| is_silent(parsed, backend, text))
    {
        let mut put =
            |text: &str| backend.put_without_sync(out, text.as_bytes(), OutstandingRequest::Prelude);
        if delivery == Delivery::Committed {
            put("BEGIN /* settings */");
        }
        for text in texts.iter() {
            put(text);
        }
        if delivery == Delivery::Committed {
            put("COMMIT /* settings */");
            // The statement may still be rejected or go elsewhere, and the connection is not released without the answers.
            frontend::put_flush(out);
        }
        return false;
    }
    for text in texts {
        if *text == *DISCARD_SQL {
            backend.forget_statements();
        }
        backend.put_query(out, text.as_bytes(), InternalQuery::Settings);
    }
    true
}

/// True if the server accepts this statement, and reports no value with the client's next ReadyForQuery.
fn is_silent(parsed: &mut ParseCache, backend: &ServerConn, text: &str) -> bool {
    if !can_parse(text.as_bytes()) {
        return false;
    }
    let query = parsed.get(text.as_bytes());
    let name = query.single().and_then(|statement| statement.kind.deferrable_setting());
    name.is_some_and(|name| backend.login.parameters.get(name).is_none())
}
