//! Blocking socket of the PostgreSQL client.
//! Name lookup, connection, TLS, reads and writes each have a time limit.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use openssl::ssl::SslStream;

use super::client::ClientError;
use base::sys::host_addresses::{self, HostError, LOOKUP_PATIENCE};
use base::sys::shortage;
use base::sys::socket::{KeepaliveTimes, connect_unix, ignore_if_closed, set_keepalive_times};
use base::tls::{self, Connector, NegotiationError, ServerTlsConfig, TlsInfo, Validity};
use base::wire::frontend;

/// TCP keepalive during long queries.
/// Probes start after 60 s of silence; the host counts as dead after 4 unanswered ones.
const KEEPALIVE: KeepaliveTimes = KeepaliveTimes { idle: 60, interval: 15, count: 4 };

/// A connection to a server.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<SslStream<TcpStream>>),
}

impl Stream {
    /// Negotiates TLS if `wanted` and the server support it.
    /// `again`: second attempt, after the server refused the first.
    ///
    /// # Errors
    /// The server does not offer required TLS, the handshake or the connection fails, or the time is over.
    pub(crate) fn negotiate_tls(
        mut self,
        host: &str,
        wanted: &ServerTlsConfig,
        is_retry: bool,
        deadline: Instant,
    ) -> Result<Stream, ClientError> {
        if matches!(self, Stream::Unix(_)) || !wanted.mode.should_use_tls(is_retry) {
            return Ok(self);
        }
        let with_host = |reason| ClientError::Tls { host: host.to_owned(), reason };
        let failed = |text: String| with_host(NegotiationError::Handshake(text));
        let mut request = Vec::new();
        frontend::put_ssl_request(&mut request);
        self.set_timeout(remaining(deadline)?)?;
        self.write_all(&request)?;
        // Reads exactly one byte: all that follows belongs to the handshake.
        let mut answer = [0];
        match (self.read_exact(&mut answer), answer) {
            (Ok(()), [b'S' | b'N']) => {}
            // Not a problem of TLS: the peer is no working PostgreSQL server.
            (Ok(()), [other]) => return Err(ClientError::Unexpected(other)),
            (Err(error), _) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(ClientError::Closed);
            }
            (Err(error), _) => return Err(error.into()),
        }
        let begins = wanted.mode.parse_ssl_answer(&answer).map_err(with_host)?;
        match self {
            Stream::Tcp(stream) if begins => {
                let connector = Connector::new_or_last(wanted).map_err(|e| failed(e.to_string()))?;
                let ssl = connector.start(host).map_err(|e| failed(tls::reasons(&e)))?;
                let mut stream = SslStream::new(ssl, stream).map_err(|e| failed(tls::reasons(&e)))?;
                while let Err(error) = stream.do_handshake() {
                    match error.into_io_error() {
                        Ok(error) if error.kind() == io::ErrorKind::Interrupted => {}
                        Ok(error) => return Err(error.into()),
                        Err(error) => return Err(failed(error.to_string())),
                    }
                }
                Ok(Stream::Tls(Box::new(stream)))
            }
            plain => Ok(plain),
        }
    }

    pub(crate) fn is_secured(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Hash of the server's certificate, for SCRAM channel binding.
    pub(crate) fn end_point(&self) -> Option<Vec<u8>> {
        match self {
            Stream::Tls(stream) => TlsInfo::of(stream.ssl()).end_point,
            Stream::Tcp(_) | Stream::Unix(_) => None,
        }
    }

    /// Validity of the server's certificate; `None` without TLS.
    pub(crate) fn server_certificate(&self) -> Option<Validity> {
        match self {
            Stream::Tls(stream) => Validity::of(&*stream.ssl().peer_certificate()?),
            Stream::Tcp(_) | Stream::Unix(_) => None,
        }
    }

    /// Hosts in the server's certificate; `None` without TLS.
    pub(crate) fn certified_names(&self) -> Option<tls::HostNames> {
        let Stream::Tls(stream) = self else { return None };
        Some(tls::HostNames::of(&*stream.ssl().peer_certificate()?))
    }

    /// Address of the server; `None` for a Unix socket.
    pub(crate) fn server_address(&self) -> Option<SocketAddr> {
        self.tcp()?.peer_addr().ok()
    }

    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Tcp(stream) => Some(stream),
            Stream::Tls(stream) => Some(stream.get_ref()),
            Stream::Unix(_) => None,
        }
    }

    /// Connects before `deadline`, trying each address of the host for at most `each`.
    ///
    /// # Errors
    /// The host is unknown, no address accepts the connection in time, or this process lacks resources.
    pub(crate) fn open(
        host: &str,
        port: u16,
        per_address: Duration,
        deadline: Instant,
    ) -> Result<Stream, ClientError> {
        let failed = |source| {
            if shortage::is_shortage(&source) {
                ClientError::Shortage(source)
            } else {
                ClientError::Connect { host: host.to_owned(), port, source }
            }
        };
        if host.starts_with('/') {
            return open_unix(&format!("{host}/.s.PGSQL.{port}")).map(Stream::Unix).map_err(failed);
        }
        let mut last = None;
        for address in resolve(host, port, deadline)? {
            match TcpStream::connect_timeout(&address, remaining(deadline)?.min(per_address)) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    return Ok(Stream::Tcp(stream));
                }
                Err(error) => last = Some(shortage::choose_error(last, error)),
            }
        }
        // A timeout is more informative than the error of the last address.
        remaining(deadline).map_err(|_| ClientError::TimedOut)?;
        Err(failed(last.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into())))
    }

    /// Enables TCP keepalive, which ends the connection if the other host is dead.
    /// Not needed for Unix sockets.
    ///
    /// # Errors
    /// The socket refuses the option.
    pub(crate) fn enable_keepalive(&self) -> io::Result<()> {
        self.tcp().map_or(Ok(()), |stream| set_keepalive_times(stream, KEEPALIVE))
    }

    /// Sets the time limit of the following reads and writes.
    ///
    /// # Errors
    /// `limit` is zero.
    pub(crate) fn set_timeout(&self, limit: Duration) -> io::Result<()> {
        match self {
            Stream::Tcp(_) | Stream::Tls(_) => self.tcp().map_or(Ok(()), |stream| {
                stream.set_read_timeout(Some(limit)).and_then(|()| stream.set_write_timeout(Some(limit)))
            }),
            Stream::Unix(stream) => {
                stream.set_read_timeout(Some(limit)).and_then(|()| stream.set_write_timeout(Some(limit)))
            }
        }
        .or_else(ignore_if_closed)
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.read(buffer),
            Stream::Tls(stream) => stream.read(buffer),
            Stream::Unix(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.write(bytes),
            Stream::Tls(stream) => stream.write(bytes),
            Stream::Unix(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Connects to a Unix socket without blocking.
/// A blocking connect has no time limit and would hang if the server's accept queue is full; this one fails
/// at once.
fn open_unix(path: &str) -> io::Result<UnixStream> {
    let stream = UnixStream::from(connect_unix(Path::new(path))?);
    stream.set_nonblocking(false)?;
    Ok(stream)
}

/// Resolves a host name in a thread, which is abandoned if it takes too long.
/// getaddrinfo() has no time limit itself. If the name servers are slow or fail, returns the last addresses of the name.
///
/// # Errors
/// The host is unknown, the time is over, or this process lacks resources.
pub fn resolve(host: &str, port: u16, deadline: Instant) -> Result<Vec<SocketAddr>, ClientError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    // Half of the time stays for the connection.
    let patience = LOOKUP_PATIENCE.min(remaining(deadline)? / 2);
    let last = host_addresses::last_answer(host).unwrap_or_default();
    let with_port =
        |addresses: Vec<IpAddr>| addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    let name = host.to_owned();
    let look_up = move || host_addresses::look_up(&name);
    let failed = |reason: String| ClientError::Resolve { host: host.to_owned(), reason };
    let thread =
        thread::Builder::new().name("resolve".to_owned()).spawn(look_up).map_err(ClientError::Shortage)?;
    // The caller may fork later, which forbids a channel (see `sys::process::fork`).
    let started = Instant::now();
    while !thread.is_finished() {
        if !last.is_empty() && started.elapsed() >= patience {
            return Ok(with_port(last));
        }
        let left = remaining(deadline).map_err(|_| ClientError::ResolveTimedOut { host: host.to_owned() })?;
        // Adds at most a quarter to the time of the lookup.
        thread::sleep(left.min(started.elapsed() / 4));
    }
    let found = thread.join().map_err(|_| failed("the lookup has crashed".to_owned()))?;
    found.map(with_port).map_err(|error| match error {
        HostError::Shortage(text) => ClientError::Shortage(io::Error::other(text)),
        HostError::NoSuchName(text) | HostError::Temporary(text) => failed(text),
    })
}

/// Returns the time until `deadline`.
///
/// # Errors
/// `TimedOut` if it has passed.
pub(crate) fn remaining(deadline: Instant) -> Result<Duration, ClientError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(ClientError::TimedOut) } else { Ok(left) }
}
