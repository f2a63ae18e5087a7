//! Threads that look users up on the servers. Lookups have one per node and login, so that no other node waits for a silent host.
//!
//! A lookup usually goes to the worker that keeps a connection (`auth/pgclient/kept_lookups.rs`).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;
use std::{io, thread};

use super::Worker;
use super::lookup_thread::{ANSWER_TIMEOUT, Answer, Forwarded, Home, Job, LookupThread};
use crate::session::{Client, UserLookup, WorkerState};
use admin::ipc::child_context::ChildContext;
use admin::ipc::idle_filter::IdleFilter;
use auth::pgclient::auth_query::{LookupError, LookupFailure, LookupSettings, UserQuery};
use auth::pgclient::client::Target;
use auth::pgclient::kept_lookups::{ForeignLookup, LookupMail};
use auth::pgclient::superuser::SuperuserCheck;
use auth::pgclient::user_record::LookupKind;
use base::net::Waker;
use base::sys::clock;
use base::types::NodeId;
use state::shm::Purpose;

/// Stack size of a thread with a server connection, in bytes; TLS needs the most.
const STACK: usize = 1 << 20;

/// Threads that run `auth_query`.
pub(super) struct AuthQueries {
    home: Home,
    queues: HashMap<(NodeId, [String; 3]), Queue>,
    forwarded: Receiver<Forwarded>,
    /// Lookups that other workers answer, by their numbers, with their deadlines.
    sent: HashMap<u64, (Sender<Answer>, Instant)>,
    last_number: u64,
    /// Lookups of other workers, each with the worker and its number there.
    received: Vec<(usize, u64, Arc<UserLookup>)>,
}

/// The channel to a thread.
struct Queue {
    jobs: Sender<Job>,
    settings: LookupSettings,
}

impl AuthQueries {
    /// Wakes `waker` for every answer. `context` must still have its mailbox.
    pub(super) fn new(waker: Waker, context: &ChildContext) -> AuthQueries {
        let (sender, forwarded) = channel();
        let sender = if context.mailbox.is_some() { Some(sender) } else { None };
        AuthQueries {
            home: Home { segment: context.segment, worker: context.index, waker, forwarded: sender },
            queues: HashMap::new(),
            forwarded,
            sent: HashMap::new(),
            // A late answer for the predecessor of this worker must match no request.
            last_number: clock::monotonic_micros(),
            received: Vec::new(),
        }
    }

    /// Lets the threads with changed settings end after their lookups. The others keep their connections.
    pub(super) fn reload(&mut self, shared: &WorkerState) {
        let config = &shared.common.config;
        let mut logins = vec![LookupKind::Password.login(config), LookupKind::Role.login(config)];
        logins.extend(
            config.further_auth_users().into_iter().map(|user| Some([user, "", config.auth_dbname.as_str()])),
        );
        self.queues.retain(|(node, login), queue| {
            let login = login.each_ref().map(String::as_str);
            logins.contains(&Some(login))
                && settings_of(shared, *node, login).as_ref() == Some(&queue.settings)
        });
    }

    /// Lets all threads end after their lookups.
    pub(super) fn close_all(&mut self) {
        self.queues.clear();
    }

    /// Closes the connections to a database that a statement needs for itself. They never make room on a full server.
    pub(super) fn close_idle(&self, filter: &IdleFilter) {
        if filter.ignores_idle_time() {
            // A thread that has ended has no connection.
            self.queues.values().for_each(|queue| _ = queue.jobs.send(Job::Leave(filter.clone())));
        }
    }

    /// Starts the lookup of a session.
    pub(super) fn start(&mut self, shared: &WorkerState, lookup: &Arc<UserLookup>) {
        self.start_job(shared, lookup, Job::Own(Arc::downgrade(lookup)));
    }

    fn start_job(&mut self, shared: &WorkerState, lookup: &UserLookup, job: Job) {
        if let Err(error) = self.enqueue(shared, lookup, job) {
            self.queues.retain(|(node, _), _| *node != lookup.source.node);
            lookup.complete(Err(LookupError { cause: LookupFailure::Unavailable, text: error.to_string() }));
            self.home.waker.wake();
        }
    }

    /// Forgets the lookups that another worker has not answered in time. Called once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.sent.retain(|_, (_, deadline)| now < *deadline);
    }

    /// Starts a check in a thread of its own.
    pub(super) fn check_superuser(&self, check: &Arc<SuperuserCheck>) {
        let own = Arc::clone(check);
        let waker = self.home.waker.clone();
        let work = move || {
            own.run();
            waker.wake();
        };
        if let Err(error) = thread::Builder::new().name("superuser".into()).stack_size(STACK).spawn(work) {
            check.answer.get_or_init(|| Err(format!("could not start a thread: {error}")));
            self.home.waker.wake();
        }
    }

    /// Starts a test of the servers in a thread of its own. If there is no thread, the time limit of the session applies.
    pub(super) fn run_check(&self, name: &str, check: impl FnOnce() + Send + 'static) {
        let waker = self.home.waker.clone();
        let work = move || {
            check();
            waker.wake();
        };
        if let Err(error) = thread::Builder::new().name(name.into()).stack_size(STACK).spawn(work) {
            base::log!(Log, "could not start a thread: {error}");
        }
    }

    fn enqueue(&mut self, shared: &WorkerState, lookup: &UserLookup, job: Job) -> io::Result<()> {
        let node = lookup.source.node;
        let login = lookup.subject.login(&shared.common.config);
        let login = login.ok_or_else(|| io::Error::other("no user is configured"))?;
        let queue = match self.queues.entry((node, login.map(str::to_owned))) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let settings = settings_of(shared, node, login)
                    .ok_or_else(|| io::Error::other("the node is not configured"))?;
                let query = UserQuery::new(settings.clone());
                let lookups = LookupThread::new(self.home.clone(), node, login.map(str::to_owned), query);
                let (jobs, receiver) = channel();
                thread::Builder::new()
                    .name("users".into())
                    .stack_size(STACK)
                    .spawn(move || lookups.run(&receiver))?;
                entry.insert(Queue { jobs, settings })
            }
        };
        queue.jobs.send(job).map_err(io::Error::other)
    }
}

/// Returns the settings for the lookups of a login; `None` if the node is not configured.
fn settings_of(
    shared: &WorkerState,
    node: NodeId,
    [user, password, database]: [&str; 3],
) -> Option<LookupSettings> {
    let config = &shared.common.config;
    let backend = config.backends().into_iter().find(|backend| backend.id == node)?;
    Some(LookupSettings {
        target: Target { purpose: Purpose::Passwords, ..Target::of(&backend, user, database) },
        secret: shared.auth.passwords.secret(user, password),
        query: config.auth_query.clone(),
    })
}

impl Worker {
    /// Sends lookup requests and answers to other workers, and retries the waiting sessions. One lookup can answer several
    /// of them.
    pub(super) fn process_auth_query_results(&mut self) {
        let queries = &mut self.auth_queries;
        for Forwarded { keeper, request, reply } in queries.forwarded.try_iter() {
            queries.last_number += 1;
            let mail = LookupMail::Request(queries.last_number, request);
            self.sessions.pool.post_lookup_mail(&mut self.net, keeper, mail);
            queries.sent.insert(queries.last_number, (reply, self.sessions.shared.now + ANSWER_TIMEOUT));
        }
        queries.received.retain(|(worker, number, lookup)| {
            let Some(answer) = lookup.answer().get() else { return true };
            self.sessions.pool.post_lookup_mail(
                &mut self.net,
                *worker,
                LookupMail::Answer(*number, answer.clone()),
            );
            false
        });
        for slot in self.sessions.find_slots(Client::awaits_thread) {
            self.with_session(slot, |_, ctx| ctx.client.wake());
        }
    }

    /// Handles the lookup requests and answers of other workers.
    pub(super) fn process_lookup_mail(&mut self) {
        let queries = &mut self.auth_queries;
        for (worker, mail) in self.sessions.pool.moves.take_lookup_mail() {
            match mail {
                LookupMail::Request(number, ForeignLookup { subject, source, settings_hash }) => {
                    let lookup = Arc::new(UserLookup::new(subject, source, self.sessions.shared.micros()));
                    let job = Job::Foreign(Arc::downgrade(&lookup), settings_hash);
                    queries.start_job(&self.sessions.shared, &lookup, job);
                    queries.received.push((worker, number, lookup));
                }
                LookupMail::Answer(number, answer) => {
                    if let Some((reply, _)) = queries.sent.remove(&number) {
                        // The thread may have stopped waiting.
                        _ = reply.send(answer);
                    }
                }
            }
        }
    }
}
