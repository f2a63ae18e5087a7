//! pgbalancer's own tickets for logins to servers. Each process keeps one for each server.
//!
//! Only a thread asks the KDC. Logins use the old ticket during a renewal, so they wait only if there is no valid one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use super::library::{Initiator, Ticket};
use crate::refreshing_cache::{Record, RefreshingCache};
use base::net::Waker;
use base::sys::clock::monotonic_micros;
use state::config::KerberosLogin;

static TICKETS: Mutex<BTreeMap<TicketRequest, Arc<TicketCache>>> = Mutex::new(BTreeMap::new());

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

/// The ticket for one server. The library cannot share it with other processes.
struct TicketCache {
    request: TicketRequest,
    record: Mutex<Record<CachedTicket>>,
    claimed_until: AtomicU64,
}

/// Its times come from the wall clock, by which the library decides whether it asks the KDC.
#[derive(Clone)]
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
    pub(crate) fn try_start(&self) -> Result<Option<(SentTicket, Vec<u8>)>, String> {
        let create =
            || TicketCache { request: self.clone(), record: Mutex::default(), claimed_until: 0.into() };
        let cache = Arc::clone(lock(&TICKETS).entry(self.clone()).or_insert_with(|| Arc::new(create())));
        let Some(ticket) = find_ticket(&cache)? else { return Ok(None) };
        let (login, token) = ticket.start()?;
        Ok(Some((SentTicket { cache, ticket, login, is_accepted: false }, token)))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn find_ticket(cache: &Arc<TicketCache>) -> Result<Option<Arc<Ticket>>, String> {
    let seen = cache.load();
    let now = SystemTime::now();
    let micros = monotonic_micros();
    let is_due = seen.value.as_ref().is_none_or(|cached| cached.renew_at <= now);
    let started = if is_due { cache.refresh_in_background(&seen, micros) } else { Ok(()) };
    // Before the record is loaded again, so that the record has the result of each attempt that has ended.
    let is_refreshing = cache.is_refreshing(micros);
    let Record { value, error, .. } = cache.load();
    match value.filter(|cached| now < cached.usable_until) {
        Some(cached) => Ok(Some(cached.ticket)),
        None if is_refreshing => Ok(None),
        None => Err(started.err().or(error).unwrap_or_else(|| "the ticket has expired".to_owned())),
    }
}

impl RefreshingCache for Arc<TicketCache> {
    type Value = CachedTicket;
    /// The cache ends with the process that has the claim.
    const CLAIM_TIME: u64 = u64::MAX;

    fn fetch(&self) -> Result<CachedTicket, String> {
        let TicketRequest { keytab, service } = &self.request;
        let (ticket, lifetime) = Ticket::fetch(keytab, service).inspect_err(|error| {
            base::log!(Warning, "could not get a Kerberos ticket for {service}: {error}");
        })?;
        // The library counts whole seconds.
        let now = SystemTime::now();
        let lifetime = lifetime.saturating_sub(Duration::from_secs(1));
        let renew_at = now + lifetime / 2;
        let usable_until = now + lifetime * 9 / 10;
        Ok(CachedTicket { ticket: Arc::new(ticket), renew_at, usable_until })
    }

    fn load(&self) -> Record<CachedTicket> {
        lock(&self.record).clone()
    }

    fn store(&self, record: &Record<CachedTicket>) {
        *lock(&self.record) = record.clone();
    }

    fn claimed_until(&self) -> &AtomicU64 {
        &self.claimed_until
    }

    fn notify(&self) {
        if let Some(waker) = WAKER.get() {
            waker.wake();
        }
    }
}

/// A login that waits for the reply of the server.
pub(crate) struct SentTicket {
    cache: Arc<TicketCache>,
    ticket: Arc<Ticket>,
    login: Initiator,
    is_accepted: bool,
}

impl SentTicket {
    /// Checks the reply.
    ///
    /// # Errors
    /// The server has rejected the ticket, or has not proved its identity.
    pub(crate) fn finish(mut self, reply: &[u8]) -> Result<(), String> {
        self.ticket.finish(&mut self.login, reply).inspect(|()| self.is_accepted = true)
    }
}

impl Drop for SentTicket {
    /// Has a ticket renewed unless it was accepted: the server may have a new key.
    fn drop(&mut self) {
        if !self.is_accepted
            && let Some(cached) = &mut lock(&self.cache.record).value
        {
            cached.renew_at = SystemTime::UNIX_EPOCH;
        }
    }
}
