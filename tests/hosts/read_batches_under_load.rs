//! Read batches next to writes, DDL, cancel requests, switchovers and crashes. The variable BATCHED_READS sets the number
//! of reads.

use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use super::operations_under_load::{Fixture, count};
use crate::harness::load::{self, Load, WorkError};
use crate::harness::promtool::Page;
use crate::harness::seeds::short_or_full;
use crate::harness::{Client, rest, wait};

const READERS: usize = 60;

/// Readers that also write their own row, and readers that cancel some of their reads.
const WRITERS: usize = 3;
const CANCELLERS: usize = 3;

/// Reads between two changes of the primary.
const READS_PER_FAILOVER: u64 = 50_000;

const TABLE: &str = "CREATE TABLE items AS SELECT n, 0::bigint AS version FROM generate_series(0, 99) AS n;
    ALTER TABLE items ADD PRIMARY KEY (n)";

const DDL: [&str; 4] = [
    "ALTER TABLE items ADD IF NOT EXISTS more int",
    "CREATE INDEX IF NOT EXISTS by_version ON items (version)",
    "ALTER TABLE items DROP IF EXISTS more",
    "DROP INDEX IF EXISTS by_version",
];

/// What a reader remembers between its rounds.
#[derive(Default)]
struct Reader {
    /// The version that it has committed last.
    written: u64,
    /// True if its current session has the named statement.
    is_prepared: bool,
}

/// Sends a read with a unique answer. The number of the client selects the protocol.
fn send_read(client: &mut Client, number: usize, reader: &mut Reader, key: &str, token: &str) {
    const TEXT: &str = "SELECT n, $2::bigint, version FROM items WHERE n = $1";
    match number % 3 {
        0 => client.simple(&TEXT.replace("$1", key).replace("$2", token)),
        1 => client.parse("", TEXT).bind("", "", &[key, token]).describe('P', "").execute("", 0).sync(),
        _ => {
            if !std::mem::replace(&mut reader.is_prepared, true) {
                client.parse("read", TEXT).sync().send().read_until_ready().succeeded();
            }
            client.bind("", "read", &[key, token]).describe('P', "").execute("", 0).sync()
        }
    }
    .send();
}

/// Reads a row, and checks the answer.
fn read_row(client: &mut Client, number: usize, round: u64, reader: &mut Reader) -> Result<(), WorkError> {
    let (is_writer, is_canceller) = (number < WRITERS, number >= READERS - CANCELLERS);
    let key = if is_writer { number as u64 } else { (number as u64 + round * 7) % 100 }.to_string();
    if is_writer && round % 20 == 19 {
        let update = format!("UPDATE items SET version = version + 1 WHERE n = {key} RETURNING version");
        // A write whose server crashes ends its session, and the next round has a new one.
        let reply =
            load::run(client, &update).inspect_err(|error| reader.is_prepared &= !error.is_fatal())?;
        reader.written = reply.value().unwrap().parse().unwrap();
    }
    let token = (round * 100 + number as u64).to_string();
    send_read(client, number, reader, &key, &token);
    if is_canceller && round % 10 == 9 {
        client.cancel();
    }
    let reply = client.read_until_ready();
    if is_canceller && reply.error().is_some_and(|error| error.code == "57014") {
        return Ok(());
    }
    let reply = reply.succeeded();
    assert_eq!(reply.kinds(), ["TDCZ", "12TDCZ", "2TDCZ"][number % 3], "client {number}, round {round}");
    let row: Vec<String> = reply.rows().remove(0).into_iter().flatten().collect();
    assert_eq!(row[..2], [key, token]);
    assert!(row[2].parse::<u64>().unwrap() >= reader.written, "client {number} misses its write");
    Ok(())
}

#[test]
fn no_read_gets_a_wrong_lost_or_repeated_answer() {
    let reads = count("BATCHED_READS", short_or_full(3_000, 10_000)) as u64;
    let mut fixture = Fixture::new(|conf| {
        let conf = conf.set("sessions_per_child", "100").set("statement_level_load_balance", "off");
        conf.set("read_after_write", "session").set("rest_api_enabled", "on")
    });
    fixture.cluster.prepare("postgres", TABLE);
    let target = fixture.balancer.target("postgres");
    let states: Vec<Mutex<Reader>> = (0..READERS).map(|_| Mutex::default()).collect();
    let readers = Load::start(&target, READERS, move |client, number, round| {
        read_row(client, number, round, &mut states[number].lock().unwrap())
    });
    let changer = Load::start(&target, 1, |client, _, round| {
        thread::sleep(Duration::from_millis(500));
        load::run(client, DDL[round as usize % DDL.len()]).map(drop)
    });
    let failovers = (reads / READS_PER_FAILOVER).max(2);
    for part in 1..=failovers + 1 {
        let end = readers.completed_rounds() + reads.div_ceil(failovers + 1);
        wait::until("the reads", 10 * wait::LIMIT, || (readers.completed_rounds() >= end).then_some(()));
        match part {
            _ if part > failovers => break,
            _ if part % 2 == 0 => fixture.kill_primary(),
            _ => fixture.switch_over(),
        }
        fixture.settle();
    }
    let (readers, changer) = (readers.finish(), changer.finish());
    for report in [&readers, &changer] {
        assert!(report.disconnects.is_empty(), "{:?}", report.disconnects);
        // Only writes fail, if their server crashes.
        assert!(report.errors.iter().all(|(_, error)| error.code.starts_with("08")), "{:?}", report.errors);
    }
    let metrics = Page::parse(&rest::get(&fixture.balancer, "/metrics").body);
    let [batched, repeated] =
        ["batched", "repeated"].map(|it| metrics.sum(&format!("pgbalancer_{it}_reads_total")));
    eprintln!(
        "{} reads, {batched} in batches, {repeated} sent again; {} DDL statements, {failovers} failovers",
        readers.completed_rounds, changer.completed_rounds
    );
    assert!(batched > 0.0);
}
