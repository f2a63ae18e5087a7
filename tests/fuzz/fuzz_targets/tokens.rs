//! Reads any bytes as OAuth tokens, keys and claims, and as changes to valid ones.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

#[path = "../checks/mutation.rs"]
mod mutation;
#[path = "../checks/tokens.rs"]
mod tokens;

static SEEDS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(tokens::seeds);

fuzz_target!(|bytes: &[u8]| {
    tokens::check(bytes);
    tokens::check(&mutation::mutate(&SEEDS, bytes));
});
