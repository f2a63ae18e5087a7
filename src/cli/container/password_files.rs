//! Writes the configuration of a container again when the file of a variable `…_PASSWORD_FILE` has changed.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use super::variables::Variables;
use base::sys::file::WatchedFiles;
use daemon::supervisor::DerivedFiles;

/// The files with passwords, and the directory of the configuration that has their copies.
#[derive(Debug)]
pub(super) struct PasswordFiles {
    directory: PathBuf,
    sources: Mutex<WatchedFiles>,
}

impl PasswordFiles {
    /// Returns `None` if no variable names such a file.
    pub(super) fn watch(variables: &Variables, directory: &Path) -> Option<PasswordFiles> {
        let paths = variables.values_ending("_PASSWORD_FILE").map(PathBuf::from);
        let mut sources = WatchedFiles::new(paths.collect())?;
        sources.refresh();
        Some(PasswordFiles { directory: directory.to_owned(), sources: sources.into() })
    }
}

impl DerivedFiles for PasswordFiles {
    fn update(&self) -> Result<bool, String> {
        let has_changed = self.sources.lock().unwrap_or_else(PoisonError::into_inner).refresh();
        if has_changed {
            super::describe(&mut super::environment(), &self.directory)
                .and_then(|files| super::write(&files, &self.directory))
                .map_err(|mistakes| format!("the old passwords stay in force: {}", mistakes.join("; ")))?;
        }
        Ok(has_changed)
    }
}
