//! Splits records for syslog into numbered lines that a daemon accepts.

use std::path::Path;
use std::sync::Mutex;

use ::syslog::Severity;

use super::Level;
use crate::sys::syslog;

/// Longest line in bytes, because daemons may truncate messages above 1024 bytes including the header.
const MAX_LINE_LENGTH: usize = 900;

/// Name and facility in syslog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Syslog {
    /// Tag of each line.
    pub ident: String,
    /// The N of LOCALn, 0 to 7.
    pub local_facility: u8,
}

struct SyslogState {
    to: syslog::Syslog,
    /// Number of the record in this process.
    record: u64,
    lost: u64,
}

static STATE: Mutex<Option<SyslogState>> = Mutex::new(None);

/// Opens syslog with this name and facility.
pub(super) fn open(wanted: &Syslog) {
    let to = syslog::Syslog::new(Path::new(syslog::SOCKET), &wanted.ident, wanted.local_facility);
    let mut state = STATE.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let record = state.as_ref().map_or(0, |way| way.record);
    *state = Some(SyslogState { to, record, lost: 0 });
}

/// Sends a record. It is dropped and counted if the daemon does not take it at once.
pub(super) fn write(level: Level, record: &str) {
    let mut state = STATE.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let Some(state) = state.as_mut() else { return };
    if state.lost > 0 {
        let text = format!("WARNING:  {} log records were lost", state.lost);
        if state.write(Severity::LOG_NOTICE, &text) {
            state.lost = 0;
        }
    }
    if !state.write(severity(level), record) {
        state.lost += 1;
    }
}

impl SyslogState {
    fn write(&mut self, severity: Severity, record: &str) -> bool {
        self.record += 1;
        pieces(self.record, record).iter().all(|piece| self.to.write(severity, piece).is_ok())
    }
}

/// Maps severities as PostgreSQL and pgpool-II do.
fn severity(level: Level) -> Severity {
    match level {
        Level::Log | Level::Info => Severity::LOG_INFO,
        Level::Notice | Level::Warning => Severity::LOG_NOTICE,
        Level::Error => Severity::LOG_WARNING,
        Level::Fatal => Severity::LOG_ERR,
        Level::Panic => Severity::LOG_CRIT,
        _ => Severity::LOG_DEBUG,
    }
}

/// Splits a record into lines `[RECORD-PIECE] TEXT`. Long lines are cut, at a blank if possible.
fn pieces(record: u64, text: &str) -> Vec<String> {
    let text = text.replace('\0', " ");
    let mut pieces = Vec::new();
    for mut line in text.split('\n').filter(|line| !line.is_empty()) {
        while !line.is_empty() {
            let (piece, rest) = line.split_at(cut(line));
            pieces.push(format!("[{record}-{}] {piece}", pieces.len() + 1));
            line = rest;
        }
    }
    pieces
}

/// Length of the first piece of a line.
fn cut(line: &str) -> usize {
    if line.len() <= MAX_LINE_LENGTH {
        return line.len();
    }
    let end = line.floor_char_boundary(MAX_LINE_LENGTH);
    let head = line.get(..end).unwrap_or(line);
    head.rfind(char::is_whitespace).filter(|at| *at > 0).unwrap_or(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_line_is_one_piece() {
        assert_eq!(pieces(7, "a b"), ["[7-1] a b"]);
        assert_eq!(
            pieces(7, &"x".repeat(MAX_LINE_LENGTH)),
            [format!("[7-1] {}", "x".repeat(MAX_LINE_LENGTH))]
        );
    }

    #[test]
    fn lines_and_long_lines_are_cut_and_numbered() {
        assert_eq!(pieces(8, "a\n\n\tb\n"), ["[8-1] a", "[8-2] \tb"]);
        let words = "word ".repeat(400);
        let cut = pieces(9, &words);
        assert_eq!(cut.len(), 3);
        let again: String = cut.iter().map(|piece| piece.split_once("] ").unwrap().1).collect();
        assert_eq!(again, words, "nothing is lost");
        assert!(cut[0].starts_with("[9-1] word") && cut[0].ends_with("word"));
        let solid = pieces(1, &"é".repeat(MAX_LINE_LENGTH));
        assert!(solid.iter().all(|piece| piece.len() <= MAX_LINE_LENGTH + 6), "cut between characters");
        assert_eq!(solid.iter().map(|piece| piece.matches('é').count()).sum::<usize>(), MAX_LINE_LENGTH);
    }
}
