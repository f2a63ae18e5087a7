//! Converted configuration: text of the files, notes and errors.

use std::fmt::{Display, Write};

use zeroize::Zeroizing;

use state::config::{MAIN_CLUSTER, OTHER_DATABASES, is_passed_to_clusters, quote};

/// Beginnings of the parameters that the gateway and the console need, too.
const ALSO_IN_MAIN: [&str; 6] = [
    "auth_query",
    "authentication_timeout",
    "pgbouncer_",
    "reserved_connections",
    "sessions_per_child",
    "tcp_",
];

/// Length of a generated name of a cluster, without its number. It is a part of the paths of sockets.
const NAME_LENGTH: usize = 16;

/// The purpose of a configuration file.
#[derive(Default, PartialEq)]
pub(super) enum Part {
    /// The file of a service with one cluster.
    #[default]
    Whole,
    /// The main file of several clusters. It has no servers.
    Main,
    /// The file of the cluster with this name.
    Cluster(String),
}

/// Converts a source to the files of one service, with the main file first.
///
/// `convert` writes all settings for a cluster, or for none, and each [`Part`] keeps its own ones. A cluster is named after its
/// `first_database`.
pub(super) fn convert_service<T>(
    clusters: &[T],
    first_database: impl Fn(&T) -> Option<&str>,
    convert: impl Fn(Option<&T>, &mut Converted),
) -> Result<Vec<Converted>, String> {
    let convert = |cluster: Option<&T>, out: &mut Converted| {
        convert(cluster, out);
        out.add_pin_settings();
    };
    let mut main = Converted::default();
    let mut parts = Vec::new();
    match clusters {
        [] => return Err("error: the file has no database".to_owned()),
        [cluster] => convert(Some(cluster), &mut main),
        _ => {
            main.part = Part::Main;
            convert(None, &mut main);
            for cluster in clusters {
                let name = choose_name(first_database(cluster).unwrap_or_default(), &parts);
                let mut out =
                    Converted { part: Part::Cluster(name.clone()), rows: main.rows, ..Converted::default() };
                convert(Some(cluster), &mut out);
                let _ = write!(main.config, "\n# Databases on the servers in clusters/{name}\n{}", out.table);
                main.rows = out.rows;
                parts.push(out);
            }
        }
    }
    parts.insert(0, main);
    Ok(parts)
}

/// Returns a valid name for a cluster that differs from the earlier ones.
fn choose_name(database: &str, earlier: &[Converted]) -> String {
    let database = if matches!(database, "" | OTHER_DATABASES) { "others" } else { database };
    let allowed =
        |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '_' };
    let name: String = database.chars().take(NAME_LENGTH).map(allowed).collect();
    let is_taken = name == MAIN_CLUSTER || earlier.iter().any(|it| it.part == Part::Cluster(name.clone()));
    if is_taken { format!("{name}-{}", earlier.len() + 1) } else { name }
}

/// The files of one directory.
#[derive(Default)]
pub(super) struct Converted {
    pub(super) part: Part,
    /// pgbalancer.conf.
    pub(super) config: String,
    /// pool_hba.conf.
    pub(super) hba: String,
    /// pool_ident.conf; empty if none is needed.
    pub(super) ident: String,
    /// pool_passwd.
    pub(super) passwords: Zeroizing<String>,
    /// What remains to be done by hand, one line each.
    pub(super) notes: Vec<String>,
    /// Settings that cannot be expressed. With one of them, nothing is written.
    pub(super) errors: Vec<String>,
    /// The rows of a [`Part::Cluster`] for the table of databases in the main file.
    table: String,
    /// Number of rows, with those of earlier clusters.
    rows: usize,
    /// Title of a section that has no setting yet.
    title: Option<&'static str>,
}

impl Converted {
    /// Begins a row in the table of databases, and returns its number.
    pub(super) fn add_database(&mut self, name: &str) -> usize {
        let row = self.rows;
        self.rows += 1;
        self.set_text(&format!("database_name{row}"), name);
        if let Part::Cluster(cluster) = &self.part {
            let _ = writeln!(self.table, "database_cluster{row} = {}", quote(cluster));
        }
        row
    }

    /// pgbouncer leaves session state behind in transaction mode, where pgbalancer keeps the connection for it.
    fn add_pin_settings(&mut self) {
        let shares = |(name, value): (&str, &str)| {
            name.contains("pool_mode") && (value.contains("transaction") || value.contains("statement"))
        };
        if self.config.lines().filter_map(|line| line.split_once('=')).any(shares) {
            self.section("Session state");
            self.set("drop_empty_temp_tables", "on");
            self.note("pool_mode", "a client keeps its server connection while it has an advisory lock, a cursor WITH HOLD or rows in a \
                 temporary table; size the pools for that, and watch bctl sessions");
        }
    }

    /// True if these files decide about the logins to the console.
    pub(super) fn serves_console(&self) -> bool {
        !matches!(self.part, Part::Cluster(_))
    }

    /// Adds a rule for all clients to pool_hba.conf.
    pub(super) fn add_rule(&mut self, database: &str, user: &str, method: &str) {
        let _ = writeln!(self.hba, "local {database} {user} {method}\nhost {database} {user} all {method}");
    }

    /// Adds the fixed server user of a row in the table of databases.
    pub(super) fn set_server_user(&mut self, row: usize, user: &str, password: Option<&str>) {
        self.set_text(&format!("database_user{row}"), user);
        if let Some(password) = password {
            self.set_text(&format!("database_password{row}"), &stored(password));
        }
    }

    /// Starts a section with a comment.
    pub(super) fn section(&mut self, title: &'static str) {
        self.title = Some(title);
    }

    /// Adds a setting with a word or number, unless it belongs to another part.
    pub(super) fn set(&mut self, name: &str, value: impl Display) {
        let is_own = match self.part {
            Part::Whole => true,
            Part::Main => {
                is_passed_to_clusters(name) || ALSO_IN_MAIN.iter().any(|start| name.starts_with(start))
            }
            Part::Cluster(_) if name.starts_with("database_") => {
                let _ = writeln!(self.table, "{name} = {value}");
                return;
            }
            Part::Cluster(_) => !is_passed_to_clusters(name),
        };
        if is_own {
            if let Some(title) = self.title.take() {
                let _ = writeln!(self.config, "\n# {title}");
            }
            let _ = writeln!(self.config, "{name} = {value}");
        }
    }

    /// Adds a setting with a text.
    pub(super) fn set_text(&mut self, name: &str, value: &str) {
        self.set(name, quote(value));
    }

    /// Reports a setting without which clients would get other rights, limits or results.
    pub(super) fn error(&mut self, setting: impl Display, text: impl Display) {
        self.errors.push(format!("{setting}: {text}"));
    }

    /// Notes a setting that concerns only the operator.
    pub(super) fn note(&mut self, setting: impl Display, text: impl Display) {
        self.notes.push(format!("{setting}: {text}"));
    }

    /// Adds a user with a password, MD5 hash or SCRAM verifier.
    pub(super) fn add_user(&mut self, user: &str, password: &str) {
        let line = Zeroizing::new(format!("{user}:{}", *stored(password)));
        let is_storable = !user.is_empty()
            && !user.contains(':')
            && !user.starts_with('#')
            && !line.contains('\n')
            && (is_hash(password) || password.matches(':').count() != 2);
        let known = self.passwords.lines().find(|line| line.split(':').next() == Some(user));
        match known.map(|known| known == *line) {
            _ if password.is_empty() => {}
            Some(true) => {}
            Some(false) => self.error(format_args!("user {user}"), "a user can have only one password"),
            None if is_storable => self.passwords.extend([line.as_str(), "\n"]),
            None => self.error(format_args!("user {user}"), "pool_passwd cannot store this login"),
        }
    }
}

/// Returns a password in the format of pool_passwd.
pub(super) fn stored(password: &str) -> Zeroizing<String> {
    Zeroizing::new(format!("{}{password}", if is_hash(password) { "" } else { "TEXT" }))
}

pub(super) fn is_hash(password: &str) -> bool {
    is_verifier(password) || is_md5(password)
}

pub(super) fn is_verifier(password: &str) -> bool {
    password.starts_with("SCRAM-SHA-256$")
}

fn is_md5(password: &str) -> bool {
    password
        .strip_prefix("md5")
        .is_some_and(|rest| rest.len() == 32 && rest.bytes().all(|c| c.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_passwords_are_quoted() {
        let mut out = Converted::default();
        out.set_text("a", "x y");
        out.set_text("b", "it's");
        assert_eq!(out.config, "a = 'x y'\nb = E'it''s'\n");
        let md5 = format!("md5{}", "a".repeat(32));
        for (user, password) in
            [("ann", "x"), ("ann", "y"), ("bob", &md5), ("c:d", "x"), ("eve", "a:b:c"), ("fay", "")]
        {
            out.add_user(user, password);
        }
        assert_eq!(*out.passwords, format!("ann:TEXTx\nbob:{md5}\n"));
        assert_eq!(out.errors.len(), 3);
    }
}
