//! Identity of the client, which does not change after the login.

use std::borrow::Cow;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;

use smallvec::SmallVec;

use super::{Client, Ctx, Stage};
use crate::pool::Key;
use crate::session::on_demand::OnDemand;
use crate::session::worker_state::WorkerTask;
use base::net::Peer;
use base::sys::random;
use base::wire::backend;
use state::config::MAX_NAME;
use state::shm::Admission;

/// The client of a session.
pub(crate) struct ClientIdentity {
    /// User, database and options: connections with an equal key can be reused.
    pub(super) key: Rc<Key>,
    /// Unique among the sessions of all workers.
    pub(super) number: u64,
    pub(super) peer: Peer,
    /// Host name of the client, if it was looked up.
    pub(super) host_name: OnDemand<String>,
    /// Length of the process title before the status, if the process serves one session only.
    pub(super) title_length: u16,
    /// A reverse DNS lookup is running, and the connection is not logged yet.
    pub(super) awaits_host_name: bool,
    pub(super) started: Instant,
    /// `application_name` of the startup message.
    pub(super) application_name: Option<Rc<str>>,
    /// Number of bytes that `application_name_add_host` has added to that name.
    pub(in crate::session) added_name_length: u8,
    /// The client has requested protocol 3.2 or later, which allows a longer cancel key.
    pub(super) accepts_long_cancel_key: bool,
    /// Process ID and secret key for the client's cancel requests.
    pub(super) cancel_key: (i32, SmallVec<u8, 16>),
    /// Whether the session counts towards the limits of its user and database.
    pub(super) admission: Admission,
}

impl Ctx<'_> {
    /// Sets the address of the client, and logs the connection. With `log_hostname`, that waits for the name.
    pub(crate) fn announce_peer(&mut self, peer: Peer) {
        self.client.identity.peer = peer;
        match peer.ip() {
            Some(ip) if self.config.log_hostname => {
                self.client.identity.awaits_host_name = true;
                self.shared.tasks.push(WorkerTask::FindHostName { client: self.client.slot(), ip });
            }
            _ => self.client.log_connection(&self.config, None),
        }
    }
}

impl Client {
    /// True if the session waits for the host name of this address.
    pub(crate) fn is_expecting_host_name(&self, ip: IpAddr) -> bool {
        self.identity.awaits_host_name && self.identity.peer.ip() == Some(ip)
    }

    /// Generates the key for cancel requests, and appends BackendKeyData.
    pub(crate) fn put_new_cancel_key(&mut self, out: &mut Vec<u8>, pid: i32) {
        let length = if self.identity.accepts_long_cancel_key { 32 } else { 4 };
        let mut key: SmallVec<u8, 16> = std::iter::repeat_n(0, length).collect();
        random::fill(&mut key);
        backend::put_key_data(out, pid, &key);
        self.identity.cancel_key = (pid, key);
    }

    /// Returns the host name or address of the client.
    pub(super) fn host(&self) -> Cow<'_, str> {
        self.identity.host_name.used().map_or_else(|| self.identity.peer.host().into(), Cow::from)
    }

    /// True if a cancel request with this process ID and key targets the session.
    pub(crate) fn has_cancel_key(&self, pid: i32, key: &[u8]) -> bool {
        matches!(self.stage, Some(Stage::Sql | Stage::ReplicationStream))
            && self.identity.cancel_key.0 == pid
            && !key.is_empty()
            && *self.identity.cancel_key.1 == *key
    }

    /// True if the session has this number .
    pub fn has_number(&self, number: u64) -> bool {
        self.identity.number == number
    }

    /// True if the client has logged in to this database.
    pub(crate) fn is_in_database(&self, database: &str) -> bool {
        matches!(self.stage, Some(Stage::Sql | Stage::ReplicationStream))
            && self.identity.key.database == database
    }

    /// True if the client got this process ID at login.
    pub(crate) fn has_process_id(&self, pid: i32) -> bool {
        self.is_active() && self.identity.cancel_key.0 == pid
    }

    /// Returns the sender of a notification as the client must see it, unless that is the real one. `own`:
    /// server process that has delivered it.
    ///
    /// The IDs are swapped, so that the client takes only its own notifications for its own.
    pub(crate) fn notification_sender(&self, own: i32, body: &[u8]) -> Option<i32> {
        let sender = i32::from_be_bytes(*body.first_chunk()?);
        let known = self.identity.cancel_key.0;
        match sender {
            _ if own == known => None,
            _ if sender == own => Some(known),
            _ if sender == known => Some(own),
            _ => None,
        }
    }

    /// Appends the address in the format of pgbouncer. The server would shorten a longer name with a notice.
    pub(crate) fn add_host_to_application_name(&mut self) {
        let sent = self.sent_application_name();
        let address = match self.identity.peer {
            Peer::Ip(address) => address.to_string(),
            Peer::Local => "unix".to_owned(),
        };
        let mut added = format!("{} - {address}", if sent.is_empty() { "app" } else { "" });
        added.truncate(MAX_NAME.saturating_sub(sent.len()));
        self.identity.application_name = Some(format!("{sent}{added}").into());
        self.identity.added_name_length = added.len() as u8;
    }

    /// Returns the `application_name` that the client has sent. Rules, lists and logs use it.
    pub(crate) fn sent_application_name(&self) -> &str {
        let name = self.application_name().unwrap_or_default();
        name.get(..name.len() - usize::from(self.identity.added_name_length)).unwrap_or(name)
    }

    /// Returns the `application_name` for the servers.
    pub(crate) fn application_name(&self) -> Option<&str> {
        self.identity.application_name.as_deref()
    }

    /// Returns the client's host and port.
    pub(crate) fn client_address(&self) -> String {
        self.identity.peer.format_with_port(&self.host())
    }

    /// Returns the client's host and port in the format of the connection log.
    pub(super) fn origin(&self) -> String {
        match self.identity.peer.port() {
            0 => format!("host={}", self.host()),
            port => format!("host={} port={port}", self.host()),
        }
    }

    /// Records who the startup packet says the client is.
    pub(crate) fn identify(&mut self, key: Rc<Key>, application_name: Option<Rc<str>>, protocol_minor: u32) {
        self.identity.key = key;
        self.identity.application_name = application_name;
        self.identity.accepts_long_cancel_key = protocol_minor >= 2;
    }

    pub(crate) fn set_key(&mut self, key: Rc<Key>) {
        self.identity.key = key;
    }

    /// Returns user, database and options.
    #[inline]
    pub(crate) fn key(&self) -> &Rc<Key> {
        &self.identity.key
    }

    /// Returns the number of the session, which is unique among all workers.
    pub(crate) fn number(&self) -> u64 {
        self.identity.number
    }

    /// Lets an explanation try what a session with another number would do.
    pub(crate) fn set_number(&mut self, number: u64) {
        self.identity.number = number;
    }

    pub(crate) fn peer(&self) -> Peer {
        self.identity.peer
    }

    pub(crate) fn started(&self) -> Instant {
        self.identity.started
    }

    /// Returns the process ID that the client got at its login.
    pub(crate) fn process_id(&self) -> i32 {
        self.identity.cancel_key.0
    }

    /// Returns `application_name`, to be kept.
    pub(crate) fn shared_application_name(&self) -> Option<Rc<str>> {
        self.identity.application_name.clone()
    }
}

impl ClientIdentity {
    /// Creates the identity of a client that has sent nothing yet.
    pub(super) fn new(peer: Peer, now: Instant) -> ClientIdentity {
        ClientIdentity {
            key: Rc::new(Key::new("", "")),
            number: 0,
            peer,
            host_name: OnDemand::default(),
            title_length: 0,
            awaits_host_name: false,
            started: now,
            application_name: None,
            added_name_length: 0,
            accepts_long_cancel_key: false,
            cancel_key: (0, SmallVec::new()),
            admission: Admission::Out,
        }
    }
}
