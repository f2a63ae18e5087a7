//! Stores the latest token for each server and user in `~/.cache/bctl/tokens.json`.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::failure::Failure;
use super::secret_files;
use base::sys::file;

/// Stored token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Token {
    /// Server address, as formatted by `ApiAddress`.
    pub(super) server: String,
    /// User name; empty for a login without one.
    pub(super) user: String,
    pub(super) token: String,
    /// Expiry time in unix seconds.
    pub(super) expires_at: u64,
}

/// Contents of the token file.
#[derive(Debug)]
pub(super) struct Tokens {
    path: PathBuf,
    /// Oldest first.
    all: Vec<Token>,
}

#[derive(Default, Serialize, Deserialize)]
struct TokenFile {
    tokens: Vec<Token>,
}

impl Tokens {
    /// Reads the token file in a home directory. A missing file counts as empty; one that other users can
    /// read is refused.
    pub(super) fn read(home: &Path) -> Result<Tokens, Failure> {
        let path = home.join(".cache/bctl/tokens.json");
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(Tokens { path, all: Vec::new() });
            }
            Err(error) => return Err(Failure::Local(format!("cannot read {}: {error}", path.display()))),
        };
        secret_files::check(&path)?;
        let content: TokenFile = base::stored::from_json(text.as_bytes()).map_err(|error| {
            Failure::Local(format!("cannot use {} ({error}): remove it and log in again", path.display()))
        })?;
        Ok(Tokens { path, all: content.tokens })
    }

    /// Returns the token of a user, or without a name the latest one for the server.
    pub(super) fn find(&self, server: &str, user: Option<&str>) -> Option<&Token> {
        let mut of_server = self.all.iter().rev().filter(|token| token.server == server);
        of_server.find(|token| user.is_none_or(|user| token.user == user))
    }

    /// Stores a token, replaces the previous one of the same user, and removes expired ones.
    pub(super) fn store(&mut self, token: Token, now: u64) -> Result<(), Failure> {
        let same = |old: &Token| old.server == token.server && old.user == token.user;
        self.all.retain(|old| !same(old) && old.expires_at > now);
        self.all.push(token);
        self.write()
    }

    /// Removes the token of a user, or without a name all of a server, and returns the removed ones.
    pub(super) fn remove(&mut self, server: &str, user: Option<&str>) -> Result<Vec<Token>, Failure> {
        let is_named =
            |token: &mut Token| token.server == server && user.is_none_or(|user| token.user == user);
        let removed: Vec<Token> = self.all.extract_if(.., is_named).collect();
        if !removed.is_empty() {
            self.write()?;
        }
        Ok(removed)
    }

    fn write(&self) -> Result<(), Failure> {
        let shown = self.path.display();
        let failed = |error: io::Error| Failure::Local(format!("cannot write {shown}: {error}"));
        let content = TokenFile { tokens: self.all.clone() };
        let text = serde_json::to_string_pretty(&content).map_err(|error| failed(error.into()))?;
        if let Some(directory) = self.path.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
        }
        file::replace(&self.path, text.as_bytes(), 0o600).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn token(server: &str, user: &str, text: &str, expires_at: u64) -> Token {
        Token { server: server.to_owned(), user: user.to_owned(), token: text.to_owned(), expires_at }
    }

    #[test]
    fn file_of_each_release_keeps_each_value() {
        for sample in [
            include_str!("../../../tests/data/stored/1.4.0/tokens.json"),
            include_str!("../../../tests/data/stored/1.5.0/tokens.json"),
        ] {
            let content: TokenFile = base::stored::from_json(sample.as_bytes()).unwrap();
            assert_eq!(serde_json::to_string_pretty(&content).unwrap(), sample);
        }
    }

    #[test]
    fn tokens_are_stored_by_server_and_user() {
        let home = tempfile::tempdir().unwrap();
        let mut tokens = Tokens::read(home.path()).unwrap();
        for (user, text, until) in [("old", "0", 5), ("ann", "1", 50), ("bob", "2", 60), ("ann", "3", 70)] {
            tokens.store(token("a:1", user, text, until), 10).unwrap();
        }
        tokens.store(token("b:1", "ann", "4", 70), 10).unwrap();
        let mode = fs::metadata(&tokens.path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut tokens = Tokens::read(home.path()).unwrap();
        let text = |tokens: &Tokens, server, user| tokens.find(server, user).map(|token| token.token.clone());
        assert_eq!(text(&tokens, "a:1", Some("ann")).as_deref(), Some("3"));
        assert_eq!(text(&tokens, "a:1", Some("bob")).as_deref(), Some("2"));
        assert_eq!(text(&tokens, "a:1", None).as_deref(), Some("3"), "the latest");
        assert_eq!(text(&tokens, "a:1", Some("old")), None, "it has expired");
        assert_eq!(text(&tokens, "c:1", None), None);
        assert_eq!(tokens.remove("a:1", Some("ann")).unwrap().len(), 1);
        assert_eq!(tokens.remove("a:1", Some("ann")).unwrap(), []);
        assert_eq!(text(&tokens, "b:1", None).as_deref(), Some("4"));
        assert_eq!(tokens.remove("b:1", None).unwrap().len(), 1);
        let tokens = Tokens::read(home.path()).unwrap();
        assert_eq!(tokens.all.len(), 1);
    }

    #[test]
    fn unsafe_or_damaged_token_file_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let mut tokens = Tokens::read(home.path()).unwrap();
        tokens.store(token("a:1", "ann", "1", 50), 10).unwrap();
        fs::set_permissions(&tokens.path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(Tokens::read(home.path()).unwrap_err().text().contains("chmod 600"));
        fs::set_permissions(&tokens.path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&tokens.path, "{").unwrap();
        assert!(Tokens::read(home.path()).unwrap_err().text().contains("remove it"));
    }
}
