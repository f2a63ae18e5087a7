//! Compares the clocks of two servers. Pure.
//!
//! A server reads its clock at some moment between our query and its answer. So each measurement is a range, and a slow network or
//! a busy server only makes that range wider. Our own clock cancels out, and need not be right.

use std::fmt;

use base::sys::clock::Monotonic;

/// Microseconds by which two clocks may differ.
const TOLERANCE: i64 = 100_000;

/// The range of microseconds by which one clock is ahead of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffset {
    least: i64,
    most: i64,
}

impl ClockOffset {
    /// Returns the offset of a server from our monotonic clock. `time` is its answer, in microseconds of Unix time.
    pub(super) fn measured(time: i64, asked_at: Monotonic, answered_at: Monotonic) -> ClockOffset {
        let offset = |at: Monotonic| time.saturating_sub_unsigned(at.as_micros());
        ClockOffset { least: offset(answered_at), most: offset(asked_at) }
    }

    /// Returns how far this server is ahead of the other one, if that is certainly more than the tolerance in either direction.
    ///
    /// `earlier` is the result of the last comparison. It stays valid if the new measurement agrees with it, and is only too
    /// inexact to prove it again. Otherwise a single slow answer would let reads return to a standby with a wrong clock.
    pub fn difference_from(self, other: ClockOffset, earlier: Option<ClockOffset>) -> Option<ClockOffset> {
        let new = ClockOffset {
            least: self.least.saturating_sub(other.most),
            most: self.most.saturating_sub(other.least),
        };
        if new.least > TOLERANCE || new.most < -TOLERANCE {
            return Some(new);
        }
        earlier.filter(|old| new.least <= old.most && old.least <= new.most && new.width() / 2 > old.width())
    }

    fn width(self) -> u64 {
        self.most.abs_diff(self.least)
    }
}

impl fmt::Display for ClockOffset {
    /// Writes a text such as "2.0 s behind".
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let micros = self.least.midpoint(self.most);
        let direction = if micros < 0 { "behind" } else { "ahead of" };
        write!(out, "{:.1} s {direction}", micros.unsigned_abs() as f64 / 1e6)
    }
}

#[test]
fn only_an_exact_measurement_begins_or_ends_a_difference() {
    let millis = |least: i64, most: i64| ClockOffset { least: least * 1000, most: most * 1000 };
    let mut found = None;
    for (standby, differs) in [
        (millis(90, 92), false),
        (millis(-2500, 0), false),
        (millis(-2001, -1999), true),
        (millis(-2500, 0), true),
        (millis(-1, 1), false),
        // A distant standby, whose clock is being corrected.
        (millis(110, 410), true),
        (millis(-150, 150), false),
    ] {
        found = standby.difference_from(millis(-1, 1), found);
        assert_eq!(found.is_some(), differs, "{standby:?}");
    }
}
