//! Blocks statements in all workers, also after the next start.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::event_loop::Supervisor;
use super::status_file::StatusFile;
use super::upgrade::ServiceOwner;
use crate::admin::StatementFingerprint;
use crate::ipc::message::Answer;
use crate::shm::{BlockedStatement, Segment};
use crate::sys::{clock, file};

/// Name of the file in `work_dir` with the blocked statements. Each line has the fingerprint, the time in Unix seconds
/// and the reason.
pub(super) const NAME: &str = "pgbalancer_blocked_statements";

/// Maximum number of bytes that are read, more than all blocked statements need.
const MAX_BYTES: u64 = 64 * 1024;

/// Blocks the statements in the file.
pub(super) fn restore(segment: &Segment, path: &Path) {
    let mut text = String::new();
    match File::open(path).and_then(|file| file.take(MAX_BYTES).read_to_string(&mut text)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            crate::log!(Warning, "could not read {}, so no statement is blocked: {error}", path.display());
            return;
        }
    }
    for line in text.lines() {
        match parse_line(line).filter(|statement| segment.block_statement(statement)) {
            Some(statement) => {
                let fingerprint = StatementFingerprint(statement.fingerprint);
                crate::log!(Log, "statement {fingerprint} is still blocked: {}", statement.reason.as_str());
            }
            None => crate::log!(Warning, "ignored a line of {}: {line:?}", path.display()),
        }
    }
}

fn parse_line(line: &str) -> Option<BlockedStatement> {
    let (fingerprint, rest) = line.split_once(' ')?;
    let (blocked_at, reason) = rest.split_once(' ')?;
    let fingerprint = u64::from_str_radix(fingerprint, 16).ok().filter(|number| *number != 0)?;
    Some(BlockedStatement { fingerprint, reason: reason.into(), blocked_at: blocked_at.parse().ok()? })
}

impl Supervisor {
    /// Writes the blocked statements for the next start.
    fn save_blocked_statements(&self) {
        let line = |BlockedStatement { fingerprint, reason, blocked_at }| {
            format!("{} {blocked_at} {}\n", StatementFingerprint(fingerprint), reason.as_str())
        };
        let text: String = self.segment.blocked_statements().map(line).collect();
        let path = StatusFile::new(&self.config, &self.launch).sibling_path(NAME);
        if let Err(error) = file::replace_durably(&path, text.as_bytes(), 0o600) {
            crate::log!(
                Warning,
                "could not write {}, so the next start forgets the blocked statements: {error}",
                path.display()
            );
        }
    }

    /// Blocks a statement, or allows it again if there is no reason.
    pub(super) fn block_statement(
        &mut self,
        StatementFingerprint(fingerprint): StatementFingerprint,
        reason: Option<&str>,
    ) -> Answer {
        let mut last_generation = self.segment.generation();
        let error = match reason {
            Some(reason) => {
                // A NUL would end the text in the protocol, and a line break would forge lines of the log.
                let reason = reason.replace(char::is_control, " ").as_str().into();
                let blocked_at = clock::unix_seconds();
                let is_blocked =
                    self.segment.block_statement(&BlockedStatement { fingerprint, reason, blocked_at });
                (!is_blocked).then_some("too many statements are blocked")
            }
            None => (!self.segment.unblock_statement(fingerprint)).then_some("this statement is not blocked"),
        };
        self.announce_cluster_changes(&mut last_generation);
        if error.is_none() && self.service_owner == ServiceOwner::Current {
            self.save_blocked_statements();
        }
        error.map_or(Answer::Done, |error| Answer::Refused(error.to_owned()))
    }
}
