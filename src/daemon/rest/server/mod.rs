//! The REST API process: one thread with an event loop for all clients.
//!
//! A thin layer: `daemon::rest` parses requests and builds answers, `admin` makes reports and checks commands,
//! and the supervisor executes them. HTTP is done by hyper on a tokio runtime, which is created after the
//! fork. Passwords are checked in threads, as their hash is slow by design.

mod clusters;
mod commands;
mod connection;
mod connection_limit;
mod events;
mod inbox;
mod login;
mod login_check;
mod logout;
mod relay;
mod reply;
mod rewinds;
mod route;
mod saved_history;
mod self_check;
mod serve;
mod servers;
mod statement_rate;
mod watch_report;
mod write_timeout;

use std::cell::{Cell, LazyCell, RefCell};
use std::io;
use std::ops::DerefMut;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Bytes;
use hyper::header::HeaderValue;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::JoinHandle;

use crate::checks::statistics::statements;
use crate::members::channel::configured_key;
use crate::rest::{History, Host, MetricsHistory, Policy, document};
use crate::service::login_throttle::LoginThrottle;
use crate::service::online_recovery::OnlineRecovery;
use crate::service::reloading_file::ReloadingFile;
use crate::service::{self, Exit, Flow, NoCommand, Service};
use admin::ipc::child_context::{ChildContext, TokenSeed};
use admin::ipc::message::{Answer, Request, RequestId, StopMode};
use admin::ipc::pending_commands::PendingCommands;
use admin::{AccessLevel, ImagineSession};
use auth::pcp_conf::{self, PcpConf};
use auth::token::Tokens;
use base::sys::{host, process};
use base::tls::{Acceptor, SharedKey, TlsError};
use commands::Requester;
use connection_limit::ConnectionLimit;
use login::AuthFile;
use login_check::LoginCheck;
use logout::Logouts;
use routing::parser::ParserPool;
use self_check::SelfCheck;
use servers::RecentActivity;
use state::config::{Config, MIN_JWT_SECRET_LENGTH};
use state::shm::RecoveryOwner;
use statement_rate::StatementRate;

/// Interval for checking time limits.
const TICK: Duration = Duration::from_secs(1);

/// Maximum time for sending pending answers in a fast or immediate shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of passwords checked at the same time.
const MAX_PASSWORD_CHECKS: usize = 2;

/// Maximum number of reports that query servers at the same time.
const MAX_SERVER_QUERIES: usize = 2;

/// Serves REST clients until a stop signal or the end of the supervisor.
pub fn run(mut context: ChildContext, imagine_session: ImagineSession) -> ! {
    // One more thread writes files.
    service::run_async("REST API process", MAX_PASSWORD_CHECKS + MAX_SERVER_QUERIES + 1, || {
        let listeners = std::mem::take(&mut context.listeners);
        let server = Rc::new(RestServer::new(context, connection::socket_path(&listeners), imagine_session)?);
        let accept_tasks = connection::open(&server, listeners)?;
        base::log!(Log, "REST API process: {} started", process::own_id());
        Ok(Rest { server, accept_tasks, next_tick: Instant::now(), stop_by: None })
    })
}

struct Rest {
    server: Rc<RestServer>,
    accept_tasks: Vec<JoinHandle<()>>,
    next_tick: Instant,
    /// Time limit of a fast or immediate shutdown.
    stop_by: Option<Instant>,
}

impl Service for Rest {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        self.server.context.borrow_mut()
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        let server = &self.server;
        if server.context.borrow().has_old_certificates() {
            server.load_certificates();
        }
        server.process_recovery_events();
        server.wake_streams.send_replace(());
        if now >= self.next_tick {
            server.tick(now);
            // The history needs a sample in each second, so small delays must not add up.
            self.next_tick = (self.next_tick + TICK).max(now + TICK * 9 / 10);
        }
        if !*server.stopping.borrow() {
            return Ok(Some(self.next_tick.saturating_duration_since(Instant::now())));
        }
        // A running recovery must finish even if no client waits for it.
        let is_idle = server.connections.is_empty() && !server.recovering.borrow().is_under_way();
        if is_idle || self.stop_by.is_some_and(|by| by <= now) {
            return Err(Exit::Stopped);
        }
        Ok(Some(SHUTDOWN_TIMEOUT / 20))
    }

    fn on_reload(&mut self) -> Flow {
        self.server.reload();
        Ok(())
    }

    fn on_answer(&mut self, id: RequestId, answer: Answer) {
        if let Some((requester, result)) = self.server.commands.borrow_mut().on_answer(id, answer) {
            requester.send_result(result);
        }
    }

    fn on_stop(&mut self, mode: StopMode) -> Flow {
        if mode != StopMode::Smart {
            self.stop_by = Some(Instant::now() + SHUTDOWN_TIMEOUT);
        }
        self.accept_tasks.iter().for_each(JoinHandle::abort);
        self.server.stopping.send_replace(true);
        self.server.connections.close_idle();
        Ok(())
    }
}

/// State shared by all connections.
struct RestServer {
    context: RefCell<ChildContext>,
    policy: RefCell<Rc<Policy>>,
    /// Path of the Unix socket.
    socket_path: Option<HeaderValue>,
    /// TLS settings for TCP clients; `None` if TLS is off.
    acceptor: RefCell<Option<Rc<Acceptor>>>,
    tokens: RefCell<Tokens>,
    logouts: RefCell<Logouts>,
    server_tokens: RefCell<clusters::ServerTokens>,
    channel_key: RefCell<Option<Rc<SharedKey>>>,
    pcp_users: RefCell<ReloadingFile<PcpConf>>,
    auth_file: RefCell<AuthFile>,
    attempts: RefCell<LoginThrottle>,
    /// The permits of these two move into the threads, which go on if their client disconnects. Otherwise clients could
    /// queue any amount of work for the threads by leaving early.
    checkers: Arc<Semaphore>,
    server_queries: Arc<Semaphore>,
    /// Held while the report of a watch or the list of logouts is written.
    file_writer: Arc<Mutex<()>>,
    parsers: ParserPool,
    imagine_session: ImagineSession,
    activity: Mutex<RecentActivity>,
    self_check: RefCell<SelfCheck>,
    login_check: RefCell<LoginCheck>,
    commands: RefCell<PendingCommands<Requester>>,
    recovering: RefCell<OnlineRecovery<()>>,
    statement_rate: RefCell<StatementRate>,
    /// Load of the host, if a request has needed it since the last tick.
    host: Cell<Option<Host>>,
    history: History,
    metrics_history: MetricsHistory,
    connections: ConnectionLimit,
    /// The OpenAPI document and its ETag.
    document: LazyCell<(Bytes, String)>,
    /// True during shutdown.
    stopping: watch::Sender<bool>,
    /// Tells the event streams to read their ring.
    wake_streams: watch::Sender<()>,
}

impl RestServer {
    fn new(
        context: ChildContext,
        socket_path: Option<HeaderValue>,
        imagine_session: ImagineSession,
    ) -> io::Result<RestServer> {
        let config = &context.config;
        Ok(RestServer {
            socket_path,
            policy: RefCell::new(Rc::new(policy(config))),
            // If TLS fails, the process exits and is restarted: passwords must not be sent in clear text.
            acceptor: RefCell::new(first_acceptor(&context).map_err(io::Error::other)?),
            tokens: RefCell::new(tokens(config, &context.token_seed)),
            logouts: RefCell::new(Logouts::load(&context)),
            server_tokens: RefCell::default(),
            channel_key: RefCell::new(configured_key(&context)),
            pcp_users: RefCell::new(ReloadingFile::new(context.files.pcp.path().to_owned(), pcp_conf::load)),
            auth_file: RefCell::new(AuthFile::of(config)),
            attempts: RefCell::new(LoginThrottle::default()),
            checkers: Arc::new(Semaphore::new(MAX_PASSWORD_CHECKS)),
            server_queries: Arc::new(Semaphore::new(MAX_SERVER_QUERIES)),
            file_writer: Arc::default(),
            parsers: ParserPool::new(context.segment, None),
            imagine_session,
            activity: Mutex::default(),
            self_check: RefCell::default(),
            login_check: RefCell::new(LoginCheck::new(&context)),
            commands: RefCell::new(PendingCommands::new(config)),
            recovering: RefCell::new(OnlineRecovery::new(RecoveryOwner::Rest)),
            statement_rate: RefCell::new(StatementRate::default()),
            host: Cell::default(),
            history: saved_history::load(context.history.as_ref())?,
            metrics_history: MetricsHistory::default(),
            connections: ConnectionLimit::default(),
            document: LazyCell::new(tagged_document),
            stopping: watch::Sender::new(false),
            wake_streams: watch::Sender::new(()),
            context: RefCell::new(context),
        })
    }

    fn load_certificates(&self) {
        let mut context = self.context.borrow_mut();
        context.load_certificates();
        let loaded = context.access_config.tls.rest_api.clone();
        // Invalid files must not switch TLS off.
        if loaded.is_some() || !context.config.rest_api_ssl {
            *self.acceptor.borrow_mut() = loaded.map(Rc::new);
        }
    }

    fn reload(&self) {
        self.load_certificates();
        let context = self.context.borrow();
        let config = &context.config;
        self.commands.borrow_mut().reload(config);
        *self.policy.borrow_mut() = Rc::new(policy(config));
        *self.tokens.borrow_mut() = tokens(config, &context.token_seed);
        *self.channel_key.borrow_mut() = configured_key(&context);
        *self.auth_file.borrow_mut() = AuthFile::of(config);
        self.server_tokens.borrow_mut().read_at = None;
        self.pcp_users.borrow_mut().reload();
        self.login_check.borrow_mut().reload(&context);
    }

    /// Returns the load of the host. Reading it takes several files, so that happens at most once per tick.
    fn host(&self) -> Host {
        let known = self
            .host
            .get()
            .unwrap_or_else(|| Host { load: host::load(), available_memory: host::available_memory() });
        self.host.set(Some(known));
        known
    }

    fn tick(&self, now: Instant) {
        let late = self.commands.borrow_mut().take_expired(now);
        for (requester, error) in late {
            requester.send_result(Err(error));
        }
        let context = self.context.borrow();
        let total = statements(&context.segment, &context.config);
        self.statement_rate.borrow_mut().add_sample(total, now);
        let last = self.history.last();
        for note in self.history.advance(&serve::admin_context(&context, AccessLevel::Viewer)) {
            // The next sample repeats a lost note. Without its last note, an incident expires.
            let _ = context.supervisor.send(&Request::NoteIncident(note));
        }
        if self.history.last() != last
            && let Some(file) = &context.history
            && let Err(error) = saved_history::append(file, &self.history)
        {
            base::log!(Warning, "could not save the history for an upgrade: {error}");
        }
        self.host.set(None);
        if let Some(reason) = self.connections.take_shortage() {
            base::log!(Warning, "REST API connections were closed: {reason}");
        }
    }
}

/// TLS settings at startup: those that the supervisor has loaded, if any.
fn first_acceptor(context: &ChildContext) -> Result<Option<Rc<Acceptor>>, TlsError> {
    if context.config.rest_api_ssl
        && let Some(loaded) = &context.access_config.tls.rest_api
    {
        return Ok(Some(Rc::new(loaded.clone())));
    }
    Ok(context.config.web_acceptor(&context.ticket_keys)?.map(Rc::new))
}

fn policy(config: &Config) -> Policy {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let named = config.rest_api_listen_addresses.iter().chain(&config.rest_api_allowed_hosts).cloned();
    let hosts = named.chain(host).filter(|name| !name.is_empty() && name != "*").collect();
    let metrics_token = config.rest_api_metrics_token.clone();
    let is_open = config.is_rest_api_open();
    if is_open {
        base::log!(
            Warning,
            "every user of this host may control pgbalancer through the REST API: set rest_api_trust_local = off"
        );
    }
    Policy {
        requires_token: config.rest_api_jwt_enabled,
        is_open,
        hosts,
        metrics_token,
        server_token: config.rest_api_server_token.clone(),
    }
}

/// Signs tokens with `rest_api_jwt_secret`, or with a random key if that is too short.
fn tokens(config: &Config, seed: &TokenSeed) -> Tokens {
    match config.rest_api_jwt_secret.as_bytes() {
        secret if secret.len() >= MIN_JWT_SECRET_LENGTH => Tokens::new(secret),
        _ => Tokens::new(seed.bytes()),
    }
}

fn tagged_document() -> (Bytes, String) {
    let document = serde_json::to_vec(&document()).unwrap_or_default();
    let tag = format!("\"{:016x}\"", tag(&document));
    (document.into(), tag)
}

fn tag(bytes: &[u8]) -> u64 {
    use std::hash::{BuildHasher, Hasher};
    let mut hasher = foldhash::fast::FixedState::default().build_hasher();
    hasher.write(bytes);
    hasher.finish()
}
