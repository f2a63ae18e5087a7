//! The cache for values that expire and are slow to get: passwords from a command, OAuth keys and Kerberos tickets.
//!
//! Many logins need the same value, but only the holder of a claim fetches it. The others use the old value meanwhile, or
//! wait for the end of the attempt. A failed attempt keeps the old value, and its error is shared, too.
//!
//! Each kind of value decides where its [`Record`] is stored, and at which age it is renewed or unusable. All times are
//! microseconds of CLOCK_MONOTONIC.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use base::sys::clock::monotonic_micros;

pub(super) const SECOND: u64 = 1_000_000;

/// Interval at which a blocked thread checks whether an attempt has ended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Minimum pause before an attempt in the background, since any client can cause one.
const MIN_INTERVAL: u64 = SECOND;

/// Maximum length of a stored error in bytes.
const MAX_ERROR: usize = 400;

/// The last value, and the last attempt to fetch one. An upgrade passes some records on, so new fields need defaults.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record<T> {
    pub(super) value: Option<T>,
    /// Start of the attempt that has received the value.
    pub(super) fetched_at: u64,
    /// End of the last attempt; 0: none yet.
    pub(super) attempted_at: u64,
    /// Why the last attempt has failed.
    pub(super) error: Option<String>,
}

impl<T> Default for Record<T> {
    fn default() -> Self {
        Record { value: None, fetched_at: 0, attempted_at: 0, error: None }
    }
}

impl<T> Record<T> {
    /// Adds the result of an attempt.
    pub(super) fn add(&mut self, result: Result<T, String>, began_at: u64, ended_at: u64) {
        match result {
            Ok(value) => *self = Record { value: Some(value), fetched_at: began_at, ..Record::default() },
            Err(error) => self.error = Some(printable(&error)),
        }
        self.attempted_at = ended_at;
    }
}

/// Returns the start of an error, on one line.
pub(super) fn printable(error: &str) -> String {
    error[..error.floor_char_boundary(MAX_ERROR)].replace(char::is_control, " ")
}

/// The cache for one value. Its clones share record and claim.
pub(super) trait RefreshingCache: Clone + Send + 'static {
    type Value;
    /// Time after which the holder of the claim counts as dead.
    const CLAIM_TIME: u64;

    /// Gets a new value, and logs a failure. Blocks.
    fn fetch(&self) -> Result<Self::Value, String>;
    fn load(&self) -> Record<Self::Value>;
    fn store(&self, record: &Record<Self::Value>);
    /// Returns the word with the end of the claim.
    fn claimed_until(&self) -> &AtomicU64;
    /// Called after an attempt in the background.
    fn notify(&self) {}

    /// True during an attempt. Its result is stored before this becomes false.
    fn is_refreshing(&self, now: u64) -> bool {
        now < self.claimed_until().load(Ordering::Acquire)
    }

    /// Makes an attempt, unless one has ended since `seen` was loaded. Returns the record; `None` during another attempt.
    fn refresh(&self, seen: &Record<Self::Value>, now: u64) -> Option<Record<Self::Value>> {
        Some(Claim::take(self, now)?.attempt(seen.attempted_at, now))
    }

    /// Starts an attempt in a thread, unless one runs or has just ended. Never blocks.
    fn refresh_in_background(&self, seen: &Record<Self::Value>, now: u64) -> Result<(), String> {
        let cache = self.clone();
        let seen_at = seen.attempted_at;
        if (seen_at == 0 || now >= seen_at + MIN_INTERVAL)
            && let Some(claim) = Claim::take(self, now)
        {
            let started = thread::Builder::new().name("refresh".into()).spawn(move || {
                claim.attempt(seen_at, now);
                cache.notify();
            });
            started.map_err(|error| format!("could not start a thread: {error}"))?;
        }
        Ok(())
    }
}

/// The right to fetch a value. It ends when it is dropped.
struct Claim<C: RefreshingCache>(C);

impl<C: RefreshingCache> Claim<C> {
    fn take(cache: &C, now: u64) -> Option<Claim<C>> {
        let claim = |until: u64| (until <= now).then_some(now.saturating_add(C::CLAIM_TIME));
        cache.claimed_until().try_update(Ordering::AcqRel, Ordering::Acquire, claim).ok()?;
        Some(Claim(cache.clone()))
    }

    fn attempt(self, seen_at: u64, now: u64) -> Record<C::Value> {
        let mut record = self.0.load();
        if record.attempted_at == seen_at {
            record.add(self.0.fetch(), now, monotonic_micros());
            self.0.store(&record);
        }
        record
    }
}

impl<C: RefreshingCache> Drop for Claim<C> {
    fn drop(&mut self) {
        self.0.claimed_until().store(0, Ordering::Release);
    }
}
