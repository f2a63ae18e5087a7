//! Non-blocking stream sockets (TCP and Unix), listeners and peer addresses.
//!
//! Uses rustix, which makes system calls directly. Calls through the C library cost a process that has just
//! been woken additional page accesses (figures in doc/decisions/libraries.md).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use proxy_header::{ParseConfig, ProxyHeader};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SocketAddrUnix};

use super::Address;
use crate::sys::socket::{
    SEND_FLAGS, accept, enable_server_keepalive, peer_uid, set_keepalive, set_nodelay, stream_socket,
};

/// A connected, or connecting, non-blocking stream socket.
#[derive(Debug)]
pub struct Socket(OwnedFd);

/// Address of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Peer {
    /// Connected over a Unix socket.
    Local,
    /// Connected over TCP from this address and port.
    Ip(SocketAddr),
}

impl Peer {
    /// Reads the PROXY header, version 1 or 2, with which this peer has begun. Returns the client that it names and its length;
    /// `None` if it is incomplete.
    ///
    /// # Errors
    /// The bytes are no such header. The text is for the peer.
    pub fn read_proxy_header(self, bytes: &[u8]) -> Result<Option<(Peer, usize)>, String> {
        match ProxyHeader::parse(bytes, ParseConfig::default()) {
            Ok((header, length)) => {
                // Health checks of the balancer name no client.
                let client = header
                    .proxied_address()
                    .map(|it| SocketAddr::new(it.source.ip().to_canonical(), it.source.port()));
                Ok(Some((client.map_or(self, Peer::Ip), length)))
            }
            Err(proxy_header::Error::BufferTooShort) => Ok(None),
            Err(_) => Err(format!(
                "connections from {} must begin with a valid PROXY header (proxy_protocol_networks)",
                self.host()
            )),
        }
    }

    /// Returns the host as shown in the log and in `SHOW POOL_PROCESSES`.
    pub fn host(&self) -> String {
        match self {
            Peer::Local => "[local]".to_string(),
            Peer::Ip(address) => address.ip().to_string(),
        }
    }

    /// Formats the given host name with the port; a Unix socket has none.
    pub fn format_with_port(&self, host: &str) -> String {
        match self {
            Peer::Local => host.to_owned(),
            Peer::Ip(address) => format!("{host}({})", address.port()),
        }
    }

    /// Port of a TCP peer, 0 for a Unix socket.
    pub fn port(&self) -> u16 {
        match self {
            Peer::Local => 0,
            Peer::Ip(address) => address.port(),
        }
    }

    /// Address of a TCP peer.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Peer::Local => None,
            Peer::Ip(address) => Some(address.ip()),
        }
    }
}

impl Socket {
    /// Returns two sockets that are connected with each other.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn pair() -> io::Result<(Socket, Socket)> {
        let (one, other) = std::os::unix::net::UnixStream::pair()?;
        one.set_nonblocking(true)?;
        other.set_nonblocking(true)?;
        Ok((Socket(one.into()), Socket(other.into())))
    }

    /// Returns the user ID of the process that has connected to a Unix socket.
    pub fn peer_uid(&self) -> Option<u32> {
        peer_uid(self).ok()
    }

    /// Starts to connect.
    ///
    /// # Errors
    /// Immediate errors of the kernel; later ones are reported as an event.
    pub fn connect(address: &Address) -> io::Result<Socket> {
        let (socket, begun) = match address {
            Address::Tcp(address) => {
                let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
                let socket = stream_socket(family)?;
                set_nodelay(&socket)?;
                enable_server_keepalive(&socket)?;
                let begun = net::connect(&socket, address);
                (socket, begun)
            }
            Address::Unix(path) => {
                let socket = stream_socket(AddressFamily::UNIX)?;
                let begun = net::connect(&socket, &SocketAddrUnix::new(path)?);
                (socket, begun)
            }
        };
        match begun {
            Ok(()) | Err(Errno::INPROGRESS) => Ok(Socket(socket)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the error of a failed connection attempt.
    ///
    /// # Errors
    /// If the socket option cannot be read.
    pub(crate) fn take_error(&self) -> io::Result<Option<io::Error>> {
        Ok(net::sockopt::socket_error(&self.0)?.err().map(io::Error::from))
    }

    /// True if the connection is established; a socket that is still connecting has no peer name.
    pub fn is_connected(&self) -> bool {
        net::getpeername(&self.0).is_ok()
    }

    /// True if the peer has closed the connection in both directions, as far as the kernel knows.
    pub(super) fn is_hung_up(&self) -> bool {
        // macOS reports nothing without a requested event, and with POLLIN already the end of one direction.
        let mut polled = [PollFd::new(self.as_fd(), PollFlags::POLLOUT)];
        poll(&mut polled, PollTimeout::ZERO).is_ok()
            && polled[0].revents().is_some_and(|it| it.intersects(PollFlags::POLLHUP | PollFlags::POLLERR))
    }

    /// True if bytes or the end of the connection wait to be read.
    pub(super) fn has_input(&self) -> bool {
        !matches!(net::recv(&self.0, &mut [0_u8], RecvFlags::PEEK), Err(Errno::AGAIN))
    }

    /// Reads available bytes into `buffer`; returns 0 at end of file.
    ///
    /// # Errors
    /// Errors of recv; `WouldBlock` if nothing is available.
    #[inline]
    pub(super) fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(net::recv(&self.0, buffer, RecvFlags::empty())?.0)
    }

    /// Writes as many bytes as the kernel accepts.
    ///
    /// # Errors
    /// Errors of send; `WouldBlock` if the send buffer is full.
    #[inline]
    pub fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        Ok(net::send(&self.0, bytes, SEND_FLAGS)?)
    }
}

/// Wraps a connected socket, which must be non-blocking.
impl From<OwnedFd> for Socket {
    fn from(socket: OwnedFd) -> Socket {
        Socket(socket)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A listening socket, shared with the other workers.
#[derive(Debug)]
pub struct Listener(OwnedFd);

impl Listener {
    /// True if a client is waiting.
    pub(super) fn has_waiting_client(&self) -> bool {
        let mut looked = [PollFd::new(self.as_fd(), PollFlags::POLLIN)];
        poll(&mut looked, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }

    /// Accepts a waiting client; `None` if there is none or another process was faster.
    ///
    /// # Errors
    /// Errors of accept.
    pub fn accept(&self) -> io::Result<Option<(Socket, Peer)>> {
        let (socket, address) = match accept(self) {
            Ok(accepted) => accepted,
            Err(Errno::AGAIN | Errno::CONNABORTED) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Some systems return no address for a Unix socket without a name, and for a TCP client that is gone.
        if address.is_none() && net::getsockname(self)?.address_family() != AddressFamily::UNIX {
            return Ok(None);
        }
        let Some(address) = address.filter(|it| it.address_family() != AddressFamily::UNIX) else {
            return Ok(Some((Socket(socket), Peer::Local)));
        };
        // Errors are ignored: the connection works without these options.
        let _ = set_nodelay(&socket);
        let _ = set_keepalive(&socket);
        Ok(Some((Socket(socket), Peer::Ip(address.try_into()?))))
    }
}

/// Wraps a listening socket, which must be non-blocking.
impl From<OwnedFd> for Listener {
    fn from(socket: OwnedFd) -> Listener {
        Listener(socket)
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
