//! Converts the authentication of pgbouncer. The result admits no client that pgbouncer refuses.
//!
//! pgbouncer knows only the users of `auth_file` and `auth_query`, also with `trust` and `cert`. So the lines of
//! pool_hba.conf get the names of `auth_file`, and the option `auth_query=1`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;
use std::path::Path;

use super::databases::{Cluster, Database};
use super::ini::{Ini, ReadFile, beside, parse_users};
use super::output::Converted;
use crate::admin::pgbouncer::CONSOLE;
use crate::auth::hba::{self, IDENT_FILE, RuleText, quote};
use crate::auth::pgclient::auth_query::OWNER_RULE;
use crate::state::config::OTHER_DATABASES;

/// Has the result of pgbouncer's default: a role without a valid password has a row, too.
const DEFAULT_QUERY: &str = "SELECT rolname, CASE WHEN coalesce(rolvaliduntil >= now(), true) THEN rolpassword END \
    FROM pg_authid WHERE rolcanlogin AND rolname = $1";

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
    let rules = if access.auth_type() == "hba" { access.read_rules(path, read, out) } else { Vec::new() };
    let has_console = access.write_console_users(&rules, out);
    access.reject_names(has_console, out);
    match access.auth_type() {
        "hba" => access.copy_rules(&rules, out),
        _ => access.write_auth_type(out),
    }
}

impl<'a> Access<'a> {
    fn common(&self, key: &str) -> Option<&'a str> {
        self.ini.non_empty(key)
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
        let query = query.unwrap_or(DEFAULT_QUERY);
        out.set_text("auth_user", user);
        out.set_text("auth_query", query);
        out.set_text("sr_check_user", user);
        let places: BTreeSet<_> =
            self.databases(true).into_iter().map(|it| self.lookup_database(it)).collect();
        // The user may have no access to the database postgres.
        if let Some(name) = places.iter().flatten().find(|name| **name != OTHER_DATABASES) {
            out.set_text("sr_check_database", name);
            out.set_text("health_check_database", name);
        }
        let is_own = |it: &'a Database<'a>| self.lookup_database(it) == it.option("dbname").or(Some(it.name));
        match Vec::from_iter(places).as_slice() {
            [None, ..] => out.error("auth_dbname", "must be a database on the same server"),
            [Some(name)] if *name != OTHER_DATABASES => out.set_text("auth_dbname", name),
            _ if self.databases(true).into_iter().all(is_own) => {
                out.set_text("auth_dbname", "");
                if !reads_only_roles(query) {
                    out.note(
                        "auth_query",
                        format_args!("in each database, its functions and tables {OWNER_RULE}"),
                    );
                }
            }
            _ if reads_only_roles(query) => {
                out.note(
                    "auth_query",
                    "runs in the database postgres (auth_dbname): grant its privileges there",
                );
            }
            _ => {
                out.error("auth_query", "may find other users in each database: set one auth_dbname, or none")
            }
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
    fn write_console_users(&self, rules: &[RuleText], out: &mut Converted) -> bool {
        let knows_others = matches!(self.auth_type(), "any" | "pam" | "ldap")
            || self.common("auth_user").and(self.common("auth_dbname")).is_some();
        // pgbouncer admits its own system user under this name, without an entry in auth_file.
        let is_own_login = |rule: &RuleText| {
            rule.method == "peer"
                && rule.options.is_empty()
                && rule.databases == CONSOLE
                && rule.users.as_ref().is_some_and(|users| *users == [CONSOLE])
        };
        let has_own_login = rules.iter().any(is_own_login) && !self.users.contains_key(CONSOLE);
        if has_own_login {
            let _ = writeln!(out.hba, "local {CONSOLE} {CONSOLE} peer");
            if !knows_others {
                let _ = writeln!(out.hba, "host {CONSOLE} {CONSOLE} all reject");
            }
        }
        let mut has_users = false;
        for key in ["admin_users", "stats_users"] {
            let names =
                self.common(key).unwrap_or_default().split([',', ' ']).filter(|name| !name.is_empty());
            let (known, unknown): (Vec<_>, Vec<_>) = names.partition(|name| {
                knows_others || self.users.contains_key(*name) || has_own_login && *name == CONSOLE
            });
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

    /// Returns the rules of `auth_hba_file`, and copies `auth_ident_file`.
    fn read_rules(&self, path: &Path, read: ReadFile<'_>, out: &mut Converted) -> Vec<RuleText> {
        let place = |key| beside(path, self.common(key).unwrap_or_default());
        let mut read_file = |key| {
            let file = place(key);
            let text =
                read(&file).inspect_err(|error| out.error(format_args!("{key} = {}", file.display()), error));
            let text = text.unwrap_or_default();
            if text.lines().any(|line| line.ends_with('\\')) {
                out.error(file.display(), "join the lines that end with a backslash");
            }
            text
        };
        let (file, text) = (place("auth_hba_file"), read_file("auth_hba_file"));
        out.ident = self.common("auth_ident_file").map(|_| read_file("auth_ident_file")).unwrap_or_default();
        if has_patterns(&out.ident) {
            out.error(
                "auth_ident_file",
                "pgbouncer supports no groups and regular expressions: remove their lines",
            );
        }
        let mut include =
            |name: &str| if name == IDENT_FILE { Ok(out.ident.clone()) } else { read(&beside(&file, name)) };
        let mut rules = Vec::new();
        for (line, rule) in hba::split_rules(&text, &mut include) {
            let place = format!("{}:{line}", file.display());
            match rule {
                Ok(rule) if is_valid_in_pgbouncer(&rule) => rules.push(rule),
                Ok(_) => out.error(place, "pgbouncer does not support this line: remove it"),
                Err(text) => out.error(place, text),
            }
        }
        rules
    }

    fn copy_rules(&self, rules: &[RuleText], out: &mut Converted) {
        let has_lookup = !self.databases(true).is_empty();
        if has_lookup && !self.databases(false).is_empty() {
            out.error("auth_user", "with auth_type = hba, set it for all databases of a server or for none");
        }
        rules.iter().for_each(|rule| self.write_rule(rule, has_lookup, out));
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
        // pool_passwd lacks these users, so auth_query would decide about them.
        let without_password =
            list(covered.clone().filter(|(_, password)| password.is_empty()).map(|(user, _)| user));
        if runs_query {
            write(&without_password, "reject");
        }
        if !has_lookup && (is_trusting || runs_query) {
            write(&list(covered.map(|(user, _)| user)), &own);
            write(&all, "reject");
        } else if is_trusting {
            write(&without_password, &own);
            write(&all, &format!("{} auth_query=1", own.trim_end()));
        } else {
            write(&all, &own);
        }
    }
}

/// True if a map has names that would stand for several users in pool_ident.conf.
fn has_patterns(maps: &str) -> bool {
    let lines = maps.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut words = lines.flat_map(str::split_whitespace).map(|word| word.replace('"', ""));
    words.any(|word| word.starts_with('/') || word.starts_with("group:"))
}

fn list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    names.map(|name| quote(name)).collect::<Vec<_>>().join(",")
}

/// True if the query has the same result in all databases: it reads only the roles, and calls no function.
fn reads_only_roles(query: &str) -> bool {
    let text = query.to_ascii_lowercase().replace("pg_catalog.", "").replace("now()", "");
    let has_roles =
        ["pg_authid", "pg_shadow"].iter().any(|table| text.contains(&format!(" from {table} where ")));
    query == DEFAULT_QUERY
        || has_roles && !text.contains('(') && !text.contains("current_") && text.matches("from").count() == 1
}

/// False for the lines that pgbouncer skips, such as those with host names.
fn is_valid_in_pgbouncer(rule: &RuleText) -> bool {
    let address = rule.address.split(['/', ' ']).next().unwrap_or_default();
    !matches!(rule.method.as_str(), "pam" | "ident")
        && !rule.kind.ends_with("gssenc")
        && (matches!(address, "" | "all") || address.parse::<IpAddr>().is_ok())
}
