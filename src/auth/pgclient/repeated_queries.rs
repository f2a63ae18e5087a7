//! Runs the queries of a periodic check as prepared statements, in one round trip and one transaction.
//!
//! Planning the views of the statistics costs the server three times as much as running them, and each transaction copies
//! `pg_stat_activity` anew. The caller still runs one query after the other, and may choose the next one by the last result:
//!
//! | round | the caller runs | the server gets |
//! |---|---|---|
//! | 1 | A, B, C | A, then B, then C |
//! | 2 | A, B, C | three times PREPARE, then `EXECUTE a; EXECUTE b; EXECUTE c` |
//! | 3 | A, D, C | `EXECUTE a; EXECUTE b; EXECUTE c`, then D, then C |
//!
//! So each result is from its own round, and the server has produced the results in the order of the calls.
//! The queries must change nothing, since some run without being asked for.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use super::client::{Client, ClientError, Row};

/// The queries of one connection. By default, each is sent as it is.
#[derive(Debug, Default)]
pub struct RepeatedQueries {
    /// False behind a pooler, and after an error of a prepared statement.
    may_prepare: bool,
    /// Names of the statements that the connection has.
    prepared: BTreeSet<String>,
    /// The queries of the last round, up to the first one that has failed.
    last: Vec<String>,
}

/// The queries of one round, with one time limit for all.
pub struct QueryRound<'a> {
    client: &'a mut Client,
    deadline: Instant,
    /// Queries that have run already, with their rows.
    results: VecDeque<(String, Vec<Row>)>,
    /// `None` after a failed query.
    sent: Option<&'a mut Vec<String>>,
}

impl RepeatedQueries {
    /// Uses prepared statements, unless the connection may lead to a pooler.
    ///
    /// # Errors
    /// The query for the server process fails, or the time is over.
    pub fn of(client: &mut Client, limit: Duration) -> Result<RepeatedQueries, ClientError> {
        Ok(RepeatedQueries {
            may_prepare: client.has_announced_process(limit)?,
            ..RepeatedQueries::default()
        })
    }

    /// True if the connection is direct, and no prepared statement has failed.
    pub fn may_prepare(&self) -> bool {
        self.may_prepare
    }

    /// Begins a round, and runs the queries of the last one.
    ///
    /// # Errors
    /// The connection fails, or the time is over.
    pub fn begin<'a>(
        &'a mut self,
        client: &'a mut Client,
        limit: Duration,
    ) -> Result<QueryRound<'a>, ClientError> {
        let deadline = Instant::now() + limit;
        let queries = std::mem::take(&mut self.last);
        let mut results = VecDeque::new();
        if self.may_prepare && !queries.is_empty() {
            match self.execute(client, &queries, deadline) {
                Ok(rows) => results.extend(queries.into_iter().zip(rows)),
                Err(error) if error.is_connection_usable() => self.may_prepare = false,
                Err(error) => return Err(error),
            }
        }
        Ok(QueryRound { client, deadline, results, sent: Some(&mut self.last) })
    }

    fn execute(
        &mut self,
        client: &mut Client,
        queries: &[String],
        deadline: Instant,
    ) -> Result<Vec<Vec<Row>>, ClientError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut text = String::new();
        for query in queries {
            let name = statement_name(query);
            text.extend(["EXECUTE ", name.as_str(), "; "]);
            // Noted first: the server may still prepare it after the time is over.
            if self.prepared.insert(name.clone()) {
                client.rows(&format!("PREPARE {name} AS {query}"), left())?;
            }
        }
        client.results(&text, left())
    }
}

impl QueryRound<'_> {
    /// Returns the rows of a single SELECT.
    ///
    /// # Errors
    /// The query or the connection fails, or the time is over.
    pub fn rows(&mut self, query: &str) -> Result<Vec<Row>, ClientError> {
        let (text, rows) = match self.results.pop_front() {
            Some((text, rows)) if text == query => (text, Ok(rows)),
            _ => {
                // The other results would be older than this one.
                self.results.clear();
                let left = self.deadline.saturating_duration_since(Instant::now());
                (query.to_owned(), self.client.rows(query, left))
            }
        };
        match &mut self.sent {
            Some(sent) if rows.is_ok() => sent.push(text),
            sent => *sent = None,
        }
        rows
    }
}

/// Derives the name from the text, so that a name never stands for another query.
fn statement_name(query: &str) -> String {
    let mut hasher = DefaultHasher::new();
    query.hash(&mut hasher);
    format!("pgbalancer_{:x}", hasher.finish())
}
