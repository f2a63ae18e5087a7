//! The channels of a session on the shared listening connection, and the notifications that it has not received yet.
//!
//! As in PostgreSQL, a client gets notifications only between transactions.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::pool::{Checkout, CheckoutRequest, Holder, InternalQuery};
use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::{AttachedServer, Servers};
use crate::session::core::state::ServerState;
use crate::session::halt::{Halt, WaitFor};
use crate::session::listeners::{Notification, Subscription, listener_key};
use crate::session::on_demand::OnDemand;
use base::types::NodeId;
use base::wire::backend::{self, Notice, TxStatus};
use base::wire::sqlstate;
use routing::route::WriteKind;
use sql::{Kind, ParsedQuery, Statement, quote_ident};
use state::config::NotificationLossPolicy;

/// Size of the notifications that wait for a client, above which they are dropped and the client is told so. Clients
/// that wait for the same notifications share the memory.
const MAX_QUEUED: usize = 16 << 20;
/// Size of the notifications from which on they are sent without waiting for more.
const MAX_PART: usize = 16 * 1024;
/// Longest channel name in PostgreSQL. Longer ones are cut, by other rules in other encodings.
const MAX_NAME: usize = 63;
/// Maximum number of shared channels of a session; with more it keeps its connection. Each LISTEN searches them.
const MAX_SHARED_CHANNELS: usize = 1000;
/// Maximum number of statements of a query that are searched for channels to share. That is repeated for each channel.
const MAX_SEARCHED_STATEMENTS: usize = 100;
/// Message of a client that may have missed notifications.
const LOSS: &str = "notifications may have been lost";

/// State of a session that listens through a shared connection.
#[derive(Default)]
pub(crate) struct Listening {
    /// Notifications for the client, in the order of their commits.
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// Notifications may have been lost, for this reason.
    loss: Option<&'static str>,
    /// A LISTEN of the client waits for the shared connection.
    is_waiting: bool,
    /// The notifications before an UNLISTEN of this transaction were requested.
    is_leaving: bool,

    /// The open transaction may send notifications.
    may_notify: bool,
    /// The client gets ReadyForQuery after the notifications that its transaction has sent.
    is_ready_held: bool,
    /// When the running query for `Event::Synced` was sent, and the last one that was answered.
    sync_started: Option<Instant>,
    synced_at: Option<Instant>,
}

share_default!(Listening);

struct Queued {
    notification: Rc<Notification>,
    /// Process ID that the client sees.
    sender: i32,
    /// Sent by the open transaction: also for channels of an uncommitted LISTEN.
    is_own: bool,
    /// The client listened when it arrived.
    was_listening: bool,
}

/// The channels of a session on the shared connection.
pub(crate) type Channels = OnDemand<Listening>;

impl Listening {
    /// Returns the bytes of the notifications that wait for the client.
    pub(crate) fn memory(&self) -> usize {
        self.queued_bytes
    }

    fn push(&mut self, queued: Queued) {
        self.queued_bytes += queued.notification.size();
        self.queue.push_back(queued);
        if self.queued_bytes > MAX_QUEUED {
            self.queue.clear();
            self.queued_bytes = 0;
            self.loss = Some("The client has not read them in time.");
        }
    }

    fn pop(&mut self) -> Option<Queued> {
        let queued = self.queue.pop_front()?;
        self.queued_bytes -= queued.notification.size();
        Some(queued)
    }
}

impl Channels {
    /// Prepares a statement that changes or shows the channels of the session.
    pub(super) fn prepare_channels(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
    ) -> Result<(), Halt> {
        if !self.subscribe_channels(ctx, &mut core.state, query) {
            return Err(WaitFor::Listener.into());
        }
        if !core.state.has_shared_channels() {
            return Ok(());
        }
        // The client must get what was committed before its UNLISTEN, which may still be on the shared connection.
        if query.statements.iter().any(|it| matches!(it.kind, Kind::Unlisten(_)))
            && core.requests.is_all_answered()
            && (self.sync_started.is_some()
                || (!std::mem::replace(&mut self.is_leaving, true) && self.request_sync(ctx)))
        {
            return Err(WaitFor::Listener.into());
        }
        let must_list = query.statements.iter().any(calls_listening_channels);
        core.servers.expect_channel_list(must_list);
        let write_node = core.state.transaction().and_then(|tx| tx.write_node());
        let link = write_node.and_then(|node| core.servers.attached_server(node));
        if must_list && link.is_some_and(|link| !link.lists_channels()) {
            let text = "pg_listening_channels() must be called outside of a transaction or in its first statement, since \
                        another connection listens for the session (pool_mode)";
            return Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, text));
        }
        Ok(())
    }

    /// Lets the shared connection listen on the channels of a statement that will be sent. Returns false if the
    /// statement must wait for that.
    fn subscribe_channels(
        &mut self,
        ctx: &mut Ctx<'_>,
        state: &mut ServerState,
        query: &ParsedQuery,
    ) -> bool {
        let channel_of = |statement: &Statement| match &statement.kind {
            Kind::Listen(channel) => Some(channel.clone()),
            _ => None,
        };
        let mut is_active = true;
        for channel in query.statements.iter().take(MAX_SEARCHED_STATEMENTS).filter_map(channel_of) {
            if may_share_channel(ctx, state, &channel) {
                is_active &= subscribe_channel(ctx, state, &channel);
                self.is_waiting = !is_active;
            }
        }
        is_active
    }

    /// Handles a notification from the shared connection, whose server process is `listener`.
    pub(super) fn on_shared_notification(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        notification: &Rc<Notification>,
        listener: i32,
    ) {
        let is_process = |link: &AttachedServer| {
            ctx.pool.peek(link.pool_slot()).is_some_and(|server| server.pid == notification.sender())
        };
        let is_own = self.may_notify && core.servers.links().iter().any(is_process);
        let was_listening = core.state.listens_on(notification.channel());
        if !is_own && !was_listening {
            return;
        }
        let known = ctx.client.process_id();
        let sender = match notification.sender() {
            _ if is_own => known,
            // The client must not take it for its own.
            sender if sender == known => listener,
            sender => sender,
        };
        let notification = Rc::clone(notification);
        self.push(Queued { notification, sender, is_own, was_listening });
        self.deliver_notifications(ctx, core);
    }

    /// Sends the queued notifications, if the client may get any now.
    pub(super) fn deliver_notifications(&mut self, ctx: &mut Ctx<'_>, core: &Core) {
        let is_between_transactions = ctx.client.is_active()
            && core.requests.is_all_answered()
            && !core.requests.skip_to_sync()
            && core.state.status() == TxStatus::Idle
            && !self.is_ready_held;
        if is_between_transactions {
            self.send_notifications(ctx, &core.state);
        }
    }

    /// Sends the queued notifications until the client reads too slowly; the rest follows when it has read them.
    fn send_notifications(&mut self, ctx: &mut Ctx<'_>, state: &ServerState) {
        let Some(listening) = self.used_mut() else { return };
        if ctx.is_client_backlogged() {
            return;
        }
        let mut out = Vec::new();
        if let Some(reason) = listening.loss.take() {
            let policy = ctx.config.notification_loss_policy;
            if policy == NotificationLossPolicy::Disconnect {
                return ctx.fatal_with(sqlstate::ADMIN_SHUTDOWN, LOSS, Some(reason), None);
            }
            put_loss(state, reason, policy, &mut out);
        }
        while !ctx.is_client_backlogged() {
            while out.len() < MAX_PART
                && let Some(Queued { notification, sender, is_own, was_listening }) = listening.pop()
            {
                if (is_own || was_listening) && state.listens_on(notification.channel()) {
                    put_notification(state, sender, &notification, &mut out);
                }
            }
            if out.is_empty() {
                return;
            }
            ctx.note_notification();
            ctx.forward(&out);
            out.clear();
        }
    }

    /// True if the session must send ReadyForQuery itself, since notifications may precede it.
    pub(super) fn must_hold_ready(&self, requests: &Requests, status: TxStatus) -> bool {
        self.used().is_some() && status == TxStatus::Idle && requests.is_all_answered()
    }

    /// True if the client will get ReadyForQuery after notifications.
    #[inline]
    pub(super) fn is_ready_held(&self) -> bool {
        self.used().is_some_and(|listening| listening.is_ready_held)
    }

    /// True if the next request must wait: the client first gets the notifications of the last one, which a transaction
    /// could delay.
    #[inline]
    pub(super) fn must_notify_first(&self, requests: &Requests) -> bool {
        self.used().is_some_and(|listening| listening.may_notify)
            && requests.outstanding() > 0
            && requests.sync_group_node().is_none()
    }

    /// True if the session waits for notifications, on its own server connection if it has one.
    pub(super) fn is_awaiting_notifications(&self) -> bool {
        self.used().is_some_and(|listening| listening.is_ready_held || listening.sync_started.is_some())
    }

    /// Ends a request outside of a transaction: sends ReadyForQuery after the notifications of its transaction.
    pub(super) fn end_listening_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        cache: &mut ResultCache,
    ) {
        update_subscriptions(ctx, &mut core.state);
        unlisten_on_servers(ctx, core);
        // The cleaning of a connection must not listen there again.
        core.servers.expect_channel_list(false);
        self.is_ready_held = true;
        let waits = self.may_notify && core.state.has_shared_channels() && self.request_sync(ctx);
        if !waits {
            self.release_ready(ctx, &core.state, cache);
        }
    }

    fn release_ready(&mut self, ctx: &mut Ctx<'_>, state: &ServerState, cache: &mut ResultCache) {
        self.send_notifications(ctx, state);
        if ctx.client.is_closed() {
            return;
        }
        self.is_ready_held = false;
        self.may_notify = false;
        self.is_leaving = false;
        let mut ready = Vec::new();
        backend::put_ready(&mut ready, TxStatus::Idle);
        cache.forward_to_client(ctx, &ready);
        if !state.has_shared_channels() && !self.is_waiting {
            self.replace_with(None);
        }
    }

    /// Requests `on_notifications_synced`; returns false if there is no listening connection.
    fn request_sync(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let listener = ctx.shared.listeners.of_login(ctx.client.key());
        let is_requested = listener.is_some_and(|listener| listener.request_sync(ctx.client.slot()));
        self.sync_started = is_requested.then_some(ctx.shared.now);
        ctx.shared.listeners.send(ctx.pool, ctx.wire);
        is_requested
    }

    /// Continues after all notifications that were committed before `request_sync` have arrived, or after the loss
    /// of the connection.
    pub(super) fn on_notifications_synced(
        &mut self,
        ctx: &mut Ctx<'_>,
        state: &ServerState,
        cache: &mut ResultCache,
    ) {
        let Some(listening) = self.used_mut() else { return };
        listening.synced_at = listening.sync_started.take();
        if listening.is_ready_held {
            self.release_ready(ctx, state, cache);
        }
        ctx.client.wake();
    }

    /// True if a statement must wait, since another session may have sent notifications on the same server
    /// connection that have not arrived yet: they would pass for those of this session.
    pub(super) fn must_sync_notifications(
        &mut self,
        ctx: &mut Ctx<'_>,
        servers: &Servers,
        node: NodeId,
        query: &ParsedQuery,
        write: WriteKind,
    ) -> bool {
        // Without load balancing, routing does not tell which functions write.
        let notifies = |one: &Statement| {
            one.kind == Kind::Notify || !(ctx.routes.load_balance || one.functions.is_empty())
        };
        let may_notify = || write > WriteKind::SessionState || query.statements.iter().any(notifies);
        if self.used().is_none() || self.may_notify || !may_notify() {
            return false;
        }
        if self.sync_started.is_some() {
            return true;
        }
        let released_at = servers.backend(ctx.pool, node).map(|server| server.usage.idle_since);
        if self.synced_at <= released_at && self.request_sync(ctx) {
            return true;
        }
        self.may_notify = true;
        false
    }

    /// Tells the client that it may have missed notifications.
    pub(super) fn on_notifications_lost(&mut self, ctx: &mut Ctx<'_>, core: &Core) {
        if core.state.shared_channels().iter().any(|channel| core.state.listens_on(channel)) {
            self.loss = Some("The connection to the server was lost.");
            self.deliver_notifications(ctx, core);
        }
    }

    /// Ends all subscriptions of a session that ends.
    pub(super) fn leave_channels(&self, ctx: &mut Ctx<'_>) {
        if self.used().is_some() {
            ctx.shared.listeners.remove_session(ctx.pool, ctx.wire, ctx.client.slot());
        }
    }
}

/// Subscribes to a channel; returns false if the server does not listen on it yet.
fn subscribe_channel(ctx: &mut Ctx<'_>, state: &mut ServerState, channel: &str) -> bool {
    let mut subscription =
        ctx.shared.listeners.subscribe(ctx.client.key(), channel, ctx.client.slot(), ctx.shared.now);
    if subscription == Subscription::Waiting {
        open_listener(ctx, state);
        subscription =
            ctx.shared.listeners.subscribe(ctx.client.key(), channel, ctx.client.slot(), ctx.shared.now);
    }
    ctx.shared.listeners.send(ctx.pool, ctx.wire);
    if subscription != Subscription::Unavailable {
        state.pinned_mut().set_shared(channel, true);
    } else if !state.listens_on(channel) {
        // The session keeps its server connection.
        state.pinned_mut().set_shared(channel, false);
        if let Some(listener) = ctx.shared.listeners.of_login(ctx.client.key()) {
            listener.unsubscribe(channel, ctx.client.slot());
        }
    }
    subscription != Subscription::Waiting
}

/// True if the channel of a NotificationResponse is one on which a shared connection listens.
pub(crate) fn is_on_shared_channel(state: &ServerState, body: &[u8]) -> bool {
    let encoding = state.gucs().encoding();
    let is_channel =
        |channel: &[u8]| state.shared_channels().iter().any(|shared| *encoding.name(shared) == *channel);
    state.has_shared_channels()
        && backend::notification(body).is_ok_and(|(_, channel, _)| is_channel(channel))
}

/// True if a shared connection may listen on the channel for this session.
fn may_share_channel(ctx: &Ctx<'_>, state: &ServerState, channel: &str) -> bool {
    let shared = state.shared_channels();
    ctx.config.shares_connections()
        && (shared.len() < MAX_SHARED_CHANNELS || shared.iter().any(|known| **known == *channel))
        && ctx.client.key().is_poolable(true)
        && !ctx.client.has_own_config()
        && (channel.is_ascii() || (state.gucs().encoding().is_utf8() && channel.len() < MAX_NAME))
}

/// Opens the listening connection with the login of this session, if it is closed.
pub(crate) fn open_listener(ctx: &mut Ctx<'_>, state: &ServerState) {
    let Some(id) = ctx.shared.listeners.begin_to_open(ctx.client.key(), ctx.shared.now) else { return };
    let request = CheckoutRequest {
        holder: Holder::Listener(id),
        application_name: Some("pgbalancer listener"),

        is_exempt: true,
        ..ctx.client.checkout_request(Duration::ZERO)
    };
    let version = state.parameters().major_version().unwrap_or(0);
    let key = listener_key(ctx.client.key(), version);
    let writer = ctx.view.default_node();
    let checkout = writer.map(|node| ctx.pool.checkout(ctx.wire, &key, node, request, ctx.shared.now));
    let Some(entry) = ctx.shared.listeners.get(id) else { return };
    match checkout {
        None => entry.on_open_failed("there is no primary"),
        Some(Checkout::Opening(_)) => {}
        Some(Checkout::Ready(slot)) => {
            let connection = ctx.pool.held(slot);
            entry.on_open(slot, connection.node, connection.pid);
        }
        Some(Checkout::Full) => entry.on_open_failed("all server connections are in use"),
        Some(Checkout::Failed(failure)) => entry.on_open_failed(&failure.text),
    }
}

/// Leaves the channels on which the client no longer listens after a transaction.
fn update_subscriptions(ctx: &mut Ctx<'_>, state: &mut ServerState) {
    let left = state.take_unused_shared_channels();
    if let Some(listener) = ctx.shared.listeners.of_login(ctx.client.key()) {
        for channel in left.iter() {
            listener.unsubscribe(channel, ctx.client.slot());
        }
        ctx.shared.listeners.send(ctx.pool, ctx.wire);
    }
}

/// Ends the LISTEN on the session's own connections.
fn unlisten_on_servers(ctx: &mut Ctx<'_>, core: &mut Core) {
    for link in core.servers.links_mut().iter_mut().filter(|link| link.listens()) {
        link.note_unlisten();
        let text = if link.is_pinned(&core.state) {
            // A function or a block may listen on other channels there.
            let names = core.state.shared_channels().iter().map(|name| quote_ident(name));
            names.map(|name| format!("UNLISTEN {name}")).collect::<Vec<_>>().join("; ")
        } else {
            "UNLISTEN *".to_owned()
        };
        ctx.run_internal_query(link.pool_slot(), &text, InternalQuery::Settings);
    }
}

/// Ends the session, since it could not listen again for too long.
pub(crate) fn on_listener_unavailable(ctx: &mut Ctx<'_>, state: &ServerState) {
    if state.has_shared_channels() {
        let detail = "After the loss of the connection, no server was available to listen on its channels.";
        ctx.fatal_with(sqlstate::ADMIN_SHUTDOWN, LOSS, Some(detail), None);
    }
}

/// True if the result of the statement depends on the channels of its server connection.
pub(crate) fn calls_listening_channels(statement: &Statement) -> bool {
    statement.run_statement().functions.iter().any(|function| *function.name == *"pg_listening_channels")
}

fn put_notification(state: &ServerState, sender: i32, notification: &Notification, out: &mut Vec<u8>) {
    let encoding = state.gucs().encoding();
    let channel = encoding.name(notification.channel());
    match std::str::from_utf8(notification.payload()) {
        Ok(text) if !encoding.is_utf8() => {
            backend::put_notification(out, sender, &channel, &encoding.name(text));
        }
        _ => backend::put_notification(out, sender, &channel, notification.payload()),
    }
}

/// Reports a loss: a warning, and a notification without payload on each channel.
fn put_loss(state: &ServerState, reason: &str, policy: NotificationLossPolicy, out: &mut Vec<u8>) {
    let notice = Notice {
        severity: "WARNING",
        code: sqlstate::WARNING,
        message: LOSS,
        detail: Some(reason),
        hint: None,
    };
    backend::put_notice(out, &notice);
    let reported = match policy {
        NotificationLossPolicy::Notify => state.shared_channels(),
        NotificationLossPolicy::Warn | NotificationLossPolicy::Disconnect => &[],
    };
    for channel in reported.iter().filter(|channel| state.listens_on(channel)) {
        backend::put_notification(out, 0, &state.gucs().encoding().name(channel), b"");
    }
}
