//! Answers the calls of other members. Any host can connect, so nothing is read before the handshake has proved the key.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

use super::link::{CALL_TIMEOUT, Call, Link};
use super::sessions::SessionList;
use super::{Channel, INTERVAL};
use crate::members::watchdog::listen_for_members;
use admin::ipc::message::{Answer, Request, Ticket};
use admin::{Command, DatabaseChange, Instance};
use base::sys::clock::Monotonic;
use cluster::failover;
use state::shm::{NodeStatus, Renumbering};

/// Unfinished handshakes of a listening socket. A further one ends the oldest, so silent hosts lock no member out.
const MAX_HANDSHAKES: usize = 128;

/// Settings that always fit into a status. The next call gets the rest.
const SETTINGS_PER_STATUS: usize = 512;

/// Connections of members to a listening socket.
const MAX_LINKS: usize = 512;

impl Channel {
    /// Opens the port. In an upgrade, the old program has it for a moment.
    pub(super) async fn listen(self: Rc<Self>) {
        let mut warn_at = Some(Instant::now() + CALL_TIMEOUT);
        loop {
            if let Some(own) = self.own.get() {
                let Err(error) = self.open_port(own).await else { return };
                if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
                    base::log!(Warning, "could not open wd_channel_port: {error}");
                }
            }
            sleep(INTERVAL / 2).await;
        }
    }

    async fn open_port(self: &Rc<Self>, own: Instance) -> io::Result<()> {
        let address = self.context.borrow().config.wd_listen_address.clone();
        let port = u16::try_from(own.port).map_err(io::Error::other)?;
        for socket in spawn_blocking(move || listen_for_members(&address, own.host.as_str(), port)).await?? {
            spawn_local(Rc::clone(self).accept(TcpListener::from_std(socket.into())?, own));
        }
        Ok(())
    }

    async fn accept(self: Rc<Self>, listener: TcpListener, own: Instance) {
        let mut handshakes = VecDeque::<JoinHandle<()>>::new();
        let links = Rc::new(Semaphore::new(MAX_LINKS));
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(INTERVAL).await;
                continue;
            };
            handshakes.retain(|task| !task.is_finished());
            if handshakes.len() >= MAX_HANDSHAKES {
                handshakes.pop_front().inspect(|oldest| oldest.abort());
            }
            let channel = Rc::clone(&self);
            let links = Rc::clone(&links);
            handshakes.push_back(spawn_local(async move {
                let link = Link::accept(&channel.key(), own.name.as_str(), stream).await;
                spawn_local(async move {
                    let Ok(_place) = links.try_acquire() else { return };
                    if let Err(error) = async { channel.serve(link?).await }.await {
                        base::log!(Debug1, "member channel: closed the connection from {from}: {error}");
                    }
                });
            }));
        }
    }

    async fn serve(&self, mut link: Link) -> io::Result<()> {
        let mut markers = Vec::new();
        let mut revision = 0;
        loop {
            match link.next_call().await? {
                Call::Status => {
                    let mut status = self.status();
                    status.settings = self.settings.borrow().take_since(&mut revision, SETTINGS_PER_STATUS);
                    link.send(&status).await?;
                }
                Call::Changes => {
                    let changes = self.writes.borrow().answer(&self.segment, &mut markers, Monotonic::now());
                    link.send(&changes).await?;
                }
                Call::Sessions => {
                    let list = SessionList::of(&self.context.borrow());
                    link.send(&list).await?;
                }
                command => link.send(&self.obey(command).await).await?,
            }
        }
    }

    async fn obey(&self, call: Call) -> Answer {
        let call = match call {
            Call::WithNodeList(..) if self.is_renumbering() => {
                return Answer::Refused("a reload is renumbering its nodes: try again".to_owned());
            }
            Call::WithNodeList(nodes, call) => {
                match Renumbering::between(&nodes, &self.numbering.borrow().nodes) {
                    Some(renumbering) => call.renumbered(&renumbering),
                    None => Some(*call),
                }
            }
            call => Some(call),
        };
        // This member does not use the server, so it has nothing to do.
        let Some(call) = call else { return Answer::Done };
        let request = match call {
            Call::Adopt(setting, version) => Request::Adopt((setting, version)),
            Call::Cancel { pid, key } => return self.cancel_here(pid, key).await,
            Call::ConfirmPause(database) => Request::ConfirmPause(database),
            Call::CancelSession(session) => Request::Operator(Command::CancelSession { session }),
            Call::TerminateSession(session) => Request::Operator(Command::TerminateSession { session }),
            Call::TerminateUser(user) => Request::Operator(Command::TerminateUser { user }),
            Call::Attach(name) => {
                let node = self.context.borrow().config.node_with_shared_name(&name);
                let has_failed = |node: &usize| {
                    let row = self.segment.nodes.get(*node);
                    row.status == NodeStatus::Down && !row.is_detached()
                };
                let Some(node) = node.filter(has_failed) else { return Answer::Done };
                Request::Failover(failover::Request::Attach { node })
            }
            Call::KillDatabase(database) => {
                Request::Operator(Command::ChangeDatabase { database, change: DatabaseChange::Kill })
            }
            Call::ReconnectDatabase(database) => {
                Request::Operator(Command::ChangeDatabase { database, change: DatabaseChange::Reconnect })
            }
            Call::Signal(signal) => Request::Operator(Command::Signal(signal)),
            Call::InvalidateCache => Request::Operator(Command::InvalidateCache),
            Call::Status | Call::Changes | Call::Sessions | Call::WithNodeList(..) => {
                return Answer::Refused("not a command".to_owned());
            }
        };
        self.ask_supervisor(&request).await
    }

    /// Executes a cancel request on this member, and waits until the servers have taken it.
    pub(super) async fn cancel_here(&self, pid: i32, key: Vec<u8>) -> Answer {
        let worker = self.segment.sessions.find_by_cancel_key(pid, &key).map(|(worker, _)| worker);
        let number = self.last_ticket.replace(self.last_ticket.get() + 1);
        let (sender, ended) = oneshot::channel();
        self.cancels.borrow_mut().insert(number, sender);
        let ticket = Ticket { worker: Ticket::OF_CHANNEL, number };
        let answer = self.ask_supervisor(&Request::Cancel { worker, pid, key, ticket }).await;
        _ = timeout(CALL_TIMEOUT, ended).await;
        self.cancels.borrow_mut().remove(&number);
        worker.map_or_else(|| Answer::Refused("no session has this key".to_owned()), |_| answer)
    }
}
