//! Converts the authentication of pgbouncer. The result admits no client that pgbouncer refuses.
//!
//! pgbouncer knows only the users of `auth_file` and `auth_query`, also with `trust` and `cert`. So the lines of
//! pool_hba.conf get the names of `auth_file`, and the option `auth_query=1`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

use super::databases::{Cluster, Database};
use super::ini::{Ini, ReadFile, beside};
use super::output::{Converted, Part, is_hash, is_verifier, stored};
use super::skipped_rules::reason_to_skip;
use super::userlist;
use admin::pgbouncer::CONSOLE;
use auth::hba::{self, IDENT_FILE, RuleText, quote};
use auth::pgclient::auth_query::OWNER_RULE;
use state::config::OTHER_DATABASES;

/// Has the result of pgbouncer's default: a role without a valid password has a row, too.
const DEFAULT_QUERY: &str = "SELECT rolname, CASE WHEN coalesce(rolvaliduntil >= now(), true) THEN rolpassword END \
    FROM pg_authid WHERE rolcanlogin AND rolname = $1";

/// The settings with the users of the console.
const CONSOLE_LISTS: [&str; 2] = ["admin_users", "stats_users"];

/// A line of `auth_hba_file`.
enum HbaLine {
    Rule(RuleText),
    /// Replaces a line that has no effect in pgbouncer.
    Comment(String),
}

/// A login of the file that the checks can use.
struct CheckLogin<'a> {
    user: &'a str,
    /// The password in the line of a database. Otherwise pool_passwd has it.
    own_password: Option<&'a str>,
    database: &'a str,
}

struct Access<'a> {
    ini: &'a Ini,
    cluster: &'a Cluster<'a>,
    /// The user of the lookups, if a database has any.
    auth_user: Option<&'a str>,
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
    let mut access = Access { ini, cluster, auth_user: cluster.auth_user(ini), users: BTreeMap::new() };
    if let Some(file) = access.common("auth_file") {
        let place = beside(path, file);
        match read(&place) {
            Ok(text) => access.users = userlist::parse(&text, &place, out),
            Err(error) => out.error(format_args!("auth_file = {file}"), error),
        }
    }
    if out.part == Part::Main {
        let names: Vec<_> = CONSOLE_LISTS.iter().flat_map(|key| access.console_users(key)).collect();
        access.users.retain(|user, _| names.contains(&user.as_str()));
    }
    for (user, password) in &access.users {
        out.add_user(user, password);
    }
    access.write_lookup(out);
    let rules = if access.auth_type() == "hba" { access.read_rules(path, read, out) } else { Vec::new() };
    let has_console = out.serves_console() && access.write_console_users(&rules, out);
    if !has_console && cluster.databases.iter().any(|database| database.name == OTHER_DATABASES) {
        // pgbouncer never connects this name to a server.
        out.add_rule(&quote(CONSOLE), "all", "reject");
    }
    match access.auth_type() {
        "hba" => access.copy_rules(&rules, out),
        _ => access.write_auth_type(out),
    }
}

impl<'a> Access<'a> {
    fn common(&self, key: &str) -> Option<&'a str> {
        self.ini.non_empty(key)
    }

    fn console_users(&self, key: &str) -> Vec<&'a str> {
        self.common(key).unwrap_or_default().split([',', ' ']).filter(|name| !name.is_empty()).collect()
    }

    fn auth_type(&self) -> &str {
        self.common("auth_type").unwrap_or("md5")
    }

    fn write_lookup(&self, out: &mut Converted) {
        let Some(user) = self.auth_user else {
            out.set_text("auth_query", "");
            if out.part != Part::Main {
                self.write_check_login(out);
            }
            return;
        };
        let mut databases = self.cluster.databases.clone();
        databases.retain(|it| it.setting(self.ini, "auth_user").is_some());
        let queries: BTreeSet<_> = databases.iter().map(|&it| it.setting(self.ini, "auth_query")).collect();
        if queries.len() > 1 {
            out.error("auth_query", "use the same query for all databases of a server");
        }
        let query = queries.first().copied().flatten().unwrap_or(DEFAULT_QUERY);
        out.set_text("auth_user", user);
        out.set_text("auth_query", query);
        // A user may have access only to the database of its own lookups.
        let logins = databases
            .iter()
            .filter_map(|&it| self.lookup_database(it).zip(it.setting(self.ini, "auth_user")));
        if let Some((name, user)) = logins.min_by_key(|(name, _)| *name == OTHER_DATABASES) {
            out.set_text("sr_check_user", user);
            set_check_database(name, out);
        }
        let places: BTreeSet<_> = databases.iter().map(|&it| self.lookup_database(it)).collect();
        let is_own = |it: &'a Database<'a>| self.lookup_database(it) == it.option("dbname").or(Some(it.name));
        match Vec::from_iter(places).as_slice() {
            [None, ..] => out.error(
                "auth_dbname",
                "must be a database on the same server: set it in each line of [databases]",
            ),
            [Some(name)] if *name != OTHER_DATABASES => out.set_text("auth_dbname", name),
            _ if databases.into_iter().all(is_own) => {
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

    /// Gives the checks a login of the file if the line has several hosts. Only the checks can tell that these are all standbys,
    /// and until then the first one counts as the primary and gets all sessions.
    fn write_check_login(&self, out: &mut Converted) {
        let (hosts, _) = &self.cluster.server;
        let advice = "set it to a user with pg_monitor";
        if !hosts.contains(',') {
            let hint = format_args!("{advice}, so that pgbalancer notices failures before clients do");
            return out.note("sr_check_user", hint);
        }
        let Some(CheckLogin { user, own_password, database }) = self.find_check_login() else {
            return out.note(
                "sr_check_user",
                format_args!("{advice}; until then only the first of {hosts} is used, because the checks can use no login of the file"),
            );
        };
        out.set_text("sr_check_user", user);
        if let Some(password) = own_password {
            out.set_text("sr_check_password", &stored(password));
        }
        set_check_database(database, out);
        out.note("sr_check_user", format_args!("the checks of {hosts} log in as {user}; better {advice}"));
    }

    /// Returns the login that the servers most likely accept. A SCRAM verifier cannot log in without a client.
    fn find_check_login(&self) -> Option<CheckLogin<'_>> {
        let databases =
            || self.cluster.databases.iter().map(|it| (*it, it.option("dbname").unwrap_or(it.name)));
        // The clients of a name with a fixed user are refused while the checks cannot log in. So nothing is guessed then.
        if databases().any(|(it, _)| it.option("user").is_some()) {
            return databases().find_map(|(it, database)| {
                let (user, own_password) = (it.option("user")?, it.option("password"));
                let password = own_password.or(self.users.get(user).map(String::as_str));
                (database != OTHER_DATABASES && !password.is_some_and(is_verifier)).then_some(CheckLogin {
                    user,
                    own_password,
                    database,
                })
            });
        }
        let (_, database) = databases().min_by_key(|(_, name)| *name == OTHER_DATABASES)?;
        // A user of the console may have no role, and an MD5 hash is of no use if the server asks for SCRAM.
        let is_for_console =
            |user: &str| CONSOLE_LISTS.iter().any(|key| self.console_users(key).contains(&user));
        let usable = self.users.iter().filter(|(_, password)| !is_verifier(password));
        let (user, _) = usable.min_by_key(|(user, password)| {
            (is_for_console(user), password.is_empty() || is_hash(password), *user != database)
        })?;
        Some(CheckLogin { user, own_password: None, database })
    }

    /// Returns the real database in which pgbouncer looks up the clients of a database, if this cluster has it.
    fn lookup_database(&self, database: &'a Database<'_>) -> Option<&'a str> {
        let name = database.setting(self.ini, "auth_dbname").unwrap_or(database.name);
        let Cluster { server, databases, foreign } = self.cluster;
        let find = |name: &str| databases.iter().chain(foreign).find(|database| database.name == name);
        let found = find(name).or_else(|| find(OTHER_DATABASES))?;
        (found.server == *server).then(|| found.option("dbname").unwrap_or(name))
    }

    /// Writes the users that can log in to the console. Returns false if there are none.
    fn write_console_users(&self, rules: &[HbaLine], out: &mut Converted) -> bool {
        // A file without servers cannot run auth_query.
        let knows_others = matches!(self.auth_type(), "any" | "pam" | "ldap")
            || (out.part != Part::Main && self.common("auth_user").and(self.common("auth_dbname")).is_some());
        // pgbouncer admits its own system user under this name, without an entry in auth_file.
        let is_own_login = |rule: &RuleText| {
            rule.method == "peer"
                && rule.options.is_empty()
                && rule.databases == CONSOLE
                && rule.users.as_ref().is_some_and(|users| *users == [CONSOLE])
        };
        let has_own_login =
            rules.iter().any(|line| matches!(line, HbaLine::Rule(rule) if is_own_login(rule)))
                && !self.users.contains_key(CONSOLE);
        if has_own_login {
            let _ = writeln!(out.hba, "local {CONSOLE} {CONSOLE} peer");
            if !knows_others {
                let _ = writeln!(out.hba, "host {CONSOLE} {CONSOLE} all reject");
            }
        }
        let mut has_users = false;
        for key in CONSOLE_LISTS {
            let names = self.console_users(key).into_iter();
            let (known, unknown): (Vec<_>, Vec<_>) = names.partition(|name| {
                knows_others || self.users.contains_key(*name) || (has_own_login && *name == CONSOLE)
            });
            for name in &unknown {
                out.note(key, format_args!("omitted {name}, which is not in auth_file"));
            }
            if !known.is_empty() {
                out.set_text(&format!("pgbouncer_{key}"), &known.join(", "));
                has_users = true;
            }
        }
        has_users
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
            if is_closed { "reject" } else { method }
        };
        let mut names: BTreeMap<_, _> =
            self.cluster.databases.iter().map(|it| (it.name, treatment(it))).collect();
        let others = names.remove(OTHER_DATABASES).unwrap_or(method);
        names.insert(CONSOLE, method);
        let exceptions =
            names.into_iter().filter(|(_, own)| *own != others).map(|(name, own)| (quote(name), own));
        let kinds: &[_] =
            if method == "cert" { &[("hostssl", "all")] } else { &[("local", ""), ("host", "all")] };
        for (databases, method) in exceptions.chain([("all".to_owned(), others)]) {
            for &(kind, address) in kinds {
                let [kind, databases, address, method, options] =
                    [kind, &databases, address, method, options].map(str::to_owned);
                self.write_rule(&RuleText { kind, databases, users: None, address, method, options }, out);
            }
        }
    }

    /// Returns the rules of `auth_hba_file`, and copies `auth_ident_file`.
    fn read_rules(&self, path: &Path, read: ReadFile<'_>, out: &mut Converted) -> Vec<HbaLine> {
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
        let file = place("auth_hba_file");
        let text = read_file("auth_hba_file");
        out.ident = if self.common("auth_ident_file").is_some() {
            read_file("auth_ident_file")
        } else {
            String::new()
        };
        if has_patterns(&out.ident) {
            out.error(
                "auth_ident_file",
                "pgbouncer supports no groups and regular expressions: remove their lines",
            );
        }
        let maps = out.ident.clone();
        let mut include =
            |name: &str| if name == IDENT_FILE { Ok(maps.clone()) } else { read(&beside(&file, name)) };
        let mut lines = Vec::new();
        for (number, line) in (1_u32..).zip(text.lines()) {
            let place = format!("{}:{number}", file.display());
            match reason_to_skip(line, &maps) {
                Ok(Some(reason)) => {
                    out.note(
                        place,
                        format_args!("now a comment, because pgbouncer ignores a line with {reason}"),
                    );
                    lines.push(HbaLine::Comment(format!("# {line}  # pgbouncer ignores {reason}\n")));
                }
                Ok(None) => {
                    for (_, rule) in hba::split_rules(line, &mut include) {
                        match rule {
                            Ok(rule) => lines.push(HbaLine::Rule(rule)),
                            Err(text) => out.error(&place, text),
                        }
                    }
                }
                Err(text) => out.error(place, text),
            }
        }
        lines
    }

    fn copy_rules(&self, lines: &[HbaLine], out: &mut Converted) {
        for line in lines {
            match line {
                HbaLine::Rule(rule) => self.write_rule(rule, out),
                HbaLine::Comment(text) => out.hba.push_str(text),
            }
        }
    }

    /// Writes a rule for the users that pgbouncer knows. The others must not reach a later rule.
    fn write_rule(&self, rule: &RuleText, out: &mut Converted) {
        // For a name without lookups, `database_auth_user` leaves only the users of pool_passwd.
        let has_lookup = self.auth_user.is_some();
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
        // pool_passwd lacks these users, so auth_query would decide about them.
        let without_password =
            list(covered.clone().filter(|(_, password)| password.is_empty()).map(|(user, _)| user));
        if has_password && has_lookup {
            write(&without_password, "reject");
        }
        if !has_lookup && is_trusting {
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

fn set_check_database(name: &str, out: &mut Converted) {
    if name != OTHER_DATABASES {
        out.set_text("sr_check_database", name);
        out.set_text("health_check_database", name);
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
        || (has_roles
            && !text.contains('(')
            && !text.contains("current_")
            && text.matches("from").count() == 1)
}
