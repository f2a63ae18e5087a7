//! Fetches a cached result from memcached; the statement waits for it, for a short time at most.

use crate::cache::{EntryName, Key, QueryCache};
use crate::session::Session;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::{Halt, WaitFor};

/// A request to memcached.
pub(crate) struct Fetch {
    name: EntryName,
    /// The response, once received; `Some(None)`: memcached has no such entry.
    response: Option<Option<Vec<u8>>>,
}

impl Session {
    /// Returns the cached result, if it is still valid.
    pub(crate) fn find_result(
        &mut self,
        ctx: &mut Ctx<'_>,
        cache: &QueryCache,
        key: &Key,
    ) -> Result<Option<Vec<u8>>, Halt> {
        let now = ctx.shared.micros();
        let Some(name) = cache.name(key) else { return Ok(cache.find(key, now)) };
        match self.result_cache.fetch.take().filter(|fetch| fetch.name == name) {
            // Checked only now, to include commits since the request was sent.
            Some(Fetch { response: Some(value), .. }) => {
                return Ok(value.and_then(|sealed| cache.read_signed(key, &sealed, now)));
            }
            Some(_) => {}
            None => {
                let (client, session, name) = (self.slot, self.identity.number, name.clone());
                ctx.shared.tasks.push(WorkerTask::Fetch { client, session, name });
            }
        }
        self.result_cache.fetch = Some(Fetch { name, response: None });
        Err(WaitFor::Memcached.into())
    }

    /// Handles the response of memcached.
    pub fn on_fetched(&mut self, name: &EntryName, value: Option<Vec<u8>>) {
        let Some(fetch) = self.result_cache.fetch.as_mut().filter(|fetch| fetch.name == *name) else {
            return;
        };
        fetch.response = Some(value);
        self.wake();
    }
}
