//! The version of the shared cluster. The first tier runs with each PostgreSQL from 13 to 18.

use std::fs::File;
use std::io::Write;

use super::shared;

/// Returns the major version of the shared cluster, for tests that expect other answers from some versions.
pub(crate) fn major() -> u32 {
    std::fs::read_to_string(shared().primary().data().join("PG_VERSION")).unwrap().trim().parse().unwrap()
}

/// True if the shared cluster has a feature that PostgreSQL added in the major version `since`. Otherwise the caller must
/// leave out whatever needs the feature, and this is reported to the user.
///
/// nextest cannot skip a test that has started, and hides the output of those that pass. So the report also goes to a file,
/// which `scripts/test` prints at its end.
#[must_use]
pub(crate) fn has_or_skips(since: u32, feature: &str) -> bool {
    if major() >= since {
        return true;
    }
    let thread = std::thread::current();
    let line = format!("{}: needs PostgreSQL {since} for {feature}\n", thread.name().unwrap_or("a test"));
    eprint!("SKIP {line}");
    if let Some(path) = std::env::var_os("SKIPPED_CASES") {
        File::options().append(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
    }
    false
}
