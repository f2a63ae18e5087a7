//! The port of a service with several clusters: selects the cluster of a request, or asks all of them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::{Bytes, Incoming};
use hyper::header::HeaderValue;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::RestServer;
use super::connection::Origin;
use super::relay::ANSWER_TIMEOUT;
use super::reply::{self, JSON, ResponseBody};
use crate::rest::authorization::has_token;
use crate::rest::clusters::{Clusters, merge_metrics};
use crate::rest::endpoints::{PLAIN_TEXT, PROMETHEUS_TEXT};
use crate::rest::{ApiError, CLUSTER_HEADER, ClusterState, Endpoint, RequestHead};
use crate::service::json;
use admin::{AccessLevel, service_readiness};
use auth::token::Role;
use base::net::inbox::Inboxes;
use state::config::{Config, MAIN_CLUSTER};

const STOP: &str = "/api/v1/control/stop";

/// Beginnings of the paths that concern the service and its main file.
const OF_SERVICE: [&str; 10] = [
    "/healthz",
    "/api/v1/auth/",
    "/api/v1/version",
    "/api/v1/openapi.json",
    "/api/v1/config",
    "/api/v1/pending-changes",
    "/api/v1/mqtt",
    "/api/v1/control/reload",
    "/api/v1/control/logrotate",
    STOP,
];

/// Minimum time between two readings of the files for [`ServerTokens`].
const TOKEN_INTERVAL: Duration = Duration::from_secs(10);

/// `rest_api_server_token` of each cluster. `rejoin` lists the clusters that have its token, to find the one of its server.
///
/// They are read from the files, since a frozen cluster may have the same token as a running one.
#[derive(Default)]
pub(super) struct ServerTokens {
    tokens: BTreeMap<String, String>,
    pub(super) read_at: Option<Instant>,
}

impl ServerTokens {
    /// Returns the tokens by the names of their clusters.
    pub(super) fn read(&mut self, main: &Config) -> &BTreeMap<String, String> {
        if self.read_at.is_none_or(|at| at.elapsed() > TOKEN_INTERVAL) {
            self.read_at = Some(Instant::now());
            self.tokens.insert(MAIN_CLUSTER.to_owned(), main.rest_api_server_token.clone());
            for name in main.further_clusters() {
                // A faulty file leaves the old token in force.
                if let Ok(loaded) = main.load_cluster(name) {
                    self.tokens.insert(name.to_owned(), loaded.config.rest_api_server_token);
                }
            }
        }
        &self.tokens
    }

    /// Returns the clusters that have the token of a request.
    fn holders(&mut self, main: &Config, head: &RequestHead<'_>) -> Vec<String> {
        if head.authorization.is_none() {
            return Vec::new();
        }
        let tokens = self.read(main);
        let mut names = main.listed_clusters();
        names.retain(|name| tokens.get(name).is_some_and(|token| has_token(head, token)));
        names
    }
}

/// Removes `/clusters/NAME` from the target of a request, and returns the name.
pub(super) fn take_name<'a>(head: &mut RequestHead<'a>) -> Option<&'a str> {
    let rest = head.target.strip_prefix("/clusters/")?;
    let (name, target) = rest.split_at(rest.find('/')?);
    head.target = target;
    Some(name)
}

/// The answer of one cluster; 503 if there is none in time.
struct Answer {
    cluster: String,
    status: u16,
    body: String,
}

/// A request on the port of the service.
pub(super) struct ServiceRequest<'a> {
    pub(super) server: &'a Rc<RestServer>,
    pub(super) clusters: Vec<String>,
    pub(super) endpoint: &'static Endpoint,
    pub(super) head: RequestHead<'a>,
    pub(super) origin: &'a Origin,
}

impl ServiceRequest<'_> {
    /// Builds the response; `None` if the request concerns the service itself.
    pub(super) async fn answer(
        &self,
        name: Option<&str>,
        body: &mut Incoming,
    ) -> Result<Option<Response<ResponseBody>>, ApiError> {
        match (name, self.endpoint.path) {
            // A login of the main file counts in all clusters, so only the service can end it.
            (_, "/api/v1/auth/logout") if self.server.login_of(&self.head).is_ok() => return Ok(None),
            (Some(MAIN_CLUSTER), STOP) => Err(self.refusal(
                409,
                "the cluster main stops only with all others: name no cluster to stop the service",
            )),
            (Some(name), _) if name == MAIN_CLUSTER || self.is_listed(name) => {
                self.server.relay(name, &self.head, self.origin, body).await
            }
            (Some(_), _) => Err(self.refusal(404, "there is no such cluster")),
            (None, "/api/v1/clusters") => self.list().await,
            (None, "/metrics") => self.metrics().await,
            (None, "/readyz") => self.readiness().await,
            (None, path) if OF_SERVICE.iter().any(|start| path.starts_with(start)) => return Ok(None),
            (None, _) => self.answer_unnamed(body).await,
        }
        .map(Some)
    }

    async fn answer_unnamed(&self, body: &mut Incoming) -> Result<Response<ResponseBody>, ApiError> {
        let is_report = self.endpoint.access != AccessLevel::Operator;
        if !is_report || !self.is_listed(MAIN_CLUSTER) {
            return Err(self.refusal(
                409,
                "name a cluster with bctl --cluster NAME, or with /clusters/NAME before the path",
            ));
        }
        let mut response = self.server.relay(MAIN_CLUSTER, &self.head, self.origin, body).await?;
        response.headers_mut().insert(CLUSTER_HEADER, HeaderValue::from_static(MAIN_CLUSTER));
        Ok(response)
    }

    fn is_listed(&self, name: &str) -> bool {
        self.clusters.iter().any(|it| it == name)
    }

    fn token_holders(&self) -> Vec<String> {
        self.server.server_tokens.borrow_mut().holders(&self.server.context.borrow().config, &self.head)
    }

    fn admit(&self, required: AccessLevel) -> Result<Role, ApiError> {
        Ok(self.server.authorize(required, &self.head, self.origin, SystemTime::now())?.role)
    }

    /// Returns an error with the names of the clusters, if the client may know them.
    fn refusal(&self, status: u16, text: &str) -> ApiError {
        let text = format!("{text}; the clusters are {}", self.clusters.join(", "));
        self.admit(AccessLevel::Viewer).err().unwrap_or(ApiError::new(status, text))
    }

    /// Asks the clusters at the same time, with the rights of the client.
    fn ask_all(&self, clusters: Vec<String>, target: &'static str) -> JoinSet<Answer> {
        let mut tasks = JoinSet::new();
        for cluster in clusters {
            let server = Rc::clone(self.server);
            let origin = self.origin.clone();
            let is_public = self.endpoint.access == AccessLevel::Public;
            let authorization = if is_public { None } else { self.head.authorization.map(str::to_owned) };
            tasks.spawn_local(async move {
                let head = RequestHead {
                    method: "GET",
                    target,
                    authorization: authorization.as_deref(),
                    ..RequestHead::default()
                };
                let ask = async {
                    let response = server.ask_cluster(&cluster, &head, &origin, Bytes::new()).await.ok()?;
                    Some((response.status().as_u16(), response.into_body().collect().await.ok()?.to_bytes()))
                };
                let (status, body) =
                    timeout(ANSWER_TIMEOUT, ask).await.ok().flatten().unwrap_or((503, Bytes::new()));
                Answer { cluster, status, body: String::from_utf8_lossy(&body).into_owned() }
            });
        }
        tasks
    }

    /// Lists all clusters, or only those that have the server token of the request.
    async fn list(&self) -> Result<Response<ResponseBody>, ApiError> {
        let mut names = self.token_holders();
        let mut role = Role::Viewer;
        if names.is_empty() {
            role = self.admit(AccessLevel::Viewer)?;
            names.clone_from(&self.clusters);
        }
        let mut clusters = Vec::new();
        for Answer { cluster, status, body } in self.ask_all(names, "/api/v1/status").join_all().await {
            let databases = self.server.context.borrow().config.databases_of(&cluster);
            let mut row = ClusterState::new(cluster, databases, &body);
            if matches!(status, 401 | 403) {
                row.state = "denied";
            } else if status != 200
                && let Some(failure) = Inboxes::get().and_then(|inboxes| inboxes.failure(&row.name))
            {
                row.state = "failed";
                row.failure = (role == Role::Operator).then_some(failure);
            }
            clusters.push(row);
        }
        clusters.sort_by_key(|row| self.clusters.iter().position(|name| *name == row.name));
        Ok(reply::uncached(200, JSON, json::text(&Clusters { clusters })))
    }

    async fn metrics(&self) -> Result<Response<ResponseBody>, ApiError> {
        self.admit(AccessLevel::Metrics)?;
        let mut names = self.clusters.clone();
        if !self.is_listed(MAIN_CLUSTER) {
            names.push(MAIN_CLUSTER.to_owned());
        }
        let answers = self.ask_all(names, "/metrics").join_all().await;
        let pages =
            answers.into_iter().filter(|it| it.status == 200).map(|it| (it.cluster, it.body)).collect();
        Ok(reply::uncached(200, PROMETHEUS_TEXT, merge_metrics(&self.clusters, &pages)))
    }

    /// Succeeds as soon as one cluster is ready. The outage of a cluster hits all instances, which must go on serving the others.
    async fn readiness(&self) -> Result<Response<ResponseBody>, ApiError> {
        let segment = self.server.context.borrow().segment;
        service_readiness(&segment).map_err(|why| ApiError::new(503, why))?;
        let mut answers = self.ask_all(self.clusters.clone(), "/readyz");
        while let Some(answer) = answers.join_next().await {
            if answer.is_ok_and(|it| it.status == 200) {
                return Ok(reply::uncached(200, PLAIN_TEXT, "ready\n"));
            }
        }
        Err(ApiError::new(503, "no cluster is ready; /clusters/NAME/readyz tells why"))
    }
}
