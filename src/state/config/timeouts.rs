//! Time limits of a session (`query_timeout` and others), with values for single users, roles and databases.

use std::num::NonZeroU32;
use std::time::Duration;

use super::Config;
use super::unit::{self, Unit};

/// Longest time limit in milliseconds, about 25 days.
const MAX_MILLIS: i64 = i32::MAX as i64;

/// A time limit; it may be off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeout(Option<NonZeroU32>);

impl Timeout {
    /// Creates a limit; zero turns it off.
    pub fn from_millis(millis: u32) -> Timeout {
        Timeout(NonZeroU32::new(millis))
    }

    /// Returns the limit that ends first.
    #[must_use]
    pub fn shorter(self, other: Timeout) -> Timeout {
        Timeout(self.0.into_iter().chain(other.0).min())
    }

    /// Returns the time, or `None` without a limit.
    #[inline]
    pub fn get(self) -> Option<Duration> {
        self.0.map(|millis| Duration::from_millis(millis.get().into()))
    }
}

/// The time limits that apply to a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    /// `query_timeout`: for a statement, from sending it to a server until its end.
    pub query: Timeout,
    /// `transaction_timeout`.
    pub transaction: Timeout,
    /// `idle_transaction_timeout`: between two statements of a transaction.
    pub idle_transaction: Timeout,
    /// `query_wait_timeout`: for a statement that waits for a server connection.
    pub query_wait: Timeout,
}

/// The properties of a session for which a limit can be set. The first matching one decides.
const SCOPES: [&str; 3] = ["user", "role", "database"];

impl Config {
    /// Returns the time limits for a user with these roles in this database.
    pub fn timeouts(&self, user: &str, roles: &[String], database: &str) -> Timeouts {
        let find = |general: &str, list: &str| {
            let matches = |scope: &str, name: &str| match scope {
                "user" => name == user,
                "role" => roles.iter().any(|role| role == name),
                _ => name == database,
            };
            let entry = SCOPES.iter().find_map(|scope| {
                entries(list).flatten().find(|entry| entry.scope == *scope && matches(scope, entry.name))
            });
            entry.map_or_else(|| parse(general).unwrap_or_default(), |entry| entry.timeout)
        };
        Timeouts {
            query: find(&self.query_timeout, &self.query_timeout_list),
            transaction: find(&self.transaction_timeout, &self.transaction_timeout_list),
            idle_transaction: find(&self.idle_transaction_timeout, &self.idle_transaction_timeout_list),
            query_wait: find(&self.query_wait_timeout, &self.query_wait_timeout_list),
        }
    }

    /// True if a time limit depends on the roles of the user.
    pub fn has_timeouts_for_roles(&self) -> bool {
        let lists = [
            &self.query_timeout_list,
            &self.transaction_timeout_list,
            &self.idle_transaction_timeout_list,
            &self.query_wait_timeout_list,
        ];
        lists.iter().any(|list| entries(list).flatten().any(|entry| entry.scope == "role"))
    }
}

/// An item of a list of time limits.
struct Entry<'a> {
    scope: &'a str,
    name: &'a str,
    timeout: Timeout,
}

/// Checks a time limit for the parameter table.
pub(super) fn check(text: &str) -> Result<String, String> {
    parse(text).map(|_| text.trim().to_owned())
}

/// Checks a list of time limits for the parameter table.
pub(super) fn check_list(text: &str) -> Result<String, String> {
    entries(text).try_for_each(|entry| entry.map(drop)).map(|()| text.to_owned())
}

fn entries(text: &str) -> impl Iterator<Item = Result<Entry<'_>, String>> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(parse_entry)
}

fn parse_entry(item: &str) -> Result<Entry<'_>, String> {
    // The name may contain colons.
    let parts = item.split_once(':').and_then(|(scope, rest)| Some((scope.trim(), rest.rsplit_once(':')?)));
    match parts {
        Some((scope, (name, time))) if SCOPES.contains(&scope) && !name.trim().is_empty() => {
            Ok(Entry { scope, name: name.trim(), timeout: parse(time)? })
        }
        _ => Err(format!("\"{item}\" is not user:name:time, role:name:time or database:name:time")),
    }
}

/// Parses a time: seconds, as in pgbouncer, or a whole number with a unit.
fn parse(text: &str) -> Result<Timeout, String> {
    let millis = match text.trim().parse::<f64>() {
        // At least 1 ms, because 0 means no limit.
        Ok(seconds) if seconds > 0.0 => (seconds * 1000.0).round().max(1.0) as i64,
        Ok(0.0) => 0,
        Ok(_) => return Err(format!("\"{text}\" is not a time of at least 0")),
        Err(_) => unit::parse(text, Unit::Milliseconds)?,
    };
    match u32::try_from(millis) {
        Ok(fits) if millis <= MAX_MILLIS => Ok(Timeout::from_millis(fits)),
        _ if millis < 0 => Err(format!("\"{text}\" is not a time of at least 0")),
        _ => Err(format!("\"{text}\" is longer than 24 days")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds_unless_they_have_a_unit() {
        for (text, millis) in [
            ("0", 0),
            ("30", 30_000),
            ("0.2", 200),
            ("0.0001", 1),
            ("200ms", 200),
            ("1min", 60_000),
            (" 5 s ", 5000),
        ] {
            assert_eq!(parse(text), Ok(Timeout::from_millis(millis)), "{text}");
        }
        for (wrong, why) in [
            ("", "not a whole number"),
            ("-1", "at least 0"),
            ("-1s", "at least 0"),
            ("x", "not a whole number"),
            ("5 parsecs", "unknown unit"),
            ("nan", "at least 0"),
            ("inf", "longer than 24 days"),
            ("1e99", "longer than 24 days"),
            ("25d", "longer than 24 days"),
        ] {
            let error = parse(wrong).unwrap_err();
            assert!(error.contains(why), "{wrong:?}: {error}");
        }
    }

    #[test]
    fn user_precedes_role_and_database() {
        let mut config = Config {
            query_timeout: "9".to_owned(),
            query_timeout_list: "database:shop:4, role:app:3,user:ann:2,role:b:1,user:odd:name:1ms"
                .to_owned(),
            idle_transaction_timeout_list: "database:shop:0".to_owned(),
            idle_transaction_timeout: "7".to_owned(),
            ..Config::default()
        };
        let roles = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        for (user, of, database, millis) in [
            ("ann", roles(&["app"]), "shop", 2000),
            ("bob", roles(&["b", "app"]), "shop", 3000),
            ("bob", roles(&[]), "shop", 4000),
            ("bob", roles(&["x"]), "ann", 9000),
            ("odd:name", roles(&[]), "shop", 1),
        ] {
            let found = config.timeouts(user, &of, database);
            assert_eq!(found.query, Timeout::from_millis(millis), "{user} {of:?} {database}");
            let idle = if database == "shop" { None } else { Some(Duration::from_secs(7)) };
            assert_eq!(found.idle_transaction.get(), idle, "0 in a list turns the limit off");
        }
        assert!(config.has_timeouts_for_roles());
        config.query_timeout_list = "user:role:1".to_owned();
        assert!(!config.has_timeouts_for_roles());
    }

    #[test]
    fn invalid_lists_are_rejected() {
        assert!(check_list("").is_ok());
        for (wrong, why) in [
            ("ann:5", "is not user:name:time"),
            ("user:ann", "is not user:name:time"),
            ("user::5", "is not user:name:time"),
            ("group:ann:5", "is not user:name:time"),
            ("user:ann:x", "not a whole number"),
            ("user:ann:5,bob", "is not user:name:time"),
        ] {
            let error = check_list(wrong).unwrap_err();
            assert!(error.contains(why), "{wrong:?}: {error}");
        }
    }
}
