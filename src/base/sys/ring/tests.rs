//! Tests of the ring with socket pairs: buffers and data are returned, shortages are reported.

use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use super::*;

fn ring() -> Ring {
    Ring::new(400).expect("a kernel that allows io_uring")
}

/// `scripts/test` skips the other tests of io_uring if this one fails.
#[test]
fn kernel_allows_io_uring() {
    assert!(Ring::new(400).is_ok());
}

fn next(ring: &mut Ring) -> Completion {
    for _ in 0..100 {
        if let Some(done) = ring.completion() {
            return done;
        }
        ring.enter(Some(Duration::from_millis(50))).unwrap();
    }
    panic!("no completion");
}

#[test]
fn missing_buffers_are_reported_and_no_data_is_lost() {
    let mut ring = ring();
    let pairs: Vec<_> = (0..400).map(|_| UnixStream::pair().unwrap()).collect();
    for (number, (ours, peer)) in pairs.iter().enumerate() {
        (&mut &*peer).write_all(b"hello").unwrap();
        ring.receive(ours.as_raw_fd(), number as u32).unwrap();
    }
    let mut served = 0;
    let mut short = 0;
    let mut held = Vec::new();
    while served < pairs.len() {
        match next(&mut ring) {
            Completion::Received { number, result: ReceiveResult::NoBuffer, more } => {
                assert!(!more);
                short += 1;
                for (number, data) in held.drain(..) {
                    ring.return_buffer(number, data);
                }
                ring.receive(pairs[number as usize].0.as_raw_fd(), number).unwrap();
            }
            Completion::Received { result: ReceiveResult::Bytes { number, data, length }, .. } => {
                assert_eq!(&data[..length], b"hello");
                held.push((number, data));
                served += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(short > 0);
}

#[test]
fn lost_buffer_is_replaced() {
    let mut ring = ring();
    let (ours, mut peer) = UnixStream::pair().unwrap();
    ring.receive(ours.as_raw_fd(), 7).unwrap();
    for _ in 0..1000 {
        peer.write_all(b"x").unwrap();
        match next(&mut ring) {
            Completion::Received { number: 7, result: ReceiveResult::Bytes { data, .. }, .. } => drop(data),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn cancelled_send_returns_its_data() {
    let mut ring = ring();
    let (ours, _peer) = UnixStream::pair().unwrap();
    ring.send(ours.as_raw_fd(), 3, vec![1; 8 << 20], 0).unwrap();
    ring.enter(Some(Duration::from_millis(10))).unwrap();
    ring.cancel(Kind::Send, 3).unwrap();
    match next(&mut ring) {
        Completion::Sent { number: 3, data, result } => {
            assert_eq!(data.len(), 8 << 20);
            assert!(result.map_or(true, |sent| sent < data.len()));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn ring_with_pending_requests_can_be_dropped() {
    let mut ring = ring();
    let (ours, _peer) = UnixStream::pair().unwrap();
    ring.receive(ours.as_raw_fd(), 0).unwrap();
    ring.send(ours.as_raw_fd(), 0, vec![1; 8 << 20], 0).unwrap();
    ring.poll_ready(ours.as_raw_fd(), 1, false, false).unwrap();
    ring.enter(Some(Duration::from_millis(1))).unwrap();
    drop(ring);
}
