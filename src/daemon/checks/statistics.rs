//! Sends statistics of clients and statements as an event every `mqtt_publish_interval`. Called by the
//! replication check, which always runs; reads only shared memory.

use std::time::Instant;

use admin::{AccessLevel, Context, sessions, state_text};
use base::sys::clock;
use state::config::Config;
use state::shm::{EventKind, EventNote, Segment, SessionStatus};

/// Counters at the time of the last event.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    statements: u64,
    micros: u64,
}

/// Interval and last counters of the statistics events.
#[derive(Default)]
pub(super) struct Statistics {
    last: Option<Sample>,
}

impl Statistics {
    /// Returns when the next event is due.
    pub(super) fn due(&self, config: &Config) -> Option<Instant> {
        Some(self.last?.at + config.mqtt_publish_interval?)
    }

    /// Returns an event if one is due.
    pub(super) fn next_event(
        &mut self,
        segment: &Segment,
        config: &Config,
        now: Instant,
    ) -> Option<EventNote> {
        if config.mqtt_publish_interval.is_none() || self.due(config).is_some_and(|due| now < due) {
            return None;
        }
        let micros = config.backends().iter().map(|backend| segment.traffic.micros(backend.id)).sum();
        let sample = Sample { at: now, statements: statements(segment, config), micros };
        // The first event needs earlier counters to compare with.
        let before = self.last.replace(sample)?;
        let context = Context {
            segment,
            config,
            access: AccessLevel::Viewer,
            session: None,
            now: clock::unix_seconds(),
        };
        let idle_text = state_text(SessionStatus::Idle);
        let mut total = 0;
        let mut idle = 0;
        for session in sessions(&context) {
            total += 1;
            idle += u64::from(session.state == idle_text);
        }
        let values = [
            total,
            total - idle,
            idle,
            sample.statements.saturating_sub(before.statements),
            sample.micros.saturating_sub(before.micros),
            u64::try_from(now.saturating_duration_since(before.at).as_millis()).unwrap_or(u64::MAX),
        ];
        Some(EventNote { kind: EventKind::Statistics, values, ..EventNote::default() })
    }
}

/// Number of statements sent to all nodes.
pub(crate) fn statements(segment: &Segment, config: &Config) -> u64 {
    let of_node = |id| {
        let totals = segment.counters.node_totals(id);
        totals.select + totals.insert + totals.update + totals.delete + totals.ddl + totals.other
    };
    config.backends().iter().map(|backend| of_node(backend.id)).sum()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use state::shm::{SessionRow, Sizes, WorkerRow};

    #[test]
    fn event_contains_counts_since_the_last_one() {
        let sizes = Sizes { workers: 1, sessions_per_worker: 3, nodes: 1, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        let text = "backend_hostname0 = 'a'\nbackend_port0 = 5432\nmqtt_publish_interval = 10\n";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgbalancer.conf");
        std::fs::write(&path, text).unwrap();
        let mut config = state::config::load(&path).ok().unwrap().config;
        segment.workers.set(0, &WorkerRow { pid: 5, ..WorkerRow::default() });
        for (slot, status) in [(0, SessionStatus::Idle), (2, SessionStatus::IdleInTransaction)] {
            segment.sessions.set(0, slot, &SessionRow { status, user: "a".into(), ..SessionRow::default() });
        }
        let mut statistics = Statistics::default();
        let start = Instant::now();
        let mut at = |config: &Config, seconds| {
            statistics
                .next_event(&segment, config, start + Duration::from_secs(seconds))
                .map(|note| note.values)
        };
        assert_eq!(at(&config, 0), None, "there is nothing to compare with");
        assert_eq!(at(&config, 9), None);
        assert_eq!(at(&config, 12), Some([2, 1, 1, 0, 0, 12_000]));
        assert_eq!(at(&config, 21), None);
        config.mqtt_publish_interval = None;
        assert_eq!(at(&config, 100), None);
    }
}
