//! Routing decision for a statement: an imagined session decides, and this file does the I/O that it asks for.

use std::time::{Duration, Instant};

use hyper::Response;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::RestServer;
use super::reply::{self, JSON, ResponseBody};
use super::servers::users;
use crate::rest::{ApiError, parse_route_request};
use crate::service::json;
use crate::service::server_activity::Login;
use admin::RouteStep;
use admin::ipc::child_context::ChildContext;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pool_passwd::Secret;
use base::types::NodeId;
use routing::catalog::info_query::info_query_sql;
use routing::catalog::request::{CatalogMessage, CheckRequest};
use routing::parser::{Answer, Job, Requester, Task};
use routing::route::InfoQuery;
use sql::can_parse;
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
        let deadline = Instant::now() + ROUTE_TIMEOUT;
        let (user, dbname) =
            (request.user.clone(), self.context.borrow().config.real_database(&request.database));
        let text = request.sql.as_bytes();
        let query = self.run_parser_task(Task::Parse, text).await?.to_query(text);
        let segment = self.context.borrow().segment;
        let mut session = (self.imagine_session)(segment, &self.context.borrow().config, request, query)
            .map_err(|error| ApiError::new(503, format!("could not explain the route: {error}")))?;
        let mut connection = None;
        while Instant::now() < deadline {
            let step = session.advance();
            for check in session.take_catalog_checks() {
                self.request_catalog_check(check, &user)?;
            }
            match step {
                RouteStep::Done(report) => return Ok(reply::uncached(200, JSON, json::text(&report))),
                // A session might have a login that this request lacks.
                RouteStep::LacksCatalog => return Err(ApiError::new(503, NO_CATALOG)),
                RouteStep::AwaitCatalog => sleep(SCHEMA_CACHE_POLL_INTERVAL).await,
                RouteStep::QueryPosition(info_query) => {
                    let logins = self.logins(&user, &dbname, &info_query);
                    let (next, answer) =
                        self.query_server(connection.take(), logins, info_query_sql(&info_query)).await?;
                    connection = Some(next);
                    session.add_position(&info_query, &answer);
                }
            }
        }
        Err(ApiError::new(503, "the servers did not answer in time"))
    }

    /// Passes a request to the catalog process, with a login that it can try if its own user fails.
    fn request_catalog_check(&self, check: CheckRequest, user: &str) -> Result<(), ApiError> {
        let context = self.context.borrow();
        let (user, secret) = users(&context, user).pop().unwrap_or_default();
        context
            .catalog
            .send(&CatalogMessage::Check(CheckRequest { user, secret, ..check }))
            .map_err(|error| ApiError::new(503, format!("could not ask for the catalog: {error}")))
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
