//! Addresses and network interfaces of this host.
#![forbid(unsafe_code)]

use std::io;
use std::net::IpAddr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

/// Returns all addresses with their netmasks. Does not block.
///
/// # Errors
/// The kernel does not return them.
pub fn addresses() -> io::Result<Vec<(IpAddr, IpAddr)>> {
    Ok(getifaddrs()?.filter_map(|found| Some((ip(found.address?)?, ip(found.netmask?)?))).collect())
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// True for the loopback interface, which always works.
    pub is_loopback: bool,
    /// True if it is up and its link is connected.
    pub is_running: bool,
}

/// Returns all interfaces that have an address, once for each address.
///
/// # Errors
/// The kernel does not return them.
pub fn states() -> io::Result<Vec<Interface>> {
    let both = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING;
    let state = |found: InterfaceAddress| Interface {
        is_loopback: found.flags.contains(InterfaceFlags::IFF_LOOPBACK),
        is_running: found.flags.contains(both),
        name: found.interface_name,
    };
    Ok(getifaddrs()?.map(state).collect())
}

fn ip(address: SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_listed() {
        let loopback = ("127.0.0.1".parse().unwrap(), "255.0.0.0".parse().unwrap());
        assert!(addresses().unwrap().contains(&loopback));
        let loopback = Interface { name: "lo".to_owned(), is_loopback: true, is_running: true };
        assert!(states().unwrap().contains(&loopback));
    }
}
