//! Turns the rewinds of `pgbalancer rejoin` into events.

use hyper::Response;

use super::RestServer;
use super::reply::{self, JSON, ResponseBody};
use super::serve::admin_context;
use crate::rest::action::{ActionResult, RewindBody};
use crate::rest::{ApiError, MatchedEndpoint, parse_body};
use crate::service::json;
use admin::AccessLevel;
use admin::ipc::message::Request;
use admin::watch_report::limit_text;
use state::shm::{EventKind, EventNote, Ring};

/// Most rewinds in a row. A real one comes with other events of its node, and a viewer must not push these out of the list.
const MAX_SERIES: usize = 8;

impl RestServer {
    pub(super) fn note_rewind(
        &self,
        found: &MatchedEndpoint,
        body: &[u8],
    ) -> Result<Response<ResponseBody>, ApiError> {
        let context = self.context.borrow();
        let node = admin::find_node(&admin_context(&context, AccessLevel::Viewer), found.path_number()?)?.id;
        let reason = limit_text(&parse_body::<RewindBody>(body)?.description);
        let events = &context.segment.events;
        let latest =
            events.since(Ring::Events, events.last(Ring::Events).saturating_sub(MAX_SERIES as u64)).rows;
        if latest.iter().filter(|row| row.kind == EventKind::Rewind).count() >= MAX_SERIES {
            return Err(ApiError::new(429, "too many rewinds were reported in a row"));
        }

        base::log!(Log, "node {node} reports: {reason}");
        let note = EventNote { kind: EventKind::Rewind, node: Some(node), reason, ..EventNote::default() };
        let sent = context.supervisor.send(&Request::NoteEvent(note));
        sent.map_err(|error| ApiError::new(503, format!("could not record the event: {error}")))?;
        let result = ActionResult::success("Event recorded");
        Ok(reply::uncached(200, JSON, json::text(&result)))
    }
}
