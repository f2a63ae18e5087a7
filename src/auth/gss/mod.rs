//! Kerberos: checks the tickets of clients, and gets pgbalancer's own tickets for the servers.

mod own_ticket;
#[cfg(not(feature = "gss"))]
mod unsupported;

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{fmt, io, thread};

#[cfg(feature = "gss")]
use base::ffi::gss as library;
use base::sys::state_file;
pub(crate) use own_ticket::SentTicket;
pub use own_ticket::{TicketRequest, wake_for_tickets};
use state::config::{Config, WorkFile};
#[cfg(not(feature = "gss"))]
use unsupported as library;

/// Reason if the wait for the KDC is given up.
pub(crate) const SILENT_KDC: &str = "the KDC did not answer in time";

/// The Kerberos login of one client. The session shares it with the thread that checks a token.
pub struct Exchange {
    keytab: PathBuf,
    replay_cache: PathBuf,
    acceptor: Mutex<Option<library::Acceptor>>,
}

impl Exchange {
    /// Prepares a login, without I/O.
    pub fn new(config: &Config) -> Exchange {
        // The library's own place, /var/tmp, is read-only in many containers.
        let replay_cache = config.work_file(WorkFile::ReplayCache);
        Exchange { keytab: config.server_keytab(), replay_cache, acceptor: Mutex::default() }
    }
}

/// A message of the client.
pub struct ClientToken {
    pub exchange: Arc<Exchange>,
    pub bytes: Vec<u8>,
}

impl fmt::Debug for ClientToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientToken").finish_non_exhaustive()
    }
}

/// Result of a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Token for the client; may be empty.
    pub reply: Vec<u8>,
    /// `None` if the client must send another token.
    pub principal: Option<String>,
}

impl ClientToken {
    /// Checks the token. Blocks on the keytab, and on the replay cache of all workers.
    pub(super) fn check(&self) -> Result<Progress, String> {
        let Exchange { keytab, replay_cache, acceptor } = &*self.exchange;
        let mut acceptor = acceptor.lock().map_err(|error| error.to_string())?;
        let acceptor = match &mut *acceptor {
            Some(started) => started,
            unused => {
                prepare_replay_cache(replay_cache).map_err(|error| {
                    format!("could not use the replay cache {}: {error}", replay_cache.display())
                })?;
                unused.insert(library::Acceptor::new(keytab, replay_cache)?)
            }
        };
        acceptor.step(&self.bytes).map(|(reply, principal)| Progress { reply, principal })
    }
}

/// Creates the file, and checks that no other user can empty it: `work_dir` may be /tmp.
fn prepare_replay_cache(path: &Path) -> io::Result<()> {
    state_file::open(path, OpenOptions::new().append(true).create(true).mode(0o600)).map(drop)
}

/// Logs in to the KDC with a keytab, and returns by how many seconds its clock is ahead.
///
/// # Errors
/// The keytab cannot be read, or the KDC rejects its key or does not answer within `limit`.
pub fn find_clock_offset(keytab: &Path, limit: Duration) -> Result<i32, String> {
    let (sender, receiver) = mpsc::channel();
    let keytab = keytab.to_owned();
    let started = thread::Builder::new().spawn(move || sender.send(library::find_clock_offset(&keytab)));
    started.map_err(|error| format!("could not start a thread: {error}"))?;
    receiver.recv_timeout(limit).map_err(|_| SILENT_KDC)?
}
