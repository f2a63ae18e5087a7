//! Passes commands and cancel requests of this member on to the others.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::link::{CALL_TIMEOUT, Call, call_once};
use super::peers::Peer;
use super::{Channel, INTERVAL};
use admin::ipc::message::{Answer, Request, SharedCommand};
use admin::{Command, DatabaseChange, Instance, SessionId, Signal, SignalError};

/// Longest time that a pause waits for the transactions of other members.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Channel {
    /// Has the other members follow a command of an operator.
    pub(super) async fn share(self: &Rc<Self>, shared: SharedCommand) -> Answer {
        let SharedCommand { command, entry } = shared;
        let action = match command.clone() {
            Command::CancelSession { session } => {
                return self.command_session(session, Call::CancelSession(session)).await;
            }
            Command::TerminateSession { session } => {
                return self.command_session(session, Call::TerminateSession(session)).await;
            }
            Command::Signal(signal) => return self.signal_session(signal).await,
            Command::Attach { node } => self.context.borrow().config.shared_node_name(node).map(Call::Attach),
            Command::ChangeDatabase { database, change: DatabaseChange::Kill } => {
                Some(Call::KillDatabase(database))
            }
            Command::ChangeDatabase { database, change: DatabaseChange::Reconnect } => {
                Some(Call::ReconnectDatabase(database))
            }
            Command::TerminateUser { user } => Some(Call::TerminateUser(user)),
            Command::InvalidateCache => Some(Call::InvalidateCache),
            _ => None,
        };
        self.follow_member_list();
        let adopt = entry.map(|(setting, version)| Call::Adopt(setting, version));
        let mut result = Ok(Answer::Done);
        for call in adopt.into_iter().chain(action) {
            result = result.and(self.call_all(&call, Peer::is_expected).await);
        }
        let result = match command {
            _ if result.is_err() => result,
            _ if self.is_isolated() => Err("it reaches no majority of the members".to_owned()),
            Command::Pause => self.await_pause(None).await,
            Command::ChangeDatabase { database, change: DatabaseChange::Pause } => {
                self.await_pause(Some(database)).await
            }
            _ => Ok(Answer::Done),
        };
        result.unwrap_or_else(|why| Answer::Refused(format!("in force on this member, but {why}")))
    }

    /// Makes a call that each member must confirm. The error names those that have not.
    async fn call_all(&self, call: &Call, is_asked: fn(&Peer) -> bool) -> Result<Answer, String> {
        let mut answer = Answer::Done;
        let mut failures = Vec::new();
        for (member, reply) in self.call_members(call, is_asked).join_all().await {
            match reply {
                Ok(Answer::Refused(why)) => {
                    failures.push(format!("member {:?} refuses it: {}", member.name, why.escape_debug()))
                }
                Ok(Answer::Draining) => answer = Answer::Draining,
                Ok(_) => {}
                // It does not run, and asks for the settings at its start.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && !member.is_live => {}
                Err(error) => failures.push(silence(&member, &error)),
            }
        }
        if failures.is_empty() { Ok(answer) } else { Err(failures.join("; ")) }
    }

    /// True if the members that a command skips as lost may have a leader of their own.
    fn is_isolated(&self) -> bool {
        let peers = self.peers.borrow();
        let skipped = peers.values().filter(|peer| peer.is_silent() && !peer.is_expected());
        self.own.get().is_none() || 2 * skipped.count() > peers.len()
    }

    /// Waits until no member has running work. A member that the election has lost may have some, too.
    async fn await_pause(&self, database: Option<String>) -> Result<Answer, String> {
        let call = Call::ConfirmPause(database.clone());
        let request = Request::ConfirmPause(database);
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while Instant::now() < deadline {
            let others = self.call_all(&call, |peer| !peer.is_stopped()).await;
            match self.ask_supervisor(&request).await {
                refusal @ Answer::Refused(_) => return Ok(refusal),
                own => {
                    if others? == Answer::Done && own == Answer::Done {
                        return Ok(own);
                    }
                }
            }
            sleep(INTERVAL / 2).await;
        }
        Ok(Answer::Draining)
    }

    /// Returns the answer of the member that has the session.
    async fn signal_session(&self, signal: Signal) -> Answer {
        let unknown = Answer::NotSignaled(SignalError::NoSession);
        let mut calls = self.call_members(&Call::Signal(signal), Peer::is_expected);
        let mut failure = None;
        while let Some(Ok((member, reply))) = calls.join_next().await {
            match reply {
                Ok(answer) if answer == unknown => {}
                Ok(answer) => return answer,
                Err(error) => failure = Some(Answer::Refused(silence(&member, &error))),
            }
        }
        failure.unwrap_or(unknown)
    }

    async fn command_session(&self, id: SessionId, call: Call) -> Answer {
        match self.call_owner(&call, Peer::is_expected).await {
            Ok(true) => Answer::Done,
            Ok(false) => Answer::UnknownSession(id),
            Err(why) => Answer::Refused(why),
        }
    }

    /// Executes a cancel request for which no worker has a session. The program before an upgrade may have it.
    pub(super) async fn pass_cancel_on(&self, pid: i32, key: Vec<u8>) {
        let length = key.len();
        self.cancel_here(pid, key.clone()).await;
        // The limit also keeps a late request from cancelling a later statement.
        let found = match timeout(CALL_TIMEOUT, self.cancel_turns.acquire()).await {
            Ok(_turn) => self.call_owner(&Call::Cancel { pid, key }, |peer| peer.failure.is_none()).await,
            Err(_) => Err("too many are waiting".to_owned()),
        };
        match found {
            Ok(true) => {}
            Ok(false) => base::log!(Log, "invalid cancel key: pid:{pid} keylen:{length}"),
            Err(why) => base::log!(Log, "could not forward a cancel request: {why}"),
        }
    }

    /// Makes a call about a session; returns whether a member has it.
    async fn call_owner(&self, call: &Call, is_asked: fn(&Peer) -> bool) -> Result<bool, String> {
        let mut calls = self.call_members(call, is_asked);
        let mut result = match self.peers.borrow().values().find(|peer| peer.is_silent() && !is_asked(peer)) {
            Some(peer) => Err(format!("member {:?} does not answer", peer.member.name)),
            None => Ok(false),
        };
        while let Some(Ok((member, reply))) = calls.join_next().await {
            match reply {
                Ok(Answer::Done) => return Ok(true),
                Ok(_) => {}
                Err(error) => result = Err(silence(&member, &error)),
            }
        }
        result
    }

    fn call_members(
        &self,
        call: &Call,
        is_asked: fn(&Peer) -> bool,
    ) -> JoinSet<(Instance, io::Result<Answer>)> {
        let mut calls = JoinSet::new();
        for peer in self.peers.borrow().values().filter(|peer| is_asked(peer)) {
            let key = self.key();
            let member = peer.member;
            let nodes = &self.numbering.borrow().nodes;
            let call = if call.names_node() && !nodes.is_empty() {
                Call::WithNodeList(nodes.clone(), Box::new(call.clone()))
            } else {
                call.clone()
            };
            calls.spawn_local(async move { (member, call_once(&key, &member, &call).await) });
        }
        calls
    }
}

fn silence(member: &Instance, error: &io::Error) -> String {
    format!("member {:?} does not answer: {error}", member.name)
}
