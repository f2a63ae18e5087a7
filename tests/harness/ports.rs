//! Free ports below the kernel's range for outgoing connections.
//!
//! A port stays reserved until the test ends, also while nothing listens on it. The reservation is an abstract
//! Unix-domain socket, which the kernel removes with its process.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

const FIRST: u32 = 20_000;
const COUNT: u32 = 12_000;

static RESERVED: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

pub(crate) fn free() -> u16 {
    // Servers of a test that has just ended may still use its ports.
    let start = std::process::id().wrapping_mul(379);
    let mut ports = (0..COUNT).map(|step| (FIRST + start.wrapping_add(step) % COUNT) as u16);
    ports.find(|port| reserve(*port) && TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free port")
}

fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("pgbalancer-test-port-{port}")).unwrap();
    UnixDatagram::bind_addr(&name).map(|socket| RESERVED.lock().unwrap().push(socket)).is_ok()
}
