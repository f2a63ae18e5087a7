//! Counts the time that servers spend on the logins and queries of this client, as a cost in `admin/gain.rs`.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::state::shm::{Cost, Purpose, Segment};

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
    purpose: Purpose,
    is_logged_in: bool,
}

impl Meter {
    /// Counts a login, whether it will succeed or not. `round_trip`: the time that opening the socket has taken.
    pub(super) fn new(purpose: Purpose, round_trip: Duration) -> Meter {
        let meter = Meter { round_trip, sent: None, purpose, is_logged_in: false };
        meter.count(Cost::of_login(Duration::ZERO));
        meter
    }

    pub(super) fn on_request(&mut self) {
        self.sent = Some(Instant::now());
    }

    /// Counts a step of the authentication.
    pub(super) fn on_challenge(&mut self) {
        if let Some(sent) = self.sent.replace(Instant::now()) {
            self.count(Cost { time: sent.elapsed(), ..Cost::default() });
        }
    }

    pub(super) fn on_ready(&mut self) {
        let Some(time) = self.sent.take().map(|sent| sent.elapsed()) else { return };
        if std::mem::replace(&mut self.is_logged_in, true) {
            self.round_trip = self.round_trip.min(time);
            self.count(Cost::of_query(time));
        } else {
            self.count(Cost { time, ..Cost::default() });
        }
    }

    fn count(&self, cost: Cost) {
        if let Some(segment) = SEGMENT.get() {
            let time = cost.time.saturating_sub(self.round_trip).min(MAX_TIME);
            segment.gain.add_cost(None, self.purpose, Cost { time, ..cost });
        }
    }
}
