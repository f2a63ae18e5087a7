//! The address field of a rule.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{Client, Host};

/// An address of this host, with its network mask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interface {
    pub address: IpAddr,
    pub mask: IpAddr,
}

/// Client addresses that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Address {
    All,
    /// Any address of this host.
    SameHost,
    /// Any address in a network of this host.
    SameNet,
    /// A host name, or all hosts of a domain if it begins with a dot.
    Name(Box<str>),
    V4 {
        network: u32,
        mask: u32,
    },
    V6 {
        network: Ipv6Addr,
        mask: Ipv6Addr,
    },
}

impl Address {
    /// Network of an address and a mask; `None` if they are of different families.
    pub(super) fn masked(address: IpAddr, mask: IpAddr) -> Option<Self> {
        match (address, mask) {
            (IpAddr::V4(address), IpAddr::V4(mask)) => Some(Self::v4(address, mask.to_bits())),
            (IpAddr::V6(address), IpAddr::V6(mask)) => Some(Self::v6(address, mask.to_bits())),
            _ => None,
        }
    }

    /// Network of an address and a prefix length.
    pub(super) fn prefixed(address: IpAddr, bits: u32) -> Option<Self> {
        match address {
            IpAddr::V4(address) => {
                let shift = 32_u32.checked_sub(bits)?;
                Some(Self::v4(address, u32::MAX.checked_shl(shift).unwrap_or(0)))
            }
            IpAddr::V6(address) => {
                let shift = 128_u32.checked_sub(bits)?;
                Some(Self::v6(address, u128::MAX.checked_shl(shift).unwrap_or(0)))
            }
        }
    }

    /// True if only clients on this host match.
    pub(super) fn is_local(&self) -> bool {
        match self {
            Self::SameHost => true,
            Self::All | Self::SameNet => false,
            Self::Name(name) => &**name == "localhost",
            Self::V4 { network, mask } => {
                Ipv4Addr::from_bits(*network).is_loopback() && mask.leading_ones() >= 8
            }
            Self::V6 { network, mask } => network.is_loopback() && mask.to_bits() == u128::MAX,
        }
    }

    /// True if each address of the other one surely matches.
    pub(super) fn covers(&self, other: &Address) -> bool {
        match (self, other) {
            (Self::V4 { network, mask }, Self::V4 { network: inner, mask: bits }) => {
                bits & mask == *mask && inner & mask == *network
            }
            (Self::V6 { network, mask }, Self::V6 { network: inner, mask: bits }) => {
                bits & mask == *mask && inner & mask == *network
            }
            _ => *self == Self::All || self == other,
        }
    }

    fn v4(address: Ipv4Addr, mask: u32) -> Self {
        Self::V4 { network: address.to_bits() & mask, mask }
    }

    fn v6(address: Ipv6Addr, mask: u128) -> Self {
        let mask = Ipv6Addr::from_bits(mask);
        Self::V6 { network: address & mask, mask }
    }

    /// True if `peer`, the client's address, matches.
    /// `None` if the client's host name must be looked up first. An IPv4 client on an IPv6 socket counts as
    /// IPv4.
    pub(super) fn contains(&self, peer: IpAddr, client: &Client<'_>) -> Option<bool> {
        let peer = peer.to_canonical();
        Some(match (self, peer) {
            (Self::All, _) => true,
            (Self::V4 { network, mask }, IpAddr::V4(peer)) => peer.to_bits() & mask == *network,
            (Self::V6 { network, mask }, IpAddr::V6(peer)) => peer & mask == *network,
            (Self::V4 { .. } | Self::V6 { .. }, _) => false,
            (Self::SameHost, _) => (client.interfaces)().iter().any(|own| own.address.to_canonical() == peer),
            (Self::SameNet, _) => (client.interfaces)().iter().any(|own| own.network_contains(peer)),
            (Self::Name(wanted), _) => match client.host {
                Host::NotLookedUp => return None,
                Host::NoName => false,
                Host::Named(name) => is_named(name, wanted),
            },
        })
    }
}

impl Interface {
    fn network_contains(self, peer: IpAddr) -> bool {
        match (self.address, self.mask, peer) {
            (IpAddr::V4(own), IpAddr::V4(mask), IpAddr::V4(peer)) => {
                (own.to_bits() ^ peer.to_bits()) & mask.to_bits() == 0
            }
            (IpAddr::V6(own), IpAddr::V6(mask), IpAddr::V6(peer)) => {
                (own.to_bits() ^ peer.to_bits()) & mask.to_bits() == 0
            }
            _ => false,
        }
    }
}

/// Compares host names without case.
/// As in PostgreSQL `.example.org` does not match the host `example.org`.
fn is_named(name: &str, wanted: &str) -> bool {
    if !wanted.starts_with('.') {
        return name.eq_ignore_ascii_case(wanted);
    }
    let at = name.len().checked_sub(wanted.len()).filter(|at| *at > 0);
    at.and_then(|at| name.get(at..)).is_some_and(|end| end.eq_ignore_ascii_case(wanted))
}
