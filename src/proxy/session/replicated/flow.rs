//! Decides the flow of a replicated request: which nodes get the messages next, when to commit, when to roll back. Pure:
//! responses go in, the next step comes out.
//!
//! The main node comes first, so that its locks order concurrent writes. A statement that fails there is not
//! sent to the other nodes. Outside a transaction of the client, an internal transaction surrounds the
//! messages. It is committed on the main node last: until then, other sessions cannot see the writes, and
//! they can be rolled back.

use std::collections::VecDeque;

use super::compare::{Difference, NodeResponse, find_difference};
use base::types::NodeId;
use base::wire::sqlstate;

/// Puts a transaction into the failed state. The resulting error shows the reason in the server's log.
pub(super) const FAIL_TRANSACTION: &str = "ROLLBACK TO SAVEPOINT \"pgbalancer: the nodes differ\"";

/// Nodes that get the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetNodes {
    /// One node: the messages only read, or the server will reject them.
    One,
    /// All nodes.
    All,
    /// The messages end the transaction: the other nodes get this statement first, then the main node gets
    /// the messages.
    EndTransaction(&'static str),
    /// None: the client's transaction only takes its snapshot on all nodes, for the message that follows.
    SnapshotOnly,
}

/// Phase of the flow, named after the messages sent last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlowPhase {
    /// All nodes take the snapshot of the transaction.
    TakeSnapshot,
    /// Queries to the main node; their results are inserted into the messages.
    QueryValues,
    /// The messages to the first node.
    FirstNode,
    /// The messages to the other nodes.
    OtherNodes,
    /// ROLLBACK to the first node, because the statement cannot run in a transaction.
    RollbackAndRetry,
    /// The end of the transaction to all nodes except the main node.
    EndOthers,
    /// An internal COMMIT to the main node.
    CommitMain,
    /// The client's COMMIT or ROLLBACK to the main node.
    ClientEndMain,
    /// Rollback on all nodes after an error.
    Rollback,
}

/// Detaches diverging nodes instead of rolling back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MismatchPolicy {
    /// `replication_stop_on_mismatch`
    pub(super) detach_on_result_mismatch: bool,
    /// `failover_if_affected_tuples_mismatch`
    pub(super) detach_on_row_count_mismatch: bool,
}

/// Next step of the flow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FlowStep {
    /// Send the client's messages to these nodes.
    SendMessages(Vec<NodeId>),
    /// Take the snapshot of the transaction on these nodes.
    TakeSnapshot(Vec<NodeId>),
    /// Send an internal statement to these nodes.
    SendStatement(Vec<NodeId>, &'static str),
    /// Report the result to the client.
    Finish,
}

/// Reason for an error response to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FlowError {
    /// ErrorResponse of a node.
    ServerError(Vec<u8>),
    /// The nodes' results differ; `only_rows`: only in the number of affected rows.
    ResultsDiffer { only_row_counts: bool },
    /// The connection to the working node was lost.
    ConnectionLost(NodeId),
    /// A lost node is still attached.
    NodeNotDetached,
    /// Timeout while waiting for snapshots and commits of other transactions.
    LockTimeout,
    /// The client has canceled the statement.
    Cancelled,
    /// The server has executed a statement that could not be parsed here.
    NotParsed,
}

/// The state machine that leads a replicated request through its steps.
#[derive(Debug)]
pub(super) struct ReplicationFlow {
    pub(super) targets: TargetNodes,
    pub(super) phase: FlowPhase,
    /// The messages run in an internal transaction.
    pub(super) in_internal_transaction: bool,
    /// The internal transaction must be started before the messages.
    pub(super) must_begin: bool,
    /// The internal transaction must be ended after the messages.
    pub(super) must_end: bool,
    /// All nodes must take a snapshot first.
    pub(super) must_take_snapshot: bool,
    /// The snapshots have been taken, so the internal transaction is open on all nodes.
    has_snapshot: bool,
    /// The messages are a read outside a transaction that needs a snapshot. It gets its own transaction on
    /// one node.
    pub(super) is_autocommit_read: bool,
    /// The messages are a read of the client's transaction on another node than the main node. If it fails,
    /// the transaction must fail on all nodes.
    pub(super) reads_off_main: bool,
    /// Responses of the nodes so far.
    responses: Vec<(NodeId, NodeResponse)>,
    /// Remaining nodes. They get the messages one after the other, in this order: sessions that write the
    /// same rows always compete on the same node first, even if the main node dies meanwhile, so they cannot
    /// deadlock across nodes.
    remaining_nodes: VecDeque<NodeId>,
    pub(super) error: Option<FlowError>,
    /// The client's transaction was put into the failed state.
    pub(super) transaction_failed: bool,
    /// Nodes that have diverged and must be detached.
    pub(super) diverged: Vec<NodeId>,
    /// A node has committed, so there is no way back.
    pub(super) committed: bool,
    /// The client has an open transaction.
    pub(super) in_client_transaction: bool,
    /// The messages write data and could not be parsed: only their errors may reach the client, because their
    /// values could differ by node.
    pub(super) rejects_success: bool,
    /// The messages have been sent a second time already.
    has_retried: bool,
    /// The messages run outside a transaction, because they cannot run in one.
    has_left_transaction: bool,
}

impl ReplicationFlow {
    /// Creates a flow. `wrapped`: the messages get an internal transaction of their own.
    pub(super) fn new(targets: TargetNodes, in_internal_transaction: bool) -> ReplicationFlow {
        ReplicationFlow {
            targets,
            phase: FlowPhase::FirstNode,
            in_internal_transaction,
            must_begin: in_internal_transaction,
            must_end: in_internal_transaction,
            must_take_snapshot: false,
            has_snapshot: false,
            is_autocommit_read: false,
            reads_off_main: false,
            responses: Vec::new(),
            remaining_nodes: VecDeque::new(),
            error: None,
            transaction_failed: false,
            diverged: Vec::new(),
            committed: false,
            in_client_transaction: false,
            rejects_success: false,
            has_retried: false,
            has_left_transaction: false,
        }
    }

    /// Returns the first step. `nodes`: all nodes, the main node first.
    pub(super) fn first_step(&mut self, nodes: &[NodeId]) -> FlowStep {
        if self.error.is_some() {
            return self.roll_back(nodes.to_vec());
        }
        let (main, others) = split_main(nodes);
        if self.must_take_snapshot {
            self.phase = FlowPhase::TakeSnapshot;
            return FlowStep::TakeSnapshot(nodes.to_vec());
        }
        match self.targets {
            TargetNodes::SnapshotOnly => FlowStep::Finish,
            TargetNodes::EndTransaction(text) if !others.is_empty() => {
                self.phase = FlowPhase::EndOthers;
                FlowStep::SendStatement(others, text)
            }
            TargetNodes::EndTransaction(_) => {
                self.phase = FlowPhase::ClientEndMain;
                FlowStep::SendMessages(main)
            }
            TargetNodes::One | TargetNodes::All => {
                self.phase = FlowPhase::FirstNode;
                FlowStep::SendMessages(main)
            }
        }
    }

    /// True if this step makes writes permanent.
    pub(super) fn is_commit_step(&self, next: &FlowStep) -> bool {
        match next {
            FlowStep::SendStatement(_, text) => text.starts_with("COMMIT"),
            FlowStep::SendMessages(_) => self.phase == FlowPhase::ClientEndMain && self.must_commit(),
            FlowStep::Finish => self.committed,
            FlowStep::TakeSnapshot(_) => false,
        }
    }

    /// True if other nodes are committing and the main node has not received its COMMIT yet.
    pub(super) fn is_committing_others(&self) -> bool {
        self.phase == FlowPhase::EndOthers && self.must_commit()
    }

    /// True if everything that the nodes execute now is rolled back when the session ends.
    pub(super) fn can_be_abandoned(&self) -> bool {
        let is_ending =
            matches!(self.phase, FlowPhase::EndOthers | FlowPhase::CommitMain | FlowPhase::ClientEndMain);
        !(self.committed || self.has_left_transaction || (is_ending && self.must_commit()))
    }

    fn must_commit(&self) -> bool {
        match self.targets {
            TargetNodes::EndTransaction(text) => text.starts_with("COMMIT"),
            TargetNodes::One | TargetNodes::All | TargetNodes::SnapshotOnly => self.in_internal_transaction,
        }
    }

    /// Returns the next step, after all nodes of the last step have responded or were lost.
    pub(super) fn next_step(
        &mut self,
        nodes: &[NodeId],
        answers: Vec<(NodeId, NodeResponse)>,
        policy: MismatchPolicy,
    ) -> FlowStep {
        let (main, others) = split_main(nodes);
        match self.phase {
            FlowPhase::TakeSnapshot => {
                self.has_snapshot = self.must_begin;
                self.must_take_snapshot = false;
                self.must_begin = false;
                match answers.into_iter().find_map(|(_, answer)| answer.error) {
                    None => self.first_step(nodes),
                    Some((frame, _)) => {
                        self.error = Some(FlowError::ServerError(frame));
                        self.roll_back(nodes.to_vec())
                    }
                }
            }
            FlowPhase::QueryValues => {
                self.phase = FlowPhase::FirstNode;
                let Some((_, NodeResponse { error: Some((frame, _)), .. })) = answers.into_iter().next()
                else {
                    return FlowStep::SendMessages(main);
                };
                self.error = Some(FlowError::ServerError(frame));
                self.roll_back(if self.must_begin || !self.in_internal_transaction {
                    main
                } else {
                    nodes.to_vec()
                })
            }
            FlowPhase::FirstNode => self.after_first_node(main, others, answers),
            FlowPhase::RollbackAndRetry => {
                self.in_internal_transaction = false;
                self.must_begin = false;
                self.has_snapshot = false;
                self.must_end = false;
                self.has_left_transaction = true;
                self.phase = FlowPhase::FirstNode;
                FlowStep::SendMessages(main)
            }
            FlowPhase::OtherNodes => {
                self.responses.extend(answers);
                while let Some(next) = self.remaining_nodes.pop_front() {
                    if nodes.contains(&next) {
                        return FlowStep::SendMessages(vec![next]);
                    }
                }
                let all = std::mem::take(&mut self.responses);
                let failed = all.first().and_then(|(_, answer)| answer.error.as_ref());
                if let Some((frame, _)) = failed {
                    // COPY data goes to all nodes at the same time.
                    self.error.get_or_insert_with(|| FlowError::ServerError(frame.clone()));
                    let can_roll_back = self.in_internal_transaction || self.in_client_transaction;
                    return if can_roll_back { self.roll_back(nodes.to_vec()) } else { FlowStep::Finish };
                }
                match find_difference(&all) {
                    None => self.end_internal_transaction(main, others),
                    Some(difference) => self.on_difference(difference, nodes, policy),
                }
            }
            FlowPhase::EndOthers => self.after_end_of_others(main, others, answers),
            FlowPhase::CommitMain | FlowPhase::ClientEndMain => {
                let error = answers.into_iter().find(|(_, answer)| answer.error.is_some());
                match error {
                    // The other nodes have committed, so this node has diverged.
                    Some((node, _)) if self.committed => self.diverged.push(node),
                    Some((_, answer)) => {
                        self.error = answer.error.map(|(frame, _)| FlowError::ServerError(frame))
                    }
                    None => self.committed |= self.must_commit(),
                }
                FlowStep::Finish
            }
            FlowPhase::Rollback => FlowStep::Finish,
        }
    }

    fn after_first_node(
        &mut self,
        main: Vec<NodeId>,
        others: Vec<NodeId>,
        answers: Vec<(NodeId, NodeResponse)>,
    ) -> FlowStep {
        let Some((node, answer)) = answers.into_iter().next() else { return FlowStep::Finish };
        if self.targets == TargetNodes::One && !self.in_internal_transaction {
            self.error = match answer.error {
                Some((frame, _)) if self.is_autocommit_read || self.reads_off_main => {
                    Some(FlowError::ServerError(frame))
                }
                _ => None,
            };
            let fails = self.reads_off_main && self.error.is_some();
            return if fails { self.roll_back([main, others].concat()) } else { FlowStep::Finish };
        }
        if let Some((frame, code)) = &answer.error {
            if (self.must_begin || self.has_snapshot)
                && self.must_end
                && code == sqlstate::ACTIVE_SQL_TRANSACTION.as_bytes()
                && answer.tags.is_empty()
            {
                // VACUUM, CREATE DATABASE and others cannot run in a transaction.
                self.phase = FlowPhase::RollbackAndRetry;
                self.rejects_success = false;
                return FlowStep::SendStatement(
                    if self.has_snapshot { [main, others].concat() } else { main },
                    "ROLLBACK",
                );
            }
            self.error = Some(FlowError::ServerError(frame.clone()));
            // In a later part of a sync group, the other nodes have executed the earlier parts.
            let begun_nodes = if self.must_begin { main } else { [main, others].concat() };
            return if self.in_internal_transaction { self.roll_back(begun_nodes) } else { FlowStep::Finish };
        }
        if others.is_empty() || self.targets == TargetNodes::One {
            return self.end_internal_transaction(main, others);
        }
        if self.rejects_success {
            self.error = Some(FlowError::NotParsed);
            return self.roll_back(if self.must_begin { main } else { [main, others].concat() });
        }
        self.responses.push((node, answer));
        self.phase = FlowPhase::OtherNodes;
        let mut others = VecDeque::from(others);
        let next = others.pop_front();
        self.remaining_nodes = others;
        FlowStep::SendMessages(next.into_iter().collect())
    }

    fn on_difference(
        &mut self,
        difference: Difference,
        nodes: &[NodeId],
        policy: MismatchPolicy,
    ) -> FlowStep {
        let Difference { deviating_nodes, only_row_counts, transient_error } = difference;
        let detach = if only_row_counts {
            policy.detach_on_row_count_mismatch
        } else {
            policy.detach_on_result_mismatch
        };
        let can_roll_back = self.in_internal_transaction || self.in_client_transaction;
        if !can_roll_back || (detach && transient_error.is_none()) {
            let remaining: Vec<NodeId> =
                nodes.iter().copied().filter(|node| !deviating_nodes.contains(node)).collect();
            self.diverged.extend(deviating_nodes);
            let (main, others) = split_main(&remaining);
            return self.end_internal_transaction(main, others);
        }
        self.error = Some(
            transient_error.map_or(FlowError::ResultsDiffer { only_row_counts }, FlowError::ServerError),
        );
        self.roll_back(nodes.to_vec())
    }

    /// Commits the internal transaction, after all nodes have done the same.
    fn end_internal_transaction(&mut self, main: Vec<NodeId>, others: Vec<NodeId>) -> FlowStep {
        if !self.must_end {
            return FlowStep::Finish;
        }
        let (phase, nodes) =
            if others.is_empty() { (FlowPhase::CommitMain, main) } else { (FlowPhase::EndOthers, others) };
        self.phase = phase;
        FlowStep::SendStatement(nodes, "COMMIT")
    }

    fn after_end_of_others(
        &mut self,
        main: Vec<NodeId>,
        others: Vec<NodeId>,
        answers: Vec<(NodeId, NodeResponse)>,
    ) -> FlowStep {
        let failed: Vec<NodeId> =
            answers.iter().filter(|(_, answer)| answer.error.is_some()).map(|(node, _)| *node).collect();
        if self.must_commit() && !failed.is_empty() && failed.len() == others.len() {
            // A check at the end of the transaction (deferred constraint) has failed.
            let error = answers.into_iter().find_map(|(_, answer)| answer.error);
            self.error = error.map(|(frame, _)| FlowError::ServerError(frame));
            self.phase = FlowPhase::Rollback;
            return FlowStep::SendStatement(main, "ROLLBACK");
        }
        self.committed |= self.must_commit() && !others.is_empty();
        self.diverged.extend(failed);
        if self.must_end {
            self.phase = FlowPhase::CommitMain;
            FlowStep::SendStatement(main, "COMMIT")
        } else {
            self.phase = FlowPhase::ClientEndMain;
            FlowStep::SendMessages(main)
        }
    }

    /// Handles the loss of the only working node. `nodes`: the remaining nodes. `told`: a part of the
    /// response was forwarded.
    pub(super) fn on_node_lost(&mut self, node: NodeId, nodes: &[NodeId], has_forwarded: bool) -> FlowStep {
        let (main, _) = split_main(nodes);
        let was_retried = std::mem::replace(&mut self.has_retried, true);
        match self.phase {
            FlowPhase::QueryValues | FlowPhase::FirstNode
                if !was_retried && !has_forwarded && !main.is_empty() =>
            {
                self.phase = FlowPhase::FirstNode;
                FlowStep::SendMessages(main)
            }
            FlowPhase::RollbackAndRetry if !main.is_empty() => {
                self.next_step(nodes, Vec::new(), MismatchPolicy::default())
            }
            // Ending a transaction that the other nodes have ended has no effect.
            FlowPhase::ClientEndMain if !main.is_empty() && !self.must_commit() | self.committed => {
                FlowStep::SendMessages(main)
            }
            FlowPhase::CommitMain if self.committed => FlowStep::Finish,
            FlowPhase::Rollback => FlowStep::Finish,
            FlowPhase::FirstNode
                if (self.in_internal_transaction || self.in_client_transaction) && !main.is_empty() =>
            {
                self.error = Some(FlowError::ConnectionLost(node));
                self.roll_back(nodes.to_vec())
            }
            _ => {
                self.error = Some(FlowError::ConnectionLost(node));
                FlowStep::Finish
            }
        }
    }

    /// True if the first node is still working together with the others, as during COPY.
    pub(super) fn is_first_node_active(&self) -> bool {
        self.phase == FlowPhase::OtherNodes && self.responses.is_empty()
    }

    /// Aborts the request after waiting too long.
    pub(super) fn abort(&mut self, nodes: &[NodeId], error: FlowError) -> FlowStep {
        self.error = Some(error);
        if self.is_autocommit_read || (self.must_take_snapshot && self.in_internal_transaction) {
            // Nothing has been started.
            return FlowStep::Finish;
        }
        if matches!(self.targets, TargetNodes::EndTransaction(_)) {
            self.phase = FlowPhase::Rollback;
            return FlowStep::SendStatement(nodes.to_vec(), "ROLLBACK");
        }
        self.roll_back(nodes.to_vec())
    }

    fn roll_back(&mut self, nodes: Vec<NodeId>) -> FlowStep {
        self.phase = FlowPhase::Rollback;
        self.transaction_failed = !self.in_internal_transaction;
        FlowStep::SendStatement(
            nodes,
            if self.in_internal_transaction { "ROLLBACK" } else { FAIL_TRANSACTION },
        )
    }
}

fn split_main(nodes: &[NodeId]) -> (Vec<NodeId>, Vec<NodeId>) {
    let (main, others) = nodes.split_at(nodes.len().min(1));
    (main.to_vec(), others.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [0, 1, 2];

    fn responses(nodes: &[NodeId], text: &str) -> Vec<(NodeId, NodeResponse)> {
        let answer = match text.strip_prefix('!') {
            Some(code) => NodeResponse { error: Some((code.into(), code.into())), ..NodeResponse::default() },
            None => NodeResponse { tags: vec![text.into()], ..NodeResponse::default() },
        };
        nodes.iter().map(|node| (*node, answer.clone())).collect()
    }

    /// Runs a flow to its end and returns it. Each step is the expected step and the responses of the nodes.
    fn run(
        mut flow: ReplicationFlow,
        policy: MismatchPolicy,
        steps: &[(FlowStep, Vec<(NodeId, NodeResponse)>)],
    ) -> ReplicationFlow {
        let mut next = flow.first_step(&NODES);
        for (wanted, answers) in steps {
            assert_eq!(next, *wanted);
            next = flow.next_step(&NODES, answers.clone(), policy);
        }
        assert_eq!(next, FlowStep::Finish);
        flow
    }

    fn send_statement(nodes: &[NodeId], text: &'static str) -> FlowStep {
        FlowStep::SendStatement(nodes.to_vec(), text)
    }

    #[test]
    fn write_is_committed_on_the_main_node_last() {
        let steps = [
            (FlowStep::SendMessages(vec![0]), responses(&[0], "INSERT 0 1")),
            (FlowStep::SendMessages(vec![1]), responses(&[1], "INSERT 0 1")),
            (FlowStep::SendMessages(vec![2]), responses(&[2], "INSERT 0 1")),
            (send_statement(&[1, 2], "COMMIT"), responses(&[1, 2], "")),
            (send_statement(&[0], "COMMIT"), responses(&[0], "")),
        ];
        let flow = run(ReplicationFlow::new(TargetNodes::All, true), MismatchPolicy::default(), &steps);
        assert!(flow.error.is_none() && flow.committed && flow.diverged.is_empty());
    }

    #[test]
    fn failure_on_the_main_node_is_not_sent_to_others() {
        let steps = [
            (FlowStep::SendMessages(vec![0]), responses(&[0], "!23505")),
            (send_statement(&[0], "ROLLBACK"), responses(&[0], "ROLLBACK")),
        ];
        let flow = run(ReplicationFlow::new(TargetNodes::All, true), MismatchPolicy::default(), &steps);
        assert_eq!(flow.error, Some(FlowError::ServerError(b"23505".to_vec())));
        let open =
            ReplicationFlow { in_client_transaction: true, ..ReplicationFlow::new(TargetNodes::All, false) };
        assert!(run(open, MismatchPolicy::default(), &steps[..1]).error.is_some());
    }

    #[test]
    fn statement_without_transaction_support_runs_outside_one() {
        let steps = [
            (FlowStep::SendMessages(vec![0]), responses(&[0], "!25001")),
            (send_statement(&[0], "ROLLBACK"), responses(&[0], "ROLLBACK")),
            (FlowStep::SendMessages(vec![0]), responses(&[0], "VACUUM")),
            (FlowStep::SendMessages(vec![1]), responses(&[1], "VACUUM")),
            (FlowStep::SendMessages(vec![2]), responses(&[2], "!53100")),
        ];
        let flow = run(ReplicationFlow::new(TargetNodes::All, true), MismatchPolicy::default(), &steps);
        assert_eq!((flow.error, flow.diverged), (None, vec![2]), "the others cannot roll back");
    }

    #[test]
    fn snapshot_isolation_takes_snapshots_first() {
        let wrapped =
            || ReplicationFlow { must_take_snapshot: true, ..ReplicationFlow::new(TargetNodes::All, true) };
        let open = (FlowStep::TakeSnapshot(NODES.to_vec()), responses(&NODES, ""));
        let steps = [
            open.clone(),
            (FlowStep::SendMessages(vec![0]), responses(&[0], "!40001")),
            (send_statement(&NODES, "ROLLBACK"), responses(&NODES, "ROLLBACK")),
        ];
        assert_eq!(
            run(wrapped(), MismatchPolicy::default(), &steps).error,
            Some(FlowError::ServerError(b"40001".to_vec()))
        );
        let steps = [
            open.clone(),
            (FlowStep::SendMessages(vec![0]), responses(&[0], "!25001")),
            (send_statement(&NODES, "ROLLBACK"), responses(&NODES, "ROLLBACK")),
            (FlowStep::SendMessages(vec![0]), responses(&[0], "VACUUM")),
            (FlowStep::SendMessages(vec![1]), responses(&[1], "VACUUM")),
            (FlowStep::SendMessages(vec![2]), responses(&[2], "VACUUM")),
        ];
        assert_eq!(run(wrapped(), MismatchPolicy::default(), &steps).error, None);
        let within = || ReplicationFlow {
            must_take_snapshot: true,
            in_client_transaction: true,
            ..ReplicationFlow::new(TargetNodes::SnapshotOnly, false)
        };
        assert_eq!(run(within(), MismatchPolicy::default(), &[open]).error, None);
        let steps = [
            (FlowStep::TakeSnapshot(NODES.to_vec()), responses(&[1], "!57014")),
            (send_statement(&NODES, FAIL_TRANSACTION), responses(&NODES, "!3B001")),
        ];
        assert!(run(within(), MismatchPolicy::default(), &steps).transaction_failed);
    }

    #[test]
    fn failed_read_on_another_node_fails_the_transaction() {
        let read = ReplicationFlow {
            reads_off_main: true,
            in_client_transaction: true,
            ..ReplicationFlow::new(TargetNodes::One, false)
        };
        let steps = [
            (FlowStep::SendMessages(vec![0]), responses(&[0], "!22012")),
            (send_statement(&NODES, FAIL_TRANSACTION), responses(&NODES, "!3B001")),
        ];
        let flow = run(read, MismatchPolicy::default(), &steps);
        assert!(flow.transaction_failed && flow.error == Some(FlowError::ServerError(b"22012".to_vec())));
        let alone =
            ReplicationFlow { is_autocommit_read: true, ..ReplicationFlow::new(TargetNodes::One, false) };
        assert!(
            !run(alone, MismatchPolicy::default(), &steps[..1]).transaction_failed,
            "it has its own transaction"
        );
    }

    #[test]
    fn difference_is_rolled_back_or_detaches_the_node() {
        let second = (FlowStep::SendMessages(vec![1]), responses(&[1], "UPDATE 1"));
        let differ = (FlowStep::SendMessages(vec![2]), responses(&[2], "UPDATE 2"));
        let first = (FlowStep::SendMessages(vec![0]), responses(&[0], "UPDATE 1"));
        let steps = [
            first.clone(),
            second.clone(),
            differ.clone(),
            (send_statement(&NODES, "ROLLBACK"), responses(&NODES, "ROLLBACK")),
        ];
        let flow = run(ReplicationFlow::new(TargetNodes::All, true), MismatchPolicy::default(), &steps);
        assert_eq!(flow.error, Some(FlowError::ResultsDiffer { only_row_counts: true }));

        let open =
            ReplicationFlow { in_client_transaction: true, ..ReplicationFlow::new(TargetNodes::All, false) };
        let steps = [
            first.clone(),
            second.clone(),
            differ.clone(),
            (send_statement(&NODES, FAIL_TRANSACTION), responses(&NODES, "!3B001")),
        ];
        assert!(run(open, MismatchPolicy::default(), &steps).transaction_failed);

        let policy = MismatchPolicy { detach_on_row_count_mismatch: true, ..MismatchPolicy::default() };
        let steps = [
            first,
            second,
            differ,
            (send_statement(&[1], "COMMIT"), responses(&[1], "")),
            (send_statement(&[0], "COMMIT"), responses(&[0], "")),
        ];
        let flow = run(ReplicationFlow::new(TargetNodes::All, true), policy, &steps);
        assert_eq!((flow.error, flow.diverged), (None, vec![2]));
    }

    #[test]
    fn client_commit_reaches_the_main_node_last() {
        let commit = || ReplicationFlow {
            in_client_transaction: true,
            ..ReplicationFlow::new(TargetNodes::EndTransaction("COMMIT"), false)
        };
        let steps = [
            (send_statement(&[1, 2], "COMMIT"), responses(&[1, 2], "COMMIT")),
            (FlowStep::SendMessages(vec![0]), responses(&[0], "!40001")),
        ];
        let flow = run(commit(), MismatchPolicy::default(), &steps);
        assert_eq!((flow.error, flow.diverged), (None, vec![0]), "the others have committed");
        let steps = [
            (send_statement(&[1, 2], "COMMIT"), responses(&[1, 2], "!23503")),
            (send_statement(&[0], "ROLLBACK"), responses(&[0], "ROLLBACK")),
        ];
        let flow = run(commit(), MismatchPolicy::default(), &steps);
        assert!(flow.error.is_some() && flow.diverged.is_empty());
    }

    #[test]
    fn work_on_a_lost_node_is_repeated_once_if_not_forwarded() {
        let mut flow = ReplicationFlow::new(TargetNodes::All, true);
        flow.first_step(&NODES);
        assert_eq!(flow.on_node_lost(0, &[1, 2], false), FlowStep::SendMessages(vec![1]));
        assert_eq!(flow.on_node_lost(1, &[2], false), send_statement(&[2], "ROLLBACK"), "repeated only once");
        assert_eq!(flow.error, Some(FlowError::ConnectionLost(1)));
        let mut flow = ReplicationFlow::new(TargetNodes::One, false);
        flow.first_step(&[2]);
        assert_eq!(flow.on_node_lost(2, &[0, 1], true), FlowStep::Finish);
        assert_eq!(flow.error, Some(FlowError::ConnectionLost(2)));
    }

    #[test]
    fn unparsed_write_is_rolled_back_on_success() {
        let flow = ReplicationFlow { rejects_success: true, ..ReplicationFlow::new(TargetNodes::All, true) };
        let steps = [
            (FlowStep::SendMessages(vec![0]), responses(&[0], "INSERT 0 1")),
            (FlowStep::SendStatement(vec![0], "ROLLBACK"), responses(&[0], "ROLLBACK")),
        ];
        let flow = run(flow, MismatchPolicy::default(), &steps);
        assert_eq!((flow.error, flow.committed), (Some(FlowError::NotParsed), false));
    }
}
