//! Rotation of log files: when a file ends and the name of the next. Gets the time as an argument.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use base::sys::clock;

/// Parameters of the log files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    /// `log_directory`
    pub(super) directory: PathBuf,
    /// `log_filename`, with escapes of strftime
    pub(super) pattern: String,
    /// `log_file_mode`
    pub(super) mode: u32,
    /// `log_rotation_age`; zero disables rotation by age.
    pub(super) age: Duration,
    /// `log_rotation_size` in bytes; zero disables rotation by size.
    pub(super) size: u64,
    /// `log_truncate_on_rotation`
    pub(super) truncate: bool,
}

impl Settings {
    /// Path of the file at this time.
    pub(super) fn path(&self, now: SystemTime) -> PathBuf {
        self.directory.join(clock::local_format(&self.pattern, clock::to_unix_seconds(now)))
    }

    /// Next multiple of the age in local time, so that daily files start at midnight.
    pub(super) fn next_rotation(&self, now: SystemTime) -> Option<SystemTime> {
        let age = i64::try_from(self.age.as_secs()).ok().filter(|age| *age > 0)?;
        let second = clock::to_unix_seconds(now);
        let offset = clock::local_offset(second);
        let local = i64::try_from(second).ok()?.checked_add(offset)?;
        let next = (local - local.rem_euclid(age)).checked_add(age)? - offset;
        u64::try_from(next).ok().map(clock::from_unix_seconds)
    }
}

/// Reason for a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// `log_rotation_age` has passed.
    Age,
    /// `log_rotation_size` is reached.
    Size,
}

/// Returns the reason to end a file of `size` bytes now, if any. `until` is its rotation time by age.
pub(super) fn due(
    settings: &Settings,
    until: Option<SystemTime>,
    size: u64,
    now: SystemTime,
) -> Option<Cause> {
    if until.is_some_and(|until| until <= now) {
        return Some(Cause::Age);
    }
    (settings.size > 0 && size >= settings.size).then_some(Cause::Size)
}

/// True if the next file is truncated: only after rotation by age, when a name is reused, and never the file
/// in use.
pub(super) fn truncates(settings: &Settings, cause: Cause, is_same: bool) -> bool {
    settings.truncate && cause == Cause::Age && !is_same
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::logger) fn settings(age: u64, size: u64) -> Settings {
        Settings {
            directory: "/d".into(),
            pattern: "p-%H%M.log".into(),
            mode: 0o600,
            age: Duration::from_secs(age),
            size,
            truncate: true,
        }
    }

    fn next_rotation(age: u64, second: u64) -> Option<u64> {
        settings(age, 0).next_rotation(clock::from_unix_seconds(second)).map(clock::to_unix_seconds)
    }

    #[test]
    fn rotation_is_at_multiples_of_the_age_in_local_time() {
        let now = 1_700_000_123;
        let local = |at: u64| at.checked_add_signed(clock::local_offset(at)).unwrap();
        for age in [60, 600, 3600, 86_400, 7 * 86_400] {
            let next = next_rotation(age, now).unwrap();
            assert_eq!(local(next) % age, 0, "{age}");
            assert!(next > now && next - now <= age, "{age}");
            assert_eq!(
                next_rotation(age, next).unwrap(),
                next + age,
                "{age}: the next rotation counts from there"
            );
        }
        assert_eq!(next_rotation(0, now), None);
        let end_of_time = std::time::UNIX_EPOCH + Duration::from_secs(i64::MAX.unsigned_abs());
        assert_eq!(settings(60, 0).next_rotation(end_of_time), None);
    }

    #[test]
    fn age_or_size_causes_rotation() {
        for (until, size, now, cause) in [
            (Some(100), 0, 99, None),
            (Some(100), 0, 100, Some(Cause::Age)),
            (Some(100), 5000, 100, Some(Cause::Age)),
            (Some(100), 5000, 99, Some(Cause::Size)),
            (None, 4999, u64::MAX, None),
            (None, 5000, 0, Some(Cause::Size)),
        ] {
            let found = due(
                &settings(60, 5000),
                until.map(clock::from_unix_seconds),
                size,
                clock::from_unix_seconds(now),
            );
            assert_eq!(found, cause, "{until:?} {size} {now}");
        }
        assert_eq!(due(&settings(60, 0), None, u64::MAX, clock::from_unix_seconds(0)), None);
    }

    #[test]
    fn only_rotation_by_age_truncates_the_next_file() {
        let on = settings(60, 0);
        assert!(truncates(&on, Cause::Age, false));
        assert!(!truncates(&on, Cause::Age, true));
        assert!(!truncates(&on, Cause::Size, false));
        assert!(!truncates(&Settings { truncate: false, ..on }, Cause::Age, false));
    }

    #[test]
    fn file_name_uses_local_time() {
        let text = clock::local_text(1_700_000_123);
        let expected = format!("/d/p-{}{}.log", &text[11..13], &text[14..16]);
        assert_eq!(settings(60, 0).path(clock::from_unix_seconds(1_700_000_123)).to_str().unwrap(), expected);
    }
}
