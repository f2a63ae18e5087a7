//! Threads that ask the servers about users. Lookups have one per node and login, so that no other node waits for a silent host.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::Worker;
use crate::auth::pgclient::auth_query::{LookupError, LookupFailure, UserQuery};
use crate::auth::pgclient::client::Target;
use crate::auth::pgclient::ports::PortCheck;
use crate::auth::pgclient::superuser::SuperuserCheck;
use crate::base::net::Waker;
use crate::base::types::NodeId;
use crate::proxy::session::{Client, UserLookup, WorkerState};

/// Stack size of a thread with a server connection, in bytes; TLS needs the most.
const STACK: usize = 1 << 20;

/// Time for which a connection stays open for further lookups. DROP DATABASE waits longer.
const LINGER: Duration = Duration::from_secs(2);

/// Time for which a failed login answers further lookups.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Threads that run `auth_query`.
pub(super) struct AuthQueries {
    waker: Waker,
    /// Lookups of clients that have left are skipped, so they delay no others.
    queues: HashMap<(NodeId, [String; 3]), Sender<Weak<UserLookup>>>,
}

impl AuthQueries {
    /// Wakes `waker` for every answer.
    pub(super) fn new(waker: Waker) -> AuthQueries {
        AuthQueries { waker, queues: HashMap::new() }
    }

    /// Lets the threads end after their lookups, since the configuration has changed.
    pub(super) fn reload(&mut self) {
        self.queues.clear();
    }

    /// Starts a lookup.
    pub(super) fn start(&mut self, shared: &WorkerState, lookup: &Arc<UserLookup>) {
        if let Err(error) = self.enqueue(shared, lookup) {
            self.queues.retain(|(node, _), _| *node != lookup.source.node);
            lookup.complete(Err(LookupError { cause: LookupFailure::Unavailable, text: error.to_string() }));
            self.waker.wake();
        }
    }

    /// Starts a check in a thread of its own.
    pub(super) fn check_superuser(&self, check: &Arc<SuperuserCheck>) {
        let (own, waker) = (Arc::clone(check), self.waker.clone());
        let work = move || {
            own.run();
            waker.wake();
        };
        if let Err(error) = thread::Builder::new().name("superuser".into()).stack_size(STACK).spawn(work) {
            check.answer.get_or_init(|| Err(format!("could not start a thread: {error}")));
            self.waker.wake();
        }
    }

    /// Starts a test of the servers in a thread of its own. If there is no thread, the time limit of the session applies.
    pub(super) fn check_ports(&self, check: &Arc<PortCheck>) {
        let (check, waker) = (Arc::clone(check), self.waker.clone());
        let work = move || {
            check.run();
            waker.wake();
        };
        if let Err(error) = thread::Builder::new().name("ports".into()).stack_size(STACK).spawn(work) {
            crate::log!(Log, "could not start a thread: {error}");
        }
    }

    fn enqueue(&mut self, shared: &WorkerState, lookup: &Arc<UserLookup>) -> io::Result<()> {
        let config = &shared.common.config;
        let login =
            lookup.subject.question.login(config).ok_or_else(|| io::Error::other("no user is configured"))?;
        let [user, password, database] = login;
        let queue = match self.queues.entry((lookup.source.node, login.map(str::to_owned))) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let backend = config.backends().into_iter().find(|backend| backend.id == lookup.source.node);
                let backend = backend.ok_or_else(|| io::Error::other("the node is not configured"))?;
                let target = Target::of(&backend, user, database);
                let secret = shared.auth.passwords.secret(user, password);
                let query = UserQuery::new(target, secret, &config.auth_query);
                // Workers with one session each are too many to keep a connection.
                let linger = if config.sessions_per_child > 1 { LINGER } else { Duration::ZERO };
                let ((sender, receiver), waker) = (channel(), self.waker.clone());
                let thread = thread::Builder::new().name("users".into()).stack_size(STACK);
                thread.spawn(move || serve(query, &receiver, linger, &waker))?;
                entry.insert(sender)
            }
        };
        queue.send(Arc::downgrade(lookup)).map_err(io::Error::other)
    }
}

/// Answers lookups until the queue is closed.
fn serve(mut query: UserQuery, queue: &Receiver<Weak<UserLookup>>, linger: Duration, waker: &Waker) {
    let mut failed_login: Option<(LookupError, Instant, Option<String>)> = None;
    while let Ok(next) = queue.recv_timeout(linger).or_else(|_| {
        query.disconnect();
        queue.recv()
    }) {
        let Some(lookup) = next.upgrade() else { continue };
        let database = &lookup.subject.database;
        lookup.complete(match &failed_login {
            // A client with a wrong database must not lock out the others.
            Some((error, at, failed)) if at.elapsed() < RETRY_INTERVAL && failed == database => {
                Err(error.clone())
            }
            _ => query.fetch(&lookup.subject).inspect_err(|error| {
                failed_login = (error.cause != LookupFailure::Query)
                    .then(|| (error.clone(), Instant::now(), database.clone()));
            }),
        });
        waker.wake();
    }
}

impl Worker {
    /// Retries the waiting sessions. One lookup can answer several of them.
    pub(super) fn process_auth_query_results(&mut self) {
        for slot in self.sessions.find_slots(Client::awaits_server_check) {
            self.with_session(slot, |_, ctx| ctx.client.wake());
        }
    }
}
