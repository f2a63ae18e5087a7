//! A worker process: one event loop for up to `sessions_per_child` clients.
//!
//! A thin layer: passes events to `session::SessionTable` and executes the tasks that sessions request.
//!
//! One *turn* of the loop in `Worker::run` waits for events, reads the clock and the cluster state, and handles the
//! events (`events.rs`). A blocking call would delay all sessions of the worker. So a session requests such work as
//! a `WorkerTask`, which the worker passes to a thread or to another process.

mod auth_query;
mod cancel;
mod command;
mod delayed_auth_errors;
mod descriptors;
mod events;
mod lifecycle;
mod lookup_thread;
mod memcached;
mod memory;
mod report_thread;
mod resumption;
mod saturation;
mod setup;

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::pool::Report;
use crate::session::{Ctx, Session, SessionTable, WorkerTask};
use admin::ipc::child_context::ChildContext;
use admin::ipc::exit_code::FAILED;
use admin::ipc::message::{Request, wake_supervisor};
use admin::ipc::pending_commands::PendingCommands;
use auth::external::{ExternalLookups, LookupResult};
use auth_query::AuthQueries;
use base::net::{Event, Net, ReverseResolver};
use base::sys;
use base::sys::signals::{Signal, Signals};
use base::sys::ticker::Ticker;
use base::types::{SessionSlot, Ticket};
use base::wire::error_origin;
use command::CommandRequester;
use delayed_auth_errors::{DelayedError, DelayedErrors};
use lifecycle::Accepting;
use memcached::Memcached;
use resumption::Resumptions;
use routing::catalog::request::CatalogMessage;
use routing::parser::ParserPool;
use state::config::ProcessManagementMode;
use state::shm::{Heartbeat, UpgradeStage, WorkerRow};

// Numbers of the watched descriptors other than sockets.
const SIGNALS: usize = 0;
const SUPERVISOR: usize = 1;
const RESOLVER: usize = 2;
const TICKER: usize = 3;
const MAILBOX: usize = 4;
const CANCELS: usize = 5;

/// Maximum time that a new worker waits for the state of the nodes before it serves clients.
const NODES_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time that a new worker waits for the state of the nodes if there are other watchdog members: their leader knows
/// which nodes are detached.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval for checking time limits.
const TICK: Duration = Duration::from_secs(1);

/// Freed memory that a worker keeps for later bulk data, in bytes.
const KEPT_MEMORY: u32 = 4 << 20;

struct Worker {
    net: Net,
    signals: Signals,
    timer: Timer,
    /// Includes the current configuration.
    context: ChildContext,
    sessions: SessionTable,
    /// For each listening socket, whether it belongs to `read_only_port`.
    read_only_listeners: Vec<bool>,
    /// With several clusters: the socket on which the gateway sends the clients.
    inbox: Option<std::os::fd::OwnedFd>,
    /// Host names for `log_hostname`.
    names: ReverseResolver,
    /// Threads for `auth_query`.
    auth_queries: AuthQueries,
    /// External authentication for pool_hba.conf.
    external_auth: ExternalLookups,
    parsers: ParserPool,
    resumptions: Resumptions,
    reports: report_thread::ReportThread,
    /// Storage of the query cache.
    memcached: Option<Memcached>,
    /// Delayed authentication errors.
    delayed_errors: DelayedErrors,
    /// Requests of sessions to the supervisor.
    commands: PendingCommands<CommandRequester>,
    /// Clients that have sent a cancel request, and wait for its end.
    cancelling_clients: Vec<(Ticket, SessionSlot)>,
    cancel_inbox: cancel::CancelInbox,
    last_ticket: u64,
    started_at: Instant,
    /// When the watchdog began to look for other members, but not before `started_at`.
    member_search_start: Cell<Instant>,
    /// True during a smart shutdown: no new clients are accepted.
    stopping: bool,
    /// True if there are too many workers: this one exits when idle.
    exit_when_idle: bool,
    accepting: Accepting,
    descriptors: descriptors::Descriptors,
    memory: memory::MemoryWatch,
    cpu_sample: saturation::CpuSample,
    /// When the last client disconnected.
    last_disconnect: Instant,
    /// When the supervisor was last told that the roles of the nodes are in doubt.
    role_check_requested_at: Option<Instant>,
    row: WorkerRow,
}

/// When the worker must act without an event.
struct Timer {
    ticker: Ticker,
    next_tick: Instant,
    /// Tick interval required by sessions that wait for server connections.
    queue_interval: Option<Duration>,
    /// Next check of time limits for which the ticker is set.
    next_limit_check: Option<Instant>,
}

/// Runs a worker until it must exit.
pub fn run(context: ChildContext) -> ! {
    sys::limits::keep_freed_memory(KEPT_MEMORY);
    let code = match Worker::new(context) {
        Ok(mut worker) => {
            worker.divide_descriptors();
            let code = worker.run();
            worker.net.flush();
            if let Some(tracer) = worker.sessions.shared.tracer.take() {
                tracer.finish();
            }
            code
        }
        Err(e) => {
            base::log!(Fatal, "could not start worker: {}", e);
            FAILED
        }
    };
    sys::process::exit_now(code)
}

impl Worker {
    /// Runs the event loop, and returns the exit code of the process.
    fn run(&mut self) -> i32 {
        // True if the last turn only forwarded data. The next turn then skips the checks for exit, timeout and
        // listening, which keeps them off the path of a plain statement.
        let mut is_steady = false;
        let mut timeout = None;
        loop {
            if !is_steady {
                if let Some(code) = self.exit_code() {
                    self.sessions.close_all_servers(&mut self.net);
                    return code;
                }
                if self.sessions.report_quiesced() {
                    wake_supervisor();
                }
                timeout = self.timeout();
                if self.is_unused() {
                    self.context.heartbeat_slot.note(Heartbeat::Resting);
                }
            }
            let listens = if is_steady { Ok(()) } else { self.listen() };
            // Batches do not use the ticker: most end at once, so each would cost two system calls or an idle
            // wake-up.
            let limit = timeout.into_iter().chain(self.sessions.batch_check_interval()).min();
            if let Err(e) = listens.and_then(|()| self.net.wait(limit)) {
                base::log!(Fatal, "worker could not wait for events: {}", e);
                return FAILED;
            }
            self.context.heartbeat_slot.note(Heartbeat::Awake);
            // The state is refreshed before the events, so that new statements are routed by the current roles of
            // the nodes.
            is_steady = !self.refresh_state() && timeout.is_none() && !self.sessions.must_quiesce();
            while let Some(event) = self.net.next_event() {
                self.context.heartbeat_slot.note(Heartbeat::Awake);
                is_steady &= matches!(event, Event::Received(..));
                if let Some(code) = self.handle_safely(event) {
                    return code;
                }
                // An event can affect other sessions, for example by releasing a connection. They continue before
                // the next event.
                if !self.sessions.has_nothing_pending() {
                    self.run_session_tasks();
                    is_steady = false;
                }
            }
            while self.sessions.serve_moves(&mut self.net) {
                is_steady &= self.sessions.has_nothing_pending();
                self.run_session_tasks();
            }
            // If a session has begun to queue or has a new deadline, `timeout` must set the ticker again.
            is_steady &= self.sessions.pool.queue_interval() == self.timer.queue_interval
                && self.sessions.shared.limit_schedule.next_check() == self.timer.next_limit_check;
            self.check_memcached_timeout();
        }
    }

    /// Processes the follow-up work of an event within the worker.
    fn run_session_tasks(&mut self) {
        if self.sessions.has_nothing_pending() {
            return;
        }
        // A task can run a session, which can request further tasks.
        loop {
            let tasks = self.sessions.process_pending(&mut self.net);
            if tasks.is_empty() {
                break;
            }
            for task in tasks {
                self.execute_task(task);
            }
        }
        for report in self.sessions.pool.take_reports() {
            match report {
                Report::FailingLogins(node) => self.send_to_supervisor(&Request::CheckLogins(node)),
                Report::Catalog(answer) => self.send_to_catalog(&CatalogMessage::Answer(answer)),
            }
        }
        for slot in self.sessions.take_ended() {
            self.on_session_ended(slot);
        }
    }

    fn is_unused(&self) -> bool {
        self.sessions.count() == 0 && self.delayed_errors.is_empty() && self.cancel_inbox.is_idle()
    }

    /// Accepts clients while there is room, and publishes that to the other workers.
    fn listen(&mut self) -> std::io::Result<()> {
        self.update_accept_backoff();
        let workers = &self.context.segment.workers;
        let is_refusing = self.must_refuse_clients();
        // All workers share a cache line here, so only a change is written.
        if workers.is_refusing(self.context.index) != is_refusing {
            workers.set_refusing(self.context.index, is_refusing);
        }
        // An abandoned session has not ended, but no longer counts as a client.
        if self.row.sessions != self.sessions.client_count() as u64 {
            self.write_row();
        }
        let listens = self.has_room() && self.knows_nodes();
        if listens != self.row.listens {
            self.row.listens = listens;
            self.write_row();
            let dynamic =
                self.sessions.shared.common.config.process_management_mode == ProcessManagementMode::Dynamic;
            // With dynamic process management, the supervisor can start another worker.
            if !listens && !self.sessions.has_free_slot() && dynamic {
                self.send_to_supervisor(&Request::WorkerFull);
            }
        }
        self.cancel_inbox.listen(&mut self.net, self.stopping)?;
        self.net.listen(listens)
    }

    /// True if the primary and the nodes detached by the watchdog cluster are known, or if the first clients have
    /// waited long enough; normally milliseconds.
    fn knows_nodes(&self) -> bool {
        let shared = &self.sessions.shared;
        let waited = shared.now.duration_since(self.started_at);
        let knows_detached =
            !shared.common.config.use_watchdog || waited >= LEADER_WAIT_TIMEOUT || self.follows_leader();
        knows_detached
            && (waited >= NODES_WAIT_TIMEOUT
                || shared.cluster.primary.is_some()
                || shared.common.config.is_only_gateway())
    }

    /// True if the watchdog has the node states of the leader, or has found no other member that could report them.
    fn follows_leader(&self) -> bool {
        let shared = &self.sessions.shared;
        let watchdog = shared.segment.watchdog.get();
        let will_search = !watchdog.is_running
            && !shared.segment.watchdog.is_stopped()
            && !shared.common.config.has_member_store()
            && shared.segment.lease.upgrade_stage() != UpgradeStage::Waiting;
        if will_search {
            // The watchdog first derives its key, which can take longer than the whole wait on a busy host.
            self.member_search_start.set(shared.now);
        }
        let has_searched = shared.now.duration_since(self.member_search_start.get()) >= NODES_WAIT_TIMEOUT;
        (watchdog.knows_nodes || (has_searched && watchdog.alive == 0)) && !shared.segment.peers.is_joining()
    }

    /// Sets the ticker for periodic work, and returns the maximum time to wait for events; `None`: no limit.
    fn timeout(&mut self) -> Option<Duration> {
        // A new worker polls until it may accept clients.
        if !self.knows_nodes() {
            return Some(NODES_WAIT_TIMEOUT / 20);
        }
        let quiet = self.is_unused()
            && !self.sessions.pool.passwords.has_proven_passwords()
            && !self.net.is_closing()
            && !self.serves_other_workers()
            && !self.sessions.is_cancelling();
        let waits = self.accepting.paused_until.is_some() || self.holds_clients();
        // Server connections need their upkeep also without a client.
        let has_pool = self.sessions.pool.slots().next().is_some();
        let ticks = !quiet || waits || has_pool;
        self.timer.queue_interval = self.sessions.pool.queue_interval();
        let schedule = &self.sessions.shared.limit_schedule;
        self.timer.next_limit_check = schedule.next_check();
        // The ticker counts from now, and not from the start of this turn.
        let limit_interval = schedule.next_check().and_then(|_| schedule.tick_interval(Instant::now()));
        let period =
            self.timer.queue_interval.into_iter().chain(limit_interval).min().or(ticks.then_some(TICK));
        // If the ticker cannot be set, the wait is limited instead.
        let tick = match self.timer.ticker.set_period(period) {
            Ok(()) => None,
            Err(_) => period,
        };
        [tick, self.time_to_next_deadline(), self.memcached_due()].into_iter().flatten().min()
    }

    /// Called once per turn: updates the time and the cluster state; returns true if there was work.
    fn refresh_state(&mut self) -> bool {
        let now = Instant::now();
        let has_changed = self.sessions.refresh_cluster_view(&mut self.net, now);
        if has_changed {
            self.run_session_tasks();
        }
        if self.sessions.pool.serve_queue(now) || self.sessions.pool.position_refresh.is_due(now) {
            self.run_session_tasks();
        }
        if self.sessions.abandon_overdue_batches(&mut self.net, now) {
            self.run_session_tasks();
        }
        let has_checked_limits = self.sessions.check_time_limits(&mut self.net, now);
        if has_checked_limits {
            self.run_session_tasks();
        }
        // The memory check is never due later than the tick, so one comparison in each turn covers both.
        let ticks = now >= self.memory.next_check;
        if ticks {
            if now >= self.timer.next_tick {
                self.timer.next_tick = now + TICK;
                self.sessions.shared.clock.unix_now = sys::clock::unix_seconds();
                self.sessions.pool.connections.unix_now = self.sessions.shared.clock.unix_now;
                self.tick(now);
            }
            self.check_memory();
            self.run_session_tasks();
        }
        if self.delayed_errors.next().is_some_and(|due| due <= now) {
            self.send_due_errors(now);
        }
        has_changed || has_checked_limits || ticks
    }

    /// Does the periodic work of the worker. Called once a second.
    fn tick(&mut self, now: Instant) {
        if self.accepting.paused_until.is_some_and(|until| until <= now) {
            self.accepting.paused_until = None;
        }
        self.auth_queries.tick(now);
        self.sessions.tick(&mut self.net, now);
        let session_count = self.sessions.count();
        self.sessions.shared.parsed_queries.set_session_count(session_count);
        self.end_stalled_login();
        self.maintain_connections(now);
        self.maintain_relays();
        self.net.tick(now);
        self.tick_commands(now);
        self.cancel_inbox.forget_closed();
        self.renew_certificates();
        self.measure_saturation(now);
    }

    /// Calls `step` with a session.
    fn with_session(&mut self, slot: SessionSlot, step: impl FnOnce(&mut Session, &mut Ctx<'_>)) {
        self.sessions.run_step(&mut self.net, slot, step);
    }

    /// Cleans up after a session has ended.
    fn on_session_ended(&mut self, slot: SessionSlot) {
        self.cancelling_clients.retain(|(_, client)| *client != slot);
        self.last_disconnect = Instant::now();
        self.row.left_at = self.sessions.shared.clock.unix_now;
        self.write_row();
    }

    fn write_row(&mut self) {
        self.row.sessions = self.sessions.client_count() as u64;
        let shared = &self.sessions.shared;
        shared.segment.workers.set(shared.worker, &self.row);
    }

    fn on_signal(&mut self, signal: Signal) -> Option<i32> {
        match signal {
            // Smart shutdown: the sessions go on, and the worker exits after the last session.
            Signal::Terminate => {
                self.stopping = true;
                self.sessions.note_sessions();
                self.sessions.pool.drop_unused(&mut self.net, Duration::ZERO, false, Instant::now());
                self.net.stop_listening();
                self.inbox = None;
                self.send_all_delayed_errors();
                // The kernel may have woken only this worker for a waiting client.
                self.send_to_supervisor(&Request::ClientWaits);
            }
            Signal::Interrupt | Signal::Quit => return Some(self.stop_now()),
            Signal::Hangup => {
                self.reload();
                self.divide_descriptors();
            }
            // SIGCHLD serves as `signals::WAKE`. The signal carries no reason, so every possible reason is checked.
            Signal::Child => {
                self.renew_certificates();
                self.sessions.shared.rules.request_check();
                self.sessions.wake_catalog_waiters(&mut self.net);
                self.sessions.wake_member_waiters(&mut self.net);
                self.check_memory_if_tight();
            }
            Signal::User1 | Signal::User2 => {}
        }
        None
    }

    /// Ends all sessions and server connections.
    fn stop_now(&mut self) -> i32 {
        let message = "terminating connection due to administrator command";
        self.sessions.shut_all(&mut self.net, error_origin::TERMINATED_BY_ADMINISTRATOR, message);
        self.send_all_delayed_errors();
        self.sessions.close_all_servers(&mut self.net);
        0
    }

    fn execute_task(&mut self, task: WorkerTask) {
        match task {
            WorkerTask::Cancel { client, pid, key } => self.route_cancel(client, pid, key),
            WorkerTask::CancelEnded(ticket) => self.on_cancel_ended(ticket),
            WorkerTask::CancelOnOtherNodes(pid) => self.send_to_supervisor(&Request::CancelOnOtherNodes(pid)),
            WorkerTask::CancelStatements { client, targets } => self.cancel_for_session(client, targets),
            WorkerTask::Unreachable { node, reason, cause } => {
                self.send_to_supervisor(&Request::node_failed(node, reason, cause));
            }
            WorkerTask::Command { client, session, number, actor, command } => {
                self.command(CommandRequester { client, session, number }, actor, command);
            }
            WorkerTask::FindHostName { client, ip } => self.find_host_name(client, ip),
            WorkerTask::RunAuthQuery(lookup) => self.auth_queries.start(&self.sessions.shared, &lookup),
            WorkerTask::CheckCatalog(request) => self.send_to_catalog(&CatalogMessage::Check(*request)),
            WorkerTask::ReportDdl(report) => self.send_to_catalog(&CatalogMessage::Ddl(*report)),
            WorkerTask::AskMembers => {
                // If the process of the member channel is missing, the reads stop waiting at the next tick.
                _ = sys::process::send_signal(
                    self.context.segment.member_writes.channel_pid(),
                    sys::signals::WAKE,
                );
            }
            WorkerTask::CheckPorts(check) => self.auth_queries.run_check("ports", move || check.run()),
            WorkerTask::CheckLocks(check) => self.auth_queries.run_check("locks", move || check.run()),
            WorkerTask::CheckSuperuser(check) => self.auth_queries.check_superuser(&check),
            WorkerTask::SendErrorLater { client, from, bytes } => {
                self.refuse_later(DelayedError { client, bytes }, from)
            }
            WorkerTask::RunExternalCheck { client, session, request } => {
                if let Err(text) = self.external_auth.submit((client.0, session), request) {
                    self.with_session(client, |session, ctx| {
                        session.on_external_result(ctx, LookupResult::Failed(text))
                    });
                }
            }
            WorkerTask::Fetch { client, session, name } => {
                self.with_memcached(|memcached, now| memcached.get(name, (client, session), now));
            }
            WorkerTask::StoreCachedResult { name, value } => {
                self.with_memcached(|memcached, now| memcached.set(&name, &value, now));
            }
            WorkerTask::Parse { client, session, requester, job } => {
                self.parsers.submit(
                    &job,
                    requester,
                    &self.context.config,
                    self.resumptions.callback(client, session),
                );
            }
            WorkerTask::Resume { client, session } => self.resumptions.callback(client, session)(),
            WorkerTask::BuildReport { client, session, job } => {
                self.reports.submit(job, self.resumptions.callback(client, session));
            }
            WorkerTask::ResumeNotifications => self.resumptions.wake(),
            WorkerTask::AskClusters { client, session, round } => self.ask_clusters(client, session, &round),
            WorkerTask::Wake(worker) => {
                // Fails if the worker has exited, which does not matter.
                let pid = self.sessions.shared.segment.workers.get(worker).pid;
                let _ = sys::process::send_signal(pid, sys::signals::WAKE);
            }
            WorkerTask::CloseIdleConnections(room) => self.send_to_supervisor(&Request::CloseIdle(room)),
            WorkerTask::DatabaseDropped(name) => self.send_to_supervisor(&Request::DatabaseDropped(name)),
            WorkerTask::NodeMoved(node) => self.send_to_supervisor(&Request::NodeMoved(node)),
            WorkerTask::ReportPrimary(node) => self.send_to_supervisor(&Request::primary_found(node)),
            WorkerTask::ReportResponding(node) => self.send_to_supervisor(&Request::node_responding(node)),
            WorkerTask::CheckNodeRoles => {
                // Many sessions notice the same change of roles, so the supervisor is asked at most once a second.
                let now = self.sessions.shared.now;
                if self.role_check_requested_at.is_none_or(|at| now.duration_since(at) >= TICK) {
                    self.role_check_requested_at = Some(now);
                    self.send_to_supervisor(&Request::CheckRoles);
                }
            }
        }
    }

    /// Sends a message to the catalog process. A lost one only causes a delay: statements repeat their requests.
    fn send_to_catalog(&self, message: &CatalogMessage) {
        if let Err(error) = self.context.catalog.send(message) {
            base::log!(Debug1, "could not reach the catalog process: {error}");
        }
    }

    /// Sends a request to the supervisor. Failures are only logged, as these requests are repeated.
    fn send_to_supervisor(&mut self, request: &Request) {
        if let Err(e) = self.context.supervisor.send(request) {
            base::log!(Warning, "could not send a request to the supervisor: {}", e);
        }
    }
}
