//! The client of a session: its socket, input, identity and activity, and what it waits for. All kinds of sessions have one.

mod activity;
mod close;
mod connection_limits;
mod context;
mod counters;
mod credentials;
mod custom_settings;
mod database;
mod endpoint;
mod identity;
mod idle_timeout;
mod input;
mod lock_waits;
mod memory;
mod parameters;
mod parsing;
mod protocol_log;
mod statistics;
mod wait_points;
mod waiting;

use std::rc::Rc;
use std::time::Instant;

use crate::pool::LoginNeed;
use crate::session::message_state::MessageState;
use crate::session::on_demand::OnDemand;
use activity::Activity;
use base::net::{ConnId, Peer};
use base::types::SessionSlot;
use credentials::Credentials;
use custom_settings::CustomSettings;
use endpoint::OwnNodes;
use identity::ClientIdentity;
use input::Input;
use memory::MemoryAccount;
use parameters::SessionConfig;
use routing::statement::route_cache::RouteEntry;
use sql::ParsedQuery;

pub(super) use activity::{log_internal, logs_messages};
pub(super) use close::Ending;
pub use context::Ctx;
pub(super) use database::is_console;
pub(super) use input::{MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT, bind_names};
pub(super) use memory::{Charge, memory_exceeded, memory_limit};
pub(crate) use protocol_log::log_cancel_request;
pub(super) use statistics::Call;

/// One client connection. What every query reads comes first, to keep it in few cache lines.
#[repr(C)]
pub struct Client {
    conn: ConnId,
    /// Slot in the worker.
    slot: SessionSlot,
    /// `None` during the login.
    stage: Option<Stage>,
    login_need: LoginNeed,
    is_outdated: bool,
    has_read_only_port: bool,
    has_met_other_settings: bool,
    knows_lenient_names: bool,
    /// Set as soon as the session is to end.
    ending: Option<Box<Ending>>,
    input: Input,
    /// The route cache entry of the text that was looked up last.
    last_route_entry: Option<Rc<RouteEntry>>,
    message: MessageState,
    /// Set if the configuration is not the common one.
    config: Option<Box<SessionConfig>>,
    /// Set if the session uses only some nodes.
    nodes: Option<Box<OwnNodes>>,
    custom_settings: OnDemand<CustomSettings>,
    notified_commit: u64,
    memory: MemoryAccount,
    activity: Activity,
    identity: ClientIdentity,
    credentials: OnDemand<Credentials>,
}

/// What the client has logged in for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Sql,
    ReplicationStream,
    Console,
}

impl Client {
    /// Creates a client that has sent nothing yet. `number` must be unique among the sessions of all workers.
    pub fn new(slot: SessionSlot, conn: ConnId, peer: Peer, number: u64, now: Instant) -> Client {
        Client {
            conn,
            slot,
            stage: None,
            login_need: LoginNeed::None,
            is_outdated: false,
            has_read_only_port: false,
            has_met_other_settings: false,
            knows_lenient_names: false,
            ending: None,
            input: Input::new(now),
            last_route_entry: None,
            message: MessageState::default(),
            config: None,
            nodes: None,
            custom_settings: OnDemand::default(),
            notified_commit: 0,
            memory: MemoryAccount::default(),
            activity: Activity::default(),
            identity: ClientIdentity { number, ..ClientIdentity::new(peer, now) },
            credentials: OnDemand::default(),
        }
    }

    pub(crate) fn conn(&self) -> ConnId {
        self.conn
    }

    pub(crate) fn slot(&self) -> SessionSlot {
        self.slot
    }

    /// Returns a commit number that covers the senders of all notifications that the client has received; 0 without any.
    #[inline]
    pub(crate) fn notified_commit(&self) -> u64 {
        self.notified_commit
    }

    /// True if the session has ended, or will at the end of this step.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.ending.is_some()
    }

    #[inline(always)]
    pub(crate) fn last_route_entry(&self) -> Option<&Rc<RouteEntry>> {
        self.last_route_entry.as_ref()
    }

    #[inline(always)]
    pub(crate) fn set_last_route_entry(&mut self, entry: &Rc<RouteEntry>) {
        self.last_route_entry = Some(Rc::clone(entry));
    }

    /// Returns the route cache entry by which this text was routed, unless another text was routed since.
    #[inline(always)]
    pub(crate) fn route_entry_of(&self, query: &ParsedQuery) -> Option<&Rc<RouteEntry>> {
        self.last_route_entry().filter(|entry| entry.key().query == query.id())
    }

    /// True if the client may send SQL.
    pub(crate) fn is_active(&self) -> bool {
        self.stage == Some(Stage::Sql) && !self.is_closed()
    }
}
