//! Connections between members: TLS 1.3 with `wd_authkey`, and length-prefixed JSON documents.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use openssl::ssl::Ssl;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use admin::operator::{Setting, Version};
use admin::{Instance, SessionId};
use base::tls::SharedKey;
use state::shm::{AddressHashes, Renumbering};

/// Time limit for a handshake, and for a call.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum bytes of a call.
const MAX_CALL: usize = 64 << 10;

/// Request to another member. The reply is an `Answer`, unless noted.
#[derive(Clone, Serialize, Deserialize)]
pub enum Call {
    /// The reply is a `Status`.
    Status,
    /// The reply is a `Changes`.
    Changes,
    /// The reply is a `SessionList`.
    Sessions,
    Adopt(Setting, Version),
    ConfirmPause(Option<String>),
    /// Cancel request of a client. This and the next two calls are refused if the member does not have the session.
    Cancel {
        pid: i32,
        key: Vec<u8>,
    },
    CancelSession(SessionId),
    TerminateSession(SessionId),
    TerminateUser(String),
    /// Attach this node if it has failed.
    Attach(String),
    KillDatabase(String),
    ReconnectDatabase(String),
    InvalidateCache,
    Signal(admin::Signal),
    /// A call that names a node, with the sender's list of nodes.
    WithNodeList(AddressHashes, Box<Call>),
}

impl Call {
    /// True if the receiver needs the sender's list of nodes to understand the call.
    pub(super) fn names_node(&self) -> bool {
        matches!(self, Call::Attach(_) | Call::Adopt(Setting::Detached(_) | Setting::Weight(_), _))
    }

    /// Returns the same call with the node number of another list; `None` if that list lacks the node.
    pub(super) fn renumbered(self, renumbering: &Renumbering) -> Option<Call> {
        Some(match self {
            Call::Attach(name) => Call::Attach(renumbering.new_id(name.parse().ok()?)?.to_string()),
            Call::Adopt(setting, version) => Call::Adopt(setting.renumbered(renumbering)?, version),
            other => other,
        })
    }

    fn max_reply(&self) -> usize {
        match self {
            Call::Sessions => 64 << 20,
            Call::Status | Call::Changes => 2 << 20,
            _ => MAX_CALL,
        }
    }
}

/// Connection on which both sides have proved that they know `wd_authkey`.
pub(super) struct Link(SslStream<TcpStream>);

/// Limits the time of an operation.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, work).await?
}

/// Makes one call on a connection of its own.
pub(super) async fn call_once<T: DeserializeOwned>(
    key: &SharedKey,
    member: &Instance,
    call: &Call,
) -> io::Result<T> {
    within(CALL_TIMEOUT, async { Link::connect(key, member).await?.call(call).await }).await
}

fn receiver(name: &str) -> String {
    format!("channel {name}")
}

impl Link {
    pub(super) async fn connect(key: &SharedKey, member: &Instance) -> io::Result<Link> {
        let port = u16::try_from(member.port).map_err(io::Error::other)?;
        let stream = within(CALL_TIMEOUT, TcpStream::connect((member.host.as_str(), port))).await?;
        Link::secure(key.connect(&receiver(member.name.as_str()))?, stream).await
    }

    pub(super) async fn accept(key: &SharedKey, own_name: &str, stream: TcpStream) -> io::Result<Link> {
        Link::secure(key.accept(&receiver(own_name))?, stream).await
    }

    async fn secure(ssl: Ssl, stream: TcpStream) -> io::Result<Link> {
        stream.set_nodelay(true)?;
        let mut stream = SslStream::new(ssl, stream)?;
        let failed = |error| io::Error::other(format!("could not prove wd_authkey: {error}"));
        within(CALL_TIMEOUT, async { Pin::new(&mut stream).do_handshake().await.map_err(failed) }).await?;
        Ok(Link(stream))
    }

    /// Sends a call, and returns its reply. After an error the connection is unusable.
    pub(super) async fn call<T: DeserializeOwned>(&mut self, call: &Call) -> io::Result<T> {
        self.send(call).await?;
        within(CALL_TIMEOUT, receive(&mut self.0, call.max_reply())).await
    }

    pub(super) async fn next_call(&mut self) -> io::Result<Call> {
        within(3 * CALL_TIMEOUT, receive(&mut self.0, MAX_CALL)).await
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(message)?;
        bytes.splice(..0, u32::try_from(bytes.len()).map_err(io::Error::other)?.to_be_bytes());
        let mut rest = bytes.as_slice();
        within(CALL_TIMEOUT, async {
            while !rest.is_empty() {
                match poll_fn(|cx| Pin::new(&mut self.0).poll_write(cx, rest)).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    count => rest = rest.get(count..).unwrap_or_default(),
                }
            }
            Ok(())
        })
        .await
    }
}

/// Reads a message of at most `limit` bytes.
///
/// # Errors
/// The stream fails or ends, or the message is too long or invalid.
pub async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> io::Result<T> {
    let mut length = [0; 4];
    fill(stream, &mut length).await?;
    let length = u32::from_be_bytes(length) as usize;
    if length > limit {
        return Err(io::Error::other(format!("message of {length} bytes is too long")));
    }
    let mut bytes = vec![0; length];
    fill(stream, &mut bytes).await?;
    base::stored::check_version(&bytes)?;
    // The error of the parser would quote the message in the log.
    serde_json::from_slice(&bytes).map_err(|_| io::Error::other("could not parse a message"))
}

async fn fill(stream: &mut (impl AsyncRead + Unpin), bytes: &mut [u8]) -> io::Result<()> {
    let mut buffer = ReadBuf::new(bytes);
    while let missing @ 1.. = buffer.remaining() {
        poll_fn(|cx| Pin::new(&mut *stream).poll_read(cx, &mut buffer)).await?;
        if buffer.remaining() == missing {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}
