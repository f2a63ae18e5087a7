//! Tests of `Net` over real socket pairs.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::*;

/// More than the buffers of a socket hold if the peer does not read.
const MUCH: usize = 1 << 20;

/// A connection of a `Net` and its other end.
struct Pair {
    net: Net,
    id: ConnId,
    peer: UnixStream,
}

/// An event without its data.
#[derive(Debug, PartialEq)]
enum Seen {
    Received(usize),
    Drained,
    InputEnded,
    Closed,
    Other,
}

fn stream() -> (Socket, UnixStream) {
    let (ours, peer) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    peer.set_nonblocking(true).unwrap();
    (OwnedFd::from(ours).into(), peer)
}

fn net() -> Net {
    Net::new(Vec::new()).unwrap()
}

impl Pair {
    fn new() -> Pair {
        let mut net = net();
        let (socket, peer) = stream();
        let id = net.add(socket, Owner::Client(SessionSlot(0))).unwrap();
        Pair { net, id, peer }
    }

    /// Runs one loop iteration and returns its events.
    fn turn(&mut self) -> Vec<Seen> {
        self.net.wait(Some(Duration::from_millis(20))).unwrap();
        let mut seen = Vec::new();
        while let Some(event) = self.net.next_event() {
            seen.push(match event {
                Event::Received(_, _, chunk) => {
                    let length = chunk.bytes().len();
                    self.net.recycle(chunk);
                    Seen::Received(length)
                }
                Event::Drained(..) => Seen::Drained,
                Event::InputEnded(..) => Seen::InputEnded,
                Event::Closed(..) => Seen::Closed,
                _ => Seen::Other,
            });
            self.net.flush();
            assert!(seen.len() < 1000, "the loop iteration does not end");
        }
        seen
    }

    /// Reads at most `most` bytes at the peer.
    fn peer_reads(&mut self, most: usize) -> usize {
        let mut buffer = vec![0; most];
        let mut got = 0;
        while got < most {
            match self.peer.read(&mut buffer[got..]) {
                Ok(0) | Err(_) => break,
                Ok(n) => got += n,
            }
        }
        got
    }

    fn peer_fills(&mut self) {
        while self.peer.write(&[7; 4096]).is_ok() {}
    }
}

/// TLS contexts for both ends: the server's with a self-signed certificate, and the client's.
pub(super) fn contexts() -> (openssl::ssl::SslContext, openssl::ssl::SslConnector) {
    use openssl::ssl::{SslConnector, SslContext, SslMethod, SslVerifyMode};
    let key = openssl::rsa::Rsa::generate(2048).unwrap();
    let key = openssl::pkey::PKey::from_rsa(key).unwrap();
    let mut certificate = openssl::x509::X509::builder().unwrap();
    certificate.set_pubkey(&key).unwrap();
    certificate.set_not_before(&openssl::asn1::Asn1Time::days_from_now(0).unwrap()).unwrap();
    certificate.set_not_after(&openssl::asn1::Asn1Time::days_from_now(1).unwrap()).unwrap();
    certificate.sign(&key, openssl::hash::MessageDigest::sha256()).unwrap();
    let mut server = SslContext::builder(SslMethod::tls_server()).unwrap();
    server.set_certificate(&certificate.build()).unwrap();
    server.set_private_key(&key).unwrap();
    let mut client = SslConnector::builder(SslMethod::tls_client()).unwrap();
    client.set_verify(SslVerifyMode::NONE);
    (server.build(), client.build())
}

pub(super) fn accepting(context: &openssl::ssl::SslContext) -> Ssl {
    let mut ssl = Ssl::new(context).unwrap();
    ssl.set_accept_state();
    ssl
}

/// Sends two megabytes each way: through a queue that drains, and from the peer while we pause repeatedly.
#[test]
fn tls_connection_drains_pauses_and_closes() {
    const BULK: usize = 2 << 20;
    let (server, client) = contexts();
    let mut pair = Pair::new();
    pair.net.secure(pair.id, Owner::Client(SessionSlot(0)), accepting(&server), &[]);
    // Sent before the end of the handshake, it must arrive after it.
    pair.net.send(pair.id, b"early");
    let peer = pair.peer.try_clone().unwrap();
    peer.set_nonblocking(false).unwrap();
    let thread = std::thread::spawn(move || {
        let mut stream = client.connect("localhost", peer).unwrap();
        let mut early = [0; 5];
        stream.read_exact(&mut early).unwrap();
        assert_eq!(&early, b"early");
        stream.write_all(&vec![3; BULK]).unwrap();
        let mut got = vec![0; BULK];
        stream.read_exact(&mut got).unwrap();
        assert!(got.iter().all(|byte| *byte == 1));
        stream.shutdown().unwrap();
    });
    let mut got = 0;
    let mut seen = Vec::new();
    let until = Instant::now() + Duration::from_secs(60);
    while got < BULK && Instant::now() < until {
        let turn = pair.turn();
        got += turn
            .iter()
            .map(|seen| if let Seen::Received(length) = seen { *length } else { 0 })
            .sum::<usize>();
        seen.extend(turn);
        pair.net.pause(pair.id);
        assert!(!pair.turn().iter().any(|seen| matches!(seen, Seen::Received(_))), "received while paused");
        pair.net.resume(pair.id);
    }
    assert_eq!((got, seen.first()), (BULK, Some(&Seen::Other)), "the handshake is reported first");
    for piece in vec![1; BULK].chunks(1000) {
        pair.net.send(pair.id, piece);
    }
    assert!(pair.net.queued(pair.id) > HIGH_WATER);
    let mut seen = Vec::new();
    while !seen.contains(&Seen::Closed) && Instant::now() < until {
        seen.extend(pair.turn());
    }
    assert_eq!(seen, [Seen::Drained, Seen::Closed]);
    assert_eq!(pair.net.count(), 0);
    thread.join().unwrap();
}

#[test]
fn invalid_handshake_closes_connection() {
    let (server, _) = contexts();
    let mut pair = Pair::new();
    pair.net.secure(pair.id, Owner::Client(SessionSlot(0)), accepting(&server), b"GET / HTTP/1.1\r\n\r\n");
    assert_eq!(pair.turn(), [Seen::Closed]);
    // The same byte by byte; an incomplete handshake is not an error yet.
    let mut pair = Pair::new();
    pair.net.secure(pair.id, Owner::Client(SessionSlot(0)), accepting(&server), &[]);
    for byte in b"\x16\x03\x01" {
        pair.peer.write_all(&[*byte]).unwrap();
        assert_eq!(pair.turn(), []);
    }
    pair.peer.write_all(&[0xff; 64]).unwrap();
    assert_eq!(pair.turn(), [Seen::Closed]);
}

#[test]
fn slowly_drained_queue_is_reported() {
    for extra in [0, 50_000, 100_000, 150_000, 200_000] {
        let mut pair = Pair::new();
        pair.net.send(pair.id, &vec![1; MUCH + extra]);
        pair.net.flush();
        assert!(pair.net.queued(pair.id) > HIGH_WATER);
        let mut drained = 0;
        let until = Instant::now() + Duration::from_secs(20);
        while pair.net.queued(pair.id) > 0 && Instant::now() < until {
            pair.peer_reads(48 * 1024);
            drained += pair.turn().iter().filter(|seen| **seen == Seen::Drained).count();
        }
        drained += pair.turn().iter().filter(|seen| **seen == Seen::Drained).count();
        assert_eq!(drained, 1, "{extra}");
    }
}

#[test]
fn quickly_drained_queue_is_reported() {
    let mut pair = Pair::new();
    let mut reader = pair.peer.try_clone().unwrap();
    reader.set_nonblocking(false).unwrap();
    let thread = std::thread::spawn(move || {
        let mut left = HIGH_WATER + 8192;
        let mut buffer = vec![0; 65536];
        while left > 0 {
            left -= reader.read(&mut buffer).unwrap();
        }
    });
    for _ in 0..HIGH_WATER / 8192 + 1 {
        pair.net.send(pair.id, &[1; 8192]);
    }
    assert!(pair.net.queued(pair.id) > HIGH_WATER);
    pair.net.flush();
    let mut drained = false;
    for _ in 0..100 {
        drained |= pair.turn().contains(&Seen::Drained);
    }
    thread.join().unwrap();
    assert!(drained);
}

#[test]
fn peer_is_read_while_output_is_blocked() {
    let mut pair = Pair::new();
    pair.net.send(pair.id, &vec![1; MUCH]);
    pair.net.flush();
    // Makes the socket writable and readable, which one event reports together.
    pair.peer_reads(200_000);
    pair.peer_fills();
    let got = |seen: &[Seen]| seen.iter().any(|seen| matches!(seen, Seen::Received(_)));
    let mut received = false;
    for _ in 0..5 {
        received |= got(&pair.turn());
    }
    assert!(received, "both sides wait for each other");
}

#[test]
fn fast_sender_does_not_monopolize_the_loop() {
    let mut pair = Pair::new();
    let mut writer = pair.peer.try_clone().unwrap();
    writer.set_nonblocking(false).unwrap();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let thread = std::thread::spawn(move || {
        while stopped.try_recv().is_err() && writer.write_all(&[1; 256 * 1024]).is_ok() {}
    });
    let mut longest = 0;
    for _ in 0..50 {
        longest = longest.max(pair.turn().len());
    }
    drop(stop);
    pair.net.close(pair.id);
    thread.join().unwrap();
    assert!(longest <= 1, "{longest} reads in one loop iteration");
}

#[test]
fn closing_connection_reports_no_data() {
    let mut pair = Pair::new();
    pair.net.send(pair.id, &vec![1; MUCH]);
    pair.net.close_when_sent(pair.id);
    pair.net.flush();
    pair.net.resume(pair.id);
    pair.peer.write_all(b"for the next user of the slot").unwrap();
    assert_eq!(pair.turn(), []);
    while pair.peer_reads(64 * 1024) > 0 {
        assert_eq!(pair.turn(), []);
    }
    assert_eq!(pair.net.count(), 0);
}

#[test]
fn data_before_end_of_file_is_reported() {
    let mut pair = Pair::new();
    pair.peer.write_all(b"last bytes").unwrap();
    pair.peer.shutdown(std::net::Shutdown::Both).unwrap();
    let mut seen = pair.turn();
    seen.extend(pair.turn());
    assert_eq!(seen, [Seen::Received(10), Seen::Closed]);
}

#[test]
fn half_closed_client_can_read() {
    let mut pair = Pair::new();
    pair.net.keep_half_closed();
    pair.peer.write_all(b"last").unwrap();
    pair.peer.shutdown(std::net::Shutdown::Write).unwrap();
    let mut seen = pair.turn();
    seen.extend(pair.turn());
    assert_eq!(seen, [Seen::Received(4), Seen::InputEnded]);
    pair.net.send(pair.id, b"response");
    assert_eq!(pair.turn(), []);
    assert_eq!(pair.peer_reads(100), 8);
    pair.net.tick(Instant::now());
    assert_eq!(pair.turn(), []);
    pair.peer.shutdown(std::net::Shutdown::Both).unwrap();
    pair.net.tick(Instant::now());
    assert_eq!(pair.turn(), [Seen::Closed]);
    assert_eq!(pair.net.count(), 0);
}

#[test]
fn paused_connection_keeps_data_until_resume() {
    let mut pair = Pair::new();
    pair.net.pause(pair.id);
    pair.peer.write_all(b"later").unwrap();
    drop(pair.peer.shutdown(std::net::Shutdown::Write));
    assert_eq!(pair.turn(), []);
    pair.net.resume(pair.id);
    let mut seen = pair.turn();
    seen.extend(pair.turn());
    assert_eq!(seen, [Seen::Received(5), Seen::Closed]);
}

/// Pauses and resumes repeatedly while the peer sends; all bytes must arrive in order.
#[test]
fn flood_during_pause_loses_no_data() {
    const TOTAL: usize = 8 << 20;
    let mut pair = Pair::new();
    let mut writer = pair.peer.try_clone().unwrap();
    writer.set_nonblocking(false).unwrap();
    let written = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = written.clone();
    let bytes: Vec<u8> = (0..TOTAL).map(|at| (at / 1000) as u8).collect();
    let expected = bytes.clone();
    let thread = std::thread::spawn(move || {
        for part in bytes.chunks(4096) {
            writer.write_all(part).unwrap();
            count.fetch_add(part.len(), std::sync::atomic::Ordering::Relaxed);
        }
    });
    let mut got = Vec::new();
    while got.len() < TOTAL {
        pair.net.pause(pair.id);
        for _ in 0..3 {
            assert_eq!(pair.turn(), []);
        }
        let held = written.load(std::sync::atomic::Ordering::Relaxed) - got.len();
        assert!(held < 2 << 20, "{held} bytes taken from a peer while paused");
        pair.net.resume(pair.id);
        let until = got.len() + 1;
        while got.len() < until {
            pair.net.wait(Some(Duration::from_millis(20))).unwrap();
            while let Some(event) = pair.net.next_event() {
                let Event::Received(_, _, chunk) = event else { panic!("not bytes") };
                got.extend_from_slice(chunk.bytes());
                pair.net.recycle(chunk);
            }
        }
    }
    thread.join().unwrap();
    assert!(got == expected, "bytes are lost or out of order");
}

#[test]
fn close_during_send_frees_the_connection() {
    let mut pair = Pair::new();
    pair.net.send(pair.id, &vec![1; MUCH]);
    pair.net.flush();
    assert_eq!(pair.turn(), []);
    pair.net.close(pair.id);
    assert_eq!(pair.net.count(), 0);
    assert_eq!(pair.net.queued(pair.id), 0);
    let until = Instant::now() + Duration::from_secs(20);
    let mut buffer = [0; 65536];
    // The peer reads the data sent before, then end of file, since the socket is closed.
    loop {
        assert_eq!(pair.turn(), []);
        assert!(Instant::now() < until, "the socket is not closed");
        if matches!(pair.peer.read(&mut buffer), Ok(0)) {
            break;
        }
    }
    let (socket, _peer) = stream();
    let id = pair.net.add(socket, Owner::Client(SessionSlot(1))).unwrap();
    assert_ne!(id, pair.id);
}

#[test]
fn refused_connection_is_reported() {
    let port = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap()
    };
    let mut net = net();
    let id = net.connect(&Address::Tcp(port), Owner::Backend(PoolSlot(4))).unwrap();
    let until = Instant::now() + Duration::from_secs(20);
    loop {
        net.wait(Some(Duration::from_millis(20))).unwrap();
        match net.next_event() {
            Some(Event::Closed(of, Owner::Backend(PoolSlot(4)), reason)) => {
                assert_eq!(of, id);
                assert!(reason.is_refused(), "{reason}");
                return;
            }
            Some(_) => panic!("connected to a closed port"),
            None => assert!(Instant::now() < until, "no event"),
        }
    }
}

/// All connections send at the same time, three times.
#[test]
fn two_thousand_connections_are_all_served() {
    crate::sys::limits::raise_open_files().unwrap();
    let mut net = net();
    let mut peers = Vec::new();
    for number in 0..2000 {
        let (socket, peer) = stream();
        net.add(socket, Owner::Client(SessionSlot(number))).unwrap();
        peers.push(peer);
    }
    for _ in 0..3 {
        peers.iter_mut().for_each(|peer| peer.write_all(b"ask").unwrap());
        let mut served = 0;
        let until = Instant::now() + Duration::from_secs(30);
        while served < peers.len() {
            assert!(Instant::now() < until, "{served} served");
            net.wait(Some(Duration::from_millis(20))).unwrap();
            while let Some(event) = net.next_event() {
                let Event::Received(id, _, chunk) = event else { panic!("not bytes") };
                assert_eq!(chunk.bytes(), b"ask");
                net.recycle(chunk);
                net.send(id, b"answer");
                net.flush();
                served += 1;
            }
        }
        net.wait(Some(Duration::ZERO)).unwrap();
        while net.next_event().is_some() {}
        for peer in &mut peers {
            let mut answer = [0; 6];
            peer.set_nonblocking(false).unwrap();
            peer.read_exact(&mut answer).unwrap();
            assert_eq!(&answer, b"answer");
        }
    }
}

/// Passes a connection, plain and with TLS, from worker 0 over 1 and 2 back to 0. It must answer in each of them.
#[test]
fn mailed_connection_works_in_each_worker() {
    fn echo(mut stream: impl Read + Write) {
        let mut byte = [0];
        while stream.read_exact(&mut byte).is_ok() {
            stream.write_all(&byte).unwrap();
        }
    }
    /// Runs all workers until `find` returns something.
    fn run<T>(nets: &mut [Net], mut find: impl FnMut(&mut Net, Event) -> Option<T>) -> T {
        for _ in 0..10_000 {
            for net in &mut *nets {
                net.wait(Some(Duration::from_millis(1))).unwrap();
                while let Some(event) = net.next_event() {
                    if matches!(
                        event,
                        Event::Received(_, Owner::Relay, _) | Event::Closed(_, Owner::Relay, ..)
                    ) {
                        net.relay(event);
                    } else if let Some(found) = find(net, event) {
                        return found;
                    }
                }
            }
        }
        panic!("no answer");
    }
    const OWNER: Owner = Owner::Backend(PoolSlot(0));
    for has_tls in [false, true] {
        let mailboxes = Mailboxes::new(3).unwrap();
        let (socket, peer) = stream();
        let (server, client) = contexts();
        let mut nets = [0, 1, 2].map(|worker| {
            let mut net = net();
            net.open_mailbox(mailboxes.copy().into_mailbox(worker).unwrap(), 0).unwrap();
            net
        });
        let mut id = nets[0].add(socket, OWNER).unwrap();
        if has_tls {
            nets[0].secure(id, OWNER, accepting(&server), &[]);
        }
        peer.set_nonblocking(false).unwrap();
        std::thread::spawn(move || {
            if has_tls { echo(client.connect("localhost", peer).unwrap()) } else { echo(peer) }
        });
        for worker in [0, 1, 2, 0] {
            nets[worker].send(id, &[worker as u8]);
            let answer = run(&mut nets, |net, event| {
                let Event::Received(from, owner, chunk) = event else { return None };
                let answer = (from, owner, chunk.bytes().to_vec());
                net.recycle(chunk);
                Some(answer)
            });
            assert_eq!(answer, (id, OWNER, vec![worker as u8]));
            assert_eq!(nets[0].relay_count(), usize::from(has_tls && worker != 0));
            let next = (worker + 1) % 3;
            nets[worker].send_mail(next, b"record".to_vec(), Some(id));
            let mail = run(&mut nets, |net, _| net.receive_mail());
            assert_eq!(
                (&mail.message[..], mail.relay),
                (&b"record"[..], (has_tls && next != 0).then_some(0))
            );
            assert!(nets[next].receive_mail().is_none());
            id = mail.connection.unwrap();
            nets[next].set_owner(id, OWNER);
        }
    }
}

#[test]
#[cfg(target_os = "linux")]
fn quiet_socket_is_measured_again_after_output_or_an_event() {
    let mut pair = Pair::new();
    let is_quiet = |pair: &Pair| pair.net.sockets.peek(pair.id).unwrap().is_quiet;
    assert!(pair.net.measure_buffers().is_empty());
    assert!(is_quiet(&pair));

    pair.net.send(pair.id, b"unread");
    pair.net.flush();
    for _ in 0..2 {
        assert!(pair.net.measure_buffers()[&pair.id].in_kernel > 0);
    }
    assert_eq!(pair.peer_reads(100), 6);
    assert!(pair.net.measure_buffers().is_empty());

    pair.net.pause(pair.id);
    pair.peer.write_all(b"waits").unwrap();
    assert_eq!(pair.turn(), []);
    assert!(!is_quiet(&pair));
}
