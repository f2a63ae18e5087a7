//! The history checker of the fault tests: clients append unique values and read them while the cluster changes.
//!
//! A value is the number of a client and of its round. Each client writes one value at a time, so the last round of each
//! client describes what a read has seen. `Verdict` lists all that a correct cluster would not have done.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::load::{self, Load, LoadReport, WorkError};
use super::seeds::short_or_full;
use super::server_watch::{ServerWatch, standbys_that_do_not_follow};
use super::{Client, ConnectTarget, wait};

/// Creates the table of the values. A unique index would hide duplicates.
pub(crate) const LEDGER: &str =
    "CREATE TABLE IF NOT EXISTS ledger (client int, round bigint); TRUNCATE ledger;
    CREATE INDEX IF NOT EXISTS by_client ON ledger (client, round)";

/// Clients per target that only read. They show whether reads continue while the writers wait.
const READERS: usize = 2;

/// Lets a client pause before a round. Otherwise the clients take the CPU time that the servers need.
fn pause() {
    std::thread::sleep(Duration::from_millis(short_or_full(80, 40)));
}

/// The number of a client, and its round.
pub(crate) type Value = (usize, u64);

/// What a client was told about its write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Acknowledged,
    Failed,
    Unknown,
}

struct Write {
    outcome: Outcome,
    ended: Instant,
    /// Timeline of the server, if it was asked for.
    timeline: Option<String>,
}

struct Read {
    client: usize,
    /// Distinguishes the connections of a client.
    session: u16,
    begun: Instant,
    ended: Instant,
    /// The last round of each writer; 0 if there is none.
    seen: Vec<u64>,
}

#[derive(Default)]
struct History {
    writes: BTreeMap<Value, Write>,
    reads: Vec<Read>,
    failed_reads: Vec<String>,
    has_timelines: bool,
}

/// Results of the checks. A value in a list of reads is the one that the read has missed.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    /// Acknowledged writes that the primary lacks.
    pub(crate) lost: Vec<Value>,
    /// Writes that were acknowledged after one on a later timeline. Needs `Workload::with_timelines`.
    pub(crate) late: Vec<Value>,
    pub(crate) duplicated: Vec<Value>,
    /// Writes that were reported as failed, and that the primary has or a read has seen.
    pub(crate) failed_but_applied: Vec<Value>,
    /// Reads without an earlier acknowledged write of their own client.
    pub(crate) stale_own_reads: Vec<Value>,
    /// Reads without an earlier acknowledged write of another client.
    pub(crate) stale_reads: Vec<Value>,
    /// Reads without a value that their session has read before.
    pub(crate) backward_reads: Vec<Value>,
    /// Errors of the clients that only read.
    pub(crate) failed_reads: Vec<String>,
    /// Pairs of nodes that were writable at the same time, and for how long.
    pub(crate) two_primaries: Vec<([usize; 2], Duration)>,
    /// Running standbys that get no WAL from the primary at the end.
    pub(crate) not_following: Vec<usize>,
    /// Longest time in which no write was acknowledged.
    pub(crate) without_writes: Duration,
    /// Longest time in which one of the clients that only read got no result.
    pub(crate) without_reads: Duration,
    /// Errors and lost connections of all clients.
    pub(crate) clients: LoadReport,
}

impl Verdict {
    /// Fails unless the primary has exactly the values that the clients were told of.
    #[track_caller]
    pub(crate) fn assert_durable(&self) {
        assert_eq!(self.lost, [], "acknowledged and lost");
        assert_eq!(self.duplicated, [], "applied more than once");
        assert_eq!(self.failed_but_applied, [], "reported as failed, but applied");
    }

    /// As `assert_durable`. Also fails after a stale read, or unless the servers form one cluster.
    #[track_caller]
    pub(crate) fn assert_sound(&self) {
        self.assert_durable();
        assert_eq!(self.stale_own_reads, [], "missed by a later read of the same client");
        assert_eq!(self.stale_reads, [], "missed by a later read of another client");
        assert_eq!(self.two_primaries, [], "writable at the same time");
        assert!(self.not_following.is_empty(), "do not follow the primary: {:?}", self.not_following);
    }

    /// Fails if a client was disconnected without a lost request, or got more than one error per crash, or one that a crash does not explain.
    #[track_caller]
    pub(crate) fn assert_only_open_transactions_failed(&self, limit: usize) {
        let LoadReport { disconnects, errors, .. } = &self.clients;
        assert!(disconnects.is_empty(), "{disconnects:?}");
        let is_expected = |code: &str| code.starts_with("08") || code.starts_with("40");
        assert!(errors.iter().all(|(_, error)| is_expected(&error.code)), "{errors:?}");
        assert!(errors.len() <= limit, "more than {limit} errors: {errors:?}");
    }
}

/// Running clients, and their history.
pub(crate) struct Workload {
    loads: Vec<Load>,
    history: Arc<Mutex<History>>,
    started: Instant,
    /// Direct targets by node ID.
    pub(crate) servers: Vec<ConnectTarget>,
    watch: ServerWatch,
}

impl Workload {
    /// Starts this number of writers for each target, and waits until they work. The table must exist (`LEDGER`).
    /// `servers`: direct targets by node ID.
    pub(crate) fn start(targets: &[ConnectTarget], writers: usize, servers: Vec<ConnectTarget>) -> Workload {
        let history = Arc::<Mutex<History>>::default();
        let all_writers = targets.len() * writers;
        let start = |(group, target): (usize, &ConnectTarget)| {
            let history = Arc::clone(&history);
            Load::start(target, writers + READERS, move |client, number, round| {
                pause();
                if number >= writers {
                    return read(
                        client,
                        all_writers + group * READERS + number - writers,
                        all_writers,
                        &history,
                    );
                }
                let writer = group * writers + number;
                write(client, (writer, round + 1), &history)?;
                read(client, writer, all_writers, &history)
            })
        };
        let loads = targets.iter().enumerate().map(start).collect();
        let watch = ServerWatch::start(&servers);
        let mut workload = Workload { loads, history, started: Instant::now(), servers, watch };
        workload.wait_writes();
        workload.started = Instant::now();
        workload
    }

    /// Lets each further write return the timeline of its server.
    pub(crate) fn with_timelines(self) -> Workload {
        self.history.lock().unwrap().has_timelines = true;
        self
    }

    /// Waits until each writer has had a further write acknowledged.
    pub(crate) fn wait_writes(&self) {
        let (since, writers) = (Instant::now(), self.loads.iter().map(|it| it.clients() - READERS).sum());
        wait::until("writes of all clients", wait::LIMIT * 2, || {
            let history = self.history.lock().unwrap();
            // The first one may have been answered before.
            let is_new = |write: &Write| write.outcome == Outcome::Acknowledged && write.ended > since;
            let has_written =
                |client| history.writes_of(client).rev().take(2).filter(|it| is_new(it.1)).count() == 2;
            (0..writers).all(has_written).then_some(())
        });
    }

    /// Returns the longest time since then in which no write was acknowledged.
    pub(crate) fn longest_pause_since(&self, since: Instant) -> Duration {
        let history = self.history.lock().unwrap();
        longest_gap(
            history.with_outcome(Outcome::Acknowledged).map(|value| history.writes[&value].ended),
            (since, Instant::now()),
        )
    }

    /// Returns each time of over a second without an acknowledged write: its begin after `since`, and its length.
    pub(crate) fn pauses_since(&self, since: Instant) -> Vec<(Duration, Duration)> {
        let history = self.history.lock().unwrap();
        let times = history.with_outcome(Outcome::Acknowledged).map(|value| history.writes[&value].ended);
        gaps(times, (since, Instant::now())).into_iter().filter(|(_, length)| length.as_secs() > 0).collect()
    }

    /// Returns the values that clients were told to have failed.
    pub(crate) fn failed_writes(&self) -> Vec<Value> {
        self.history.lock().unwrap().with_outcome(Outcome::Failed).collect()
    }

    /// Stops the clients, and compares their history with the servers. `primary`: the node that should be it.
    pub(crate) fn finish(self, primary: usize) -> Verdict {
        let period = (self.started, Instant::now());
        let clients = self.loads.into_iter().map(Load::finish).fold(LoadReport::default(), LoadReport::merge);
        let two_primaries = self.watch.finish();
        let rows =
            Client::connect(&self.servers[primary]).query("SELECT client, round FROM ledger").succeeded();
        let mut stored = BTreeMap::new();
        for row in rows.rows() {
            let number = |at: usize| row[at].as_deref().unwrap().parse::<u64>().unwrap();
            *stored.entry((number(0) as usize, number(1))).or_default() += 1;
        }
        let not_following = standbys_that_do_not_follow(&self.servers, primary);
        let verdict = self.history.lock().unwrap().check(&stored, period);
        eprintln!("no writes for {:?}, no reads for {:?}", verdict.without_writes, verdict.without_reads);
        Verdict { two_primaries, not_following, clients, ..verdict }
    }
}

/// Appends a value: in odd rounds in a transaction that reads first, else in autocommit mode.
fn write(client: &mut Client, value: Value, history: &Mutex<History>) -> Result<(), WorkError> {
    let mut insert = format!("INSERT INTO ledger VALUES ({}, {})", value.0, value.1);
    if history.lock().unwrap().has_timelines {
        insert += " RETURNING left(pg_walfile_name(pg_current_wal_lsn()), 8)";
    }
    let mut timeline = None;
    let mut run = |sql: &str| {
        load::run(client, sql).inspect(|reply| {
            if sql == insert {
                timeline = reply.rows().concat().pop().flatten()
            }
        })
    };
    let (before, commit): (&[&str], &str) = match value.1 % 2 {
        1 => (&["BEGIN", "SELECT count(*) FROM ledger WHERE client = -1", &insert], "COMMIT"),
        _ => (&[], &insert),
    };
    let (outcome, result) = match before.iter().try_for_each(|sql| run(sql).map(drop)) {
        Err(error) => (Outcome::Failed, Err(error)),
        Ok(()) => match run(commit) {
            Ok(reply) if reply.tags() == ["ROLLBACK"] => (Outcome::Failed, Ok(())),
            Ok(_) => (Outcome::Acknowledged, Ok(())),
            Err(WorkError::ErrorResponse(error)) if error.code != "08007" => {
                (Outcome::Failed, Err(WorkError::ErrorResponse(error)))
            }
            Err(error) => (Outcome::Unknown, Err(error)),
        },
    };
    history.lock().unwrap().writes.insert(value, Write { outcome, ended: Instant::now(), timeline });
    if result.as_ref().is_err_and(|error| !error.is_fatal()) {
        assert_eq!(load::run(client, "ROLLBACK")?.status(), 'I', "after {result:?}");
    }
    result
}

fn read(
    client: &mut Client,
    number: usize,
    writers: usize,
    history: &Mutex<History>,
) -> Result<(), WorkError> {
    let sql = format!(
        "SELECT coalesce((SELECT max(round) FROM ledger WHERE client = n), 0) FROM generate_series(0, {}) AS n",
        writers - 1
    );
    let (session, begun) = (client.local_port(), Instant::now());
    let record = |error: &WorkError| {
        if number >= writers {
            history.lock().unwrap().failed_reads.push(format!("{error:?}"));
        }
    };
    let rows = load::run(client, &sql).inspect_err(record)?.rows();
    let seen = rows.iter().map(|row| row[0].as_deref().unwrap().parse().unwrap()).collect();
    history.lock().unwrap().reads.push(Read { client: number, session, begun, ended: Instant::now(), seen });
    Ok(())
}

impl History {
    fn writes_of(&self, client: usize) -> impl DoubleEndedIterator<Item = (&Value, &Write)> {
        self.writes.range((client, 0)..(client + 1, 0))
    }

    fn with_outcome(&self, outcome: Outcome) -> impl Iterator<Item = Value> {
        self.writes.iter().filter(move |(_, write)| write.outcome == outcome).map(|(value, _)| *value)
    }

    fn late_writes(&self) -> Vec<Value> {
        let mut values: Vec<Value> = self.with_outcome(Outcome::Acknowledged).collect();
        values.sort_by_key(|value| self.writes[value].ended);
        let mut newest = &None;
        values.retain(|value| {
            let timeline = &self.writes[value].timeline;
            newest = newest.max(timeline);
            timeline.is_some() && timeline < newest
        });
        values
    }

    /// `stored`: how often the primary has each value. `period`: the time in which pauses count.
    fn check(&self, stored: &BTreeMap<Value, u32>, period: (Instant, Instant)) -> Verdict {
        let was_read = |(client, round): Value| self.reads.iter().any(|read| read.seen[client] == round);
        let acknowledged = || self.with_outcome(Outcome::Acknowledged);
        let mut verdict = Verdict {
            lost: acknowledged().filter(|value| !stored.contains_key(value)).collect(),
            late: self.late_writes(),
            duplicated: stored.iter().filter(|(_, count)| **count > 1).map(|(value, _)| *value).collect(),
            failed_but_applied: (self.with_outcome(Outcome::Failed))
                .filter(|value| stored.contains_key(value) || was_read(*value))
                .collect(),
            failed_reads: self.failed_reads.clone(),
            without_writes: longest_gap(acknowledged().map(|value| self.writes[&value].ended), period),
            ..Verdict::default()
        };
        let mut earlier: BTreeMap<(usize, u16), &Read> = BTreeMap::new();
        let mut readers: BTreeMap<usize, Vec<Instant>> = BTreeMap::new();
        for read in &self.reads {
            let before = earlier.insert((read.client, read.session), read);
            for (writer, seen) in read.seen.iter().copied().enumerate() {
                let mut later = self.writes.range((writer, seen + 1)..(writer + 1, 0));
                let next = later.find(|(_, write)| write.outcome == Outcome::Acknowledged);
                let missed = next.filter(|(_, write)| write.ended < read.begun).map(|(value, _)| *value);
                match writer == read.client {
                    true => verdict.stale_own_reads.extend(missed),
                    false => verdict.stale_reads.extend(missed),
                }
                let known = before.map(|before| before.seen[writer]).filter(|known| *known > seen);
                verdict.backward_reads.extend(known.map(|round| (writer, round)));
            }
            if read.client >= read.seen.len() {
                readers.entry(read.client).or_default().push(read.ended);
            }
        }
        let gaps = readers.into_values().map(|times| longest_gap(times.into_iter(), period));
        verdict.without_reads = gaps.max().unwrap_or(period.1 - period.0);
        verdict
    }
}

/// Returns the longest part of the period without any of these times.
fn longest_gap(times: impl Iterator<Item = Instant>, period: (Instant, Instant)) -> Duration {
    gaps(times, period).into_iter().map(|(_, length)| length).max().unwrap_or_default()
}

/// Returns begin and length of the parts of the period between these times.
fn gaps(times: impl Iterator<Item = Instant>, (start, end): (Instant, Instant)) -> Vec<(Duration, Duration)> {
    let mut times: Vec<Instant> = times.map(|time| time.clamp(start, end)).chain([start, end]).collect();
    times.sort();
    times.windows(2).map(|pair| (pair[0] - start, pair[1] - pair[0])).collect()
}
