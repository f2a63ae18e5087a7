//! Event loop of the supervisor: signals, child sockets and script pipes. Only its poll() may block.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::adaptive_state::AdaptiveStateFile;
use super::clusters::Clusters;
use super::failover::Failover;
use super::file_writer::FileWriter;
use super::lease::LeaseState;
use super::listen;
use super::liveness_check::LivenessCheck;
use super::log_collector::Collector;
use super::nodes::Nodes;
use super::pause::PauseState;
use super::pidfile::PidFile;
use super::process_table::{Child, ProcessTable, State, log_ending};
use super::replies::{DeferredRequest, Outcome, Wait};
use super::script::Scripts;
use super::settings::SettingsState;
use super::shutdown::Stopping;
use super::spare_workers::SpareChildren;
use super::start::{Launch, count_panics};
use super::unsaved_state::{self, UnsavedState};
use super::upgrade::{Predecessor, ServiceOwner, SharedMemory, Successor, UPGRADE_IN_PROGRESS};
use admin::ipc::child_context::{AccessConfig, ChildContext, Files, Listener, ListenerPurpose, TokenSeed};
use admin::ipc::message::{
    Answer, Envelope, FromSupervisor, Received, Request, RequestId, StopMode, ToSupervisor, WorkerCommand,
    receive, send_to_child,
};
use admin::ipc::service_command::{
    CatalogCommand, CheckCommand, HealthCommand, ServiceCommand, WatchdogCommand,
};
use admin::{Command, DatabaseChange};
use base::net::Mailboxes;
use base::sys::notify::Notifier;
use base::sys::process::{self, Ending, Reaped};
use base::sys::signals::{Signal, Signals};
use base::sys::{capabilities, random, signals, socket, title};
use base::tls::TicketKeys;
use base::types::{NodeId, exit};
use cluster::failover::Input;
use routing::catalog::request::CatalogSocket;
use state::config::Config;
use state::shm::{EventKind, Heartbeat, IncidentNote, Segment};

/// Requests of one child that are handled before the other children get their turn.
const MAX_REQUESTS_PER_TURN: usize = 32;

/// Longest time that the start message waits for the state of the nodes.
const START_MESSAGE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Supervisor {
    pub(super) config: Config,
    pub(super) launch: Launch,
    pub(super) files: Files,
    pub(super) segment: Segment,
    /// Memory of `segment` and of former programs that still have sessions.
    pub(super) shared_memory: Vec<SharedMemory>,
    pub(super) listeners: Vec<Listener>,
    /// An incident for each listen address that did not exist at the start.
    pub(super) skipped_addresses: Vec<IncidentNote>,
    pub(super) pid_file: PidFile,
    pub(super) processes: ProcessTable,
    pub(super) liveness_check: LivenessCheck,
    pub(super) clusters: Clusters,
    pub(super) stopping: Option<Stopping>,
    /// Only with `logging_collector = on`.
    pub(super) collector: Option<Collector>,
    pub(super) service_owner: ServiceOwner,
    pub(super) predecessor: Option<Predecessor>,
    pub(super) successor: Option<Successor>,
    /// Opened by `run`; a child drops its copy.
    pub(super) signals: Option<Signals>,
    /// Adapts the number of idle workers (`process_management_mode = dynamic`).
    pub(super) spare: SpareChildren,
    /// Failover manager and its scripts.
    pub(super) failover: Failover,
    pub(super) lease: LeaseState,
    pub(super) file_writer: FileWriter,
    pub(super) unsaved: UnsavedState,
    /// When systemd gets the next `WATCHDOG=1`.
    next_watchdog_ping: Option<Instant>,
    pub(super) settings: SettingsState,
    pub(super) pause: PauseState,
    pub(super) deferred: Vec<DeferredRequest>,
    /// The files that must be written before a running command of an operator is confirmed.
    pub(super) files_of_commands: HashMap<RequestId, Vec<PathBuf>>,
    /// File in memory in which the REST process keeps the history of the dashboard.
    pub(super) history: Option<File>,
    /// Saves and reports what adaptive routing has learned.
    pub(super) adaptive_state: AdaptiveStateFile,
    /// Last known primary.
    pub(super) last_primary: Option<NodeId>,
    /// The primary according to the last event.
    pub(super) announced_primary: Option<NodeId>,
    /// Nodes whose host name had a new address lately, and when that was noticed.
    pub(super) moved_nodes: HashMap<NodeId, Instant>,
    /// True from the loss of a primary until the next one is known.
    pub(super) is_failing_over: bool,
    /// Number of the last event written to the log.
    pub(super) last_logged_event: u64,
    /// When the open incidents are checked for missing notes.
    pub(super) next_incident_check: Option<Instant>,
    /// Signs tokens if the configuration has no secret. Equal in all children, also in restarted ones.
    pub(super) token_seed: TokenSeed,
    /// The end for requests to the catalog process, and the end of that process.
    catalog_sockets: Vec<CatalogSocket>,
    mailboxes: Mailboxes,
    pub(super) ticket_keys: TicketKeys,
    pub(super) access_config: AccessConfig,
    /// Deadline of the start message; `None` once it is logged.
    start_deadline: Option<Instant>,
    /// Time of the next update of [`Launch::derived_files`].
    pub(super) next_derivation: Option<Instant>,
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

impl Supervisor {
    pub(super) fn new(
        config: Config,
        launch: &Launch,
        files: Files,
        segment: Segment,
        listeners: Vec<Listener>,
        pid_file: PidFile,
        processes: ProcessTable,
    ) -> io::Result<Supervisor> {
        // The statements on a connection are named by such hashes, which must mean the same in its next worker.
        base::sys::random::secret_hash(&());
        Ok(Supervisor {
            catalog_sockets: CatalogSocket::pair()?.into(),
            mailboxes: open_mailboxes(&config, segment.sizes().workers),
            failover: Failover::new(&config, &segment),
            adaptive_state: AdaptiveStateFile::new(&config),
            config,
            launch: launch.clone(),
            files,
            segment,
            shared_memory: Vec::new(),
            listeners,
            skipped_addresses: Vec::new(),
            pid_file,
            processes,
            liveness_check: LivenessCheck::new(Instant::now()),
            clusters: Clusters::default(),
            stopping: None,
            lease: LeaseState::default(),
            file_writer: FileWriter::default(),
            unsaved: UnsavedState::default(),
            collector: None,
            service_owner: ServiceOwner::Current,
            predecessor: None,
            successor: None,
            signals: None,
            spare: SpareChildren::new(Instant::now()),
            next_watchdog_ping: launch.notifier.watchdog_interval().map(|_| Instant::now()),
            pause: PauseState::default(),
            settings: SettingsState::default(),
            deferred: Vec::new(),
            files_of_commands: HashMap::new(),
            history: None,
            last_primary: None,
            announced_primary: None,
            moved_nodes: HashMap::new(),
            is_failing_over: false,
            last_logged_event: 0,
            next_incident_check: None,
            token_seed: TokenSeed::random(),
            ticket_keys: TicketKeys::new(&mut random::fill),
            access_config: AccessConfig::default(),
            next_derivation: launch.derived_files.as_ref().map(|_| Instant::now()),
            start_deadline: Some(Instant::now() + START_MESSAGE_TIMEOUT),
        })
    }

    /// Runs until everything has stopped; returns the exit code.
    pub(super) fn run(mut self) -> u8 {
        self.load_adaptive_state();
        match Signals::without_thread() {
            Ok(signals) => self.signals = Some(signals),
            Err(error) => {
                base::log!(Fatal, "could not create signal descriptor: {error}");
                self.clean_up();
                return exit::FATAL;
            }
        }
        // Before the first client: it may have to wait for a server that has not answered yet.
        self.step_manager(Input::Time);
        self.configure_clusters();
        loop {
            self.maintain_settings();
            self.watch_unsaved_state();
            self.update_derived_files();
            self.check_replies();
            self.adjust_spare_workers(Instant::now());
            self.mailboxes.discard(|worker| self.segment.workers.get(worker).pid != 0);
            self.fork_due();
            self.maintain_clusters();
            self.log_started();
            if let Some(code) = self.continue_shutdown() {
                self.save_adaptive_state();
                if self.service_owner == ServiceOwner::Current {
                    self.file_writer.retry_failed();
                }
                self.file_writer.finish();
                self.log_events();
                self.clean_up();
                let product = if base::identity::is_pool() { "Pgpool-II" } else { "pgbalancer" };
                base::log!(Log, "{product} system is shutdown");
                self.stop_log_collector();
                self.print_gain();
                return code;
            }
            self.notify_watchdog();
            self.update_adaptive_state();
            self.announce_primary();
            self.check_liveness();
            self.expire_incidents();
            self.log_events();
            self.processes.wake_watchers(&self.segment);
            let places = self.wait();
            // Signals first: a node that fails during a shutdown must not start a failover.
            while let Some(signal) = self.signals.as_ref().and_then(Signals::read) {
                self.on_signal(signal);
            }
            self.check_lease();
            for place in places {
                self.handle_requests(place);
            }
            self.handle_upgrade_messages();
            self.share_lease();
            self.poll_failover();
            self.file_writer.poll();
        }
    }

    fn on_signal(&mut self, signal: Signal) {
        match signal {
            Signal::Child => self.reap(),
            Signal::Hangup if self.launch.ends_with_terminal && !base::sys::terminal::is_attached() => {
                self.stop_by(Signal::Interrupt)
            }
            // Errors are in the log.
            Signal::Hangup => {
                let _ = self.reload();
            }
            Signal::Terminate | Signal::Interrupt | Signal::Quit => self.stop_by(signal),
            Signal::User1 if self.config.is_further_cluster() => self.start_draining(),
            // pgpool-II's children send SIGUSR1 for requests; children of pgbalancer use a socket.
            Signal::User1 => {}
            Signal::User2 => self.upgrade(),
        }
    }

    /// Waits for signals and requests; returns the slots with a readable request socket.
    fn wait(&self) -> Vec<usize> {
        let Some(signals) = &self.signals else { return Vec::new() };
        let sockets = self.processes.slots.iter().enumerate().filter_map(|(place, slot)| match &slot.state {
            State::Running(Child { socket: Some(socket), .. }) => Some((place, socket)),
            _ => None,
        });
        let mut places = Vec::new();
        let mut fds = vec![PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        let others = self.links().chain(self.failover.scripts.pipes()).chain(self.clusters.main_supervisor());
        fds.extend(others.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let others = fds.len();
        for (place, socket) in sockets {
            places.push(place);
            fds.push(PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        }
        if poll(&mut fds, self.timeout()).is_err() {
            return Vec::new();
        }
        let ready = fds.iter().skip(others).map(|fd| fd.any().unwrap_or(false));
        places.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|(place, _)| place).collect()
    }

    fn timeout(&self) -> PollTimeout {
        let start = self.start_deadline.map(|_| Instant::now() + Duration::from_millis(50));
        let stop = self.stopping.as_ref().and_then(|stopping| stopping.due(&self.config));
        let times = [
            self.processes.next_due(),
            start,
            stop,
            self.next_spare_check(),
            self.successor_due(),
            self.clusters.due(),
            self.failover.due(),
            self.next_lease_check(),
            self.next_expiry(),
            self.next_incident_check,
            self.adaptive_state.due(),
            self.next_watchdog_ping,
            self.next_derivation,
            self.next_reply_check(),
        ];
        let next = times.into_iter().flatten().fold(self.liveness_check.due, Instant::min);
        // One millisecond more, so that the deadline has passed when poll returns.
        let wait = next.saturating_duration_since(Instant::now()).saturating_add(Duration::from_millis(1));
        PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX)
    }

    /// True until the start message.
    pub(super) fn is_starting(&self) -> bool {
        self.start_deadline.is_some()
    }

    /// Logs the start message once the node states are known, because scripts connect when they see it.
    fn log_started(&mut self) {
        let Some(until) = self.start_deadline else { return };
        if self.stopping.is_none()
            && Instant::now() < until
            && !self.config.is_only_gateway()
            && !self.nodes().are_known()
        {
            return;
        }
        self.start_deadline = None;
        if self.stopping.is_some() {
            return;
        }
        if let Err(error) = self.take_over() {
            base::log!(Fatal, "could not write {}: {error}", self.pid_file.path().display());
            return self.stop(StopMode::Fast, exit::FATAL);
        }
        self.write_status_file();
        let product = base::identity::product();
        let version = base::identity::version();
        base::log!(Log, "{product} successfully started. version {version}");
        self.note_event(EventKind::Start, &version, "");
        self.nodes().log_roles();
        self.log_promoter();
        // Standard output may be closed.
        let _ = io::Write::write_all(&mut io::stdout(), self.launch.greeting.as_bytes());

        // In an upgrade the old program notifies systemd.
        if self.predecessor.is_none() {
            self.notify_systemd(Notifier::ready);
        }
    }

    pub(super) fn notify_systemd(&self, tell: impl FnOnce(&Notifier) -> io::Result<()>) {
        if let Err(error) = tell(&self.launch.notifier) {
            base::log!(Warning, "could not notify the service manager: {error}");
        }
    }

    /// Sends `WATCHDOG=1` to systemd while workers exist. Without it, systemd restarts the service.
    fn notify_watchdog(&mut self) {
        let now = Instant::now();
        if self.next_watchdog_ping.is_none_or(|due| due > now) {
            return;
        }
        self.next_watchdog_ping = self.launch.notifier.watchdog_interval().map(|every| now + every);
        let lives = self.stopping.is_some() || self.processes.workers().next().is_some();
        if lives && self.service_owner == ServiceOwner::Current {
            self.notify_systemd(Notifier::ping_watchdog);
        }
    }

    pub(super) fn nodes(&self) -> Nodes<'_> {
        Nodes { segment: &self.segment, config: &self.config }
    }

    pub(super) fn fork_due(&mut self) {
        for place in self.processes.due(Instant::now()) {
            if let Err(error) = self.fork(place) {
                base::log!(Warning, "could not fork: {error}");
                if let Some(slot) = self.processes.slots.get_mut(place) {
                    slot.state = State::Due(Instant::now() + Duration::from_secs(1));
                }
            }
        }
    }

    fn fork(&mut self, place: usize) -> io::Result<()> {
        let Some(slot) = self.processes.slots.get(place) else { return Ok(()) };
        let kind = slot.role.metrics_kind(&self.segment);
        let mut ends = Some(socket::seqpacket_pair()?);
        let parent = process::own_id();
        let pid = process::fork(|| match ends.take() {
            Some((ours, theirs)) => {
                // If the child kept this end open, it would not notice the supervisor's death.
                drop(ours);
                count_panics(self.segment.processes, kind);
                self.run_child(place, theirs, parent)
            }
            None => 0,
        })?;
        self.segment.processes.note_start(place, kind, pid);
        let Some((ours, _theirs)) = ends else { return Ok(()) };
        let Some(slot) = self.processes.slots.get_mut(place) else { return Ok(()) };
        let is_new = slot.started(Child::new(pid, Some(ours), Instant::now())) > 1;
        if is_new {
            base::log!(Log, "fork a new {} process with pid: {pid}", slot.role.label);
        }
        // There may be thousands of workers: the first ones get no event, as they belong to the start itself.
        if is_new || !slot.role.serves_clients() {
            self.note_start(place, pid);
        }
        Ok(())
    }

    /// Runs in the child, on its copy of the supervisor: closes inherited descriptors and starts the role.
    fn run_child(&mut self, place: usize, theirs: OwnedFd, parent: process::ProcessId) -> i32 {
        let Some((role, index)) = self.processes.slots.get(place).map(|slot| (slot.role, slot.index)) else {
            return 0;
        };
        let Some(catalog) =
            self.catalog_sockets.get(usize::from(role.process == CatalogCommand::PROCESS)).cloned()
        else {
            return 0;
        };
        if role.listener_purpose != Some(ListenerPurpose::Rest) {
            // Closes the inherited file, which only the REST process uses.
            self.history = None;
        }
        let history = self.history.take();
        let is_worker = role.listener_purpose == Some(ListenerPurpose::Clients);
        let mailbox = if is_worker { std::mem::take(&mut self.mailboxes).into_mailbox(index) } else { None };
        self.forget_children();
        self.listeners.retain(|listener| Some(listener.purpose) == role.listener_purpose);
        base::log::set_process(role.process);
        title::set(role.title);
        let log_source = self.log_source(role);
        if !(role.keeps_network_capabilities)(&self.config)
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
            config: self.config.clone(),
            config_path: self.launch.config_path.clone(),
            segment: self.segment,
            heartbeat_slot,
            listeners: std::mem::take(&mut self.listeners),
            supervisor: ToSupervisor::new(theirs),
            catalog,
            mailbox,
            files: self.files.clone(),
            log_source,
            history,
            login_link: self.launch.login_link.clone(),
            token_seed: self.token_seed.clone(),
            ticket_keys: self.ticket_keys.clone(),
            access_config: self.access_config.clone(),
            debug: self.launch.debug,
        })
    }

    /// Closes inherited descriptors in a child. Its siblings would not notice the supervisor's death while their
    /// sockets are open there.
    pub(super) fn forget_children(&mut self) {
        self.processes.forget();
        self.clusters = Clusters::default();
        self.catalog_sockets.clear();
        self.mailboxes = Mailboxes::default();
        self.signals = None;
        self.predecessor = None;
        self.successor = None;
        self.failover.scripts = Scripts::default();
        self.file_writer = FileWriter::default();
    }

    pub(super) fn reap(&mut self) {
        while let Some(Reaped { pid, ending, cpu_micros }) = process::reap() {
            self.file_writer.reaped(pid);
            self.note_cluster_exit(pid, ending);
            if self.successor_ended(pid, ending) || self.script_reaped(pid, ending) {
                continue;
            }
            let Some(place) = self.processes.find(pid) else { continue };
            // Requests sent before the child died still count.
            self.handle_requests(place);
            self.deferred.retain(|request| request.id.pid != pid || !request.is_endless());
            let Some(slot) = self.processes.slots.get_mut(place) else { continue };
            if self.stopping.is_none() || ending != Ending::Exited(0) {
                log_ending(slot.role.label, pid, ending);
            }
            self.segment.processes.note_end(place, slot.role.metrics_kind(&self.segment), cpu_micros);
            let served = slot.role.serves_clients();
            (slot.role.clear)(&self.segment, slot.index);
            slot.exited(Instant::now(), ending, self.stopping.is_none() || slot.role.is_logger);
            self.note_crash(place, pid, ending);
            if ending == Ending::Exited(i32::from(exit::FATAL)) {
                // As in pgpool-II: after a FATAL exit no child of this kind can run, so the program stops.
                self.stop(StopMode::Fast, exit::FATAL);
            }
            if served {
                // The kernel may have woken only this worker for a waiting client.
                self.wake_idle_worker(pid);
            }
        }
    }

    fn handle_requests(&mut self, place: usize) {
        for _ in 0..MAX_REQUESTS_PER_TURN {
            let Some(slot) = self.processes.slots.get_mut(place) else { return };
            let State::Running(child) = &mut slot.state else { return };
            let Some(socket) = &child.socket else { return };
            let pid = child.pid;
            match receive::<Envelope>(socket) {
                Received::Message((id, request)) => {
                    if let (Some(id), Request::Operator(command)) = (id, &request) {
                        self.files_of_commands.insert(id, unsaved_state::files_of(command, &self.config));
                    }
                    let (outcome, for_members) = match slot.role.listener_purpose {
                        Some(_) => self.handle_for_client(request, pid),
                        None => (self.handle(request, pid), None),
                    };
                    if let Some(id) = id {
                        self.reply(id, outcome, for_members);
                    }
                }
                Received::Nothing => return,
                // The child is about to be reaped.
                Received::Closed => child.socket = None,
            }
        }
    }

    pub(super) fn handle(&mut self, request: Request, pid: process::ProcessId) -> Outcome {
        let mut answer = Answer::Done;
        match request {
            Request::Operator(command) => return self.execute(command, pid),
            Request::Failover(request) => return self.handle_failover_request(request, pid),
            Request::WatchSettings(revision) => return Outcome::Deferred(Wait::Settings(revision), None),
            // The other members may have other IDs for the nodes.
            Request::NodeStates(_) if self.config.has_external_manager() => {}
            Request::NodeStates(states) => _ = self.step_manager(Input::Import(states)),
            Request::Cancel { worker: Some(worker), pid, key, ticket } => {
                answer = self.send_to_worker(worker, WorkerCommand::Cancel { pid, key, ticket });
            }
            Request::Cancel { worker: None, pid, key, ticket } => self.forward_cancel(pid, key, ticket),
            Request::Cancelled(ticket) => answer = self.on_cancel_done(ticket),
            Request::WorkerFull => self.on_worker_full(Instant::now()),
            Request::ClientWaits if self.wake_successor() => {}
            Request::ClientWaits => answer = self.wake_idle_worker(pid),
            Request::CheckRoles => self.request_replication_check(),
            Request::CheckLogins(node) => _ = self.send_to_process(HealthCommand::CheckLogins(node)),
            Request::QueryPool(worker, query) => {
                answer = self.send_to_worker(worker, WorkerCommand::QueryPool(query))
            }
            Request::RenewCertificates => self.renew_certificates(),
            Request::NodeMoved(node) => answer = self.on_node_moved(node, false),
            Request::AddressChanged(node) => answer = self.on_node_moved(node, true),
            Request::CloseIdle(_) | Request::CancelOnOtherNodes(_) | Request::DatabaseDropped(_) => {
                answer = self.apply_to_all_programs(request)
            }
            Request::Adopt(_) if self.service_owner == ServiceOwner::New => {
                answer = Answer::Refused(UPGRADE_IN_PROGRESS.to_owned())
            }
            Request::Adopt(entry) => answer = self.adopt(entry),
            Request::ConfirmPause(database) => answer = self.confirm_pause(database.as_deref()),
            Request::Shared(id, answer) => self.end_wait(&Wait::Members(id), &answer),
            Request::NoteEvent(note) => self.segment.events.note_reported(&note),
            Request::NoteIncident(note) => self.note_incident(&note),
            Request::NoteWrite { path, error } => self.unsaved.note_write(path, error),
            Request::NoteRecord(record) => self.failover.record = *record,
            Request::NoteRound { begun_at } => self.failover.checked_at = begun_at,
            // Both are repeated each second.
            Request::OfferRecord(offer) => _ = self.send_to_watchdog(WatchdogCommand::OfferRecord(offer)),
            Request::StoredRecord(stored) => {
                self.send_to_replication_check(CheckCommand::StoredRecord(stored))
            }
        }
        Outcome::Answered(answer)
    }

    /// Executes a request that concerns all sessions, also those of the programs before an upgrade.
    pub(super) fn apply_to_all_programs(&mut self, request: Request) -> Answer {
        self.send_to_workers(&match request.clone() {
            Request::CloseIdle(filter) => {
                // Shared connections need the schema cache, and a full server might not admit its check again.
                if filter.ignores_idle_time() || !self.config.shares_connections() {
                    self.send_to_process(CatalogCommand::CloseIdle(filter.clone()));
                }
                self.send_to_replication_check(CheckCommand::CloseIdle(filter.clone()));
                // On a full server, the kept connection is the only way to check it.
                if filter.ignores_idle_time() {
                    self.send_to_process(HealthCommand::CloseIdle(filter.clone()));
                }
                WorkerCommand::CloseIdle(filter)
            }
            Request::CancelOnOtherNodes(pid) => WorkerCommand::CancelOnOtherNodes(pid),
            Request::DatabaseDropped(database)
            | Request::Operator(Command::ChangeDatabase { database, change: DatabaseChange::Kill }) => {
                WorkerCommand::EndDatabaseSessions(database)
            }
            Request::Operator(Command::TerminateUser { user }) => WorkerCommand::EndUserSessions(user),
            Request::Operator(Command::ChangeDatabase { database, change: DatabaseChange::Reconnect }) => {
                WorkerCommand::ReplaceServers((!database.is_empty()).then_some(database))
            }
            _ => return Answer::Refused("the request concerns only one program".to_owned()),
        });
        if self.predecessor.is_some() { self.forward_to_predecessor(request) } else { Answer::Done }
    }

    /// Sends the worker with the fewest clients to the listening sockets.
    ///
    /// If all workers are full, the first one with a free session slot looks there by itself.
    pub(super) fn wake_idle_worker(&self, asker: process::ProcessId) -> Answer {
        let workers =
            (0..self.segment.sizes().workers).map(|worker| (worker, self.segment.workers.get(worker)));
        let able = workers.filter(|(worker, row)| {
            row.listens && row.pid != asker && self.processes.worker(*worker).is_some()
        });
        match able.min_by_key(|(_, row)| row.sessions) {
            Some((worker, _)) => self.send_to_worker(worker, WorkerCommand::AcceptClients),
            None => Answer::Done,
        }
    }

    pub(super) fn request_replication_check(&self) {
        self.send_to_replication_check(CheckCommand::CheckNodes);
    }

    pub(super) fn send_to_replication_check(&self, command: CheckCommand) {
        // If its queue is full, its next regular check comes soon.
        self.send_to_process(command);
    }

    pub(super) fn send_to_worker(&self, worker: usize, command: WorkerCommand) -> Answer {
        let socket = self.processes.worker(worker).and_then(|child| child.socket.as_ref());
        let Some(socket) = socket else { return Answer::Refused(format!("there is no worker {worker}")) };
        match send_to_child(socket, &FromSupervisor::Command(command)) {
            Ok(()) => Answer::Done,
            Err(error) => Answer::Refused(error.to_string()),
        }
    }

    /// Removes the socket files and the pid file.
    fn clean_up(&mut self) {
        self.stop_listening();
        // After a crash of the service, the pid file of a further cluster may belong to its next start.
        if self.service_owner == ServiceOwner::Current && !self.config.is_further_cluster() {
            self.clusters.clean_up();
            self.pid_file.remove();
        }
    }

    pub(super) fn stop_listening(&mut self) {
        if self.service_owner == ServiceOwner::Current {
            listen::remove_files(&self.listeners);
        }
        self.listeners.clear();
    }
}
