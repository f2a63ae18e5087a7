//! Events as a JSON list and as a stream of server-sent events.

use std::fmt::Write;

use schemars::JsonSchema;
use serde::Serialize;

use super::error::ApiError;
use super::request::{MatchedEndpoint, RequestHead, parse_number};
use crate::service::json;
use admin::IncidentReport;
use base::report::report;
use state::shm::{EventKind, EventRings, EventRow, RecordedEvents, Ring, StatusReason};

/// Kinds of events that belong to a failover while it runs, besides those that are named after it.
const STEPS: [&str; 6] = ["node_status", "primary", "role", "promotion", "replication", "failback"];

/// Time before a failover in which the loss of the primary is its cause. The supervisor records both in one step.
const CAUSE_SECONDS: f64 = 2.0;

/// Time after a failover in which returning nodes are its effect.
const EFFECT_SECONDS: f64 = 30.0;

report! {
    /// Event.
    pub struct Event {
        /// Event number, which continues after a restart. Readings are numbered separately.
        id: u64 => bctl(1, "ID"),
        /// Time (unix seconds with three decimals).
        at: f64 => bctl(2, "Time").time(),
        /// Event type: node_status, primary, role, failover_start, failover_refused, failover, failover_end,
        /// failback, promotion, replication, recovery, rewind, reload, pause, resume, command, process_crash, start or stop. Incidents:
        /// process_silent, second_primary, not_listening, blocked_pool, refused_logins, lag, recovery_conflict, node_slow, slow_statement, setting_logins, state_unsaved, only_instance_off, other_instance or migration. Readings:
        /// health_check, statistics, process_start or ai. A stream may also contain missed, which reports lost
        /// events.
        kind: &'static str => bctl(3, "Kind").major(),
        /// The node concerned.
        node: Option<usize> => bctl(4, "Node"),
        /// Previous value.
        old: String => bctl(5, "Old").minor(),
        /// New value. For an incident: ongoing, ended or interrupted. For a command: done or failed.
        new: String => bctl(6, "New"),
        /// Reason.
        reason: String => bctl(7, "Reason").major(),
        /// Number of the `failover_start` of which this event is a step. Only lists have it, because a cause precedes the start.
        #[serde(skip_serializing_if = "Option::is_none")]
        failover: Option<u64>,
        /// Only for incidents. A stream has an event for the start and one for the end; a list has only the later one.
        #[serde(skip_serializing_if = "Option::is_none")]
        incident: Option<IncidentReport>,
    }
}

/// Recorded events.
#[derive(Serialize, JsonSchema)]
pub(crate) struct EventList {
    /// Events, oldest first.
    pub events: Vec<Event>,
    /// Number of events after `since` that are no longer recorded.
    pub missed: u64,
}

impl From<&EventRow> for Event {
    fn from(row: &EventRow) -> Event {
        Event {
            id: row.number,
            at: row.at_millis as f64 / 1000.0,
            kind: row.kind.name(),
            node: row.node(),
            old: row.old.to_string(),
            new: row.new.to_string(),
            reason: row.reason.to_string(),
            failover: None,
            incident: IncidentReport::of(row),
        }
    }
}

/// Events requested by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventQuery {
    /// Return events after this number; `None`: new events only.
    pub since: Option<u64>,
    /// Without `since`: return events from this time on (Unix milliseconds).
    pub since_millis: Option<u64>,
    /// True if the stream continues with new events.
    pub follows: bool,
    pub ring: Ring,
}

impl From<&RecordedEvents> for EventList {
    fn from(recorded: &RecordedEvents) -> EventList {
        let mut events: Vec<Event> = recorded.rows.iter().map(Into::into).collect();
        for (at, start) in recorded.rows.iter().enumerate() {
            if start.kind == EventKind::FailoverStart {
                mark_steps(start, events.split_at_mut(at));
            }
        }
        EventList { events, missed: recorded.missed }
    }
}

/// Marks the causes, steps and effects of a failover. `rest` begins with its start.
fn mark_steps(start: &EventRow, (earlier, rest): (&mut [Event], &mut [Event])) {
    let start = Event::from(start);
    let is_by_operator =
        matches!(start.reason.as_str().into(), StatusReason::Switchover(_) | StatusReason::Detached);
    let is_cause = |event: &&mut Event| match event.kind {
        "promotion" => event.old == start.old && is_by_operator,
        "node_status" => event.node == start.node && start.at - event.at <= CAUSE_SECONDS,
        _ => false,
    };
    let may_be_step =
        |event: &&mut Event| event.incident.is_none() && event.kind != EventKind::Command.name();
    for event in earlier.iter_mut().rev().filter(may_be_step).take_while(is_cause) {
        event.failover = Some(start.id);
    }
    // A failover does not continue after a restart.
    let mut rest = rest.iter_mut().filter(may_be_step).take_while(|event| event.kind != "start");
    let end = loop {
        let Some(event) = rest.next() else { return };
        if event.kind.starts_with("failover") || STEPS.contains(&event.kind) {
            event.failover = Some(start.id);
        }
        if event.kind == "failover_end" {
            break event;
        }
    };
    let is_effect = |event: &&mut Event| match event.kind {
        _ if event.at - end.at > EFFECT_SECONDS => false,
        "promotion" => event.new == end.new,
        "node_status" => matches!(&*event.new, "waiting" | "up"),
        kind => matches!(kind, "replication" | "failback" | "role"),
    };
    for event in rest.take_while(is_effect) {
        event.failover = Some(start.id);
    }
}

impl EventQuery {
    /// Reads the query parameters and the `Last-Event-ID` header.
    ///
    /// # Errors
    /// A parameter is not valid.
    pub fn parse(matched: &MatchedEndpoint, head: &RequestHead<'_>) -> Result<EventQuery, ApiError> {
        let follows = match matched.query_number("follow")? {
            None | Some(1) => true,
            Some(0) => false,
            Some(_) => return Err(ApiError::bad_request("follow is 0 or 1")),
        };
        let ring = match matched.query_number("readings")? {
            None | Some(0) => Ring::Events,
            Some(1) => Ring::Measurements,
            Some(_) => return Err(ApiError::bad_request("readings is 0 or 1")),
        };
        // A reconnecting client sends the last event it has seen, which is newer than `since` in its URL.
        let last = head.last_event.map(|text| parse_number("Last-Event-ID", text.trim())).transpose()?;
        let since_millis = matched.query_number("since_time")?.map(|seconds| seconds.saturating_mul(1000));
        Ok(EventQuery { since: last.or(matched.query_number("since")?), since_millis, follows, ring })
    }

    /// Returns the number of the last event that the client does not want, if it has named a beginning.
    pub(crate) fn start(&self, events: &EventRings) -> Option<u64> {
        self.since.or_else(|| Some(events.last_before(self.ring, self.since_millis?)))
    }

    /// Returns the recorded events that the client wants.
    pub(crate) fn list(&self, events: &EventRings) -> EventList {
        let start = self.start(events).unwrap_or(0);
        let mut recorded = events.list_since(self.ring, start);
        // An incident that began earlier and still lasts belongs to the time in question.
        if self.since.is_none() && self.ring == Ring::Events {
            recorded.rows.extend(events.open_incidents().into_iter().filter(|row| row.number <= start));
            recorded.rows.sort_by_key(|row| row.number);
        }
        EventList::from(&recorded)
    }
}

/// Formats events for the stream, preceded by the number of missed events, if any. `at` is in unix seconds.
pub(crate) fn stream_text(recorded: &RecordedEvents, at: f64) -> String {
    let missed = recorded.missed;
    let first = recorded.rows.first().map_or(recorded.last + 1, |row| row.number);
    let missed = (missed > 0).then(|| Event {
        id: first.saturating_sub(1),
        at,
        kind: "missed",
        node: None,
        old: String::new(),
        new: missed.to_string(),
        reason: "events were lost before they could be sent".to_owned(),
        failover: None,
        incident: None,
    });
    let mut text = String::new();
    for event in missed.into_iter().chain(recorded.rows.iter().map(Event::from)) {
        // Encoded JSON contains no line breaks.
        let data = json::text(&event);
        let _ = writeln!(text, "event: {}\nid: {}\ndata: {data}\n", event.kind, event.id);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::{IncidentNote, Segment, Sizes};

    #[test]
    fn events_are_formatted_for_the_stream() {
        let row = EventRow {
            number: 7,
            at_millis: 1_800_000_000_250,
            kind: EventKind::NodeStatus,
            node_plus_1: 2,
            old: "up".into(),
            new: "down".into(),
            reason: "a\nb".into(),
            ..EventRow::default()
        };
        let recorded = RecordedEvents { rows: vec![row], missed: 0, last: 7 };
        assert_eq!(
            stream_text(&recorded, 0.0),
            "event: node_status\nid: 7\ndata: {\"id\":7,\"at\":1800000000.25,\"kind\":\"node_status\",\"node\":1,\
             \"old\":\"up\",\"new\":\"down\",\"reason\":\"a\\nb\"}\n\n"
        );
    }

    #[test]
    fn slow_client_gets_the_number_of_missed_events() {
        let row = EventRow { number: 7, kind: EventKind::Reload, ..EventRow::default() };
        let text = stream_text(&RecordedEvents { rows: vec![row], missed: 4, last: 7 }, 5.5);
        let expected = "event: missed\nid: 6\ndata: {\"id\":6,\"at\":5.5,\"kind\":\"missed\",\"node\":null,\"old\":\"\",\
                        \"new\":\"4\",";
        assert!(text.starts_with(expected), "{text}");
        assert!(text.contains("\n\nevent: reload\nid: 7\n"), "{text}");
        let text = stream_text(&RecordedEvents { rows: Vec::new(), missed: 4, last: 7 }, 5.5);
        assert!(text.starts_with("event: missed\nid: 7\n"), "{text}");
    }

    #[test]
    fn list_since_a_time_has_the_incidents_that_still_last() {
        let events = Segment::create(Sizes::default()).unwrap().events;
        events.note_incident(&IncidentNote { kind: EventKind::Lag, ..IncidentNote::default() }, 1000);
        for (number, at_millis) in [(2, 1999), (3, 2000)] {
            events.store(&EventRow { number, at_millis, ..EventRow::default() });
        }
        let listed = |since| {
            let query = EventQuery { since, since_millis: Some(2000), follows: false, ring: Ring::Events };
            Vec::from_iter(query.list(&events).events.iter().map(|event| event.id))
        };
        assert_eq!(listed(None), [1, 3]);
        assert_eq!(listed(Some(1)), [2, 3]);
    }

    #[test]
    fn feed_is_read_from_query_and_headers() {
        for (target, last_event, expected) in [
            ("/api/v1/events", None, Ok((None, true, Ring::Events))),
            ("/api/v1/events?since=3&follow=0", None, Ok((Some(3), false, Ring::Events))),
            ("/api/v1/events?since=3", Some("9"), Ok((Some(9), true, Ring::Events))),
            ("/api/v1/events?readings=1&follow=0", None, Ok((None, false, Ring::Measurements))),
            ("/api/v1/events?readings=0", None, Ok((None, true, Ring::Events))),
            ("/api/v1/events?readings=x", None, Err(400)),
            ("/api/v1/events?readings=2", None, Err(400)),
            ("/api/v1/events?follow=2", None, Err(400)),
            ("/api/v1/events", Some("x"), Err(400)),
        ] {
            let head = RequestHead { method: "GET", target, last_event, ..RequestHead::default() };
            let feed = EventQuery::parse(&MatchedEndpoint::find(&head).ok().unwrap(), &head);
            let feed =
                feed.map(|feed| (feed.since, feed.follows, feed.ring)).map_err(|refusal| refusal.status);
            assert_eq!(feed, expected, "{target}");
        }
    }
}
