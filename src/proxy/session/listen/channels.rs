//! The part of LISTEN that belongs to one session: its subscriptions on the listening connection, and the notifications that its
//! client has not received yet. `listen/mod.rs` explains the design.
//!
//! The *listening connection* runs LISTEN for all of a worker's sessions with the same user and database, so that they need not
//! keep a connection each. A channel on it is a *shared channel*. A *sync query* is an empty query on that connection: once it is
//! answered, all notifications that were committed before it have arrived.
//!
//! As in PostgreSQL (`ProcessNotifyInterrupt`), a client gets notifications only between transactions. The names of the
//! session's channels are in `ServerState`, because a rollback must undo a LISTEN together with the other session state.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::connections::{ListenerEvent, Notification, Subscription, listener_key};
use crate::pool::{CheckoutRequest, Holder, InternalQuery};
use crate::session::cache::ResultCache;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::{AttachedServer, Servers};
use crate::session::core::state::ServerState;
use crate::session::halt::{Halt, WaitFor};
use crate::session::on_demand::OnDemand;
use base::types::NodeId;
use base::wire::backend::{self, Notice, TxStatus};
use base::wire::sqlstate;
use routing::route::WriteKind;
use sql::{Kind, ParsedQuery, Statement, quote_ident};
use state::config::NotificationLossPolicy;

/// If the notifications that wait for a client exceed this size, they are dropped, and the client is told so. Clients that wait
/// for the same notifications share the memory.
const MAX_QUEUED: usize = 16 << 20;
/// Queued notifications are sent in parts of about this size, so that we can stop when the client reads too slowly.
const MAX_PART: usize = 16 * 1024;
/// Number of notifications for which an empty queue keeps its memory.
const MAX_IDLE_QUEUE: usize = 4;
/// Longest channel name in PostgreSQL. The server truncates longer ones, and where it cuts depends on its encoding.
const MAX_NAME: usize = 63;
/// Maximum number of shared channels of a session, since each LISTEN and UNLISTEN goes through them. With more, it keeps its own
/// connection.
const MAX_SHARED_CHANNELS: usize = 1000;
/// Maximum number of statements of a query that are searched for channels to share. The search is repeated after each wait.
const MAX_SEARCHED_STATEMENTS: usize = 100;
/// Message for a client that may have missed notifications.
const LOSS: &str = "notifications may have been lost";

/// The channels of a session on the listening connection. Takes no memory while the session has none.
#[derive(Default)]
pub(crate) struct Channels {
    listening: OnDemand<Listening>,
}

#[derive(Default)]
struct Listening {
    /// Notifications for the client, in the order of their commits.
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// The client must be told that notifications may have been lost, for this reason.
    loss: Option<&'static str>,
    /// A LISTEN of the client waits until the listening connection has confirmed its channel.
    is_waiting: bool,
    /// An UNLISTEN of this transaction has sent its sync query, and must not send another one when it is retried.
    is_leaving: bool,

    /// The open transaction may send notifications.
    may_notify: bool,
    /// The server has sent ReadyForQuery, but the client gets it only after the notifications of its transaction.
    is_ready_held: bool,
    /// When the running sync query was sent.
    sync_started: Option<Instant>,
    /// When the last answered sync query was sent. All notifications from before that time have arrived.
    synced_at: Option<Instant>,
}

share_default!(Listening);

struct Queued {
    notification: Rc<Notification>,
    /// The process ID that the client sees as the sender.
    sender: i32,
}

impl Listening {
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
    /// True if the session listens through the listening connection, or is about to.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.listening.used().is_some()
    }

    /// Returns the bytes of the notifications that wait for the client.
    pub(crate) fn memory(&self) -> usize {
        self.listening.queued_bytes
    }

    /// Called before a statement is routed. Lets a LISTEN or UNLISTEN wait for the listening connection, and prepares a call of
    /// `pg_listening_channels()`. Safe to repeat.
    pub(crate) fn prepare_channels(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        query: &ParsedQuery,
    ) -> Result<(), Halt> {
        // A notification may follow right after the commit of a LISTEN, so the listening connection must listen before that.
        if !self.subscribe_channels(ctx, &mut core.state, query) {
            return Err(WaitFor::Listener.into());
        }
        if !core.state.has_shared_channels() {
            return Ok(());
        }

        // The client must get what was committed before its UNLISTEN, which may still be on its way to the listening connection.
        if query.statements.iter().any(|it| matches!(it.kind, Kind::Unlisten(_)))
            && core.requests.is_all_answered()
            && (self.listening.sync_started.is_some()
                || (!std::mem::replace(&mut self.listening.is_leaving, true) && self.request_sync(ctx)))
        {
            return Err(WaitFor::Listener.into());
        }

        // `pg_listening_channels()` shows the channels of the session's own connection, so that connection must listen on them
        // first. A LISTEN takes effect only at its commit, so it is too late once the transaction has begun there.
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

    /// Subscribes to the channels of the LISTEN statements in a query. Returns false if the query must wait until the listening
    /// connection has confirmed them.
    fn subscribe_channels(
        &mut self,
        ctx: &mut Ctx<'_>,
        state: &mut ServerState,
        query: &ParsedQuery,
    ) -> bool {
        let mut is_active = true;
        for statement in query.statements.iter().take(MAX_SEARCHED_STATEMENTS) {
            if let Kind::Listen(channel) = &statement.kind
                && may_share_channel(ctx, state, channel)
            {
                is_active &= subscribe_channel(ctx, state, channel);
                self.listening.is_waiting = !is_active;
            }
        }
        is_active
    }

    /// Called right before a statement is sent to `node`. Returns true if it must first wait for a sync query.
    ///
    /// We recognize the session's own notifications by the ID of the server process that has sent them. The previous session on
    /// that process may have sent some that have not arrived yet, and these would pass for the session's own. So before the first
    /// statement of a transaction that may notify, all notifications up to the moment when that session returned the connection
    /// to the pool must have arrived.
    pub(crate) fn must_sync_notifications(
        &mut self,
        ctx: &mut Ctx<'_>,
        servers: &Servers,
        node: NodeId,
        query: &ParsedQuery,
        write: WriteKind,
    ) -> bool {
        // Any write may notify through a trigger. Without load balancing, routing does not tell which functions write.
        let notifies = |one: &Statement| {
            one.kind == Kind::Notify || !(ctx.routes.load_balance || one.functions.is_empty())
        };
        let may_notify = || write > WriteKind::SessionState || query.statements.iter().any(notifies);
        if !self.is_used() || self.listening.may_notify || !may_notify() {
            return false;
        }
        if self.listening.sync_started.is_some() {
            return true;
        }
        let released_at = servers.backend(ctx.pool, node).map(|server| server.usage.idle_since);
        if self.listening.synced_at <= released_at && self.request_sync(ctx) {
            return true;
        }
        self.listening.may_notify = true;
        false
    }

    /// Handles events of the listening connection, oldest first. Consecutive notifications go to the client together.
    pub(crate) fn on_events<'a>(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        cache: &mut ResultCache,
        events: impl Iterator<Item = &'a ListenerEvent>,
    ) {
        for event in events {
            // Any other event may end the session, which must not lose the notifications before it.
            if !matches!(event, ListenerEvent::Notification(..)) {
                self.deliver_notifications(ctx, core);
            }
            if ctx.client.is_closed() {
                return;
            }
            self.on_event(ctx, core, cache, event);
        }
        self.deliver_notifications(ctx, core);
    }

    fn on_event(&mut self, ctx: &mut Ctx<'_>, core: &Core, cache: &mut ResultCache, event: &ListenerEvent) {
        let state = &core.state;
        match event {
            ListenerEvent::Notification(notification, listener) => {
                self.on_notification(ctx, core, notification, *listener)
            }
            ListenerEvent::Subscribed => {
                if ctx.client.wait() == Some(WaitFor::Listener) {
                    ctx.client.wake();
                }
            }
            ListenerEvent::Synced => self.on_synced(ctx, state, cache),
            ListenerEvent::Lost => {
                if is_listening(state) {
                    self.listening.loss = Some("The connection to the server was lost.");
                }
            }
            ListenerEvent::Refused(reason) => {
                let text = "terminating connection because its login can receive no more notifications";
                ctx.fatal_with(sqlstate::ADMIN_SHUTDOWN, text, Some(reason), None);
            }
            ListenerEvent::Unavailable => {
                if state.has_shared_channels() {
                    let detail = "After the loss of the connection, no server was available to listen on its channels.";
                    ctx.fatal_with(sqlstate::ADMIN_SHUTDOWN, LOSS, Some(detail), None);
                }
            }
            ListenerEvent::Open => open_listener(ctx, state),
        }
    }

    /// Queues a notification for the client. `listener` is the process ID of the listening connection.
    fn on_notification(
        &mut self,
        ctx: &Ctx<'_>,
        core: &Core,
        notification: &Rc<Notification>,
        listener: i32,
    ) {
        // A transaction can both LISTEN and NOTIFY. Its notification may then arrive before the session knows of the commit, and
        // so before the session counts as listening on that channel.
        let is_process = |link: &AttachedServer| {
            ctx.pool.peek(link.pool_slot()).is_some_and(|server| server.pid == notification.sender())
        };
        let is_own = self.listening.may_notify && core.servers.links().iter().any(is_process);
        if !is_own && !core.state.listens_on(notification.channel()) {
            return;
        }

        // Clients compare the sender with the process ID from their login, to recognize their own notifications. So the session's
        // own notifications get that ID. If another session now uses the process from that login, its notifications get the ID of
        // the listening connection instead.
        let known = ctx.client.process_id();
        let sender = match notification.sender() {
            _ if is_own => known,
            sender if sender == known => listener,
            sender => sender,
        };
        self.listening.push(Queued { notification: Rc::clone(notification), sender });
    }

    /// Sends the queued notifications if the client is between transactions, which is when PostgreSQL would send them. Otherwise
    /// they stay queued.
    ///
    /// The client must be logged in (`is_active`), and must have all its responses, including ReadyForQuery. After an error in the
    /// extended protocol, that comes only when the client has sent its Sync (`skip_to_sync`).
    pub(crate) fn deliver_notifications(&mut self, ctx: &mut Ctx<'_>, core: &Core) {
        let is_between_transactions = ctx.client.is_active()
            && core.requests.is_all_answered()
            && !core.requests.skip_to_sync()
            && core.state.status() == TxStatus::Idle
            && !self.is_ready_held();
        if is_between_transactions {
            self.send_notifications(ctx, &core.state);
        }
    }

    /// Reports a loss if there was one, and sends the queued notifications. Stops when the client reads too slowly; the session
    /// calls `deliver_notifications` again when it has caught up.
    fn send_notifications(&mut self, ctx: &mut Ctx<'_>, state: &ServerState) {
        let Some(listening) = self.listening.used_mut() else { return };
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
                && let Some(Queued { notification, sender }) = listening.pop()
            {
                // The client may have run UNLISTEN since the notification was queued.
                if state.listens_on(notification.channel()) {
                    put_notification(state, sender, &notification, &mut out);
                }
            }
            if out.is_empty() {
                listening.queue.shrink_to(MAX_IDLE_QUEUE);
                return;
            }
            ctx.note_notification();
            ctx.forward(&out);
            out.clear();
        }
    }

    /// True if a server's ReadyForQuery with this status must not be forwarded, because notifications may have to precede it.
    /// The session then calls `end_listening_request`.
    pub(crate) fn must_hold_ready(&self, requests: &Requests, status: TxStatus) -> bool {
        self.is_used() && status == TxStatus::Idle && requests.is_all_answered()
    }

    /// True while ReadyForQuery is held back.
    #[inline]
    pub(crate) fn is_ready_held(&self) -> bool {
        self.listening.used().is_some_and(|listening| listening.is_ready_held)
    }

    /// True if a pipelined request must wait, because the running one may send notifications. The next request could begin a
    /// transaction, and the client would then get them only after its end.
    #[inline]
    pub(crate) fn must_notify_first(&self, requests: &Requests) -> bool {
        self.listening.used().is_some_and(|listening| listening.may_notify)
            && requests.outstanding() > 0
            && requests.sync_group_node().is_none()
    }

    /// True while the session waits for notifications. It must keep its server connection meanwhile, because it recognizes its
    /// own notifications by the process ID of that connection.
    #[inline]
    pub(crate) fn is_awaiting_notifications(&self) -> bool {
        self.listening.used().is_some_and(|it| it.is_ready_held || it.sync_started.is_some())
    }

    /// Called in place of forwarding the ReadyForQuery that `must_hold_ready` has held back. Applies the LISTEN and UNLISTEN
    /// statements of the transaction, and sends ReadyForQuery, either now or after the notifications of that transaction.
    pub(crate) fn end_listening_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        cache: &mut ResultCache,
    ) {
        update_subscriptions(ctx, &mut core.state);
        unlisten_on_servers(ctx, core);
        // A call of `pg_listening_channels()` is over. Internal queries that follow must not make a connection listen again.
        core.servers.expect_channel_list(false);
        self.listening.is_ready_held = true;
        let must_sync = self.listening.may_notify && core.state.has_shared_channels();
        if !(must_sync && self.request_sync(ctx)) {
            self.release_ready(ctx, &core.state, cache);
        }
    }

    /// Sends the queued notifications and the held ReadyForQuery. Frees the memory if the session has no channel left.
    fn release_ready(&mut self, ctx: &mut Ctx<'_>, state: &ServerState, cache: &mut ResultCache) {
        self.send_notifications(ctx, state);
        if ctx.client.is_closed() {
            return;
        }
        self.listening.is_ready_held = false;
        self.listening.may_notify = false;
        self.listening.is_leaving = false;
        let mut ready = Vec::new();
        backend::put_ready(&mut ready, TxStatus::Idle);
        cache.forward_to_client(ctx, &ready);
        if !state.has_shared_channels() && !self.listening.is_waiting {
            self.listening.replace_with(None);
        }
    }

    /// Sends a sync query, which leads to `on_synced`. Returns false if the listening connection is not open.
    fn request_sync(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let is_requested = ctx.shared.listeners.request_sync(ctx.client.key(), ctx.client.slot());
        self.listening.sync_started = is_requested.then_some(ctx.shared.now);
        ctx.shared.listeners.send(ctx.pool, ctx.wire);
        is_requested
    }

    /// Continues after the response to the sync query, or after the loss of the listening connection.
    fn on_synced(&mut self, ctx: &mut Ctx<'_>, state: &ServerState, cache: &mut ResultCache) {
        let Some(listening) = self.listening.used_mut() else { return };
        listening.synced_at = listening.sync_started.take();
        if listening.is_ready_held {
            self.release_ready(ctx, state, cache);
        }
        ctx.client.wake();
    }

    /// Ends all subscriptions. Called at the end of the session.
    pub(crate) fn leave_channels(&self, ctx: &mut Ctx<'_>) {
        if self.is_used() {
            ctx.shared.listeners.remove_session(ctx.pool, ctx.wire, ctx.client.slot());
        }
    }
}

/// True if a LISTEN of the session on a shared channel has committed.
pub(crate) fn is_listening(state: &ServerState) -> bool {
    state.shared_channels().iter().any(|channel| state.listens_on(channel))
}

/// Subscribes to a channel, and opens the listening connection if necessary. Returns false if the LISTEN must wait for it.
fn subscribe_channel(ctx: &mut Ctx<'_>, state: &mut ServerState, channel: &str) -> bool {
    let subscribe = |ctx: &mut Ctx<'_>| {
        ctx.shared.listeners.subscribe(ctx.client.key(), channel, ctx.client.slot(), ctx.shared.now)
    };
    let mut subscription = subscribe(ctx);
    if subscription == Subscription::Waiting {
        // Opening may fail at once, which the second call tells.
        open_listener(ctx, state);
        subscription = subscribe(ctx);
    }
    ctx.shared.listeners.send(ctx.pool, ctx.wire);
    if subscription != Subscription::Unavailable {
        state.pinned_mut().set_shared(channel, true);
    } else if !state.listens_on(channel) {
        // Without a listening connection, the session listens on its own connection, which it must then keep.
        state.pinned_mut().set_shared(channel, false);
        ctx.shared.listeners.unsubscribe(ctx.client.key(), channel, ctx.client.slot());
    }
    subscription != Subscription::Waiting
}

/// True if a NotificationResponse from the session's own connection must be dropped, because the listening connection delivers
/// the same notification.
pub(crate) fn is_on_shared_channel(state: &ServerState, body: &[u8]) -> bool {
    let encoding = state.gucs().encoding();
    let is_channel =
        |channel: &[u8]| state.shared_channels().iter().any(|shared| *encoding.name(shared) == *channel);
    state.has_shared_channels()
        && backend::notification(body).is_ok_and(|(_, channel, _)| is_channel(channel))
}

/// True if the listening connection may listen on the channel for this session. That is useless for a session that keeps its
/// connection anyway, and it requires that we know the name exactly as the server will report it.
fn may_share_channel(ctx: &Ctx<'_>, state: &ServerState, channel: &str) -> bool {
    let shared = state.shared_channels();
    ctx.config.shares_connections()
        && (shared.len() < MAX_SHARED_CHANNELS || shared.contains(channel))
        && ctx.client.key().is_poolable(true)
        && !ctx.client.has_own_config()
        && (channel.is_ascii() || (state.gucs().encoding().is_utf8() && channel.len() < MAX_NAME))
}

/// Opens the listening connection with the login of this session, if it is closed and the last try was long enough ago.
fn open_listener(ctx: &mut Ctx<'_>, state: &ServerState) {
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
    ctx.shared.listeners.on_checkout(ctx.pool, id, checkout);
}

/// After a transaction, unsubscribes from the channels that it has left with UNLISTEN, or whose LISTEN it has rolled back.
fn update_subscriptions(ctx: &mut Ctx<'_>, state: &mut ServerState) {
    for channel in state.take_unused_shared_channels().iter() {
        ctx.shared.listeners.unsubscribe(ctx.client.key(), channel, ctx.client.slot());
    }
    ctx.shared.listeners.send(ctx.pool, ctx.wire);
}

/// Stops listening on the session's own connections, so that other sessions can use them. The client's LISTEN has run there, too,
/// so that its errors and its rollback behave as on a direct connection.
fn unlisten_on_servers(ctx: &mut Ctx<'_>, core: &mut Core) {
    for link in core.servers.links_mut().iter_mut().filter(|link| link.listens()) {
        link.note_unlisten();
        let text = if link.is_pinned(&core.state) {
            // A function or a DO block may listen on other channels there, which must stay.
            let names = core.state.shared_channels().iter().map(|name| quote_ident(name));
            names.map(|name| format!("UNLISTEN {name}")).collect::<Vec<_>>().join("; ")
        } else {
            "UNLISTEN *".to_owned()
        };
        ctx.run_internal_query(link.pool_slot(), &text, InternalQuery::Settings);
    }
}

/// True if the statement calls `pg_listening_channels()`, whose result depends on the server connection.
pub(crate) fn calls_listening_channels(statement: &Statement) -> bool {
    statement.run_statement().functions.iter().any(|function| *function.name == *"pg_listening_channels")
}

/// Writes a NotificationResponse in the encoding of the client. The listening connection has received it in UTF-8.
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

/// Writes the warning that notifications may have been lost. With the policy `Notify`, each channel also gets a notification
/// without payload, so that an application that ignores warnings still wakes up and looks for new work.
fn put_loss(state: &ServerState, reason: &str, policy: NotificationLossPolicy, out: &mut Vec<u8>) {
    let notice = Notice {
        severity: "WARNING",
        code: sqlstate::WARNING,
        message: LOSS,
        detail: Some(reason),
        hint: None,
    };
    backend::put_notice(out, &notice);
    if policy != NotificationLossPolicy::Notify {
        return;
    }
    for channel in state.shared_channels().iter().filter(|channel| state.listens_on(channel)) {
        backend::put_notification(out, 0, &state.gucs().encoding().name(channel), b"");
    }
}
