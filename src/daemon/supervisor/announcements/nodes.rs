//! Publishes news about a node in shared memory, with its events and its lines in the log.

use std::time::{Duration, Instant};

use super::{Announcements, text};
use admin::status_text;
use base::log::{self, Level, Line};
use base::net::join_port;
use base::sys::clock;
use base::types::NodeId;
use cluster::promotion::Refusal;
use routing::route;
use state::config::Config;
use state::shm::{EventKind, FixedStr, NodeKeys, NodeStatus, RefusalRow};

/// Time for which a node that has moved is not reported again: each worker notices it.
const MOVE_REPORT_INTERVAL: Duration = Duration::from_secs(5);

impl Announcements {
    /// Publishes the status of a node. `detached_by_operator`: the server itself works.
    pub(in crate::supervisor) fn publish_status(
        &self,
        node: NodeId,
        status: NodeStatus,
        reason: &str,
        detached_by_operator: bool,
        config: &Config,
    ) {
        let before = self.segment.nodes.get(node).status;
        if detached_by_operator {
            self.segment.nodes.set_detached(node, reason, clock::unix_seconds())
        } else {
            self.segment.nodes.set_status(node, status, reason, clock::unix_seconds())
        }
        if before == status {
            return;
        }
        if !before.is_used()
            && status.is_used()
            && let Some(model) = route::adaptive_model(&self.segment)
        {
            model.start_warm_up(node, clock::monotonic_micros());
        }
        match (before.is_used(), status.is_used()) {
            (true, false) => announce_node(config, node, &format!("is not used: {reason}")),
            (false, true) => announce_node(config, node, "is used again"),
            _ => {}
        }
        let texts = [status_text(before), status_text(status), reason];
        let values = [u64::from(detached_by_operator), 0, 0, 0, 0, 0];
        self.segment.events.note_with_values(EventKind::NodeStatus, Some(node), texts, values);
        if matches!(before, NodeStatus::Down | NodeStatus::Quarantine) && status.is_used() {
            self.segment.events.note(EventKind::Failback, Some(node), texts[0], texts[1], reason);
        }
    }

    /// Records an operator's request to promote a node.
    pub(in crate::supervisor) fn note_promotion(&self, node: NodeId) {
        let before = text(self.segment.nodes.primary());
        self.segment.events.note(
            EventKind::Promotion,
            Some(node),
            &before,
            &node.to_string(),
            "requested by an operator",
        );
    }

    pub(in crate::supervisor) fn publish_refusal(&self, refusal: Option<&Refusal>, config: &Config) {
        let row = refusal.map(|refusal| RefusalRow {
            reason: FixedStr::from(refusal.explain().as_str()),
            candidate: refusal.candidate.map(|node| node as u64),
            loss_bytes: refusal.loss.map(|loss| loss.bytes),
            loss_seconds: refusal.loss.and_then(|loss| loss.seconds),
        });
        if row.is_some() && self.segment.nodes.refusal().is_none() && !config.rest_api_enabled {
            Line::new(Level::Log, "bctl cannot choose a primary, since the REST API is off")
                .hint("First set rest_api_enabled = on, and restart pgbalancer.")
                .emit();
        }

        self.segment.nodes.set_refusal(&row.unwrap_or_default());
        if let Some(refusal) = refusal {
            self.segment.events.note(
                EventKind::FailoverRefused,
                refusal.candidate,
                "",
                "",
                &refusal.to_string(),
            );
        }
    }

    /// Logs that the host name of a node has another address. Returns false if that was reported a moment ago.
    pub(in crate::supervisor) fn note_node_moved(
        &mut self,
        node: NodeId,
        config: &Config,
        keys: &NodeKeys,
    ) -> bool {
        let now = Instant::now();
        self.moved_nodes.retain(|_, at| now.saturating_duration_since(*at) < MOVE_REPORT_INTERVAL);
        let is_reported = self.moved_nodes.insert(keys.key(node), now).is_some();
        if !is_reported {
            let host = config.backends().into_iter().find(|backend| backend.id == node);
            let host = host.map(|backend| backend.hostname).unwrap_or_default();
            base::log!(Log, "host name \"{host}\" of backend {node} has another address now");
        }
        !is_reported
    }
}

pub(super) fn announce_node(config: &Config, node: NodeId, news: &str) {
    if let Some(backend) = config.backends().iter().find(|backend| backend.id == node) {
        log::announce(&format!("{} {news}", join_port(&backend.hostname, backend.port)));
    }
}
