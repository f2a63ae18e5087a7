//! Steps of the clients, and the data that they receive.

use base::net::Owner;

use super::super::client::{LastRequest, Stage};
use super::super::event::Event;
use super::super::network::{Arrival, End, Peer};
use super::super::schedule::{MILLISECOND, SECOND};
use super::super::statement::Statement;
use super::World;

impl World {
    pub(super) fn step_client(&mut self, client: usize) {
        let now = self.now();
        if self.clients[client].stage == Stage::Disconnected {
            return self.connect_client(client);
        }
        if !self.clients[client].is_free() {
            return;
        }
        let it = &self.clients[client];
        let is_done = it.steps == 0 || now >= self.end_of_recovery();
        if self.scenario.pool_limit.is_some() && is_done && (it.may_be_pinned || !it.is_idle()) {
            // It would keep a server connection for ever.
            return self.reconnect_client(client, "the client is done");
        }
        let bytes = if self.now() >= self.end_of_recovery() {
            match self.final_steps[client] {
                0 if !self.clients[client].is_idle() => {
                    self.clients[client].send_statement(Statement::Rollback, now, &mut self.ledger)
                }
                0 => {
                    self.final_steps[client] = 1;
                    self.clients[client].write(now, &mut self.ledger)
                }
                _ => {
                    self.final_steps[client] = 2;
                    return;
                }
            }
        } else if self.clients[client].steps == 0 {
            let left = self.end_of_recovery() - now;
            self.network.schedule.after(left, Event::Client(client));
            return;
        } else {
            self.clients[client].next(now, &mut self.ledger)
        };
        let Some(connection) = self.clients[client].connection else { return };
        self.trace
            .note(now, || format!("client {client} sends: {}", self.clients[client].describe_outstanding()));
        self.network.send(connection, End::Worker, &bytes);
        if self.clients[client].is_leaving {
            self.reconnect_client(client, "the client sent Terminate");
        } else if self.scenario.cancels > 0 && self.dice.chance(self.scenario.cancels) {
            let delay = self.dice.below(6 * self.scenario.latency);
            self.network.schedule.after(delay, Event::Cancel(client));
        }
    }

    /// Cancels the request that the client has sent last. It goes on without waiting for the end of the cancel request.
    pub(super) fn cancel(&mut self, client: usize) {
        let Some(connection) = self.clients[client].connection.filter(|it| self.network.is_open(*it)) else {
            return;
        };
        let (it, now) = (&self.network.connections[connection], self.instant());
        if let (Owner::Client(slot), worker) = (it.owner, it.worker) {
            self.trace.note(self.now(), || format!("client {client} cancels"));
            self.clients[client].expect_cancellation();
            let tasks = self.workers[worker].cancel(&mut self.network, now, slot);
            self.run_worker_tasks(tasks);
        }
    }

    fn reconnect_client(&mut self, client: usize, reason: &'static str) {
        let Some(connection) = self.clients[client].connection else { return };
        self.network.close(connection, End::Peer, reason);
        let verdict = self.clients[client].disconnect(&mut self.ledger);
        self.check_result(client, verdict);
        self.network.schedule.after(MILLISECOND, Event::Client(client));
    }

    pub(super) fn connect_client(&mut self, client: usize) {
        let worker = self.dice.below(self.workers.len() as u64) as usize;
        let Some(slot) = self.workers[worker].reserve_slot() else {
            return self.network.schedule.after(SECOND, Event::Client(client));
        };
        let (connection, id) = self.network.open(worker, Owner::Client(slot), Peer::Client(client));
        let now = self.instant();
        self.workers[worker].add_client(slot, id, self.clients[client].endpoint, now);
        let packet = self.clients[client].connect(connection, self.network.schedule.now);
        self.network.send(connection, End::Worker, &packet);
    }

    pub(super) fn on_client_arrival(&mut self, client: usize, connection: usize, arrival: Arrival) {
        if self.clients[client].connection != Some(connection) {
            return;
        }
        let now = self.now();
        match arrival {
            Arrival::Bytes(bytes) => match self.clients[client].receive(&bytes, now, &mut self.ledger) {
                Ok(effects) => {
                    for line in effects.trace {
                        self.trace.note(now, || format!("client {client} receives: {line}"));
                    }
                    for complaint in effects.loss_errors {
                        self.check_loss_error(client, &complaint);
                    }
                    self.network.send(connection, End::Worker, &effects.send);
                    if effects.is_free {
                        self.count_recovered_requests(client);
                        let pause = self.dice.below(self.scenario.pause + 1);
                        self.network.schedule.after(pause, Event::Client(client));
                    }
                }
                Err(text) => self.fail(format!("client {client}: {text}")),
            },
            Arrival::Closed(_) => {
                if self.clients[client].is_mid_message() {
                    self.count_event("a message is truncated");
                }
                self.network.close(connection, End::Peer, "closed");
                let verdict = self.clients[client].closed(&mut self.ledger);
                self.check_result(client, verdict);
                let pause = self.dice.between(MILLISECOND, SECOND);
                self.network.schedule.after(pause, Event::Client(client));
            }
            Arrival::Connected | Arrival::Drained => {}
        }
    }

    /// Counts answers that needed another node than the one in use when the client asked.
    fn count_recovered_requests(&mut self, client: usize) {
        let LastRequest { at, reads, writes, failed: complained } = self.clients[client].last_request;
        if complained {
            return;
        }
        if reads && self.losses.iter().any(|loss| *loss > at) {
            self.count_event("a read succeeds despite a lost connection");
        }
        if writes && self.segment.nodes.primary().is_some() && self.supervisor.primary_since > at {
            self.count_event("a write succeeds on the next primary");
        }
    }
}
