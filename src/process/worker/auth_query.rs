//! Looks up users missing in pool_passwd on a server (`auth_query`), in a thread each, so that the event loop
//! never blocks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use super::Worker;
use crate::auth::pool_passwd::Secret;
use crate::net::Waker;
use crate::pgclient::auth_query::UserQuery;
use crate::process::check_login;
use crate::session::WorkerState;

/// Time limit for the login, and again for the query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Stack size of a thread in bytes; TLS needs the most.
const STACK: usize = 1 << 20;

type Answer = (String, Result<Option<Secret>, String>);

/// Threads that run `auth_query`.
pub(super) struct AuthQueries {
    waker: Waker,
    sender: Sender<Answer>,
    receiver: Receiver<Answer>,
}

impl AuthQueries {
    /// Wakes `waker` for every answer.
    pub(super) fn new(waker: Waker) -> AuthQueries {
        let (sender, receiver) = channel();
        AuthQueries { waker, sender, receiver }
    }

    fn start(&self, user: String, query: UserQuery) -> Result<(), String> {
        let work = move || {
            // A session waits for the answer, so a panic must produce one too.
            let answer = catch_unwind(AssertUnwindSafe(|| query.fetch_secret(&user)));
            let answer = answer.unwrap_or_else(|_| Err("the query thread panicked".to_owned()));
            (user, answer)
        };
        let started = self.waker.spawn("users", STACK, &self.sender, work);
        started.map_err(|error| format!("could not start a thread: {error}"))
    }
}

impl Worker {
    /// Starts a query for a user on behalf of a session.
    pub(super) fn start_auth_query(&mut self, user: String) {
        let started =
            query(&self.sessions.shared).and_then(|query| self.auth_queries.start(user.clone(), query));
        if let Err(text) = started {
            self.on_auth_query_result(&user, Err(text));
        }
    }

    /// Processes finished queries.
    pub(super) fn process_auth_query_results(&mut self) {
        while let Ok((user, answer)) = self.auth_queries.receiver.try_recv() {
            self.on_auth_query_result(&user, answer);
        }
    }

    fn on_auth_query_result(&mut self, user: &str, answer: Result<Option<Secret>, String>) {
        if let Err(text) = &answer {
            crate::log!(Warning, "auth_query for user \"{user}\": {text}");
        }
        let answer = answer.map(|secret| secret.map(Rc::new));
        let shared = &mut self.sessions.shared;
        shared.auth.auth_query_cache.answered(user, &answer, shared.now);
        let secret = answer.unwrap_or_default();
        for slot in self.sessions.find_slots(|session| session.is_waiting_for_auth_query(user)) {
            self.with_session(slot, |session, ctx| session.on_auth_query_result(ctx, secret.clone()));
        }
    }
}

/// Prepares the query for the primary, or for the main node if there is none.
fn query(shared: &WorkerState) -> Result<UserQuery, String> {
    let (config, view) = (&shared.common.config, &shared.view);
    let node = view.primary.or(view.main).ok_or("no server is available")?;
    let backends = config.backends();
    let backend = backends.iter().find(|backend| backend.id == node).ok_or("no server is available")?;
    Ok(UserQuery {
        target: check_login::target(backend, config.auth_user.clone(), &config.auth_dbname),
        secret: shared.auth.passwords.get(&config.auth_user).cloned(),
        query: config.auth_query.clone(),
        limit: QUERY_TIMEOUT,
    })
}
