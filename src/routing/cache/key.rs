//! Cache keys: user, database, settings, statement text, parameters and message sequence.

use std::hash::{BuildHasher, Hasher};

use foldhash::quality::FixedState;

use base::wire::single_execution::SingleExecution;

/// Complete cache key. The hash only locates the entry; the bytes are compared, so collisions are harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    bytes: Vec<u8>,
    hash: u64,
    /// Length of the prefix with user, database and text.
    statement_length: usize,
}

impl Key {
    /// Builds the key of a simple query. `settings`: the current role and all settings that affect results.
    pub fn of_query(user: &str, database: &str, settings: &[u8], text: &[u8]) -> Key {
        Key::new(&[user.as_bytes(), database.as_bytes(), text, settings, b"q"])
    }

    /// Builds the key of an extended-protocol request. Different message sequences get different responses.
    /// `statement`: text and types of the statement.
    pub fn of_execution(
        user: &str,
        database: &str,
        settings: &[u8],
        statement: (&[u8], &[u8]),
        execution: &SingleExecution<'_>,
    ) -> Key {
        let messages = [b'x', u8::from(execution.parse.is_some()), u8::from(execution.describes)];
        let (text, types) = statement;
        let bound = execution.bind_parameters();
        Key::new(&[user.as_bytes(), database.as_bytes(), text, settings, &messages, types, bound])
    }

    /// Joins the parts, each preceded by its length, so that different parts never give equal keys.
    fn new(parts: &[&[u8]]) -> Key {
        let bytes = joined(parts);
        let statement_length = parts.iter().take(3).map(|part| 8 + part.len()).sum();
        Key { hash: hash(&bytes), bytes, statement_length }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns an id of statement, user and database that does not depend on settings and parameters.
    pub(super) fn statement_id(&self) -> String {
        format!("{:x}", hash(self.bytes.get(..self.statement_length).unwrap_or_default()))
    }
}

/// Returns the ID that all keys of this statement have, without building a key.
pub(super) fn statement_id(user: &str, database: &str, text: &[u8]) -> String {
    format!("{:x}", hash(&joined(&[user.as_bytes(), database.as_bytes(), text])))
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = FixedState::default().build_hasher();
    hasher.write(bytes);
    hasher.finish()
}

/// True if `key` belongs to this statement.
pub(super) fn is_for_statement(key: &[u8], user: &str, database: &str, text: &[u8]) -> bool {
    key.starts_with(&joined(&[user.as_bytes(), database.as_bytes(), text]))
}

fn joined(parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(parts.iter().map(|part| 8 + part.len()).sum());
    for part in parts {
        bytes.extend_from_slice(&(part.len() as u64).to_ne_bytes());
        bytes.extend_from_slice(part);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_id_is_independent_of_settings() {
        let key = |settings, text| Key::of_query("u", "d", settings, text).statement_id();
        assert_eq!(key(b"a", b"q"), key(b"other", b"q"));
        assert_eq!(key(b"a", b"q"), statement_id("u", "d", b"q"));
        assert_ne!(key(b"a", b"q"), key(b"a", b"r"));
    }

    #[test]
    fn keys_differ_in_each_part_and_at_part_boundaries() {
        let key = |user, database, settings: &str, text: &str| {
            Key::of_query(user, database, settings.as_bytes(), text.as_bytes()).bytes
        };
        let keys = [
            key("u", "d", "s", "t"),
            key("ud", "", "s", "t"),
            key("v", "d", "s", "t"),
            key("u", "e", "s", "t"),
            key("u", "d", "r", "t"),
            key("u", "d", "s", "r"),
            key("u", "d", "", "ts"),
        ];
        for (at, one) in keys.iter().enumerate() {
            assert!(keys.iter().skip(at + 1).all(|other| one != other), "{at}");
        }
    }
}
