//! pool_passwd: `user:PASSWORD` per line, in any of the formats that pgpool-II's tools write.
//! Parameters that hold a password accept the same formats.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::md5;
use super::pool_key::PoolKey;
use super::scram::{ITERATIONS, ProvedKeys, Verifier};
use super::secret_table::SecretTable;
use base::log;
use base::sys::file::FileStamp;
use base::sys::user_file;
use state::config::Config;

/// Prefix of a plain password with `%XX` for characters that the files cannot contain.
const ENCODED: &str = "URL-ENCODED$";

/// Number of users from which it pays to search the heap for free pages after a load.
const MANY_USERS: usize = 1000;

/// Returns a plain password in a form that is valid in pool_passwd and in a quoted parameter.
pub fn stored_text(password: &str) -> Zeroizing<String> {
    Zeroizing::new(if password.chars().all(|letter| letter.is_ascii_graphic() && !"'\\:".contains(letter)) {
        format!("TEXT{password}")
    } else {
        format!("{ENCODED}{}", utf8_percent_encode(password, NON_ALPHANUMERIC))
    })
}

/// A user's password, in the form in which it is known.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Secret {
    /// `md5` and 32 digits; works for MD5 authentication only.
    Md5(Zeroizing<String>),
    /// The plain password; works for every method.
    Plain(Zeroizing<String>),
    /// A SCRAM verifier; can authenticate a client, but cannot log in to a server.
    Scram(Verifier),
    /// Keys that a client revealed by proving such a verifier; log in to servers with the same verifier.
    /// Never stored.
    Proved(ProvedKeys),
    /// Base64 of a password encrypted with an unknown key (see [`PoolKey`]); unusable.
    Aes(Zeroizing<String>),
}

impl Secret {
    /// Parses any format: `md5…`, `AES…`, `TEXT…`, `URL-ENCODED$…`, `SCRAM-SHA-256$…`; everything else is a plain password.
    /// Returns `None` for an empty password, which would admit every client.
    pub fn parse(text: &str) -> Option<Self> {
        let secret = |text: &str| Zeroizing::new(text.to_owned());
        if md5::is_stored(text) {
            return Some(Self::Md5(secret(text)));
        }
        if let Some(verifier) = Verifier::parse(text) {
            return Some(Self::Scram(verifier));
        }
        if let Some(encrypted) = text.strip_prefix("AES") {
            return Some(Self::Aes(secret(encrypted)));
        }
        let plain = match text.strip_prefix(ENCODED) {
            Some(encoded) => Zeroizing::new(percent_decode_str(encoded).decode_utf8().ok()?.into_owned()),
            None => secret(text.strip_prefix("TEXT").unwrap_or(text)),
        };
        (!plain.is_empty()).then_some(Self::Plain(plain))
    }

    /// Decrypts an `Aes` secret if `key` is the right one; returns other secrets unchanged.
    fn decrypted(self, key: Option<&PoolKey>) -> Self {
        let Self::Aes(encrypted) = &self else { return self };
        match key.and_then(|key| key.decrypt(encrypted)) {
            Some(password) => Self::Plain(password),
            None => self,
        }
    }

    /// True if the plain password is empty, which only an encrypted one can be.
    fn is_empty(&self) -> bool {
        matches!(self, Self::Plain(password) if password.is_empty())
    }
}

impl Secret {
    /// True if both are the same plain password. Compares in constant time.
    pub fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Plain(one), Self::Plain(other)) => one.as_bytes().ct_eq(other.as_bytes()).into(),
            _ => false,
        }
    }

    /// Returns bytes that differ between any two secrets that can log in to a server.
    pub fn identity(&self) -> &[u8] {
        match self {
            Self::Md5(text) | Self::Plain(text) => text.as_bytes(),
            Self::Proved(keys) => keys.server_key(),
            Self::Scram(_) | Self::Aes(_) => &[],
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Md5(_) => "Md5",
            Self::Plain(_) => "Plain",
            Self::Scram(_) => "Scram",
            Self::Proved(_) => "Proved",
            Self::Aes(_) => "Aes",
        })
    }
}

/// The users of a pool_passwd file, and the key for encrypted passwords.
#[derive(Debug, Clone, Default)]
pub struct PoolPasswd {
    users: SecretTable,
    /// Number of users with a SCRAM verifier only.
    verifiers: usize,
    /// The iteration count that most of these verifiers have.
    usual_iterations: Option<u32>,
    has_undecrypted: bool,
    key: Option<PoolKey>,
    /// True if the file has a line for a user, even an invalid one.
    has_lines: bool,
    source: Option<Source>,
}

/// The files that the users were read from.
#[derive(Debug, Clone)]
struct Source {
    path: PathBuf,
    key_path: PathBuf,
    /// `None` if the file was missing.
    stamp: Option<FileStamp>,
    /// True if the file exists, but could not be read.
    is_unreadable: bool,
}

/// Reads the file and the key for its encrypted passwords; without a file there are no users.
/// Also returns warnings, mostly in the form `FILE:LINE: text`, which never contain a password.
pub fn load(path: Option<&Path>, key_path: &Path) -> (PoolPasswd, Vec<String>) {
    let (key, warning) = match PoolKey::read(key_path) {
        Ok((key, warning)) => (Some(key), warning),
        // Most installations have no key file. If a password needs it, that password's warning says so.
        Err(error) => {
            log!(Debug1, "could not read key for encrypted passwords from {}: {error}", key_path.display());
            (None, None)
        }
    };
    // Taken first, so that a change during the read causes another read.
    let stamp = path.and_then(|path| FileStamp::of(path).ok());
    let content = path.map(|path| (path, user_file::read(path)));
    let is_unreadable = matches!(&content, Some((_, Err(error))) if error.kind() != ErrorKind::NotFound);
    let (mut found, mut notes) = match content {
        Some((path, Ok(content))) => PoolPasswd::parse(&content, &path.display().to_string(), key.as_ref()),
        Some((path, Err(error))) if error.kind() == ErrorKind::InvalidData => {
            (PoolPasswd::default(), vec![format!("{}: {error}", path.display())])
        }
        // The file is optional.
        Some((path, Err(error))) => {
            log!(Debug1, "could not read passwords from {}: {error}", path.display());
            Default::default()
        }
        None => Default::default(),
    };
    if found.users.names().len() >= MANY_USERS {
        // The parser has used several times as much memory as the table keeps.
        base::sys::memory::release_freed();
    }
    found.key = key;
    found.source =
        path.map(|path| Source { path: path.into(), key_path: key_path.into(), stamp, is_unreadable });
    notes.extend(warning);
    (found, notes)
}

impl PoolPasswd {
    /// Reads the file again if it has changed. As in pgpool-II, `pg_enc -m` needs no reload.
    pub fn refresh(&mut self) {
        if let Some(new) = self.read_if_changed() {
            *self = new;
        }
    }

    /// As [`Self::refresh`], for shared users. Returns true if they were replaced.
    pub fn refresh_shared(this: &mut Rc<Self>) -> bool {
        this.read_if_changed().map(|new| *this = Rc::new(new)).is_some()
    }

    /// Returns the new content of a changed file. After an error the old users stay, and the next call tries again.
    fn read_if_changed(&self) -> Option<Self> {
        let source = self.source.as_ref()?;
        if !source.is_unreadable && FileStamp::of(&source.path).ok() == source.stamp {
            return None;
        }
        let (new, _) = load(Some(&source.path), &source.key_path);
        (!new.is_unreadable()).then_some(new)
    }

    /// True if the file exists, but could not be read.
    pub fn is_unreadable(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is_unreadable)
    }

    /// True if nothing is configured for logins of clients, so that the servers check the passwords of local clients.
    ///
    /// Sites use pool_passwd as their list of admitted roles. So an invalid line or an unreadable file counts as an entry.
    pub fn leaves_local_logins_to_servers(&self, config: &Config) -> bool {
        !config.enable_pool_hba && !config.names_clear_text_auth && !self.has_lines && !self.is_unreadable()
    }

    pub fn get(&self, user: &str) -> Option<&Secret> {
        self.users.get(user)
    }

    /// True if a password could not be decrypted.
    pub fn has_undecrypted(&self) -> bool {
        self.has_undecrypted
    }

    /// Returns the names of all users.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.users.names()
    }

    /// True if any user has a SCRAM verifier only, which is slow to check.
    pub fn has_verifiers(&self) -> bool {
        self.verifiers > 0
    }

    /// True if most users have a SCRAM verifier only. Unknown users are then treated the same way.
    pub fn has_mostly_verifiers(&self) -> bool {
        self.verifiers * 2 > self.users.names().len()
    }

    /// Returns the SCRAM iteration count for the users without a verifier, who must look like the others. That is the count of the
    /// server, as in PostgreSQL (`mock_scram_secret`). If it is unknown, the verifiers of this file show it.
    pub fn iterations_without_verifier(&self, of_server: Option<u32>) -> u32 {
        of_server.or(self.usual_iterations).unwrap_or(ITERATIONS)
    }

    /// Returns the secret in a parameter, or if that is empty the user's secret in the file.
    pub fn secret(&self, user: &str, parameter: &str) -> Option<Secret> {
        match parameter {
            "" => self.get(user).cloned(),
            text => Secret::parse(text).map(|secret| secret.decrypted(self.key.as_ref())),
        }
    }

    /// Parses the contents of a file called `file`. As in pgpool-II, the first line of a user counts.
    pub fn parse(content: &[u8], file: &str, key: Option<&PoolKey>) -> (Self, Vec<String>) {
        let mut found = Self { key: key.cloned(), ..Self::default() };
        let mut notes = Vec::new();
        let mut secrets = BTreeMap::new();
        for (number, line) in super::entries(content) {
            found.has_lines = true;
            if let Err(text) = found.add(line, &mut secrets) {
                notes.push(format!("{file}:{number}: {text}"));
            }
        }
        let sorted: Vec<_> = secrets.iter().map(|(user, secret)| (*user, secret)).collect();
        found.users = SecretTable::new(&sorted);
        let mut counts = BTreeMap::<u32, usize>::new();
        for secret in secrets.values() {
            if let Secret::Scram(verifier) = secret {
                *counts.entry(verifier.iteration_count()).or_default() += 1;
            }
        }
        found.usual_iterations = counts.into_iter().max_by_key(|(_, users)| *users).map(|(count, _)| count);
        (found, notes)
    }

    fn add<'a>(&mut self, line: &'a [u8], secrets: &mut BTreeMap<&'a str, Secret>) -> Result<(), String> {
        let line = std::str::from_utf8(line).map_err(|_| "line is not valid UTF-8, ignored".to_owned())?;
        let (user, rest) = line.split_once(':').ok_or("line has no \":\", ignored")?;
        if user.is_empty() {
            return Err("line has no user name, ignored".into());
        }
        let (password, extra) = without_backend_login(rest);
        // A blank can be a part only of a plain password. It must not turn a hash into one.
        let hash = Secret::parse(password.trim_ascii_end()).filter(|it| !matches!(it, Secret::Plain(_)));
        let ends_with_blank = hash.is_none() && password.ends_with([' ', '\t']);
        let secret =
            hash.or_else(|| Secret::parse(password)).map(|secret| secret.decrypted(self.key.as_ref()));
        let secret = secret
            .filter(|secret| !secret.is_empty())
            .ok_or_else(|| format!("user \"{user}\" has an empty password, ignored"))?;
        let is_encrypted = matches!(secret, Secret::Aes(_));
        let is_verifier = matches!(secret, Secret::Scram(_));
        match secrets.entry(user) {
            Entry::Occupied(_) => return Err(format!("duplicate user \"{user}\", the first line counts")),
            Entry::Vacant(entry) => entry.insert(secret),
        };
        self.verifiers += usize::from(is_verifier);
        self.has_undecrypted |= is_encrypted;
        if is_encrypted {
            let why = match self.key {
                Some(_) => "it was encrypted with a key other than that of the key file",
                None => "there is no key file (option -k, PGPOOLKEYFILE, or ~/.pgpoolkey)",
            };
            return Err(format!("unable to decrypt password of user \"{user}\": {why}"));
        }
        if ends_with_blank {
            return Err(format!(
                "the password of user \"{user}\" ends with a blank, which clients must send too"
            ));
        }
        if extra { Err(format!("backend user and password of user \"{user}\" are ignored")) } else { Ok(()) }
    }
}

/// Cuts off `:backenduser:backendpassword`, which pgpool-II parses but never uses.
/// A SCRAM verifier contains two colons itself, and a password may contain one.
fn without_backend_login(rest: &str) -> (&str, bool) {
    let own = usize::from(rest.starts_with("SCRAM-SHA-256$")) * 2;
    let colons: Vec<usize> = rest.match_indices(':').map(|(at, _)| at).collect();
    match colons.get(own) {
        Some(at) if colons.len() == own + 2 => (rest.get(..*at).unwrap_or(rest), true),
        _ => (rest, false),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MD5: &str = "md5b8b29fc4ab2a8b5b7a3b7d6c0f6d4d12";
    const SCRAM: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
                         WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

    fn plain(text: &str) -> Option<Secret> {
        Some(Secret::Plain(text.to_owned().into()))
    }

    #[test]
    fn all_password_formats_are_parsed() {
        let cases = [
            ("secret", plain("secret")),
            ("TEXTsecret", plain("secret")),
            ("TEXTmd5", plain("md5")),
            ("TEXT", None),
            ("", None),
            (MD5, Some(Secret::Md5(MD5.to_owned().into()))),
            ("md5short", plain("md5short")),
            ("AESab==", Some(Secret::Aes("ab==".to_owned().into()))),
            (SCRAM, Verifier::parse(SCRAM).map(Secret::Scram)),
            ("SCRAM-SHA-256$x", plain("SCRAM-SHA-256$x")),
        ];
        for (text, want) in cases {
            assert!(Secret::parse(text) == want, "{text}");
        }
    }

    #[test]
    fn file_is_parsed_with_warnings() {
        let content = format!(
            "ann:{MD5}\r\n\n# note\nbob:TEXTa:b\ncy:{SCRAM}\nnocolon\n:x\ndan:p:u:q\nann:again\nempty:\ned:{SCRAM}:u:q"
        );
        let (users, notes) = PoolPasswd::parse(content.as_bytes(), "pp", None);
        assert!(users.get("ann") == Secret::parse(MD5).as_ref());
        assert!(users.get("bob") == plain("a:b").as_ref());
        assert!(users.get("cy") == Secret::parse(SCRAM).as_ref());
        assert!(users.get("dan") == plain("p").as_ref());
        assert!(users.get("ed") == Secret::parse(SCRAM).as_ref());
        assert!(users.get("empty").is_none());
        let want = [
            "pp:6: line has no \":\", ignored",
            "pp:7: line has no user name, ignored",
            "pp:8: backend user and password of user \"dan\" are ignored",
            "pp:9: duplicate user \"ann\", the first line counts",
            "pp:10: user \"empty\" has an empty password, ignored",
            "pp:11: backend user and password of user \"ed\" are ignored",
        ];
        assert_eq!(notes, want);
    }

    #[test]
    fn encrypted_passwords_need_their_key() {
        let key = PoolKey::new(b"pgpoolkey").unwrap();
        let good = key.encrypt(b"secret").unwrap();
        let empty = key.encrypt(b"").unwrap();
        let content = format!("ann:AES{good}\nbob:AES{empty}\ncy:AESno base64\n");
        let (users, notes) = PoolPasswd::parse(content.as_bytes(), "pp", Some(&key));
        assert!(users.get("ann") == plain("secret").as_ref());
        assert!(users.get("bob").is_none());
        assert!(matches!(users.get("cy"), Some(Secret::Aes(_))));
        let want = [
            "pp:2: user \"bob\" has an empty password, ignored",
            "pp:3: unable to decrypt password of user \"cy\": it was encrypted with a key other than that of the key file",
        ];
        assert_eq!(notes, want);
        assert!(users.secret("x", &format!("AES{good}")) == plain("secret"));
        assert!(users.secret("ann", "") == plain("secret"));
        let (users, notes) = PoolPasswd::parse(content.as_bytes(), "pp", None);
        assert!(matches!(users.get("ann"), Some(Secret::Aes(_))));
        assert!(
            notes[0].starts_with("pp:1: unable to decrypt password of user \"ann\": there is no key file")
        );
    }

    #[test]
    fn debug_output_hides_secrets() {
        let (users, _) =
            PoolPasswd::parse(format!("a:hidden\nb:{MD5}\nc:AEShidden\nd:{SCRAM}").as_bytes(), "pp", None);
        let text = format!("{users:?}");
        assert!(!text.contains("hidden") && !text.contains("b8b2") && !text.contains("W22Z"), "{text}");
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(content: Vec<u8>, text in "([a-z]{0,3}:?(md5|AES|TEXT|SCRAM-SHA-256\\$)?.*\n){0,4}") {
            PoolPasswd::parse(&content, "pp", None);
            PoolPasswd::parse(text.as_bytes(), "pp", PoolKey::new(b"k").as_ref());
        }

        #[test]
        fn written_passwords_are_read_back(user in "[a-z][a-z0-9 ]{0,9}", password in "[^\r\n:]{1,20}") {
            let (users, notes) = PoolPasswd::parse(format!("{user}:TEXT{password}\n").as_bytes(), "pp", None);
            prop_assert_eq!(notes.len(), usize::from(password.ends_with([' ', '\t'])));
            prop_assert!(users.get(&user) == plain(&password).as_ref());
        }
    }
}
