//! Packets between processes, over stream sockets.
//!
//! macOS has no `SOCK_SEQPACKET` for Unix sockets, and datagram sockets do not report the end of their peer everywhere. So each
//! packet follows its length, a `u32` in the byte order of the host. Neither end keeps any state: a packet is written by one
//! system call, and read by one when it is complete. Several processes may thus send short packets to one reader, and each of
//! them may die at any time.

use std::io::{self, ErrorKind};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::io::Errno;
use rustix::net::{self, RecvFlags, Shutdown, sockopt};
use zeroize::Zeroizing;

use super::SEND_FLAGS;

const HEADER: usize = size_of::<u32>();

/// Longest packet with its header; twice what the program sends.
const MAX_FRAME: usize = 128 << 10;

/// Length up to which Linux accepts a write to a Unix socket completely or not at all.
const MAX_UNSPLIT: usize = 32 << 10;

pub(in crate::sys) fn packet_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let ends = <[UnixStream; 2]>::from(UnixStream::pair()?);
    for end in &ends {
        end.set_nonblocking(true)?;
        // The default of macOS is 8 KiB.
        sockopt::set_socket_send_buffer_size(end, 2 * MAX_FRAME)?;
        sockopt::set_socket_recv_buffer_size(end, 2 * MAX_FRAME)?;
        #[cfg(target_os = "macos")]
        crate::sys::macos::forbid_partial_writes(end, MAX_FRAME)?;
    }
    Ok(ends.map(OwnedFd::from).into())
}

pub(in crate::sys) fn send_packet(fd: BorrowedFd<'_>, packet: &[u8]) -> io::Result<()> {
    if HEADER + packet.len() > MAX_FRAME {
        return Err(Errno::MSGSIZE.into());
    }
    // Packets may contain passwords.
    let frame = Zeroizing::new([&(packet.len() as u32).to_ne_bytes(), packet].concat());
    // A writable socket has room for the longest frame.
    if frame.len() > MAX_UNSPLIT && poll(&mut [PollFd::new(fd, PollFlags::POLLOUT)], PollTimeout::ZERO)? == 0
    {
        return Err(ErrorKind::WouldBlock.into());
    }
    if net::send(fd, &frame, SEND_FLAGS)? < frame.len() {
        // The reader would take the next packet for the rest of this one.
        net::shutdown(fd, Shutdown::Both)?;
        return Err(io::Error::other("the kernel has accepted only a part of a packet"));
    }
    Ok(())
}

pub(in crate::sys) fn receive_packet(fd: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    let mut header = [0; HEADER];
    if net::recv(fd, &mut header, RecvFlags::PEEK)?.0 == 0 {
        return Ok(0);
    }
    let length = u32::from_ne_bytes(header) as usize;
    if HEADER + length > MAX_FRAME {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut frame = Zeroizing::new(vec![0; HEADER + length]);
    let mut polled = [PollFd::new(fd, PollFlags::POLLIN)];
    poll(&mut polled, PollTimeout::ZERO)?;
    if net::recv(fd, &mut frame[..], RecvFlags::PEEK)?.0 < frame.len() {
        let is_closed = polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP));
        return if is_closed { Ok(0) } else { Err(ErrorKind::WouldBlock.into()) };
    }
    net::recv(fd, &mut frame[..], RecvFlags::empty())?;
    // As with a datagram, what does not fit is dropped.
    io::Read::read(&mut frame.get(HEADER..).unwrap_or_default(), buffer)
}
