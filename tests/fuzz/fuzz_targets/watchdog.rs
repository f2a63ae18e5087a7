//! Reads any bytes as packets of the watchdog, and as changes to valid ones.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

#[path = "../checks/mutation.rs"]
mod mutation;
#[path = "../checks/watchdog.rs"]
mod watchdog;

static SEEDS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(watchdog::seeds);

fuzz_target!(|bytes: &[u8]| {
    watchdog::check(bytes);
    watchdog::check(&mutation::mutate(&SEEDS, bytes));
});
