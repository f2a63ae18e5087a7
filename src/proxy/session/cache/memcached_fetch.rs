//! Fetches a cached result from memcached; the statement waits for it, for a short time at most.

use crate::session::client::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::session::message_state::Fetch;
use crate::session::worker_state::WorkerTask;
use routing::cache::{EntryName, Key, QueryCache};

/// Returns the cached result, if it is still valid.
pub(super) fn find_result(ctx: &mut Ctx<'_>, cache: &QueryCache, key: &Key) -> Result<Option<Vec<u8>>, Halt> {
    let now = ctx.shared.micros();
    let notified = ctx.client.notified_commit();
    let Some(name) = cache.name(key) else { return Ok(cache.find(key, now, notified)) };
    let earlier = ctx.client.message_mut().rare.fetch.take();
    match earlier.filter(|fetch| fetch.name == name) {
        // Checked only now, to include commits since the request was sent.
        Some(Fetch { response: Some(value), .. }) => {
            let result = value.as_ref().and_then(|sealed| cache.read_signed(key, sealed, now, notified));
            // The message may still wait for a connection, and would lose it during a second request.
            ctx.client.message_mut().rare.fetch = Some(Fetch { name, response: Some(value) });
            return Ok(result);
        }
        Some(_) => {}
        None => {
            let client = ctx.client.slot();
            let session = ctx.client.number();
            let name = name.clone();
            ctx.shared.tasks.push(WorkerTask::Fetch { client, session, name });
        }
    }
    ctx.client.message_mut().rare.fetch = Some(Fetch { name, response: None });
    Err(WaitFor::Memcached.into())
}

/// Handles the response of memcached.
pub(crate) fn on_fetched(ctx: &mut Ctx<'_>, name: &EntryName, value: Option<Vec<u8>>) {
    // The message may have been cancelled meanwhile.
    if let Some(rare) = ctx.client.message_mut().rare.used_mut()
        && let Some(fetch) = &mut rare.fetch
        && fetch.name == *name
    {
        fetch.response = Some(value);
        ctx.client.wake();
    }
}
