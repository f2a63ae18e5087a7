//! Writes the configuration of a container again when the file of a variable `…_PASSWORD_FILE` has changed.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use super::variables::Variables;
use crate::base::sys::file::FileStamp;
use crate::daemon::supervisor::DerivedFiles;

/// The files with passwords, each with the stamp that it had before it was last read.
#[derive(Debug)]
pub(super) struct PasswordFiles {
    directory: PathBuf,
    stamps: Mutex<Vec<(PathBuf, Option<FileStamp>)>>,
}

impl PasswordFiles {
    /// Returns `None` if no variable names such a file.
    pub(super) fn watch(variables: &Variables, directory: &Path) -> Option<PasswordFiles> {
        let paths = variables.values_ending("_PASSWORD_FILE").map(Path::new);
        let stamps: Vec<_> = paths.map(|path| (path.to_owned(), FileStamp::of(path).ok())).collect();
        (!stamps.is_empty()).then(|| PasswordFiles { directory: directory.to_owned(), stamps: stamps.into() })
    }
}

impl DerivedFiles for PasswordFiles {
    fn update(&self) -> Result<bool, String> {
        let mut has_changed = false;
        for (path, known) in self.stamps.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            let stamp = FileStamp::of(path).ok();
            has_changed |= std::mem::replace(known, stamp) != stamp;
        }
        if has_changed {
            super::describe(&mut super::environment(), &self.directory)
                .and_then(|files| super::write(&files, &self.directory))
                .map_err(|mistakes| format!("the old passwords stay in force: {}", mistakes.join("; ")))?;
        }
        Ok(has_changed)
    }
}
