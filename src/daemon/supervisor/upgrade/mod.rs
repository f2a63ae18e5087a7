//! Upgrade that keeps client connections open (`--upgrade`, SIGUSR2).
//!
//! The old supervisor starts the new program and passes it the listening sockets. Once the new one serves
//! clients, it owns the pid file and the socket files, and the old one does a smart shutdown: its sessions
//! end in their own processes. While both run, a link carries cancel requests for old sessions, the stop
//! command and node states. Only one of the two decides about nodes; the other follows. If the new program
//! fails to start, nothing changes.

mod handover;
mod lease;
mod memory;
mod nodes;

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

pub(super) use memory::SharedMemory;

use super::event_loop::Supervisor;
use super::listen::Inherited;
use admin::Command;
use admin::ipc::child_context::ListenerKind;
use admin::ipc::message::{self, Answer, Received, StopMode, Ticket, WorkerCommand, receive};
use admin::ipc::service_command::{ChannelCommand, CheckCommand, ServiceCommand};
use base::sys::inherited_fds;
use base::sys::process::{self, Ending, ProcessId};
use base::sys::signals::Number;
use base::sys::socket::{send_packet, seqpacket_pair};
use base::types::{NodeId, exit};
use cluster::failover::{NodeStates, Request};
use state::shm::{Cause, IncidentNote, WriteLease};

/// Environment variable with the descriptors of the link and the listeners: `LINK,SOCKET,SOCKET…`.
const VARIABLE: &str = "PGBALANCER_TAKEOVER";

/// Time limit for the new program to start serving clients.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Reason why a program that does not own the service refuses a command.
pub(super) const UPGRADE_IN_PROGRESS: &str = "an upgrade is in progress: reconnect and try again";

/// Worker number in tickets that stand for a ticket of the other supervisor.
const OTHER_SUPERVISOR: usize = usize::MAX;

/// Messages between the old and the new supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum UpgradeMessage {
    /// From the new program: it serves clients.
    Ready,
    /// From the new program: it could not start, with the reason.
    Failed(String),
    /// From the new program: cancel request for a session that the old program may have.
    Cancel { pid: i32, key: Vec<u8>, ticket: Ticket },
    /// From the new program: request that concerns sessions of the old program.
    SessionCommand(message::Request),
    /// From the old program: the cancel request is done.
    Cancelled(Ticket),
    /// From the old program: a client may be waiting for which the kernel woke no new worker.
    LookForClients,
    /// From the new program: shut down, because the whole service stops.
    Stop(StopMode),
    /// Node states from the program that decides about them, with the number of its query hold.
    Nodes(NodeStates, u64),
    /// From the old program: a node failed in one of its sessions.
    NodeFailed { node: NodeId, reason: String, cause: Cause, by: ProcessId },
    /// From the old program: its transactions from before this query hold have ended.
    Quiet(u64),
    /// From the old program: its watchdog process has ended.
    Membership { lease: WriteLease, was_leader: bool },
    /// From the new program: a change of the lease.
    Lease(WriteLease),
    /// From the old program: its workers or its gateway are silent.
    Silence(IncidentNote),
}

fn send_message(link: &OwnedFd, message: &UpgradeMessage) -> io::Result<()> {
    send_packet(link, &serde_json::to_vec(message)?)
}

/// How this program was started.
#[derive(Clone, Debug)]
pub struct Program {
    /// Path of the executable.
    pub path: PathBuf,
    /// `argv[0]` for the next start.
    pub name: OsString,
}

impl Program {
    /// `name` is `argv[0]`. Symbolic links are not resolved: they may point to a newer version later.
    pub fn new(name: &OsStr) -> Program {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let found = match Path::new(name).components().count() {
            0 => None,
            1 => std::env::split_paths(&paths).map(|dir| dir.join(name)).find(|path| path.is_file()),
            _ => std::path::absolute(name).ok(),
        };
        let path = found.or_else(|| std::env::current_exe().ok()).unwrap_or_default();
        // The new program starts in another directory, where a relative path is wrong.
        let name =
            if Path::new(name).components().count() > 1 { path.clone().into() } else { name.to_owned() };
        Program { path, name }
    }
}

/// Descriptors passed by the old program.
pub(super) struct InheritedFds {
    link: OwnedFd,
    pub(super) listeners: Vec<Inherited>,
}

impl InheritedFds {
    /// Tells the old program why this one cannot take over, because its own log may not be visible.
    pub(super) fn refuse(&self, why: &str) {
        // The old program may be gone.
        let _ = send_message(&self.link, &UpgradeMessage::Failed(why.to_owned()));
    }

    /// Takes the descriptors named in the environment; `None` if this is not an upgrade.
    ///
    /// # Errors
    /// The variable names a descriptor that is not open or not a listening socket.
    pub(super) fn take() -> io::Result<Option<InheritedFds>> {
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
        Ok(Some(InheritedFds { link, listeners: listeners? }))
    }
}

/// Owner of the pid file and the socket files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceOwner {
    /// The old program, until this one takes over.
    Old,
    /// This program.
    Current,
    /// The new program, which has taken over from this one.
    New,
}

/// The new program, from its start until it exits.
pub(super) struct Successor {
    pid: ProcessId,
    link: OwnedFd,
    /// Deadline for serving clients; `None` once it does.
    ready_deadline: Option<Instant>,
    /// Its cancel requests in progress here: local number and its ticket.
    cancels: Vec<(u64, Ticket)>,
    last: u64,
    /// Number of its query hold, until it is told that the transactions of this program have ended.
    hold: Option<u64>,
}

/// The old program, until it exits.
pub(super) struct Predecessor {
    link: OwnedFd,
    /// Socket files that are no longer configured.
    unwanted: Vec<PathBuf>,
    /// Cancel requests passed to it and not done yet.
    cancels: Vec<Ticket>,
    /// Last query hold that its transactions no longer block.
    drained_hold: u64,
}

impl Predecessor {
    fn new(inheritance: InheritedFds) -> Predecessor {
        let path = |listener: Inherited| match listener.kind {
            ListenerKind::Unix(path) | ListenerKind::Inbox(path) => Some(path),
            ListenerKind::Tcp(_) => None,
        };
        let unwanted = inheritance.listeners.into_iter().filter_map(path).collect();
        Predecessor { link: inheritance.link, unwanted, cancels: Vec::new(), drained_hold: 0 }
    }
}

impl Supervisor {
    /// Starts the program that is to take over (SIGUSR2).
    pub(super) fn upgrade(&mut self) {
        if let Some(reason) = self.reason_against_upgrade() {
            base::log!(Warning, "could not upgrade: {reason}");
            return self.rewrite_pid_file();
        }
        let path = self.launch.program.path.display().to_string();
        // The new program loads this file at its start.
        self.save_adaptive_state();
        self.set_other_program(true);
        match self.start_successor() {
            Ok(successor) => {
                self.segment.upgrade.set_successor(Some(successor.pid));
                base::log!(Log, "upgrade: started {} with pid: {}", path, successor.pid);
                self.successor = Some(successor);
            }
            Err(error) => {
                base::log!(Warning, "upgrade: could not start {}: {}", path, error);
                self.rewrite_pid_file();
            }
        }
        self.publish_other_programs();
    }

    fn reason_against_upgrade(&self) -> Option<&'static str> {
        if process::own_id() == 1 {
            return Some("this is process 1 of a container, which ends with it: start a new container");
        }
        if self.stopping.is_some() {
            return Some("a shutdown is in progress");
        }
        if self.successor.is_some() || self.service_owner != ServiceOwner::Current {
            return Some("another upgrade is in progress");
        }
        if self.failover.manager.is_busy() {
            return Some("a failover or failback is in progress");
        }
        // The new program could not tell when the transactions of this one have ended.
        self.segment.pause.number().map(|_| "the program is paused")
    }

    /// Rewrites the pid file with the same pid. `--upgrade` sees the new inode and reports the failure.
    fn rewrite_pid_file(&mut self) {
        if self.service_owner == ServiceOwner::Current
            && let Err(error) = self.pid_file.write()
        {
            base::log!(Warning, "could not write {}: {error}", self.pid_file.path().display());
        }
    }

    /// Tells the child processes whether another program runs.
    fn publish_other_programs(&self) {
        self.segment.upgrade.set_successor(self.successor.as_ref().map(|successor| successor.pid));
        self.set_other_program(self.successor.is_some() || self.predecessor.is_some());
    }

    /// Suspends or resumes the features that must know all writes, since those of another program's clients are unknown.
    fn set_other_program(&self, is_running: bool) {
        self.segment.cache.suspend(is_running);
        self.segment.member_writes.set_only_program(!is_running && self.config.shares_writes());
        if self.segment.upgrade.has_other_program() != is_running {
            if !is_running {
                // Before reads rely on the commit log again, it must cover the last writes of that program.
                self.segment.peers.apply_unknown_changes();
            }
            self.segment.upgrade.set_other_program(is_running);
            self.segment.generation.increment();
        }
    }

    fn start_successor(&self) -> io::Result<Successor> {
        let (link, theirs) = seqpacket_pair()?;
        let mut keep: Vec<BorrowedFd<'_>> = std::iter::once(theirs.as_fd())
            .chain(self.listeners.iter().map(|listener| listener.fd.as_fd()))
            .collect();
        let numbers: Vec<String> = keep.iter().map(|fd| fd.as_raw_fd().to_string()).collect();
        keep.extend(self.shared_memory.iter().map(SharedMemory::fd));
        let memory = SharedMemory::describe(&self.shared_memory);
        let mut environment = vec![(VARIABLE, numbers.join(",").into()), (memory::VARIABLE, memory.into())];
        environment.extend(self.launch.notifier.variables());
        let files = self.export_state()?;
        for (variable, file) in &files {
            keep.push(file.as_fd());
            environment.push((variable, file.as_raw_fd().to_string().into()));
        }
        let pid = self.clusters.spawn_successor(inherited_fds::SpawnOptions {
            program: &self.launch.program.path,
            name: &self.launch.program.name,
            arguments: self.launch.arguments(),
            environment,
            keep,
            output: self.collector.as_ref().map(|collector| collector.stderr()),
        })?;
        let due = Some(Instant::now() + READY_TIMEOUT);
        Ok(Successor { pid, link, ready_deadline: due, cancels: Vec::new(), last: 0, hold: None })
    }

    /// Handles the exit of the new program; returns false if `pid` is another child.
    pub(super) fn successor_ended(&mut self, pid: ProcessId, ending: Ending) -> bool {
        let is_it = self.successor.as_ref().is_some_and(|successor| successor.pid == pid);
        if is_it {
            self.read_successor_messages();
            if self.successor.take().is_some_and(|successor| successor.ready_deadline.is_some()) {
                base::log!(
                    Warning,
                    "upgrade: the new program has exited ({ending:?}); the old one stays in service"
                );
                self.rewrite_pid_file();
            }
            self.publish_other_programs();
        }
        is_it
    }

    /// Links to the old and the new program, for poll().
    pub(super) fn links(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let successor = self.successor.as_ref().map(|successor| successor.link.as_fd());
        successor.into_iter().chain(self.predecessor.as_ref().map(|predecessor| predecessor.link.as_fd()))
    }

    /// Deadline of a new program that is not ready yet.
    pub(super) fn successor_due(&self) -> Option<Instant> {
        self.successor.as_ref().and_then(|successor| successor.ready_deadline)
    }

    /// Handles messages from both links. Never blocks.
    pub(super) fn handle_upgrade_messages(&mut self) {
        self.read_successor_messages();
        self.read_predecessor_messages();
        if self.successor_due().is_some_and(|due| due <= Instant::now()) {
            base::log!(Warning, "upgrade: the new program is not ready after {} s", READY_TIMEOUT.as_secs());
            self.drop_successor();
        }
        self.publish_other_programs();
    }

    /// Kills a new program that is not ready yet.
    pub(super) fn drop_successor(&mut self) {
        if let Some(successor) = self.successor.take_if(|successor| successor.ready_deadline.is_some()) {
            // It may have exited already.
            let _ = process::send_signal(successor.pid, Number::SIGKILL);
            self.rewrite_pid_file();
        }
    }

    fn read_successor_messages(&mut self) {
        while let Some(successor) = &self.successor {
            match receive::<UpgradeMessage>(&successor.link) {
                Received::Message(UpgradeMessage::Ready) => self.hand_over(),
                Received::Message(UpgradeMessage::Failed(why)) => {
                    base::log!(Warning, "upgrade: the new program cannot start: {why}");
                }
                Received::Message(UpgradeMessage::Cancel { pid, key, ticket }) => {
                    self.cancel_for(pid, key, ticket)
                }
                Received::Message(UpgradeMessage::SessionCommand(request)) => {
                    use message::Request::{Adopt, Operator};
                    // The new program has answered the request already.
                    match request {
                        Adopt(entry) => _ = self.adopt(entry),
                        Operator(command) if !matches!(command, Command::ChangeDatabase { .. }) => {
                            _ = self.execute(command, 0)
                        }
                        _ => _ = self.apply_to_all_programs(request),
                    }
                }
                Received::Message(UpgradeMessage::Lease(lease)) => self.segment.lease.set(lease),
                Received::Message(UpgradeMessage::Stop(mode)) => self.stop(mode, exit::OK),
                Received::Message(UpgradeMessage::Nodes(told, hold)) => self.follow_successor(told, hold),
                Received::Message(_) => {}
                Received::Nothing => return,
                // Before it is ready, its exit is handled when it is reaped.
                Received::Closed if successor.ready_deadline.is_some() => return,
                Received::Closed => self.successor = None,
            }
        }
    }

    /// Hands the service over to the new program, which serves clients now.
    fn hand_over(&mut self) {
        let Some(successor) = self.successor.as_mut().filter(|successor| successor.ready_deadline.is_some())
        else {
            return;
        };
        successor.ready_deadline = None;
        let pid = successor.pid;
        self.service_owner = ServiceOwner::New;
        base::log!(Log, "upgrade: process {pid} has taken over; this one exits when its sessions have ended");
        self.notify_systemd(|notifier| notifier.set_main_pid(pid));
        self.file_writer.finish();
        // Before the event of the stop, which must not reach the file of the new program.
        self.processes.signal(Number::SIGQUIT, |role| role.saves_events);
        self.clusters.hand_over();
        self.hand_over_nodes();
        self.send_to_replication_check(CheckCommand::StopRecording);
        self.stop(StopMode::Smart, exit::OK);
        self.hand_over_membership();
        // Two MQTT connections with the same client id would make the broker close each other.
        // The new program needs the port of the member channel.
        self.processes
            .signal(Number::SIGTERM, |role| ["mqtt", ChannelCommand::PROCESS].contains(&role.process));
    }

    /// Handles a cancel request from the new program: the session may be here or in a still older program.
    fn cancel_for(&mut self, pid: i32, key: Vec<u8>, ticket: Ticket) {
        let Some(successor) = &mut self.successor else { return };
        successor.last += 1;
        let ours = Ticket { worker: OTHER_SUPERVISOR, number: successor.last };
        successor.cancels.push((ours.number, ticket));
        match self.segment.sessions.find_by_cancel_key(pid, &key) {
            Some((worker, _)) => {
                if self.send_to_worker(worker, WorkerCommand::Cancel { pid, key, ticket: ours })
                    != Answer::Done
                {
                    self.on_cancel_done(ours);
                }
            }
            None => self.forward_cancel(pid, key, ours),
        }
    }

    /// Passes a cancel request for a session that no worker here has to the old program.
    pub(super) fn forward_cancel(&mut self, pid: i32, key: Vec<u8>, ticket: Ticket) {
        match &mut self.predecessor {
            Some(predecessor) => {
                if send_message(&predecessor.link, &UpgradeMessage::Cancel { pid, key, ticket }).is_ok() {
                    return predecessor.cancels.push(ticket);
                }
            }
            // Each cluster of a service gets all cancel requests.
            None if ticket.worker == Ticket::OF_CHANNEL || self.config.cluster.is_some() => {}
            None => base::log!(Log, "invalid cancel key: pid:{} keylen:{}", pid, key.len()),
        }
        self.on_cancel_done(ticket);
    }

    /// Passes a request that concerns its sessions to the old program.
    pub(super) fn forward_to_predecessor(&self, request: message::Request) -> Answer {
        let Some(Predecessor { link, .. }) = &self.predecessor else {
            return Answer::Refused("the old program has ended".to_owned());
        };
        match send_message(link, &UpgradeMessage::SessionCommand(request)) {
            Ok(()) => Answer::Done,
            Err(error) => Answer::Refused(format!("could not reach the old program: {error}")),
        }
    }

    /// Reports that a cancel request is done to the worker or the program that sent it.
    pub(super) fn on_cancel_done(&mut self, ticket: Ticket) -> Answer {
        if ticket.worker == Ticket::OF_CHANNEL {
            self.send_to_process(ChannelCommand::Cancelled(ticket));
            return Answer::Done;
        }
        if ticket.worker != OTHER_SUPERVISOR {
            return self.send_to_worker(ticket.worker, WorkerCommand::Cancelled(ticket));
        }
        let Some(successor) = &mut self.successor else { return Answer::Done };
        if let Some(at) = successor.cancels.iter().position(|(number, _)| *number == ticket.number) {
            let (_, theirs) = successor.cancels.swap_remove(at);
            if let Err(error) = send_message(&successor.link, &UpgradeMessage::Cancelled(theirs)) {
                base::log!(Warning, "upgrade: could not report a cancel request to the new program: {error}");
            }
        }
        Answer::Done
    }

    /// Tells the new program that a client may be waiting. Returns false if no new program has taken over.
    pub(super) fn wake_successor(&self) -> bool {
        let Some(successor) = self.successor.as_ref().filter(|successor| successor.ready_deadline.is_none())
        else {
            return false;
        };
        send_message(&successor.link, &UpgradeMessage::LookForClients).is_ok()
    }

    /// Records an incident of silent processes in the program that owns the service.
    pub(super) fn note_silence(&mut self, note: IncidentNote) {
        if self.service_owner != ServiceOwner::New {
            self.note_incident(&note);
        } else if let Some(successor) = &self.successor {
            // The next liveness check repeats a lost note.
            let _ = send_message(&successor.link, &UpgradeMessage::Silence(note));
        }
    }

    fn read_predecessor_messages(&mut self) {
        while let Some(predecessor) = &mut self.predecessor {
            match receive::<UpgradeMessage>(&predecessor.link) {
                Received::Message(UpgradeMessage::Cancelled(ticket)) => {
                    predecessor.cancels.retain(|waiting| *waiting != ticket);
                    self.on_cancel_done(ticket);
                }
                Received::Message(UpgradeMessage::LookForClients) => {
                    self.wake_idle_worker(0);
                }
                Received::Message(UpgradeMessage::Membership { lease, was_leader }) => {
                    self.inherit_lease(lease, was_leader)
                }
                Received::Message(UpgradeMessage::Silence(note)) => self.note_silence(note),
                Received::Message(UpgradeMessage::Quiet(number)) => predecessor.drained_hold = number,
                Received::Message(UpgradeMessage::Nodes(told, _)) => self.inherit_nodes(told),
                Received::Message(UpgradeMessage::NodeFailed { node, reason, cause, by }) => {
                    self.handle_failover_request(Request::Failed { node, reason, cause }, by);
                }
                Received::Message(_) => {}
                Received::Nothing => return,
                Received::Closed => {
                    let waiting = std::mem::take(&mut predecessor.cancels);
                    self.predecessor = None;
                    self.segment.upgrade.forget_former();
                    self.shared_memory.truncate(1);
                    for ticket in waiting {
                        drop(self.on_cancel_done(ticket));
                    }
                    if self.service_owner == ServiceOwner::Current {
                        base::log!(Log, "upgrade: the old program has ended");
                    }
                }
            }
        }
    }

    /// Takes over from the old program, if there is one: this program serves clients now.
    ///
    /// # Errors
    /// The pid file cannot be written. The old program then stays in service.
    pub(super) fn take_over(&mut self) -> io::Result<()> {
        if self.service_owner == ServiceOwner::Current {
            return Ok(());
        }
        self.pid_file.write()?;
        self.service_owner = ServiceOwner::Current;
        self.configure_clusters();
        // An old program that has died has nothing to hand over.
        let Some(predecessor) = &mut self.predecessor else { return Ok(()) };
        for path in predecessor.unwanted.drain(..) {
            // It may be gone already.
            let _ = std::fs::remove_file(path);
        }
        let _ = send_message(&predecessor.link, &UpgradeMessage::Ready);
        // Sessions of the old program must not keep a name that has moved to another cluster.
        if self.config.has_gateway()
            && let Answer::Refused(reason) =
                self.forward_to_predecessor(message::Request::Operator(Command::Reload))
        {
            base::log!(Warning, "{reason}");
        }
        Ok(())
    }

    /// Stops the old program as well, which still has sessions.
    pub(super) fn stop_predecessor(&self, mode: StopMode) {
        if let Some(predecessor) = &self.predecessor
            && self.service_owner != ServiceOwner::Old
        {
            // It may be gone already.
            let _ = send_message(&predecessor.link, &UpgradeMessage::Stop(mode));
        }
    }
}

#[test]
fn messages_of_1_4_0_keep_each_value() {
    for line in include_str!("../../../../tests/data/stored/1.4.0/messages/upgrade.jsonl").lines() {
        let message: UpgradeMessage = base::stored::from_json(line.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&message).unwrap(), line);
    }
}
