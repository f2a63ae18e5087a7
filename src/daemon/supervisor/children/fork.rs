//! Forks children, and gives each one what its role needs.
//!
//! A child begins with a copy of all descriptors of the supervisor. It must close those of others, since a socket that stays open
//! somewhere hides the death of its owner.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use super::table::{Child, State};
use super::{Children, Role};
use crate::supervisor::config_files::ConfigFiles;
use crate::supervisor::launch::Launch;
use admin::ipc::child_context::{ChildContext, Listener, ListenerPurpose, TokenSeed};
use admin::ipc::message::ToSupervisor;
use admin::ipc::service_command::{CatalogCommand, ServiceCommand};
use base::net::Mailboxes;
use base::sys::inherited_fds::{create_memory_file, read_memory_file};
use base::sys::process::{self, ProcessId};
use base::sys::{capabilities, random, signals, socket, title};
use routing::catalog::request::CatalogSocket;
use state::config::Config;
use state::shm::{EventKind, Heartbeat, ProcessKind, ProcessRegion};

/// What is created once and passed to each child that needs it, also to a restarted one.
pub(super) struct Inheritance {
    /// The end for requests to the catalog process, and the end of that process.
    catalog_sockets: Vec<CatalogSocket>,
    mailboxes: Mailboxes,
    /// File in memory in which the REST process keeps the history of the dashboard.
    history: Option<File>,
    /// Signs tokens if the configuration has no secret.
    token_seed: TokenSeed,
}

impl Inheritance {
    pub(super) fn new(config: &Config, workers: usize) -> io::Result<Inheritance> {
        // The statements on a connection are named by such hashes, which must mean the same in its next worker.
        random::secret_hash(&());
        Ok(Inheritance {
            catalog_sockets: CatalogSocket::pair()?.into(),
            mailboxes: open_mailboxes(config, workers),
            history: None,
            token_seed: TokenSeed::random(),
        })
    }
}

/// Opens the mailboxes over which server connections move, unless no session can ever wait for one, as in pgpool-II.
///
/// Each worker has a descriptor for each mailbox. Without them, idle connections are closed for the sessions of other workers.
fn open_mailboxes(config: &Config, workers: usize) -> Mailboxes {
    const MAX_WORKERS: usize = 256;
    let is_useful = config.sessions_per_child > 1 || state::config::Budget::from_config(config).has_sizes();
    if !is_useful || !(2..=MAX_WORKERS).contains(&workers) {
        return Mailboxes::default();
    }
    Mailboxes::new(workers)
        .inspect_err(|error| {
            base::log!(Warning, "server connections cannot move between the workers: {error}")
        })
        .unwrap_or_default()
}

/// A slot whose child is due.
pub(in crate::supervisor) struct Fork {
    place: usize,
    index: usize,
    role: &'static Role,
    kind: ProcessKind,
    processes: ProcessRegion,
}

/// A process that has just been forked, as it sees itself.
pub(in crate::supervisor) struct NewChild<'a> {
    fork: &'a Fork,
    socket: OwnedFd,
    parent: ProcessId,
}

impl NewChild<'_> {
    pub(in crate::supervisor) fn listener_purpose(&self) -> Option<ListenerPurpose> {
        self.fork.role.listener_purpose
    }
}

impl Fork {
    /// Forks, and calls `in_child` in the new process. Returns its process id and the supervisor's end of its socket.
    pub(in crate::supervisor) fn run(
        &self,
        in_child: impl FnOnce(NewChild<'_>) -> i32,
    ) -> io::Result<(ProcessId, Option<OwnedFd>)> {
        let mut ends = Some(socket::seqpacket_pair()?);
        let parent = process::own_id();
        let pid = process::fork(|| match ends.take() {
            Some((ours, theirs)) => {
                // If the child kept this end open, it would not notice the supervisor's death.
                drop(ours);
                count_panics(self.processes, self.kind);
                in_child(NewChild { fork: self, socket: theirs, parent })
            }
            None => 0,
        })?;
        Ok((pid, ends.map(|(ours, _)| ours)))
    }
}

impl Children {
    /// Returns the children to fork now. The result of each fork must be passed to [`Children::note_fork`].
    pub(in crate::supervisor) fn due_forks(&self) -> Vec<Fork> {
        let places = self.table.due(Instant::now()).into_iter();
        let slots = places.filter_map(|place| Some((place, self.table.slots.get(place)?)));
        slots
            .map(|(place, slot)| Fork {
                place,
                index: slot.index,
                role: slot.role,
                kind: slot.role.metrics_kind(&self.segment),
                processes: self.segment.processes,
            })
            .collect()
    }

    /// Records a new child, or schedules another attempt.
    pub(in crate::supervisor) fn note_fork(
        &mut self,
        fork: &Fork,
        result: io::Result<(ProcessId, Option<OwnedFd>)>,
    ) {
        let Some(slot) = self.table.slots.get_mut(fork.place) else { return };
        let (pid, socket) = match result {
            Ok(child) => child,
            Err(error) => {
                base::log!(Warning, "could not fork: {error}");
                slot.state = State::Due(Instant::now() + Duration::from_secs(1));
                return;
            }
        };
        self.segment.processes.note_start(fork.place, fork.kind, pid);
        let is_new = slot.started(Child::new(pid, socket, Instant::now())) > 1;
        if is_new {
            base::log!(Log, "fork a new {} process with pid: {pid}", fork.role.label);
        }
        // There may be thousands of workers: the first ones get no event, as they belong to the start itself.
        if is_new || !fork.role.serves_clients() {
            self.note_process(EventKind::ProcessStart, fork.role, "", pid);
        }
    }

    /// Runs in the child, on its copy of this part: closes inherited descriptors and starts the role.
    pub(in crate::supervisor) fn run_role(
        &mut self,
        child: NewChild<'_>,
        listeners: Vec<Listener>,
        config: &Config,
        launch: &Launch,
        files: &ConfigFiles,
    ) -> i32 {
        let NewChild { fork: &Fork { place, index, role, .. }, socket, parent } = child;
        let Some(catalog) = self
            .inheritance
            .catalog_sockets
            .get(usize::from(role.process == CatalogCommand::PROCESS))
            .cloned()
        else {
            return 0;
        };
        if role.listener_purpose != Some(ListenerPurpose::Rest) {
            // Closes the inherited file, which only the REST process uses.
            self.inheritance.history = None;
        }
        let history = self.inheritance.history.take();
        let is_worker = role.listener_purpose == Some(ListenerPurpose::Clients);
        let mailbox = if is_worker {
            std::mem::take(&mut self.inheritance.mailboxes).into_mailbox(index)
        } else {
            None
        };
        self.close_inherited();
        base::log::set_process(role.process);
        title::set(role.title);
        let log_source = self.log_source(role);
        if !(role.keeps_network_capabilities)(config)
            && let Err(error) = capabilities::drop_network()
        {
            base::log!(Warning, "could not drop the capabilities CAP_NET_ADMIN and CAP_NET_RAW: {error}");
        }
        // With `outlives_supervisor`, the collector writes the rest of the pipe and the watchdog releases its
        // address.
        let bound = if role.outlives_supervisor { Ok(true) } else { process::kill_with_parent(parent) };
        let set_up = || signals::reset_fault_handlers().and_then(|()| process::start_session());
        match bound.and_then(|alive| set_up().map(|()| alive)) {
            Ok(true) => {}
            Ok(false) => return 0,
            Err(error) => base::log!(Warning, "could not set up the process: {error}"),
        }
        let heartbeat_slot = self.segment.heartbeats.heartbeat_slot(place);
        // The former child in this slot may have left `Resting`.
        heartbeat_slot.note(Heartbeat::Awake);
        (role.run)(ChildContext {
            index,
            config: config.clone(),
            config_path: launch.config_path.clone(),
            segment: self.segment,
            heartbeat_slot,
            listeners,
            supervisor: ToSupervisor::new(socket),
            catalog,
            mailbox,
            files: files.paths().clone(),
            log_source,
            history,
            login_link: launch.login_link.clone(),
            token_seed: self.inheritance.token_seed.clone(),
            ticket_keys: files.ticket_keys().clone(),
            access_config: files.access_config().clone(),
            debug: launch.debug,
        })
    }

    /// Closes the descriptors of the children in a forked process.
    pub(in crate::supervisor) fn close_inherited(&mut self) {
        self.table.forget();
        self.inheritance.catalog_sockets.clear();
        self.inheritance.mailboxes = Mailboxes::default();
    }

    /// Closes the server connections that wait in the mailbox of a worker that does not run.
    pub(in crate::supervisor) fn discard_stale_mail(&mut self) {
        self.inheritance.mailboxes.discard(|worker| self.segment.workers.get(worker).pid != 0);
    }

    /// Returns the history of the dashboard, as the REST process has last saved it.
    pub(in crate::supervisor) fn read_history(&self) -> io::Result<Vec<u8>> {
        Ok(self.inheritance.history.as_ref().map(read_memory_file).transpose()?.unwrap_or_default())
    }

    /// Sets the history with which the first REST process begins.
    pub(in crate::supervisor) fn restore_history(&mut self, history: &[u8]) -> io::Result<()> {
        self.inheritance.history = Some(create_memory_file(history)?);
        Ok(())
    }
}

/// Writes panics to the log, and counts them for this kind of process. The hook also sees the panics that are caught.
pub(in crate::supervisor) fn count_panics(processes: ProcessRegion, kind: ProcessKind) {
    std::panic::set_hook(Box::new(move |panic| {
        processes.count_panic(kind);
        base::log!(Panic, "{panic}");
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::{Segment, Sizes};

    #[test]
    fn caught_panic_of_a_child_is_counted() {
        let processes = Segment::create(Sizes::default()).unwrap().processes;
        let kind = processes.kind("gateway");
        let child = process::fork(|| {
            count_panics(processes, kind);
            let caught: std::thread::Result<()> = std::panic::catch_unwind(|| panic!("on purpose"));
            i32::from(caught.is_ok())
        });
        process::wait_for(child.unwrap());
        assert_eq!(processes.groups()[0].panics, 1);
    }
}
