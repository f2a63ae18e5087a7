//! pcp.conf (`user:MD5` per line, as printed by `pg_md5`), and the authentication of PCP users.
//!
//! Clients hash the MD5 of the password with a salt, so the contents of the file are as secret as the
//! passwords.

use std::path::Path;
use std::{fmt, io};

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::md5;
use base::sys::user_file;

/// Maximum length of a user name, as in pgpool-II.
const MAX_USER: usize = 128;

/// Length of an MD5 in hexadecimal digits.
const DIGITS: usize = 32;

/// The users of pcp.conf.
#[derive(Clone, Default)]
pub struct PcpConf {
    users: Vec<(Vec<u8>, Zeroizing<String>)>,
}

/// Reads the file. Also returns warnings in the form `FILE:LINE: text`, which never contain a password.
///
/// # Errors
/// The file cannot be read.
pub fn load(path: &Path) -> io::Result<(PcpConf, Vec<String>)> {
    let content = user_file::read(path)?;
    Ok(PcpConf::parse(&content, &path.display().to_string()))
}

/// Computes a PCP client's response to `salt`.
pub fn response(user: &[u8], password: &[u8], salt: [u8; 4]) -> Zeroizing<String> {
    response_from_stored(&md5::hex_digest(password, b""), user, salt)
}

fn response_from_stored(stored: &str, user: &[u8], salt: [u8; 4]) -> Zeroizing<String> {
    md5::hex_digest(md5::hex_digest(stored.as_bytes(), user).as_bytes(), &salt)
}

impl PcpConf {
    /// Parses the contents of a file called `file`.
    /// A user may have several lines, each with another password.
    pub fn parse(content: &[u8], file: &str) -> (Self, Vec<String>) {
        let mut found = Self::default();
        let mut notes = Vec::new();
        for (number, line) in super::entries(content) {
            match parse_line(line.trim_ascii_end()) {
                Ok(user) => found.users.push(user),
                Err(text) => notes.push(format!("{file}:{number}: {text}, ignored")),
            }
        }
        (found, notes)
    }

    /// True if there is no user.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    /// Returns the stored passwords of a user; `None` if it is unknown.
    pub fn account(&self, user: &str) -> Option<Zeroizing<String>> {
        let lines = self.users.iter().filter(|(name, _)| name == user.as_bytes());
        let stored: String = lines.map(|(_, stored)| stored.as_str()).collect();
        (!stored.is_empty()).then(|| stored.into())
    }

    /// True if `said` is the response to `salt` for one of the user's passwords.
    /// Takes as long for unknown users.
    pub fn is_valid_response(&self, user: &[u8], salt: [u8; 4], response: &[u8]) -> bool {
        let dummy_user = [(Vec::new(), Zeroizing::new("0".repeat(DIGITS)))];
        let lines = if self.users.is_empty() { &dummy_user[..] } else { &self.users };
        lines.iter().fold(false, |admitted, (name, stored)| {
            let right = response_from_stored(stored, user, salt).as_bytes().ct_eq(response);
            admitted | bool::from(right & name.as_slice().ct_eq(user)) & !user.is_empty()
        })
    }
}

fn parse_line(line: &[u8]) -> Result<(Vec<u8>, Zeroizing<String>), &'static str> {
    let colon = line.iter().position(|byte| *byte == b':').ok_or("line has no \":\"")?;
    let (user, stored) = line.split_at(colon);
    let stored = stored.get(1..).unwrap_or_default();
    if user.is_empty() {
        return Err("line has no user name");
    }
    if user.len() > MAX_USER {
        return Err("user name is longer than 128 bytes");
    }
    if stored.len() != DIGITS || !md5::is_lower_hex(stored) {
        return Err("password is not an MD5 of 32 digits, as pg_md5 prints it");
    }
    Ok((user.to_vec(), Zeroizing::new(String::from_utf8_lossy(stored).into_owned())))
}

impl fmt::Debug for PcpConf {
    /// Hides the hashes, which are as secret as passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PcpConf({} users)", self.users.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SALT: [u8; 4] = [1, 2, 0, 255];

    /// Output of `pg_md5 secret`.
    const SECRET: &str = "5ebe2294ecd0e0f08eab7690d2a6ee69";

    #[test]
    fn response_equals_that_of_pgpool_clients() {
        // md5(md5(md5("secret") + "ann") + salt), computed with md5sum.
        assert_eq!(*response(b"ann", b"secret", *b"salt"), "f20a84f82665c5d1e85fa5236a597c1c");
        assert_eq!(*md5::hex_digest(b"secret", b""), SECRET);
    }

    #[test]
    fn users_may_have_several_passwords() {
        let other = md5::hex_digest(b"other", b"");
        let text = format!("ann:{SECRET}\nbob:{SECRET}\nann:{}\n", *other);
        let (users, notes) = PcpConf::parse(text.as_bytes(), "pcp.conf");
        assert!(notes.is_empty());
        for (user, password, admitted) in [
            ("ann", "secret", true),
            ("ann", "other", true),
            ("bob", "secret", true),
            ("bob", "other", false),
            ("ann", "", false),
            ("cy", "secret", false),
            ("", "secret", false),
        ] {
            let said = response(user.as_bytes(), password.as_bytes(), SALT);
            assert_eq!(
                users.is_valid_response(user.as_bytes(), SALT, said.as_bytes()),
                admitted,
                "{user} {password}"
            );
            assert!(!users.is_valid_response(user.as_bytes(), *b"else", said.as_bytes()), "the salt counts");
            assert!(!PcpConf::default().is_valid_response(user.as_bytes(), SALT, said.as_bytes()), "{user}");
        }
        assert!(!users.is_valid_response(b"ann", SALT, b""));
        let zeros = response_from_stored(&"0".repeat(DIGITS), b"", SALT);
        assert!(!PcpConf::default().is_valid_response(b"", SALT, zeros.as_bytes()));
    }

    #[test]
    fn invalid_lines_are_reported_and_ignored() {
        let long = "u".repeat(129);
        let text = format!(
            "# note\n\nann:{SECRET}\r\nnocolon\n:{SECRET}\nbob:secret\ncy:{} x\ndan:{}\n{long}:{SECRET}\n\
             ed:md5{SECRET}",
            SECRET,
            SECRET.to_uppercase()
        );
        let (users, notes) = PcpConf::parse(text.as_bytes(), "p");
        assert_eq!(format!("{users:?}"), "PcpConf(1 users)");
        let no_md5 = "password is not an MD5 of 32 digits, as pg_md5 prints it, ignored";
        assert_eq!(
            notes,
            [
                "p:4: line has no \":\", ignored".to_owned(),
                "p:5: line has no user name, ignored".to_owned(),
                format!("p:6: {no_md5}"),
                format!("p:7: {no_md5}"),
                format!("p:8: {no_md5}"),
                "p:9: user name is longer than 128 bytes, ignored".to_owned(),
                format!("p:10: {no_md5}"),
            ]
        );
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(content: Vec<u8>, user: Vec<u8>, said: Vec<u8>) {
            let (users, _) = PcpConf::parse(&content, "p");
            users.is_valid_response(&user, SALT, &said);
        }
    }
}
