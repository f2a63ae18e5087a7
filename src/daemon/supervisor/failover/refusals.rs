//! Keeps requests from the manager that rest on outdated facts, and reloads that would renumber the nodes in the middle of its work.

use super::Failover;
use crate::supervisor::children::Children;
use crate::supervisor::upgrade::Upgrade;
use admin::ipc::message::Answer;
use base::sys::clock::Monotonic;
use cluster::failover::Request;
use state::config::Config;
use state::shm::Renumbering;

impl Failover {
    /// Returns the answer to a reload that must wait for the end of a failover, a switchover, a script or an old program.
    pub(in crate::supervisor) fn postpone_renumbering(
        &mut self,
        config: &Config,
        next: &Config,
        upgrade: &Upgrade,
    ) -> Option<Answer> {
        Renumbering::between(&config.node_addresses(), &next.node_addresses())?;
        let obstacle = if !self.manager.may_renumber() {
            "during a failover, a switchover or a script"
        } else if !upgrade.may_renumber() {
            "while the program from before the upgrade runs"
        } else {
            return None;
        };
        self.is_reload_postponed = true;
        let text = format!("could not renumber the nodes {obstacle}: the reload is repeated after its end");
        base::log!(Warning, "{text}");
        Some(Answer::Refused(text))
    }

    /// True if a postponed reload can be repeated now.
    pub(in crate::supervisor) fn is_reload_due(&self, upgrade: &Upgrade) -> bool {
        self.is_reload_postponed && self.manager.may_renumber() && upgrade.may_renumber()
    }

    /// Records the beginning of a reload, which replaces a postponed one.
    pub(in crate::supervisor) fn note_reload(&mut self) {
        self.is_reload_postponed = false;
    }

    pub(in crate::supervisor) fn note_renumbering(&mut self) {
        self.renumbered_at = Monotonic::now();
    }

    /// Returns the refusal of a report that may have the node numbers from before the last reload.
    pub(in crate::supervisor) fn refuse_former_numbers(
        &self,
        request: &Request,
        children: &Children,
    ) -> Option<Answer> {
        let is_report = matches!(
            request,
            Request::Failed { .. }
                | Request::NodeResponding { .. }
                | Request::PrimaryReturned { .. }
                | Request::Primary { .. }
                | Request::Report(_)
        );
        if !is_report || self.is_checked_since(self.renumbered_at) {
            return None;
        }
        // A check that runs only on demand would not repeat its report.
        children.request_replication_check();
        Some(Answer::Refused("a reload has just renumbered the nodes".to_owned()))
    }

    /// Returns the refusal if a node in recovery would be recorded as the primary.
    pub(in crate::supervisor) fn refuse_false_primary(
        &self,
        request: &Request,
        children: &Children,
    ) -> Option<Answer> {
        if !request.records_false_primary(|node| self.segment.nodes.get(node).probe.pg_role) {
            return None;
        }
        // The known role may be outdated, because no replication check precedes a request from another
        // member. After this check, a repeated request may succeed.
        children.request_replication_check();
        let text = "the node is in recovery, or its role is unknown: promote its server first";
        Some(Answer::Refused(text.to_owned()))
    }
}
