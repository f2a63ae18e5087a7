//! The PCP process: one event loop for all clients of the PCP port; pgpool-II has a process for each.
//!
//! A thin layer: `api::pcp` parses requests, `admin` makes reports and checks commands, and the supervisor
//! executes them. Nothing blocks: slow clients and running commands delay no other client.

mod client;
mod serve;

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use super::commands::PendingCommands;
use super::online_recovery::OnlineRecovery;
use super::reloading_file::ReloadingFile;
use super::{FAILED, LAST_REQUEST_TIME};
use crate::api::LoginThrottle;
use crate::api::pcp::PcpError;
use crate::auth::pcp_conf::{self, PcpConf};
use crate::net::{ConnId, Event, Method, Net, Owner, Peer, Socket, Transport};
use crate::shm::RecoveryOwner;
use crate::supervisor::{ChildContext, FromSupervisor};
use crate::sys::memory::limit_unsent_output;
use crate::sys::process;
use crate::sys::signals::{Signal, Signals};
use crate::types::SessionSlot;
use client::{Client, client_to_disconnect};
use serve::Requester;

// Numbers of the watched descriptors other than sockets.
const SIGNALS: usize = 0;
const SUPERVISOR: usize = 1;
const RECOVERY: usize = 2;

/// Maximum number of connections. PCP tools stay connected for milliseconds.
const MAX_CLIENTS: usize = 256;

/// Interval for checking time limits.
const TICK: Duration = Duration::from_secs(1);

/// Pause in accepting clients after EMFILE or ENOMEM.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Maximum time for sending pending answers in a fast or immediate shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves PCP clients until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    let code = match Server::new(context).and_then(|mut server| server.run()) {
        Ok(()) => 0,
        Err(error) => {
            crate::log!(Error, "PCP process: {error}");
            FAILED
        }
    };
    process::exit_now(code)
}

struct Server {
    net: Net,
    signals: Signals,
    context: ChildContext,
    users: ReloadingFile<PcpConf>,
    attempts: LoginThrottle,
    clients: Vec<Option<Client>>,
    commands: PendingCommands<Requester>,
    recovering: OnlineRecovery<Requester>,
    last_tick: Instant,
    /// End of the pause in accepting clients.
    accept_paused_until: Option<Instant>,
    /// Connections closed in favour of new ones since the last log message.
    displaced: u64,
    /// Set during shutdown; the inner value is the time limit, if any.
    stopping: Option<Option<Instant>>,
    /// Time from which a shutdown closes idle connections.
    close_idle_at: Option<Instant>,
}

impl Server {
    fn new(mut context: ChildContext) -> io::Result<Server> {
        let signals = Signals::new()?;
        let listeners = std::mem::take(&mut context.listeners).into_iter().map(Into::into).collect();
        let mut net = Net::new(Method::Epoll, 0, listeners, |_| ())?;
        net.watch(&signals, SIGNALS)?;
        net.watch(&context.supervisor, SUPERVISOR)?;
        let recovering = OnlineRecovery::new(RecoveryOwner::Pcp)?;
        net.watch(&recovering, RECOVERY)?;
        let mut users = ReloadingFile::new(context.files.pcp.clone(), pcp_conf::load);
        users.reload();
        let commands = PendingCommands::new(&context.config);
        crate::log!(Log, "PCP process: {} started", process::own_id());
        Ok(Server {
            net,
            signals,
            context,
            users,
            attempts: LoginThrottle::default(),
            clients: Vec::new(),
            commands,
            recovering,
            last_tick: Instant::now(),
            accept_paused_until: None,
            displaced: 0,
            stopping: None,
            close_idle_at: None,
        })
    }

    fn run(&mut self) -> io::Result<()> {
        while !self.has_ended(Instant::now()) {
            let takes = self.accept_paused_until.is_none() && self.stopping.is_none();
            self.net.listen(takes)?;
            self.net.wait(self.timeout())?;
            let now = Instant::now();
            if now.saturating_duration_since(self.last_tick) >= TICK {
                self.last_tick = now;
                self.tick(now);
            }
            while let Some(event) = self.net.next_event() {
                if !self.handle(event, now) {
                    self.net.finish();
                    return Ok(());
                }
            }
            if self.close_idle_at.is_some_and(|at| at <= now) {
                self.close_idle();
            }
        }
        self.net.finish();
        Ok(())
    }

    /// Time until the next check; none is needed without clients and pending work.
    fn timeout(&self) -> Option<Duration> {
        let quiet = self.clients.iter().all(Option::is_none)
            && !self.net.is_closing()
            && !self.commands.has_waiting_requester()
            && self.accept_paused_until.is_none()
            && self.stopping.is_none()
            && self.displaced == 0;
        let wait = if self.stopping.is_some() { SHUTDOWN_TIMEOUT / 20 } else { TICK };
        (!quiet).then_some(wait)
    }

    /// Handles an event; returns false if the supervisor has ended.
    fn handle(&mut self, event: Event, now: Instant) -> bool {
        match event {
            Event::Incoming(listener) => self.incoming(listener, now),
            Event::Watched(SIGNALS) => {
                while let Some(signal) = self.signals.read() {
                    self.on_signal(signal, now);
                }
            }
            Event::Watched(SUPERVISOR) => {
                while let Some(incoming) = self.context.supervisor.recv() {
                    match incoming {
                        FromSupervisor::Answer(answer) => self.on_supervisor_answer(answer, now),
                        FromSupervisor::Command(_) => {}
                        FromSupervisor::Disconnected => return false,
                    }
                }
            }
            Event::Watched(RECOVERY) => self.process_recovery_events(now),
            Event::Received(id, Owner::Client(SessionSlot(slot)), chunk) => {
                if let Some(client) = self.client(slot, id) {
                    client.protocol.push(chunk.bytes());
                    self.serve(slot, id, now);
                }
                self.net.recycle(chunk);
            }
            Event::Received(_, _, chunk) => self.net.recycle(chunk),
            Event::Drained(id, Owner::Client(SessionSlot(slot))) => {
                self.net.resume(id);
                self.serve(slot, id, now);
            }
            Event::Closed(id, Owner::Client(SessionSlot(slot)), reason) => {
                if self.client(slot, id).is_some() {
                    self.remove_client(slot, &reason);
                }
            }
            Event::Watched(_)
            | Event::Secured(..)
            | Event::Drained(..)
            | Event::InputEnded(..)
            | Event::Closed(..)
            | Event::Connected(..) => {}
        }
        true
    }

    fn incoming(&mut self, listener: usize, now: Instant) {
        loop {
            match self.net.accept(listener) {
                Ok(Some((socket, peer))) => self.add_client(socket, peer, now),
                Ok(None) => return,
                Err(error) => {
                    crate::log!(Warning, "could not accept a PCP client: {}", error);
                    self.accept_paused_until = Some(now + ACCEPT_PAUSE);
                    return;
                }
            }
        }
    }

    fn add_client(&mut self, socket: Socket, peer: Peer, now: Instant) {
        let Some(slot) = self.free_slot() else { return };
        limit_unsent_output(socket.as_fd());
        match self.net.add(socket, Owner::Client(SessionSlot(slot))) {
            Ok(conn) => {
                let client = Client::new(conn, peer, now);
                if self.context.config.log_pcp_processes {
                    crate::log!(Log, "PCP connection from {} begins", client.address());
                }
                if let Some(place) = self.clients.get_mut(slot as usize) {
                    *place = Some(client);
                }
            }
            Err(error) => crate::log!(Warning, "could not watch the socket of a PCP client: {}", error),
        }
    }

    /// Returns a free slot, if necessary by disconnecting a client; `None` if all clients are busy.
    fn free_slot(&mut self) -> Option<u32> {
        if let Some(free) = self.clients.iter().position(Option::is_none) {
            return u32::try_from(free).ok();
        }
        if self.clients.len() < MAX_CLIENTS {
            self.clients.push(None);
            return u32::try_from(self.clients.len() - 1).ok();
        }
        self.displaced += 1;
        let there = (0_u32..).zip(&self.clients).filter_map(|(slot, client)| Some((slot, client.as_ref()?)));
        let slot = client_to_disconnect(there)?;
        self.disconnect_with_error(slot, &PcpError::too_many_connections());
        Some(slot)
    }

    fn on_signal(&mut self, signal: Signal, now: Instant) {
        match signal {
            Signal::Terminate => self.stop(now + LAST_REQUEST_TIME, None),
            Signal::Interrupt | Signal::Quit => self.stop(now, Some(now + SHUTDOWN_TIMEOUT)),
            Signal::Hangup => {
                self.context.reload();
                self.commands.reload(&self.context.config);
                self.users.reload();
            }
            Signal::User1 | Signal::User2 | Signal::Child => {}
        }
    }

    /// Stops accepting clients.
    fn stop(&mut self, close_idle_at: Instant, by: Option<Instant>) {
        self.close_idle_at = Some(close_idle_at);
        self.net.stop_listening();
        self.stopping = Some(by.or(self.stopping.flatten()));
    }

    /// Closes idle connections. Clients with a running command still get its result.
    fn close_idle(&mut self) {
        for slot in 0..self.clients.len() {
            let idle = self.clients.get_mut(slot).and_then(|place| place.take_if(|client| !client.is_busy));
            if let Some(client) = idle {
                self.net.close_when_sent(client.conn);
            }
        }
    }

    fn has_ended(&self, now: Instant) -> bool {
        let Some(by) = self.stopping else { return false };
        // A running recovery must finish even if its client has disconnected.
        let has_pending_work = self.clients.iter().any(Option::is_some)
            || self.net.is_closing()
            || self.recovering.is_under_way();
        !has_pending_work || by.is_some_and(|by| by <= now)
    }

    fn tick(&mut self, now: Instant) {
        self.net.tick(now);
        self.accept_paused_until = self.accept_paused_until.filter(|until| *until > now);
        for (requester, error) in self.commands.take_expired(now) {
            self.finish_command(requester, Err(error), now);
        }
        if std::mem::take(&mut self.displaced) > 0 {
            crate::log!(Warning, "PCP connections were closed: there are more than {} at once", MAX_CLIENTS);
        }
        let limit = self.context.config.authentication_timeout;
        for slot in 0..self.clients.len() {
            let Some(Some(client)) = self.clients.get_mut(slot) else { continue };
            let stalled = client.is_stalled(self.net.queued(client.conn), now);
            let (late, conn) = (client.is_late(now, limit), client.conn);
            let slot = slot as u32;
            if stalled {
                self.net.close(conn);
                self.remove_client(slot, "the client does not read");
            } else if late {
                self.disconnect_with_error(slot, &PcpError::timed_out());
            }
        }
    }

    /// Client in a slot, unless the slot has been reused for another connection.
    fn client(&mut self, slot: u32, id: ConnId) -> Option<&mut Client> {
        self.clients.get_mut(slot as usize)?.as_mut().filter(|client| client.conn == id)
    }

    /// Sends an error to a client and disconnects it.
    fn disconnect_with_error(&mut self, slot: u32, refusal: &PcpError) {
        let Some(Some(client)) = self.clients.get(slot as usize) else { return };
        let conn = client.conn;
        let mut out = Vec::new();
        refusal.put(&mut out);
        self.net.send(conn, &out);
        self.net.close_when_sent(conn);
        self.remove_client(slot, refusal.detail.as_deref().unwrap_or(&refusal.message));
    }

    /// Frees the slot of a client. The connection must be closed or closing.
    fn remove_client(&mut self, slot: u32, why: &str) {
        let Some(client) = self.clients.get_mut(slot as usize).and_then(Option::take) else { return };
        if self.context.config.log_pcp_processes {
            crate::log!(Log, "PCP connection from {} ends: {}", client.address(), why);
        }
    }
}
