//! Passes HTTP requests from the port of the service to the REST process of one cluster.
//!
//! The main process states what its own file knows about the client, and the cluster decides.

use std::error::Error;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, IF_NONE_MATCH, TRANSFER_ENCODING};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::RestServer;
use super::connection::{Origin, spawn_connection};
use super::reply::{self, ResponseBody};
use super::serve::LAST_EVENT_ID;
use crate::rest::authorization::has_token;
use crate::rest::{ApiError, Identity, MatchedEndpoint, Peer, Policy, RequestHead};
use admin::AccessLevel;
use admin::ipc::cluster_request::{ClusterRequest, HttpClient};
use auth::token::{Role, TokenError};
use state::config::MAIN_CLUSTER;

/// Time after which a silent cluster counts as frozen.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest silence within a body. Event streams send a comment every 15 s.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes that are read ahead of a slow client.
const BUFFER_SIZE: usize = 32 * 1024;

/// Serves the connection of a [`ClusterRequest::Http`], unless the main process has stopped waiting.
pub(super) fn accept(server: &Rc<RestServer>, socket: UnixStream, client: HttpClient) {
    if nix::unistd::write(&socket, b"+").is_ok() {
        let peer = client.ip.map_or(if client.is_owner { Peer::Owner } else { Peer::Unix }, Peer::Ip);
        if let Some(origin) = Origin::admit(server, peer, client.from.clone(), Some(client)) {
            spawn_connection(server, socket, origin);
        }
    }
}

impl RestServer {
    /// Authorizes a client of the main port in a further cluster. Without a token, the files of both must admit it.
    pub(super) fn authorize_relayed(
        &self,
        required: AccessLevel,
        head: &RequestHead<'_>,
        peer: Peer,
        client: &HttpClient,
        now: SystemTime,
    ) -> Result<Identity, ApiError> {
        if client.has_metrics_token && required == AccessLevel::Metrics {
            return Ok(Identity { user: String::new(), role: Role::Viewer });
        }
        let mut policy = Policy::clone(&self.policy.borrow());
        policy.requires_token |= client.requires_token;
        if let Some((user, role)) = client.login.clone() {
            policy.is_open = client.is_api_open;
            return policy.check_role(Identity { user, role }, required, head, peer);
        }
        policy.is_open = client.is_api_open && self.context.borrow().config.trusts_local_rest_clients();
        policy.authorize(required, head, peer, &|token| match self.check_token(token, now)? {
            // An open port of the cluster issues these without a password.
            claims if claims.sub.is_empty() => Err(TokenError::Revoked),
            claims => Ok(claims),
        })
    }

    /// Sends a request to a cluster, and waits for the head of its response.
    pub(super) async fn ask_cluster(
        self: &Rc<Self>,
        cluster: &str,
        head: &RequestHead<'_>,
        origin: &Origin,
        body: Bytes,
    ) -> Result<Response<Incoming>, ApiError> {
        let policy = Rc::clone(&self.policy.borrow());
        // Other hosts may get the metrics without a token, but no other report.
        let is_metrics =
            MatchedEndpoint::find(head).is_ok_and(|it| it.endpoint.access == AccessLevel::Metrics);
        let required = if is_metrics { AccessLevel::Metrics } else { AccessLevel::Viewer };
        let identity = self.authorize(required, head, origin, SystemTime::now()).ok();
        // The token that an open API issues without a password proves nothing to another cluster.
        let is_anonymous = cluster != MAIN_CLUSTER
            && identity.as_ref().is_some_and(|it| it.user.is_empty() && it.role == Role::Operator);
        let client = HttpClient {
            ip: origin.peer.ip(),
            is_owner: origin.peer == Peer::Owner,
            from: origin.text.clone(),
            requires_token: identity.is_none(),
            login: identity.filter(|it| !it.user.is_empty()).map(|it| (it.user, it.role)),
            has_metrics_token: has_token(head, &policy.metrics_token),
            is_api_open: policy.is_open,
        };
        let mut request = Request::builder().method(head.method).uri(head.target);
        // A cluster with the same secret and users would accept a token that has ended here.
        let has_logged_out = self.login_of(head) == Err(TokenError::LoggedOut);
        let authorization = if is_anonymous || has_logged_out { None } else { head.authorization };
        for (name, value) in [
            (AUTHORIZATION, authorization),
            (LAST_EVENT_ID, head.last_event),
            (IF_NONE_MATCH, head.if_none_match),
        ] {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        let request =
            request.body(Full::new(body)).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let Ok(Ok(mut sender)) = timeout(ANSWER_TIMEOUT, self.connect(cluster, client)).await else {
            return Err(ApiError::new(
                503,
                format!("cluster \"{cluster}\" does not answer; see bctl clusters"),
            ));
        };
        sender.send_request(request).await.map_err(|error| {
            ApiError::new(
                503,
                format!("lost cluster \"{cluster}\": {error}; a command may still be executed"),
            )
        })
    }

    /// Waits for a sign of life. Otherwise a frozen cluster would execute a command long after its error was reported.
    async fn connect(
        self: &Rc<Self>,
        cluster: &str,
        client: HttpClient,
    ) -> Result<http1::SendRequest<Full<Bytes>>, Box<dyn Error>> {
        let socket = if cluster == MAIN_CLUSTER {
            let (own, theirs) = UnixStream::pair()?;
            accept(self, theirs, client);
            own
        } else {
            let own = ClusterRequest::Http(client).send(cluster)?;
            own.set_nonblocking(true)?;
            UnixStream::from_std(own)?
        };
        socket.async_io(tokio::io::Interest::READABLE, || Ok(nix::unistd::read(&socket, &mut [0])?)).await?;
        let (sender, connection) =
            http1::Builder::new().max_buf_size(BUFFER_SIZE).handshake(TokioIo::new(socket)).await?;
        spawn_local(connection);
        Ok(sender)
    }

    /// Returns the response of a cluster, at the pace of the client.
    pub(super) async fn relay(
        self: &Rc<Self>,
        cluster: &str,
        head: &RequestHead<'_>,
        origin: &Origin,
        body: &mut Incoming,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let may_read = Self::keeps_access(AccessLevel::Viewer, head, origin);
        // The cluster cannot notice that the main file loses a user.
        let is_admitted_here = may_read(self);
        let (mut parts, body) =
            self.ask_cluster(cluster, head, origin, self.read(origin, body).await?).await?.into_parts();
        parts.headers.remove(CONNECTION);
        parts.headers.remove(TRANSFER_ENCODING);
        let (sender, receiver) = mpsc::channel(1);
        if cluster != MAIN_CLUSTER
            && parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream")
        {
            self.admit_stream(origin)?;
            let server = Rc::clone(self);
            spawn_local(async move {
                let mut stopping = server.stopping.subscribe();
                tokio::select! {
                    () = copy_body(body, &sender, || !is_admitted_here || may_read(&server)) => {}
                    () = sender.closed() => {}
                    _ = stopping.wait_for(|stopping| *stopping) => {}
                }
            });
        } else {
            spawn_local(async move { copy_body(body, &sender, || true).await });
        }
        Ok(Response::from_parts(parts, reply::events(receiver).into_body()))
    }
}

async fn copy_body(mut body: Incoming, client: &Sender<Bytes>, may_read: impl Fn() -> bool) {
    while let Ok(Some(Ok(frame))) = timeout(BODY_TIMEOUT, body.frame()).await {
        if !may_read() || client.send(frame.into_data().unwrap_or_default()).await.is_err() {
            return;
        }
    }
}
