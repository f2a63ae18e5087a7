//! Timestamps in ISO 8601.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last millisecond of the year 9999, at which the format ends.
const LAST: Duration = Duration::from_millis(253_402_300_799_999);

/// Formats a time as `2026-11-28T09:46:59.123Z`.
pub(super) fn iso(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time.clamp(UNIX_EPOCH, UNIX_EPOCH + LAST)).to_string()
}

#[cfg(test)]
mod tests {
    use super::iso;

    #[test]
    fn timestamps_are_formatted_as_iso_8601() {
        for (millis, expected) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_767_225_599_001, "2025-12-31T23:59:59.001Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(iso(base::sys::clock::from_unix_millis(millis)), expected);
        }
    }
}
