//! A thread that answers the lookups of one node and login, and decides which of its connections stay open.
//!
//! An idle connection is kept for the lookups of all workers (`auth/pgclient/kept_lookups.rs`). That is of use only
//! while the pool has connections for new clients. It is closed within [`LINGER`] if the pool has none, if the server sleeps or is
//! no longer the primary, and if a statement needs the database for itself.

use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use crate::pool::DATABASE_IN_USE_TIMEOUT;
use crate::session::UserLookup;
use admin::ipc::idle_filter::IdleFilter;
use auth::pgclient::auth_query::{LookupError, LookupFailure, UserQuery};
use auth::pgclient::kept_lookups::{ForeignLookup, Keepers};
use auth::pgclient::user_record::{Subject, UserRecord};
use base::net::Waker;
use base::sys::clock;
use base::types::NodeId;
use state::config::is_template;
use state::shm::{Segment, database_id};

/// Time for which any connection stays open for further lookups. DROP DATABASE waits longer.
const LINGER: Duration = Duration::from_secs(2);

/// Time for which a failed login answers further lookups.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Age of a lookup at which the thread stops waiting for another worker, and logs in. That worker may be busy or hang.
const LOGIN_DELAY: Duration = Duration::from_secs(1);

/// Time for which the answer of another worker is awaited if the server is full. Mail may be lost.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval in which a thread that waits for another worker looks for jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) type Answer = Result<UserRecord, LookupError>;

/// A task of the thread. Lookups of clients that have left are skipped, so they delay no others.
pub(super) enum Job {
    /// The lookup of a session of this worker.
    Own(Weak<UserLookup>),
    /// The lookup of another worker, with the hash of its settings. It is not passed on again.
    Foreign(Weak<UserLookup>, u64),
    /// A statement needs the matching database for itself.
    Leave(IdleFilter),
}

/// A lookup that the worker of a thread must send to the worker with the connection.
pub(super) struct Forwarded {
    pub(super) keeper: usize,
    pub(super) request: ForeignLookup,
    pub(super) reply: Sender<Answer>,
}

/// The worker of a thread.
#[derive(Clone)]
pub(super) struct Home {
    pub(super) segment: Segment,
    pub(super) worker: usize,
    pub(super) waker: Waker,
    /// `None` if the workers have no mailboxes. Then each one keeps its own connection.
    pub(super) forwarded: Option<Sender<Forwarded>>,
}

/// The state of a thread.
pub(super) struct LookupThread {
    home: Home,
    node: NodeId,
    login: [String; 3],
    query: UserQuery,
    /// The databases for which the other workers know of a connection.
    shown: Vec<String>,
    /// Matching connections are not kept until then.
    unwanted: Vec<(IdleFilter, Instant)>,
    /// With its time, and the database of its subject.
    failed_login: Option<(LookupError, Instant, Option<String>)>,
    /// Own lookups that have arrived during a wait for another worker.
    postponed: VecDeque<Job>,
}

impl LookupThread {
    pub(super) fn new(home: Home, node: NodeId, login: [String; 3], query: UserQuery) -> LookupThread {
        LookupThread {
            home,
            node,
            login,
            query,
            shown: Vec::new(),
            unwanted: Vec::new(),
            failed_login: None,
            postponed: VecDeque::new(),
        }
    }

    /// Runs the jobs until the queue is closed.
    pub(super) fn run(mut self, queue: &Receiver<Job>) {
        loop {
            let timeout = if self.query.databases().next().is_some() { LINGER } else { Duration::MAX };
            match self.postponed.pop_front().map_or_else(|| queue.recv_timeout(timeout), Ok) {
                Ok(job) => self.run_job(job, queue),
                Err(RecvTimeoutError::Timeout) => self.close_needless(None),
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.show_connections();
        }
        self.query.retain(|_| false);
        self.show_connections();
    }

    fn run_job(&mut self, job: Job, queue: &Receiver<Job>) {
        match job {
            Job::Own(lookup) => {
                if let Some(lookup) = lookup.upgrade() {
                    lookup.complete(self.answer_own(&lookup, queue));
                    self.home.waker.wake();
                }
            }
            Job::Foreign(lookup, settings_hash) => {
                if let Some(lookup) = lookup.upgrade() {
                    lookup.complete(self.answer_foreign(&lookup, settings_hash));
                    self.home.waker.wake();
                }
            }
            Job::Leave(filter) => {
                let now = Instant::now();
                self.unwanted.retain(|(_, until)| now < *until);
                self.unwanted.push((filter, now + DATABASE_IN_USE_TIMEOUT));
                self.close_needless(None);
            }
        }
    }

    fn answer_own(&mut self, lookup: &UserLookup, queue: &Receiver<Job>) -> Answer {
        self.close_needless(Some(&lookup.subject));
        let database = self.query.database_of(&lookup.subject);
        let has_connection = self.query.databases().any(|open| open == database);
        let age = Duration::from_micros(clock::monotonic_micros().saturating_sub(lookup.asked_at()));
        if !has_connection
            && let Some(limit) = LOGIN_DELAY.checked_sub(age)
            && let Some(answer) = self.ask_keeper(lookup, limit, queue)
        {
            return answer;
        }
        match self.fetch(&lookup.subject) {
            Err(error) if error.cause == LookupFailure::TooManyConnections => {
                self.ask_keeper(lookup, ANSWER_TIMEOUT, queue).unwrap_or(Err(error))
            }
            answer => answer,
        }
    }

    /// Returns the result of the query on the connection of another worker, if one has run it in time.
    ///
    /// The thread waits, so that further own lookups can be skipped if their clients leave. It runs all other jobs meanwhile,
    /// because the keeper of one database may be waiting for this thread as the keeper of another.
    fn ask_keeper(&mut self, lookup: &UserLookup, limit: Duration, queue: &Receiver<Job>) -> Option<Answer> {
        let forwarded = self.home.forwarded.as_ref()?;
        let keepers = self.keepers(self.query.database_of(&lookup.subject));
        let keeper = keepers
            .workers()
            .find(|&other| other != self.home.worker && self.home.segment.workers.get(other).pid != 0)?;
        let request = ForeignLookup {
            subject: lookup.subject.clone(),
            source: lookup.source,
            settings_hash: self.query.settings_hash(),
        };
        let (reply, answers) = channel::<Answer>();
        forwarded.send(Forwarded { keeper, request, reply }).ok()?;
        self.home.waker.wake();
        let deadline = Instant::now() + limit;
        loop {
            let job = queue.try_recv().ok();
            let pause = if job.is_some() { Duration::ZERO } else { POLL_INTERVAL };
            match job {
                Some(job @ Job::Own(_)) => self.postponed.push_back(job),
                Some(job) => {
                    self.run_job(job, queue);
                    self.show_connections();
                }
                None => {}
            }
            match answers.recv_timeout(pause) {
                Ok(Err(error)) if error.cause != LookupFailure::Query => return None,
                Ok(answer) => return Some(answer),
                Err(RecvTimeoutError::Timeout) if Instant::now() < deadline => {}
                Err(_) => return None,
            }
        }
    }

    fn answer_foreign(&mut self, lookup: &UserLookup, settings_hash: u64) -> Answer {
        self.close_needless(Some(&lookup.subject));
        if settings_hash != self.query.settings_hash() {
            let text = "the workers have different settings".to_owned();
            return Err(LookupError { cause: LookupFailure::Unavailable, text });
        }
        self.fetch(&lookup.subject)
    }

    fn fetch(&mut self, subject: &Subject) -> Answer {
        // A client with a wrong database must not lock out the others.
        if let Some((error, at, database)) = &self.failed_login
            && at.elapsed() < RETRY_INTERVAL
            && *database == subject.database
        {
            return Err(error.clone());
        }
        let answer = self.query.fetch(subject);
        if let Err(error) = &answer
            && error.cause != LookupFailure::Query
        {
            self.failed_login = Some((error.clone(), Instant::now(), subject.database.clone()));
        }
        // There may be no replication check that reports the count. The owner of a client's database can set another one there,
        // which must not replace that of the server.
        let keys = self.home.segment.scram_keys;
        if answer.is_ok()
            && (subject.database.is_none() || keys.server_iterations().is_none())
            && let Some(count) = self.query.scram_iterations()
        {
            keys.set_server_iterations(count);
        }
        // Workers with one session each are too many to keep a connection.
        if self.home.segment.sizes().sessions_per_worker <= 1 {
            self.query.retain(|_| false);
        }
        self.show_connections();
        answer
    }

    /// Closes the connections that are not kept, except the one for the `next` lookup.
    fn close_needless(&mut self, next: Option<&Subject>) {
        let needed = next.map(|subject| self.query.database_of(subject));
        let kept =
            self.query.databases().filter(|database| needed == Some(*database) || self.should_keep(database));
        let kept: Vec<String> = kept.map(str::to_owned).collect();
        self.query.retain(|database| kept.iter().any(|it| it == database));
    }

    fn should_keep(&self, database: &str) -> bool {
        let Home { segment, worker, forwarded, .. } = &self.home;
        let is_primary =
            segment.nodes.primary() == Some(self.node) && segment.nodes.get(self.node).status.is_used();
        let now = Instant::now();
        let is_unwanted = is_template(database)
            || self
                .unwanted
                .iter()
                .any(|(filter, until)| now < *until && filter.may_match_database(database));
        let is_kept_elsewhere =
            forwarded.is_some() && self.keepers(database).workers().any(|other| other < *worker);
        is_primary
            && !segment.nodes.is_asleep()
            && !is_unwanted
            && !is_kept_elsewhere
            && self.has_pool(database)
    }

    /// True if a worker has a connection for the clients whose lookups run in this database.
    fn has_pool(&self, database: &str) -> bool {
        let [_, _, usual_database] = &self.login;
        let id = database_id(database);
        let mut is_found = false;
        self.home.segment.connections.for_each(self.node, |_, row| {
            is_found |= row.backend_pid != 0 && (database == usual_database || row.database_id == id);
        });
        is_found
    }

    /// Tells the other workers which connections are open.
    fn show_connections(&mut self) {
        let open: Vec<String> = self.query.databases().map(str::to_owned).collect();
        for database in self.shown.iter().filter(|database| !open.contains(database)) {
            self.keepers(database).remove(self.home.worker);
        }
        for database in &open {
            self.keepers(database).add(self.home.worker);
        }
        self.shown = open;
    }

    fn keepers(&self, database: &str) -> Keepers {
        Keepers::of(self.home.segment, self.node, self.login.each_ref().map(String::as_str), Some(database))
    }
}
