//! Divides the descriptors of a worker, so that clients cannot take those that admitted sessions need for their servers.
//!
//! With a limit of 1,024, three nodes and shared connections, a worker keeps 99 for files, threads and cancel requests, and 57 for
//! clients that it refuses. Of the rest, 578 are for clients and 96 for each node. The limit applies to each process, so the
//! checks and the management ports have their own descriptors.
//!
//! A further client is accepted, because it may bring a cancel request or want the console, and because drivers expect an error
//! only after their startup message. If too many of them are silent, an old one gets its error at once.

use super::Worker;
use super::delayed_auth_errors::MAX_DELAYED_ERRORS;
use base::log::{Level, Line};
use base::sys::limits;

/// Descriptors for the event loop, listeners, files, parser processes, lookups and cancel requests. `auth_query` adds one per node.
const OWN: usize = 96;

/// Mailboxes of other workers that `OWN` includes.
const OWN_MAILBOXES: usize = 16;

/// Maximum number of clients that wait for their refusal.
const MAX_REFUSED: usize = 256;

/// Numbers of descriptors.
#[derive(Debug, Default, PartialEq, Eq)]
struct Shares {
    clients: usize,
    refused: usize,
    per_node: usize,
}

impl Shares {
    /// Divides `limit`. Unless sessions `can_queue` for connections, each may need one to every node.
    fn new(limit: usize, sessions: usize, nodes: usize, can_queue: bool) -> Shares {
        let sockets = limit - (OWN + nodes).min(limit / 2);
        let refused = (sockets / 16).clamp(1, MAX_REFUSED);
        let rest = sockets.saturating_sub(refused);
        let clients =
            if can_queue { rest / 3 * 2 } else { rest / (1 + nodes) }.clamp(1, sessions + MAX_DELAYED_ERRORS);
        Shares { clients, refused, per_node: (rest.saturating_sub(clients) / nodes.max(1)).max(1) }
    }
}

/// The descriptors of a worker.
#[derive(Default)]
pub(super) struct Descriptors {
    shares: Shares,
    has_warned: bool,
}

impl Worker {
    /// Computes the shares, at the start and after a reload.
    pub(super) fn divide_descriptors(&mut self) {
        let settings = self.sessions.pool.settings();
        let sessions = self.sessions.capacity();
        let workers = if self.sessions.pool.connections.shm.has_mailbox() {
            self.context.segment.sizes().workers
        } else {
            0
        };
        let further_mailboxes = workers.saturating_sub(OWN_MAILBOXES);
        let shares = Shares::new(
            limits::open_files().saturating_sub(further_mailboxes).max(OWN.min(limits::open_files())),
            sessions,
            settings.node_addresses.len(),
            settings.has_only_queues(),
        );
        // Relays may take half of the descriptors for servers.
        self.net.limit_relays(shares.per_node * settings.node_addresses.len() / 4);
        self.descriptors.shares = shares;
        self.reserve_relay_descriptors();
    }

    /// Takes the two descriptors of each relay from the shares of the nodes.
    pub(super) fn reserve_relay_descriptors(&mut self) {
        let pool = &mut self.sessions.pool;
        let relayed = (2 * self.net.relay_count()).div_ceil(pool.settings().node_addresses.len().max(1));
        pool.connections.descriptors_per_node =
            self.descriptors.shares.per_node.saturating_sub(relayed).max(1);
    }

    /// True if the clients use their whole share. A failed login has its descriptor until its delayed error is sent.
    pub(super) fn lacks_descriptors(&self) -> bool {
        self.sessions.client_count() + self.delayed_errors.count() >= self.descriptors.shares.clients
    }

    /// True if this worker would refuse a client that another one may admit. The worker with the fewest sessions never leaves one.
    pub(super) fn leaves_clients_to_others(&self) -> bool {
        let fewer_than = self.row.sessions.min(self.descriptors.shares.clients as u64);
        self.lacks_descriptors() && self.other_workers().any(|it| it.listens && it.sessions < fewer_than)
    }

    /// Frees descriptors for a new client if that is necessary. Returns false if the client must be refused.
    pub(super) fn make_room_for_client(&mut self) -> bool {
        let Shares { clients, refused, .. } = self.descriptors.shares;
        if self.lacks_descriptors() {
            self.sessions.limit_unfinished_logins(&mut self.net, true);
            self.end_stalled_login();
            self.run_session_tasks();
        }
        if self.net.count() >= clients + refused
            && self.net.count() >= clients + refused + self.sessions.pool.slots().count()
        {
            self.net.drop_closing();
        }
        if self.lacks_descriptors() && !std::mem::replace(&mut self.descriptors.has_warned, true) {
            Line::new(
                Level::Warning,
                format!("the limit of open files allows only {clients} clients in a worker"),
            )
            .hint("Raise the limit (ulimit -Hn, LimitNOFILE), or num_init_children.")
            .emit();
        }
        !self.must_refuse_clients()
    }

    /// True if there are no descriptors or no memory for a new client.
    pub(super) fn must_refuse_clients(&self) -> bool {
        self.lacks_descriptors() || self.memory.is_exhausted
    }

    /// Keeps the logins of surplus clients within their share of the descriptors, and a slot free for the next client.
    pub(super) fn limit_surplus_logins(&mut self) {
        self.sessions.limit_surplus_logins(&mut self.net, self.descriptors.shares.refused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_keep_their_share_of_the_descriptors() {
        assert_eq!(Shares::new(1024, 5000, 3, true), Shares { clients: 578, refused: 57, per_node: 96 });
        assert_eq!(Shares::new(1024, 5000, 3, false), Shares { clients: 217, refused: 57, per_node: 217 });
        assert_eq!(Shares::new(0, 1, 0, false), Shares { clients: 1, refused: 1, per_node: 1 });
        assert!(Shares::new(usize::MAX, 5000, 128, true).clients > 5000);
    }
}
