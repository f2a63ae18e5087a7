//! Waits with a time limit until a condition is true, checking at first every millisecond, later less often.

use std::time::{Duration, Instant};

/// Default time limit, sufficient even if other tests keep all cores busy.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// Sleeps before the next check of a wait that began at `start`. The last check began at `checked`.
fn pause(start: Instant, checked: Instant) {
    // Many checks log in or start a process. They would take the CPU time of the work that they wait for.
    let waited = start.elapsed();
    let longest =
        (waited / 20).max(checked.elapsed() * 8).clamp(Duration::from_millis(10), Duration::from_millis(150));
    std::thread::sleep((waited / 4).clamp(Duration::from_millis(1), longest));
}

/// Calls `probe` until it returns a value; fails the test after `limit`.
pub(crate) fn until<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let checked = Instant::now();
        if let Some(found) = probe() {
            return found;
        }
        assert!(start.elapsed() < limit, "waited {limit:?} for {what}");
        pause(start, checked);
    }
}

/// Calls `probe` until it returns `expected`; fails the test with the last value after `LIMIT`.
#[track_caller]
pub(crate) fn until_equal<T: PartialEq + std::fmt::Debug>(expected: T, mut probe: impl FnMut() -> T) {
    let start = Instant::now();
    loop {
        let checked = Instant::now();
        let found = probe();
        if found == expected {
            return;
        }
        assert!(start.elapsed() < LIMIT, "waited {LIMIT:?} for {expected:?}, and it is {found:?}");
        pause(start, checked);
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
