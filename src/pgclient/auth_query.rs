//! Passwords of users that are not in pool_passwd, read from a server (`auth_query`) and cached.
//! Any client can cause a query by connecting, so queries and answers are limited in number.

use std::collections::{HashMap, HashSet};
use std::fmt::Write;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::client::{Client, ClientError, Target};
use crate::auth::pool_passwd::Secret;

/// Maximum number of concurrent queries; further unknown users are rejected meanwhile.
const MAX_CONCURRENT_QUERIES: usize = 16;

/// Maximum number of cached answers.
const MAX_CACHED: usize = 4096;

/// Minimum age of an answer before a wrong password causes a new query.
const MIN_REQUERY_AGE: Duration = Duration::from_secs(5);

/// Cached state of a user.
#[derive(Debug, PartialEq, Eq)]
pub enum UserLookup {
    /// The user's secret; `None` if the user does not exist or has no password.
    Cached(Option<Rc<Secret>>),
    /// Unknown: the caller must start a query and call [`AuthQueryCache::query_started`].
    Missing,
    /// A query is running.
    Pending,
    /// Too many queries are running.
    TooManyQueries,
}

/// Cached answers and running queries of one process.
#[derive(Debug, Default)]
pub struct AuthQueryCache {
    cached: HashMap<String, (Instant, Option<Rc<Secret>>)>,
    running_queries: HashSet<String>,
}

impl AuthQueryCache {
    /// Looks up a user; ignores answers older than `expiry`.
    pub fn find(&self, user: &str, expiry: Duration, now: Instant) -> UserLookup {
        match self.cached.get(user) {
            Some((at, secret)) if now.saturating_duration_since(*at) < expiry => {
                UserLookup::Cached(secret.clone())
            }
            _ if self.running_queries.contains(user) => UserLookup::Pending,
            _ if self.running_queries.len() >= MAX_CONCURRENT_QUERIES => UserLookup::TooManyQueries,
            _ => UserLookup::Missing,
        }
    }

    /// Records that a query for the user was started.
    pub fn query_started(&mut self, user: &str) {
        self.running_queries.insert(user.to_owned());
    }

    /// Records the result of a query. Errors are not cached.
    pub fn answered(&mut self, user: &str, answer: &Result<Option<Rc<Secret>>, String>, now: Instant) {
        self.running_queries.remove(user);
        if let Ok(secret) = answer {
            if self.cached.len() >= MAX_CACHED {
                self.cached.clear();
            }
            self.cached.insert(user.to_owned(), (now, secret.clone()));
        }
    }

    /// Drops the answer after a wrong password, unless it is recent.
    /// The password may have been changed on the server.
    pub fn invalidate(&mut self, user: &str, now: Instant) {
        self.cached.retain(|of, (at, _)| of != user || now.saturating_duration_since(*at) < MIN_REQUERY_AGE);
    }

    /// Drops all answers; called when the configuration has changed.
    pub fn forget(&mut self) {
        self.cached.clear();
    }
}

/// The configured `auth_query`, with `$1` for the user name, and how to connect.
#[derive(Debug)]
pub struct UserQuery {
    pub target: Target,
    pub secret: Option<Secret>,
    pub query: String,
    /// Time limit for the connection including login, and again for the query.
    pub limit: Duration,
}

impl UserQuery {
    /// Queries a server for the user's secret. The error is for the log.
    pub fn fetch_secret(&self, user: &str) -> Result<Option<Secret>, String> {
        let rows = self.rows(user).map_err(|error| error.to_string())?;
        let [row] = rows.as_slice() else {
            return match rows.len() {
                0 => Ok(None),
                count => Err(format!("auth_query returned {count} rows")),
            };
        };
        match row.as_slice() {
            [_, None, ..] | [None] => Ok(None),
            [Some(name), Some(password), ..] if name == user => Ok(Secret::parse(password)),
            [Some(_), Some(_), ..] => Err("auth_query returned another user".to_owned()),
            [Some(password)] => Ok(Secret::parse(password)),
            _ => Err("auth_query returned a row without a user name".to_owned()),
        }
    }

    fn rows(&self, user: &str) -> Result<Vec<super::client::Row>, ClientError> {
        let mut client = Client::connect(&self.target, self.secret.as_ref(), self.limit)?;
        let query = self.query.trim().trim_end_matches(';');
        client.rows(&format!("PREPARE pgbalancer_auth_query AS {query}"), self.limit)?;
        client.rows(&format!("EXECUTE pgbalancer_auth_query ({})", quoted(user)), self.limit)
    }
}

/// Quotes a text as a literal that does not depend on `standard_conforming_strings`.
/// Requires UTF-8 as client encoding.
fn quoted(text: &str) -> String {
    let mut out = String::from("E'");
    for letter in text.chars() {
        match letter {
            '\'' | '\\' => out.extend(['\\', letter]),
            letter if letter.is_control() => {
                let _ = write!(out, "\\u{:04x}", u32::from(letter));
            }
            letter => out.push(letter),
        }
    }
    out.push('\'');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPIRY: Duration = Duration::from_secs(60);

    fn secret(text: &str) -> Option<Rc<Secret>> {
        Secret::parse(text).map(Rc::new)
    }

    #[test]
    fn answer_is_used_until_it_expires() {
        let (mut users, now) = (AuthQueryCache::default(), Instant::now());
        assert_eq!(users.find("ann", EXPIRY, now), UserLookup::Missing);
        users.query_started("ann");
        assert_eq!(users.find("ann", EXPIRY, now), UserLookup::Pending);
        users.answered("ann", &Ok(secret("pw")), now);
        users.answered("bob", &Ok(None), now);
        assert_eq!(users.find("ann", EXPIRY, now), UserLookup::Cached(secret("pw")));
        assert_eq!(users.find("bob", EXPIRY, now), UserLookup::Cached(None));
        assert_eq!(users.find("ann", EXPIRY, now + EXPIRY), UserLookup::Missing);
        users.invalidate("ann", now);
        assert_eq!(users.find("ann", EXPIRY, now), UserLookup::Cached(secret("pw")), "the answer is recent");
        users.invalidate("ann", now + MIN_REQUERY_AGE);
        assert_eq!(users.find("ann", EXPIRY, now + MIN_REQUERY_AGE), UserLookup::Missing);
        assert_eq!(users.find("bob", EXPIRY, now + MIN_REQUERY_AGE), UserLookup::Cached(None));
        users.answered("cy", &Err("no".to_owned()), now);
        assert_eq!(users.find("cy", EXPIRY, now), UserLookup::Missing);
        users.forget();
        assert_eq!(users.find("bob", EXPIRY, now), UserLookup::Missing);
    }

    #[test]
    fn queries_and_answers_are_limited() {
        let (mut users, now) = (AuthQueryCache::default(), Instant::now());
        for number in 0..MAX_CONCURRENT_QUERIES {
            users.query_started(&number.to_string());
        }
        assert_eq!(users.find("late", EXPIRY, now), UserLookup::TooManyQueries);
        for number in 0..=MAX_CACHED {
            users.answered(&number.to_string(), &Ok(None), now);
        }
        assert!(users.cached.len() <= MAX_CACHED && users.running_queries.is_empty());
    }

    #[test]
    fn user_name_is_quoted_safely() {
        for (name, literal) in [
            ("ann", "E'ann'"),
            ("o'b", "E'o\\'b'"),
            ("\\'; DROP--", "E'\\\\\\'; DROP--'"),
            ("a\nb", "E'a\\u000ab'"),
            ("\u{e4}", "E'\u{e4}'"),
        ] {
            assert_eq!(quoted(name), literal);
        }
    }
}
