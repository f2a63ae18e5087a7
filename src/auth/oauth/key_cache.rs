//! Keys of a provider in shared memory. One thread of all workers fetches them when a login needs that.
//!
//! All times are microseconds of CLOCK_MONOTONIC.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread;

use serde::{Deserialize, Serialize};

use super::provider::{Metadata, TIMEOUT};
use crate::hba::OAuth;
use crate::refreshing_cache::{POLL_INTERVAL, Record, RefreshingCache, SECOND, printable};
use base::sys::clock::monotonic_micros;
use state::shm::{ResultSlot, Segment, SharedResults};

/// Time after which the next login fetches the keys. Other logins wait for it only after twice this time.
const REFRESH_INTERVAL: u64 = 300 * SECOND;
/// Time for which a login waits for new keys, if the old ones would do.
const REFRESH_WAIT: u64 = 2 * SECOND;
/// Time for which keys are used if all later attempts fail.
const MAX_AGE: u64 = 24 * 3600 * SECOND;

/// The form in which a record is stored, and passed on by an upgrade.
#[derive(Serialize, Deserialize)]
struct Stored<R = Record<Metadata>> {
    provider: u64,
    #[serde(flatten)]
    record: R,
}

impl Record<Metadata> {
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
    results: SharedResults,
    slot: ResultSlot,
}

impl KeyCache {
    pub(super) fn new(options: Arc<OAuth>, segment: Segment) -> KeyCache {
        KeyCache { slot: segment.fetched.result_slot(options.provider.id), options, results: segment.fetched }
    }

    /// Returns the metadata unless it must be fetched.
    pub(super) fn find_recent(&self, now: u64) -> Option<Metadata> {
        let record = self.load();
        if record.is_recent(now, self.is_refreshing(now)) { record.value } else { None }
    }

    /// Blocks until `find` succeeds. `None`: it also fails with metadata that was fetched after `since`.
    pub(super) fn search<T>(
        &self,
        since: u64,
        find: impl Fn(&Metadata) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let mut searched = None;
        let mut found = None;
        loop {
            let now = monotonic_micros();
            let record = self.load();
            if searched.replace(record.attempted_at) != Some(record.attempted_at) {
                found = match &record.value {
                    Some(keys) if now < record.fetched_at + MAX_AGE => find(keys),
                    _ => None,
                };
                if (found.is_some() && record.is_recent(now, self.is_refreshing(now)))
                    || record.fetched_at >= since
                {
                    return Ok(found);
                }
                if let Some(error) = &record.error
                    && record.attempted_at >= since
                {
                    return Err(error.clone());
                }
            }
            self.refresh_in_background(&record, now)?;
            if found.is_some() && now >= since + REFRESH_WAIT {
                return Ok(found);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl RefreshingCache for KeyCache {
    type Value = Metadata;
    /// An attempt has two requests.
    const CLAIM_TIME: u64 = (2 * TIMEOUT.as_secs() + 5) * SECOND;

    fn fetch(&self) -> Result<Metadata, String> {
        let issuer = self.options.provider.issuer();
        self.options.provider.fetch().map(|(metadata, _)| metadata).inspect_err(|error| {
            base::log!(Warning, "could not get the keys of OAuth provider {issuer}: {}", printable(error));
        })
    }

    fn load(&self) -> Record<Metadata> {
        serde_json::from_slice(&self.results.find_result(self.slot)).unwrap_or_default()
    }

    fn store(&self, record: &Record<Metadata>) {
        let stored = Stored { provider: self.options.provider.id, record };
        self.results.store_result(self.slot, &serde_json::to_vec(&stored).unwrap_or_default());
    }

    fn claimed_until(&self) -> &AtomicU64 {
        self.results.claimed_until(self.slot)
    }
}

/// Returns the keys of all providers as JSON, for the new program of an upgrade.
pub fn export_keys(segment: Segment) -> Vec<u8> {
    // Other slots contain encrypted passwords.
    let read = |slot| serde_json::from_slice(&segment.fetched.find_result(slot)).ok();
    let records: Vec<Stored> = segment.fetched.used_result_slots().filter_map(read).collect();
    serde_json::to_vec(&records).unwrap_or_default()
}

/// Stores the result of [`export_keys`], before any worker runs.
///
/// The keys keep their age, and serve only rules with the same `issuer` and the same content of `ca_file`.
///
/// # Errors
/// The old program has another format.
pub fn import_keys(segment: Segment, json: &[u8]) -> serde_json::Result<()> {
    let records = serde_json::from_slice::<Vec<Stored>>(json)?;
    let now = monotonic_micros();
    for record in records.iter().filter(|it| now.saturating_sub(it.record.fetched_at) < MAX_AGE) {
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
    use crate::hba::{self, Method};
    use state::shm::Sizes;

    #[test]
    fn old_keys_serve_while_the_provider_hangs() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let rule =
            format!("local all all oauth issuer=https://{} scope=a audience=b", silent.local_addr().unwrap());
        let hba = hba::parse(&rule, "hba", &mut |_| Ok(String::new())).unwrap();
        let Method::OAuth(options) = &hba.rules()[0].method else { panic!("another method") };
        let segment = Segment::create(Sizes::default()).unwrap();
        let cache = KeyCache::new(Arc::clone(options), segment);
        let now = monotonic_micros();
        let old = serde_json::json!([{
            "provider": options.provider.id, "value": { "keys": [] }, "fetched_at": now - 1, "attempted_at": 0,
        }]);
        import_keys(segment, old.to_string().as_bytes()).unwrap();
        assert_eq!(cache.search(now, |_| Some(())), Ok(Some(())));
        assert_eq!(cache.load().error, None, "has waited for the end of the attempt");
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
            let record = Record::<Metadata> { attempted_at, ..Record::default() };
            assert_eq!(record.is_recent(now, is_being_fetched), is_recent, "{attempted_at} {now}");
        }
    }
}
