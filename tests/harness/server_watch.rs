//! Asks the servers directly for their roles, for the history checker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use auth::pgclient::client::{Client, Limits, Target};

use super::ConnectTarget;

/// A server that needs longer for an answer counts as stopped.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Time in which a standby must get the WAL of its primary. It connects again after 5 s.
const FOLLOW_LIMIT: Duration = Duration::from_secs(8);

const INTERVAL: Duration = Duration::from_millis(20);

/// A time in which a server was writable.
type Span = (Instant, Instant);

/// Threads that record when each server is writable.
pub(super) struct ServerWatch {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Span>>>,
}

impl ServerWatch {
    pub(super) fn start(servers: &[ConnectTarget]) -> ServerWatch {
        let stop = Arc::new(AtomicBool::new(false));
        let start = |server: &ConnectTarget| {
            let (server, stop) = (server.clone(), Arc::clone(&stop));
            thread::spawn(move || writable_spans(&server, &stop))
        };
        ServerWatch { threads: servers.iter().map(start).collect(), stop }
    }

    /// Returns the pairs of servers that were writable at the same time, and for how long.
    pub(super) fn finish(self) -> Vec<([usize; 2], Duration)> {
        self.stop.store(true, Ordering::Relaxed);
        let threads = self.threads.into_iter().enumerate();
        let spans: Vec<(usize, Span)> = threads
            .flat_map(|(node, thread)| thread.join().unwrap().into_iter().map(move |span| (node, span)))
            .collect();
        let pairs = spans.iter().flat_map(|one| spans.iter().map(move |other| (one, other)));
        let overlaps = pairs.filter(|(one, other)| one.0 < other.0).map(|((one, a), (other, b))| {
            ([*one, *other], a.1.min(b.1).saturating_duration_since(a.0.max(b.0)))
        });
        overlaps.filter(|(_, time)| !time.is_zero()).collect()
    }
}

/// A span lasts from the first positive answer to the last query with such an answer, so it is never too long.
fn writable_spans(server: &ConnectTarget, stop: &AtomicBool) -> Vec<Span> {
    const SQL: &str = "SELECT NOT current_setting('transaction_read_only')::bool";
    let (mut spans, mut client, mut was_writable) = (Vec::<Span>::new(), None, false);
    while !stop.load(Ordering::Relaxed) {
        let asked = Instant::now();
        let is_writable = ask(server, &mut client, SQL).as_deref() == Some("t");
        match spans.last_mut() {
            Some(span) if is_writable && was_writable => span.1 = asked,
            _ if is_writable => spans.push((Instant::now(), asked)),
            _ => {}
        }
        was_writable = is_writable;
        // A server that refuses logins starts a process for each of them.
        thread::sleep(if client.is_some() { INTERVAL } else { 5 * INTERVAL });
    }
    spans
}

/// Returns the standbys that answer, but do not replay new WAL that comes directly from the primary.
pub(super) fn standbys_that_do_not_follow(servers: &[ConnectTarget], primary: usize) -> Vec<usize> {
    let ConnectTarget { host, port, .. } = &servers[primary];
    let name = format!("mark_{}", std::time::UNIX_EPOCH.elapsed().unwrap().as_micros());
    let mut client = super::Client::connect(&servers[primary]);
    client.query(&format!("SET synchronous_commit = local; CREATE SCHEMA {name}")).succeeded();
    let sql = format!(
        "SELECT NOT pg_is_in_recovery() OR to_regnamespace('{name}') IS NOT NULL AND EXISTS (SELECT FROM \
         pg_stat_wal_receiver WHERE status = 'streaming' AND sender_host IN ('{host}', 'db{primary}') AND sender_port = {port})"
    );
    let end = Instant::now() + FOLLOW_LIMIT;
    let is_astray = |node: &usize| {
        let mut client = None;
        while ask(&servers[*node], &mut client, &sql).as_deref() == Some("f") {
            if Instant::now() > end {
                return true;
            }
            thread::sleep(INTERVAL);
        }
        false
    };
    (0..servers.len()).filter(is_astray).collect()
}

/// Returns the first value of a query on a new connection, or `None` if there is none in time.
///
/// Only for polling: a healthy server on a busy machine can miss `ANSWER_LIMIT`, too.
pub(crate) fn ask_once(server: &ConnectTarget, sql: &str) -> Option<String> {
    ask(server, &mut None, sql)
}

/// Returns the first value of a query, or `None` if the server does not answer. Keeps a good connection in `kept`.
fn ask(server: &ConnectTarget, kept: &mut Option<Client>, sql: &str) -> Option<String> {
    let target = Target {
        purpose: state::shm::Purpose::Other,
        host: server.host.clone(),
        port: server.port,
        user: server.user.clone(),
        database: server.database.clone(),
        application_name: "watch",
        tls: None,
        password_command: None,
        kerberos: None,
        require_auth: Default::default(),
        options: String::new(),
    };
    let mut client =
        kept.take().or_else(|| Client::connect(&target, None, Limits::from(ANSWER_LIMIT)).ok())?;
    let value = client.rows(sql, ANSWER_LIMIT).ok()?.first()?[0].clone();
    *kept = Some(client);
    value
}
