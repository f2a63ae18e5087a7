//! Heartbeats over UDP: threads that send them to the other members and receive theirs.
//!
//! Each destination has its own thread, as name resolution may block. [`HeartbeatCheck`] evaluates received heartbeats.
//! The threads run until the process exits.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::service::background_tasks::{BackgroundTasks, TaskSender};
use base::log;
use base::net::ServerAddress;
use base::sys::{clock, random, socket};
use cluster::watchdog::{
    Heartbeat, HeartbeatCheck, HeartbeatKeys, LivenessEvent, Member, PACKET_LENGTH, members,
};
use state::config::Config;

/// Default port for heartbeats, as in pgpool-II.
const DEFAULT_PORT: u16 = 9694;
/// Interval at which members are checked for silence.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to listen on an address that does not exist yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Number of heartbeats after which a name is resolved again.
const HEARTBEATS_PER_LOOKUP: u32 = 30;
/// Interval at which a sender looks whether the member has announced its key.
const KEY_INTERVAL: Duration = Duration::from_millis(100);

/// Keys and time of heartbeats, shared by the event loop and the threads.
#[derive(Clone)]
pub(super) struct Signer {
    keys: Arc<Mutex<HeartbeatKeys>>,
    started_at: Instant,
    /// Time from 1970 to `started_at`.
    epoch: Duration,
}

impl Signer {
    pub(super) fn new(config: &Config) -> Signer {
        let mut key = [0; 32];
        random::fill(&mut key);
        let keys = Arc::new(Mutex::new(HeartbeatKeys::new(BASE64.encode(key))));
        let signer = Signer { keys, started_at: Instant::now(), epoch: clock::since_epoch() };
        signer.configure(config);
        signer
    }

    pub(super) fn configure(&self, config: &Config) {
        self.keys().pgpool_key = (!config.members_need_tls()).then(|| config.wd_authkey.clone());
    }

    pub(super) fn keys(&self) -> MutexGuard<'_, HeartbeatKeys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Time since 1970, which does not go back with the system clock.
    pub(super) fn time(&self) -> Duration {
        self.epoch + self.started_at.elapsed()
    }

    /// Returns the heartbeat in a packet, if it counts. If its key proves that it is new, `check` must not compare its time.
    fn read(
        &self,
        members: &[Member],
        packet: &[u8],
        check: &mut HeartbeatCheck,
    ) -> Result<Option<Heartbeat>, String> {
        // The sender decides which key applies.
        let heartbeat = Heartbeat::read(packet, "").map_err(|error| error.to_string())?;
        let member = members.iter().find(|member| heartbeat.is_from(member));
        let member =
            member.ok_or_else(|| format!("\"{}\" is not a member", heartbeat.from.escape_debug()))?;
        let mut keys = self.keys();
        let counts = keys.admit(member.id, packet).map_err(|error| error.to_string())?;
        if counts && keys.has_key_of(member.id) {
            check.forget_time(member.id);
        }
        Ok(counts.then_some(heartbeat))
    }
}

/// Starts the threads, which report liveness events through `signs`.
///
/// # Errors
/// If no thread can be started.
pub(super) fn start(
    config: &Config,
    signer: &Signer,
    tasks: &BackgroundTasks<LivenessEvent>,
) -> io::Result<()> {
    let members = members(config);
    let dead_time = config.wd_heartbeat_deadtime;
    let own = config.own_member;
    let check = Arc::new(Mutex::new(HeartbeatCheck::new(members.clone(), own, dead_time, Instant::now())));
    for address in own_addresses(config) {
        let check = Arc::clone(&check);
        let signer = signer.clone();
        let members = members.clone();
        let sender = tasks.sender();
        tasks.start("heartbeats".to_owned(), move || {
            receive_heartbeats(&address, &check, &signer, &members, &sender)
        })?;
    }
    let from = members
        .iter()
        .find(|member| member.id == own)
        .map(|member| (member.host.clone(), member.pgpool_port));
    let (host, pgpool_port) = from.unwrap_or_default();
    for member in members.iter().filter(|member| member.id != own) {
        for (at, to) in addresses(config, member.id, &member.host).into_iter().enumerate() {
            let device = config.heartbeat_device.get(member.id).split(';').nth(at).unwrap_or_default();
            let sender = Sender {
                to,
                device: device.trim().to_owned(),
                from: host.clone(),
                pgpool_port,
                member: member.id,
                signer: signer.clone(),
                pause: config.wd_heartbeat_keepalive,
            };
            tasks.start(format!("heartbeat {}", member.id), move || sender.run())?;
        }
    }
    Ok(())
}

/// Destinations of heartbeats to a member. `heartbeat_hostnameN` may list hosts separated by semicolons.
fn addresses(config: &Config, member: usize, host: &str) -> Vec<ServerAddress> {
    let port = u16::try_from(*config.heartbeat_port.get(member))
        .ok()
        .filter(|port| *port != 0)
        .unwrap_or(DEFAULT_PORT);
    let hosts = config.heartbeat_hostname.get(member);
    let hosts = if hosts.is_empty() { host } else { hosts };
    hosts
        .split(';')
        .map(|host| ServerAddress::new(host.trim(), port))
        .filter(|it| !it.host.is_empty())
        .collect()
}

/// Addresses on which this member receives heartbeats.
fn own_addresses(config: &Config) -> Vec<ServerAddress> {
    let own = config.own_member;
    let mut found = addresses(config, own, config.hostname.get(own));
    let listed = config.wd_heartbeat_listen_addresses.split(';').map(str::trim);
    let listed: Vec<&str> = listed.filter(|host| !host.is_empty()).collect();
    let port = found.first().map_or(DEFAULT_PORT, |address| address.port);
    if !listed.is_empty() {
        found = listed.into_iter().map(|host| ServerAddress::new(host, port)).collect();
    }
    if let Some(port) = u16::try_from(config.wd_heartbeat_listen_port).ok().filter(|port| *port != 0) {
        found.iter_mut().for_each(|address| address.port = port);
    }
    found
}

/// Receives heartbeats on one address until the process exits.
fn receive_heartbeats(
    ServerAddress { host, port }: &ServerAddress,
    check: &Mutex<HeartbeatCheck>,
    signer: &Signer,
    members: &[Member],
    sender: &TaskSender<LivenessEvent>,
) -> ! {
    let socket = listen(host, *port);
    let mut buffer = [0; PACKET_LENGTH + 1];
    let mut warned = false;
    loop {
        let received = socket.recv_from(&mut buffer);
        let now = Instant::now();
        let mut events = Vec::new();
        // Poisoning is ignored, as a panic ends the process.
        let mut check = check.lock().unwrap_or_else(PoisonError::into_inner);
        match received {
            Ok((length, from)) => {
                let packet = buffer.get(..length).unwrap_or_default();
                match signer.read(members, packet, &mut check) {
                    Ok(Some(heartbeat)) => {
                        check.on_heartbeat(&heartbeat, now, &mut events);
                    }
                    // Logged only once, as any host can send packets.
                    Err(why) if !warned => {
                        warned = true;
                        log!(Warning, "ignored heartbeat from {from}: {why}");
                    }
                    Ok(None) | Err(_) => {}
                }
            }
            // The timeout for the next check.
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            Err(error) => {
                log!(Debug1, "could not receive a heartbeat: {error}");
                thread::sleep(Duration::from_millis(100));
            }
        }
        check.check(now, &mut events);
        for event in events {
            sender.send(event);
        }
    }
}

/// Opens the socket, and retries until that succeeds: the address may come up later.
fn listen(host: &str, port: u16) -> UdpSocket {
    let mut warned = false;
    loop {
        let bound = match host {
            "*" => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))
                .or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))),
            host => UdpSocket::bind((host, port)),
        };
        match bound.and_then(|socket| socket.set_read_timeout(Some(CHECK_INTERVAL)).map(|()| socket)) {
            Ok(socket) => return socket,
            Err(error) if !warned => {
                warned = true;
                log!(Warning, "could not listen for heartbeats on {host}:{port}, retrying: {error}");
            }
            Err(_) => {}
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Sends heartbeats to one address.
struct Sender {
    to: ServerAddress,
    device: String,
    from: String,
    pgpool_port: u16,
    member: usize,
    signer: Signer,
    pause: Duration,
}

impl Sender {
    fn run(&self) -> ! {
        let mut current_socket = None;
        let mut warned = false;
        let mut left = 0;
        loop {
            let Some(key) = self.signer.keys().signing_key(self.member).map(str::to_owned) else {
                thread::sleep(KEY_INTERVAL);
                continue;
            };
            if current_socket.is_none() || left == 0 {
                left = HEARTBEATS_PER_LOOKUP;
                // If the name does not resolve, the previous socket stays in use.
                match self.open() {
                    Ok(socket) => current_socket = Some(socket),
                    Err(error) => self.log_error_once(&error, &mut warned),
                }
            }
            let heartbeat = Heartbeat {
                from: self.from.clone(),
                pgpool_port: self.pgpool_port,
                sent: self.signer.time(),
            };
            match current_socket.as_ref().map(|(socket, to)| socket.send_to(&heartbeat.packet(&key), to)) {
                Some(Err(error)) => {
                    self.log_error_once(&error, &mut warned);
                    current_socket = None;
                }
                Some(Ok(_)) => warned = false,
                None => {}
            }
            left -= 1;
            thread::sleep(self.pause);
        }
    }

    /// Returns a socket and the destination. A connected socket would drop one heartbeat after each ICMP error, and other
    /// hosts can forge those.
    fn open(&self) -> io::Result<(UdpSocket, SocketAddr)> {
        let mut addresses = (self.to.host.as_str(), self.to.port).to_socket_addrs()?;
        let to = addresses.next().ok_or(io::ErrorKind::NotFound)?;
        let any: SocketAddr = match to {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = UdpSocket::bind(any)?;
        if !self.device.is_empty() {
            socket::bind_to_device(&socket, &self.device)?;
        }
        Ok((socket, to))
    }

    /// Logs an error once per outage.
    fn log_error_once(&self, error: &io::Error, warned: &mut bool) {
        if !std::mem::replace(warned, true) {
            log!(Warning, "could not send a heartbeat to {}:{}: {error}", self.to.host, self.to.port);
        }
    }
}

#[test]
fn heartbeat_is_sent_after_an_icmp_error() {
    let closed_port = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let sender = Sender {
        to: ServerAddress::new("127.0.0.1", closed_port),
        device: String::new(),
        from: String::new(),
        pgpool_port: 1,
        member: 1,
        signer: Signer::new(&Config::default()),
        pause: Duration::ZERO,
    };
    let (socket, to) = sender.open().unwrap();
    assert!((0..3).all(|_| socket.send_to(b"x", to).is_ok()));
}

#[test]
fn member_that_restarts_with_an_earlier_clock_stays_alive() {
    let signer = Signer::new(&Config::default());
    let start = Instant::now();
    let seconds = Duration::from_secs;
    let members = [Member { id: 1, host: "b".to_owned(), wd_port: 1, pgpool_port: 2 }];
    let mut check = HeartbeatCheck::new(members.to_vec(), 0, seconds(1), start);
    let mut events = Vec::new();
    for (now, key, clock) in [(start, "first", 900), (start + seconds(2), "second", 5)] {
        signer.keys().on_announcement(1, &HeartbeatKeys::new(key.to_owned()).announcement(seconds(clock)));
        let packet = Heartbeat { from: "b".to_owned(), pgpool_port: 2, sent: seconds(clock + 1) }.packet(key);
        let heartbeat = signer.read(&members, &packet, &mut check).unwrap().unwrap();
        check.on_heartbeat(&heartbeat, now, &mut events);
        check.check(now, &mut events);
    }
    assert_eq!(events, [LivenessEvent::Alive(1), LivenessEvent::Started]);
}
