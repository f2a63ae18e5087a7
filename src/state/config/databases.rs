//! The table of databases (`database_nameN` and others): what the name that a client asks for stands for.

use std::collections::{BTreeSet, HashSet};

use super::load::ConfigBuilder;
use super::param::Group;
use super::table::of_group;
use super::{Config, ConfigError, PerNode, PoolMode, ReadAfterWrite};
use base::wire::startup::PHYSICAL_REPLICATION;

/// Maximum number of rows.
pub const MAX_DATABASES: usize = 4096;

/// Name of the row for all names without a row of their own.
pub const OTHER_DATABASES: &str = "*";

/// Settings for which the beginning of `database_connect_query` can give the clients a default.
const DEFAULT_OPTIONS: [&str; 3] = ["client_encoding", "datestyle", "timezone"];

/// Length to which PostgreSQL cuts the names of users, databases and applications.
pub const MAX_NAME: usize = 63;

/// The properties of a database that cannot change during a session.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct DatabaseTarget {
    /// Name on the servers.
    pub dbname: String,
    /// Server user of all clients.
    pub user: Option<String>,
    /// Runs on new server connections, and after their reset.
    pub connect_query: Option<String>,
    /// Whether sessions share server connections, if that differs from the common `pool_mode`.
    pub shares_connections: Option<bool>,
    pub is_read_only: bool,
}

impl DatabaseTarget {
    /// Returns the properties of a database without a row.
    pub fn plain(name: &str) -> DatabaseTarget {
        DatabaseTarget { dbname: name.to_owned(), ..DatabaseTarget::default() }
    }
}

impl Config {
    /// True if clients can use only the names in the table.
    pub fn has_database_table(&self) -> bool {
        self.database_name.ids().next().is_some() || self.is_further_cluster()
    }

    /// Returns the number of the row for the name that a client asks for, unless that belongs to another cluster.
    pub fn find_database(&self, name: &str) -> Option<usize> {
        // Each cluster may have a row for physical replication.
        let own =
            self.database_name.own_values().find(|(row, listed)| *listed == name && self.is_own_row(*row));
        own.map(|(row, _)| row)
            .or_else(|| self.find_in_all_clusters(name).filter(|row| self.is_own_row(*row)))
    }

    /// Returns the first row for a name, or else the row for all other names.
    pub(super) fn find_in_all_clusters(&self, name: &str) -> Option<usize> {
        let find = |wanted: &str| self.database_name.own_values().find(|(_, name)| *name == wanted);
        find(name).or_else(|| find(OTHER_DATABASES)).map(|(row, _)| row)
    }

    /// Returns the name on the servers for the name that a client asks for.
    pub fn real_database(&self, name: &str) -> String {
        self.database_target(self.find_database(name), name).dbname
    }

    /// Returns what a name stands for in this row of the common configuration.
    pub fn database_target(&self, row: Option<usize>, name: &str) -> DatabaseTarget {
        let Some(row) = row else { return DatabaseTarget::plain(name) };
        let text = |values: &PerNode<String>| {
            let text = values.get(row);
            (!text.is_empty()).then(|| text.clone())
        };
        let shares = self.database_pool_mode.own(row).map(|mode| self.shares_connections_in(*mode));
        let (_, connect_query) = split_defaults(self.database_connect_query.get(row));
        DatabaseTarget {
            dbname: text(&self.database_dbname).unwrap_or_else(|| name.to_owned()),
            user: text(&self.database_user),
            connect_query: (!connect_query.is_empty()).then(|| connect_query.to_owned()),
            shares_connections: shares.filter(|shares| *shares != self.shares_connections()),
            is_read_only: *self.database_read_only.get(row),
        }
    }

    /// Returns the startup options for the clients of this configuration's row that have no own value.
    pub fn default_options(&self) -> Vec<(&str, &str)> {
        self.database_row
            .map(|row| split_defaults(self.database_connect_query.get(row)).0)
            .unwrap_or_default()
    }

    /// Returns the users that run `auth_query` for single names, in place of `auth_user`.
    pub fn further_auth_users(&self) -> BTreeSet<&str> {
        let users = self.database_auth_user.own_values().map(|(_, user)| user.as_str());
        users.filter(|user| !user.is_empty() && *user != self.auth_user).collect()
    }

    /// Returns the configuration for the clients that ask for this name.
    pub fn for_database(&self, name: &str) -> Config {
        self.find_database(name).map_or_else(|| self.clone(), |row| self.for_database_row(row))
    }

    /// Returns the configuration in which the values of a row replace the common ones.
    pub fn for_database_row(&self, row: usize) -> Config {
        let has_lookups = self.database_auth_user.own(row).is_none_or(|user| !user.is_empty());
        macro_rules! with {
            ($( $common:ident = $own:ident ),*) => {
                Config {
                    database_row: Some(row),
                    auth_query: if has_lookups { self.auth_query.clone() } else { String::new() },
                    has_commit_readers: self.has_commit_readers || self.has_row_that_reads_commits(),
                    follows_instances: self.follows_instances && self.database_read_after_write.own(row).is_none(),
                    $( $common: self.$own.own(row).unwrap_or(&self.$common).to_owned(), )*
                    ..self.clone()
                }
            };
        }
        with!(
            pool_mode = database_pool_mode,
            default_pool_size = database_pool_size,
            min_pool_size = database_min_pool_size,
            reserve_pool_size = database_reserve_pool_size,
            query_wait_timeout = database_query_wait_timeout,
            read_after_write = database_read_after_write
        )
    }

    /// Returns `pool_mode` for a user and the name that it asks for.
    pub fn pool_mode_of(&self, name: &str, user: &str) -> PoolMode {
        let row = self.find_database(name);
        let of_database = || self.database_pool_mode.own(row?).copied();
        self.user_pool_mode(row, user).or_else(of_database).unwrap_or(self.pool_mode)
    }

    /// Returns the database for the logins of `auth_user` that concern no database of a client.
    pub fn auth_user_database(&self) -> &str {
        if self.auth_dbname.is_empty() { &self.sr_check_database } else { &self.auth_dbname }
    }

    /// True if the sessions of any database may share server connections.
    pub fn may_share_connections(&self) -> bool {
        self.shares_connections()
            || super::lists::modes(&self.user_pool_mode_list)
                .any(|(_, mode)| self.shares_connections_in(mode))
            || self.database_pool_mode.own_values().any(|(_, mode)| self.shares_connections_in(*mode))
    }

    fn has_row_that_reads_commits(&self) -> bool {
        let mode = |row| *self.database_read_after_write.own(row).unwrap_or(&self.read_after_write);
        self.database_name.ids().any(|row| mode(row) == ReadAfterWrite::Global)
    }
}

/// Splits `database_connect_query` into the leading `SET name = value` of [`DEFAULT_OPTIONS`], and the other statements.
///
/// These become startup options. As statements they would replace the values of a driver, and RESET would undo them.
fn split_defaults(mut query: &str) -> (Vec<(&str, &str)>, &str) {
    let mut options = Vec::new();
    loop {
        let (first, rest) = query.split_once(';').unwrap_or((query, ""));
        let Some(option) = default_option(first) else { return (options, query) };
        options.push(option);
        query = rest.trim();
    }
}

/// Returns the name and the value of such a statement, if the value is a word or a plain literal.
fn default_option(statement: &str) -> Option<(&str, &str)> {
    let (name, value) = statement.strip_prefix("SET ")?.split_once(" = ")?;
    let value = value.trim();
    let is_plain = match value.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        Some(text) => !text.contains(['\'', '\\']),
        None => {
            !["default", "local"].iter().any(|word| value.eq_ignore_ascii_case(word))
                && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        }
    };
    (is_plain && DEFAULT_OPTIONS.contains(&name)).then(|| (name, value.trim_matches('\'')))
}

/// Checks the name of a user or database for the parameter table.
pub(super) fn check_name(name: &str) -> Result<String, String> {
    match name.len() {
        ..=MAX_NAME => Ok(name.to_owned()),
        _ => Err(format!("a name has at most {MAX_NAME} bytes")),
    }
}

/// Checks that each row is complete, and has a name of its own.
pub(super) fn check(builder: &ConfigBuilder) -> Vec<ConfigError> {
    let config = &builder.config;
    let mut names = HashSet::new();
    let rows: BTreeSet<usize> =
        of_group(Group::Databases).flat_map(|param| (param.field)(config).ids()).collect();
    let check_row = |row: usize| {
        let name = config.database_name.get(row);
        let text = if name.is_empty() {
            format!("database_name{row} is missing")
        } else if !names.insert((name, (name == PHYSICAL_REPLICATION).then(|| config.cluster_of_row(row)))) {
            format!("database_name{row}: \"{name}\" is in the table twice")
        } else if config.database_user.get(row).is_empty() && !config.database_password.get(row).is_empty() {
            format!("database_password{row} needs database_user{row}")
        } else {
            return None;
        };
        let place = of_group(Group::Databases).find_map(|param| builder.place_of(param.name, Some(row)));
        Some(ConfigError { place: place.cloned(), text })
    };
    rows.into_iter().filter_map(check_row).collect()
}

#[test]
fn incomplete_and_ambiguous_rows_are_errors() {
    for (text, expected) in [
        ("database_user7 = a", "database_name7 is missing"),
        ("database_name0 = a\ndatabase_name900 = a", "database_name900: \"a\" is in the table twice"),
        ("database_name0 = a\ndatabase_password0 = b", "database_password0 needs database_user0"),
    ] {
        let parsed = super::parse_text(text, "f".as_ref(), &|_| Err(std::io::ErrorKind::NotFound.into()));
        assert_eq!(parsed.unwrap_err().errors[0].text, expected);
    }
}

/// True for the databases that CREATE DATABASE usually copies. That fails while they have a connection.
pub fn is_template(dbname: &str) -> bool {
    matches!(dbname, "template0" | "template1")
}
