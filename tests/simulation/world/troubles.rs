//! Start and end of the faults.

use base::types::NodeId;
use cluster::failover::Request;

use super::super::event::Event;
use super::super::network::{End, Peer};
use super::super::postgres::WrongState;
use super::super::scenario::{Command, Fault, FaultKind, OperatorRequest};
use super::super::schedule::SECOND;
use super::super::worker::Worker;
use super::World;

impl World {
    pub(super) fn start_fault(&mut self, fault: usize) {
        let Fault { kind, duration, .. } = self.scenario.faults[fault];
        if self.are_faults_over() {
            return;
        }
        self.trace.note(self.now(), || format!("fault {fault}: {kind:?}"));
        self.losses.push(self.now());
        if self.clients.iter().any(|client| client.waits_since.is_some()) {
            self.count_event(kind.name());
        }
        self.network.schedule.after(duration, Event::EndFault(fault));
        match kind {
            FaultKind::Kill(node) => {
                self.cluster.nodes[node].crash();
                self.end_connections(node, "connection reset by peer");
                self.schedule_standby_removal(node);
            }
            FaultKind::Stop(node) => {
                self.stop(node);
                self.schedule_standby_removal(node);
            }
            FaultKind::Hang(node) => {
                self.cluster.nodes[node].is_stalled = true;
                self.schedule_standby_removal(node);
            }
            FaultKind::CutOff(node) => {
                self.cluster.nodes[node].is_silent = true;
                for connection in self.network.of_node(node) {
                    self.network.set_silent(connection, true);
                }
                self.schedule_standby_removal(node);
            }
            FaultKind::HalfOpen(node) => {
                for connection in self.network.of_node(node) {
                    self.network.set_silent(connection, true);
                }
            }
            FaultKind::Reset(node) => {
                for connection in self.network.of_node(node) {
                    self.network.reset(connection, "connection reset by peer");
                }
            }
            FaultKind::WrongState(node, lies) => {
                if self.cluster.nodes[node].storage.is_standby {
                    self.cluster.nodes[node].storage.wrong_state = lies;
                }
            }
            FaultKind::ClientDisconnect(client) => {
                if let Some(connection) = self.clients[client].connection {
                    let verdict = self.clients[client].disconnect(&mut self.ledger);
                    self.check_result(client, verdict);
                    self.network.close(connection, End::Peer, "the client disconnected");
                    self.network.schedule.after(duration, Event::Client(client));
                }
            }
            FaultKind::SlowClient(client) => {
                if let Some(connection) = self.clients[client].connection {
                    self.network.set_silent(connection, true);
                }
            }
            FaultKind::KillWorker(worker) => self.kill_worker(worker),
            FaultKind::Upgrade => {
                for worker in 0..self.workers.len() {
                    let now = self.instant();
                    let tasks = self.workers[worker].drain(&mut self.network, now);
                    self.run_worker_tasks(tasks);
                }
            }
            FaultKind::Operator(wish) => {
                self.send_operator_request(wish);
                // Without a switchover by the program, the operator promotes the server itself, and repeats the
                // request at the end of the fault.
                if let OperatorRequest::Promote { node, .. } = wish {
                    self.switch_over(Some(node));
                }
            }
            FaultKind::Command(command, count) => (0..count).for_each(|_| self.send_command(command)),
            FaultKind::ExternalSwitchover => self.switch_over(None),
        }
    }

    /// Stops the primary cleanly and promotes a standby that has received all of its WAL.
    fn switch_over(&mut self, preferred: Option<NodeId>) {
        let leader = self.cluster.leader;
        if !self.cluster.nodes[leader].is_well() {
            return;
        }
        let Some(next) = self.cluster.candidate(preferred) else { return };
        if preferred.is_some_and(|preferred| preferred != next) || !self.cluster.catch_up(next) {
            return;
        }
        self.stop(leader);
        self.promote(next);
        let delay = self.dice.between(SECOND / 10, 3 * SECOND);
        self.network.schedule.after(delay, Event::Restart(leader));
    }

    /// Kills a worker (kill -9).
    fn kill_worker(&mut self, worker: usize) {
        let relay = (0..self.network.connections.len()).find_map(|number| self.network.relay(number));
        let worker = relay.unwrap_or(worker % self.workers.len());
        self.trace.note(self.now(), || format!("worker {worker} is killed"));
        self.replace_worker(worker);
    }

    /// Closes the remaining sockets of a worker that has ended, and starts its successor.
    pub(super) fn replace_worker(&mut self, worker: usize) {
        let relayed = self.network.end_worker(worker);
        if relayed > 1 {
            // A read can lose one of these connections, and another one when it is replayed.
            self.losses.push(self.now());
        }
        if relayed > 0 {
            self.count_event("a relay is killed");
        }
        for connection in 0..self.network.connections.len() {
            if self.network.connections[connection].worker != worker || !self.network.is_open(connection) {
                continue;
            }
            self.network.close(connection, End::Worker, "the worker was killed");
            if let Peer::Client(client) = self.network.connections[connection].peer
                && self.clients[client].connection == Some(connection)
            {
                self.clients[client].expect_end();
            }
        }
        self.segment.clear_worker(worker);
        let (seed, room) = (self.dice.next(), self.scenario.clients * 2);
        // The clocks of all workers have the same origin.
        self.workers[worker] = Worker::new(worker, seed, &self.config, self.segment, room, self.base);
    }

    /// Stops a server by a fast shutdown.
    pub(in crate::simulation) fn stop(&mut self, node: NodeId) {
        self.losses.push(self.now());
        for (connection, process) in &mut self.cluster.nodes[node].processes {
            process.terminate("57P01", "terminating connection due to administrator command");
            self.network.send(*connection, End::Worker, &std::mem::take(&mut process.sent));
        }
        self.cluster.nodes[node].crash();
        for connection in self.network.of_node(node) {
            self.network.close(connection, End::Peer, "the server closed the connection");
        }
    }

    /// Starts a server again.
    pub(super) fn restart(&mut self, node: NodeId) {
        self.cluster.nodes[node].is_up = true;
        let delay = self.dice.between(0, 5 * SECOND);
        self.network.schedule.after(delay, Event::Rejoin(node));
    }

    /// Lets the leader detect after a while that a standby is unreachable.
    pub(super) fn schedule_standby_removal(&mut self, node: NodeId) {
        let delay = self.dice.between(SECOND / 2, 4 * SECOND);
        self.network.schedule.after(delay, Event::DropSyncStandby(node));
    }

    pub(super) fn end_fault(&mut self, fault: usize) {
        let kind = self.scenario.faults[fault].kind;
        self.trace.note(self.now(), || format!("fault {fault} ends"));
        self.losses.push(self.now());
        let nodes = &mut self.cluster.nodes;
        match kind {
            FaultKind::Kill(node) | FaultKind::Stop(node) => nodes[node].is_up = true,
            FaultKind::Hang(node) => {
                nodes[node].is_stalled = false;
                self.wake_processes(node);
            }
            FaultKind::HalfOpen(node) => {
                for connection in self.network.of_node(node) {
                    self.network.reset_if_silent(connection);
                }
            }
            FaultKind::CutOff(node) => {
                nodes[node].is_silent = false;
                for connection in self.network.of_node(node) {
                    self.network.set_silent(connection, false);
                }
            }
            FaultKind::WrongState(node, _) => nodes[node].storage.wrong_state = WrongState::default(),
            FaultKind::SlowClient(client) => {
                for connection in 0..self.network.connections.len() {
                    if self.network.connections[connection].peer == Peer::Client(client) {
                        self.network.set_silent(connection, false);
                    }
                }
            }
            FaultKind::Operator(OperatorRequest::Detach { node, .. }) if self.is_cluster_member(node) => {
                self.send_request(Request::Attach { node });
            }
            FaultKind::Reset(_)
            | FaultKind::ClientDisconnect(_)
            | FaultKind::KillWorker(_)
            | FaultKind::Upgrade => {}
            FaultKind::Operator(wish @ OperatorRequest::Promote { .. }) => self.send_operator_request(wish),
            FaultKind::Command(Command::Pause, _) => self.set_paused(false),
            FaultKind::Operator(_) | FaultKind::Command(..) | FaultKind::ExternalSwitchover => {}
        }
        if let FaultKind::Kill(node)
        | FaultKind::Stop(node)
        | FaultKind::Hang(node)
        | FaultKind::CutOff(node) = kind
        {
            let delay = self.dice.between(0, 5 * SECOND);
            self.network.schedule.after(delay, Event::Rejoin(node));
            self.schedule_stream(node);
            for standby in self.cluster.lagging_standbys(node) {
                self.schedule_stream(standby);
            }
        }
    }
}
