//! Converted configuration: text of the files, notes and errors.

use std::fmt::{Display, Write};

use zeroize::Zeroizing;

/// Result of a conversion for one cluster.
#[derive(Default)]
pub(super) struct Converted {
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
    /// Number of the cluster, from 0.
    cluster: usize,
}

impl Converted {
    pub(super) fn for_cluster(cluster: usize) -> Converted {
        Converted { cluster, ..Converted::default() }
    }

    /// Adds a port. Each further cluster gets the next one.
    pub(super) fn set_port(&mut self, name: &str, first: impl Display) {
        match first.to_string().parse::<u16>() {
            Ok(port) => self.set(name, usize::from(port) + self.cluster),
            Err(_) => self.error(name, format_args!("{first} is not a port")),
        }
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
    pub(super) fn section(&mut self, title: &str) {
        let _ = writeln!(self.config, "\n# {title}");
    }

    /// Adds a setting with a word or number.
    pub(super) fn set(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.config, "{name} = {value}");
    }

    /// Adds a setting with a text.
    pub(super) fn set_text(&mut self, name: &str, value: &str) {
        // Values cannot contain the quote around them, nor end with a backslash.
        let is_plain = |quote: char| !value.contains([quote, '\n']) && !value.ends_with('\\');
        match (is_plain('\''), is_plain('"')) {
            (true, _) => self.set(name, format_args!("'{value}'")),
            (false, true) => self.set(name, format_args!("\"{value}\"")),
            (false, false) => {
                self.error(name, "the value contains both kinds of quotes, or ends with a backslash")
            }
        }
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
fn stored(password: &str) -> Zeroizing<String> {
    Zeroizing::new(format!("{}{password}", if is_hash(password) { "" } else { "TEXT" }))
}

fn is_hash(password: &str) -> bool {
    password.starts_with("SCRAM-SHA-256$") || is_md5(password)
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
        out.set_text("c", "'\"");
        assert_eq!((out.config.as_str(), out.errors.len()), ("a = 'x y'\nb = \"it's\"\n", 1));
        let md5 = format!("md5{}", "a".repeat(32));
        for (user, password) in
            [("ann", "x"), ("ann", "y"), ("bob", &md5), ("c:d", "x"), ("eve", "a:b:c"), ("fay", "")]
        {
            out.add_user(user, password);
        }
        assert_eq!(*out.passwords, format!("ann:TEXTx\nbob:{md5}\n"));
        assert_eq!(out.errors.len(), 4);
    }
}
