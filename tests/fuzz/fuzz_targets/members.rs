//! Reads any bytes as messages of the member channel, and as changes to valid ones.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

#[path = "../checks/members.rs"]
mod members;
#[path = "../checks/mutation.rs"]
mod mutation;

static SEEDS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(members::seeds);

fuzz_target!(|bytes: &[u8]| {
    members::check(bytes);
    members::check(&mutation::mutate(&SEEDS, bytes));
});
