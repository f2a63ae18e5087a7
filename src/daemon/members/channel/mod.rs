//! The channel process, by which several instances act as one: cancel requests, commands of operators, invalidation
//! of the query cache, and shares of the connection limits.
//!
//! The election supplies the list of members. Each member asks each other one for its status; only reads with
//! `read_after_write = members` wait for answers.

mod commands;
mod link;
mod peers;
mod serve;
mod sessions;
mod settings;
mod writes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::DerefMut;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::spawn_local;

use super::numbering::Numbering;
use crate::service::{self, Flow, Service};
use admin::Instance;
use admin::ipc::child_context::ChildContext;
use admin::ipc::exit_code::NO_RESTART;
use admin::ipc::message::{Answer, Request, RequestId};
use admin::ipc::service_command::ChannelCommand;
use admin::operator::Versions;
use base::sys::process;
use base::tls::SharedKey;
use cluster::watchdog::member_writes::{StrictReason, WriteExchange};
pub use link::{Call, receive};
use peers::Peer;
pub use peers::Status;
pub use sessions::SessionList;
pub(crate) use sessions::sessions_of_members;
use state::shm::{Renumbering, Segment, UsageKey};

const NAME: &str = "member channel";

/// Limit of the threads that look up host names. Each attempt to connect leaves one behind while DNS hangs.
const MAX_THREADS: usize = 512;

/// Interval between two status calls to a member.
const INTERVAL: Duration = Duration::from_millis(200);

/// Cancel requests that are passed on at the same time. Clients need no login for them.
const MAX_CANCELS: usize = 16;

struct Channel {
    context: RefCell<ChildContext>,
    segment: Segment,
    key: RefCell<Rc<SharedKey>>,
    /// This member, once the election has listed it.
    own: Cell<Option<Instance>>,
    /// The other members by name.
    peers: RefCell<BTreeMap<String, Peer>>,
    /// Time until which this member claims a share of the connection limits.
    busy_until: Cell<Option<Instant>>,
    /// Connections of the other members, as last written to shared memory.
    usage: RefCell<Option<BTreeMap<UsageKey, u32>>>,
    writes: RefCell<WriteExchange>,
    /// Why reads are strict, as last logged.
    strict_reason: RefCell<Option<StrictReason>>,
    /// Tells the tasks of the members that a read may wait.
    new_reads: Notify,
    settings: RefCell<Versions>,
    /// The node numbers in `settings`, and in all that this process sends.
    numbering: RefCell<Numbering>,
    /// Receivers of the supervisor's answers.
    answers: RefCell<BTreeMap<RequestId, oneshot::Sender<Answer>>>,
    /// Cancel requests that workers execute, by ticket number.
    cancels: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
    last_ticket: Cell<u64>,
    cancel_turns: Semaphore,
}

/// Talks to the other members until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    if !context.segment.peers.has_channel() {
        base::log!(
            Warning,
            "the member channel needs a restart after wd_authkey or wd_auth_method has changed"
        );
        process::exit_now(NO_RESTART)
    }
    service::run_async(NAME, MAX_THREADS, || Channel::start(context))
}

/// Derives the key of the channel; `None` if there is no channel or no secret.
pub(crate) fn configured_key(context: &ChildContext) -> Option<Rc<SharedKey>> {
    let secret = &context.config.wd_authkey;
    (context.segment.peers.has_channel() && !secret.is_empty())
        .then(|| SharedKey::derive(secret))?
        .ok()
        .map(Rc::new)
}

impl Service for Rc<Channel> {
    type Command = ChannelCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        self.context.borrow_mut()
    }

    /// Serves the reads for which a worker has woken this process. The tasks have their own timers.
    fn advance(&mut self, _: Instant) -> Flow<Option<Duration>> {
        self.new_reads.notify_waiters();
        self.release_reads();
        Ok(None)
    }

    fn on_reload(&mut self) -> Flow {
        if let Some(key) = configured_key(&self.context.borrow()) {
            self.key.replace(key);
        }
        let before = self.numbering.replace(Numbering::of(&self.context.borrow()));
        if let Some(renumbering) = Renumbering::between(&before.nodes, &self.numbering.borrow().nodes) {
            self.settings.borrow_mut().renumber(&renumbering);
        }
        Ok(())
    }

    fn on_command(&mut self, command: ChannelCommand) -> Flow {
        spawn_local(Rc::clone(self).execute(command));
        Ok(())
    }

    fn on_answer(&mut self, id: RequestId, answer: Answer) {
        _ = self.answers.borrow_mut().remove(&id).map(|waiting| waiting.send(answer));
    }
}

impl Channel {
    fn start(context: ChildContext) -> io::Result<Rc<Channel>> {
        let key = configured_key(&context).ok_or_else(|| io::Error::other("wd_authkey is empty"))?;
        context.segment.member_writes.set_channel_pid(process::own_id());
        if !context.config.has_member_store() {
            // The configuration lists all members.
            context.segment.member_writes.set_term(1, u64::MAX);
        }
        let channel = Rc::new(Channel {
            segment: context.segment,
            key: RefCell::new(key),
            own: Cell::default(),
            peers: RefCell::default(),
            busy_until: Cell::default(),
            usage: RefCell::default(),
            writes: RefCell::default(),
            strict_reason: RefCell::new(Some(StrictReason::Configuration)),
            new_reads: Notify::new(),
            settings: RefCell::default(),
            numbering: RefCell::new(Numbering::of(&context)),
            answers: RefCell::default(),
            cancels: RefCell::default(),
            last_ticket: Cell::default(),
            cancel_turns: Semaphore::new(MAX_CANCELS),
            context: RefCell::new(context),
        });
        channel.follow_member_list();
        spawn_local(Rc::clone(&channel).follow_settings());
        spawn_local(Rc::clone(&channel).listen());
        let rounds = spawn_local(Rc::clone(&channel).run_rounds());
        spawn_local(async {
            if let Err(panic) = rounds.await {
                service::exit(NAME, io::Error::from(panic).into())
            }
        });
        Ok(channel)
    }

    async fn run_rounds(self: Rc<Self>) {
        let mut offered = 0;
        loop {
            self.follow_member_list();
            self.publish();
            self.release_reads();
            let has_met_all = self.has_met_all();
            self.offer_settings(&mut offered).await;
            if has_met_all {
                self.segment.peers.end_joining();
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn execute(self: Rc<Self>, command: ChannelCommand) {
        let reply = match command {
            ChannelCommand::Share(id, step) => Request::Shared(id, self.share(*step).await),
            ChannelCommand::Cancel { pid, key, ticket } => {
                self.pass_cancel_on(pid, key).await;
                Request::Cancelled(ticket)
            }
            ChannelCommand::Cancelled(ticket) => {
                return drop(self.cancels.borrow_mut().remove(&ticket.number));
            }
        };
        self.ask_supervisor(&reply).await;
    }

    /// True while the supervisor may have other node numbers than this process.
    fn is_renumbering(&self) -> bool {
        self.numbering.borrow().is_changing(&self.segment)
    }

    fn key(&self) -> Rc<SharedKey> {
        Rc::clone(&self.key.borrow())
    }

    async fn ask_supervisor(&self, request: &Request) -> Answer {
        let id = loop {
            match self.context.borrow().supervisor.ask(request) {
                Ok(id) => break id,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    return Answer::Refused(format!("could not send a request to the main process: {error}"));
                }
            }
            tokio::time::sleep(INTERVAL).await;
        };
        let (sender, receiver) = oneshot::channel();
        self.answers.borrow_mut().insert(id, sender);
        receiver.await.unwrap_or_else(|_| Answer::Refused("shutting down".to_owned()))
    }
}
