//! Concurrent clients that keep working while the cluster changes, and a report of their errors.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::client::PROTOCOL_3_0;
use super::message::{Reply, Report};
use super::{Client, ConnectTarget};

/// Pause after a refused connection, while the program restarts.
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);

/// SQLSTATEs with which a session ends if a request has lost its server, or has found none.
const LOSS_CODES: [&str; 5] = ["08006", "08007", "57P03", "53Q01", "40001"];

/// The password for new connections of all loads. Each test is a process of its own.
pub(crate) static PASSWORD: Mutex<Option<String>> = Mutex::new(None);

/// Results of all clients. Times are relative to the start.
#[derive(Default, Debug)]
pub(crate) struct LoadReport {
    /// Number of successful rounds.
    pub(crate) completed_rounds: u64,
    /// Error responses of a server or the program, with their time.
    pub(crate) errors: Vec<(Duration, Report)>,
    /// Connections that have ended for another reason than a request that has lost its server, with their time.
    pub(crate) disconnects: Vec<(Duration, String)>,
}

impl LoadReport {
    /// Adds the results of other clients.
    pub(super) fn merge(mut self, other: LoadReport) -> LoadReport {
        self.completed_rounds += other.completed_rounds;
        self.errors.extend(other.errors);
        self.disconnects.extend(other.disconnects);
        self
    }
}

/// Why a round failed.
#[derive(Debug)]
pub(crate) enum WorkError {
    /// Error response; the client continues with the next round, on a new connection if the error is FATAL.
    ErrorResponse(Report),
    /// Broken connection; the client reconnects.
    ConnectionLost(io::Error),
}

impl WorkError {
    /// True if the client must reconnect.
    pub(crate) fn is_fatal(&self) -> bool {
        !matches!(self, WorkError::ErrorResponse(report) if report.severity != "FATAL")
    }
}

impl From<io::Error> for WorkError {
    fn from(error: io::Error) -> WorkError {
        WorkError::ConnectionLost(error)
    }
}

/// Runs a statement and returns an error response as `Err`. That includes the FATAL error of a request that has lost its server.
pub(crate) fn run(client: &mut Client, sql: &str) -> Result<Reply, WorkError> {
    // A FATAL error may wait in the socket although nothing can be sent any more.
    let _ = client.simple(sql).try_send();
    let mut reply = Reply::default();
    if let Err(error) = client.try_read_until_ready(&mut reply) {
        let last = reply.messages.last().filter(|it| it.kind == 'E').map(|it| it.report());
        let loss = last.filter(|it| LOSS_CODES.contains(&it.code.as_str()));
        return Err(loss.map_or(error.into(), WorkError::ErrorResponse));
    }
    match reply.error() {
        Some(report) => Err(WorkError::ErrorResponse(report)),
        None => Ok(reply),
    }
}

/// Clients that are running.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    results: Arc<Mutex<LoadReport>>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts clients that call `work` (client, its number, the round) repeatedly until `end`.
    pub(crate) fn start(
        target: &ConnectTarget,
        clients: usize,
        work: impl Fn(&mut Client, usize, u64) -> Result<(), WorkError> + Send + Sync + 'static,
    ) -> Load {
        let (stop, results, work) = (Arc::new(AtomicBool::new(false)), Arc::default(), Arc::new(work));
        let started = Instant::now();
        let thread = |number: usize| {
            let (target, stop, results, work) =
                (target.clone(), Arc::clone(&stop), Arc::clone(&results), Arc::clone(&work));
            thread::spawn(move || {
                run_client(&target, &stop, started, &results, |client, round| work(client, number, round))
            })
        };
        let threads = (0..clients).map(thread).collect();
        Load { stop, results, threads }
    }

    pub(super) fn clients(&self) -> usize {
        self.threads.len()
    }

    /// Returns the number of successful rounds so far.
    pub(crate) fn completed_rounds(&self) -> u64 {
        self.results.lock().unwrap().completed_rounds
    }

    /// Stops the clients and returns the results.
    pub(crate) fn finish(mut self) -> LoadReport {
        self.stop.store(true, Ordering::Relaxed);
        std::mem::take(&mut self.threads).into_iter().for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut self.results.lock().unwrap())
    }
}

/// Stops the clients when a test fails.
impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn connect(target: &ConnectTarget) -> Result<Client, WorkError> {
    let mut client = Client::try_open(target).inspect_err(|_| thread::sleep(RECONNECT_PAUSE))?;
    client.password = PASSWORD.lock().unwrap().clone();
    client.send_startup(target, PROTOCOL_3_0, &[]).map_err(WorkError::ErrorResponse)?;
    Ok(client)
}

fn run_client(
    target: &ConnectTarget,
    stop: &AtomicBool,
    started: Instant,
    results: &Mutex<LoadReport>,
    work: impl Fn(&mut Client, u64) -> Result<(), WorkError>,
) {
    let mut client = None;
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let result = match client.take().map_or_else(|| connect(target), Ok) {
            Ok(mut connected) => {
                let result = work(&mut connected, round);
                client = (!result.as_ref().is_err_and(WorkError::is_fatal)).then_some(connected);
                result
            }
            Err(error) => Err(error),
        };
        let at = started.elapsed();
        let mut results = results.lock().unwrap();
        match result {
            Ok(()) => results.completed_rounds += 1,
            Err(WorkError::ErrorResponse(report)) => results.errors.push((at, report)),
            Err(WorkError::ConnectionLost(error)) => results.disconnects.push((at, error.to_string())),
        }
    }
}
