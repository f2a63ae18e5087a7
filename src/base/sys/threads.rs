//! Checks that a process has only one thread, before it forks or changes its environment.
//!
//! Only debug builds assert this, and so all tests of the program do. In production a library of the site, such as a
//! module of the name service, may start a thread. A supervisor that refused to fork because of it could neither replace a
//! worker nor promote a standby. Without `/proc`, as on macOS, nothing is checked.

use std::sync::OnceLock;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The kernel still counts a thread for a moment after it was joined.
const EXIT_TIME: Duration = Duration::from_secs(5);

/// Threads at the start of the program: more than one in an emulator. Unset in unit tests, which run in threads.
static AT_START: OnceLock<usize> = OnceLock::new();

/// Enables the checks. The program calls this first.
pub fn note_start() {
    if let Some(threads) = count() {
        AT_START.get_or_init(|| threads);
    }
}

/// Waits for the end of all threads that this process has started. Returns false if one is left after `limit`.
pub fn wait_for_others(limit: Duration) -> bool {
    AT_START.get().is_none_or(|threads| wait_for_count(*threads, limit))
}

/// Panics in a debug build if another thread keeps running.
#[track_caller]
pub(super) fn debug_assert_alone() {
    debug_assert!(wait_for_others(EXIT_TIME), "this process must have no other thread");
}

fn wait_for_count(allowed: usize, mut time_left: Duration) -> bool {
    // Only the pauses count as time: while the whole process is stopped, no thread can end.
    while count().is_some_and(|threads| threads > allowed) {
        if time_left.is_zero() {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
        time_left = time_left.saturating_sub(POLL_INTERVAL);
    }
    true
}

fn count() -> Option<usize> {
    Some(std::fs::read_dir("/proc/self/task").ok()?.map_while(Result::ok).count())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn second_thread_is_noticed() {
        let is_alone = std::thread::spawn(|| wait_for_count(1, POLL_INTERVAL)).join().unwrap();
        assert!(!is_alone);
        assert!(wait_for_count(usize::MAX, Duration::ZERO));
    }
}
