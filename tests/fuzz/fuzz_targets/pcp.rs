//! Sends any bytes as a PCP client, split anywhere. It must not panic or accept a login.
#![no_main]

use auth::pcp_conf::PcpConf;
use daemon::pcp::{NextStep, PcpConnection};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|pieces: Vec<Vec<u8>>| {
    let users = PcpConf::parse(b"ann:5ebe2294ecd0e0f08eab7690d2a6ee69", "pcp.conf").0;
    let mut connection = PcpConnection::default();
    for piece in &pieces {
        connection.push(piece);
        loop {
            match connection.next_step(&users, || *b"salt") {
                NextStep::Wait => break,
                NextStep::Send(_) => {}
                NextStep::SendError(error) if error.is_fatal => return,
                NextStep::Close => return,
                other => panic!("{other:?} without a login"),
            }
        }
    }
});
