//! Fetches a cached result from memcached; the statement waits for it, for a short time at most.

use super::ResultCache;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::halt::{Halt, WaitFor};
use crate::proxy::session::worker::WorkerTask;
use crate::routing::cache::{EntryName, Key, QueryCache};

/// A request to memcached.
pub(crate) struct Fetch {
    name: EntryName,
    /// The response, once received; `Some(None)`: memcached has no such entry.
    response: Option<Option<Vec<u8>>>,
}

impl ResultCache {
    /// Returns the cached result, if it is still valid.
    pub(super) fn find_result(
        &mut self,
        ctx: &mut Ctx<'_>,
        cache: &QueryCache,
        key: &Key,
    ) -> Result<Option<Vec<u8>>, Halt> {
        let now = ctx.shared.micros();
        let notified = ctx.client.notified_commit();
        let Some(name) = cache.name(key) else { return Ok(cache.find(key, now, notified)) };
        match self.fetch.take().filter(|fetch| fetch.name == name) {
            // Checked only now, to include commits since the request was sent.
            Some(Fetch { response: Some(value), .. }) => {
                return Ok(value.and_then(|sealed| cache.read_signed(key, &sealed, now, notified)));
            }
            Some(_) => {}
            None => {
                let (client, session, name) = (ctx.client.slot(), ctx.client.number(), name.clone());
                ctx.shared.tasks.push(WorkerTask::Fetch { client, session, name });
            }
        }
        self.fetch = Some(Fetch { name, response: None });
        Err(WaitFor::Memcached.into())
    }

    /// Handles the response of memcached.
    pub(crate) fn on_fetched(&mut self, ctx: &mut Ctx<'_>, name: &EntryName, value: Option<Vec<u8>>) {
        let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.name == *name) else {
            return;
        };
        fetch.response = Some(value);
        ctx.client.wake();
    }

    /// Drops the answer for a message that has ended without it: it would be too old for a later one.
    pub(crate) fn drop_unawaited_fetch(&mut self, ctx: &Ctx<'_>) {
        if let Some(own) = self.used_mut().filter(|_| ctx.client.wait() != Some(WaitFor::Memcached)) {
            own.fetch = None;
        }
    }
}
