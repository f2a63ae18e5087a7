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

/// Returns the hardware address of the interface with this IP address; zeros if it has none. `None` if no such interface is known.
pub fn hardware_address(address: IpAddr) -> Option<[u8; 6]> {
    let all: Vec<InterfaceAddress> = getifaddrs().ok()?.collect();
    let name = &all.iter().find(|it| it.address.and_then(ip) == Some(address))?.interface_name;
    let mut entries = all.iter().filter(|it| it.interface_name == *name);
    Some(entries.find_map(|it| it.address?.as_link_addr()?.addr()).unwrap_or_default())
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
