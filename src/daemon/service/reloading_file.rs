//! Users file that is reloaded when it has changed, before the next login, like pgpool-II's pcp.conf.

use std::io;
use std::path::{Path, PathBuf};

use base::sys::file::FileStamp;

/// Reads the file; the strings are warnings for the log.
type Load<T> = fn(&Path) -> io::Result<(T, Vec<String>)>;

/// File with its last content.
pub(crate) struct ReloadingFile<T> {
    path: PathBuf,
    load: Load<T>,
    users: T,
    /// Changes if the file is replaced or modified.
    stamp: Option<FileStamp>,
}

impl<T: Default> ReloadingFile<T> {
    pub(crate) fn new(path: PathBuf, load: Load<T>) -> ReloadingFile<T> {
        ReloadingFile { path, load, users: T::default(), stamp: None }
    }

    /// Returns the current users for a login. If the file cannot be read, logs that and returns none.
    pub(crate) fn current(&mut self) -> &T {
        if let Err(error) = self.reload_if_changed() {
            self.forget();
            base::log!(
                Warning,
                "could not read \"{}\": {}; its users cannot log in",
                self.path.display(),
                error
            );
        }
        &self.users
    }

    /// Returns the users as last read.
    pub(crate) fn last(&self) -> &T {
        &self.users
    }

    /// Reads the file again, even if it is unchanged. A missing file is no error: there are no users then.
    pub(crate) fn reload(&mut self) {
        self.forget();
        match self.reload_if_changed() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                base::log!(Warning, "could not read \"{}\": {}", self.path.display(), error);
            }
            _ => {}
        }
    }

    fn forget(&mut self) {
        self.stamp = None;
        self.users = T::default();
    }

    fn reload_if_changed(&mut self) -> io::Result<()> {
        let now = Some(FileStamp::of(&self.path)?);
        if now != self.stamp {
            let (users, notes) = (self.load)(&self.path)?;
            notes.iter().for_each(|note| base::log!(Warning, "{note}"));
            self.users = users;
            self.stamp = now;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use auth::pcp_conf::{self, PcpConf};

    const SALT: [u8; 4] = *b"salt";

    fn admits(users: &mut ReloadingFile<PcpConf>, password: &str) -> bool {
        let said = pcp_conf::response(b"ann", password.as_bytes(), SALT);
        users.current().is_valid_response(b"ann", SALT, said.as_bytes())
    }

    #[test]
    fn changes_apply_to_the_next_login() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pcp.conf");
        let mut users = ReloadingFile::new(path.clone(), pcp_conf::load);
        users.reload();
        assert!(!admits(&mut users, "secret"), "there is no file");
        fs::write(&path, "ann:5ebe2294ecd0e0f08eab7690d2a6ee69\n").unwrap();
        assert!(admits(&mut users, "secret"));
        fs::write(&path, "# no users\n").unwrap();
        assert!(!admits(&mut users, "secret"));
        fs::write(&path, "ann:5ebe2294ecd0e0f08eab7690d2a6ee69").unwrap();
        assert!(admits(&mut users, "secret"));
        fs::remove_file(&path).unwrap();
        assert!(!admits(&mut users, "secret"), "the file is gone");
    }
}
