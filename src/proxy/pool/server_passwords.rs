//! Passwords of `backend_password_command` for new connections. The command runs in threads.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use super::{Failure, FailureKind, Key, Phase, Pool};
use auth::pool_passwd::Secret;
use auth::server_password::{PasswordRequest, UNVERIFIED};
use base::net::{ConnId, Transport, Waker};
use base::tls::SslMode;
use base::types::{NodeId, PoolSlot};
use base::wire::ResponseReader;

/// Stack size of a thread in bytes.
const STACK: usize = 256 * 1024;

type Answer = (PasswordRequest, Result<Secret, String>);

/// Threads that get passwords.
pub struct PasswordFetcher {
    waker: Waker,
    sender: Sender<Answer>,
    receiver: Receiver<Answer>,
    running: HashSet<PasswordRequest>,
}

impl PasswordFetcher {
    /// Triggers `waker` for each answer. Then call [`Pool::on_resolved`].
    pub fn new(waker: Waker) -> PasswordFetcher {
        let (sender, receiver) = channel();
        PasswordFetcher { waker, sender, receiver, running: HashSet::new() }
    }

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

impl Pool {
    /// Returns the request for the password of a new connection, unless another one must be used: the server
    /// must check a password of the client that was not checked yet.
    fn password_request(&self, slot: PoolSlot) -> Option<PasswordRequest> {
        let backend = self.peek(slot).filter(|backend| !backend.login.has_unverified_password)?;
        self.request_for(backend.node, &backend.key)
    }

    fn request_for(&self, node: NodeId, key: &Key) -> Option<PasswordRequest> {
        let site = self.node_address(node)?;
        PasswordRequest::new(site.password_command.as_ref()?, &site.host, site.port, &key.user)
    }

    /// True if `backend_password_command` replaces the passwords of the sessions.
    pub(crate) fn has_password_command(&self, node: NodeId, key: &Key) -> bool {
        self.request_for(node, key).is_some()
    }

    /// Gets the password for a new connection. Returns false if the connection must wait for it.
    ///
    /// # Errors
    /// The password cannot be fetched.
    pub(super) fn prepare_password(&mut self, slot: PoolSlot) -> Result<bool, Failure> {
        let Some(request) = self.password_request(slot) else { return Ok(true) };
        let cached = request.find_cached();
        let is_due = cached.as_ref().is_none_or(|cached| cached.is_due);
        if is_due {
            let started = match &mut self.password_fetcher {
                Some(fetcher) => fetcher.start(&request, None),
                None => Err("the pool has no threads for passwords".to_owned()),
            };
            started.or_else(|text| if cached.is_some() { Ok(()) } else { Err(Failure::permanent(text)) })?;
        }
        let Some(backend) = self.get(slot) else { return Ok(true) };
        match cached {
            Some(cached) => backend.login.command_password = Some(cached.secret),
            None => {
                backend.phase = Phase::AwaitingPassword;
                // The command has its own time limit.
                backend.attempt.deadline = None;
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Continues with the connections that have waited for a password.
    pub(super) fn on_passwords(&mut self, wire: &mut dyn Transport, now: Instant) {
        let Some(fetcher) = &mut self.password_fetcher else { return };
        let answers: Vec<Answer> = fetcher.receiver.try_iter().collect();
        for (request, _) in &answers {
            fetcher.running.remove(request);
        }
        for (request, answer) in answers {
            for slot in (0..self.connections.len() as u32).map(PoolSlot) {
                let is_waiting =
                    self.peek(slot).is_some_and(|backend| matches!(backend.phase, Phase::AwaitingPassword));
                if is_waiting && self.password_request(slot).as_ref() == Some(&request) {
                    self.on_password(wire, slot, &answer, now);
                }
            }
        }
    }

    fn on_password(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        answer: &Result<Secret, String>,
        now: Instant,
    ) {
        let timeout = self.peek(slot).and_then(|backend| self.node_address(backend.node));
        let deadline = timeout.map(|site| now + site.login_timeout);
        let Some(backend) = self.get(slot) else { return };
        match answer {
            Ok(secret) => {
                backend.login.command_password = Some(secret.clone());
                backend.attempt.deadline = deadline;
                backend.phase = Phase::Resolving;
                self.retry_resolving(wire, slot, now);
            }
            Err(text) => self.fail_connection(wire, slot, Failure::permanent(text.clone())),
        }
    }

    /// Returns why the password must not be sent on this connection, if it must not.
    pub(super) fn password_problem(&self, slot: PoolSlot) -> Option<Failure> {
        let backend = self.peek(slot).filter(|backend| backend.login.command_password.is_some())?;
        let mode = self.connectors.get(&backend.node).map_or(SslMode::Disable, |connector| connector.mode);
        let is_verified = backend.login.tls_info.is_some() && mode >= SslMode::VerifyCa;
        (!is_verified).then(|| Failure::permanent(UNVERIFIED.to_owned()))
    }

    /// Connects again with a new password, once, if the server has rejected the old one.
    pub(super) fn retry_with_new_password(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: &Failure,
    ) -> bool {
        let Some(request) = self.password_request(slot) else { return false };
        let Some(backend) = self.get(slot) else { return false };
        let can_retry = failure.kind == FailureKind::Denied && !backend.login.is_password_retry;
        let Some(rejected) = backend.login.command_password.take() else { return false };
        if !can_retry {
            return false;
        }
        backend.login.is_password_retry = true;
        backend.login.tls_info = None;
        backend.stream = ResponseReader::default();
        backend.phase = Phase::AwaitingPassword;
        backend.attempt.deadline = None;
        wire.close(std::mem::replace(&mut backend.conn, ConnId::NONE));
        self.password_fetcher.as_mut().is_some_and(|fetcher| fetcher.start(&request, Some(rejected)).is_ok())
    }
}
