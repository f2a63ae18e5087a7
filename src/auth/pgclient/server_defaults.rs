//! Names the parameters that must be equal wherever a session runs, and reads the values that a server gives them.
//!
//! `postgresql.conf` and `ALTER SYSTEM` are not replicated, so the servers of a cluster can differ in these *server defaults*. The
//! pool corrects the differences (`proxy/pool/logins/server_defaults.rs`), `doctor` reports them, and the query cache
//! has their values in its keys.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::client::{Client, ClientError};
use base::wire::sqlstate;
use sql::quote_literal;
use state::shm::stable_hash;

/// The parameters that any user can set, and that change how values are read, computed or written, spelled as in `pg_settings`.
///
/// The role, the read-only settings, resources and planner settings are left out, because a standby may need its own values.
pub const PARAMETERS: &str = "array_nulls,backslash_quote,bytea_output,client_encoding,DateStyle,default_text_search_config,\
    default_transaction_isolation,extra_float_digits,gin_fuzzy_search_limit,IntervalStyle,lc_monetary,lc_numeric,lc_time,\
    quote_all_identifiers,row_security,search_path,standard_conforming_strings,TimeZone,timezone_abbreviations,\
    transform_null_equals,xmlbinary,xmloption";

/// Such parameters of PostgreSQL's own extensions, with their built-in values. `pg_settings` lacks them until the library is loaded.
pub const EXTENSION_PARAMETERS: [(&str, &str); 3] = [
    ("pg_trgm.similarity_threshold", "0.3"),
    ("pg_trgm.strict_word_similarity_threshold", "0.5"),
    ("pg_trgm.word_similarity_threshold", "0.6"),
];

const ISOLATION: &str = "default_transaction_isolation";

/// True if the name is one of [`PARAMETERS`], in upper or lower case.
pub fn is_parameter(name: &[u8]) -> bool {
    PARAMETERS.split(',').any(|it| it.as_bytes().eq_ignore_ascii_case(name))
}

/// True if a standby would reject all queries with this value (`check_transaction_isolation`, `GetSerializableTransactionSnapshot`).
pub fn is_only_for_primary(name: &str, value: &str) -> bool {
    (name, value) == (ISOLATION, "serializable")
}

/// Values by their names in lower case.
///
/// They are kept in one text, in which a zero byte ends each name and each value. The pool compares, hashes and sends them as a part of
/// each connection's key, which would be slower with a map.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServerValues(pub String);

impl ServerValues {
    /// Returns names and values. If the text was cut off, its incomplete end is left out.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut parts = self.0.split_inclusive('\0').filter_map(|part| part.strip_suffix('\0'));
        std::iter::from_fn(move || parts.next().zip(parts.next()))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(it, _)| *it == name).map(|(_, value)| value)
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for ServerValues {
    /// Sorts the values by name. Of two with the same name, the later one counts.
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> ServerValues {
        let sorted: BTreeMap<_, _> = pairs.into_iter().collect();
        ServerValues(sorted.into_iter().flat_map(|(name, value)| [name, "\0", value, "\0"]).collect())
    }
}

/// The defaults that one of pgbalancer's own connections sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeenDefaults {
    /// The values of the server. Those that a default of the connection's role or database hides are missing.
    pub values: ServerValues,
    /// `default_transaction_isolation`, wherever it comes from; empty if it is unknown.
    pub isolation: String,
}

/// Reads the server defaults. `reset_val` shows them although each query of a [`Client`] begins with settings of its own.
///
/// # Errors
/// The query fails, or the time is over.
pub fn query(client: &mut Client, limit: Duration) -> Result<SeenDefaults, ClientError> {
    let of_extensions = EXTENSION_PARAMETERS.map(|(name, value)| {
        format!(" UNION ALL SELECT '{name}', coalesce(current_setting('{name}', true), '{value}')")
    });
    // The server's `client_encoding` usually follows the database, so it says nothing about other databases.
    let sql = format!(
        "SELECT name, reset_val, name IN (SELECT lower(split_part(unnest(setconfig), '=', 1)) FROM pg_db_role_setting \
         WHERE setrole IN (0, to_regrole(quote_ident(session_user))::oid) \
         AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))) \
         FROM (SELECT lower(name) AS name, reset_val FROM pg_settings \
         WHERE name = ANY ('{{{PARAMETERS}}}') AND name <> 'client_encoding'{}) settings",
        of_extensions.concat()
    );
    let rows = client.rows(&sql, limit)?;
    let all = rows.iter().filter_map(|row| match row.as_slice() {
        [Some(name), Some(value), Some(is_hidden)] => Some((name.as_str(), value.as_str(), is_hidden == "t")),
        _ => None,
    });
    let isolation = all.clone().find(|(name, ..)| *name == ISOLATION).map_or("", |(_, value, _)| value);
    let values = all.filter(|(.., is_hidden)| !is_hidden).map(|(name, value, _)| (name, value)).collect();
    Ok(SeenDefaults { values, isolation: isolation.to_owned() })
}

/// Returns a hash of the value of each of these custom settings. Applications keep keys in them, so the values themselves are dropped.
///
/// A missing setting counts as empty, because that is what an open connection shows after a reload has removed it.
///
/// # Errors
/// The query fails, or the time is over.
pub fn query_custom(client: &mut Client, names: &[String], limit: Duration) -> Result<Vec<u64>, ClientError> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let list: Vec<String> = names.iter().map(|name| quote_literal(name)).collect();
    let sql = format!(
        "SELECT coalesce(current_setting(name, true), '') FROM unnest(ARRAY[{}]) name",
        list.join(", ")
    );
    match client.rows(&sql, limit) {
        // An extension may hide one of its settings from this user. That must not keep the others from being compared.
        Err(ClientError::Server { code, .. }) if code == sqlstate::INSUFFICIENT_PRIVILEGE => {
            if names.len() == 1 {
                return Ok(vec![0]);
            }
            let (first, second) = names.split_at(names.len() / 2);
            Ok([query_custom(client, first, limit)?, query_custom(client, second, limit)?].concat())
        }
        rows => Ok(rows?.iter().map(stable_hash).collect()),
    }
}

#[test]
fn text_that_was_cut_off_has_only_complete_values() {
    let mut values: ServerValues =
        [("timezone", "UTC"), ("lc_time", ""), ("timezone", "CET")].into_iter().collect();
    assert_eq!(Vec::from_iter(values.iter()), [("lc_time", ""), ("timezone", "CET")]);
    values.0.pop();
    assert_eq!((values.get("lc_time"), values.get("timezone")), (Some(""), None));
}
