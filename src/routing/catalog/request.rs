//! Requests to the catalog process. They may carry the credentials of a client, so they do not pass the supervisor.
//!
//! There is no answer: the result is in shared memory, and a signal wakes the worker.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::confirmation::PoolAnswer;
use super::freshness::Moment;
use super::named_ddl::DdlReport;
use auth::pool_passwd::Secret;
use base::sys::socket;

/// Maximum length of an encoded request; a password may be a long token.
const MAX_REQUEST: usize = 32 << 10;

/// A message to the catalog process.
#[derive(Debug, Serialize, Deserialize)]
pub enum CatalogMessage {
    Check(CheckRequest),
    Answer(PoolAnswer),
    Ddl(DdlReport),
}

/// Asks for a check of one database.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckRequest {
    pub dbname: String,
    /// The schema cache must have all changes before this moment.
    pub moment: Moment,
    /// The worker to wake.
    pub worker: Option<usize>,
    /// The request comes from a read-only endpoint, which causes no work on the primary.
    pub is_read_only: bool,
    /// A login to the database, for the case that the users of the checks cannot enter it.
    pub user: String,
    pub secret: Option<Secret>,
}

/// One end of the socket pair on which all processes send their requests.
#[derive(Clone)]
pub struct CatalogSocket(Arc<OwnedFd>);

impl CatalogSocket {
    /// Returns the end for requests, and the end for the catalog process.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn pair() -> io::Result<[CatalogSocket; 2]> {
        Ok(<[OwnedFd; 2]>::from(socket::seqpacket_pair()?).map(|fd| CatalogSocket(Arc::new(fd))))
    }

    /// Sends a request without waiting.
    ///
    /// # Errors
    /// The request is too long, or the catalog process does not keep up.
    pub fn send(&self, request: &CatalogMessage) -> io::Result<()> {
        let packet = Zeroizing::new(postcard::to_vec(request).map_err(io::Error::other)?);
        if packet.len() > MAX_REQUEST {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        socket::send_packet(self, &packet)
    }

    /// Returns the next request, if there is one.
    pub fn receive(&self) -> Option<CatalogMessage> {
        let mut buffer = [0; MAX_REQUEST];
        let length = socket::receive_packet(self, &mut buffer).ok()?;
        let packet = buffer.get_mut(..length)?;
        let request = postcard::from_bytes(packet).ok();
        zeroize::Zeroize::zeroize(packet);
        request
    }
}

impl AsFd for CatalogSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
