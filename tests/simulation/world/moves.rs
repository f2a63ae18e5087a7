//! Mail between workers, and the limit for the server connections that move with it.

use base::types::NodeId;

use super::super::network::Peer;
use super::super::scenario::USER_LIMIT;
use super::World;

impl World {
    /// Passes the next mail to a worker, which must take over its connection or close it.
    pub(super) fn deliver_mail(&mut self, worker: usize) {
        let Some(mail) = self.network.receive_mail(worker) else { return };
        let (connection, relay) = (mail.connection.and_then(|id| self.network.number(id)), mail.relay);
        let (id, now) = (mail.connection, self.instant());
        self.trace.note(self.now(), || {
            format!("mail for worker {worker}: connection {connection:?}, relay {relay:?}")
        });
        let tasks = self.workers[worker].on_mail(&mut self.network, now, mail);
        self.run_worker_tasks(tasks);
        let Some(connection) = connection else { return };
        self.count_event(if relay.is_some() {
            "a connection moves with a relay"
        } else {
            "a connection moves"
        });
        // A connection that was sent on has another ID.
        let it = &self.network.connections[connection];
        if it.is_moving && Some(it.id) == id && self.network.is_open(connection) {
            self.fail(format!("worker {worker} has neither taken nor closed connection {connection}"));
        }
    }

    /// Counts a connection that has run a statement of a client. Others only log in or listen, and may exceed the limit.
    pub(super) fn check_pool_limit(&mut self, node: NodeId, connection: usize) {
        let Some((parameter, size)) = self.scenario.pool_limit else { return };
        if self.limited.contains_key(&connection) {
            return;
        }
        let it = &self.network.connections[connection];
        // The server does not know which name of the database the client has used.
        let mut slots = self.workers[it.worker].sessions.pool.slots();
        let Some((_, server)) = slots.find(|(_, server)| server.conn == it.id) else { return };
        let name = if parameter == USER_LIMIT { &server.key.user } else { &server.key.database }.clone();
        drop(slots);
        self.limited.retain(|number, _| self.network.is_open(*number));
        let is_counted = |(number, other): &(&usize, &String)| {
            **other == name && self.network.connections[**number].peer == Peer::Node(node)
        };
        let count = self.limited.iter().filter(is_counted).count() + 1;
        if count > size {
            self.fail(format!("node {node} serves {name} on {count} connections, but {parameter} is {size}"));
        } else if count == size {
            self.count_event("a pool is full");
        }
        self.limited.insert(connection, name);
    }
}
