//! Counts the time that servers spend on the logins and queries of this client, as a cost in `admin/gain.rs`.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::state::shm::Segment;

/// Most time that one request counts. A longer one waits, for example for a promotion or a frozen host.
const MAX_TIME: Duration = Duration::from_secs(1);

static SEGMENT: OnceLock<Segment> = OnceLock::new();

/// Makes all clients of this process and of its later children count in this segment.
pub fn count_in(segment: Segment) {
    SEGMENT.get_or_init(|| segment);
}

/// Measures the requests of one connection.
#[derive(Debug)]
pub(super) struct Meter {
    /// Delay of the network: the shortest time of any request, or of opening the socket.
    round_trip: Duration,
    sent: Option<Instant>,
}

impl Meter {
    /// `round_trip`: the time that opening the socket has taken.
    pub(super) fn new(round_trip: Duration) -> Meter {
        Meter { round_trip, sent: None }
    }

    pub(super) fn on_request(&mut self) {
        self.sent = Some(Instant::now());
    }

    pub(super) fn on_ready(&mut self) {
        if let Some((sent, segment)) = self.sent.take().zip(SEGMENT.get()) {
            let time = sent.elapsed();
            self.round_trip = self.round_trip.min(time);
            segment.gain.add_check(time.saturating_sub(self.round_trip).min(MAX_TIME));
        }
    }
}
