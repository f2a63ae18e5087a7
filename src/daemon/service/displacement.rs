//! Helps the management interfaces to choose the connection that makes room for a new one.
//!
//! They prefer a connection of the address that has the most, so a flood displaces its own connections, and not those of
//! an operator or a probe on another host.

use std::collections::HashMap;
use std::net::IpAddr;

use state::shm::throttled_address;

/// Numbers of connections by client address. `None` stands for the Unix socket, and an IPv6 network counts as one address.
pub(crate) struct AddressCounts(HashMap<Option<IpAddr>, usize, foldhash::fast::RandomState>);

impl AddressCounts {
    /// Counts the addresses, one for each connection.
    pub(crate) fn new(addresses: impl Iterator<Item = Option<IpAddr>>) -> AddressCounts {
        let mut counts = HashMap::default();
        for address in addresses {
            *counts.entry(address.map(throttled_address)).or_default() += 1;
        }
        AddressCounts(counts)
    }

    /// Returns the number of connections of an address.
    pub(crate) fn get(&self, address: Option<IpAddr>) -> usize {
        self.0.get(&address.map(throttled_address)).copied().unwrap_or(0)
    }
}
