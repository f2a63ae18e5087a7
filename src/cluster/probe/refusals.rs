//! Remembers the queries that a server refuses for a lasting reason, so that the check does not fill its log with errors.
//!
//! Aurora, for example, has no WAL receiver and rejects most WAL functions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use auth::pgclient::client::{ClientError, Row};
use auth::pgclient::repeated_queries::QueryRound;

/// Errors that a repetition would get again: `feature_not_supported`, `undefined_function`, `insufficient_privilege`, and
/// `object_not_in_prerequisite_state`, with which Aurora demands `wal_level = logical`.
const LASTING_ERRORS: [&str; 4] = ["0A000", "42883", "42501", "55000"];

/// Time after which a refused query is tried again, since a privilege may have been granted.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// The refused queries of one connection. A new connection may lead to another server, and starts without any.
#[derive(Debug, Default)]
pub struct Refusals {
    /// The error of each query, and its time.
    errors: BTreeMap<String, (String, Instant)>,
}

impl Refusals {
    /// Runs a query, or returns `None` if the server has refused it lately. Adds the error of such a query to `seen`.
    ///
    /// # Errors
    /// The query fails for another reason.
    pub(super) fn rows(
        &mut self,
        round: &mut QueryRound<'_>,
        query: &str,
        seen: &mut Vec<String>,
    ) -> Result<Option<Vec<Row>>, ClientError> {
        self.errors.retain(|_, (_, at)| at.elapsed() < RETRY_INTERVAL);
        if let Some((error, _)) = self.errors.get(query) {
            seen.push(error.clone());
            return Ok(None);
        }
        match round.rows(query) {
            Err(ClientError::Server { code, text }) if LASTING_ERRORS.contains(&code.as_str()) => {
                seen.push(text.clone());
                self.errors.insert(query.to_owned(), (text, Instant::now()));
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
