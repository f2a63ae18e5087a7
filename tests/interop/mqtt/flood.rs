//! Ten thousand events at once: the publisher with its own shared-memory segment and a real broker.

use std::time::{Duration, Instant};

use daemon::mqtt::client::Publisher;
use state::config::Config;
use state::shm::{EventKind, EventNote, Segment, Sizes};

use super::BTreeSet;
use crate::harness::mosquitto::Mosquitto;
use crate::harness::wait;

fn config(broker: &Mosquitto, queue: i64) -> Config {
    Config {
        mqtt_enabled: true,
        mqtt_port: i64::from(broker.port),
        mqtt_qos: 1,
        mqtt_queue_size: queue,
        ..Config::default()
    }
}

#[test]
fn ten_thousand_events_at_once_are_published_or_counted() {
    const ALL: u64 = 10_000;
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let segment = Segment::create(Sizes { nodes: 1, ..Sizes::default() }).unwrap();
    let mut publisher = Publisher::new(segment, config(&broker, 1000));
    let turn = |publisher: &mut Publisher| {
        publisher.advance(Instant::now());
        let row = segment.mqtt.get();
        assert!(row.queued <= 1000 + 16, "{row:?}");
        row
    };
    wait::until_true("the connection", || turn(&mut publisher).is_connected);
    let begun = Instant::now();
    for number in 0..ALL {
        segment.events.note_reported(&EventNote {
            kind: EventKind::HealthCheck,
            node: Some(0),
            ..EventNote::default()
        });
        if number % 1000 == 0 {
            segment.events.note(EventKind::Failover, Some(0), "0", "1", "");
        }
        // First often enough for the size of the event ring, and then not for a while, so that events are
        // missed.
        if number % 500 == 0 && number < ALL / 2 {
            turn(&mut publisher);
        }
    }
    let took = begun.elapsed();
    eprintln!("{ALL} events in {} ms", took.as_millis());
    let row = wait::until("all to be published", Duration::from_secs(60), || {
        // The MQTT process takes a turn at each acknowledgement, which is far more often than this wait calls us.
        let until = Instant::now() + Duration::from_secs(1);
        let turns = std::iter::repeat_with(|| turn(&mut publisher));
        turns.take_while(|_| Instant::now() < until).find(|row| row.queued == 0)
    });
    assert!(row.missed > 0 && row.refused == 0, "{row:?}");
    // Each event has two messages. The others are the online status, the snapshot of no nodes, and the missed
    // events.
    let made = 2 * (ALL + 10 - row.missed);
    let others = row.published + row.dropped - made;
    assert!((2..20).contains(&others), "{row:?}");
    wait::until_true("the last message", || {
        all.all().iter().any(|got| got.topic == "pgbalancer/health" && got.json()["id"] == ALL)
    });
    let got = all.all();
    let missed: u64 = got
        .iter()
        .filter(|got| got.topic == "pgbalancer/events/missed")
        .filter_map(|got| got.json()["missed"].as_u64())
        .sum();
    assert_eq!(missed, row.missed, "subscribers are told the number");
    let failovers: BTreeSet<u64> = got
        .iter()
        .filter(|got| got.topic == "pgbalancer/cluster/failover")
        .filter_map(|got| got.json()["id"].as_u64())
        .collect();
    assert_eq!(failovers, (1..=10).collect(), "rare events are not lost among many others");
    publisher.shut_down(Instant::now() + Duration::from_secs(5));
    all.wait_status("pgbalancer", "offline");
}
