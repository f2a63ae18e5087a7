//! Connections to other members: one opened by this member and one by the other.
//!
//! A connection with TLS begins with a `START_TLS` packet in each direction. If TLS is needed, no other packet is sent or
//! returned before the handshake.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use super::authentication::Authentication;
use base::log::{Level, Line};
use base::net::{CloseReason, ConnId, HIGH_WATER, Listener, Net, Owner, Resolved, Resolver, Transport};
use base::sys::socket::listen_tcp;
use base::types::SessionSlot;
use cluster::watchdog::Member;
use cluster::watchdog::packet::{Packet, kind};
use state::config::Config;

/// Interval between attempts to connect.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for connecting, and for the first packet of an incoming connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of incoming connections that are not identified yet.
const MAX_UNIDENTIFIED: usize = 64;

/// Progress of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connecting,
    /// Waits for the first packet: the answer to `START_TLS`, or any packet on an incoming connection.
    Negotiating,
    Handshake,
    /// Established without TLS, as with pgpool-II.
    Plain,
    /// Established; the peer has proved that it knows `wd_authkey`.
    Secured,
}

/// Connection to a member.
pub(super) struct Link {
    conn: ConnId,
    pub(super) member: Option<usize>,
    pub(super) from: Option<IpAddr>,
    is_dialled: bool,
    stage: Stage,
    /// True if the peer has sent a packet on the established connection.
    has_answered: bool,
    since: Instant,
    pub(super) input: Vec<u8>,
}

impl Link {
    pub(super) fn is_secured(&self) -> bool {
        self.stage == Stage::Secured
    }

    fn is_established(&self) -> bool {
        matches!(self.stage, Stage::Plain | Stage::Secured)
    }

    /// Names the peer for the log.
    fn peer(&self) -> String {
        let address = || self.from.map(|address| address.to_string()).unwrap_or_default();
        self.member.map_or_else(address, |member| format!("member {member}"))
    }

    fn send_start_tls(&self, net: &mut Net) {
        net.send(self.conn, &Packet { kind: kind::START_TLS, id: 0, data: Vec::new() }.bytes());
    }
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
    authentication: Authentication,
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
    pub(super) fn new(authentication: Authentication) -> MemberConnections {
        MemberConnections { links: Vec::new(), dials: BTreeMap::new(), authentication }
    }

    /// Applies new requirements. Returns the members that lose their last connection, because it has no TLS.
    pub(super) fn reload(&mut self, net: &mut Net, authentication: Authentication) -> BTreeSet<usize> {
        let mut members = BTreeSet::new();
        for place in &mut self.links {
            if let Some(link) = place.take_if(|link| authentication.needs_tls && link.stage == Stage::Plain) {
                net.close(link.conn);
                members.extend(link.member);
            }
        }
        self.authentication = authentication;
        members.retain(|member| !self.uses_tls(*member));
        members
    }

    /// True if a connection with the member has TLS.
    pub(super) fn uses_tls(&self, member: usize) -> bool {
        self.links.iter().flatten().any(|link| link.member == Some(member) && link.is_secured())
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
                    base::log!(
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
            match net.connect(address, Owner::Client(SessionSlot(slot as u32))) {
                Ok(conn) => self.put(slot, conn, Some(id), None, now),
                Err(error) => base::log!(Debug1, "watchdog: could not connect to member {id}: {error}"),
            }
        }
    }

    /// Adds an incoming connection. If too many are unidentified, the address with the most loses its oldest one.
    pub(super) fn add_incoming(
        &mut self,
        net: &mut Net,
        conn: ConnId,
        slot: usize,
        from: Option<IpAddr>,
        now: Instant,
    ) {
        let strangers = || self.links.iter().flatten().filter(|link| link.member.is_none());
        if strangers().count() >= MAX_UNIDENTIFIED {
            let rank = |link: &&Link| {
                (strangers().filter(|other| other.from == link.from).count(), Reverse(link.since))
            };
            let oldest = strangers().max_by_key(rank).map(|link| link.conn);
            self.close_where(net, |link| Some(link.conn) == oldest);
        }
        self.put(slot, conn, None, from, now);
    }

    fn put(&mut self, slot: usize, conn: ConnId, member: Option<usize>, from: Option<IpAddr>, now: Instant) {
        let is_dialled = member.is_some();
        let link = Link {
            conn,
            member,
            from,
            is_dialled,
            stage: if is_dialled { Stage::Connecting } else { Stage::Negotiating },
            has_answered: false,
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

    /// Asks for TLS on an outgoing connection. Returns the member if the connection is established without it.
    pub(super) fn connected(&mut self, net: &mut Net, slot: u32, conn: ConnId) -> Option<usize> {
        let member = self.get(slot, conn)?.member?;
        if let Some(dial) = self.dials.get_mut(&member) {
            dial.refused = 0;
        }
        // A member that has connected with TLS may need it, so members can switch one after the other.
        let wants_tls = self.authentication.needs_tls || self.uses_tls(member);
        let link = self.get(slot, conn)?;
        if wants_tls {
            link.stage = Stage::Negotiating;
            link.send_start_tls(net);
            return None;
        }
        link.stage = Stage::Plain;
        Some(member)
    }

    /// Notes the end of a handshake. Returns the member of an outgoing connection.
    pub(super) fn secured(&mut self, slot: u32, conn: ConnId) -> Option<usize> {
        let link = self.get(slot, conn)?;
        link.stage = Stage::Secured;
        link.input.clear();
        link.member
    }

    /// Returns the next packet of an established connection, or starts TLS.
    ///
    /// # Errors
    /// The reason why the connection must be closed.
    pub(super) fn next_packet(&mut self, net: &mut Net, slot: u32) -> Result<Option<Packet>, String> {
        let Some(Some(link)) = self.links.get_mut(slot as usize) else { return Ok(None) };
        let Some(packet) = Packet::take_from(&mut link.input)? else { return Ok(None) };
        match link.stage {
            Stage::Plain | Stage::Secured => {}
            Stage::Negotiating if packet.kind == kind::START_TLS => {
                let ssl = self.authentication.start_tls(link.member)?;
                if !link.is_dialled {
                    link.send_start_tls(net);
                }
                link.stage = Stage::Handshake;
                net.secure(
                    link.conn,
                    Owner::Client(SessionSlot(slot)),
                    ssl,
                    &std::mem::take(&mut link.input),
                );
                return Ok(None);
            }
            Stage::Negotiating if !link.is_dialled && !self.authentication.needs_tls => {
                link.stage = Stage::Plain
            }
            Stage::Connecting | Stage::Negotiating | Stage::Handshake => {
                return Err("it does not use TLS".to_owned());
            }
        }
        link.has_answered = true;
        Ok(Some(packet))
    }

    /// Assigns an incoming connection to a member, and closes older incoming connections of that member.
    pub(super) fn assign_member(&mut self, net: &mut Net, slot: u32, member: usize) {
        for (at, place) in self.links.iter_mut().enumerate() {
            let is_new = at == slot as usize;
            if is_new && let Some(link) = place.as_mut() {
                link.member = Some(member);
            } else if let Some(old) = place.take_if(|link| link.member == Some(member) && !link.is_dialled) {
                net.close(old.conn);
            }
        }
    }

    /// Sends a packet, preferably with TLS and over the outgoing connection.
    pub(super) fn send(&mut self, net: &mut Net, member: usize, packet: &Packet) {
        let ours =
            self.links.iter().flatten().filter(|link| link.member == Some(member) && link.is_established());
        let Some(link) = ours.max_by_key(|link| (link.is_secured(), link.is_dialled)) else { return };
        // Packets for a member that does not read are dropped; it gets the current state later.
        if net.queued(link.conn) < HIGH_WATER {
            net.send(link.conn, &packet.bytes());
        }
    }

    /// Closes all connections with a member.
    pub(super) fn close_member(&mut self, net: &mut Net, member: usize) {
        self.close_where(net, |link| link.member == Some(member));
    }

    fn close_where(&mut self, net: &mut Net, is_unwanted: impl Fn(&Link) -> bool) {
        for place in &mut self.links {
            if let Some(link) = place.take_if(|link| is_unwanted(link)) {
                net.close(link.conn);
            }
        }
    }

    /// Removes a closed connection and returns the effect.
    pub(super) fn closed(
        &mut self,
        slot: u32,
        conn: ConnId,
        reason: &CloseReason,
        now: Instant,
    ) -> CloseEffect {
        let place = self.links.get_mut(slot as usize);
        let Some(link) = place.and_then(|place| place.take_if(|link| link.conn == conn)) else {
            return CloseEffect::Nothing;
        };
        if link.stage == Stage::Handshake || (link.stage == Stage::Negotiating && link.is_dialled) {
            self.authentication.log_failure(
                &link.peer(),
                &format!("could not authenticate it: {reason}"),
                now,
            );
        }
        let Some(member) = link.member else { return CloseEffect::Nothing };
        if self.links.iter().flatten().any(|link| link.member == Some(member) && link.is_established()) {
            return CloseEffect::Nothing;
        }
        let Some(dial) = self.dials.get_mut(&member) else { return CloseEffect::Nothing };
        if link.is_established() {
            // Reconnect at once to find out whether the member's process has ended or only the connection.
            // A member that rejects this one would do so again.
            if link.has_answered {
                dial.next = now;
            }
            dial.refused = 0;
            return CloseEffect::Gone(member);
        }
        if !reason.is_refused() {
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
        self.close_where(net, |link| {
            (!link.is_established() || link.member.is_none())
                && now.saturating_duration_since(link.since) >= CONNECT_TIMEOUT
        });
    }

    /// Closes a connection that has violated the protocol.
    pub(super) fn reject(&mut self, net: &mut Net, slot: u32, why: &str, now: Instant) {
        if let Some(link) = self.links.get_mut(slot as usize).and_then(Option::take) {
            self.authentication.log_failure(&link.peer(), why, now);
            net.close(link.conn);
        }
    }
}

/// Opens the sockets for incoming connections of other members.
pub(super) fn listeners(config: &Config, own: &Member) -> io::Result<Vec<Listener>> {
    let port = u16::try_from(config.wd_listen_port).ok().filter(|port| *port > 0).unwrap_or(own.wd_port);
    Ok(listen_for_members(&config.wd_listen_address, &own.host, port)?
        .into_iter()
        .map(Listener::from)
        .collect())
}

/// Opens a port on `wd_listen_address`, or else on the host of this member. Blocks for the lookup of a name.
pub(crate) fn listen_for_members(address: &str, own_host: &str, port: u16) -> io::Result<Vec<OwnedFd>> {
    const BACKLOG: i32 = 128;
    let host = if address.is_empty() { own_host } else { address };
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
    let mut listeners = Vec::new();
    let mut failure = None;
    for address in addresses {
        match listen_tcp(address, BACKLOG) {
            Ok(socket) => listeners.push(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(described(&address.to_string(), &error));
            }
            Err(error) => {
                failure = Some(described(&address.to_string(), &error));
            }
        }
    }
    // Other errors are ignored if one address works: the host may lack IPv6.
    match failure {
        Some(error) if listeners.is_empty() => Err(error),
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
