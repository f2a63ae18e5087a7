//! Event streams: read from the ring in shared memory, at the pace of each client.

use std::rc::Rc;
use std::time::Duration;

use hyper::Response;
use hyper::body::Bytes;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::spawn_local;
use tokio::time::Instant;

use super::RestServer;
use super::connection::Origin;
use super::connection_limit::MAX_STREAMS;
use super::reply::{self, JSON, ResponseBody};
use crate::rest::{ApiError, EventQuery, stream_text};
use crate::service::json;
use base::sys::clock;
use state::shm::Ring;

/// Maximum silence of a stream. Then a comment is sent, so that both sides notice a lost connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Reconnection time for clients, in milliseconds.
const RETRY_FIELD: &str = "retry: 1000\n\n";

impl RestServer {
    pub(super) fn events(
        self: &Rc<Self>,
        origin: &Origin,
        feed: EventQuery,
        is_head: bool,
        may_read: impl Fn(&RestServer) -> bool + 'static,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let segment = self.context.borrow().segment;
        if !feed.follows {
            let list = feed.list(&segment.events);
            return Ok(reply::uncached(200, JSON, json::text(&list)));
        }
        if is_head {
            return Ok(reply::uncached(200, "text/event-stream", Bytes::new()));
        }
        self.admit_stream(origin)?;
        let since = feed.start(&segment.events).unwrap_or_else(|| segment.events.last(feed.ring));
        // Capacity 1: the next part is built only after the client has taken the previous one.
        let (sender, receiver) = mpsc::channel(1);
        let server = Rc::clone(self);
        spawn_local(async move {
            server.stream_events(&sender, feed.ring, since, may_read).await;
        });
        Ok(reply::events(receiver))
    }

    /// Counts the response as a stream until its end, unless there are too many.
    pub(super) fn admit_stream(&self, origin: &Origin) -> Result<(), ApiError> {
        if self.connections.admit_stream(&origin.connection) {
            return Ok(());
        }
        let text = format!("there are already {MAX_STREAMS} event streams; follow=0 returns a list");
        Err(ApiError { retry_after: Some(10), ..ApiError::new(503, text) })
    }

    /// Sends events until the client disconnects or loses its rights, or the process shuts down.
    async fn stream_events(
        &self,
        client: &Sender<Bytes>,
        ring: Ring,
        mut seen: u64,
        may_read: impl Fn(&RestServer) -> bool,
    ) {
        let segment = self.context.borrow().segment;
        let mut wake_ups = self.wake_streams.subscribe();
        let mut last_sent = Instant::now();
        let mut text = RETRY_FIELD.to_owned();
        loop {
            // Read before the ring, so that the client gets the event of the shutdown.
            let is_stopping = *self.stopping.borrow();
            let events = segment.events.since(ring, seen);
            seen = events.last;
            if events.missed > 0 || !events.rows.is_empty() {
                text.push_str(&stream_text(&events, clock::since_epoch().as_secs_f64()));
            } else if text.is_empty() && last_sent.elapsed() >= KEEPALIVE_INTERVAL {
                text.push_str(": no events\n\n");
            }
            if !text.is_empty() {
                last_sent = Instant::now();
                if !may_read(self) || client.send(std::mem::take(&mut text).into()).await.is_err() {
                    return;
                }
            }
            if is_stopping {
                return;
            }
            tokio::select! {
                () = client.closed() => return,
                _ = wake_ups.changed() => {}
            }
        }
    }
}
