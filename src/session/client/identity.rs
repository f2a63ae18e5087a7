//! Identity of the client, which does not change after the login.

use std::borrow::Cow;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;

use smallvec::{SmallVec, smallvec};

use crate::net::Peer;
use crate::pool::Key;
use crate::session::Session;
use crate::shm::Admission;
use crate::sys::random;
use crate::wire::backend;

/// The client of a session.
pub(crate) struct ClientIdentity {
    /// User, database and options: connections with an equal key can be reused.
    pub(crate) key: Rc<Key>,
    /// Unique among the sessions of all workers.
    pub(crate) number: u64,
    pub(crate) peer: Peer,
    /// Host name of the client, if it was looked up.
    pub(crate) host_name: Option<Box<str>>,
    /// A reverse DNS lookup is running, and the connection is not logged yet.
    pub(crate) awaits_host_name: bool,
    pub(crate) started: Instant,
    /// `application_name` of the startup message.
    pub(crate) application_name: Option<Rc<str>>,
    /// Minor version of the protocol that the client has requested.
    pub(crate) protocol_minor: u32,
    /// Process ID and secret key for the client's cancel requests.
    pub(crate) cancel_key: (i32, SmallVec<[u8; 16]>),
    /// Whether the session counts towards the limits of its user and database.
    pub(crate) admission: Admission,
    /// Only reserved connections were left: the client gets "too many clients".
    pub(crate) is_over_limit: bool,
}

impl Session {
    /// Lets the client be rejected with "too many clients", since only reserved connections were left.
    pub fn set_over_limit(&mut self, is_over_limit: bool) {
        self.identity.is_over_limit = is_over_limit;
    }

    /// Records that the client's host name is being looked up; then the connection is logged.
    pub fn expect_host_name(&mut self) {
        self.identity.awaits_host_name = true;
    }

    /// True if the session waits for the host name of this address.
    pub fn is_expecting_host_name(&self, ip: IpAddr) -> bool {
        self.identity.awaits_host_name && self.identity.peer.ip() == Some(ip)
    }
}

impl ClientIdentity {
    /// Creates the identity of a client that has sent nothing yet.
    pub(crate) fn new(peer: Peer, now: Instant) -> ClientIdentity {
        ClientIdentity {
            key: Rc::new(Key { user: String::new(), database: String::new(), options: Vec::new() }),
            number: 0,
            peer,
            host_name: None,
            awaits_host_name: false,
            started: now,
            application_name: None,
            protocol_minor: 0,
            cancel_key: (0, SmallVec::new()),
            admission: Admission::Out,
            is_over_limit: false,
        }
    }

    /// Generates the key for cancel requests, and appends BackendKeyData. Protocol 3.2 allows a longer key.
    pub(super) fn put_new_cancel_key(&mut self, out: &mut Vec<u8>, pid: i32) {
        let mut key = smallvec![0; if self.protocol_minor >= 2 { 32 } else { 4 }];
        random::fill(&mut key);
        backend::put_key_data(out, pid, &key);
        self.cancel_key = (pid, key);
    }

    /// Returns the host name or address of the client.
    pub(crate) fn host(&self) -> Cow<'_, str> {
        self.host_name.as_deref().map_or_else(|| self.peer.host().into(), Cow::Borrowed)
    }
}
