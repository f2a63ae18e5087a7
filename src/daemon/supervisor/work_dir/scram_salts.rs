//! Secret for the mock SCRAM salts of unknown users, kept in a file.
//!
//! Salts that changed at a restart would show which users do not exist, because real users keep theirs.

use std::io;
use std::path::Path;

use super::FileUpdate;
use base::sys::{file, random, state_file};

const LENGTH: usize = 32;

/// Reads the secret, or creates one that the next start will read. If that cannot be saved now, the write to repeat is
/// returned, too.
pub(in crate::supervisor) fn secret(path: &Path) -> ([u8; LENGTH], Option<FileUpdate>) {
    match read(path) {
        Ok(secret) => return (secret, None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            base::log!(Warning, "could not use {}, creating a new one: {error}", path.display());
        }
    }
    let mut secret = [0; LENGTH];
    random::fill(&mut secret);
    let label = "the secret for the salts of unknown users to";
    let update = FileUpdate { path: path.to_owned(), content: secret.to_vec(), mode: 0o600, label };
    let has_failed = file::replace_durably(path, &secret, update.mode).is_err();
    (secret, has_failed.then_some(update))
}

/// Rejects a file that other users could have written or read, because `work_dir` may be open to all.
fn read(path: &Path) -> io::Result<[u8; LENGTH]> {
    let bytes = state_file::read_secret(path, LENGTH as u64 + 1)?;
    bytes.try_into().map_err(|_| io::Error::other("it has the wrong length"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    #[test]
    fn secret_is_replaced_if_other_users_may_know_it() {
        let secret = |path: &Path| super::secret(path).0;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("salts");
        let first = secret(&path);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(secret(&path), first);
        // Other users may have read it.
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let second = secret(&path);
        assert_ne!(second, first);
        assert_eq!(secret(&path), second);
        fs::write(&path, "short").unwrap();
        let third = secret(&path);
        assert_eq!((third == second, secret(&path)), (false, third));
        // An attacker has replaced it by a link to a known file.
        let known = dir.path().join("known");
        fs::rename(&path, &known).unwrap();
        symlink(&known, &path).unwrap();
        assert_ne!(secret(&path), third);
        assert_eq!(fs::read(&known).unwrap(), third);
        // Without a directory for the file there is still a secret.
        let (unsaved, update) = super::secret(&dir.path().join("no/salts"));
        assert_ne!(unsaved, [0; LENGTH]);
        assert_eq!(update.unwrap().content, unsaved);
    }
}
