//! Finds incidents: states that an operator wants to know about, also after they are over. Does no I/O.
//!
//! A detector looks at its input once a second, and returns the current state of its incidents as `IncidentNote`s. The
//! supervisor turns the first and the last note into events (`state/shm/incidents.rs`). For example, a replay is paused for 45 s:
//!
//! | Second | Detector | Supervisor |
//! |---|---|---|
//! | 0 | the standby lacks a position of the primary | |
//! | 11 | the lag has reached 10 s; the process queries the servers for the cause | event `ongoing`, started at 0 |
//! | 12 to 45 | a note each second | updates "up to … s behind" |
//! | 50 | no lag for 5 s | event `ended`, from 0 to 45 |
//!
//! In this example, `long_lag` in `admin/incident/lag.rs` decides that the lag is an incident.
//!
//! Notes carry the state and not its changes, so a lost note does no harm. If the notes stop, because their process has
//! crashed or the program has ended, the incident is `interrupted`: its real end is unknown.
//!
//! Detectors measure in milliseconds of CLOCK_MONOTONIC, so a change of the system time causes no incident.

mod conflicts;
mod custom_settings;
mod episodes;
mod host_identity;
mod instances;
mod lag;
mod lock_chain;
mod logins;
mod migrations;
mod pools;
mod primaries;
mod processes;
mod saved;
mod slow_nodes;

pub use conflicts::{ConflictDetector, FEEDBACK_ADVICE};
pub use custom_settings::CustomSettingDetector;
pub use host_identity::HostIdentityDetector;
pub use instances::InstanceDetector;
pub use lag::LagDetector;
pub use logins::LoginDetector;
pub use migrations::MigrationDetector;
pub use pools::{PoolCause, PoolDetector, explain_blocked_pool};
pub use primaries::SecondPrimaryDetector;
pub use processes::{SilentGroup, SilentProcessDetector};
pub use saved::SavedEvents;
pub use slow_nodes::SlowNodeDetector;

use base::sys::clock;

/// One moment on both clocks, in milliseconds.
#[derive(Clone, Copy)]
pub struct Now {
    monotonic: u64,
    unix: u64,
}

impl Now {
    /// Reads the clocks.
    pub fn read() -> Now {
        Now { monotonic: clock::monotonic_micros() / 1000, unix: clock::unix_millis() }
    }

    /// Returns the time since a monotonic time.
    fn since(self, earlier: u64) -> u64 {
        self.monotonic.saturating_sub(earlier)
    }

    /// Converts an earlier monotonic time to Unix time.
    fn to_unix(self, earlier: u64) -> u64 {
        self.unix.saturating_sub(self.since(earlier))
    }
}

/// Formats a duration in a unit that is easy to read.
pub fn duration_text(millis: u64) -> String {
    match millis / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests;
