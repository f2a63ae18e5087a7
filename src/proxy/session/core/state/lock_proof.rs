//! Tells whether the statements of a session show exactly if it holds advisory locks, so that no server must be asked. Pure.
//!
//! Locks stack, survive errors, and an unlock may name a lock that is not held. So only a successful *lone call* counts: a simple
//! query with one call and a constant key. The proof lists the key of each lock that may be held.
//!
//! | Request | Keys | Question |
//! |---|---|---|
//! | `SELECT pg_advisory_lock(7)` | 7 | none: a lock is held |
//! | `SELECT pg_advisory_unlock(7)` | | none: no lock can be left |
//! | `SELECT pg_try_advisory_lock(7)` | 7 | yes: after a failed attempt the pin must end |
//! | an error, a parameter, an unlisted key | unknown | yes, and after each unlock until the server has no lock |

use std::sync::LazyLock;

use regex::bytes::Regex;

/// Locks of a session above which their keys count as unknown.
const MAX_KEYS: usize = 64;

/// The text of the arguments, and whether the lock is shared. Another spelling counts as another key.
type LockKey = (Box<[u8]>, bool);

/// What is known of the locks on the session's connection to the primary.
#[derive(Debug, Default)]
pub(crate) struct LockProof {
    keys: Vec<LockKey>,
    /// The connection may hold locks other than `keys`.
    has_unknown_keys: bool,
    /// The connection may lack some of `keys`.
    has_attempts: bool,
    /// Statements with calls that have not succeeded.
    unconfirmed: usize,
    is_doubtful: bool,
}

enum LoneCall {
    Lock(LockKey),
    Attempt(LockKey),
    Unlock(LockKey),
}

impl LockProof {
    /// Records statements with calls that are being sent.
    pub(crate) fn note_sent(&mut self, count: usize) {
        self.unconfirmed += count;
    }

    /// Records the success of such a statement. `text`: only that of a simple query, since a portal may be executed twice.
    pub(crate) fn note_success(&mut self, text: Option<&[u8]>) {
        self.unconfirmed = self.unconfirmed.saturating_sub(1);
        let has_room = self.keys.len() < MAX_KEYS;
        match text.and_then(LoneCall::parse) {
            Some(LoneCall::Lock(key)) if has_room => self.keys.push(key),
            Some(LoneCall::Attempt(key)) if has_room => {
                self.keys.push(key);
                self.has_attempts = true;
                self.is_doubtful = true;
            }
            Some(LoneCall::Unlock(key)) if let Some(at) = self.keys.iter().position(|it| *it == key) => {
                self.keys.swap_remove(at);
                self.has_attempts &= !self.keys.is_empty();
                self.is_doubtful = self.has_unknown_keys || self.has_attempts;
            }
            _ => {
                self.has_unknown_keys = true;
                self.is_doubtful = true;
            }
        }
    }

    /// True if only the server can tell whether a lock is held. No request may be outstanding.
    pub(crate) fn needs_question(&self) -> bool {
        self.is_doubtful || self.unconfirmed > 0
    }

    /// Records the answer of the server.
    pub(crate) fn note_answer(&mut self, has_locks: bool) {
        self.has_unknown_keys |= std::mem::take(&mut self.unconfirmed) > 0;
        self.is_doubtful = false;
        if !has_locks {
            self.clear();
        }
    }

    /// Records that no lock is held. Later statements may have been sent already.
    pub(super) fn clear(&mut self) {
        *self = LockProof { unconfirmed: self.unconfirmed, ..LockProof::default() };
    }
}

impl LoneCall {
    fn parse(text: &[u8]) -> Option<LoneCall> {
        static CALL: LazyLock<Regex> = LazyLock::new(|| {
            let call = r"pg_(?:(try_)?advisory_lock|advisory_(un)lock)(_shared)?\s*\(([-0-9, ']{1,50})\)";
            Regex::new(&format!(r"(?i-u)^\s*select\s+(?:pg_catalog\.)?{call}(?:\s+as\s+\w+)?[\s;]*$"))
                .expect("the pattern is valid")
        });
        let parts = CALL.captures(text)?;
        let key = (parts[4].into(), parts.get(3).is_some());
        Some(match (parts.get(1), parts.get(2)) {
            (Some(_), _) => LoneCall::Attempt(key),
            (_, Some(_)) => LoneCall::Unlock(key),
            _ => LoneCall::Lock(key),
        })
    }
}

#[test]
fn only_matching_lone_calls_need_no_question() {
    // A call with `?` needs a question, to which the server answers that it has a lock.
    for calls in [
        "lock(1) lock(1) unlock(1) unlock(1)",
        "lock(1) unlock(2)? unlock(1)?",
        "lock_shared(1) unlock(1)?",
        "lock(NULL)? lock(1) unlock(1)?",
        "lock(1),pg_advisory_lock(1)? unlock(1)?",
        "lock(1) unlock(1)WHERE(false)?",
        "error? lock(1) unlock(1)?",
        "try(1)? unlock(1)",
        "try(1)? try(2)? unlock(1)?",
    ] {
        let mut proof = LockProof::default();
        for call in calls.split(' ') {
            proof.note_sent(1);
            let text = format!("SELECT pg_advisory_{}", call.trim_end_matches('?'));
            if call != "error?" {
                proof.note_success(Some(text.replace("advisory_try", "try_advisory_lock").as_bytes()));
            }
            assert_eq!(proof.needs_question(), call.ends_with('?'), "{call} in {calls}");
            if proof.needs_question() {
                proof.note_answer(true);
            }
        }
    }
}
