//! Judges an operator's attach of a *rival*: a server that runs as a primary, but was replaced or has diverged.
//!
//! Normally that is refused. With a configuration file of pgpool-II (`defers_to_site`), the operators and their scripts choose the
//! primary, so the attach makes the rival the primary if no sound primary runs. The last report may be outdated either way, so an
//! attach of a rival waits for a fresh one, and a node that was attached as no rival is watched for a while.

use std::time::Duration;

use super::Reconciler;
use crate::failover::nodes::Nodes;
use crate::failover::primary::Primary;
use crate::failover::request::{Action, Ticket};
use crate::failover::rules::Rules;
use crate::failover::step::Step;
use crate::promotion::Refusal;
use base::types::NodeId;

/// Time in which the replication check notices that a former primary was rebuilt.
const RECHECK_TIME: Duration = Duration::from_millis(1500);

/// Time after an attach in which the replication check notices that the node runs as a replaced primary.
const WATCH_TIME: Duration = Duration::from_secs(5);

/// A request to attach a node that was a rival at the last check.
#[derive(Debug)]
pub(super) struct WaitingAttach {
    node: NodeId,
    ticket: Ticket,
    until: Duration,
}

impl Reconciler {
    /// Returns when `take_decidable_attach` must run next.
    pub(in crate::failover) fn due(&self) -> Option<Duration> {
        self.attaches.iter().map(|attach| attach.until).min()
    }

    /// Returns why this node must not simply be attached, if the last report lists it as a rival, or as a primary that was restored
    /// or upgraded.
    pub(in crate::failover) fn rivalry(&self, node: NodeId) -> Option<&str> {
        if self.report.last_primary == Some(node) && self.report.changed_primary.is_some() {
            return self.report.changed_primary.as_deref();
        }
        self.report.rivals.iter().find(|(id, _)| *id == node).map(|(_, why)| why.as_str())
    }

    /// True if the report lists the node as a primary that another one has replaced.
    pub(in crate::failover) fn was_replaced(&self, node: NodeId) -> bool {
        self.report.replaced.contains(&node)
    }

    /// True if the report allows an attach to make a rival the primary.
    pub(in crate::failover) fn may_rivals_return(&self) -> bool {
        self.report.may_rivals_return
    }

    /// Returns the refusal of an attach of a rival. `why` is its `rivalry`.
    pub(in crate::failover) fn refusal(
        &self,
        rules: &Rules,
        primary: &Primary,
        id: NodeId,
        why: &str,
    ) -> String {
        let remedy = match (rules.defers_to_site, self.report.may_rivals_return) {
            (true, true) => "another change of the primary is in progress, try again after it",
            (true, false) => {
                "rebuild it first, or if it has the right data, stop and detach the other primary and try again"
            }
            (false, _) if primary.is_known() => "the log and bctl doctor tell whether to rebuild it first",
            (false, _) => &format!("if it has the right data, run: {}", Refusal::command(id)),
        };
        format!("node {id} {why}: {remedy}")
    }

    /// Defers the current request to attach a rival, because its server may have been rebuilt since the last check.
    pub(in crate::failover) fn defer_attach(&mut self, step: &mut Step, node: NodeId) {
        self.attaches.push(WaitingAttach {
            node,
            ticket: step.defer_answer(),
            until: step.now() + RECHECK_TIME,
        });
        step.act(Action::CheckNodes);
    }

    /// Returns a deferred attach whose node is no longer a rival, or whose time is up. The caller must answer it.
    pub(in crate::failover) fn take_decidable_attach(&mut self, now: Duration) -> Option<(NodeId, Ticket)> {
        let at = self.attaches.iter().position(|it| it.until <= now || self.rivalry(it.node).is_none())?;
        let attach = self.attaches.remove(at);
        Some((attach.node, attach.ticket))
    }

    pub(in crate::failover) fn refuse_attaches(&mut self, step: &mut Step, why: &str) {
        for attach in self.attaches.drain(..) {
            step.answer_deferred(attach.ticket, Err(why.to_owned()));
        }
    }

    /// Begins to watch a node that an operator attaches, because its server may have started as a rival since the last check.
    pub(in crate::failover) fn watch(step: &mut Step, nodes: &mut Nodes, id: NodeId) {
        nodes.watch_for_rivalry(id, Some(step.now() + WATCH_TIME));
        step.act(Action::CheckNodes);
    }

    /// Returns the watched nodes that have turned out to be rivals. Stops watching them, and those whose time is up.
    pub(in crate::failover) fn take_exposed_rivals(&self, now: Duration, nodes: &mut Nodes) -> Vec<NodeId> {
        let mut exposed = Vec::new();
        for id in nodes.select(|node| node.watched_until().is_some()) {
            let is_watched =
                nodes.get(id).is_some_and(|node| node.is_usable() && node.watched_until() >= Some(now));
            let is_rival = self.rivalry(id).is_some();
            if is_watched && is_rival {
                exposed.push(id);
            }
            if !is_watched || is_rival {
                nodes.watch_for_rivalry(id, None);
            }
        }
        exposed
    }
}
