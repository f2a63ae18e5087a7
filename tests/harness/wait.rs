//! Waits with a time limit until a condition is true, checking at first every millisecond, later every 10 ms.

use std::time::{Duration, Instant};

/// Default time limit, sufficient even if other tests keep all cores busy.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// Sleeps before the next check of a wait that has lasted for `waited`.
fn pause(waited: Duration) {
    // Many checks start a process, so long waits check less often.
    let longest = (waited / 20).clamp(Duration::from_millis(10), Duration::from_millis(100));
    std::thread::sleep((waited / 4).clamp(Duration::from_millis(1), longest));
}

/// Calls `probe` until it returns a value; fails the test after `limit`.
pub(crate) fn until<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(start.elapsed() < limit, "waited {limit:?} for {what}");
        pause(start.elapsed());
    }
}

/// Calls `probe` until it returns `expected`; fails the test with the last value after `LIMIT`.
#[track_caller]
pub(crate) fn until_equal<T: PartialEq + std::fmt::Debug>(expected: T, mut probe: impl FnMut() -> T) {
    let start = Instant::now();
    loop {
        let found = probe();
        if found == expected {
            return;
        }
        assert!(start.elapsed() < LIMIT, "waited {LIMIT:?} for {expected:?}, and it is {found:?}");
        pause(start.elapsed());
    }
}

/// As `until`, for a condition and with the default limit.
pub(crate) fn until_true(what: &str, mut probe: impl FnMut() -> bool) {
    until(what, LIMIT, || probe().then_some(()));
}

/// Lets a fault last for this time.
pub(crate) fn hold(time: Duration) {
    std::thread::sleep(time);
}
