//! Attaches nodes, that is, puts them into use again: on request, or automatically if a node is streaming and
//! `auto_failback` is on, or if a failed primary has restarted.
//!
//! The *reports* come from the periodic checks of the servers. A node in *quarantine* is one that only this pgbalancer
//! instance has stopped using, because the other instances have not confirmed its failure. A *rival* runs as a primary, but was
//! replaced or has diverged (`reconcile/rivals.rs`).

use super::Manager;
use crate::failover::change::ChangeKind;
use crate::failover::planned::Occasion;
use crate::failover::primary::Roles;
use crate::failover::reconcile::Reconciler;
use crate::failover::request::{Action, Command};
use crate::failover::scripts::Job;
use crate::failover::step::Decision;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FailoverReason, NodeStatus};

impl Manager {
    /// Handles the report that a detached node runs as the only primary. It is attached if it is the failed
    /// primary and no other node was promoted, or if it was promoted later (`is_latest`). Nothing else could
    /// serve writes, so this does not depend on `auto_failback`.
    pub(super) fn on_primary_returned(&mut self, id: NodeId, is_latest: bool, by: ProcessId) -> Decision {
        let node = self.nodes.require(id)?;
        let key = self.nodes.key(id);

        // We may not have seen this node fail, for example if that happened before our start. It still
        // qualifies, unless an operator has detached it, or a switchover is replacing it.
        if (is_latest || node.is_unseen())
            && !node.is_detached
            && self.primary.failed(&self.nodes) != Some(id)
            && !self.primary.is_known()
            && !self.switchover.is_running()
        {
            self.primary.set_failed(key);
        }

        // While a script runs, it may be promoting another node, and attaching this one would give us two
        // primaries.
        let may_attach = node.status == NodeStatus::Down
            && !self.primary.is_known()
            && self.scripts.are_all_idle()
            && !self.nodes.has_attaches();
        if !self.primary.confirms_return(key, may_attach) {
            return Ok(());
        }
        self.step.log(Level::Log, format!("node {id} is the primary again: attaching it"));
        self.nodes.request_attach(&mut self.step, id, by)
    }

    /// Handles the report that a node answers which is not in normal use. A node in quarantine returns at
    /// once, because the cluster has never detached it. A detached node returns only if it `streams` from the
    /// primary, so that it cannot serve data that has diverged, and only if that disturbs no change or script.
    /// Without a primary, that is reported only if there are only standbys (`probe/only_standbys.rs`).
    pub(super) fn on_node_responding(&mut self, id: NodeId, streams: bool, by: ProcessId) -> Decision {
        let node = self.nodes.require(id)?;
        match node.status {
            NodeStatus::Waiting => self.nodes.set_status(&mut self.step, id, NodeStatus::Up, ""),
            NodeStatus::Quarantine => {
                self.step.log_request("failback", id, by);
                let text = format!(
                    "failback request from pid [{by}] is changed to update status request because node_id: {id} was \
                     quarantined"
                );
                self.step.log(Level::Log, text);
                self.fail_back(id);
            }
            NodeStatus::Down if streams && (!self.primary.is_lost() || self.nodes.all().len() == 1) => {
                if !self.is_busy() && node.may_fail_back(&self.rules, self.step.now()) {
                    self.nodes.note_auto_failback(&mut self.step, &self.rules, id);
                    return self.nodes.request_attach(&mut self.step, id, by);
                }
                // The old primary of a switchover returns even without `auto_failback`, and while a task re-points the standbys.
                let has_follow_script =
                    !self.rules.follow_primary_command.is_empty() && self.scripts.is_following();
                if node.is_returning()
                    && !self.change.is_open()
                    && self.scripts.is_idle()
                    && !has_follow_script
                {
                    self.step
                        .log(Level::Log, format!("node {id} streams from the new primary: attaching it"));
                    return self.nodes.request_attach(&mut self.step, id, by);
                }
            }
            NodeStatus::Down | NodeStatus::Up | NodeStatus::Unused => {}
        }
        Ok(())
    }

    /// Attaches a node for an operator. If it is a rival, the request waits for a fresh report (`answer_attaches`).
    pub(super) fn attach_for_operator(&mut self, id: NodeId, by: ProcessId) -> Decision {
        if self.reconciler.rivalry(id).is_some() {
            self.reconciler.defer_attach(&mut self.step, id);
            return Ok(());
        }
        if self.rules.defers_to_site && self.node(id).is_some() && self.primary() != Some(id) {
            Reconciler::watch(&mut self.step, &mut self.nodes, id);
        }
        self.nodes.request_attach(&mut self.step, id, by)
    }

    /// Answers the attach requests that wait for a fresh report. A node that is no longer a rival is attached
    /// at once. One that still is at the time limit either becomes the primary, if rivals may return, or is
    /// refused.
    pub(super) fn answer_attaches(&mut self, by: ProcessId) {
        while let Some((id, ticket)) = self.reconciler.take_decidable_attach(self.step.now()) {
            let decision = match self.reconciler.rivalry(id) {
                None => self.nodes.request_attach(&mut self.step, id, by),
                Some(why) if !self.may_rivals_return() => {
                    Err(self.reconciler.refusal(&self.rules, &self.primary, id, why))
                }
                Some(_) => {
                    let old = self.last_primary().unwrap_or(id);
                    self.switchover.await_promotion(
                        &self.step,
                        &self.rules,
                        ticket,
                        old,
                        id,
                        Occasion::Failure,
                    );
                    self.reinstate(id);
                    continue;
                }
            };
            self.step.answer_deferred(ticket, decision);
        }
    }

    /// True if an attach may make a rival the primary: the report allows it, and no other node is about to be
    /// promoted.
    pub(super) fn may_rivals_return(&self) -> bool {
        self.reconciler.may_rivals_return()
            && !self.scripts.is_failing_over()
            && !self.promotion.has_successor(&self.nodes)
            && self.check_no_command().is_ok()
    }

    /// Makes a rival that an operator has attached the primary. The replication check reports the commits that are lost
    /// by this.
    pub(super) fn reinstate(&mut self, id: NodeId) {
        self.begin_late_failover(FailoverReason::Operator);
        // As in pgpool-II, an attach runs no `follow_primary_command`. That could overwrite the only copy of the lost commits.
        self.change.set_before(None);
        self.promotion.note_operator_choice(&self.step, &self.rules, self.nodes.key(id));
        self.announce_successor(id);
    }

    /// Puts a detached or quarantined node into use again. `failback_command` runs only for a detached one.
    pub(super) fn fail_back(&mut self, id: NodeId) {
        let main = self.nodes.main_or_last();
        let Some(status) = self.nodes.attach(&mut self.step, id) else { return };
        if self.rules.replicates {
            self.set_primary(self.nodes.main());
        }
        self.nodes.write_status_file(&mut self.step);
        self.step.act(Action::CheckNodes);
        self.change.add(ChangeKind::Failback, self.nodes.key(id));
        if status == NodeStatus::Down {
            // As in pgpool-II, the main node is passed to the script if there is no primary.
            let before = Roles::new(&self.nodes, self.primary().or(main), main);
            self.scripts.add(Job { command: Command::Failback, node: id, before, target: None });
        }
        // The attached node may be the missing primary, or a standby that can be promoted. So the search
        // starts again.
        if self.primary.is_lost() {
            self.lose_primary();
            if self.rules.promotes_by_sql() && !self.promotion.has_successor(&self.nodes) {
                self.promotion.retry_later(&self.step, &self.primary);
            }
        }
    }

    /// Attaches the old primary of a switchover that has failed. It gets its role back when the replication check confirms it.
    pub(super) fn restore_primary(&mut self, old: NodeId, why: &str) {
        self.nodes.set_returning(None);
        self.step.log(Level::Warning, format!("{why}; attaching node {old} again"));
        self.nodes.set_status(&mut self.step, old, NodeStatus::Waiting, why);
        self.nodes.write_status_file(&mut self.step);
        self.change.go_back_to(self.nodes.key(old));
        self.lose_primary();
        self.step.act(Action::CheckNodes);
    }
}
