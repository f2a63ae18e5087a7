//! Sockets that the standard library cannot create: listeners with a backlog, datagram pairs, options.
//!
//! All sockets created here are non-blocking and closed on exec.

use std::fs::{self, Permissions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::socket::{
    Backlog, SockaddrLike, SockaddrStorage, UnixAddr, bind, connect, listen, setsockopt, sockopt,
};
use nix::unistd::{Gid, Group, chown};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SocketAddrAny,
};

use super::backend;

pub(crate) use super::backend::SEND_FLAGS;

/// Creates a TCP or Unix socket.
///
/// # Errors
/// No descriptor is available, or the system lacks the family.
pub(crate) fn stream_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    Ok(backend::stream_socket(family)?)
}

/// Accepts a connection, and returns it with the address of its peer.
///
/// # Errors
/// No client waits, or no descriptor is available.
pub fn accept(listener: impl AsFd) -> rustix::io::Result<(OwnedFd, Option<SocketAddrAny>)> {
    backend::accept(listener.as_fd())
}

/// Returns the user ID of the process at the other end of a Unix socket.
///
/// # Errors
/// The socket is not connected.
pub fn peer_uid(fd: impl AsFd) -> io::Result<u32> {
    // The type of rustix cannot hold the process ID 0, which a peer in another PID namespace has.
    cfg_select! {
        target_os = "macos" => { Ok(nix::unistd::getpeereid(fd)?.0.as_raw()) }
        _ => { Ok(nix::sys::socket::getsockopt(&fd, sockopt::PeerCredentials)?.uid()) }
    }
}

/// Address or file that a socket listens on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// An IPv4 or IPv6 address.
    Tcp(SocketAddr),
    /// A file.
    Unix(PathBuf),
    /// A socket file on which other processes send connections (`net/inbox.rs`).
    Inbox(PathBuf),
}

impl ListenerKind {
    /// True if the address has this port, or the name of the file ends with it.
    pub fn has_port(&self, port: i64) -> bool {
        match self {
            ListenerKind::Tcp(address) => i64::from(address.port()) == port,
            ListenerKind::Inbox(_) => false,
            ListenerKind::Unix(path) => path.extension().is_some_and(|end| *end == *port.to_string()),
        }
    }
}

/// Listens on a TCP address. The kernel limits the backlog to `net.core.somaxconn`.
///
/// # Errors
/// The address is in use, not permitted, or not one of this host.
pub fn listen_tcp(address: SocketAddr, backlog: i32) -> io::Result<OwnedFd> {
    listen_tcp_beside(address, backlog, &[])
}

/// Listens on a TCP address that overlaps with those of `others`, for example `0.0.0.0` with `127.0.0.1`. New
/// connections go to the socket with the more specific address.
///
/// # Errors
/// As for `listen_tcp`; or `others` cannot share their port.
pub fn listen_tcp_beside(address: SocketAddr, backlog: i32, others: &[&OwnedFd]) -> io::Result<OwnedFd> {
    others.iter().try_for_each(|other| share_port(other, true))?;
    let opened = open_tcp(address, backlog, !others.is_empty());
    // Otherwise another program could listen there, too.
    others.iter().copied().chain(&opened).try_for_each(|fd| share_port(fd, false))?;
    opened
}

fn share_port(fd: &OwnedFd, on: bool) -> io::Result<()> {
    Ok(setsockopt(fd, sockopt::ReusePort, &on)?)
}

fn open_tcp(address: SocketAddr, backlog: i32, shares_port: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let fd = stream_socket(family)?;
    setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    if address.is_ipv6() {
        // `*` means both families, each with a socket of its own.
        setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    if shares_port {
        share_port(&fd, true)?;
    }
    start(&fd, &SockaddrStorage::from(address), backlog)?;
    Ok(fd)
}

/// Listens on a Unix socket. Replaces the file of a dead process.
///
/// With `group`, the file belongs to this group instead of the process's group.
///
/// # Errors
/// A process answers there, the path is too long, or the file cannot be created with this mode and group.
pub fn listen_unix(path: &Path, backlog: i32, mode: u32, group: Option<Gid>) -> io::Result<OwnedFd> {
    let address = UnixAddr::new(path)?;
    remove_stale(path)?;
    let fd = stream_socket(AddressFamily::UNIX)?;
    bind(fd.as_raw_fd(), &address)?;
    // Before listen(), so that no client can connect until the permissions are right.
    let result = chown(path, None, group).map_err(io::Error::from);
    let result = result.and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)));
    if let Err(error) = result.and_then(|()| set_backlog(&fd, backlog)) {
        // Do not leave an unusable file behind.
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok(fd)
}

/// Finds a group by its name or number.
///
/// # Errors
/// The group does not exist (`NotFound`), or the lookup failed.
pub fn find_group(name: &str) -> io::Result<Gid> {
    if let Some(group) = Group::from_name(name)? {
        return Ok(group.gid);
    }
    name.parse().map(Gid::from_raw).map_err(|_| io::ErrorKind::NotFound.into())
}

fn start(fd: &OwnedFd, address: &dyn SockaddrLike, backlog: i32) -> io::Result<()> {
    bind(fd.as_raw_fd(), address)?;
    set_backlog(fd, backlog)
}

/// Makes a socket listen, or changes the backlog of a listening one.
///
/// # Errors
/// The socket cannot listen, for example because another one listens on its port.
pub fn set_backlog(fd: &OwnedFd, backlog: i32) -> io::Result<()> {
    let depth = Backlog::new(backlog.clamp(1, i32::from(u16::MAX))).unwrap_or(Backlog::MAXCONN);
    Ok(listen(fd, depth)?)
}

fn remove_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(meta) if !meta.file_type().is_socket() => Err(io::ErrorKind::AlreadyExists.into()),
        Ok(_) => match UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            _ => Err(io::ErrorKind::AddrInUse.into()),
        },
    }
}

/// Connects to a Unix socket without waiting.
///
/// # Errors
/// The path cannot be used, no process listens there, or its accept queue is full.
pub fn connect_unix(path: &Path) -> io::Result<OwnedFd> {
    let address = UnixAddr::new(path)?;
    let fd = stream_socket(AddressFamily::UNIX)?;
    connect(fd.as_raw_fd(), &address)?;
    Ok(fd)
}

/// Tests whether a TCP port accepts connections.
///
/// On Linux a reset replaces the last packet of the handshake, as in the checks of HAProxy. So the listener never sees the
/// connection. PostgreSQL would start a process for it, which costs half as much as a login.
///
/// # Errors
/// The connection is refused or fails, or `limit` is over.
pub fn test_port(address: SocketAddr, limit: Duration) -> io::Result<()> {
    use rustix::net::sockopt;
    let fd = stream_socket(if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 })?;
    #[cfg(target_os = "linux")]
    if sockopt::set_tcp_quickack(&fd, false).is_ok() {
        sockopt::set_socket_linger(&fd, Some(Duration::ZERO))?;
    }
    match rustix::net::connect(&fd, &address) {
        Err(rustix::io::Errno::INPROGRESS) => {
            if super::poll::writable(fd.as_fd(), limit)? {
                Ok(sockopt::socket_error(&fd)??)
            } else {
                Err(io::ErrorKind::TimedOut.into())
            }
        }
        result => Ok(result?),
    }
}

/// Creates a connected pair that keeps message boundaries and reports when the other end is closed.
///
/// # Errors
/// No descriptor is available.
pub fn seqpacket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    backend::packet_pair()
}

/// Sends one datagram. Never raises SIGPIPE.
///
/// # Errors
/// The datagram is too long, or the other end is closed or does not keep up (`WouldBlock`).
pub fn send_packet(fd: impl AsFd, packet: &[u8]) -> io::Result<()> {
    backend::send_packet(fd.as_fd(), packet)
}

/// Receives one datagram; zero bytes mean that the other end is closed.
///
/// # Errors
/// No datagram is waiting (`WouldBlock`), or the connection was reset.
pub fn receive_packet(fd: impl AsFd, buffer: &mut [u8]) -> io::Result<usize> {
    backend::receive_packet(fd.as_fd(), buffer)
}

/// Sends one datagram, with a copy of a descriptor.
///
/// # Errors
/// The datagram is too long, or the other end does not keep up (`WouldBlock`).
pub(crate) fn send_with_descriptor(
    fd: impl AsFd,
    packet: &[u8],
    descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
    }
    rustix::net::sendmsg(fd, &[IoSlice::new(packet)], &mut control, SEND_FLAGS)?;
    Ok(())
}

/// Receives one datagram of [`send_with_descriptor`]. The descriptor is missing if this process has no free one.
///
/// # Errors
/// No datagram is waiting (`WouldBlock`).
pub(crate) fn receive_with_descriptor(
    fd: impl AsFd,
    buffer: &mut [u8],
) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    #[cfg(target_os = "linux")]
    let flags = RecvFlags::CMSG_CLOEXEC;
    #[cfg(not(target_os = "linux"))]
    let flags = RecvFlags::empty();
    let length = rustix::net::recvmsg(fd, &mut [IoSliceMut::new(buffer)], &mut control, flags)?.bytes;
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    #[cfg(not(target_os = "linux"))]
    let descriptor =
        descriptor.filter(|it| rustix::io::fcntl_setfd(it, rustix::io::FdFlags::CLOEXEC).is_ok());
    Ok((length, descriptor))
}

/// Enables TCP keepalive, which detects a peer that has vanished.
///
/// # Errors
/// The socket refuses the option.
pub(crate) fn set_keepalive(fd: impl AsFd) -> io::Result<()> {
    Ok(setsockopt(&fd.as_fd(), sockopt::KeepAlive, &true)?)
}

/// TCP keepalive times, used where the system can set them; 0: the default of the system.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeepaliveTimes {
    /// Seconds of silence before the first probe.
    pub idle: u32,
    /// Seconds between two probes.
    pub interval: u32,
    /// Number of unanswered probes that ends the connection.
    pub count: u32,
}

/// Enables TCP keepalive with shorter times than the usual two hours.
///
/// # Errors
/// The socket refuses the option.
pub fn set_keepalive_times(fd: impl AsFd, times: KeepaliveTimes) -> io::Result<()> {
    set_keepalive(&fd)?;

    if times.idle > 0 {
        rustix::net::sockopt::set_tcp_keepidle(&fd, std::time::Duration::from_secs(times.idle.into()))?;
    }
    if times.interval > 0 {
        setsockopt(&fd, sockopt::TcpKeepInterval, &times.interval)?;
    }
    if times.count > 0 {
        setsockopt(&fd, sockopt::TcpKeepCount, &times.count)?;
    }

    Ok(())
}

/// Keepalive times of connections to servers, for all threads of the process.
static SERVER_KEEPALIVE: OnceLock<KeepaliveTimes> = OnceLock::new();

/// Sets the keepalive times of later connections to servers. Only the first call has an effect.
pub fn configure_server_keepalive(times: KeepaliveTimes) {
    let _ = SERVER_KEEPALIVE.set(times);
}

/// Enables TCP keepalive for a connection to a server.
///
/// # Errors
/// The socket refuses the option.
pub(crate) fn enable_server_keepalive(fd: impl AsFd) -> io::Result<()> {
    set_keepalive_times(fd, SERVER_KEEPALIVE.get().copied().unwrap_or_default())
}

/// Returns the silence after which keepalives end a connection to a server, if all three times are configured.
pub(crate) fn server_silence_limit() -> Option<Duration> {
    let times = SERVER_KEEPALIVE.get().filter(|it| it.idle > 0 && it.interval > 0 && it.count > 0)?;
    Some(Duration::from_secs(times.idle.saturating_add(times.interval.saturating_mul(times.count)).into()))
}

/// True if the kernel keeps repeating a packet, and the peer's host has acknowledged nothing for `limit`.
///
/// The kernel sends no keepalives while it has data to deliver, so a query to a silent host would wait for about 15 minutes of
/// retransmissions. `TCP_USER_TIMEOUT` would end that wait, but also a large `COPY` whose server reads nothing while it waits for
/// a lock. The host of such a server answers the probes of its closed window, so it is not silent here.
#[cfg(target_os = "linux")]
pub(crate) fn is_peer_silent(socket: BorrowedFd<'_>, limit: Duration) -> bool {
    // SAFETY: the structure consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `info`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    // Window probes become rare, and the answer to the last one may be on its way.
    let is_repeating = info.tcpi_retransmits > 0 || info.tcpi_probes > 1;
    let silence = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
    result == 0 && is_repeating && Duration::from_millis(silence.into()) >= limit
}

/// Other systems end such a connection after their own limit for retransmissions.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_peer_silent(_: BorrowedFd<'_>, _: Duration) -> bool {
    false
}

/// Sends small messages at once instead of waiting for an acknowledgement (`TCP_NODELAY`).
///
/// # Errors
/// The socket refuses the option.
pub fn set_nodelay(fd: impl AsFd) -> io::Result<()> {
    Ok(setsockopt(&fd.as_fd(), sockopt::TcpNoDelay, &true)?)
}

/// Sends everything through this network interface. Only root may do this.
///
/// # Errors
/// The interface does not exist, or the process lacks the privilege.
#[cfg(target_os = "linux")]
pub fn bind_to_device(fd: impl AsFd, name: &str) -> io::Result<()> {
    Ok(setsockopt(&fd.as_fd(), sockopt::BindToDevice, &name.into())?)
}

/// Not supported on this system.
///
/// # Errors
/// Always `Unsupported`.
#[cfg(not(target_os = "linux"))]
pub fn bind_to_device(_: impl AsFd, _: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Ignores the error with which macOS refuses a time limit after the peer has closed. Its last bytes can still be read.
///
/// # Errors
/// Any other error.
pub fn ignore_if_closed(error: io::Error) -> io::Result<()> {
    if error.raw_os_error() == Some(libc::EINVAL) { Ok(()) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::thread;

    #[test]
    fn stale_socket_is_replaced_and_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".s.PGSQL.1");
        let first = listen_unix(&path, 4, 0o700, None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(listen_unix(&path, 4, 0o777, None).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        listen_unix(&path, 4, 0o777, None).unwrap();
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "tests behaviour of Linux")]
    fn connection_fails_at_once_if_the_accept_queue_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".s.PGSQL.1");
        let _listener = listen_unix(&path, 1, 0o700, None).unwrap();
        let (sender, results) = mpsc::channel();
        thread::spawn(move || (0..8).try_for_each(|_| sender.send(connect_unix(&path))));
        let limit = Duration::from_secs(20);
        let results: Vec<_> = (0..8).map(|_| results.recv_timeout(limit).unwrap()).collect();
        assert!(results[0].is_ok());
        assert_eq!(results[7].as_ref().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "tests behaviour of Linux")]
    fn test_of_a_port_does_not_reach_its_listener() {
        let listener = listen_tcp(([127, 0, 0, 1], 0).into(), 8).unwrap();
        let address = SocketAddr::try_from(rustix::net::getsockname(&listener).unwrap()).unwrap();
        let limit = Duration::from_secs(20);
        // The kernel completes the handshake if a test is interrupted for 200 ms.
        assert!((0..5).any(|_| test_port(address, limit).is_ok() && accept(&listener).is_err()));
        drop(listener);
        assert_eq!(test_port(address, limit).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn file_that_is_not_a_socket_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        fs::write(&path, "x").unwrap();
        assert_eq!(listen_unix(&path, 4, 0o777, None).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(path.exists());
    }

    #[test]
    fn tcp_port_in_use_is_an_error() {
        let four = listen_tcp("127.0.0.1:0".parse().unwrap(), 4).unwrap();
        let port = std::net::TcpListener::from(four.try_clone().unwrap()).local_addr().unwrap().port();
        let taken = listen_tcp(SocketAddr::new("127.0.0.1".parse().unwrap(), port), 4);
        assert_eq!(taken.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn full_socket_rejects_whole_packets() {
        let (a, b) = seqpacket_pair().unwrap();
        let mut buffer = vec![0; 64 << 10];
        for length in [1, 30_000, 64 << 10] {
            let packet = vec![7; length];
            let mut sent = 0;
            while send_packet(&a, &packet).is_ok() {
                sent += 1;
            }
            let received: Vec<usize> =
                std::iter::from_fn(|| receive_packet(&b, &mut buffer).ok()).take(sent + 1).collect();
            assert!(sent > 0 && received == vec![length; sent] && buffer.starts_with(&packet), "{length}");
        }
    }

    #[test]
    fn packets_keep_boundaries_and_close_is_reported() {
        let (a, b) = seqpacket_pair().unwrap();
        send_packet(&a, b"one").unwrap();
        send_packet(&a, b"three").unwrap();
        let mut buffer = [0; 16];
        assert_eq!(receive_packet(&b, &mut buffer).unwrap(), 3);
        assert_eq!(receive_packet(&b, &mut buffer).unwrap(), 5);
        assert_eq!(receive_packet(&b, &mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(a);
        assert_eq!(receive_packet(&b, &mut buffer).unwrap(), 0);
    }
}
