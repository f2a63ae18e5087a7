//! This program as the new one: takes over from the old program, and passes on what concerns the sessions there.

use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::link::{Link, UpgradeMessage, send_message};
use super::numbering::Numbering;
use super::{ServiceOwner, Upgrade, VARIABLE};
use crate::supervisor::children::Children;
use crate::supervisor::listen::Inherited;
use admin::Command;
use admin::ipc::child_context::ListenerKind;
use admin::ipc::message::{Answer, Received, Request, StopMode, Ticket, receive};
use base::sys::inherited_fds;
use base::sys::process::ProcessId;
use cluster::failover::{self, NodeStates};
use state::config::Config;
use state::shm::{IncidentNote, NodeAddresses};

/// How long the takeover waits for a first answer. An old supervisor that hangs would neither grant it nor end this program.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Descriptors passed by the old program.
pub(in crate::supervisor) struct InheritedFds {
    link: Link,
    pub(in crate::supervisor) listeners: Vec<Inherited>,
}

impl InheritedFds {
    /// Tells the old program why this one cannot take over, because its own log may not be visible.
    pub(in crate::supervisor) fn refuse(&self, why: &str) {
        // The old program may be gone.
        let _ = send_message(&self.link, &UpgradeMessage::Failed(why.to_owned()));
    }

    /// Takes the descriptors named in the environment; `None` if this is not an upgrade.
    ///
    /// # Errors
    /// The variable names a descriptor that is not open or not a listening socket.
    pub(in crate::supervisor) fn take() -> io::Result<Option<InheritedFds>> {
        let Some(value) = inherited_fds::take_variable(VARIABLE) else { return Ok(None) };
        let value = value.to_string_lossy();
        let numbers: Result<Vec<RawFd>, _> = value.split(',').map(str::parse).collect();
        let numbers = numbers.map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        let mut fds = numbers.into_iter().map(inherited_fds::take_inherited_fd);
        let link = fds.next().unwrap_or_else(|| Err(io::ErrorKind::InvalidInput.into()))?;
        let listener = |fd: io::Result<OwnedFd>| {
            let fd = fd?;
            Ok(Inherited { kind: inherited_fds::listener_kind(&fd)?, fd })
        };
        let listeners: io::Result<Vec<Inherited>> = fds.map(listener).collect();
        Ok(Some(InheritedFds { link: Link { fd: link, addresses: None }, listeners: listeners? }))
    }
}

/// The old program, until it exits.
pub(super) struct Predecessor {
    pub(super) link: Link,
    takeover: Takeover,
    /// Its nodes at the start of this program.
    first_addresses: NodeAddresses,
    /// The last node states that it has decided.
    pub(super) last_states: Option<NodeStates>,
    /// Socket files that are no longer configured.
    unwanted: Vec<PathBuf>,
    /// Cancel requests passed to it and not done yet.
    pub(super) cancels: Vec<Ticket>,
    /// Last query hold that its transactions no longer block.
    pub(super) drained_hold: u64,
}

/// Progress of the request to take over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Takeover {
    NotAsked,
    Asked(Instant),
    Granted,
}

impl Predecessor {
    fn new(inheritance: InheritedFds, first_addresses: NodeAddresses) -> Predecessor {
        let path = |listener: Inherited| match listener.kind {
            ListenerKind::Unix(path) | ListenerKind::Inbox(path) => Some(path),
            ListenerKind::Tcp(_) => None,
        };
        let unwanted = inheritance.listeners.into_iter().filter_map(path).collect();
        Predecessor {
            link: inheritance.link,
            takeover: Takeover::NotAsked,
            first_addresses,
            last_states: None,
            unwanted,
            cancels: Vec::new(),
            drained_hold: 0,
        }
    }
}

/// A message of the old program that concerns other parts.
pub(in crate::supervisor) enum FromPredecessor {
    /// An incident of its silent processes.
    Silence(IncidentNote),
    /// The node states that it has decided.
    Nodes(NodeStates),
    /// This program may take over.
    GrantTakeover,
    /// It needs the node states again.
    AskNodes,
    /// The failure of a node in one of its sessions, with the process that has noticed it.
    NodeFailed(failover::Request, ProcessId),
}

impl Upgrade {
    /// Keeps the link to the old program. `its_nodes` and `grants_takeover` are from its `Handover`.
    pub(in crate::supervisor) fn set_predecessor(
        &mut self,
        mut inheritance: InheritedFds,
        its_nodes: NodeAddresses,
        grants_takeover: bool,
        config: &Config,
    ) {
        inheritance.link.addresses = grants_takeover.then(|| config.node_addresses());
        self.predecessor = Some(Predecessor::new(inheritance, its_nodes));
    }

    /// True once the old program has sent its node states.
    pub(in crate::supervisor) fn has_old_states(&self) -> bool {
        self.predecessor.as_ref().is_some_and(|predecessor| predecessor.last_states.is_some())
    }

    /// True once this program has told the old one that it serves clients.
    pub(in crate::supervisor) fn has_asked_for_takeover(&self) -> bool {
        self.predecessor.as_ref().is_some_and(|predecessor| predecessor.takeover != Takeover::NotAsked)
    }

    /// Asks the old program to let this one take over, unless that has been done. Returns true if nothing is left to wait for.
    pub(in crate::supervisor) fn ask_for_takeover(&mut self) -> bool {
        let Some(predecessor) = self.predecessor.as_mut().filter(|it| it.link.addresses.is_some()) else {
            return true;
        };
        if predecessor.takeover == Takeover::NotAsked
            && send_message(&predecessor.link, &UpgradeMessage::AskTakeover).is_ok()
        {
            predecessor.takeover = Takeover::Asked(Instant::now());
        }
        match predecessor.takeover {
            Takeover::NotAsked => false,
            Takeover::Asked(at) => predecessor.last_states.is_none() && at.elapsed() >= ANSWER_TIMEOUT,
            Takeover::Granted => true,
        }
    }

    /// Makes this program the owner of the service. It must have written the pid file.
    pub(in crate::supervisor) fn take_over(&mut self) {
        self.service_owner = ServiceOwner::Current;
        self.segment.upgrade.set_awaits_takeover(false);
    }

    /// Tells the old program that this one has taken over.
    pub(in crate::supervisor) fn dismiss_predecessor(&mut self, config: &Config) {
        // An old program that has died has nothing to hand over.
        let Some(predecessor) = &mut self.predecessor else { return };
        for path in predecessor.unwanted.drain(..) {
            // It may be gone already.
            let _ = std::fs::remove_file(path);
        }
        let _ = send_message(&predecessor.link, &UpgradeMessage::Ready);
        // Sessions of the old program must not keep a name that has moved to another cluster, nor a node's former server.
        if config.has_gateway() || predecessor.first_addresses != config.node_addresses() {
            self.reload_predecessor();
        }
    }

    /// Makes the old program, if there is one, reload its configuration.
    pub(in crate::supervisor) fn reload_predecessor(&self) {
        if let Answer::Refused(reason) = self.share_with_predecessor(Request::Operator(Command::Reload)) {
            base::log!(Warning, "{reason}");
        }
    }

    /// Passes a request that concerns all sessions to the old program, if there is one.
    pub(in crate::supervisor) fn share_with_predecessor(&self, request: Request) -> Answer {
        if self.predecessor.is_some() { self.forward_to_predecessor(request) } else { Answer::Done }
    }

    /// Passes a request that concerns its sessions to the old program.
    pub(in crate::supervisor) fn forward_to_predecessor(&self, request: Request) -> Answer {
        let Some(Predecessor { link, .. }) = &self.predecessor else {
            return Answer::Refused("the old program has ended".to_owned());
        };
        match send_message(link, &UpgradeMessage::SessionCommand(request)) {
            Ok(()) => Answer::Done,
            Err(error) => Answer::Refused(format!("could not reach the old program: {error}")),
        }
    }

    /// Stops the old program as well, which still has sessions.
    pub(in crate::supervisor) fn stop_predecessor(&self, mode: StopMode) {
        if let Some(predecessor) = &self.predecessor
            && self.service_owner != ServiceOwner::Old
        {
            // It may be gone already.
            let _ = send_message(&predecessor.link, &UpgradeMessage::Stop(mode));
        }
    }

    /// Handles the messages of the old program, up to the next one that concerns other parts. Never blocks.
    pub(in crate::supervisor) fn read_predecessor(
        &mut self,
        config: &Config,
        children: &Children,
    ) -> Option<FromPredecessor> {
        while let Some(predecessor) = &mut self.predecessor {
            let message = match receive::<UpgradeMessage>(&predecessor.link.fd) {
                Received::Message(UpgradeMessage::Addressed(sender, message)) => {
                    let numbering = Numbering { sender: &sender, own: &config.node_addresses() };
                    let Some(message) = numbering.translate_from_old(*message) else { continue };
                    message
                }
                Received::Message(message) => message,
                Received::Nothing => return None,
                Received::Closed => {
                    self.forget_predecessor(children);
                    return None;
                }
            };
            match message {
                UpgradeMessage::Cancelled(ticket) => {
                    predecessor.cancels.retain(|waiting| *waiting != ticket);
                    self.on_cancel_done(ticket, children);
                }
                UpgradeMessage::LookForClients => _ = children.wake_idle_worker(0),
                UpgradeMessage::Membership { lease, was_leader } => self.inherit_lease(lease, was_leader),
                UpgradeMessage::Quiet(number) => predecessor.drained_hold = number,
                UpgradeMessage::Silence(note) => return Some(FromPredecessor::Silence(note)),
                UpgradeMessage::Nodes(states, _) => {
                    predecessor.last_states = Some(states.clone());
                    return Some(FromPredecessor::Nodes(states));
                }
                UpgradeMessage::GrantTakeover => {
                    predecessor.takeover = Takeover::Granted;
                    return Some(FromPredecessor::GrantTakeover);
                }
                UpgradeMessage::AskNodes => return Some(FromPredecessor::AskNodes),
                UpgradeMessage::NodeFailed { node, reason, cause, by } => {
                    return Some(FromPredecessor::NodeFailed(
                        failover::Request::Failed { node, reason, cause },
                        by,
                    ));
                }
                _ => {}
            }
        }
        None
    }

    fn forget_predecessor(&mut self, children: &Children) {
        let waiting = self.predecessor.take().map(|predecessor| predecessor.cancels).unwrap_or_default();
        self.segment.upgrade.forget_former();
        self.shared_memory.truncate(1);
        for ticket in waiting {
            self.on_cancel_done(ticket, children);
        }
        if self.service_owner == ServiceOwner::Current {
            base::log!(Log, "upgrade: the old program has ended");
        }
    }
}
