//! Converted configuration: text of the files, and notes on settings without a counterpart.

use std::fmt::{Display, Write};

use zeroize::Zeroizing;

/// Result of a conversion.
#[derive(Default)]
pub(super) struct Converted {
    /// pgbalancer.conf.
    pub(super) config: String,
    /// pool_hba.conf.
    pub(super) hba: String,
    /// pool_passwd.
    pub(super) passwords: Zeroizing<String>,
    /// What remains to be done by hand, one line each.
    pub(super) notes: Vec<String>,
}

impl Converted {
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
            (false, false) => self.notes.push(format!("{name}: the value contains both kinds of quotes")),
        }
    }

    /// Notes a setting that was not converted.
    pub(super) fn note(&mut self, setting: impl Display, text: impl Display) {
        self.notes.push(format!("{setting}: {text}"));
    }

    /// Adds a user with a password, MD5 hash or SCRAM verifier.
    pub(super) fn add_user(&mut self, user: &str, password: &str) {
        let is_hash = password.starts_with("SCRAM-SHA-256$") || is_md5(password);
        let is_storable = !user.is_empty()
            && !user.contains([':', '\n'])
            && !password.contains('\n')
            && (is_hash || password.matches(':').count() != 2);
        let is_known = self.passwords.lines().any(|line| line.split(':').next() == Some(user));
        match () {
            () if is_known || password.is_empty() => {}
            () if !is_storable => {
                self.note(format_args!("user {user}"), "pool_passwd cannot store this login")
            }
            () => {
                let prefix = if is_hash { "" } else { "TEXT" };
                let _ = writeln!(self.passwords, "{user}:{prefix}{password}");
            }
        }
    }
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
        assert_eq!((out.config.as_str(), out.notes.len()), ("a = 'x y'\nb = \"it's\"\n", 1));
        let md5 = format!("md5{}", "a".repeat(32));
        for (user, password) in
            [("ann", "x"), ("ann", "y"), ("bob", &md5), ("c:d", "x"), ("eve", "a:b:c"), ("fay", "")]
        {
            out.add_user(user, password);
        }
        assert_eq!(*out.passwords, format!("ann:TEXTx\nbob:{md5}\n"));
        assert_eq!(out.notes.len(), 3);
    }
}
