//! The section `databases` of pgbouncer.ini, divided by server.

use std::collections::BTreeMap;

use super::ini::{Ini, parse_options};
use admin::pgbouncer::CONSOLE;

/// Directory of the servers' sockets in Debian and Red Hat.
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";

/// A line of the section.
pub(super) struct Database<'a> {
    pub(super) name: &'a str,
    pub(super) options: BTreeMap<String, String>,
    /// Hosts and port.
    pub(super) server: (String, String),
}

impl Database<'_> {
    /// Returns an option unless it is empty.
    pub(super) fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns an option, or else the setting of the section `pgbouncer`.
    pub(super) fn setting<'a>(&'a self, ini: &'a Ini, key: &str) -> Option<&'a str> {
        self.option(key).or(ini.non_empty(key))
    }
}

/// The databases of one server. The main file of several clusters has none.
#[derive(Default)]
pub(super) struct Cluster<'a> {
    /// Hosts and port.
    pub(super) server: (String, String),
    pub(super) databases: Vec<&'a Database<'a>>,
    /// Databases on other servers.
    pub(super) foreign: Vec<&'a Database<'a>>,
}

impl<'a> Cluster<'a> {
    /// Returns the `auth_user` for the file of the cluster, if one of its databases has lookups.
    pub(super) fn auth_user(&self, ini: &'a Ini) -> Option<&'a str> {
        let first = self.databases.iter().find_map(|&database| database.setting(ini, "auth_user"))?;
        Some(ini.non_empty("auth_user").unwrap_or(first))
    }
}

/// The kinds of pools that a file can give a client.
#[derive(Clone, Copy)]
pub(super) struct PoolModes {
    pub(super) has_session_pools: bool,
    /// True for `transaction` and `statement`.
    pub(super) has_shared_pools: bool,
}

impl PoolModes {
    /// Collects the modes of all databases and users.
    pub(super) fn of(ini: &Ini, databases: &[Database<'_>]) -> PoolModes {
        let of_databases =
            databases.iter().map(|it| it.setting(ini, "pool_mode").unwrap_or("session").to_owned());
        let options = ini.section("users").flat_map(|(_, text)| parse_options(text));
        let of_users = options.filter(|(key, _)| key == "pool_mode").map(|(_, mode)| mode);
        let modes: Vec<_> = of_databases.chain(of_users).collect();
        PoolModes {
            has_session_pools: modes.iter().any(|mode| mode == "session"),
            has_shared_pools: modes.iter().any(|mode| mode != "session"),
        }
    }
}

/// Returns all databases. The last line for a name counts.
pub(super) fn parse(ini: &Ini) -> Vec<Database<'_>> {
    // Without a host pgbouncer uses the directory of its own socket.
    let sockets = ini.get("unix_socket_dir").filter(|dir| !dir.is_empty()).unwrap_or(SOCKET_DIRECTORY);
    let mut databases: Vec<Database<'_>> = Vec::new();
    for (name, text) in ini.section("databases").filter(|(name, _)| *name != CONSOLE) {
        let mut options: BTreeMap<_, _> = parse_options(text).into_iter().collect();
        let mut take = |key: &str, default: &str| options.remove(key).unwrap_or_else(|| default.to_owned());
        let server = (take("host", sockets), take("port", "5432"));
        databases.retain(|database| database.name != name);
        databases.push(Database { name, options, server });
    }
    databases
}

/// Returns one cluster for each server, in the order of the file.
pub(super) fn divide<'a>(all: &'a [Database<'a>]) -> Vec<Cluster<'a>> {
    let mut clusters: Vec<Cluster<'_>> = Vec::new();
    for Database { server, .. } in all {
        if !clusters.iter().any(|cluster| cluster.server == *server) {
            let (databases, foreign) = all.iter().partition(|database| database.server == *server);
            clusters.push(Cluster { server: server.clone(), databases, foreign });
        }
    }
    clusters
}
