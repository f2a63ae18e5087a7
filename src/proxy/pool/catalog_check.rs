//! Runs the query of `routing/catalog/confirmation.rs` on an idle shared connection.

use std::time::Instant;

use super::{Holder, InternalQuery, Pool, Report, ServerConn, defaults, own_statement_name};
use base::net::Transport;
use base::types::PoolSlot;
use base::wire::backend;
use routing::catalog::confirmation::{PoolAnswer, PoolQuery, PoolResult, SQL};
use sql::quote_literal;
use state::shm::Purpose;

/// Overrides the settings of the clients for one transaction.
const OWN_SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY; SET LOCAL statement_timeout = 1000; \
     SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL jit = off; \
     SET LOCAL max_parallel_workers_per_gather = 0";

/// A check that a connection runs.
pub(super) struct CatalogCheck {
    query: PoolQuery,
    /// The statement has the text that pgbalancer has prepared. A client could replace it.
    is_genuine: bool,
    result: PoolResult,
}

impl Pool {
    /// Begins a check. [`Report::Catalog`] follows, unless the connection is lost.
    pub(crate) fn check_catalog(&mut self, wire: &mut dyn Transport, query: PoolQuery, now: Instant) {
        let found = self.find_connection_to_borrow(query.node, |it| it.key.dbname() == query.dbname);
        let Some(slot) = found else {
            return self.reports.push(Report::Catalog(PoolAnswer { query, result: PoolResult::Busy }));
        };
        let connection = self.borrow_connection(slot, Holder::CatalogCheck, now);
        wire.send(connection.conn, &connection.put_catalog_check(&query.snapshot));
        connection.results.catalog_check =
            Some(Box::new(CatalogCheck { query, is_genuine: false, result: PoolResult::Failed }));
    }

    /// Handles a part of the response, and releases the connection after the last one.
    pub(crate) fn on_catalog_check_data(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        bytes: &[u8],
        now: Instant,
    ) {
        let connection = self.held(slot);
        let mut check = connection.results.catalog_check.take().expect("the connection runs a check");
        let is_valid = connection.read_borrowed(bytes, |kind, body| check.on_message(kind, body)).is_some();
        if is_valid && !connection.outstanding.is_empty() {
            connection.results.catalog_check = Some(check);
            return;
        }
        if matches!(check.result, PoolResult::Failed) {
            connection.remove_own_statement(&SQL);
        }
        self.reports.push(Report::Catalog(PoolAnswer { query: check.query, result: check.result }));
        self.count_own_queries(Purpose::Catalog, 1);
        self.return_connection(wire, slot, is_valid, now);
    }
}

impl ServerConn {
    /// Returns the messages of a check, and expects their answers.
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
    /// Handles a message of the response. Returns `None` if the connection cannot be used any more.
    fn on_message(&mut self, kind: u8, body: &[u8]) -> Option<()> {
        if kind != backend::DATA_ROW {
            return Some(());
        }
        let row: Vec<String> = backend::data_row(body).ok()?.into_iter().map(defaults::text).collect();
        if self.is_genuine {
            self.result = PoolResult::Row(row);
        } else if row == [SQL.as_str()] {
            self.is_genuine = true;
        } else if row != [""] {
            // The statement of a client is running, and may leave any state.
            return None;
        }
        Some(())
    }
}
