//! Counts the logins and queries of this client, for `admin/gain.rs`.

use std::sync::OnceLock;

use state::shm::{Cost, Purpose, Segment};

static SEGMENT: OnceLock<Segment> = OnceLock::new();

/// Makes all clients of this process and of its later children count in this segment.
pub fn count_in(segment: Segment) {
    SEGMENT.get_or_init(|| segment);
}

/// Counts the requests of one connection.
#[derive(Debug)]
pub(super) struct Meter {
    purpose: Purpose,
    is_logged_in: bool,
}

impl Meter {
    /// Counts a login, whether it will succeed or not.
    pub(super) fn new(purpose: Purpose) -> Meter {
        let meter = Meter { purpose, is_logged_in: false };
        meter.count(Cost::LOGIN);
        meter
    }

    /// Handles a ReadyForQuery. The first one ends the login.
    pub(super) fn on_ready(&mut self) {
        if std::mem::replace(&mut self.is_logged_in, true) {
            self.count(Cost::of_queries(1));
        }
    }

    fn count(&self, cost: Cost) {
        if let Some(segment) = SEGMENT.get() {
            segment.gain.add_cost(None, self.purpose, cost);
        }
    }
}
