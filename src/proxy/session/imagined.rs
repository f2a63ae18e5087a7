//! Answers `bctl route`, the REST API and the dashboard with the code that routes the statements of real sessions.
//!
//! The REST process builds what a worker has for a new session: the worker's state, an empty pool, and a client that has logged
//! in. It then asks the same function as `PGPOOL EXPLAIN ROUTE` (`node_choice/explain.rs`). Node states, rules, the schema cache
//! and WAL positions come from shared memory, as in a worker. Where a real session would wait for the catalog or query a
//! server, this one returns a `RouteStep`, and the REST process does that work.
//!
//! The session has the number of a worker that does not exist, so it has no rows in shared memory, and no report counts it.

use std::io;
use std::rc::Rc;
use std::time::Instant;

use crate::pool::{Key, Pool, ServerParameters, Settings};
use crate::session::client::{Client, Ctx};
use crate::session::core::Core;
use crate::session::halt::Halt;
use crate::session::node_choice::{NodeChooser, Positions, RouteExplanation};
use crate::session::worker_state::{WorkerState, WorkerTask};
use admin::{ImaginedSession, RouteReport, RouteRequest, RouteStep};
use base::net::{Address, ConnId, Owner, Peer, Resolver, Transport, Waker};
use base::sys::{clock, random};
use base::types::{NodeId, SessionSlot};
use routing::catalog::request::CheckRequest;
use routing::catalog::scope::{LoginDefaults, SearchPath, SessionPath};
use routing::route::{InfoQuery, ReadAfterWrite, Reason};
use sql::ParsedQuery;
use state::config::Config;
use state::shm::Segment;

const NO_WORKER: usize = usize::MAX;

struct Imagined {
    request: RouteRequest,
    query: ParsedQuery,
    client: Client,
    pool: Pool,
    shared: WorkerState,
    core: Core,
    chooser: NodeChooser,
    /// Set once the schema cache is new enough. The clock then stands still, so that nothing that was found out expires.
    has_facts: bool,
    /// Each server is queried for its position only once, because under constant writes no answer would be the last.
    queried: Vec<InfoQuery>,
    /// Commit number from before the last of these queries.
    commits: u64,
}

/// Creates the session that a request describes.
///
/// # Errors
/// The process has no free file descriptor.
pub fn imagine_session(
    segment: Segment,
    config: &Config,
    request: RouteRequest,
    query: ParsedQuery,
) -> io::Result<Box<dyn ImaginedSession>> {
    let now = Instant::now();
    let mut shared = WorkerState::new(NO_WORKER, segment, Rc::new(config.clone()), now, random::seed());
    shared.clock.origin_micros = clock::monotonic_micros();
    shared.clock.unix_now = clock::unix_seconds();
    shared.member_waits.assume_answers();
    let resolver = Resolver::new(Waker::new()?);
    let mut pool = Pool::new(Settings::from_config(config), Rc::default(), resolver, Box::new(String::new));
    let mut client = Client::new(SessionSlot(0), ConnId::new(0, 0), Peer::Local, 0, now);
    if request.has_read_only_port {
        client.note_read_only_port();
    }
    let core = log_in(&mut Ctx::new(&mut client, &mut NoSockets, &mut pool, &mut shared), &request);
    Ok(Box::new(Imagined {
        request,
        query,
        client,
        pool,
        shared,
        core,
        chooser: NodeChooser::default(),
        has_facts: false,
        queried: Vec::new(),
        commits: 0,
    }))
}

/// Does the part of a login that routing depends on. Only a server could tell the search path, so it stays unknown.
fn log_in(ctx: &mut Ctx<'_>, RouteRequest { user, database, application, .. }: &RouteRequest) -> Core {
    let key = Key { target: ctx.select_database(database, user), ..Key::new(user, database) };
    let login = LoginDefaults { dbname: key.dbname().to_owned(), ..LoginDefaults::default() };
    ctx.client.identify(Rc::new(key), Some(application.as_str().into()), 0);
    ctx.enter_endpoint();
    let mut parameters = ServerParameters::default();
    parameters.set(b"application_name", application.as_bytes());
    let mut core = Core::default();
    core.state.start(parameters, None, &SessionPath::new(Rc::new(login), SearchPath::default()));
    core
}

impl ImaginedSession for Imagined {
    fn advance(&mut self) -> RouteStep {
        let Imagined { request, query, core, chooser, queried, .. } = self;
        if !self.has_facts {
            self.shared.now = Instant::now();
        }
        let mut wire = NoSockets;
        let ctx = &mut Ctx::new(&mut self.client, &mut wire, &mut self.pool, &mut self.shared);
        let refusal = ctx.disabled_database_error(&request.database).or_else(|| ctx.unknown_database_error());
        if let Some(reason) = refusal.filter(|_| !request.is_default_database) {
            return RouteStep::Done(Box::new(RouteReport::rejected("login_refused", reason)));
        }
        if !self.has_facts {
            if core.state.await_facts(ctx, &core.requests, query).is_err() {
                return RouteStep::AwaitCatalog;
            }
            self.has_facts = true;
            ctx.client.forget_catalog_wait();
            chooser.choose_session_node(ctx, &core.servers);
        }

        let is_new = |asked: &InfoQuery| queried.iter().all(|it| server_of(it) != server_of(asked));
        let statement = (&*query, request.sql.as_bytes());
        match chooser.explain(ctx, core, statement, Positions::OfAnySession(&is_new)) {
            Ok(explained) => finish(ctx, core, (request, query), explained),
            Err(Halt::QueryFirst(info_query)) => {
                self.commits = ctx.shared.segment.commit_log.next_commit_number();
                RouteStep::QueryPosition(*info_query)
            }
            Err(_) => RouteStep::LacksCatalog,
        }
    }

    fn take_catalog_checks(&mut self) -> Vec<CheckRequest> {
        let of_task = |task| match task {
            WorkerTask::CheckCatalog(request) => Some(CheckRequest { worker: None, ..*request }),
            _ => None,
        };
        self.shared.tasks.drain(..).filter_map(of_task).collect()
    }

    fn add_position(&mut self, info_query: &InfoQuery, answer: &str) {
        self.queried.push(info_query.clone());
        // The session has no connection that could tell which server behind the address has answered.
        if let Some(node) = server_of(info_query)
            && let Some(lsn) = state::position::parse_last_record_end(answer)
        {
            self.shared.segment.commit_log.note_replayed_on(node, None, lsn);
        }
        let mut wire = NoSockets;
        let ctx = &mut Ctx::new(&mut self.client, &mut wire, &mut self.pool, &mut self.shared);
        self.chooser.on_position(ctx, &mut self.core, info_query, answer.as_bytes(), self.commits);
    }
}

/// Returns the standby that answers a query for a position; `None` stands for the primary.
fn server_of(info_query: &InfoQuery) -> Option<NodeId> {
    if let InfoQuery::ReplayLsn(node, _) = info_query { Some(*node) } else { None }
}

/// Adds to the report what a real session would know, and the request has not told.
fn finish(
    ctx: &mut Ctx<'_>,
    core: &Core,
    (request, query): (&RouteRequest, &ParsedQuery),
    RouteExplanation { mut report, basis }: RouteExplanation,
) -> RouteStep {
    if report.rule == Reason::NoFacts.rule() && !core.state.route_entry(ctx, query).effects.has_unread_code {
        return RouteStep::LacksCatalog;
    }
    // The statement is probably meant for another database, whose objects may lead to any node.
    if request.is_default_database && report.target != RouteReport::REJECTED && basis.depends_on_missing() {
        report = RouteReport {
            target: "unknown".to_owned(),
            rule: "unknown_object".to_owned(),
            reason: format!(
                "database {} has no {}; name the database of the statement",
                request.database,
                basis.missing.join(", ")
            ),
            scores: report.scores,
            ..RouteReport::default()
        };
    }

    let rules = ctx.shared.rules.all();
    let config = &ctx.config;
    let needs_user =
        rules.iter().any(|rule| !rule.user.is_empty()) || !config.user_redirect_preference_list.is_empty();
    let needs_application = rules.iter().any(|rule| !rule.application.is_empty())
        || !config.app_name_redirect_preference_list.is_empty();
    let mode = ctx.mode_for_instances().unwrap_or(ctx.routes.read_after_write);
    let assumptions = [
        (request.is_default_database, &*format!("the database is {}", request.database)),
        (request.user.is_empty() && needs_user, "no rule or redirect list names the user"),
        (
            request.application.is_empty() && needs_application,
            "no rule or redirect list names the application",
        ),
        (config.read_only_port != 0 && !ctx.client.is_read_only(), "the client does not use read_only_port"),
        (mode == ReadAfterWrite::Members, "the other members have reported all their writes"),
        (true, "the session is new, with default settings and any search_path"),
    ];
    report.assumed.extend(assumptions.iter().filter(|(applies, _)| *applies).map(|(_, it)| (*it).to_owned()));
    report.node_name = report.node.and_then(|node| admin::node_names(config).remove(&node));
    RouteStep::Done(Box::new(report))
}

/// The transport of a session that never sends anything.
struct NoSockets;

impl Transport for NoSockets {
    fn send(&mut self, _: ConnId, _: &[u8]) {}
    fn pause(&mut self, _: ConnId) {}
    fn resume(&mut self, _: ConnId) {}
    fn close(&mut self, _: ConnId) {}
    fn close_when_sent(&mut self, _: ConnId) {}
    fn secure(&mut self, _: ConnId, _: Owner, _: openssl::ssl::Ssl, _: &[u8]) {}
    fn send_mail(&mut self, _: usize, _: Vec<u8>, _: Option<ConnId>) {}
    fn set_owner(&mut self, _: ConnId, _: Owner) {}

    fn queued(&self, _: ConnId) -> usize {
        0
    }

    fn connect(&mut self, _: &Address, _: Owner) -> io::Result<ConnId> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
