//! Routing decision for a statement: the rules run here, and a server answers the internal queries that they need.

use std::time::{Duration, Instant};

use hyper::Response;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::RestServer;
use super::reply::{self, JSON, ResponseBody};
use super::serve::admin_context;
use super::servers::users;
use crate::rest::{ApiError, parse_route_request};
use crate::service::json;
use crate::service::server_activity::Login;
use admin::ipc::child_context::ChildContext;
use admin::{AccessLevel, ServerAnswers};
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pool_passwd::Secret;
use base::sys::{clock, random};
use base::types::NodeId;
use routing::catalog::effects::{Declarations, Effects};
use routing::catalog::freshness::{Freshness, Moment, PendingChecks};
use routing::catalog::info_query::info_query_sql;
use routing::catalog::request::{CatalogMessage, CheckRequest};
use routing::catalog::scope::NameScope;
use routing::catalog::store::read_schema_cache;
use routing::parser::{Answer, Job, Requester, Task};
use routing::route::{InfoQuery, Reason};
use sql::{ParsedQuery, can_parse};
use state::shm::catalog_place;
use state::view::ClusterView;

/// Time limit for a login or query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for all queries of a decision.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval for checking whether the catalog process has stored a schema cache.
const SCHEMA_CACHE_POLL_INTERVAL: Duration = Duration::from_millis(10);

const NO_CATALOG: &str = "could not query the catalog: the log has the reason; set sr_check_user to a user that may connect to this database";

impl RestServer {
    /// Returns the routing decision for the statement in the body.
    pub(super) async fn route(&self, body: &[u8]) -> Result<Response<ResponseBody>, ApiError> {
        let request = parse_route_request(body, &self.context.borrow().config)?;
        let draw = random_fraction();
        let deadline = Instant::now() + ROUTE_TIMEOUT;
        let mut answers = ServerAnswers::default();
        let dbname = self.context.borrow().config.real_database(&request.database);
        let mut connection = None;
        let text = request.sql.as_bytes();
        let query = self.run_parser_task(Task::Parse, text).await?.to_query(text);
        let effects = self.effects(&query, &dbname, &request.user).await?;
        loop {
            let report = admin::route(
                &admin_context(&self.context.borrow(), AccessLevel::Viewer),
                &request,
                &query,
                &effects,
                draw,
                &answers,
            );
            let info_query = match report {
                // A session might have a login that this request lacks.
                Ok(report) if report.rule == Reason::NoFacts.rule() && !effects.has_unread_code => {
                    return Err(ApiError::new(503, NO_CATALOG));
                }
                Ok(report) => return Ok(reply::uncached(200, JSON, json::text(&report))),
                Err(info_query) => info_query,
            };
            if Instant::now() > deadline {
                return Err(ApiError::new(503, "the servers did not answer in time"));
            }
            let segment = self.context.borrow().segment;
            let sql = info_query_sql(&info_query);
            let commits = segment.commit_log.commits();
            let logins = self.logins(&request.user, &dbname, &info_query);
            let (next, answer) = self.query_server(connection.take(), logins, sql).await?;
            connection = Some(next);
            answers.add(&segment, &info_query, &answer, commits);
        }
    }

    /// Returns the effects of a text. Without a session, a name stands for its objects in all schemas.
    async fn effects(&self, query: &ParsedQuery, dbname: &str, user: &str) -> Result<Effects, ApiError> {
        let segment = self.context.borrow().segment;
        let declared = Declarations::of(&self.context.borrow().config);
        let arrival =
            Moment { epoch: segment.catalog.epoch(catalog_place(dbname)), time: clock::monotonic_micros() };
        let mut checks = PendingChecks::default();
        loop {
            let (effects, row) = read_schema_cache(&segment, dbname, |schema_cache| {
                Effects::of(query, &NameScope::default(), schema_cache, &declared)
            });
            let now = clock::monotonic_micros();
            let (Freshness::Doubtful(moment) | Freshness::Outdated(moment)) =
                Freshness::of(&row, &effects, true, arrival, now)
            else {
                return Ok(effects);
            };
            let status = checks.demand(&row, moment, now);
            if status.since.is_none() || now > arrival.time + clock::micros(ROUTE_TIMEOUT) {
                return Ok(effects.without_facts());
            }
            if status.must_send {
                let context = self.context.borrow();
                let (user, secret) = users(&context, user).pop().unwrap_or_default();
                let request = CheckRequest {
                    dbname: dbname.to_owned(),
                    moment,
                    worker: None,
                    is_read_only: false,
                    user,
                    secret,
                };
                context
                    .catalog
                    .send(&CatalogMessage::Check(request))
                    .map_err(|error| ApiError::new(503, format!("could not ask for the catalog: {error}")))?;
            }
            sleep(SCHEMA_CACHE_POLL_INTERVAL).await;
        }
    }

    /// Runs a task; for a long text in a parser process.
    async fn run_parser_task(&self, task: Task, text: &[u8]) -> Result<Answer, ApiError> {
        if can_parse(text) {
            return Ok(task.run(text));
        }
        let job = Job::new(task, text);
        let (sender, done) = oneshot::channel::<()>();
        self.parsers.submit(&job, Requester::default(), &self.context.borrow().config, move || drop(sender));
        let answer = match timeout(ROUTE_TIMEOUT, done).await {
            Ok(_) => job.answer().cloned(),
            Err(_) => None,
        };
        answer.ok_or_else(|| ApiError::new(503, "the statement was not parsed in time"))
    }

    /// Returns the ways to log in to the database, the best one first.
    fn logins(&self, user: &str, database: &str, info_query: &InfoQuery) -> Vec<Login> {
        let context = self.context.borrow();
        let nodes = nodes(&context, info_query);
        let users = users(&context, user);
        let backends = context.config.backends();
        let of_node = |node: NodeId| backends.iter().find(move |backend| backend.id == node);
        let login = |node: NodeId, (user, secret): &(String, Option<Secret>)| {
            let target = Target::of(of_node(node)?, user, database);
            Some(Login { node, target, secret: secret.clone() })
        };
        nodes.into_iter().flat_map(|node| users.iter().filter_map(move |user| login(node, user))).collect()
    }

    /// Runs a query in a thread. The answer is empty if the server refuses the query.
    async fn query_server(
        &self,
        connection: Option<(NodeId, Client)>,
        logins: Vec<Login>,
        sql: String,
    ) -> Result<((NodeId, Client), String), ApiError> {
        let busy = || ApiError { retry_after: Some(5), ..ApiError::new(503, "too many requests; try again") };
        let Ok(Ok(turn)) = timeout(QUERY_TIMEOUT, self.server_queries.clone().acquire_owned()).await else {
            return Err(busy());
        };
        spawn_blocking(move || {
            let _turn = turn;
            query(connection, &logins, &sql)
        })
        .await
        .map_err(|_| busy())?
    }
}

/// Returns the nodes that can answer an internal query, the write node first.
fn nodes(context: &ChildContext, info_query: &InfoQuery) -> Vec<NodeId> {
    if let InfoQuery::ReplayLsn(node, _) = info_query {
        return vec![*node];
    }
    let cluster = ClusterView::snapshot(&context.segment, &context.config);
    let mut nodes: Vec<NodeId> = cluster.default_node().into_iter().collect();
    nodes.extend(cluster.nodes.iter().filter(|node| node.usable).map(|node| node.id));
    nodes.dedup();
    nodes
}

/// Queries over the open connection if it leads to the right node, or else over a new one.
fn query(
    connection: Option<(NodeId, Client)>,
    logins: &[Login],
    sql: &str,
) -> Result<((NodeId, Client), String), ApiError> {
    let mut reason =
        "neither sr_check_user nor health_check_user is set, and the request names no user".to_owned();
    let is_suitable = |(node, _): &(NodeId, Client)| logins.iter().any(|login| login.node == *node);
    let mut open = connection.filter(is_suitable);
    for login in logins {
        let connected = match open.take() {
            Some(connection) => Ok(connection),
            None => Client::connect(&login.target, login.secret.as_ref(), QUERY_TIMEOUT)
                .map(|client| (login.node, client)),
        };
        let answered = connected.and_then(|(node, mut client)| {
            let answer = match client.rows(sql, QUERY_TIMEOUT) {
                Ok(rows) => rows.into_iter().flatten().next().flatten().unwrap_or_default(),
                Err(ClientError::Server { .. }) => String::new(),
                Err(error) => return Err(error),
            };
            Ok(((node, client), answer))
        });
        match answered {
            Ok(found) => return Ok(found),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(ApiError::new(
        503,
        format!(
            "could not query a WAL position: {reason}; set sr_check_user to a user that may connect to this database"
        ),
    ))
}

/// Returns a random number in 0..1.
fn random_fraction() -> f64 {
    let mut bytes = [0; 4];
    random::fill(&mut bytes);
    f64::from(u32::from_le_bytes(bytes)) / (f64::from(u32::MAX) + 1.0)
}
