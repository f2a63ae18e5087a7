//! Gets the passwords of `backend_password_command`, such as the short-lived tokens of a cloud provider.
//!
//! The command may take seconds, so it runs in a thread, and a new connection waits in `Phase::AwaitingPassword`. Its output is
//! cached, and is renewed in the background when it is due. So normally only the first connection has to wait.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use super::Passwords;
use crate::pool::connections::Connections;
use crate::pool::{Failure, FailureKind, Phase};
use auth::pool_passwd::Secret;
use auth::server_password::PasswordRequest;
use base::net::{ConnId, Transport, Waker};
use base::types::PoolSlot;
use base::wire::ResponseReader;

/// Stack size of a thread in bytes.
const STACK: usize = 256 * 1024;

/// A call of the command, with the password or the reason why there is none.
type Answer = (PasswordRequest, Result<Secret, String>);

/// Whether a new connection has what it needs to log in.
pub(in crate::pool) enum PasswordState {
    Ready,
    /// The command is running. Its result will come from [`Passwords::take_fetched`].
    Fetching,
}

/// Threads that get passwords.
pub struct PasswordFetcher {
    waker: Waker,
    sender: Sender<Answer>,
    receiver: Receiver<Answer>,
    running: HashSet<PasswordRequest>,
}

impl PasswordFetcher {
    /// `waker` is triggered for each result. The worker must then call `Pool::on_resolved`.
    pub fn new(waker: Waker) -> PasswordFetcher {
        let (sender, receiver) = channel();
        PasswordFetcher { waker, sender, receiver, running: HashSet::new() }
    }

    /// Starts a thread for the request, unless one is running for it. `rejected` is a password that the server has refused, and that
    /// must therefore not be taken from the cache.
    fn start(&mut self, request: &PasswordRequest, rejected: Option<Secret>) -> Result<(), String> {
        if self.running.contains(request) {
            return Ok(());
        }
        let work = {
            let request = request.clone();
            move || {
                // Connections wait for the answer, so a panic must produce one too.
                let answer = catch_unwind(AssertUnwindSafe(|| request.fetch(rejected.as_ref())));
                let answer =
                    answer.unwrap_or_else(|_| Err("the thread for the password panicked".to_owned()));
                (request, answer)
            }
        };
        let started = self.waker.spawn("password", STACK, &self.sender, work);
        started.map_err(|error| format!("could not start a thread: {error}"))?;
        self.running.insert(request.clone());
        Ok(())
    }
}

impl Passwords {
    pub(crate) fn set_fetcher(&mut self, fetcher: PasswordFetcher) {
        self.fetcher = Some(fetcher);
    }

    /// Gives a new connection the cached output of the command, if it needs one. Starts the command if no output is cached, or if
    /// the output is due for renewal.
    ///
    /// # Errors
    /// No password is cached, and no thread could be started.
    pub(in crate::pool) fn prepare(
        &mut self,
        table: &mut Connections,
        slot: PoolSlot,
    ) -> Result<PasswordState, Failure> {
        let Some(request) = request_of(table, slot) else { return Ok(PasswordState::Ready) };
        let cached = request.find_cached();
        if cached.as_ref().is_none_or(|cached| cached.is_due) {
            let started = match &mut self.fetcher {
                Some(fetcher) => fetcher.start(&request, None),
                None => Err("the pool has no threads for passwords".to_owned()),
            };
            // A password that is only due for renewal is still worth a try.
            if cached.is_none() {
                started.map_err(Failure::permanent)?;
            }
        }
        let connection = table.held(slot);
        if let Some(cached) = cached {
            connection.login.command_password = Some(cached.secret);
            return Ok(PasswordState::Ready);
        }
        connection.phase = Phase::AwaitingPassword;
        // The command has its own time limit.
        connection.attempt.deadline = None;
        Ok(PasswordState::Fetching)
    }

    /// Returns the results of the commands that have ended since the last call.
    pub(in crate::pool) fn take_fetched(&mut self) -> Vec<Answer> {
        let Some(fetcher) = &mut self.fetcher else { return Vec::new() };
        let answers: Vec<Answer> = fetcher.receiver.try_iter().collect();
        for (request, _) in &answers {
            fetcher.running.remove(request);
        }
        answers
    }

    /// Handles an error during a login. A cached token may have expired early, so if the server has refused the output of the
    /// command, the command runs again, but only once for each connection. Returns true if the connection now waits for the new
    /// password.
    pub(in crate::pool) fn retry_with_new_password(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: &Failure,
    ) -> bool {
        let Some(request) = request_of(table, slot) else { return false };
        let connection = table.held(slot);
        let Some(rejected) = connection.login.command_password.take() else { return false };
        if failure.kind != FailureKind::Denied || connection.login.is_password_retry {
            return false;
        }
        connection.login.is_password_retry = true;
        connection.login.tls_info = None;
        connection.stream = ResponseReader::default();
        connection.phase = Phase::AwaitingPassword;
        connection.attempt.deadline = None;
        wire.close(std::mem::replace(&mut connection.conn, ConnId::NONE));
        self.fetcher.as_mut().is_some_and(|fetcher| fetcher.start(&request, Some(rejected)).is_ok())
    }
}

/// Returns the call of the command for a new connection. There is none if the purpose of the login is to have the server check a
/// client's password, because the command's password would admit any client.
fn request_of(table: &Connections, slot: PoolSlot) -> Option<PasswordRequest> {
    let connection = table.peek(slot).filter(|it| !it.login.has_unverified_password)?;
    table.settings.password_request(connection.node, &connection.key)
}

/// True if the connection in this slot waits for the result of this call.
pub(in crate::pool) fn is_waiting_for(
    table: &Connections,
    slot: PoolSlot,
    request: &PasswordRequest,
) -> bool {
    table.peek(slot).is_some_and(|it| matches!(it.phase, Phase::AwaitingPassword))
        && request_of(table, slot).as_ref() == Some(request)
}

/// Gives a waiting connection its password. The caller continues with the lookup of the host name.
pub(in crate::pool) fn apply_fetched(table: &mut Connections, slot: PoolSlot, secret: &Secret, now: Instant) {
    let Some((connection, settings)) = table.get_with_settings(slot) else { return };
    connection.login.command_password = Some(secret.clone());
    connection.attempt.deadline = settings.node_address(connection.node).map(|it| now + it.login_timeout);
    connection.phase = Phase::Resolving;
}
