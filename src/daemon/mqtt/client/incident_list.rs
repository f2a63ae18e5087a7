//! Decides when the retained list of the open incidents is published again.

use std::time::{Duration, Instant};

use admin::IncidentReport;

/// Least time between two lists with the same incidents. Their texts can change every second, as in "up to 31 s behind".
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The last list that was queued for the broker.
pub(super) struct QueuedList {
    pub(super) incidents: Vec<IncidentReport>,
    pub(super) at: Instant,
    /// Messages that the queue had dropped until then.
    pub(super) dropped: u64,
}

impl QueuedList {
    /// True if the current incidents must be published. `dropped`: the messages that the queue has dropped until now.
    pub(super) fn is_outdated(&self, current: &[IncidentReport], dropped: u64, now: Instant) -> bool {
        if !self.incidents.iter().map(|it| it.id).eq(current.iter().map(|it| it.id)) {
            return true;
        }
        // If the full queue has dropped the list, the broker would keep an earlier one for ever.
        now >= self.at + REFRESH_INTERVAL && (self.incidents != current || dropped != self.dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Severity;

    fn lag(id: u64, summary: &str) -> IncidentReport {
        IncidentReport {
            id,
            kind: "lag",
            severity: Severity::Warning,
            subject: String::new(),
            summary: summary.to_owned(),
            cause: String::new(),
            started_at: 0.0,
            ended_at: None,
        }
    }

    #[test]
    fn other_incidents_are_published_at_once_and_other_texts_later() {
        let list = QueuedList { incidents: vec![lag(1, "10 s")], at: Instant::now(), dropped: 0 };
        for (current, dropped, expected) in [
            (vec![lag(1, "10 s")], 0, [false, false]),
            (vec![lag(1, "11 s")], 0, [false, true]),
            (vec![lag(1, "10 s")], 1, [false, true]),
            (vec![lag(2, "10 s")], 0, [true, true]),
            (vec![], 0, [true, true]),
        ] {
            let times = [list.at, list.at + REFRESH_INTERVAL];
            assert_eq!(times.map(|now| list.is_outdated(&current, dropped, now)), expected, "{current:?}");
        }
    }
}
