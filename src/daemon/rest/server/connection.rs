//! Connections of the REST API: accepted, limited in time and size, and closed.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use tokio_openssl::SslStream;

use super::connection_limit::{ActiveRequest, HttpConnection};
use super::write_timeout::WriteTimeout;
use super::{RestServer, reply};
use crate::rest::{ApiError, Peer, SOCKET_HEADER};
use crate::service::LAST_REQUEST_TIME;
use crate::supervisor::PidFile;
use admin::ipc::child_context::{Listener, ListenerKind};
use admin::ipc::cluster_request::HttpClient;
use base::sys::memory::limit_unsent_output;
use base::sys::socket::set_nodelay;
use base::tls::server_token;

/// Time limit for a request head. It starts after the previous request, so it also limits the idle time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of a request head, and maximum number of its fields.
const MAX_HEAD_LENGTH: usize = 32 * 1024;
const MAX_HEADERS: usize = 100;

/// Pause in accepting clients after EMFILE or ENOMEM.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Address and connection of a client.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) peer: Peer,
    /// Text for the log.
    pub(super) text: String,
    /// Set if the port of a service with several clusters has passed the request on.
    pub(super) relayed: Option<HttpClient>,
    pub(super) connection: Rc<HttpConnection>,
}

impl Origin {
    /// Counts a new connection. Returns `None` if there is no room for it, and then the caller closes its socket.
    pub(super) fn admit(
        server: &RestServer,
        peer: Peer,
        text: String,
        relayed: Option<HttpClient>,
    ) -> Option<Origin> {
        Some(Origin { peer, text, relayed, connection: server.connections.add(peer.ip())? })
    }
}

/// Returns the path of the Unix socket, if there is one.
pub(super) fn socket_path(listeners: &[Listener]) -> Option<HeaderValue> {
    listeners.iter().find_map(|listener| match &listener.kind {
        ListenerKind::Unix(path) => std::path::absolute(path).ok()?.to_str()?.parse().ok(),
        ListenerKind::Tcp(_) | ListenerKind::Inbox(_) => None,
    })
}

/// Starts a task for each listener that accepts its clients.
pub(super) fn open(server: &Rc<RestServer>, listeners: Vec<Listener>) -> io::Result<Vec<JoinHandle<()>>> {
    let mut tasks = Vec::new();
    for listener in listeners {
        let server = Rc::clone(server);
        tasks.push(match listener.kind {
            ListenerKind::Tcp(_) => {
                let socket = TcpListener::from_std(std::net::TcpListener::from(listener.fd))?;
                spawn_local(async move { accept_tcp(&server, &socket).await })
            }
            ListenerKind::Inbox(_) => {
                spawn_local(super::inbox::accept(server, base::sys::async_fd::watch(&listener.fd)?))
            }
            ListenerKind::Unix(_) => {
                let socket = UnixListener::from_std(std::os::unix::net::UnixListener::from(listener.fd))?;
                spawn_local(async move { accept_unix(&server, &socket).await })
            }
        });
    }
    Ok(tasks)
}

/// Waits for a client. After an upgrade, leaves all clients to the new program.
///
/// `--upgrade` returns as soon as the pid file names that program, and the stop signal arrives only later. A command
/// that was accepted in between would be refused.
pub(super) async fn accept<T>(server: &RestServer, poll_accept: impl Fn(&mut Context<'_>) -> Poll<T>) -> T {
    let is_replaced = || {
        let context = server.context.borrow();
        let owner = || PidFile::new(&context.config.pid_file_name, &context.config_path).read();
        context.segment.upgrade.successor().is_some_and(|pid| owner() == Some(pid))
    };
    std::future::poll_fn(|cx| if is_replaced() { Poll::Pending } else { poll_accept(cx) }).await
}

async fn accept_tcp(server: &Rc<RestServer>, listener: &TcpListener) {
    loop {
        match accept(server, |cx| listener.poll_accept(cx)).await {
            Ok((socket, address)) => {
                // On failure the connection is only slower.
                let _ = set_nodelay(&socket);
                limit_unsent_output(socket.as_fd());
                let ip = address.ip().to_canonical();
                let text = format!("{ip}({})", address.port());
                if let Some(origin) = Origin::admit(server, Peer::Ip(ip), text, None) {
                    spawn_tcp_connection(server, socket, origin);
                }
            }
            Err(error) => pause(&error).await,
        }
    }
}

async fn accept_unix(server: &Rc<RestServer>, listener: &UnixListener) {
    loop {
        match accept(server, |cx| listener.poll_accept(cx)).await {
            Ok((socket, _)) => {
                let owners = [0, nix::unistd::geteuid().as_raw()];
                let is_owner = socket.peer_cred().is_ok_and(|client| owners.contains(&client.uid()));
                let peer = if is_owner { Peer::Owner } else { Peer::Unix };
                if let Some(origin) = Origin::admit(server, peer, "[local]".to_owned(), None) {
                    spawn_connection(server, socket, origin);
                }
            }
            Err(error) => pause(&error).await,
        }
    }
}

pub(super) async fn pause(error: &io::Error) {
    if error.kind() != io::ErrorKind::ConnectionAborted {
        base::log!(Warning, "could not accept a client of the REST API: {error}");
        sleep(ACCEPT_PAUSE).await;
    }
}

pub(super) fn spawn_connection<S: AsyncRead + AsyncWrite + Unpin + 'static>(
    server: &Rc<RestServer>,
    socket: S,
    origin: Origin,
) {
    let server = Rc::clone(server);
    spawn_local(async move {
        serve(&server, socket, &origin, Requests::Answered).await;
        server.connections.remove(&origin.connection);
    });
}

fn spawn_tcp_connection(server: &Rc<RestServer>, socket: TcpStream, origin: Origin) {
    let server = Rc::clone(server);
    spawn_local(async move {
        let mut stopping = server.stopping.subscribe();
        let shutdown = async {
            drop(stopping.wait_for(|stopping| *stopping).await);
            sleep(LAST_REQUEST_TIME).await;
        };
        let transport = tokio::select! {
            done = timeout(HEADER_TIMEOUT, negotiate(&server, socket, origin.peer)) => done.ok().flatten(),
            () = origin.connection.close_requested.notified() => None,
            () = shutdown => None,
        };
        match transport {
            Some(Transport::Plain(socket, requests)) => serve(&server, socket, &origin, requests).await,
            Some(Transport::Tls(stream)) => serve(&server, stream, &origin, Requests::Answered).await,
            None => {}
        }
        server.connections.remove(&origin.connection);
    });
}

/// A TCP connection that is ready for its first request.
enum Transport {
    Plain(TcpStream, Requests),
    Tls(SslStream<TcpStream>),
}

/// What happens to the requests of a connection.
#[derive(Clone, Copy)]
enum Requests {
    Answered,
    /// A client on this host lacks the required TLS. The error names the Unix socket, where `bctl` repeats its request.
    Refused,
}

/// Selects the protocol by the first byte, and does the TLS handshake. Failures are not logged, as any client can cause them.
async fn negotiate(server: &RestServer, mut socket: TcpStream, peer: Peer) -> Option<Transport> {
    let mut first = [0];
    if socket.peek(&mut first).await.ok()? == 0 {
        return None;
    }
    let acceptor = server.acceptor.borrow().clone();
    let ssl = match (first, acceptor) {
        ([server_token::FIRST_BYTE], _) => {
            socket.read_u8().await.ok()?;
            server_token::accept(
                server.server_tokens.borrow_mut().read(&server.context.borrow().config).values(),
            )
        }
        (_, None) => return Some(Transport::Plain(socket, Requests::Answered)),
        ([b'A'..=b'Z'], Some(_)) if peer.is_local() => {
            return Some(Transport::Plain(socket, Requests::Refused));
        }
        (_, Some(acceptor)) => acceptor.start(),
    };
    let mut stream = SslStream::new(ssl.ok()?, socket).ok()?;
    Pin::new(&mut stream).accept().await.ok()?;
    Some(Transport::Tls(stream))
}

async fn serve<S: AsyncRead + AsyncWrite + Unpin + 'static>(
    server: &Rc<RestServer>,
    socket: S,
    origin: &Origin,
    requests: Requests,
) {
    let http_connection = &origin.connection;
    let service = service_fn(|request| {
        let server = Rc::clone(server);
        let origin = origin.clone();
        let busy = ActiveRequest::new(http_connection);
        async move {
            let answer = match requests {
                Requests::Answered => server.answer(request, &origin).await,
                Requests::Refused => Err(ApiError::new(426, "use https://, or bctl --cacert FILE")),
            };
            let mut response = answer.unwrap_or_else(|refusal| reply::error_response(&refusal));
            if let Some(path) = &server.socket_path
                && origin.relayed.is_none()
                && server.policy.borrow().recommends_socket(origin.peer)
            {
                response.headers_mut().insert(SOCKET_HEADER, path.clone());
            }
            if *server.stopping.borrow() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response.body_mut().set_active_request(busy);
            server.connections.make_room_for_buffer(&origin.connection);
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        // The size of the buffer is no exact limit, because a read may fill its spare capacity.
        .max_buf_size(MAX_HEAD_LENGTH)
        .max_header_size(MAX_HEAD_LENGTH)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(WriteTimeout::new(socket, http_connection)), service);
    let mut connection = pin!(connection);
    let mut stopping = server.stopping.subscribe();
    let mut shutdown = pin!(async {
        drop(stopping.wait_for(|stopping| *stopping).await);
        if http_connection.is_unused() {
            sleep(LAST_REQUEST_TIME).await;
        }
    });
    let mut ends = false;
    loop {
        tokio::select! {
            // A displaced connection has lost its buffer, and must not go on with a part of a body.
            biased;
            () = http_connection.close_requested.notified() => return,
            () = &mut shutdown, if !ends => {
                ends = true;
                connection.as_mut().graceful_shutdown();
            }
            // Errors are caused by the client and not logged.
            _ = connection.as_mut() => return,
        }
    }
}
