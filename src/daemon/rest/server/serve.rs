//! Handling of a request, from its head to the response.

use std::error::Error;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HOST, HeaderName, IF_NONE_MATCH, ORIGIN};
use hyper::http::request::Parts;
use hyper::{Request, Response, Version};
use tokio::time::timeout;

use super::RestServer;
use super::clusters::{ServiceRequest, take_name};
use super::commands::Performed;
use super::connection::Origin;
use super::connection_limit::{ClientWait, MAX_SHORT_BODY};
use super::login_check::LoginCheck;
use super::reply::{self, JSON, ResponseBody};
use crate::doctor;
use crate::rest::action::{ActionResult, unchanged_result};
use crate::rest::{
    ApiError, Asset, Content, EventQuery, FilesInUse, Handler, Identity, IdentityResult, MatchedEndpoint,
    PendingChanges, ReloadResult, ReportContext, RequestHead, RoutingError, ServerActivity, accepted_result,
    success_result,
};
use crate::service::json;
use crate::service::role_check::{self, RoleCheck};
use crate::service::server_activity::Activity;
use admin::ipc::child_context::ChildContext;
use admin::{AccessLevel, Actor, Command, Context};
use auth::token::Role;
use base::sys::{clock, file};
use state::config;

/// Maximum length of a request body.
const MAX_BODY_LENGTH: usize = 1024 * 1024;

/// Time limit for reading a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(15);

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Returns the context of `admin` for a reader with this level.
pub(super) fn admin_context(context: &ChildContext, access: AccessLevel) -> Context<'_> {
    Context {
        segment: &context.segment,
        config: &context.config,
        access,
        session: None,
        now: clock::unix_seconds(),
    }
}

fn files_in_use(context: &ChildContext) -> FilesInUse {
    let files = &context.files;
    let text = |path: &Path| path.display().to_string();
    FilesInUse {
        config: text(&context.config_path),
        config_id: file::identity(&context.config_path),
        hba: text(files.hba.path()),
        pcp: text(files.pcp.path()),
        key: text(&files.key),
        work_dir: text(&files.work_dir),
    }
}

impl RestServer {
    /// Builds the response to a request.
    pub(super) async fn answer(
        self: &Rc<Self>,
        request: Request<Incoming>,
        origin: &Origin,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let (parts, mut body) = request.into_parts();
        let body = &mut body;
        let mut head = head(&parts)?;
        let is_direct = origin.relayed.is_none();
        let clusters = if is_direct { self.context.borrow().config.listed_clusters() } else { Vec::new() };
        // Tools that name the main cluster go on working when it is the last one.
        let names_this_one =
            head.target.starts_with("/clusters/main/") && !self.context.borrow().config.is_further_cluster();
        let cluster = if names_this_one || !clusters.is_empty() { take_name(&mut head) } else { None };
        let policy = Rc::clone(&self.policy.borrow());
        let now = SystemTime::now();
        if let Some(asset) = Asset::find(head.method, head.target) {
            // Links on other sites may lead to the dashboard.
            policy.check_host(&RequestHead { fetch_site: None, ..head }, origin.peer)?;
            return Ok(reply::asset(asset, head.if_none_match));
        }
        let found = MatchedEndpoint::find(&head);
        // Probes use the name of a service, which a container cannot know. Their answers are public.
        if is_direct
            && !found.as_ref().is_ok_and(|found| ["/healthz", "/readyz"].contains(&found.endpoint.path))
        {
            policy.check_host(&head, origin.peer)?;
        }
        let admit = |need| self.authorize(need, &head, origin, now);
        let found = match found {
            Ok(found) => found,
            // Only authorized clients learn that an endpoint does not exist.
            Err(RoutingError(refusal)) => return Err(admit(AccessLevel::Viewer).err().unwrap_or(refusal)),
        };
        if !clusters.is_empty() {
            let request = ServiceRequest { server: self, clusters, endpoint: found.endpoint, head, origin };
            if let Some(response) = request.answer(cluster, body).await? {
                return Ok(response);
            }
        }
        self.answer_endpoint(found, head, origin, body).await
    }

    /// Builds the response of this cluster.
    async fn answer_endpoint(
        self: &Rc<Self>,
        found: MatchedEndpoint,
        head: RequestHead<'_>,
        origin: &Origin,
        body: &mut Incoming,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let admit = |need| self.authorize(need, &head, origin, SystemTime::now());
        let identity = admit(found.endpoint.access)?;
        found.refuse_query_of_action()?;
        let is_operator = identity.role == Role::Operator;
        let access = identity.access_level(origin.peer);
        let actor = Actor { interface: "REST", user: identity.user, from: origin.text.clone() };
        let check = RoleCheck::request(&self.context.borrow());
        while check.is_running(&self.context.borrow()) {
            tokio::time::sleep(role_check::POLL_INTERVAL).await;
        }
        match found.endpoint.handler {
            Handler::Report(report) => {
                self.check_logins(&found).await;
                self.report(report, &found, access)
            }
            Handler::ServerReport(report) => {
                let Activity { processes, replication } = self.query_activity().await;
                let shows_sessions = found.endpoint.path.ends_with("/sessions")
                    || processes.iter().any(|process| process.lock.is_some());
                let elsewhere = if shows_sessions { self.query_members().await } else { Default::default() };
                let activity = ServerActivity { processes, replication, elsewhere };
                let bytes = report(&self.view(&self.context.borrow(), access), &found, &activity)?;
                Ok(reply::uncached(found.endpoint.status, JSON, bytes))
            }
            Handler::Route => self.route(&self.read(origin, body).await?).await,
            Handler::Document => Ok(reply::with_etag(&self.document.0, &self.document.1, head.if_none_match)),
            Handler::Events => {
                let may_read = Self::keeps_access(found.endpoint.access, &head, origin);
                self.events(origin, EventQuery::parse(&found, &head)?, found.is_head, may_read)
            }
            Handler::Identity => {
                let may_change = admit(AccessLevel::Operator).is_ok();
                let result = IdentityResult { user: actor.user, role: identity.role.name(), may_change };
                Ok(reply::uncached(200, JSON, json::text(&result)))
            }
            Handler::PendingChanges => {
                let changes = pending_changes(&self.context.borrow(), is_operator);
                Ok(reply::uncached(200, JSON, json::text(&changes)))
            }
            Handler::Doctor => {
                let findings = self.self_check.borrow_mut().report(&self.context.borrow(), is_operator);
                let failure = |error| ApiError::new(503, format!("could not start the check: {error}"));
                Ok(reply::uncached(200, JSON, json::text(&findings.map_err(failure)?)))
            }
            Handler::WatchReport => self.store_watch_report(&found, &self.read(origin, body).await?).await,
            Handler::Rewind => self.note_rewind(&found, &self.read(origin, body).await?),
            Handler::Login => self.login(origin, &self.read(origin, body).await?).await,
            Handler::LoginByLink => self.login_by_link(origin, &self.read(origin, body).await?),
            Handler::Logout => self.logout(&head, origin).await,
            Handler::Command(command) => {
                let body = self.read(origin, body).await?;
                let mut command = command(&self.view(&self.context.borrow(), access), &found, &body)?;
                command.permit_sql(access == AccessLevel::Operator);
                self.command(command, actor, found.endpoint.status).await
            }
        }
    }

    /// Returns the check whether a stream may go on. It outlasts the expiry of its token, but not its user or a logout.
    pub(super) fn keeps_access(
        required: AccessLevel,
        head: &RequestHead<'_>,
        origin: &Origin,
    ) -> impl Fn(&RestServer) -> bool + use<> {
        let authorization = head.authorization.map(str::to_owned);
        let origin = origin.clone();
        let now = SystemTime::now();
        move |server| {
            let head = RequestHead { authorization: authorization.as_deref(), ..RequestHead::default() };
            server.authorize(required, &head, &origin, now).is_ok()
        }
    }

    pub(super) fn authorize(
        &self,
        required: AccessLevel,
        head: &RequestHead<'_>,
        origin: &Origin,
        now: SystemTime,
    ) -> Result<Identity, ApiError> {
        if let Some(client) = &origin.relayed
            && self.context.borrow().config.is_further_cluster()
        {
            return self.authorize_relayed(required, head, origin.peer, client, now);
        }
        self.policy.borrow().authorize(required, head, origin.peer, &|token| self.check_token(token, now))
    }

    /// Starts the check of logins if the report shows its result. The metrics never wait for a server.
    async fn check_logins(&self, found: &MatchedEndpoint) {
        let is_probe = matches!(found.endpoint.path, "/readyz" | "/api/v1/health/stats")
            && admin::readiness(&admin_context(&self.context.borrow(), AccessLevel::Viewer)).is_ok();
        if is_probe || matches!(found.endpoint.access, AccessLevel::Metrics) {
            self.login_check.borrow_mut().refresh(&self.context.borrow());
        }
        if is_probe {
            LoginCheck::wait(&self.login_check).await;
        }
    }

    fn report(
        &self,
        report: fn(&ReportContext<'_>, &MatchedEndpoint) -> Result<Vec<u8>, ApiError>,
        found: &MatchedEndpoint,
        access: AccessLevel,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let kind = match found.endpoint.content {
            Content::Text(kind) => kind,
            Content::Json(_) | Content::Events => JSON,
        };
        let context = self.context.borrow();
        let is_rehearsed =
            matches!(found.endpoint.access, AccessLevel::Metrics) && doctor::is_rehearsed(&context.config);
        let forecasts = is_rehearsed.then(|| self.self_check.borrow_mut().rehearse(&context));
        let bytes =
            report(&ReportContext { rehearsal: forecasts.as_deref(), ..self.view(&context, access) }, found)?;
        Ok(reply::uncached(found.endpoint.status, kind, bytes))
    }

    async fn command(
        &self,
        command: Command,
        actor: Actor,
        status: u16,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let body = match self.perform(command.clone(), actor).await? {
            Performed::Completed => json::text(&success_result(&command)),
            Performed::NotSaved(warning) => {
                json::text(&ActionResult { warning: Some(warning), ..success_result(&command) })
            }
            Performed::Unchanged => json::text(&unchanged_result(&command)),
            Performed::Accepted => json::text(&accepted_result(&command)),
            Performed::Reloaded(report) => json::text(&ReloadResult::from(report)),
        };
        Ok(reply::uncached(status, JSON, body))
    }

    fn view<'a>(&'a self, context: &'a ChildContext, access: AccessLevel) -> ReportContext<'a> {
        ReportContext {
            admin: admin_context(context, access),
            queries_per_second: self.statement_rate.borrow().rate(),
            host: self.host(),
            history: &self.history,
            metrics_history: &self.metrics_history,
            rehearsal: None,
            logins: self.login_check.borrow().verdict(),
        }
    }
}

/// Extracts the header fields that are used.
fn head(parts: &Parts) -> Result<RequestHead<'_>, ApiError> {
    if parts.headers.get_all(HOST).iter().count() > 1 {
        return Err(ApiError::bad_request("the request has more than one Host header"));
    }
    let field = |name: HeaderName| match parts.headers.get(&name) {
        Some(value) => match value.to_str() {
            Ok(text) => Ok(Some(text)),
            Err(_) => Err(ApiError::bad_request(format!("the header {name} is not ASCII text"))),
        },
        None => Ok(None),
    };
    Ok(RequestHead {
        method: parts.method.as_str(),
        target: parts.uri.path_and_query().map_or("", |target| target.as_str()),
        // The host of an absolute target takes precedence over the header.
        host: parts.uri.authority().map(|authority| authority.as_str()).or(field(HOST)?),
        is_http_1_0: parts.version < Version::HTTP_11,
        origin: field(ORIGIN)?,
        fetch_site: field(SEC_FETCH_SITE)?,
        // Bytes that are not text are a wrong token, which public endpoints ignore like any other.
        authorization: field(AUTHORIZATION).unwrap_or(Some("invalid")),
        last_event: field(LAST_EVENT_ID)?,
        if_none_match: field(IF_NONE_MATCH)?,
    })
}

impl RestServer {
    /// Reads the body, limited in length and time.
    pub(super) async fn read(&self, origin: &Origin, body: &mut Incoming) -> Result<Bytes, ApiError> {
        let too_long = || ApiError::new(413, format!("the body is longer than {MAX_BODY_LENGTH} bytes"));
        if body.size_hint().lower() > MAX_BODY_LENGTH as u64 {
            return Err(too_long());
        }
        let connection = &origin.connection;
        let _wait = ClientWait::new(connection);
        let announced = body.size_hint().upper().and_then(|length| usize::try_from(length).ok());
        let longest = announced.unwrap_or(MAX_BODY_LENGTH);
        let mut body = Limited::new(body, MAX_BODY_LENGTH);
        let whole = async {
            while let Some(frame) = body.frame().await {
                // The other frames are trailers.
                if let Ok(part) = frame?.into_data() {
                    append_to_body(&mut connection.buffer.borrow_mut(), &part, longest);
                    self.connections.make_room_for_buffer(connection);
                }
            }
            Ok::<_, Box<dyn Error + Send + Sync>>(connection.buffer.take())
        };
        match timeout(BODY_TIMEOUT, whole).await {
            Err(_) => Err(ApiError::new(
                408,
                format!("the body took longer than {} seconds", BODY_TIMEOUT.as_secs()),
            )),
            Ok(Ok(collected)) => Ok(collected.into()),
            Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => Err(too_long()),
            Ok(Err(error)) => Err(ApiError::bad_request(format!("could not read the body: {error}"))),
        }
    }
}

/// Appends a part to a body of at most `longest` bytes. A long body gets all its memory at once, since many buffers that
/// grow side by side would leave the heap twice as large as their total.
fn append_to_body(buffer: &mut Vec<u8>, part: &[u8], longest: usize) {
    if buffer.len() + part.len() > MAX_SHORT_BODY {
        buffer.reserve_exact(longest.saturating_sub(buffer.len()));
    }
    buffer.extend_from_slice(part);
}

/// Compares the configuration file with the parameters in force.
fn pending_changes(context: &ChildContext, is_operator: bool) -> PendingChanges {
    let found = config::pending_changes(&context.config, &context.config_path, is_operator);
    let mut changes = PendingChanges::from(found);
    changes.files = is_operator.then(|| files_in_use(context));
    if !is_operator {
        // Errors quote the file.
        changes.error = changes.error.map(|_| "the file has an error, which operators can see".to_owned());
    }
    changes
}
