//! The detectors in virtual time.

use super::*;
use routing::catalog::table_changes::TableChange;
use state::shm::{
    EventRow, LoginRefusal, NodeRow, NodeStatus, PgRole, Probe, RefusedClient, Ring, Segment, SessionRow,
    SessionStatus, Sizes, WaitRow, WorkerRow,
};

/// What happens in one second.
#[derive(Default)]
struct Second {
    written: u64,
    replayed: u64,
    refusals: u64,
    wait_millis: u64,
}

fn segment() -> Segment {
    Segment::create(Sizes { workers: 1, sessions_per_worker: 1, ..Sizes::default() }).unwrap()
}

/// Returns summary, start and end of the incidents of an hour.
fn run_hour(world: impl Fn(u64) -> Second) -> Vec<String> {
    let segment = segment();
    segment.workers.set(0, &WorkerRow { pid: 1, ..WorkerRow::default() });
    segment.sessions.set(
        0,
        0,
        &SessionRow { user: "a".into(), database: "b".into(), ..SessionRow::default() },
    );
    let (mut lag, mut logins, mut pools) = <(LagDetector, LoginDetector, PoolDetector)>::default();
    for at in 10..3610 {
        let second = world(at);
        let now = Now { monotonic: at * 1000, unix: at * 1000 };
        let node = |pg_role, replay_lsn| NodeRow {
            status: NodeStatus::Up,
            is_primary: pg_role == PgRole::Primary,
            probe: Probe { pg_role, replay_lsn, asked_at: at * 1_000_000, ..Probe::default() },
            ..NodeRow::default()
        };
        let nodes = [(0, node(PgRole::Primary, second.written)), (1, node(PgRole::Standby, second.replayed))];
        for _ in 0..second.refusals {
            segment.refused_logins.count(LoginRefusal::Password, &RefusedClient::default());
        }
        let wait = WaitRow { since_millis: now.unix - second.wait_millis, ..WaitRow::default() };
        segment.sessions.set_wait(0, 0, SessionStatus::AwaitingConnection, &wait);
        let notes = [
            lag.update(&nodes, now),
            logins.update(&segment.refused_logins, now),
            pools.update(&segment, now),
        ];
        for note in notes.concat() {
            segment.events.note_incident(&note, now.unix);
        }
    }
    let text = |EventRow { incident: it, .. }: EventRow| {
        format!("{}-{} {}", it.started_at_millis / 1000, it.seen_at_millis / 1000, it.summary)
    };
    segment.events.incidents().into_iter().map(text).collect()
}

#[test]
fn calm_hour_has_no_incident() {
    let busy = run_hour(|at| Second {
        written: at,
        replayed: at - at % 8,
        refusals: u64::from(at % 5 == 0) + 3 * u64::from(at % 600 == 0),
        wait_millis: if at % 30 < 2 { 2000 } else { 900 },
    });
    // The primary rarely writes, and each time stops inside a record.
    let idle = run_hour(|at| Second {
        written: at / 60 * 8 + 9,
        replayed: (at - 1) / 60 * 8 + 8,
        ..Second::default()
    });
    assert_eq!([busy, idle].concat(), [""; 0]);
}

#[test]
fn incidents_have_their_real_start_and_end() {
    let found = run_hour(|at| Second {
        written: at,
        replayed: if (100..=145).contains(&at) { 99 } else { at },
        refusals: if (200..288).contains(&at) { 2 } else { 0 },
        wait_millis: if (400..=460).contains(&at) { (at - 400) * 1000 } else { 0 },
    });
    let expected = [
        "100-145 node 1 up to 45 s behind the primary",
        "200-287 176 logins refused",
        "400-460 pool a@b blocked: 1 client waited up to 60 s",
    ];
    assert_eq!(found, expected);
}

#[test]
fn flapping_state_causes_no_flood() {
    let found = run_hour(|at| Second {
        refusals: if at % 40 == 0 && at <= 3000 { 20 } else { 0 },
        ..Second::default()
    });
    assert_eq!(found, ["40-40 20 logins refused", "80-3000 1480 logins refused"]);
}

#[test]
fn large_migration_names_the_dropped_index_first() {
    let mut detector = MigrationDetector::default();
    let now = Now { monotonic: 1, unix: 1 };
    detector.add(
        "shop",
        (0..500).map(|at| (TableChange::Created, format!("t\"{at}"))).collect(),
        600_000,
        now,
    );
    detector.add("shop", vec![(TableChange::IndexDropped, "orders".to_owned())], 0, now);
    let row = EventRow { reason: detector.notes(now)[0].cause.as_str().into(), ..EventRow::default() };
    assert_eq!(Vec::from_iter(row.changed_tables().take(2)), ["orders", "t'0"]);
    assert!(
        row.reason.as_str().ends_with("changed. The database was idle, so this may be up to 10 min older.")
    );
}

#[test]
fn events_of_other_versions_are_restored_as_far_as_valid() {
    let json = r#"{"events": [{"number": 4, "kind": "Failover"}, {"number": 5, "kind": "Future"}, {"number": 2},
        {"number": 18446744073709551615}, {"number": 6, "kind": "Reload"}]}"#;
    let segment = segment();
    assert_eq!(serde_json::from_str::<SavedEvents>(json).unwrap().restore(&segment, 0), 6);
    assert_eq!(
        Vec::from_iter(segment.events.since(Ring::Events, 0).rows.iter().map(|row| row.number)),
        [4, 6]
    );
}
