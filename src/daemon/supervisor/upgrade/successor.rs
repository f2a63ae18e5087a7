//! This program as the old one: starts the new program, and follows its messages.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

use super::link::{Link, UpgradeMessage, send_message};
use super::numbering::Numbering;
use super::{ServiceOwner, SharedMemory, Upgrade, VARIABLE, memory};
use crate::supervisor::children::Children;
use crate::supervisor::launch::Launch;
use admin::ipc::child_context::Listener;
use admin::ipc::message::{Received, Request, StopMode, Ticket, receive};
use admin::operator::OperatorSettings;
use base::sys::inherited_fds::SpawnOptions;
use base::sys::process::{self, Ending, ProcessId};
use base::sys::signals::Number;
use base::sys::socket::seqpacket_pair;
use cluster::failover::NodeStates;
use state::config::Config;
use state::shm::{IncidentNote, QueryHold};

/// Time limit for the new program to start serving clients.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The new program, from its start until it exits.
pub(super) struct Successor {
    pub(super) pid: ProcessId,
    pub(super) link: Link,
    /// When it has asked to take over.
    pub(super) asked_at: Option<Instant>,
    pub(super) is_granted: bool,
    /// The last node states that it has got.
    pub(super) told_states: Option<NodeStates>,
    /// Deadline for its takeover; `None` afterwards.
    pub(super) ready_deadline: Option<Instant>,
    /// Its cancel requests in progress here: local number and its ticket.
    pub(super) cancels: Vec<(u64, Ticket)>,
    pub(super) last: u64,
    /// Number of its query hold, until it is told that the transactions of this program have ended.
    pub(super) hold: Option<u64>,
}

/// A message of the new program that concerns other parts.
pub(in crate::supervisor) enum FromSuccessor {
    /// The process with this ID serves clients, and owns the service from now on.
    TookOver(ProcessId),
    /// A request that concerns the sessions of this program. The new program has answered it already.
    SessionCommand(Request),
    Stop(StopMode),
    /// The node states that it has decided.
    Nodes(NodeStates),
}

impl Upgrade {
    /// Starts the new program by `spawn`. Returns false if that has failed.
    pub(in crate::supervisor) fn start_successor(
        &mut self,
        config: &Config,
        launch: &Launch,
        listeners: &[Listener],
        settings: &OperatorSettings,
        children: &Children,
        spawn: impl FnOnce(SpawnOptions<'_>) -> io::Result<ProcessId>,
    ) -> bool {
        let path = launch.program.path.display();
        self.set_other_program(true, config);
        let files = self.export_state(settings, config, children);
        match files.and_then(|files| self.spawn_successor(launch, listeners, &files, children, spawn)) {
            Ok(successor) => {
                self.segment.upgrade.set_successor(Some(successor.pid));
                base::log!(Log, "upgrade: started {} with pid: {}", path, successor.pid);
                self.successor = Some(successor);
                true
            }
            Err(error) => {
                base::log!(Warning, "upgrade: could not start {}: {}", path, error);
                false
            }
        }
    }

    fn spawn_successor(
        &self,
        launch: &Launch,
        listeners: &[Listener],
        files: &[(&'static str, File)],
        children: &Children,
        spawn: impl FnOnce(SpawnOptions<'_>) -> io::Result<ProcessId>,
    ) -> io::Result<Successor> {
        let (link, theirs) = seqpacket_pair()?;
        let mut keep: Vec<BorrowedFd<'_>> = std::iter::once(theirs.as_fd())
            .chain(listeners.iter().map(|listener| listener.fd.as_fd()))
            .collect();
        let numbers: Vec<String> = keep.iter().map(|fd| fd.as_raw_fd().to_string()).collect();
        keep.extend(self.shared_memory.iter().map(SharedMemory::fd));
        let memory = SharedMemory::describe(&self.shared_memory);
        let mut environment = vec![(VARIABLE, numbers.join(",").into()), (memory::VARIABLE, memory.into())];
        environment.extend(launch.notifier.variables());

        for (variable, file) in files {
            keep.push(file.as_fd());
            environment.push((variable, file.as_raw_fd().to_string().into()));
        }
        let pid = spawn(SpawnOptions {
            program: &launch.program.path,
            name: &launch.program.name,
            arguments: launch.arguments(),
            environment,
            keep,
            output: children.original_stderr(),
        })?;
        let due = Some(Instant::now() + READY_TIMEOUT);
        Ok(Successor {
            pid,
            link: Link { fd: link, addresses: None },
            asked_at: None,
            is_granted: false,
            told_states: None,
            ready_deadline: due,
            cancels: Vec::new(),
            last: 0,
            hold: None,
        })
    }

    pub(in crate::supervisor) fn is_successor(&self, pid: ProcessId) -> bool {
        self.successor.as_ref().is_some_and(|successor| successor.pid == pid)
    }

    /// Records the exit of the new program. Returns true if the upgrade has failed.
    pub(in crate::supervisor) fn note_successor_exit(&mut self, ending: Ending) -> bool {
        let has_failed = self.successor.take().is_some_and(|successor| successor.ready_deadline.is_some());
        if has_failed {
            base::log!(
                Warning,
                "upgrade: the new program has exited ({ending:?}); the old one stays in service"
            );
        }
        has_failed
    }

    /// Kills a new program that has missed its deadline. Returns true if there was one.
    pub(in crate::supervisor) fn cancel_if_late(&mut self) -> bool {
        if self.due().is_none_or(|due| due > Instant::now()) {
            return false;
        }
        let limit = READY_TIMEOUT.as_secs();
        if self.takeover_wait().is_some() {
            base::log!(Warning, "could not upgrade: a failover or failback is in progress for {limit} s");
        } else {
            base::log!(Warning, "upgrade: the new program is not ready after {limit} s");
        }
        self.cancel()
    }

    /// Kills a new program that is not ready yet. Returns true if there was one.
    pub(in crate::supervisor) fn cancel(&mut self) -> bool {
        let Some(successor) = self.successor.take_if(|successor| successor.ready_deadline.is_some()) else {
            return false;
        };
        // It may have exited already.
        let _ = process::send_signal(successor.pid, Number::SIGKILL);
        true
    }

    /// Handles the messages of the new program, up to the next one that concerns other parts. Never blocks.
    pub(in crate::supervisor) fn read_successor(
        &mut self,
        config: &Config,
        children: &Children,
    ) -> Option<FromSuccessor> {
        while let Some(successor) = &mut self.successor {
            let message = match receive::<UpgradeMessage>(&successor.link.fd) {
                Received::Message(UpgradeMessage::Addressed(sender, message)) => {
                    let own = successor.link.addresses.get_or_insert_with(|| config.node_addresses());
                    let numbering = Numbering { sender: &sender, own };
                    let Some(message) = numbering.translate_from_new(*message) else { continue };
                    message
                }
                Received::Message(message) => message,
                Received::Nothing => return None,
                // Before it is ready, its exit is handled when it is reaped.
                Received::Closed if successor.ready_deadline.is_some() => return None,
                Received::Closed => {
                    self.successor = None;
                    return None;
                }
            };
            match message {
                UpgradeMessage::AskTakeover => successor.asked_at = Some(Instant::now()),
                UpgradeMessage::Ready if successor.ready_deadline.is_some() => {
                    successor.ready_deadline = None;
                    let pid = successor.pid;
                    self.service_owner = ServiceOwner::New;
                    base::log!(
                        Log,
                        "upgrade: process {pid} has taken over; this one exits when its sessions have ended"
                    );
                    return Some(FromSuccessor::TookOver(pid));
                }
                UpgradeMessage::Failed(why) => {
                    base::log!(Warning, "upgrade: the new program cannot start: {why}")
                }
                UpgradeMessage::Cancel { pid, key, ticket } => {
                    self.cancel_for(pid, key, ticket, config, children)
                }
                UpgradeMessage::SessionCommand(request) => {
                    return Some(FromSuccessor::SessionCommand(request));
                }
                UpgradeMessage::Lease(lease) => self.segment.lease.set(lease),
                UpgradeMessage::Stop(mode) => return Some(FromSuccessor::Stop(mode)),
                UpgradeMessage::Nodes(states, hold) => {
                    successor.hold = (states.hold == QueryHold::Transactions).then_some(hold);
                    return Some(FromSuccessor::Nodes(states));
                }
                _ => {}
            }
        }
        None
    }

    /// Tells the new program that a client may be waiting. Returns false if no new program has taken over.
    pub(in crate::supervisor) fn wake_successor(&self) -> bool {
        let Some(successor) = self.successor.as_ref().filter(|successor| successor.ready_deadline.is_none())
        else {
            return false;
        };
        send_message(&successor.link, &UpgradeMessage::LookForClients).is_ok()
    }

    /// Passes an incident of silent processes to the new program.
    pub(in crate::supervisor) fn forward_silence(&self, note: IncidentNote) {
        if let Some(successor) = &self.successor {
            // The next liveness check repeats a lost note.
            let _ = send_message(&successor.link, &UpgradeMessage::Silence(note));
        }
    }
}
