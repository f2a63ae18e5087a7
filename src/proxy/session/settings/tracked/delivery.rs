//! Sends the settings that a connection lacks, if possible in one packet with the client's next statement.
//!
//! A session uses several server connections, and each must repeat the session's SET commands before it runs a statement.
//! Sending both together saves a round trip. It is done for SET commands that cannot fail and that the server does not report
//! with ParameterStatus:
//!
//! ```text
//! in a transaction    SET, statement
//! outside of one      BEGIN, SET, COMMIT, statement
//! ```
//!
//! No Sync separates these, so if a SET fails after all, the server skips the statement instead of running it with
//! wrong settings. The COMMIT lets the SET survive a failure of the statement. It also keeps the statement out of a
//! transaction, which VACUUM needs. All other settings are sent as queries of their own, and the statement waits for
//! their answers.

use std::rc::Rc;

use crate::pool::{DISCARD_SQL, InternalQuery, OutstandingRequest, ServerConn};
use crate::session::client::log_internal;
use base::wire::frontend;
use sql::{ParseCache, can_parse};
use state::config::Config;

/// How settings that cannot fail reach a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// With the statement, in a transaction of their own.
    Committed,
    /// With the statement, in the client's transaction.
    InTransaction,
    /// In queries of their own, for whose answers the statement waits.
    Awaited,
}

/// Appends the SET commands in `texts` to `out`, and returns whether the client's statement must wait for their
/// answers.
#[inline(never)]
pub(crate) fn put_settings(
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
            // The statement may yet be rejected or go to another node. The server would then hold back its answers, and the
            // connection cannot return to the pool without them. The Flush makes the server send them.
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

/// True if this command cannot fail, and causes no ParameterStatus, which would end up in the response to the client's
/// statement.
fn is_silent(parsed: &mut ParseCache, backend: &ServerConn, text: &str) -> bool {
    if !can_parse(text.as_bytes()) {
        return false;
    }
    let query = parsed.get(text.as_bytes());
    let name = query.single().and_then(|statement| statement.kind.deferrable_setting());
    name.is_some_and(|name| backend.login.parameters.get(name).is_none())
}
