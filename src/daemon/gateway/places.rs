//! Divides the descriptors of a gateway process.
//!
//! | Part | Use | When it is full |
//! |---|---|---|
//! | 1/8 | clients, as an equal *reserve* for each cluster | the cluster borrows |
//! | 3/8 | clients, lent to any cluster | a waiting client of a larger borrower is refused, or else the new one |
//! | 1/8 | greetings | an old one ends |
//! | 1/16 | copies of cancel requests, in equal parts for the clusters | the request waits for that cluster |
//! | 1/16 | cancel requests that wait | the oldest one ends |
//!
//! The rest is for files, for the senders of copied cancel requests, and for closing connections.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use super::greeting::Refusal;
use super::queue::{Queue, Waiting};
use super::too_many_clients;

/// Clients of one process that have not named their database. Each may have the buffers of a handshake, about 50 kB.
const MAX_GREETINGS: usize = 2000;

/// Counts a descriptor towards a cluster, for as long as it exists. The queue of the cluster has the original.
#[derive(Clone, Default)]
pub(super) struct Place(Rc<()>);

impl Place {
    /// Returns the number of clones.
    pub(super) fn taken(&self) -> usize {
        Rc::strong_count(&self.0) - 1
    }
}

/// The limit of descriptors.
#[derive(Clone, Copy)]
pub(super) struct OpenFiles(pub(super) usize);

impl OpenFiles {
    pub(super) fn for_greetings(self) -> usize {
        MAX_GREETINGS.min(self.0 / 8)
    }

    pub(super) fn for_waiting_cancels(self) -> usize {
        self.for_greetings() / 2
    }

    /// Returns the part of one of this many clusters.
    pub(super) fn for_cancel_copies(self, clusters: usize) -> usize {
        (self.0 / 16).div_ceil(clusters.max(1))
    }

    /// Returns a place for a client of `cluster`, which is one of `cluster_count`.
    pub(super) fn take_place(
        self,
        cluster: &str,
        cluster_count: usize,
        queues: &mut BTreeMap<String, Queue>,
        paused: &mut VecDeque<Waiting>,
    ) -> Result<Place, Refusal> {
        let reserve = (self.0 / 8).div_ceil(cluster_count);
        let place = queues.entry(cluster.to_owned()).or_default().client_places.clone();
        loop {
            let lent: usize =
                queues.values().map(|it| it.client_places.taken().saturating_sub(reserve)).sum();
            if place.taken() <= reserve || lent <= self.0 / 8 * 3 {
                return Ok(place);
            }
            // Clients pile up for a frozen or paused cluster. They must not keep what a working one needs.
            let lists = queues.values_mut().map(|queue| &mut queue.waiting).chain([&mut *paused]);
            let displaced = lists
                .max_by_key(|list| places_of_newest(list))
                .filter(|list| places_of_newest(list) > place.taken())
                .and_then(|list| list.pop_back());
            let refusal = too_many_clients("the gateway has no open files left (ulimit -Hn, LimitNOFILE)");
            match displaced {
                Some(waiting) => waiting.refuse(&refusal),
                None => return Err(refusal),
            }
        }
    }
}

/// Returns how many places the cluster of the newest client has; 0 if no client waits.
fn places_of_newest(list: &VecDeque<Waiting>) -> usize {
    list.back().filter(|it| it.startup.is_some()).map_or(0, |it| it.place.taken())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use base::net::inbox::Arrival;
    use base::net::{Peer, Socket};
    use base::wire::startup::{self, FirstPacket};

    /// Takes all places that one of four clusters gets. Each has a reserve of 2, and 24 can be lent.
    fn take_all(cluster: &str, queues: &mut BTreeMap<String, Queue>) -> Vec<Place> {
        std::iter::from_fn(|| OpenFiles(64).take_place(cluster, 4, queues, &mut VecDeque::new()).ok())
            .collect()
    }

    fn waiting_client(place: Place) -> Waiting {
        let Ok(FirstPacket::Startup(startup)) = startup::parse(b"\0\0\0\x10\0\x03\0\0user\0u\0\0") else {
            panic!("not a startup packet");
        };
        let (socket, _) = Socket::pair().unwrap();
        let arrival = Arrival::of(&socket, Peer::Local, false);
        Waiting { socket, arrival, startup: Some(startup), accepted_at: Instant::now(), place }
    }

    #[test]
    fn cluster_borrows_all_but_the_reserves() {
        let mut queues = BTreeMap::new();
        let busy = take_all("busy", &mut queues);
        assert_eq!(busy.len(), 26);
        assert_eq!(take_all("other", &mut queues).len(), 2);
        drop(busy);
        assert_eq!(take_all("other", &mut queues).len(), 26);
    }

    #[test]
    fn waiting_clients_return_borrowed_places() {
        let mut queues = BTreeMap::new();
        let places = take_all("frozen", &mut queues);
        queues.get_mut("frozen").unwrap().waiting.extend(places.into_iter().map(waiting_client));
        assert!(take_all("frozen", &mut queues).is_empty());
        assert_eq!(take_all("other", &mut queues).len(), 14);
        assert_eq!(queues["frozen"].waiting.len(), 14);
    }
}
