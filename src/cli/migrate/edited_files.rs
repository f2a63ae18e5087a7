//! Replaces the operator's own files by edited versions, with the same owner, group and mode.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::init::keep_copy;
use base::sys::command_user;

/// Replaces the files, and keeps each old one as `NAME.old.N`. Their paths have no symbolic links. `main` includes the others.
pub(super) fn write(files: &BTreeMap<PathBuf, Vec<u8>>, main: &Path) -> Result<(), String> {
    let failure = |path: &Path, error: io::Error| format!("could not write {}: {error}", path.display());
    let main = main.canonicalize().map_err(|error| failure(main, error))?;
    // A missing permission or a full disk shows here, before any file has changed.
    let mut replacements = Vec::new();
    for (path, content) in files {
        let replacement = Replacement::create(path, content)
            .map_err(|error| failure(path, error) + "\nnothing was written")?;
        replacements.push((path, replacement));
    }
    // The main file has the new profile. It comes last, so that an interruption does not leave the profile with the old lines.
    replacements.sort_by_key(|(path, _)| **path == main);
    for (path, replacement) in replacements {
        keep_copy(path)?;
        fs::rename(&replacement.0, path).map_err(|error| failure(path, error))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// A complete new file under a temporary name. That name is not `NAME.new`, which may be a file of the operator.
struct Replacement(PathBuf);

impl Replacement {
    fn create(path: &Path, content: &[u8]) -> io::Result<Replacement> {
        command_user::check_may_edit(path)?;
        let old = fs::metadata(path)?;
        let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        let replacement = Replacement(temporary);
        file.write_all(content)?;
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())?;
        file.sync_all()?;
        Ok(replacement)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // After a successful rename, there is no such file.
        let _ = fs::remove_file(&self.0);
    }
}
