//! Parses any text as a configuration file. It must not panic.
#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    let _ =
        state::config::parse_text(
            text,
            Path::new("fuzz.conf"),
            &|_| Err(std::io::ErrorKind::NotFound.into()),
        );
});
