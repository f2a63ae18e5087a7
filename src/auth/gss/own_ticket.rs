//! pgbalancer's own tickets for logins to servers. Each process keeps one for each server.
//!
//! Only a thread asks the KDC. Logins use the old ticket during a renewal, so they wait only if there is no valid one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::library::{Initiator, Ticket};
use crate::config::KerberosLogin;
use crate::net::Waker;

/// Minimum time between two requests for the same ticket.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

static TICKETS: Mutex<BTreeMap<TicketRequest, Entry>> = Mutex::new(BTreeMap::new());

static WAKER: OnceLock<Waker> = OnceLock::new();

/// Triggers `waker` whenever a request of this process to the KDC has ended.
pub fn wake_for_tickets(waker: Waker) {
    let _ = WAKER.set(waker);
}

/// Names the ticket for a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TicketRequest {
    keytab: PathBuf,
    /// `SERVICE@HOST`.
    service: String,
}

#[derive(Default)]
struct Entry {
    cached: Option<CachedTicket>,
    is_fetching: bool,
    /// End of the last request.
    answered_at: Option<Instant>,
    /// Why the last request has failed.
    error: Option<String>,
}

/// Its times are those of the wall clock, by which the library decides whether it asks the KDC.
struct CachedTicket {
    ticket: Arc<Ticket>,
    renew_at: SystemTime,
    usable_until: SystemTime,
}

impl TicketRequest {
    /// Returns the request for the server on this host.
    pub fn new(login: &KerberosLogin, host: &str) -> TicketRequest {
        TicketRequest { keytab: login.keytab.clone(), service: format!("{}@{host}", login.service) }
    }

    /// Starts a login, and returns the token for the server; `None` while the KDC is asked. Never blocks.
    ///
    /// # Errors
    /// There is no valid ticket, and the last request for one has failed.
    pub fn try_start(&self) -> Result<Option<(SentTicket, Vec<u8>)>, String> {
        let Some(ticket) = self.with_entry(|entry| self.find_ticket(entry))? else { return Ok(None) };
        let (login, token) = ticket.start()?;
        Ok(Some((SentTicket { request: self.clone(), ticket, login, is_accepted: false }, token)))
    }

    fn with_entry<T>(&self, action: impl FnOnce(&mut Entry) -> T) -> T {
        action(TICKETS.lock().unwrap_or_else(PoisonError::into_inner).entry(self.clone()).or_default())
    }

    fn find_ticket(&self, entry: &mut Entry) -> Result<Option<Arc<Ticket>>, String> {
        let now = SystemTime::now();
        let is_due = entry.cached.as_ref().is_none_or(|cached| cached.renew_at <= now);
        if is_due && !entry.is_fetching && entry.answered_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL) {
            let request = self.clone();
            match thread::Builder::new().name("kerberos".into()).spawn(move || request.fetch()) {
                Ok(_) => entry.is_fetching = true,
                Err(error) => entry.error = Some(format!("could not start a thread: {error}")),
            }
        }
        match entry.cached.as_ref().filter(|cached| now < cached.usable_until) {
            Some(cached) => Ok(Some(Arc::clone(&cached.ticket))),
            None if entry.is_fetching => Ok(None),
            None => Err(entry.error.clone().unwrap_or_else(|| "the ticket has expired".to_owned())),
        }
    }

    fn fetch(&self) {
        let result = Ticket::fetch(&self.keytab, &self.service);
        if let Err(error) = &result {
            crate::log!(Warning, "could not get a Kerberos ticket for {}: {error}", self.service);
        }
        let now = SystemTime::now();
        self.with_entry(|entry| {
            (entry.is_fetching, entry.answered_at) = (false, Some(Instant::now()));
            entry.error = result.as_ref().err().cloned();
            if let Ok((ticket, lifetime)) = result {
                // The library counts whole seconds.
                let lifetime = lifetime.saturating_sub(Duration::from_secs(1));
                let (renew_at, usable_until) = (now + lifetime / 2, now + lifetime * 9 / 10);
                entry.cached = Some(CachedTicket { ticket: Arc::new(ticket), renew_at, usable_until });
            }
        });
        if let Some(waker) = WAKER.get() {
            waker.wake();
        }
    }
}

/// A login that waits for the reply of the server.
pub struct SentTicket {
    request: TicketRequest,
    ticket: Arc<Ticket>,
    login: Initiator,
    is_accepted: bool,
}

impl SentTicket {
    /// Checks the reply.
    ///
    /// # Errors
    /// The server has rejected the ticket, or has not proved its identity.
    pub fn finish(mut self, reply: &[u8]) -> Result<(), String> {
        self.ticket.finish(&mut self.login, reply).inspect(|()| self.is_accepted = true)
    }
}

impl Drop for SentTicket {
    /// Has a ticket renewed unless it was accepted: the server may have a new key.
    fn drop(&mut self) {
        if !self.is_accepted {
            self.request.with_entry(|entry| {
                if let Some(cached) = &mut entry.cached {
                    cached.renew_at = SystemTime::UNIX_EPOCH;
                }
            });
        }
    }
}
