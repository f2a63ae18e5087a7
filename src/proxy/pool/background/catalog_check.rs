//! Runs the query of `routing/catalog/confirmation.rs` on an idle pooled connection that the sessions of clients also use.
//!
//! The catalog process maintains the *schema cache*, the definitions of a database's objects by which statements are routed. It
//! learns from the result whether that cache is still current, and so saves a login of its own.

use std::time::Instant;

use super::{Borrowed, borrow_connection, find_connection_to_borrow};
use crate::pool::connections::Connections;
use crate::pool::outbox::Outbox;
use crate::pool::{Holder, InternalQuery, Report, ServerConn, logins, own_statement_name};
use base::net::Transport;
use base::wire::backend;
use routing::catalog::confirmation::{PoolAnswer, PoolQuery, PoolResult, SQL};
use sql::quote_literal;

/// Overrides the settings of the clients for one transaction.
const OWN_SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY; SET LOCAL statement_timeout = 1000; \
     SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL jit = off; \
     SET LOCAL max_parallel_workers_per_gather = 0";

/// A check that a connection runs.
pub(in crate::pool) struct CatalogCheck {
    query: PoolQuery,
    /// True once the server has shown that the prepared statement still has pgbalancer's text. A client could have replaced it.
    is_genuine: bool,
    result: PoolResult,
}

/// Sends the check on an idle connection to its database, or reports at once that none is idle.
pub(in crate::pool) fn begin(
    table: &mut Connections,
    wire: &mut dyn Transport,
    outbox: &mut Outbox,
    query: PoolQuery,
    now: Instant,
) {
    let found = find_connection_to_borrow(table, query.node, |it| it.key.dbname() == query.dbname);
    let Some(slot) = found else {
        return outbox.reports.push(Report::Catalog(PoolAnswer { query, result: PoolResult::Busy }));
    };
    let connection = borrow_connection(table, slot, Holder::CatalogCheck, now);
    wire.send(connection.conn, &connection.put_catalog_check(&query.snapshot));
    connection.results.catalog_check =
        Some(Box::new(CatalogCheck { query, is_genuine: false, result: PoolResult::Failed }));
}

/// Handles a part of the response. After the last part, reports the result.
pub(in crate::pool) fn on_data(connection: &mut ServerConn, outbox: &mut Outbox, bytes: &[u8]) -> Borrowed {
    let mut check = connection.results.catalog_check.take().expect("the connection runs a check");
    let is_valid = connection.read_borrowed(bytes, |kind, body| check.on_message(kind, body)).is_some();
    if is_valid && !connection.outstanding.is_empty() {
        connection.results.catalog_check = Some(check);
        return Borrowed::Running;
    }
    // After an error it is unknown whether the server has the prepared statement, so the next check prepares it again.
    if matches!(check.result, PoolResult::Failed) {
        connection.remove_own_statement(&SQL);
    }
    outbox.reports.push(Report::Catalog(PoolAnswer { query: check.query, result: check.result }));
    if is_valid { Borrowed::Done } else { Borrowed::Broken }
}

impl ServerConn {
    /// Returns the messages of a check, and registers the responses that they will cause. `snapshot` is that of the last successful
    /// check: if it is unchanged, the query need not read the catalogs.
    ///
    /// The query is long, so it is prepared once for each connection. Clients use the same connection, and could replace the prepared
    /// statement with one that forges the result. So each check first reads the text of the statement back from the server.
    fn put_catalog_check(&mut self, snapshot: &str) -> Vec<u8> {
        let purpose = InternalQuery::CatalogQuery;
        let mut out = Vec::new();
        if !self.has_own_statement(&SQL) {
            let begin = format!("BEGIN; {OWN_SETTINGS}; SET LOCAL standard_conforming_strings = on");
            self.put_query(&mut out, begin.as_bytes(), purpose);
            self.put_own_statement(&mut out, &SQL);
            self.put_hidden_sync(&mut out, purpose);
            self.put_query(&mut out, b"COMMIT", purpose);
        }
        let name = own_statement_name(&SQL).escape_ascii().to_string();
        let text = format!(
            "{OWN_SETTINGS}; SELECT (SELECT statement FROM pg_prepared_statement() WHERE name = '{name}'); EXECUTE {name}({})",
            quote_literal(snapshot)
        );
        self.put_query(&mut out, text.as_bytes(), purpose);
        out
    }
}

impl CatalogCheck {
    /// Handles a message of the response. The first row has the text of the prepared statement, and the second one its result, which
    /// counts only if the text was right. Returns `None` if the connection cannot be used any more.
    fn on_message(&mut self, kind: u8, body: &[u8]) -> Option<()> {
        if kind != backend::DATA_ROW {
            return Some(());
        }
        let row: Vec<String> = backend::data_row(body).ok()?.into_iter().map(logins::text).collect();
        if self.is_genuine {
            self.result = PoolResult::Row(row);
        } else if row == [SQL.as_str()] {
            self.is_genuine = true;
        } else if row != [""] {
            // A client has replaced our prepared statement. Our EXECUTE now runs that client's text, which may leave any state on
            // the connection. (An empty text only means that the statement is missing.)
            return None;
        }
        Some(())
    }
}
