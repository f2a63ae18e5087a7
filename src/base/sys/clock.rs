//! Wall-clock time, monotonic time, and formatting in the local time zone.
//!
//! | Type | Use |
//! |---|---|
//! | `Instant` | timeouts within one process |
//! | [`Monotonic`] | times that the processes of one host compare |
//! | `SystemTime` | times that people read, that other hosts compare, or that outlast a reboot; may jump in both directions |
//!
//! Shared memory, files and messages hold times as integers. The conversions are here.

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::ops::Add;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Time since 1970; zero if the system clock is set to an earlier time.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Milliseconds since 1970.
pub fn unix_millis() -> u64 {
    to_unix_millis(SystemTime::now())
}

/// Seconds since 1970.
pub fn unix_seconds() -> u64 {
    since_epoch().as_secs()
}

/// The current time without its fraction of a second, for comparisons with times that are stored in whole seconds.
pub fn current_second() -> SystemTime {
    from_unix_seconds(unix_seconds())
}

/// Converts seconds since 1970. An impossible value, as in a damaged file, gives a time in the far future to which
/// durations can still be added.
pub fn from_unix_seconds(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds.min(1 << 62))
}

/// Converts a time to whole seconds since 1970; zero for an earlier time.
pub fn to_unix_seconds(time: SystemTime) -> u64 {
    time_between(UNIX_EPOCH, time).as_secs()
}

/// Converts milliseconds since 1970.
pub fn from_unix_millis(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}

/// Converts a time to whole milliseconds since 1970; zero for an earlier time.
pub fn to_unix_millis(time: SystemTime) -> u64 {
    u64::try_from(time_between(UNIX_EPOCH, time).as_millis()).unwrap_or(u64::MAX)
}

/// Returns the time from `start` to `end`; zero if the clock was set back to before `start`.
pub fn time_between(start: SystemTime, end: SystemTime) -> Duration {
    end.duration_since(start).unwrap_or_default()
}

/// Returns the distance between two times, whichever is the later one.
pub fn distance(one: SystemTime, other: SystemTime) -> Duration {
    one.duration_since(other).unwrap_or_else(|negative| negative.duration())
}

/// A reading of CLOCK_MONOTONIC. Unlike an `Instant`, it can be passed to another process. The default is the boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Monotonic(u64);

impl Monotonic {
    pub fn now() -> Monotonic {
        Monotonic(monotonic_micros())
    }

    pub const fn from_micros(micros: u64) -> Monotonic {
        Monotonic(micros)
    }

    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the time that has passed since this reading.
    pub fn elapsed(self) -> Duration {
        Duration::from_micros(monotonic_micros().saturating_sub(self.0))
    }
}

impl Add<Duration> for Monotonic {
    type Output = Monotonic;

    fn add(self, time: Duration) -> Monotonic {
        Monotonic(self.0.saturating_add(micros(time)))
    }
}

/// Converts a duration to microseconds.
pub fn micros(time: Duration) -> u64 {
    time.as_secs().saturating_mul(1_000_000).saturating_add(time.subsec_micros().into())
}

/// Microseconds of CLOCK_MONOTONIC, which never goes back and which systemd uses as well.
pub fn monotonic_micros() -> u64 {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC)
        .map_or(0, |time| (time.tv_sec() * 1_000_000 + time.tv_nsec() / 1_000).unsigned_abs())
}

/// Formats local time as `YYYY-MM-DD HH:MM:SS`, as pgpool-II does everywhere.
pub fn local_text(unix_seconds: u64) -> String {
    let tm = local(unix_seconds);
    format!(
        "{:04}-{:02}-{:02} {:02}:{:02}:{:02}",
        i64::from(tm.tm_year) + 1900,
        tm.tm_mon + 1,
        tm.tm_mday,
        tm.tm_hour,
        tm.tm_min,
        tm.tm_sec
    )
}

/// Formats local time with strftime(3), for file names.
///
/// Empty if the result is empty or longer than a path.
pub fn local_format(pattern: &str, unix_seconds: u64) -> String {
    let Ok(pattern) = CString::new(pattern) else { return String::new() };
    let tm = local(unix_seconds);
    let mut buffer = [0_u8; libc::PATH_MAX as usize];
    // SAFETY: the buffer and its length belong together, the pattern is NUL-terminated, and `tm` was filled
    // by localtime_r, so its zone pointer is null or points to a static text.
    let length =
        unsafe { libc::strftime(buffer.as_mut_ptr().cast(), buffer.len(), pattern.as_ptr(), &raw const tm) };
    String::from_utf8_lossy(buffer.get(..length).unwrap_or_default()).into_owned()
}

/// Offset of local time from UTC at that time, in seconds.
pub fn local_offset(unix_seconds: u64) -> i64 {
    local(unix_seconds).tm_gmtoff
}

fn local(unix_seconds: u64) -> libc::tm {
    let time = i64::try_from(unix_seconds).unwrap_or(i64::MAX);
    let mut tm = MaybeUninit::<libc::tm>::zeroed();
    // SAFETY: both pointers are valid for the call; all-zero bytes are a valid `tm` (the integers are
    // zero, the zone pointer is null), so it is initialised even where localtime_r fails.
    unsafe {
        libc::localtime_r(&raw const time, tm.as_mut_ptr());
        tm.assume_init()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_text_has_the_format_of_log_times() {
        let text = local_text(1_700_000_000);
        assert_eq!(text.len(), 19, "{text}");
        assert!(text.starts_with("2023-11-1"), "{text}");
    }

    #[test]
    fn file_names_use_local_time() {
        let now = 1_700_000_000;
        assert_eq!(local_format("%Y-%m-%d %H:%M:%S", now), local_text(now));
        assert_eq!(local_format("a%%b", now), "a%b");
        for nothing in ["", &"x".repeat(5000), "a\0b"] {
            assert_eq!(local_format(nothing, now), "", "{nothing:.9}");
        }
        assert!(local_offset(now).abs() <= 14 * 3600);
    }

    #[test]
    fn impossible_times_do_not_panic() {
        local_text(u64::MAX);
        assert!(from_unix_seconds(u64::MAX) + Duration::from_hours(24) > SystemTime::now());
    }

    #[test]
    fn a_clock_that_was_set_back_has_a_distance_but_no_time_between() {
        let earlier = from_unix_seconds(7);
        let later = from_unix_millis(9_500);
        assert_eq!((to_unix_millis(earlier), to_unix_seconds(later)), (7_000, 9));
        assert_eq!(time_between(earlier, later), Duration::from_millis(2_500));
        assert_eq!(time_between(later, earlier), Duration::ZERO);
        assert_eq!(distance(later, earlier), distance(earlier, later));
    }
}
