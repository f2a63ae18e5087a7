//! Users of the REST API, from `rest_api_auth_file`: `name:role:verifier` per line.
//!
//! A verifier is `SCRAM-SHA-256$…`, as in pool_passwd and PostgreSQL, or an argon2 hash in PHC format.
//! Verifiers that are too expensive to check are rejected when the file is read.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::{fmt, io};

use argon2::{Argon2, Params, PasswordHash, PasswordVerifier};
use zeroize::Zeroizing;

use super::pcp_conf;
use super::scram::Verifier;
use super::token::Role;
use base::sys::user_file;
use state::config::Config;

/// Maximum length of a user name, as in pcp.conf.
const MAX_USER: usize = 128;

/// Maximum cost of a check: SCRAM iterations; argon2 memory (KiB) and passes.
const MAX_ROUNDS: u32 = 1_000_000;
const MAX_MEMORY: u32 = 256 * 1024;
const MAX_PASSES: u32 = 16;

/// The users of the file.
#[derive(Clone, Default)]
pub struct RestUsers {
    users: Vec<User>,
}

#[derive(Clone)]
struct User {
    name: String,
    role: Role,
    verifier: StoredVerifier,
    /// Role and verifier as in the file.
    account: Zeroizing<String>,
}

#[derive(Clone)]
enum StoredVerifier {
    Scram(Verifier),
    /// A PHC string that has been parsed successfully before.
    Argon2(Zeroizing<String>),
}

impl StoredVerifier {
    fn parse(text: &str) -> Result<StoredVerifier, &'static str> {
        if let Some(verifier) = Verifier::parse(text) {
            return if verifier.iteration_count() <= MAX_ROUNDS {
                Ok(StoredVerifier::Scram(verifier))
            } else {
                Err("verifier needs more than 1000000 rounds")
            };
        }
        let unknown = "verifier is neither SCRAM-SHA-256$… nor $argon2id$…";
        let hash = PasswordHash::new(text).map_err(|_| unknown)?;
        if !hash.algorithm.as_str().starts_with("argon2") || hash.hash.is_none() || hash.salt.is_none() {
            return Err(unknown);
        }
        let costs = Params::try_from(&hash).map_err(|_| "verifier has invalid argon2 parameters")?;
        if costs.m_cost() <= MAX_MEMORY && costs.t_cost() <= MAX_PASSES {
            Ok(StoredVerifier::Argon2(Zeroizing::new(text.to_owned())))
        } else {
            Err("verifier needs more than 256 MiB or 16 passes")
        }
    }

    /// Checks the password, which may take half a second.
    fn matches_password(&self, password: &str) -> bool {
        match self {
            StoredVerifier::Scram(verifier) => verifier.matches_password(password),
            StoredVerifier::Argon2(text) => PasswordHash::new(text)
                .is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok()),
        }
    }
}

/// Reads the file. Also returns warnings in the form `FILE:LINE: text`, which never contain a verifier.
///
/// # Errors
/// The file cannot be read.
pub fn load(path: &Path) -> io::Result<(RestUsers, Vec<String>)> {
    let content = user_file::read(path)?;
    Ok(RestUsers::parse(&content, &path.display().to_string()))
}

/// Returns how to add a user of the REST API, if there is none. `pcp_file` is the path of pcp.conf.
///
/// Returns `None` for a file that cannot be read: it may have users.
pub fn advice_without_users(config: &Config, pcp_file: &Path) -> Option<String> {
    let (is_empty, advice) = match config.rest_api_auth_file.as_str() {
        "" => (
            pcp_conf::load(pcp_file).map(|(users, _)| users.is_empty()),
            format!("add a user with: echo \"admin:$(pg_md5 PASSWORD)\" >> {}", pcp_file.display()),
        ),
        name => (
            load(&config.path(name)).map(|(found, _)| found.users.is_empty()),
            format!("add a line USER:operator:SCRAM_HASH to {}", config.path(name).display()),
        ),
    };
    is_empty.unwrap_or_else(|error| error.kind() == io::ErrorKind::NotFound).then_some(advice)
}

impl RestUsers {
    /// Parses the contents of a file called `file`. The first line of a user counts.
    pub fn parse(content: &[u8], file: &str) -> (RestUsers, Vec<String>) {
        let mut found = RestUsers::default();
        let mut notes = Vec::new();
        for (number, line) in super::entries(content) {
            match parse_line(line.trim_ascii_end()) {
                Ok(user) if found.users.iter().any(|known| known.name == user.name) => {
                    notes.push(format!("{file}:{number}: duplicate user, the first line counts"));
                }
                Ok(user) => found.users.push(user),
                Err(text) => notes.push(format!("{file}:{number}: {text}, ignored")),
            }
        }
        (found, notes)
    }

    /// Returns the user's role if the password is right.
    /// May take half a second. For an unknown user another user's verifier is checked, always the same for
    /// the same name, so that the time does not tell whether a user exists.
    pub fn authenticate(&self, name: &str, password: &str) -> Option<Role> {
        let known = self.users.iter().find(|user| user.name == name);
        let user = known.or_else(|| self.dummy_user(name))?;
        let admitted = user.verifier.matches_password(password);
        (admitted && known.is_some()).then_some(user.role)
    }

    /// Returns the stored role and verifier of a user; `None` if it is unknown.
    pub fn account(&self, name: &str) -> Option<Zeroizing<String>> {
        self.users.iter().find(|user| user.name == name).map(|user| user.account.clone())
    }

    fn dummy_user(&self, name: &str) -> Option<&User> {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let count = u64::try_from(self.users.len()).ok().filter(|count| *count > 0)?;
        self.users.get(usize::try_from(hasher.finish() % count).ok()?)
    }
}

fn parse_line(line: &[u8]) -> Result<User, &'static str> {
    let line = std::str::from_utf8(line).map_err(|_| "line is not valid UTF-8")?;
    let (name, rest) = line.split_once(':').ok_or("line is not name:role:verifier")?;
    let (role, verifier) = rest.split_once(':').ok_or("line is not name:role:verifier")?;
    if name.is_empty() || name.len() > MAX_USER {
        return Err("user name is empty or longer than 128 bytes");
    }
    let role = [Role::Viewer, Role::Operator].into_iter().find(|known| known.name() == role);
    let role = role.ok_or("role is neither viewer nor operator")?;
    Ok(User {
        account: rest.to_owned().into(),
        name: name.to_owned(),
        role,
        verifier: StoredVerifier::parse(verifier)?,
    })
}

impl fmt::Debug for RestUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RestUsers({} users)", self.users.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Verifier of the password `pencil`.
    const SCRAM: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
                         WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

    fn argon2(password: &str) -> String {
        use argon2::PasswordHasher;
        let hasher = Argon2::new(
            argon2::Algorithm::Argon2id,
            argon2::Version::V0x13,
            Params::new(64, 1, 1, None).unwrap(),
        );
        hasher.hash_password_with_salt(password.as_bytes(), b"0123456789abcdef").unwrap().to_string()
    }

    #[test]
    fn users_log_in_with_their_password_and_role() {
        let text = format!("# note\n\nann:viewer:{SCRAM}\r\nbob:operator:{}\n", argon2("b:b"));
        let (users, notes) = RestUsers::parse(text.as_bytes(), "f");
        assert!(notes.is_empty(), "{notes:?}");
        for (name, password, role) in [
            ("ann", "pencil", Some(Role::Viewer)),
            ("ann", "Pencil", None),
            ("bob", "b:b", Some(Role::Operator)),
            ("bob", "pencil", None),
            ("cy", "pencil", None),
            ("cy", "b:b", None),
            ("", "", None),
        ] {
            assert_eq!(users.authenticate(name, password), role, "{name} {password}");
        }
        assert_eq!(RestUsers::default().authenticate("ann", "pencil"), None);
    }

    #[test]
    fn invalid_lines_are_reported_and_ignored() {
        let dear = argon2("x").replace("m=64", "m=9999999");
        let text = format!(
            "ann:viewer\nbob:admin:{SCRAM}\n:viewer:{SCRAM}\ncy:viewer:plain\ndan:viewer:{dear}\n\
             ed:viewer:{}\ned2:viewer:{SCRAM}\ned2:operator:{SCRAM}\n",
            SCRAM.replace("4096", "9999999")
        );
        let (users, notes) = RestUsers::parse(text.as_bytes(), "f");
        assert_eq!(format!("{users:?}"), "RestUsers(1 users)");
        assert_eq!(users.authenticate("ed2", "pencil"), Some(Role::Viewer));
        assert_eq!(notes.len(), 7, "{notes:?}");
        assert_eq!(notes[0], "f:1: line is not name:role:verifier, ignored");
        assert_eq!(notes[1], "f:2: role is neither viewer nor operator, ignored");
        assert!(notes[4].starts_with("f:5: verifier needs more than 256 MiB"), "{}", notes[4]);
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(content: Vec<u8>, text in "([a-z]{0,3}:(viewer|operator):(SCRAM-SHA-256\\$|\\$argon2id\\$)?.*\n){0,4}") {
            RestUsers::parse(&content, "f");
            RestUsers::parse(text.as_bytes(), "f");
        }
    }
}
