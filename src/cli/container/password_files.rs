//! Updates the configuration of a container when the file of a variable `…_PASSWORD_FILE` has changed.

use std::fmt::{self, Write};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use zeroize::Zeroizing;

use super::files::{self, Files};
use super::variables::Variables;
use base::sys::file::WatchedFiles;
use daemon::supervisor::DerivedFiles;

/// Starts to watch the files with passwords. Returns `None` if no variable names such a file.
///
/// Call it before the variables are read, so that a change during the start is noticed.
pub(super) fn sources(variables: &Variables) -> Option<WatchedFiles> {
    let paths = variables.values_ending("_PASSWORD_FILE").map(PathBuf::from);
    let mut sources = WatchedFiles::new(paths.collect())?;
    sources.refresh();
    Some(sources)
}

/// The files with passwords, and what was last written from them.
pub(super) struct PasswordFiles(Mutex<(WatchedFiles, Files)>);

impl PasswordFiles {
    pub(super) fn new(sources: WatchedFiles, written: Files) -> PasswordFiles {
        PasswordFiles(Mutex::new((sources, written)))
    }
}

impl fmt::Debug for PasswordFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordFiles")
    }
}

impl DerivedFiles for PasswordFiles {
    fn update(&self) -> Result<bool, String> {
        let (sources, written) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !sources.refresh() {
            return Ok(false);
        }
        *written = write_changes(written).map_err(|why| format!("the old passwords stay in force: {why}"))?;
        Ok(true)
    }
}

/// Reads the variables again, and writes only the lines that have changed, because the start scripts may have added
/// users and rules to the same files.
fn write_changes(written: &Files) -> Result<Files, String> {
    let current = super::describe(&mut super::environment(), &written.places.directory)
        .map_err(|mistakes| mistakes.join("; "))?;
    for ((path, old), (_, new)) in
        written.lines_with_passwords().into_iter().zip(current.lines_with_passwords())
    {
        if old != new {
            files::write_private(path, replace_lines(&files::read_existing(path)?, &old, &new).as_bytes())?;
        }
    }
    Ok(current)
}

/// Returns `text` without the lines that only `old` has. The lines that only `new` has take their places.
fn replace_lines(text: &str, old: &str, new: &str) -> Zeroizing<String> {
    let has = |text: &str, line: &str| text.lines().any(|other| other == line);
    let mut added = new.lines().filter(|line| !has(old, line));
    let mut result = Zeroizing::new(String::new());
    for line in text.lines() {
        let is_outdated = has(old, line) && !has(new, line);
        if let Some(line) = if is_outdated { added.next() } else { Some(line) } {
            let _ = writeln!(result, "{line}");
        }
    }
    for line in added {
        let _ = writeln!(result, "{line}");
    }
    result
}
