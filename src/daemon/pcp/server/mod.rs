//! The PCP process: one event loop for all clients of the PCP port; pgpool-II has a process for each.
//!
//! A thin layer: `daemon::pcp` parses requests, `admin` makes reports and checks commands, and the supervisor
//! executes them. Nothing blocks: slow clients and running commands delay no other client.

mod client;
mod serve;

use std::io;
use std::ops::DerefMut;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::pcp::PcpError;
use crate::service::login_throttle::LoginThrottle;
use crate::service::online_recovery::OnlineRecovery;
use crate::service::reloading_file::ReloadingFile;
use crate::service::{self, Exit, Flow, LAST_REQUEST_TIME, NoCommand, Service};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Answer, RequestId, StopMode};
use admin::ipc::pending_commands::PendingCommands;
use auth::pcp_conf::{self, PcpConf};
use base::net::{ConnId, Event, Net, Owner, Peer, Socket, Transport};
use base::sys::memory::limit_unsent_output;
use base::sys::process;
use base::types::SessionSlot;
use client::{Client, client_to_disconnect};
use serve::Requester;
use state::shm::RecoveryOwner;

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
    service::run("PCP process", || PcpServer::new(context))
}

struct PcpServer {
    net: Net,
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

impl Service for PcpServer {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        if now.saturating_duration_since(self.last_tick) >= TICK {
            self.last_tick = now;
            self.tick(now);
        }
        self.process_recovery_events(now);
        while let Some(event) = self.net.next_event() {
            self.handle(event, now);
        }
        // After the events: in an upgrade, the kernel may have woken only this process for a waiting client.
        if self.stopping.is_some() {
            self.net.stop_listening();
        }
        if self.close_idle_at.is_some_and(|at| at <= now) {
            self.close_idle();
        }
        if self.has_ended(now) { Err(Exit::Stopped) } else { Ok(self.timeout()) }
    }

    fn on_reload(&mut self) -> Flow {
        self.commands.reload(&self.context.config);
        self.users.reload();
        Ok(())
    }

    fn on_answer(&mut self, id: RequestId, answer: Answer) {
        if let Some((requester, result)) = self.commands.on_answer(id, answer) {
            self.finish_command(requester, result, Instant::now());
        }
    }

    fn on_stop(&mut self, mode: StopMode) -> Flow {
        let now = Instant::now();
        let is_smart = mode == StopMode::Smart;
        self.close_idle_at = Some(if is_smart { now + LAST_REQUEST_TIME } else { now });
        self.stopping = Some(if is_smart { self.stopping.flatten() } else { Some(now + SHUTDOWN_TIMEOUT) });
        Ok(())
    }

    fn finish(mut self, _: &Exit) {
        self.net.flush();
    }

    fn sleep(&mut self, limit: Option<Duration>) -> io::Result<()> {
        self.net.listen(self.accept_paused_until.is_none() && self.stopping.is_none())?;
        self.net.wait(limit)
    }
}

impl PcpServer {
    fn new(mut context: ChildContext) -> io::Result<PcpServer> {
        let listeners = std::mem::take(&mut context.listeners).into_iter().map(Into::into).collect();
        let mut net = Net::new(listeners)?;
        service::watch_in(&mut net, &context)?;
        let recovering = OnlineRecovery::new(RecoveryOwner::Pcp);
        let mut users = ReloadingFile::new(context.files.pcp.path().to_owned(), pcp_conf::load);
        users.reload();
        let commands = PendingCommands::new(&context.config);
        base::log!(Log, "PCP process: {} started", process::own_id());
        Ok(PcpServer {
            net,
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

    fn handle(&mut self, event: Event, now: Instant) {
        match event {
            Event::Incoming(listener) => self.incoming(listener, now),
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
                    self.remove_client(slot, &reason.to_string());
                }
            }
            Event::Watched(_)
            | Event::Secured(..)
            | Event::Drained(..)
            | Event::InputEnded(..)
            | Event::Closed(..)
            | Event::Connected(..) => {}
        }
    }

    fn incoming(&mut self, listener: usize, now: Instant) {
        loop {
            match self.net.accept(listener) {
                Ok(Some((socket, peer))) => self.add_client(socket, peer, now),
                Ok(None) => return,
                Err(error) => {
                    base::log!(Warning, "could not accept a PCP client: {}", error);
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
                    base::log!(Log, "PCP connection from {} begins", client.address());
                }
                if let Some(place) = self.clients.get_mut(slot as usize) {
                    *place = Some(client);
                }
            }
            Err(error) => base::log!(Warning, "could not watch the socket of a PCP client: {}", error),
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
            base::log!(Warning, "PCP connections were closed: there are more than {} at once", MAX_CLIENTS);
        }
        let limit = self.context.config.authentication_timeout;
        for slot in 0..self.clients.len() {
            let Some(Some(client)) = self.clients.get_mut(slot) else { continue };
            let stalled = client.is_stalled(self.net.queued(client.conn), now);
            let late = client.is_late(now, limit);
            let conn = client.conn;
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
        if client.protocol.user().is_some() {
            self.net.close_when_sent(conn);
        } else {
            // A closing connection does not count towards `MAX_CLIENTS`. If we waited for strangers to read, they could use up
            // all descriptors. The few answers of a real login always fit into the socket.
            self.net.flush();
            self.net.close(conn);
        }
        self.remove_client(slot, refusal.detail.as_deref().unwrap_or(&refusal.message));
    }

    /// Frees the slot of a client. The connection must be closed or closing.
    fn remove_client(&mut self, slot: u32, why: &str) {
        let Some(client) = self.clients.get_mut(slot as usize).and_then(Option::take) else { return };
        if self.context.config.log_pcp_processes {
            base::log!(Log, "PCP connection from {} ends: {}", client.address(), why);
        }
    }
}
