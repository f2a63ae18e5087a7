//! Converts the authentication of pgbouncer. The result admits no client that pgbouncer refuses.
//!
//! pgbouncer knows only the users of `auth_file` and `auth_query`, also with `trust` and `cert`. pool_hba.conf has no
//! such condition, so its lines get the names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;
use std::path::Path;

use super::databases::{Cluster, Database};
use super::ini::{Ini, ReadFile, beside, parse_users};
use super::output::Converted;
use crate::admin::pgbouncer::CONSOLE;
use crate::auth::hba::{self, RuleText, quote};
use crate::config::OTHER_DATABASES;
use crate::pgclient::auth_query::DIRECT_QUERY;

struct Access<'a> {
    ini: &'a Ini,
    cluster: &'a Cluster<'a>,
    /// Users and passwords of `auth_file`. The last line of a user counts.
    users: BTreeMap<String, String>,
}

/// Writes the authentication, and the logins of the checks.
pub(super) fn convert(
    ini: &Ini,
    cluster: &Cluster<'_>,
    path: &Path,
    read: ReadFile<'_>,
    out: &mut Converted,
) {
    out.section("Authentication: pool_hba.conf and pool_passwd");
    let mut access = Access { ini, cluster, users: BTreeMap::new() };
    if let Some(file) = access.common("auth_file") {
        match read(&beside(path, file)) {
            Ok(text) => access.users.extend(parse_users(&text)),
            Err(error) => out.error(format_args!("auth_file = {file}"), error),
        }
    }
    access.users.iter().for_each(|(user, password)| out.add_user(user, password));
    access.write_lookup(out);
    let has_console = access.write_console_users(out);
    access.reject_names(has_console, out);
    match access.auth_type() {
        "hba" => access.copy_rules(&beside(path, ini.get("auth_hba_file").unwrap_or_default()), read, out),
        _ => access.write_auth_type(out),
    }
}

impl<'a> Access<'a> {
    fn common(&self, key: &str) -> Option<&'a str> {
        self.ini.get(key).filter(|value| !value.is_empty())
    }

    fn setting(&self, database: &'a Database<'_>, key: &str) -> Option<&'a str> {
        database.option(key).or(self.common(key))
    }

    fn auth_type(&self) -> &str {
        self.common("auth_type").unwrap_or("md5")
    }

    /// Returns the databases with, or without, `auth_user`.
    fn databases(&self, has_lookup: bool) -> Vec<&'a Database<'a>> {
        let databases = self.cluster.databases.iter().copied();
        databases.filter(|database| self.setting(database, "auth_user").is_some() == has_lookup).collect()
    }

    fn write_lookup(&self, out: &mut Converted) {
        let settings = |database| ["auth_user", "auth_query"].map(|key| self.setting(database, key));
        let lookups: BTreeSet<_> = self.databases(true).into_iter().map(settings).collect();
        let Some(&[Some(user), query]) = lookups.first() else {
            out.set_text("auth_query", "");
            let hint =
                "set it to a user with pg_monitor, so that pgbalancer notices failures before clients do";
            return out.note("sr_check_user", hint);
        };
        if lookups.len() > 1 {
            out.error("auth_user, auth_query", "use the same values for all databases of a server");
        }
        let query = query.unwrap_or(DIRECT_QUERY);
        out.set_text("auth_user", user);
        out.set_text("auth_query", query);
        out.set_text("sr_check_user", user);
        if !query.contains('.') && !query.contains("pg_") {
            out.note(
                "auth_query",
                "runs with search_path = pg_catalog: name the schema of its function or table",
            );
        }
        let places: BTreeSet<_> =
            self.databases(true).into_iter().map(|it| self.lookup_database(it)).collect();
        match Vec::from_iter(places).as_slice() {
            [None, ..] => out.error("auth_dbname", "must be a database on the same server"),
            [Some(name)] if *name != OTHER_DATABASES => out.set_text("auth_dbname", name),
            _ if reads_only_roles(query) => {
                out.note(
                    "auth_query",
                    "runs in the database postgres (auth_dbname): grant its privileges there",
                );
            }
            _ => out.error("auth_query", "may find other users in each database: set one auth_dbname"),
        }
    }

    /// Returns the real database in which pgbouncer looks up the clients of a database, if this cluster has it.
    fn lookup_database(&self, database: &'a Database<'_>) -> Option<&'a str> {
        let name = self.setting(database, "auth_dbname").unwrap_or(database.name);
        let Cluster { server, databases, foreign } = self.cluster;
        let find = |name: &str| databases.iter().chain(foreign).find(|database| database.name == name);
        let found = find(name).or_else(|| find(OTHER_DATABASES))?;
        (found.server == **server).then(|| found.option("dbname").unwrap_or(name))
    }

    /// Writes the users that can log in to the console. Returns false if there are none.
    fn write_console_users(&self, out: &mut Converted) -> bool {
        // `trust` and `cert` run no `auth_query`, and a rule may have these methods.
        let knows_others = matches!(self.auth_type(), "any" | "pam" | "ldap")
            || !matches!(self.auth_type(), "trust" | "cert" | "hba")
                && self.common("auth_user").and(self.common("auth_dbname")).is_some();
        let mut has_users = false;
        for key in ["admin_users", "stats_users"] {
            let names =
                self.common(key).unwrap_or_default().split([',', ' ']).filter(|name| !name.is_empty());
            let (known, unknown): (Vec<_>, Vec<_>) =
                names.partition(|name| knows_others || self.users.contains_key(*name));
            unknown
                .iter()
                .for_each(|name| out.note(key, format_args!("omitted {name}, which is not in auth_file")));
            if !known.is_empty() {
                out.set_text(&format!("pgbouncer_{key}"), &known.join(", "));
                has_users = true;
            }
        }
        has_users
    }

    /// Rejects the names that the table of databases admits, but that pgbouncer does not connect to this server.
    fn reject_names(&self, has_console: bool, out: &mut Converted) {
        if self.cluster.databases.iter().any(|database| database.name == OTHER_DATABASES) {
            let foreign = self.cluster.foreign.iter().map(|database| database.name);
            for name in foreign.chain((!has_console).then_some(CONSOLE)) {
                out.add_rule(&quote(name), "all", "reject");
            }
        }
    }

    fn write_auth_type(&self, out: &mut Converted) {
        let (method, options) = match self.auth_type() {
            method @ ("md5" | "scram-sha-256" | "cert" | "trust") => (method, ""),
            "any" => ("trust", ""),
            "plain" => ("password", ""),
            "pam" => ("pam", "pamservice=pgbouncer"),
            "ldap" => ("ldap", self.common("auth_ldap_options").unwrap_or_default()),
            other => return out.error(format_args!("auth_type = {other}"), "no counterpart"),
        };
        let treatment = |database: &'a Database<'a>| {
            let is_closed = self.auth_type() == "any" && database.option("user").is_none();
            (if is_closed { "reject" } else { method }, self.setting(database, "auth_user").is_some())
        };
        let console = (method, self.common("auth_user").is_some());
        let mut names: BTreeMap<_, _> =
            self.cluster.databases.iter().map(|it| (it.name, treatment(it))).collect();
        let others = names.remove(OTHER_DATABASES).unwrap_or(console);
        names.insert(CONSOLE, console);
        let exceptions =
            names.into_iter().filter(|(_, own)| *own != others).map(|(name, own)| (quote(name), own));
        let kinds: &[_] =
            if method == "cert" { &[("hostssl", "all")] } else { &[("local", ""), ("host", "all")] };
        for (databases, (method, has_lookup)) in exceptions.chain([("all".to_owned(), others)]) {
            for &(kind, address) in kinds {
                let [kind, databases, address, method, options] =
                    [kind, &databases, address, method, options].map(str::to_owned);
                self.write_rule(
                    &RuleText { kind, databases, users: None, address, method, options },
                    has_lookup,
                    out,
                );
            }
        }
    }

    fn copy_rules(&self, file: &Path, read: ReadFile<'_>, out: &mut Converted) {
        let text = match read(file) {
            Ok(text) => text,
            Err(error) => return out.error(format_args!("auth_hba_file = {}", file.display()), error),
        };
        if text.lines().any(|line| line.ends_with('\\')) {
            out.error(file.display(), "join the lines that end with a backslash");
        }
        let has_lookup = !self.databases(true).is_empty();
        if has_lookup && !self.databases(false).is_empty() {
            out.error("auth_user", "with auth_type = hba, set it for all databases of a server or for none");
        }
        for (line, rule) in hba::split_rules(&text, &mut |name| read(&beside(file, name))) {
            let place = format!("{}:{line}", file.display());
            match rule {
                Ok(rule) if is_valid_in_pgbouncer(&rule) => self.write_rule(&rule, has_lookup, out),
                Ok(_) => out.error(place, "pgbouncer does not support this line: remove it"),
                Err(text) => out.error(place, text),
            }
        }
    }

    /// Writes a rule for the users that pgbouncer knows. The others must not reach a later rule.
    fn write_rule(&self, rule: &RuleText, has_lookup: bool, out: &mut Converted) {
        let sslmode = self.common("client_tls_sslmode").unwrap_or_default();
        let requires_certificate = sslmode.starts_with("verify");
        let kind = match (rule.kind.as_str(), requires_certificate || sslmode == "require") {
            ("hostnossl", true) => return,
            ("host", true) => "hostssl",
            (kind, _) => kind,
        };
        // With `password`, the server would check unknown users. `md5` accepts the same passwords of known ones.
        let method = if rule.method == "password" { "md5" } else { &rule.method };
        if requires_certificate && kind != "local" && !matches!(method, "cert" | "reject") {
            out.error(
                format_args!("client_tls_sslmode = {sslmode}"),
                "only the method cert requires a certificate",
            );
        }
        let has_password = matches!(method, "md5" | "scram-sha-256");
        let is_trusting = matches!(method, "trust" | "cert" | "peer") && self.auth_type() != "any";
        if is_trusting && has_lookup && !self.is_lookup_redundant() {
            let text =
                "this method does not run auth_query: list the users in auth_file, and remove auth_user";
            out.error(method, text);
        }
        let covered =
            self.users.iter().filter(|(user, _)| rule.users.as_ref().is_none_or(|it| it.contains(user)));
        let all = rule.users.as_ref().map_or("all".to_owned(), |users| list(users.iter()));
        let own = format!("{method} {}", rule.options);
        let mut write = |users: &str, method: &str| {
            if !users.is_empty() {
                let start = format!("{kind} {} {users} {}", rule.databases, rule.address);
                let _ = writeln!(out.hba, "{} {}", start.trim_end(), method.trim_end());
            }
        };
        let runs_query = has_password && !self.databases(true).is_empty();
        if runs_query {
            // pool_passwd lacks these users, so auth_query would find a password for them.
            write(
                &list(covered.clone().filter(|(_, password)| password.is_empty()).map(|(user, _)| user)),
                "reject",
            );
        }
        if !has_lookup && (is_trusting || runs_query) {
            write(&list(covered.map(|(user, _)| user)), &own);
            write(&all, "reject");
        } else {
            write(&all, &own);
        }
    }

    /// True if the server itself refuses all users that `auth_query` does not find.
    fn is_lookup_redundant(&self) -> bool {
        self.databases(true)
            .into_iter()
            .all(|it| it.option("user").or(self.setting(it, "auth_query")).is_none())
    }
}

fn list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    names.map(|name| quote(name)).collect::<Vec<_>>().join(",")
}

/// True if the query has the same result in all databases: it reads only the roles, and calls no function.
fn reads_only_roles(query: &str) -> bool {
    let text = query.to_ascii_lowercase().replace("pg_catalog.", "").replace("now()", "");
    let has_roles =
        ["pg_authid", "pg_shadow"].iter().any(|table| text.contains(&format!(" from {table} where ")));
    query == DIRECT_QUERY
        || has_roles && !text.contains('(') && !text.contains("current_") && text.matches("from").count() == 1
}

/// False for the lines that pgbouncer skips, such as those with host names.
fn is_valid_in_pgbouncer(rule: &RuleText) -> bool {
    let address = rule.address.split(['/', ' ']).next().unwrap_or_default();
    !matches!(rule.method.as_str(), "pam" | "ident")
        && !rule.kind.ends_with("gssenc")
        && (matches!(address, "" | "all") || address.parse::<IpAddr>().is_ok())
}
