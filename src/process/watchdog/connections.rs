//! Connections to other members: one opened by this member and one by the other.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use nix::errno::Errno;

use crate::config::Config;
use crate::log::{Level, Line};
use crate::net::{ConnId, HIGH_WATER, Listener, Net, Owner, Resolved, Resolver, Transport};
use crate::sys::socket::listen_tcp;
use crate::watchdog::Member;
use crate::watchdog::packet::Packet;

/// Interval between attempts to connect.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for connecting, and for the first packet of an incoming connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of incoming connections that are not identified yet.
const MAX_UNIDENTIFIED: usize = 64;

/// Connection to a member.
pub(super) struct Link {
    conn: ConnId,
    pub(super) member: Option<usize>,
    pub(super) from: Option<IpAddr>,
    is_dialled: bool,
    is_established: bool,
    since: Instant,
    pub(super) input: Vec<u8>,
}

/// Attempts to connect to a member.
struct Dial {
    next: Instant,
    /// Index of the address to try next.
    next_address: usize,
    /// Number of addresses that refused the connection in succession.
    refused: usize,
    addresses: usize,
}

/// All connections, by slot.
pub(super) struct MemberConnections {
    links: Vec<Option<Link>>,
    dials: BTreeMap<usize, Dial>,
}

/// Effect of a closed connection.
pub(super) enum CloseEffect {
    /// None: the member has another connection, or had none yet.
    Nothing,
    /// The member has no connection left.
    Gone(usize),
    /// All addresses of the member refuse connections.
    Refused(usize),
}

impl MemberConnections {
    pub(super) fn new() -> MemberConnections {
        MemberConnections { links: Vec::new(), dials: BTreeMap::new() }
    }

    /// Opens missing connections.
    pub(super) fn dial(&mut self, net: &mut Net, resolver: &mut Resolver, members: &[Member], now: Instant) {
        for member in members {
            let id = member.id;
            let dial =
                self.dials.entry(id).or_insert(Dial { next: now, next_address: 0, refused: 0, addresses: 1 });
            let is_dialled = |link: &Link| link.member == Some(id) && link.is_dialled;
            if dial.next > now || self.links.iter().flatten().any(is_dialled) {
                continue;
            }
            let addresses = match resolver.resolve(&member.host, member.wd_port, now) {
                Resolved::Known(addresses) => addresses,
                Resolved::Wait => continue,
                Resolved::Failed(why) | Resolved::Shortage(why) => {
                    crate::log!(
                        Debug1,
                        "watchdog: could not resolve host {} of member {id}: {why}",
                        member.host
                    );
                    dial.next = now + CONNECT_INTERVAL;
                    continue;
                }
            };
            dial.addresses = addresses.len().max(1);
            dial.next = now + CONNECT_INTERVAL;
            let address = addresses.get(dial.next_address % dial.addresses);
            dial.next_address = dial.next_address.wrapping_add(1);
            let slot = self.free_slot();
            let Some(address) = address else { continue };
            match net.connect(address, Owner::Client(slot as u32)) {
                Ok(conn) => self.put(slot, conn, Some(id), None, now),
                Err(error) => crate::log!(Debug1, "watchdog: could not connect to member {id}: {error}"),
            }
        }
    }

    /// Adds an incoming connection; returns false if there are too many unidentified ones.
    pub(super) fn add_incoming(
        &mut self,
        conn: ConnId,
        slot: usize,
        from: Option<IpAddr>,
        now: Instant,
    ) -> bool {
        let strangers = self.links.iter().flatten().filter(|link| link.member.is_none()).count();
        if strangers < MAX_UNIDENTIFIED {
            self.put(slot, conn, None, from, now);
        }
        strangers < MAX_UNIDENTIFIED
    }

    fn put(&mut self, slot: usize, conn: ConnId, member: Option<usize>, from: Option<IpAddr>, now: Instant) {
        let is_dialled = member.is_some();
        let link = Link {
            conn,
            member,
            from,
            is_dialled,
            is_established: !is_dialled,
            since: now,
            input: Vec::new(),
        };
        if let Some(place) = self.links.get_mut(slot) {
            *place = Some(link);
        }
    }

    /// Returns a free slot.
    pub(super) fn free_slot(&mut self) -> usize {
        self.links.iter().position(Option::is_none).unwrap_or_else(|| {
            self.links.push(None);
            self.links.len() - 1
        })
    }

    pub(super) fn get(&mut self, slot: u32, conn: ConnId) -> Option<&mut Link> {
        self.links.get_mut(slot as usize)?.as_mut().filter(|link| link.conn == conn)
    }

    /// Notes that an outgoing connection is established; returns the member.
    pub(super) fn connected(&mut self, slot: u32, conn: ConnId) -> Option<usize> {
        let link = self.get(slot, conn)?;
        link.is_established = true;
        let member = link.member?;
        if let Some(dial) = self.dials.get_mut(&member) {
            dial.refused = 0;
        }
        Some(member)
    }

    /// Assigns an incoming connection to a member, and closes older incoming connections of that member.
    pub(super) fn assign_member(&mut self, net: &mut Net, slot: u32, member: usize) {
        for (at, place) in self.links.iter_mut().enumerate() {
            let is_new = at == slot as usize;
            if let Some(link) = place.as_mut().filter(|_| is_new) {
                link.member = Some(member);
            } else if let Some(old) = place.take_if(|link| link.member == Some(member) && !link.is_dialled) {
                net.close(old.conn);
            }
        }
    }

    /// Sends a packet, preferably over the outgoing connection.
    pub(super) fn send(&mut self, net: &mut Net, member: usize, packet: &Packet) {
        let ours =
            self.links.iter().flatten().filter(|link| link.member == Some(member) && link.is_established);
        let Some(link) = ours.max_by_key(|link| link.is_dialled) else { return };
        // Packets for a member that does not read are dropped; it gets the current state later.
        if net.queued(link.conn) < HIGH_WATER {
            net.send(link.conn, &packet.bytes());
        }
    }

    /// Closes all connections with a member.
    pub(super) fn close_member(&mut self, net: &mut Net, member: usize) {
        for place in &mut self.links {
            if let Some(link) = place.take_if(|link| link.member == Some(member)) {
                net.close(link.conn);
            }
        }
    }

    /// Removes a closed connection and returns the effect.
    pub(super) fn closed(&mut self, slot: u32, conn: ConnId, reason: &str, now: Instant) -> CloseEffect {
        let place = self.links.get_mut(slot as usize);
        let Some(link) = place.and_then(|place| place.take_if(|link| link.conn == conn)) else {
            return CloseEffect::Nothing;
        };
        let Some(member) = link.member else { return CloseEffect::Nothing };
        if self.links.iter().flatten().any(|link| link.member == Some(member) && link.is_established) {
            return CloseEffect::Nothing;
        }
        let Some(dial) = self.dials.get_mut(&member) else { return CloseEffect::Nothing };
        if link.is_established {
            // Reconnect at once to find out whether the member's process has ended or only the connection.
            (dial.next, dial.refused) = (now, 0);
            return CloseEffect::Gone(member);
        }
        // The error is available only as text.
        if !reason.contains(&io::Error::from(Errno::ECONNREFUSED).to_string()) {
            dial.refused = 0;
            return CloseEffect::Nothing;
        }
        dial.refused += 1;
        if dial.refused < dial.addresses {
            dial.next = now;
            return CloseEffect::Nothing;
        }
        dial.refused = 0;
        CloseEffect::Refused(member)
    }

    /// Closes connections that have exceeded the time limit.
    pub(super) fn close_expired(&mut self, net: &mut Net, now: Instant) {
        let is_late = |link: &mut Link| {
            (!link.is_established || link.member.is_none())
                && now.saturating_duration_since(link.since) >= CONNECT_TIMEOUT
        };
        for place in &mut self.links {
            if let Some(link) = place.take_if(is_late) {
                net.close(link.conn);
            }
        }
    }

    /// Closes a connection.
    pub(super) fn close(&mut self, net: &mut Net, slot: u32) {
        if let Some(link) = self.links.get_mut(slot as usize).and_then(Option::take) {
            net.close(link.conn);
        }
    }
}

/// Opens the sockets for incoming connections of other members.
pub(super) fn listeners(config: &Config, own: &Member) -> io::Result<Vec<Listener>> {
    const BACKLOG: i32 = 128;
    let port = u16::try_from(config.wd_listen_port).ok().filter(|port| *port > 0).unwrap_or(own.wd_port);
    let host = match config.wd_listen_address.as_str() {
        "" => own.host.as_str(),
        host => host,
    };
    let addresses: Vec<SocketAddr> = match host {
        "" | "*" => vec![([0_u8; 4], port).into(), ([0_u16; 8], port).into()],
        host => (host, port).to_socket_addrs().map_err(|error| described(host, &error))?.collect(),
    };
    if is_unreachable(host, &addresses) {
        Line::new(Level::Warning, format!("watchdog: \"{host}\" is a loopback address of this host"))
            .detail("Other hosts cannot connect to this member.")
            .hint("Correct /etc/hosts, or set wd_listen_address.")
            .emit();
    }
    let (mut listeners, mut failure) = (Vec::new(), None);
    for address in addresses {
        match listen_tcp(address, BACKLOG) {
            Ok(socket) => listeners.push(socket.into()),
            Err(error) => {
                failure = Some(described(&address.to_string(), &error));
            }
        }
    }
    // Other errors are ignored if one address works: the host may lack IPv6.
    match failure {
        Some(error) if listeners.is_empty() || error.kind() == io::ErrorKind::AddrInUse => Err(error),
        _ => Ok(listeners),
    }
}

fn described(address: &str, error: &io::Error) -> io::Error {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => "",
        _ => "; if it is no address of this host, set wd_listen_address",
    };
    io::Error::new(error.kind(), format!("could not listen on {address}: {error}{hint}"))
}

/// True if the name of this host leads only to itself. Debian has such an entry in /etc/hosts.
fn is_unreachable(host: &str, addresses: &[SocketAddr]) -> bool {
    let is_local_on_purpose = host == "localhost" || host.parse::<IpAddr>().is_ok();
    !is_local_on_purpose && addresses.iter().all(|address| address.ip().is_loopback())
}

#[test]
fn host_name_that_leads_only_to_itself_is_unreachable() {
    for (host, address, expected) in [
        ("db1", "127.0.1.1:1", true),
        ("db1", "10.0.0.1:1", false),
        ("localhost", "127.0.0.1:1", false),
        ("127.0.0.1", "127.0.0.1:1", false),
    ] {
        assert_eq!(is_unreachable(host, &[address.parse().unwrap()]), expected, "{host} {address}");
    }
}
