//! State and time limits of a PCP client.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::pcp::PcpConnection;
use crate::service::displacement::AddressCounts;
use admin::Actor;
use base::net::{ConnId, Peer};

/// Maximum time in which a client reads nothing of a pending answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Client connection.
pub(super) struct Client {
    pub(super) conn: ConnId,
    pub(super) protocol: PcpConnection,
    /// True while a command of the client is executed; its input is not read meanwhile.
    pub(super) is_busy: bool,
    peer: Peer,
    /// Time of the connection.
    since: Instant,
    /// Start of the request that is still incomplete.
    request_start: Option<Instant>,
    /// End of the last activity.
    last_activity: Instant,
    /// Number of unsent bytes, and the time since which that number has not decreased.
    stalled: Option<(usize, Instant)>,
}

impl Client {
    pub(super) fn new(conn: ConnId, peer: Peer, now: Instant) -> Client {
        Client {
            conn,
            protocol: PcpConnection::default(),
            is_busy: false,
            peer,
            since: now,
            request_start: None,
            last_activity: now,
            stalled: None,
        }
    }

    /// Address of a TCP client.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.peer.ip()
    }

    /// Address for the log.
    pub(super) fn address(&self) -> String {
        self.peer.format_with_port(&self.peer.host())
    }

    pub(super) fn actor(&self) -> Actor {
        let user = self.protocol.user().unwrap_or_default().to_owned();
        Actor { interface: "PCP", user, from: self.address() }
    }

    /// Notes that all input received so far has been processed.
    pub(super) fn on_input_processed(&mut self, now: Instant) {
        self.last_activity = now;
        self.request_start =
            if self.protocol.is_within_request() { self.request_start.or(Some(now)) } else { None };
    }

    /// True if the login or an incomplete request has taken longer than `limit`.
    pub(super) fn is_late(&self, now: Instant, limit: Option<Duration>) -> bool {
        let from = match self.protocol.user() {
            None => Some(self.since),
            Some(_) => self.request_start,
        };
        from.zip(limit).is_some_and(|(from, limit)| now.saturating_duration_since(from) >= limit)
    }

    /// True if the client has read nothing of the `queued` bytes for too long.
    pub(super) fn is_stalled(&mut self, queued: usize, now: Instant) -> bool {
        self.stalled = match self.stalled {
            _ if queued == 0 => None,
            Some((before, since)) if queued >= before => Some((queued, since)),
            _ => Some((queued, now)),
        };
        self.stalled.is_some_and(|(_, since)| now.saturating_duration_since(since) >= WRITE_TIMEOUT)
    }
}

/// Selects the client to disconnect if there are too many. Clients that have not logged in go first, so that strangers cannot
/// block the port. Then the address with the most connections decides, and then the longest wait.
pub(super) fn client_to_disconnect<'a>(clients: impl Iterator<Item = (u32, &'a Client)>) -> Option<u32> {
    let idle: Vec<_> = clients.filter(|(_, client)| !client.is_busy).collect();
    let counts = AddressCounts::new(idle.iter().map(|(_, client)| client.ip()));
    let rank = |client: &Client| {
        let is_known = client.protocol.user().is_some();
        let waits_since = if is_known { client.last_activity } else { client.since };
        (is_known, Reverse(counts.get(client.ip())), waits_since)
    };
    idle.into_iter().min_by_key(|(_, client)| rank(client)).map(|(slot, _)| slot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pcp::NextStep;
    use auth::pcp_conf::{self, PcpConf};

    const LIMIT: Duration = Duration::from_secs(60);

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    fn stranger(now: Instant) -> Client {
        Client::new(ConnId::NONE, Peer::Local, now)
    }

    fn log_in(client: &mut Client) {
        let users = PcpConf::parse(b"ann:5ebe2294ecd0e0f08eab7690d2a6ee69", "").0;
        let said = format!("ann\0{}\0", *pcp_conf::response(b"ann", b"secret", *b"salt"));
        client.protocol.push(b"M\0\0\0\x04R\0\0\0\x29");
        client.protocol.push(said.as_bytes());
        for _ in 0..2 {
            assert!(matches!(client.protocol.next_step(&users, || *b"salt"), NextStep::Send(_)));
        }
        assert_eq!(client.actor().to_string(), "PCP user \"ann\" from [local]");
    }

    fn known(now: Instant) -> Client {
        let mut client = stranger(now);
        log_in(&mut client);
        client.on_input_processed(now);
        client
    }

    #[test]
    fn login_timeout_is_not_extended_by_input() {
        let start = Instant::now();
        let mut client = stranger(start);
        client.protocol.push(b"M");
        client.on_input_processed(after(start, 59));
        assert!(!client.is_late(after(start, 59), Some(LIMIT)));
        assert!(client.is_late(after(start, 60), Some(LIMIT)));
        assert!(!client.is_late(after(start, 6000), None));
    }

    #[test]
    fn only_incomplete_requests_time_out_after_login() {
        let start = Instant::now();
        let mut client = known(start);
        assert!(!client.is_late(after(start, 6000), Some(LIMIT)));
        for second in [100, 120, 140] {
            client.protocol.push(b"L");
            client.on_input_processed(after(start, second));
        }
        assert!(!client.is_late(after(start, 159), Some(LIMIT)));
        assert!(client.is_late(after(start, 160), Some(LIMIT)), "counted from its first byte");
    }

    #[test]
    fn client_stalls_if_unsent_bytes_do_not_shrink() {
        let start = Instant::now();
        let mut client = stranger(start);
        for (second, queued, stalled) in [
            (0, 0, false),
            (50, 100, false),
            (100, 90, false),
            (159, 90, false),
            (160, 95, true),
            (161, 0, false),
        ] {
            assert_eq!(client.is_stalled(queued, after(start, second)), stalled, "{second}");
        }
    }

    #[test]
    fn unauthenticated_then_idle_clients_are_disconnected_first() {
        let start = Instant::now();
        let leaves = |clients: &[&Client]| client_to_disconnect((0..).zip(clients.iter().copied()));
        let old = stranger(start);
        let new = stranger(after(start, 5));
        let mut ann = known(start);
        let bob = known(after(start, 3));
        assert_eq!(leaves(&[&new, &ann, &old, &bob]), Some(2));
        assert_eq!(leaves(&[&bob, &ann]), Some(1));
        ann.on_input_processed(after(start, 9));
        assert_eq!(leaves(&[&bob, &ann]), Some(0));
        ann.is_busy = true;
        assert_eq!(leaves(&[&ann]), None);
    }
}
