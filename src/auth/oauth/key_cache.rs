//! Keys of a provider in shared memory. One thread of all workers fetches them when a login needs that.
//!
//! All times are microseconds of CLOCK_MONOTONIC.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::provider::{Metadata, TIMEOUT};
use crate::auth::hba::OAuth;
use crate::shm::{ResultSlot, Segment};
use crate::sys::clock::monotonic_micros;

const SECOND: u64 = 1_000_000;
/// Minimum pause between two attempts, since any client can send a token with an unknown key.
const MIN_INTERVAL: u64 = SECOND;
/// Time after which the next login fetches the keys. Other logins wait for it only after twice this time.
const REFRESH_INTERVAL: u64 = 300 * SECOND;
/// Time for which a login waits for new keys, if the old ones would do.
const REFRESH_WAIT: u64 = 2 * SECOND;
/// Time for which keys are used if all later attempts fail.
const MAX_AGE: u64 = 24 * 3600 * SECOND;
/// Time after which the process that makes an attempt counts as dead. An attempt has two requests.
const CLAIM: u64 = (2 * TIMEOUT.as_secs() + 5) * SECOND;
/// Interval for checking whether another thread has fetched the keys.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum length of a shared error in bytes.
const MAX_ERROR: usize = 400;

/// The last metadata, and the last attempt to fetch it. An upgrade passes it on, so new fields need defaults.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// If all slots are taken, another provider may have written the record.
    provider: u64,
    metadata: Metadata,
    /// Start of the attempt that has got the metadata.
    fetched_at: u64,
    /// End of the last attempt.
    attempted_at: u64,
    error: Option<String>,
}

impl Record {
    /// True if a login may use the metadata without another attempt.
    fn is_recent(&self, now: u64, is_being_fetched: bool) -> bool {
        let interval = if is_being_fetched { 2 * REFRESH_INTERVAL } else { REFRESH_INTERVAL };
        now < self.attempted_at + interval && now < self.fetched_at + MAX_AGE
    }
}

/// Access to the record of one provider.
#[derive(Clone)]
pub(super) struct KeyCache {
    options: Arc<OAuth>,
    segment: Segment,
    slot: ResultSlot,
}

impl KeyCache {
    pub(super) fn new(options: Arc<OAuth>, segment: Segment) -> KeyCache {
        KeyCache { slot: segment.fetched.result_slot(options.provider.id), options, segment }
    }

    /// Returns the metadata unless it must be fetched.
    pub(super) fn find_recent(&self, now: u64) -> Option<Metadata> {
        self.load().filter(|record| self.is_recent(record, now)).map(|record| record.metadata)
    }

    /// Blocks until `find` succeeds. `None`: it also fails with metadata that was fetched after `since`.
    pub(super) fn search<T>(
        &self,
        since: u64,
        find: impl Fn(&Metadata) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let (mut searched, mut found) = (None, None);
        loop {
            let now = monotonic_micros();
            if let Some(record) = self.load().filter(|record| searched != Some(record.attempted_at)) {
                searched = Some(record.attempted_at);
                found = (now < record.fetched_at + MAX_AGE).then(|| find(&record.metadata)).flatten();
                if (found.is_some() && self.is_recent(&record, now)) || record.fetched_at >= since {
                    return Ok(found);
                }
                if let Some(error) = record.error.filter(|_| record.attempted_at >= since) {
                    return Err(error);
                }
            }
            let is_due = searched.is_none_or(|attempted_at| now >= attempted_at + MIN_INTERVAL);
            if is_due && self.segment.fetched.claim_result(self.slot, now, now + CLAIM) {
                self.start_refresh(searched, now)?;
            }
            if found.is_some() && now >= since + REFRESH_WAIT {
                return Ok(found);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Makes the claimed attempt in a thread, unless another one has ended since that of `attempted_at`.
    fn start_refresh(&self, attempted_at: Option<u64>, now: u64) -> Result<(), String> {
        let cache = self.clone();
        let started = thread::Builder::new().name("oauth".into()).spawn(move || {
            let record = cache.load();
            if record.as_ref().is_none_or(|record| attempted_at == Some(record.attempted_at)) {
                cache.refresh(record.unwrap_or_default(), now);
            }
            cache.segment.fetched.release_result(cache.slot);
        });
        started.map(drop).map_err(|error| {
            self.segment.fetched.release_result(self.slot);
            format!("could not start a thread: {error}")
        })
    }

    fn refresh(&self, mut record: Record, now: u64) {
        match self.options.provider.fetch() {
            Ok((metadata, _)) => (record.metadata, record.fetched_at, record.error) = (metadata, now, None),
            Err(error) => {
                let mut error = error.replace(char::is_control, " ");
                error.truncate(error.floor_char_boundary(MAX_ERROR));
                crate::log!(
                    Warning,
                    "could not get the keys of OAuth provider {}: {error}",
                    self.options.provider.issuer()
                );
                record.error = Some(error);
            }
        }
        (record.provider, record.attempted_at) = (self.options.provider.id, monotonic_micros());
        self.segment.fetched.store_result(self.slot, &serde_json::to_vec(&record).unwrap_or_default());
    }

    fn is_recent(&self, record: &Record, now: u64) -> bool {
        record.is_recent(now, self.segment.fetched.is_result_claimed(self.slot, now))
    }

    fn load(&self) -> Option<Record> {
        let record: Record = serde_json::from_slice(&self.segment.fetched.find_result(self.slot)).ok()?;
        (record.provider == self.options.provider.id).then_some(record)
    }
}

/// Returns the keys of all providers as JSON, for the new program of an upgrade.
pub fn export_keys(segment: Segment) -> Vec<u8> {
    // Other slots contain encrypted passwords.
    let read = |slot| serde_json::from_slice(&segment.fetched.find_result(slot)).ok();
    let records: Vec<Record> = segment.fetched.used_result_slots().filter_map(read).collect();
    serde_json::to_vec(&records).unwrap_or_default()
}

/// Stores the result of [`export_keys`], before any worker runs.
///
/// The keys keep their age, and serve only rules with the same `issuer` and the same content of `ca_file`.
///
/// # Errors
/// The old program has another format.
pub fn import_keys(segment: Segment, json: &[u8]) -> serde_json::Result<()> {
    let (records, now) = (serde_json::from_slice::<Vec<Record>>(json)?, monotonic_micros());
    for record in records.iter().filter(|record| now.saturating_sub(record.fetched_at) < MAX_AGE) {
        segment
            .fetched
            .store_result(segment.fetched.result_slot(record.provider), &serde_json::to_vec(record)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::auth::hba::{self, Method};
    use crate::shm::Sizes;

    #[test]
    fn old_keys_serve_while_the_provider_hangs() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let rule =
            format!("local all all oauth issuer=https://{} scope=a audience=b", silent.local_addr().unwrap());
        let hba = hba::parse(&rule, "hba", &mut |_| Ok(String::new())).unwrap();
        let Method::OAuth(options) = &hba.rules()[0].method else { panic!("another method") };
        let cache = KeyCache::new(Arc::clone(options), Segment::create(Sizes::default()).unwrap());
        let now = monotonic_micros();
        let record = Record { provider: options.provider.id, fetched_at: now - 1, ..Record::default() };
        cache.segment.fetched.store_result(cache.slot, &serde_json::to_vec(&record).unwrap());
        assert_eq!(cache.search(now, |_| Some(())), Ok(Some(())));
        assert_eq!(cache.load().unwrap().error, None, "has waited for the end of the attempt");
    }

    #[test]
    fn old_keys_are_used_only_after_a_recent_attempt() {
        for (attempted_at, now, is_being_fetched, is_recent) in [
            (0, REFRESH_INTERVAL - 1, false, true),
            (0, REFRESH_INTERVAL, false, false),
            (0, REFRESH_INTERVAL, true, true),
            (0, 2 * REFRESH_INTERVAL, true, false),
            (MAX_AGE - 1, MAX_AGE - 1, false, true),
            (MAX_AGE - 1, MAX_AGE, true, false),
        ] {
            let record = Record { attempted_at, ..Record::default() };
            assert_eq!(record.is_recent(now, is_being_fetched), is_recent, "{attempted_at} {now}");
        }
    }
}
