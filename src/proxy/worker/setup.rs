//! Creates a worker from the configuration, and applies changes after a reload.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::auth_query::AuthQueries;
use super::lifecycle::Accepting;
use super::memcached::Memcached;
use super::resumption::Resumptions;
use super::{MAILBOX, RESOLVER, SIGNALS, SUPERVISOR, TICK, TICKER, Timer, Worker};
use crate::pool::{self, Connectors, PasswordFetcher, Pool};
use crate::session::{SessionTable, WorkerState};
use admin::ipc::child_context::{ChildContext, ListenerKind};
use admin::ipc::pending_commands::PendingCommands;
use auth::external::ExternalLookups;
use auth::gss;
use auth::hba::{self, Hba};
use auth::scram::{self, SaltedKeys};
use base::net::{Net, Resolver, ReverseResolver};
use base::sys;
use base::sys::signals::Signals;
use base::sys::socket::{KeepaliveTimes, configure_server_keepalive};
use base::sys::ticker::Ticker;
use base::tls::Connector;
use base::types::NodeId;
use routing::cache::QueryCache;
use routing::parser::ParserPool;
use routing::trace::Tracer;
use state::shm::WorkerRow;

/// Time after which a session with more messages lets the others run.
const TIME_SLICE: Duration = Duration::from_millis(5);

impl Worker {
    #[inline(never)]
    pub(super) fn new(mut context: ChildContext) -> io::Result<Box<Worker>> {
        let signals = Signals::new()?;
        let cancel_inbox = super::cancel::CancelInbox::take_from(&mut context.listeners);
        let read_only_listeners =
            context.listeners.iter().map(|it| it.kind.has_port(context.config.read_only_port)).collect();
        let inbox = context.listeners.iter().find(|it| matches!(it.kind, ListenerKind::Inbox(_)));
        let inbox = inbox.map(|it| it.fd.try_clone()).transpose()?;
        let mut net = open_net(&mut context)?;
        net.watch(&signals, SIGNALS)?;
        net.watch(&context.supervisor, SUPERVISOR)?;
        let ticker = Ticker::new()?;
        net.watch(&ticker, TICKER)?;
        let waker = net.waker(RESOLVER)?;
        let resolver = Resolver::new(waker.clone());
        let names = ReverseResolver::new(waker.clone());
        let auth_queries = AuthQueries::new(waker.clone(), &context);
        let shared = worker_state(&context);
        let mut pool = Pool::new(
            pool::Settings::from_config(&context.config),
            Rc::clone(&shared.auth.passwords),
            resolver,
            Box::new(|| scram::nonce(&mut sys::random::fill)),
        );
        pool.passwords.set_fetcher(PasswordFetcher::new(waker.clone()));
        gss::wake_for_tickets(waker.clone());
        pool.connections.unix_now = shared.clock.unix_now;
        pool.connections.shm.attach(context.segment, context.index);
        if let Some(mailbox) = context.mailbox.take() {
            net.open_mailbox(mailbox, MAILBOX)?;
            pool.connections.shm.enable_mail();
        }
        pool.salted_keys = SaltedKeys::shared(context.segment).with_threads(waker.clone());
        pool.opener.set_connectors(to_connectors(&context.access_config.tls.servers));
        pool.roles.configure(&context.config);
        let row = WorkerRow {
            pid: sys::process::own_id(),
            started_at: shared.clock.unix_now,
            ..WorkerRow::default()
        };
        context.segment.workers.set(context.index, &row);
        context.segment.traffic.release_rows(context.index);
        sys::title::set("wait for connection request");
        let places = context.config.sessions_per_child.max(1) as usize;
        let now = shared.now;
        Ok(Box::new(Worker {
            net,
            signals,
            timer: Timer { ticker, next_tick: now + TICK, queue_interval: None, next_limit_check: None },
            sessions: SessionTable::new(places, pool, shared),
            read_only_listeners,
            inbox,
            names,
            auth_queries,
            external_auth: ExternalLookups::new(waker.clone()),
            parsers: ParserPool::new(context.segment, Some(context.index)),
            resumptions: Resumptions::new(waker.clone()),
            reports: Default::default(),
            memcached: Memcached::new(&context.config, waker),
            started_at: now,
            member_search_start: now.into(),
            delayed_errors: super::DelayedErrors::default(),
            commands: PendingCommands::new(&context.config),
            cancelling_clients: Vec::new(),
            cancel_inbox,
            last_ticket: 0,
            stopping: false,
            exit_when_idle: false,
            accepting: Accepting::default(),
            descriptors: Default::default(),
            memory: super::memory::MemoryWatch::new(now),
            cpu_sample: super::saturation::CpuSample::take(now),
            last_disconnect: now,
            role_check_requested_at: None,
            row,
            context,
        }))
    }

    /// Applies a changed configuration after SIGHUP.
    ///
    /// The content of invalid files stays as it was; the supervisor logs the error.
    pub(super) fn reload(&mut self) {
        // Read before the files: a further reload may begin while this one reads them.
        self.sessions.shared.applied_reloads = self.context.segment.program.reloads();
        self.context.reload();
        self.load_certificates();
        self.commands.reload(&self.context.config);
        let context = &self.context;
        let shared = &mut self.sessions.shared;
        shared.set_config(context.config.clone());
        shared.auth.passwords = Rc::new(context.load_passwords());
        shared.auth.users = Default::default();
        self.auth_queries.reload(shared);
        shared.cache = QueryCache::new(&context.config, context.segment).map(Rc::new);
        // The thread of the old one sends its queue and ends.
        shared.tracer = tracer(context);
        match read_hba(context) {
            Ok(rules) => {
                let inherited = context.access_config.rules.clone().unwrap_or_default();
                shared.auth.hba = rules.map(|rules| inherited.after_reload(rules));
            }
            Err(e) => base::log!(Debug1, "the old rules of pool_hba.conf stay in force: {}", e),
        }
        let settings = pool::Settings::from_config(&context.config);
        self.sessions.pool.change_settings(&mut self.net, settings, self.sessions.shared.now);
        self.sessions.pool.roles.configure(&context.config);
        self.sessions.pool.passwords.set_file(Rc::clone(&self.sessions.shared.auth.passwords));
        self.sessions.on_reload(&mut self.net);
        // The rules and passwords that were replaced may be large.
        sys::memory::release_freed();
    }

    /// Reads the TLS files if the supervisor has newer ones.
    pub(super) fn renew_certificates(&mut self) {
        if self.context.has_old_certificates() {
            self.load_certificates();
        }
    }

    /// Reads the TLS files. Open connections keep their contexts.
    fn load_certificates(&mut self) {
        self.context.load_certificates();
        let contexts = &self.context.access_config.tls;
        self.sessions.shared.auth.tls = contexts.clients.clone().map(Rc::new);
        self.sessions.pool.opener.set_connectors(to_connectors(&contexts.servers));
    }
}

/// Starts to trace statements, if configured.
fn tracer(context: &ChildContext) -> Option<Tracer> {
    Tracer::new(&context.config, context.segment).unwrap_or_else(|error| {
        base::log!(Warning, "could not start the thread for traces: {error}");
        None
    })
}

/// Returns one moment as an `Instant` and on the clock that all processes share. A pause between the two reads would shift all
/// times of this worker against those of the others, so the quicker of two attempts counts.
fn read_both_clocks() -> (Instant, u64) {
    let read = || {
        let now = Instant::now();
        let micros = sys::clock::monotonic_micros();
        (now.elapsed(), (now, micros))
    };
    read().min(read()).1
}

fn worker_state(context: &ChildContext) -> WorkerState {
    let config = Rc::new(context.config.clone());
    let (now, micros) = read_both_clocks();
    let mut shared = WorkerState::new(context.index, context.segment, config, now, sys::random::seed());
    shared.clock.unix_now = sys::clock::unix_seconds();
    shared.time_slice = Some(TIME_SLICE);
    shared.clock.origin_micros = micros;
    shared.cache = QueryCache::new(&context.config, context.segment).map(Rc::new);
    shared.tracer = tracer(context);
    shared.auth.passwords = Rc::new(context.load_passwords());
    // If the file was never valid, no rules are set, and all clients are rejected.
    let rules = || context.access_config.rules.clone().unwrap_or_default();
    shared.auth.hba = context.config.enable_pool_hba.then(rules);
    shared.auth.tls = context.access_config.tls.clients.clone().map(Rc::new);
    shared
}

/// Opens the event loop.
fn open_net(context: &mut ChildContext) -> io::Result<Net> {
    let config = &context.config;
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(0);
    configure_server_keepalive(KeepaliveTimes {
        idle: seconds(config.tcp_keepalives_idle),
        interval: seconds(config.tcp_keepalives_interval),
        count: u32::try_from(config.tcp_keepalives_count).unwrap_or(0),
    });
    let listeners = std::mem::take(&mut context.listeners).into_iter().map(Into::into).collect();
    let mut net = Net::new(listeners)?;
    net.keep_half_closed();
    Ok(net)
}

fn to_connectors(connectors: &[(NodeId, Connector)]) -> Connectors {
    connectors.iter().map(|(node, connector)| (*node, Rc::new(connector.clone()))).collect()
}

fn read_hba(context: &ChildContext) -> Result<Option<Hba>, String> {
    context.config.enable_pool_hba.then(|| hba::load(context.files.hba.path())).transpose()
}
