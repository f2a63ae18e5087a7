//! Writes log lines that the log file does not accept to standard error, with a rate limit, and counts them.

use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

/// Maximum lines per second: enough to see the problem, too few to fill a journal.
const MAX_LINES_PER_SECOND: u64 = 50;

/// Standard error with a rate limit.
pub(super) struct Fallback<W> {
    to: W,
    second: SystemTime,
    written: u64,
    /// Lines since `recovered` that were not written to the file.
    missed: u64,
}

impl<W: Write> Fallback<W> {
    pub(super) fn new(to: W) -> Fallback<W> {
        Fallback { to, second: UNIX_EPOCH, written: 0, missed: 0 }
    }

    /// Takes lines that could not be written to the file. `now` is a whole second.
    pub(super) fn write(&mut self, lines: &[u8], now: SystemTime) {
        if self.second != now {
            self.second = now;
            self.written = 0;
        }
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            self.missed += 1;
            if self.written < MAX_LINES_PER_SECOND {
                self.written += 1;
                // Errors are ignored: there is no other place to report them.
                let _ = self.to.write_all(line);
            }
        }
    }

    /// Number of lines that are missing in the file.
    pub(super) fn missed(&self) -> u64 {
        self.missed
    }

    /// Resets the number of missing lines and returns it.
    pub(super) fn recovered(&mut self) -> u64 {
        std::mem::take(&mut self.missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_rate_limited_but_all_counted() {
        let mut fallback = Fallback::new(Vec::new());
        let lines = b"a line\n".repeat(MAX_LINES_PER_SECOND as usize);
        for now in [7, 7, 7, 8] {
            fallback.write(&lines, base::sys::clock::from_unix_seconds(now));
        }
        assert_eq!(fallback.to.len(), lines.len() * 2);
        assert_eq!(fallback.recovered(), MAX_LINES_PER_SECOND * 4);
        assert_eq!(fallback.recovered(), 0);
    }
}
