//! In a further cluster: the requests that the console and the REST API of the main cluster pass on.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::commands::Performed;
use super::serve::admin_context;
use super::{RestServer, connection};
use admin::console::Operation;
use admin::ipc::cluster_request::{ClusterRequest, ConsoleAnswer, ConsoleRequest, HEARTBEAT};
use admin::{AccessLevel, Actor, pgbouncer};
use base::net::inbox::{ClusterFile, Inboxes};

/// Interval at which PAUSE looks for the end of the server connections.
const DRAIN_CHECK: Duration = Duration::from_millis(50);

/// Starts a task for each request.
pub(super) async fn accept(server: Rc<RestServer>, inbox: AsyncFd<OwnedFd>) {
    loop {
        if let Err(error) = accept_one(&server, &inbox).await {
            connection::pause(&error).await;
        }
    }
}

async fn accept_one(server: &Rc<RestServer>, inbox: &AsyncFd<OwnedFd>) -> io::Result<()> {
    let mut ready = connection::accept(server, |cx| inbox.poll_read_ready(cx)).await?;
    let inboxes = Inboxes::get().ok_or(io::ErrorKind::NotFound)?;
    let Some((socket, request)) = inboxes.receive::<String>(ClusterFile::Admin, inbox)? else {
        ready.clear_ready();
        return Ok(());
    };
    let socket = UnixStream::from_std(socket.into())?;
    match base::stored::from_json(request.as_bytes())? {
        ClusterRequest::Http(client) => super::relay::accept(server, socket, client),
        // After an error the connection closes, which the console reports.
        ClusterRequest::Console(request) => {
            drop(spawn_local(serve_console(Rc::clone(server), socket, request)))
        }
    }
    Ok(())
}

async fn serve_console(
    server: Rc<RestServer>,
    mut socket: UnixStream,
    request: ConsoleRequest,
) -> io::Result<()> {
    let mut work = pin!(async {
        match request {
            ConsoleRequest::Show { report, is_admin } => show(&server, &report, is_admin),
            ConsoleRequest::Run { operation, user, from } => {
                run(&server, &operation, Actor { interface: "SQL", user, from }).await
            }
        }
    });
    loop {
        match timeout(HEARTBEAT, &mut work).await {
            Ok(answer) => return socket.write_all(&serde_json::to_vec(&answer)?).await,
            Err(_) => socket.write_all(b" ").await?,
        }
    }
}

fn show(server: &RestServer, name: &str, is_admin: bool) -> ConsoleAnswer {
    let access = if is_admin { AccessLevel::Operator } else { AccessLevel::Viewer };
    match pgbouncer::REPORTS.iter().find(|report| report.name == name) {
        Some(report) => ConsoleAnswer::Rows((report.rows)(&admin_context(&server.context.borrow(), access))),
        None => ConsoleAnswer::Failed("its version lacks this report".to_owned()),
    }
}

async fn run(server: &RestServer, operation: &Operation, actor: Actor) -> ConsoleAnswer {
    let Ok(command) = operation.command(&admin_context(&server.context.borrow(), AccessLevel::Operator))
    else {
        return ConsoleAnswer::NothingToDo;
    };
    loop {
        match server.perform(command.clone(), actor.clone()).await {
            Ok(Performed::Accepted) => {}
            Ok(_) => break,
            Err(error) => return ConsoleAnswer::Failed(error.message),
        }
    }
    while operation.is_draining(&admin_context(&server.context.borrow(), AccessLevel::Operator)) {
        sleep(DRAIN_CHECK).await;
    }
    ConsoleAnswer::Done
}
