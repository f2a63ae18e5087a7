//! Gives each cluster a copy of a cancel request.
//!
//! Copies have their own places, which clients cannot take. A request waits until a cluster has a free one. So a burst does not
//! need descriptors for all its copies at once, and a frozen cluster holds back only its own.

use std::rc::Rc;
use std::time::Instant;

use super::greeting::Greeting;
use super::places::Place;
use super::queue::Waiting;
use super::{Gateway, open_pair};
use base::net::inbox::Arrival;
use base::net::{ConnId, Net, Transport};
use state::config::MAIN_CLUSTER;

/// A cancel request. Each cluster that has not finished it has one reference, in its queue or in its copy.
pub(super) struct CancelRequest {
    client: ConnId,
    arrival: Arrival,
    pub(super) accepted_at: Instant,
}

impl CancelRequest {
    /// Ends the part of one cluster. The last one closes the connection, for which the client waits.
    pub(super) fn finish(self: Rc<Self>, net: &mut Net) {
        if Rc::strong_count(&self) == 1 {
            net.close(self.client);
        }
    }
}

/// The connection on which one cluster gets a request.
pub(super) struct CancelCopy {
    pub(super) request: Rc<CancelRequest>,
    _place: Place,
}

impl Gateway {
    /// Ends a greeting that has brought a cancel request.
    pub(super) fn enqueue_cancel_request(&mut self, client: ConnId) {
        let Some(Greeting { arrival, accepted_at, .. }) = self.greetings.remove(&client) else { return };
        let request = Rc::new(CancelRequest { client, arrival, accepted_at });
        for name in self.context.config.further_clusters().into_iter().chain([MAIN_CLUSTER]) {
            self.queues.entry(name.to_owned()).or_default();
        }
        // This includes removed clusters, which may still have sessions.
        for (cluster, queue) in &mut self.queues {
            if queue.cancel_requests.len() >= self.open_files.for_waiting_cancels()
                && let Some(oldest) = queue.cancel_requests.pop_front()
            {
                log_loss(cluster, "too many are waiting");
                oldest.finish(&mut self.net);
            }
            queue.cancel_requests.push_back(Rc::clone(&request));
        }
        self.needs_turn = true;
    }

    /// Makes the copies for which there are places. They go ahead of the waiting clients.
    pub(super) fn copy_cancel_requests(&mut self) {
        let limit = self.open_files.for_cancel_copies(self.queues.len());
        for (cluster, queue) in &mut self.queues {
            while queue.cancel_places.taken() < limit
                && let Some(request) = queue.cancel_requests.pop_front()
            {
                match open_pair(&mut self.net) {
                    Ok((copy, socket)) => {
                        queue.waiting.push_front(Waiting {
                            socket,
                            arrival: request.arrival.clone(),
                            startup: None,
                            accepted_at: request.accepted_at,
                            place: queue.cancel_places.clone(),
                        });
                        self.cancels
                            .insert(copy, CancelCopy { request, _place: queue.cancel_places.clone() });
                    }
                    Err((_, reason)) => {
                        log_loss(cluster, &reason);
                        request.finish(&mut self.net);
                    }
                }
            }
        }
    }

    /// Stops waiting for the other clusters, because the one with this copy has the session.
    pub(super) fn on_session_found(&mut self, found: ConnId) {
        let Some(client) = self.cancels.get(&found).map(|copy| copy.request.client) else { return };
        for (id, _) in self.cancels.extract_if(|id, copy| copy.request.client == client && *id != found) {
            self.net.close(id);
        }
        for queue in self.queues.values_mut() {
            queue.cancel_requests.retain(|request| request.client != client);
        }
        self.needs_turn = true;
    }
}

fn log_loss(cluster: &str, reason: &str) {
    base::log!(Log, "could not pass a cancel request to cluster \"{cluster}\": {reason}");
}
