//! A quiet terminal: a file gets all records, and standard error only warnings, errors and announcements.
//!
//! If the file is full or cannot be written, standard error gets all records again. So none is lost.

use std::fs::File;
use std::io::Write;
use std::sync::OnceLock;

use super::{Level, sink};
use crate::sys::clock;

/// Size at which the file is full. It may be in memory, and is never rotated.
const MAX_BYTES: u64 = 16 << 20;

static FILE: OnceLock<File> = OnceLock::new();

/// Sends the records of this process and its later children to a file that is open for appending.
pub fn keep_terminal_quiet(file: File) {
    FILE.get_or_init(|| file);
}

/// Shows one line on a quiet terminal, for an event that the log has only at the level LOG. Does nothing elsewhere.
pub fn announce(text: &str) {
    if FILE.get().is_some() {
        // The text may quote a server or a client.
        let text = text.replace(char::is_control, " ");
        sink::write(format!("{}: {text}\n", clock::local_text(clock::unix_seconds())).as_bytes());
    }
}

/// Writes a record to the file, if there is one. Returns true if standard error does not need the record.
pub(super) fn divert(level: Level, record: &[u8]) -> bool {
    let with_room = FILE.get().filter(|file| file.metadata().is_ok_and(|it| it.len() < MAX_BYTES));
    with_room.is_some_and(|mut file| file.write_all(record).is_ok()) && level == Level::Log
}
