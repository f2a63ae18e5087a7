//! Passes connections between the process trees of a service with several clusters.
//!
//! An *inbox* is a datagram socket in a private directory. Each datagram has the descriptor of a connection, and a message with
//! facts about it, such as the address of its client. The receiver believes these facts, so each message is signed with a key that
//! only the processes of the service inherit. The signature also covers the inbox and the connection: another process of the same
//! user can neither make up a message, nor repeat one for a connection of its own.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use hmac::{Hmac, KeyInit, Mac};
use rustix::net::sockopt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::{Peer, Socket};
use crate::sys::socket::{receive_with_descriptor, send_with_descriptor};
use crate::tls::TlsInfo;

/// Maximum length of a datagram in bytes: room for a startup packet, and for the rest of the read that has completed it.
const MAX_DATAGRAM: usize = 120 * 1024;

/// Bytes of HMAC-SHA-256.
const SIGNATURE_LENGTH: usize = 32;

/// A cluster's reply to a cancel request if it has the session.
pub const CANCEL_FOUND: &[u8] = b"F";

/// A file of one cluster in the private directory.
#[derive(Clone, Copy, Debug, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum ClusterFile {
    /// The inbox of the workers, for an [`Arrival`].
    Clients,
    /// The same for cancel requests. Workers read it also when their client slots are in use.
    Cancels,
    /// The inbox of the REST process.
    Admin,
    /// The settings that the cluster gets from the main file.
    Settings,
    /// The pid file of the cluster's supervisor.
    Pid,
    /// The error from the cluster's last start.
    Error,
    /// The last report of the main supervisor on a silent gateway.
    Silence,
}

impl ClusterFile {
    /// Returns the path for a cluster.
    pub fn path(self, directory: &Path, cluster: &str) -> PathBuf {
        directory.join(format!("{cluster}.{self}"))
    }
}

/// What the gateway has learned about a client. The gateway of another version may send it during an upgrade.
///
/// The message has no field names, so neither these fields nor their types may change. `base/stored.rs` says where additions go.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Arrival {
    pub peer: Peer,
    /// The address comes from a PROXY header.
    pub is_proxied: bool,
    /// The system user of a client on a Unix socket.
    pub peer_uid: Option<u32>,
    pub has_read_only_port: bool,
    pub tls: Option<TlsInfo>,
    /// The startup packet or the cancel request, and the bytes that were received with it.
    pub input: Vec<u8>,
}

/// A process's handle to the inboxes of its service, with the signing key.
#[derive(Clone, Serialize, Deserialize)]
pub struct Inboxes {
    pub directory: PathBuf,
    /// The cluster to which the process belongs.
    pub cluster: String,
    key: [u8; 32],
}

static OF_PROCESS: OnceLock<Inboxes> = OnceLock::new();

impl Inboxes {
    /// Creates the key of a new service.
    pub fn new(directory: PathBuf, cluster: &str) -> Inboxes {
        let mut key = [0; 32];
        crate::sys::random::fill(&mut key);
        Inboxes { directory, cluster: cluster.to_owned(), key }
    }

    /// Returns the handle for the processes of another cluster.
    pub fn for_cluster(&self, cluster: &str) -> Inboxes {
        Inboxes { cluster: cluster.to_owned(), ..self.clone() }
    }

    /// Makes this the result of [`Inboxes::get`], also in later children. Only the first call has an effect.
    pub fn install(self) -> &'static Inboxes {
        OF_PROCESS.get_or_init(|| self)
    }

    /// Returns the handle of this process; `None` in a service with one cluster.
    pub fn get() -> Option<&'static Inboxes> {
        OF_PROCESS.get()
    }

    /// Returns the path of a file of any cluster.
    pub fn path(&self, cluster: &str, file: ClusterFile) -> PathBuf {
        file.path(&self.directory, cluster)
    }

    /// Returns why the last start of a cluster has failed. The text may quote its files.
    pub fn failure(&self, cluster: &str) -> Option<String> {
        std::fs::read_to_string(self.path(cluster, ClusterFile::Error)).ok()
    }

    /// Sends a connection without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the inbox is full; `NotFound` or `ConnectionRefused` if the cluster does not run.
    pub fn send(
        &self,
        cluster: &str,
        inbox: ClusterFile,
        message: &impl Serialize,
        connection: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let mut datagram = postcard::to_vec(message).map_err(io::Error::other)?;
        let signature = self.signature(cluster, inbox, &datagram, connection)?.finalize();
        datagram.extend(signature.into_bytes());
        // Unread datagrams count against their sender, so one socket for all would let a full cluster block the others.
        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        sockopt::set_socket_send_buffer_size(&sender, 2 * MAX_DATAGRAM)?;
        sender.connect(self.path(cluster, inbox))?;
        match send_with_descriptor(&sender, &datagram, Some(connection)) {
            // macOS reports a full inbox in this way.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            result => result,
        }
    }

    /// Takes the next connection from an inbox of this cluster; `None` if there is none. Logs and skips invalid datagrams.
    ///
    /// # Errors
    /// The socket cannot be read.
    pub fn receive<T: DeserializeOwned>(
        &self,
        inbox: ClusterFile,
        socket: impl AsFd,
    ) -> io::Result<Option<(OwnedFd, T)>> {
        thread_local! {
            static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM]);
        }
        BUFFER.with_borrow_mut(|buffer| {
            loop {
                let (length, connection) = match receive_with_descriptor(&socket, buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                    result => result?,
                };
                match self.verify(inbox, buffer.get(..length).unwrap_or_default(), connection) {
                    Ok(received) => return Ok(Some(received)),
                    Err(error) => {
                        crate::log!(Warning, "refused a connection in the inbox \"{inbox}\": {error}")
                    }
                }
            }
        })
    }

    fn verify<T: DeserializeOwned>(
        &self,
        inbox: ClusterFile,
        datagram: &[u8],
        connection: Option<OwnedFd>,
    ) -> io::Result<(OwnedFd, T)> {
        let connection = connection.ok_or_else(|| io::Error::other("its descriptor has not arrived"))?;
        let (message, signature) = datagram.split_at(datagram.len().saturating_sub(SIGNATURE_LENGTH));
        self.signature(&self.cluster, inbox, message, connection.as_fd())?
            .verify_slice(signature)
            .map_err(|_| io::Error::other("it does not come from this service"))?;
        let (message, additions) = postcard::take_from_bytes(message).map_err(io::Error::other)?;
        crate::stored::check_version(additions)?;
        Ok((connection, message))
    }

    fn signature(
        &self,
        cluster: &str,
        inbox: ClusterFile,
        message: &[u8],
        connection: BorrowedFd<'_>,
    ) -> io::Result<Hmac<Sha256>> {
        let inode = nix::sys::stat::fstat(connection)?.st_ino;
        let signer = Hmac::new_from_slice(&self.key).map_err(io::Error::other)?;
        Ok(signer.chain_update(format!("{cluster} {inbox} {inode} ")).chain_update(message))
    }
}

/// Returns the `bctl` command prefix that selects this process's cluster.
pub fn bctl_command() -> String {
    match Inboxes::get() {
        Some(inboxes) => format!("bctl --cluster {}", inboxes.cluster),
        None => "bctl".to_owned(),
    }
}

/// Opens an inbox, in the place of any former one.
///
/// # Errors
/// The path is too long, or the file cannot be created.
pub fn open(path: &Path) -> io::Result<OwnedFd> {
    // If the file cannot be removed, `bind` reports the error.
    let _ = std::fs::remove_file(path);
    let socket = UnixDatagram::bind(path)?;
    socket.set_nonblocking(true)?;
    sockopt::set_socket_recv_buffer_size(&socket, 2 * MAX_DATAGRAM)?;
    Ok(socket.into())
}

impl Arrival {
    /// Describes a client that was just accepted.
    pub fn of(socket: &Socket, peer: Peer, has_read_only_port: bool) -> Arrival {
        let peer_uid = if peer == Peer::Local { socket.peer_uid() } else { None };
        Arrival { peer, is_proxied: false, peer_uid, has_read_only_port, tls: None, input: Vec::new() }
    }
}

#[test]
fn only_the_service_can_state_facts_about_a_connection() {
    let directory = tempfile::tempdir().unwrap();
    let service = Inboxes::new(directory.path().to_owned(), "a");
    let stranger = Inboxes::new(directory.path().to_owned(), "a");
    let inbox = open(&service.path("a", ClusterFile::Clients)).unwrap();
    let (connection, other) = UnixDatagram::pair().unwrap();
    let send = |sender: &Inboxes| sender.send("a", ClusterFile::Clients, &7_u8, connection.as_fd()).unwrap();
    let receive = |receiver: &Inboxes| {
        receiver.receive::<u8>(ClusterFile::Clients, &inbox).unwrap().map(|(_, fact)| fact)
    };

    send(&stranger);
    assert_eq!(receive(&service), None);
    send(&service);
    assert_eq!(receive(&service), Some(7));
    send(&service);
    assert_eq!(receive(&service.for_cluster("b")), None);

    send(&service);
    let mut copied = [0; 1 + SIGNATURE_LENGTH];
    receive_with_descriptor(&inbox, &mut copied).unwrap();
    assert_eq!(
        service.verify::<u8>(ClusterFile::Clients, &copied, Some(other.into())).unwrap_err().to_string(),
        "it does not come from this service"
    );
}

#[test]
fn arrival_of_1_5_0_keeps_each_value_and_allows_additions() {
    let sample = include_bytes!("../../../tests/data/stored/1.5.0/messages/gateway.bin");
    let service = Inboxes::new(PathBuf::new(), "a");
    let receive = |additions: &str| {
        let connection = OwnedFd::from(UnixDatagram::unbound().unwrap());
        let mut datagram = [sample, additions.as_bytes()].concat();
        let signer = service.signature("a", ClusterFile::Clients, &datagram, connection.as_fd()).unwrap();
        datagram.extend(signer.finalize().into_bytes());
        service
            .verify::<Arrival>(ClusterFile::Clients, &datagram, Some(connection))
            .map(|(_, arrival)| arrival)
    };
    for additions in ["", r#"{"added":1}"#] {
        let arrival = receive(additions).unwrap();
        assert_eq!(postcard::to_vec(&arrival).unwrap(), sample);
        // The bytes would stay the same if two fields of one type changed places.
        let Arrival { peer, is_proxied, peer_uid, has_read_only_port, tls, input } = arrival;
        assert!(matches!(peer, Peer::Ip(address) if address.ip().is_loopback()));
        assert_eq!((is_proxied, peer_uid, has_read_only_port), (false, None, false));
        let tls = tls.unwrap();
        assert_eq!((&*tls.version, &*tls.cipher, tls.bits), ("TLSv1.3", "TLS_AES_256_GCM_SHA384", 256));
        assert!(input.ends_with(b"database\0invoices\0application_name\0psql\0\0"));
    }
    assert_eq!(receive(r#"{"format_version":2}"#).unwrap_err().kind(), io::ErrorKind::Unsupported);
}
