//! Turns changes of the primary into events. A failover begins when the last known primary is lost or replaced, and ends when
//! the next one is known.

use super::nodes::announce_node;
use super::{Announcements, text};
use base::types::NodeId;
use state::config::Config;
use state::shm::{EventKind, FailoverReason, NodeKey, NodeKeys};

/// What the events have said about the primary so far.
#[derive(Default)]
pub(super) struct PrimaryHistory {
    /// The primary according to the last event.
    announced: Option<NodeKey>,
    /// Last known primary.
    last: Option<NodeKey>,
    /// True from the loss of a primary until the next one is known.
    is_failing_over: bool,
}

impl Announcements {
    /// Records the events for a changed primary. A guessed one counts as none, until a check or a session confirms it.
    pub(in crate::supervisor) fn announce_primary(
        &mut self,
        reason: FailoverReason,
        config: &Config,
        keys: &NodeKeys,
    ) {
        let primary = match self.segment.nodes.primary() {
            Some(node) if !self.segment.nodes.is_primary_guessed() => Some(node),
            _ => None,
        };
        let before = self.primary.announced.and_then(|key| keys.id(key));
        self.primary.announced = primary.map(|node| keys.key(node));
        if before == primary {
            return;
        }
        let why = primary.map(|node| self.segment.nodes.get(node).probe.why);
        let is_planned = reason == FailoverReason::Operator
            && before.is_some_and(|node| !self.segment.nodes.get(node).status.is_used());
        let absence = if is_planned { "requested by an operator" } else { "the primary is lost" };
        let why = why.as_ref().map_or(absence, |why| why.as_str());
        let last = self.primary.last.and_then(|key| keys.id(key));
        self.note_failover_start(last, primary);
        self.segment.events.note(EventKind::Primary, primary, &text(before), &text(primary), why);
        let Some(now) = primary else { return };
        self.primary.last = Some(keys.key(now));
        if let Some(last) = last.filter(|last| *last != now) {
            announce_node(config, now, "is the new primary");
            let old = last.to_string();
            let new = now.to_string();
            self.segment.events.count_failover(reason);
            self.segment.events.note(EventKind::Failover, Some(now), &old, &new, why);
            self.segment.events.note(EventKind::Role, Some(last), "primary", "standby", why);
        }
        if last != Some(now) {
            // The former role of the first known primary is unknown.
            let was = if last.is_some() { "standby" } else { "" };
            self.segment.events.note(EventKind::Role, Some(now), was, "primary", why);
        }
        if std::mem::take(&mut self.primary.is_failing_over) {
            let old = text(last);
            let new = now.to_string();
            self.segment.events.note(EventKind::FailoverEnd, Some(now), &old, &new, why);
        }
    }

    /// Records the start of a failover if the last known primary is lost or replaced.
    fn note_failover_start(&mut self, last: Option<NodeId>, primary: Option<NodeId>) {
        let Some(last) = last.filter(|last| Some(*last) != primary) else { return };
        if std::mem::replace(&mut self.primary.is_failing_over, true) {
            return;
        }
        let why = self.segment.nodes.get(last).reason;
        let why = if why.as_str().is_empty() { "the roles have changed" } else { why.as_str() };
        self.segment.events.note(
            EventKind::FailoverStart,
            Some(last),
            &last.to_string(),
            &text(primary),
            why,
        );
    }
}
