//! Parses any text as an SQL statement. It must not panic or overflow the stack.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    let _ = sql::parse_query(text);
});
