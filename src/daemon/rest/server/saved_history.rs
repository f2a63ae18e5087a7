//! Copies the history to a file in memory, which the supervisor keeps through crashes and passes on in an upgrade.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use crate::rest::History;
use base::sys::inherited_fds::read_memory_file;

/// Number of samples after which the file is rewritten without the expired ones.
const REWRITE_SAMPLES: u64 = 100;

/// Returns the history in the file.
pub(super) fn load(file: Option<&File>) -> io::Result<History> {
    let history = History::default();
    history.restore(&String::from_utf8_lossy(&file.map(read_memory_file).transpose()?.unwrap_or_default()));
    Ok(history)
}

/// Adds the last sample to the file.
pub(super) fn append(file: &File, history: &History) -> io::Result<()> {
    if history.last().is_multiple_of(REWRITE_SAMPLES) {
        let lines = history.lines_after(0);
        file.write_all_at(lines.as_bytes(), 0)?;
        return file.set_len(lines.len() as u64);
    }
    file.write_all_at(history.lines_after(history.last() - 1).as_bytes(), file.metadata()?.len())
}
