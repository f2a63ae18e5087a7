//! Parses any bytes as messages of a client and of a server. It must not panic.
#![no_main]

use base::wire::{backend, frame, frontend, startup};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let _ = frame::header(bytes);
    let _ = frame::startup_length(bytes);
    let _ = startup::parse(bytes);
    // The same bytes as the parameters of a complete startup message.
    let mut packet = (bytes.len() as u32 + 8).to_be_bytes().to_vec();
    packet.extend([0, 3, 0, 2]);
    packet.extend(bytes);
    if let Ok(startup::FirstPacket::Startup(found)) = startup::parse(&packet) {
        assert!((1..64).contains(&found.user.len()) && (1..64).contains(&found.database.len()));
    }
    let _ = frontend::query(bytes);
    let _ = frontend::parse(bytes);
    let _ = frontend::bind_head(bytes);
    let _ = frontend::describe(bytes);
    let _ = frontend::close(bytes);
    let _ = frontend::execute(bytes);
    let _ = frontend::password(bytes);
    let _ = frontend::sasl_initial(bytes);
    let _ = backend::ready(bytes);
    let _ = backend::command_tag(bytes);
    let _ = backend::parameter_status(bytes);
    let _ = backend::key_data(bytes);
    let _ = backend::authentication(bytes);
    let _ = backend::error(bytes);
    let _ = backend::data_row(bytes);
    let _ = backend::negotiate(bytes);
});
