//! Parses generated SQL statements, valid and nearly valid ones. It must not panic or overflow the stack.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../sql.rs"]
mod generator;

fuzz_target!(|bytes: &[u8]| {
    let _ = sql::parse_query(&generator::make(bytes));
});
