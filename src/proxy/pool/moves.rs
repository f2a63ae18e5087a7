//! Moves idle server connections between the workers, so that all of them use one pool.
//!
//! # Problem
//!
//! A connection belongs to one worker process. Without moves, a session would wait at a limit while another worker
//! has an idle connection. Or that connection would be closed and opened again, with a login and the loss of its
//! plans.
//!
//! # How a connection moves
//!
//! Each worker shows its idle connections and its waiting sessions in shared memory (`state/shm/pool_board.rs`). A move begins in one of
//! two ways:
//!
//! * **The receiver asks.** A session finds no idle connection in its worker, but sees one elsewhere. It waits for the answer
//!   instead of a login, also below the limits. A worker that asks often opens its own (`own_connections.rs`).
//! * **The sender offers.** It releases a connection, and sees a want that has its turn (`claims.rs`).
//!
//! | Step | Worker 1 | Worker 2 |
//! |---|---|---|
//! | 1 | shows an idle connection | marks it as asked for, and sends `Ask` |
//! | 2 | sends `Offer` with the socket and a `Record`; keeps its row in shared memory | |
//! | 3 | | writes a row, sends `Receipt`, and wakes its first session |
//! | 4 | clears its row | |
//!
//! So the connection counts towards the limits at all times. `base/net/mail.rs` explains how a TLS connection is relayed. A relay costs
//! CPU time for each statement, so a worker replaces a relayed connection that it uses often and for long.
//!
//! # Busy workers
//!
//! If all workers are short of CPU time, each has sessions that wait, and moves would only pass connections back and forth. Such
//! workers read their mail late. So each worker measures how long an offer takes to arrive. If that is a millisecond or more, a
//! session first waits for a usable connection of its own worker, for `PATIENCE_IN_MOVES` times that time (`Moves::patience`).
//!
//! # Why it is safe
//!
//! * Only an idle connection moves, and not while a cancel request for it is on its way.
//! * The receiver adds it to its pool as one of its own. A checkout then compares the whole key and the proof of the password.
//! * The receiver closes a connection if it knows of a change that the sender may have missed: other attributes of the role
//!   (`known_logins.rs`), or a crash, a new address or a command to reconnect (`distrust_older`).
//! * Kept statements come with their catalog epoch, and are dropped unless it is the receiver's.
//! * A lost message costs time, not a connection: an ask ends after `ASK_TIMEOUT`, and the session logs in or waits on.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::claims::{Claim, is_unused};
use super::class::Class;
use super::client_passwords::Proof;
use super::record::Record;
use super::server_limits::{BUDGET_INTERVAL, Limit};
use super::worker_shares::{Contest, are_even};
use super::{CheckoutRequest, Holder, Key, LoginNeed, Phase, Pool, ServerConn, SharedPoolKey};
use admin::ipc::idle_filter::IdleFilter;
use auth::pgclient::kept_lookups::LookupMail;
use base::net::{ConnId, MAX_MAIL, Mail, Owner, Transport};
use base::sys::clock;
use base::types::{NodeId, PoolSlot, SessionSlot};
use state::shm::Segment;

/// Time after which a worker no longer waits for the answer to an ask. The other worker may hang.
const ASK_TIMEOUT: Duration = Duration::from_millis(100);

/// Below the limits, a worker asks once in this time on average, and up to `ASK_BURST` times at once. A worker that
/// lacks connections more often opens further connections instead.
const ASK_INTERVAL: Duration = Duration::from_millis(5);
const ASK_BURST: u32 = 16;

/// A session of a busy worker waits for an own connection as long as this many moves take.
const PATIENCE_IN_MOVES: u32 = 32;

/// Range of the estimated time of a move, and the time from which the workers count as busy.
const MOVE_TIMES: (Duration, Duration) = (Duration::from_micros(400), Duration::from_millis(12));
const SLOW_MOVE: Duration = Duration::from_millis(1);

/// Refusals after which claims ask no more until the next call of `serve_queue`.
const MAX_REFUSALS: u32 = 8;

/// Time after which the row of a sent connection is cleared without a receipt, although its receiver runs.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A relayed connection is replaced after this time and this many checkouts in one worker. By then the relay has
/// cost as much as a login.
const RELAY_TIME: Duration = Duration::from_secs(1);
const RELAY_CHECKOUTS: u64 = 500;

/// Replaces `RELAY_CHECKOUTS` if the successor is likely to stay, and between busy workers, where each round trip also
/// waits for the relaying worker.
const FEW_RELAY_CHECKOUTS: u64 = 16;

/// Relayed connections that a worker replaces in one second.
const MAX_REPLACED: usize = 4;

/// What a worker asks another one for.
#[derive(Serialize, Deserialize)]
enum Wish {
    /// An idle connection that a session of the class can use.
    Connection,
    /// An idle connection with the same login. A new client can start with what the server has reported then.
    Login,
    /// The place of a matching connection that is unused; for [`LoginNeed::Only`], of any that is idle.
    Place(IdleFilter, LoginNeed),
}

/// A message between two workers. Each answer names the node and the class of its ask or want.
#[derive(Serialize, Deserialize)]
enum Message {
    Ask(NodeId, Class, Wish),
    /// With the index of the sender's row, and the shared clock at the time of sending.
    Offer(Class, usize, u64, Box<Record>),
    /// A connection was closed, so that the receiver can open one.
    Place(NodeId, Class),
    Refusal(NodeId, Class),
    /// The row with this index can be cleared.
    Receipt(NodeId, usize),
    /// The sender is about to end, so the connections that it relays must be closed.
    Recall,
    /// The newest password of a role.
    Password(Proof),
    Lookup(LookupMail),
}

/// An ask without an answer.
struct Ask {
    node: NodeId,
    class: Class,
    /// The session that waits instead of logging in; `None` for a claim.
    holder: Option<Holder>,
    until: Instant,
}

/// A connection that was sent, and still has its row here.
pub(super) struct Departure {
    pub(super) node: NodeId,
    pub(super) row_index: usize,
    /// The receiver, and its process ID.
    to: (usize, i32),
    until: Instant,
}

/// The moves of one worker.
#[derive(Default)]
pub(super) struct Moves {
    /// One moment as an `Instant`, and in the microseconds that all workers share.
    origin: Option<(Instant, u64)>,
    /// The same for the last turn of the event loop that has needed it.
    last_turn: Option<(Instant, u64)>,
    asks: Vec<Ask>,
    /// State of the rate limit for asks: each ask moves this time ahead, and asks stop while it is too far in the
    /// future.
    asks_paid_at: Option<Instant>,
    pub(super) refusals: u32,
    pub(super) contests: Vec<Contest>,
    /// Recent cost of the arrived connections (`own_connections.rs`).
    pub(super) costs: BTreeMap<(NodeId, Rc<Key>), u32>,
    /// Estimate of the time from the sending of an offer to its arrival here. About three of ten offers take longer.
    move_time: Duration,
    /// A session has waited at a limit since the last tick.
    pub(super) had_claims: bool,
    /// The worker that is searched first. It changes, so that no worker loses all its connections.
    next_searched: usize,
    pub(super) departures: Vec<Departure>,
    /// Connections to a node that are older than this are not accepted. One entry for each node.
    distrusted: Vec<(NodeId, Instant)>,
    /// The nodes that `date_distrust` has yet to enter in `distrusted`.
    newly_distrusted: Vec<NodeId>,
    /// Arrived messages about lookups, with their senders.
    lookup_mail: Vec<(usize, LookupMail)>,
}

impl Moves {
    /// Converts a time to the microseconds that all workers share.
    pub(super) fn micros(&self, time: Instant) -> u64 {
        let Some((origin, micros)) = self.origin else { return 0 };
        micros.saturating_add(clock::micros(time.saturating_duration_since(origin)))
    }

    /// As `micros`, for the time of the current turn.
    #[inline]
    pub(super) fn turn_micros(&mut self, now: Instant) -> u64 {
        match self.last_turn {
            Some((turn, micros)) if turn == now => micros,
            _ => self.last_turn.insert((now, self.micros(now))).1,
        }
    }

    /// Returns the last result of `turn_micros`. It is at most a second old while the worker has sessions.
    pub(super) fn last_micros(&self) -> u64 {
        self.last_turn.map_or(0, |(_, micros)| micros)
    }

    /// Takes a step towards a measured time. Single slow moves thus have little effect.
    fn add_move_time(&mut self, time: Duration) {
        let step = if time > self.move_time { self.move_time * 2 } else { self.move_time * 3 / 4 };
        self.move_time = step.clamp(MOVE_TIMES.0, MOVE_TIMES.1);
    }

    /// Returns how long a session waits for a connection of this worker before it turns to other workers.
    pub(super) fn patience(&self) -> Duration {
        if self.move_time < SLOW_MOVE { Duration::ZERO } else { self.move_time * PATIENCE_IN_MOVES }
    }

    /// True if an answer is awaited.
    pub(super) fn is_asking(&self) -> bool {
        !self.asks.is_empty()
    }
}

impl Pool {
    /// Relates the times of this worker to those of the others: `micros` is the shared clock at `now`.
    pub(crate) fn set_clock(&mut self, now: Instant, micros: u64) {
        self.moves.origin = Some((now, micros));
    }

    /// Returns the shared memory and the number of this worker, if connections can move.
    #[inline]
    pub(super) fn rows_for_moves(&self) -> Option<(Segment, usize)> {
        if self.has_mailbox { self.shared_rows } else { None }
    }

    /// True if a sent connection has no receipt yet.
    pub fn has_departures(&self) -> bool {
        !self.moves.departures.is_empty()
    }

    /// Returns the class with which other workers may get a connection.
    pub(super) fn offered_class(&self, connection: &ServerConn) -> Class {
        let ServerConn { login, attempt, .. } = connection;
        // A connection with corrected role defaults (`defaults.rs`) must not reach a new client. Only the worker
        // that has opened it checks that.
        let is_bound = login.fit.corrections.is_some()
            || login.stays_unused
            || attempt.is_outdated
            || attempt.is_retired;
        if is_bound || !self.may_change_pool(connection) { Class::BOUND } else { connection.class }
    }

    /// Returns the class that the other workers see while a new connection is idle.
    pub(super) fn shown_class(connection: &ServerConn) -> Class {
        let is_bound = connection.login.fit.corrections.is_some() || connection.login.stays_unused;
        if is_bound { Class::BOUND } else { Class::new(&connection.key, connection.login.requires_proof) }
    }

    /// Returns another worker with an idle connection to the node that `is_fit` accepts, by its class, worker and row.
    /// `takes`: marks the connection as asked for, so that no third worker asks for it, too.
    fn find_idle_elsewhere(
        &mut self,
        node: NodeId,
        takes: bool,
        is_fit: impl Fn(Class, usize, usize) -> bool,
    ) -> Option<usize> {
        let (segment, own) = self.rows_for_moves()?;
        let workers = segment.sizes().workers;
        self.moves.next_searched = (self.moves.next_searched + 1) % workers.max(1);
        let mut others =
            (0..workers).map(|step| (self.moves.next_searched + step) % workers).filter(|it| *it != own);
        others.find(|worker| {
            let words = segment
                .pool_board
                .idle_words(*worker, node)
                .iter()
                .take(segment.connections.used(*worker, node));
            words.enumerate().any(|(row, word)| {
                let class = word.load(Relaxed);
                class != 0
                    && is_fit(Class(class), *worker, row)
                    && (!takes || word.compare_exchange(class, Class::BOUND.0, Relaxed, Relaxed).is_ok())
            })
        })
    }

    /// True if another worker has an idle connection that a session of this class can use.
    pub(super) fn has_usable_elsewhere(&mut self, node: NodeId, class: Class) -> bool {
        self.find_idle_elsewhere(node, false, |idle, _, _| class.may_use(idle)).is_some()
    }

    fn post(&self, wire: &mut dyn Transport, worker: usize, message: &Message) {
        if let Some(bytes) = self.encode(message) {
            wire.send_mail(worker, bytes, None);
        }
    }

    /// Sends a message about a lookup to another worker.
    pub(crate) fn post_lookup_mail(&self, wire: &mut dyn Transport, worker: usize, mail: LookupMail) {
        self.post(wire, worker, &Message::Lookup(mail));
    }

    /// Returns the messages about lookups since the last call, with their senders.
    pub(crate) fn take_lookup_mail(&mut self) -> Vec<(usize, LookupMail)> {
        std::mem::take(&mut self.moves.lookup_mail)
    }

    /// Returns `None` if the message is too long.
    fn encode(&self, message: &Message) -> Option<Vec<u8>> {
        postcard::to_allocvec(&(self.shared_rows?.1, message)).ok().filter(|bytes| bytes.len() <= MAX_MAIL)
    }

    /// Asks for an idle connection of another worker, if there is one; returns whether the session should wait for it.
    pub(super) fn ask_before_login(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let may_reuse = request.login_need == LoginNeed::None && !request.is_unverified && !request.is_exempt;
        let class = || Class::new(key, request.client_secret.is_some());
        self.has_mailbox
            && may_reuse
            && request.may_wait_for_move
            && self.settings.has_queue(key)
            && !self.needs_own_connection(node, key)
            && self.ask_optionally(wire, (node, class(), Wish::Connection), request.holder, now)
    }

    /// Lets a new client wait for a connection of another worker, if this worker knows no login with its key yet. Otherwise each
    /// worker would log in once, and keep that connection. [`Outcome::MayRetry`](super::Outcome::MayRetry) follows.
    pub(crate) fn ask_for_known_login(
        &mut self,
        wire: &mut dyn Transport,
        key: &Key,
        node: NodeId,
        session: SessionSlot,
        now: Instant,
    ) -> bool {
        let ask = (node, Class::new(key, true), Wish::Login);
        let must_wait = self.settings.has_queue(key)
            && !self.roles.are_needed
            && self.ask_optionally(wire, ask, Holder::Session(session), now);
        if must_wait {
            self.logins.add_waiter(session);
        }
        must_wait
    }

    /// Asks another worker for an idle connection to save a login. Returns true if the holder should wait for the
    /// answer.
    fn ask_optionally(
        &mut self,
        wire: &mut dyn Transport,
        (node, class, wish): (NodeId, Class, Wish),
        holder: Holder,
        now: Instant,
    ) -> bool {
        // A session that repeats its checkout keeps waiting for the answer to its first ask.
        if self.moves.asks.iter().any(|ask| (ask.node, ask.class, ask.holder) == (node, class, Some(holder)))
        {
            return true;
        }
        // The rate of asks is limited (`ASK_INTERVAL`), and is lower while moves are slow.
        let price = ASK_INTERVAL.max(self.moves.patience() / 2);
        let paid_at = self.moves.asks_paid_at.map_or(now, |at| at.max(now)) + price;
        if paid_at > now + ASK_INTERVAL * ASK_BURST {
            return false;
        }
        let takes_kept = matches!(wish, Wish::Login);
        let Some((segment, own)) = self.shared_rows else { return false };
        let is_fit = |idle: Class, worker: usize, _| {
            wish.is_met_by(class, idle)
                && (takes_kept || !(idle.is_kept() || are_even(&segment, worker, own, node, class)))
        };
        let Some(worker) = self.find_idle_elsewhere(node, true, is_fit) else {
            return false;
        };
        self.moves.asks_paid_at = Some(paid_at);
        self.moves.asks.push(Ask { node, class, holder: Some(holder), until: now + ASK_TIMEOUT });
        self.post(wire, worker, &Message::Ask(node, class, wish));
        true
    }

    /// Asks another worker for an idle connection, or for its place. `is_late`: the claim has waited long enough to close one.
    pub(super) fn ask_for_claim(
        &mut self,
        wire: &mut dyn Transport,
        claim: &Claim,
        is_late: bool,
        now: Instant,
    ) {
        let node = claim.head.node;
        let class = claim.head.class;
        let need = claim.head.need;
        let is_asked =
            self.moves.asks.iter().any(|ask| (ask.node, ask.class, ask.holder) == (node, class, None));
        let Some((segment, own)) = self.shared_rows else { return };
        if is_asked || self.moves.refusals >= MAX_REFUSALS {
            return;
        }
        // A move is preferred, because a freed place still costs a login.
        let has_no_other_way = is_late && !claim.may_close;
        let is_movable = |idle: Class, worker: usize, _| {
            class.may_use(idle) && (has_no_other_way || !are_even(&segment, worker, own, node, class))
        };
        let usable = (need == LoginNeed::None).then(|| self.find_idle_elsewhere(node, true, is_movable));
        let found = usable.flatten().map(|worker| (worker, Wish::Connection)).or_else(|| {
            let filter = (claim.may_close && (is_late || need == LoginNeed::Only))
                .then(|| claim.limit.idle_filter(node, &claim.head.key))?;
            let is_fit = |_, worker, row| filter.matches_row(&segment.connections.get(worker, row, node));
            Some((self.find_idle_elsewhere(node, false, is_fit)?, Wish::Place(filter, need)))
        });
        if let Some((worker, wish)) = found {
            self.moves.asks.push(Ask { node, class, holder: None, until: now + ASK_TIMEOUT });
            self.post(wire, worker, &Message::Ask(node, class, wish));
        }
    }

    /// Sends a released connection to a worker that waits with this class.
    ///
    /// If `is_reused` is false, or the offer is too long for a message, the connection is closed and the worker
    /// gets its place.
    pub(super) fn give(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        (worker, class): (usize, Class),
        is_reused: bool,
        now: Instant,
    ) {
        let Some(connection) = self.peek(slot) else { return };
        let Some((segment, own)) = self.shared_rows else { return };
        let node = connection.node;
        let row_index = connection.row.index;
        let key = Rc::clone(&connection.key);
        let record = || Box::new(Record::of(connection, self.epoch_of_statements(connection), now));
        let offer = || Message::Offer(class, row_index, self.moves.micros(now), record());
        let encoded = if is_reused { self.encode(&offer()) } else { None };
        let Some(offer) = encoded else {
            self.note_giving_way(slot);
            self.close_connection(wire, slot);
            // The row must be cleared before the other worker gets the message and counts the connections.
            self.publish_rows(&segment, own);
            // The sessions of this worker are held back, so that they do not take the place before the other
            // worker.
            let limit = self.full_servers.limit(node, &key).unwrap_or(Limit::Pool);
            self.full_servers.record_budget(node, &key, limit, now + BUDGET_INTERVAL);
            return self.post(wire, worker, &Message::Place(node, class));
        };
        let Some(connection) = self.take(slot) else { return };
        // The row stays until the receipt, so that the connection counts towards the limits on its way.
        segment.connections.set(own, row_index, node, &connection.pool_row());
        let to = (worker, segment.workers.get(worker).pid);
        self.moves.departures.push(Departure { node, row_index, to, until: now + RECEIPT_TIMEOUT });
        wire.send_mail(worker, offer, Some(connection.conn));
    }

    /// Handles a message of another worker. `is_usable`: tells whether sessions may use a node.
    pub fn on_mail(
        &mut self,
        wire: &mut dyn Transport,
        mail: Mail,
        is_usable: impl Fn(NodeId) -> bool,
        now: Instant,
    ) {
        let Ok((from, message)) = postcard::from_bytes::<(usize, Message)>(&mail.message) else {
            base::log!(Warning, "could not read a message of another worker");
            if let Some(id) = mail.connection {
                wire.close(id);
            }
            return;
        };
        match message {
            Message::Ask(node, class, wish) => self.on_ask(wire, from, node, class, &wish, now),
            Message::Offer(class, row_index, sent_at, record) => {
                self.moves
                    .add_move_time(Duration::from_micros(self.moves.micros(now).saturating_sub(sent_at)));
                let node = record.node;
                let slot = mail.connection.and_then(|id| self.adopt(wire, *record, id, mail.relay, now));
                // The new row must exist before the receipt lets the sender clear the old row.
                if let Some((segment, own)) = self.shared_rows {
                    self.publish_rows(&segment, own);
                    // If the sender was killed, its row is gone, and a new connection may have taken the place.
                    let counted_pid = segment.connections.get(from, row_index, node).backend_pid;
                    if let Some(slot) = slot
                        && self.peek(slot).is_some_and(|it| it.pid != counted_pid)
                    {
                        self.close_connection(wire, slot);
                    }
                }
                self.post(wire, from, &Message::Receipt(node, row_index));
                // The node may have been detached while the connection was on its way.
                self.drop_idle(wire, |connection| !is_usable(connection.node));
                self.on_answer(node, class);
                match slot.and_then(|slot| Some((slot, self.peek(slot)?.class))) {
                    Some((slot, class)) => self.use_arrived(wire, slot, node, class, now),
                    // The connection was lost or closed on arrival, which has freed its place.
                    None => self.use_place(node, class, now),
                }
            }
            Message::Place(node, class) => {
                self.on_answer(node, class);
                self.use_place(node, class, now);
            }
            Message::Refusal(node, class) => {
                self.moves.refusals += 1;
                // A session has put off its login for this answer, and can log in now.
                if let Some(Holder::Session(_)) = self.on_answer(node, class) {
                    self.wake_first(now, |head| (head.node, head.class) == (node, class));
                }
            }
            Message::Receipt(node, row) => {
                self.end_departures(|it| (it.node, it.row_index, it.to.0) == (node, row, from))
            }
            Message::Password(proof) => self.proven.add(proof, now),
            Message::Lookup(mail) => self.moves.lookup_mail.push((from, mail)),
            Message::Recall => {
                self.retire_matching(wire, |_, it| {
                    it.arrival.as_ref().is_some_and(|it| it.relay == Some(from))
                });
            }
        }
    }

    /// Answers an ask of the worker `from` with a connection, a place or a refusal.
    fn on_ask(
        &mut self,
        wire: &mut dyn Transport,
        from: usize,
        node: NodeId,
        class: Class,
        wish: &Wish,
        now: Instant,
    ) {
        let idle = || self.slots().filter(|(_, it)| it.node == node && matches!(it.phase, Phase::Idle));
        let is_reused =
            |it: &ServerConn| it.pending_cancels == 0 && wish.is_met_by(class, self.offered_class(it));
        let is_fit = |connection: &ServerConn| match wish {
            Wish::Place(filter, need) => {
                (*need == LoginNeed::Only || is_unused(connection, now))
                    && connection.key.is_selected_by(filter, node, Duration::MAX)
                    && (is_reused(connection) || self.may_give_way(connection, now))
            }
            _ => is_reused(connection),
        };
        // A TLS connection that the asking worker relays is preferred: back in that worker, it needs no relay.
        let rank = |it: &ServerConn| {
            (it.arrival.as_ref().and_then(|it| it.relay) != Some(from), it.usage.is_kept, it.usage.idle_since)
        };
        match idle().filter(|(_, it)| is_fit(it)).min_by_key(|(_, it)| rank(it)) {
            Some((slot, it)) => self.give(wire, slot, (from, class), is_reused(it), now),
            None => self.post(wire, from, &Message::Refusal(node, class)),
        }
        // The asking worker has marked a connection as asked for. If that connection is still here, it must show as
        // idle again.
        self.slots().filter(|(_, it)| it.node == node).for_each(|(_, it)| it.show_phase());
    }

    /// Ends the oldest ask that an answer fits, and returns its session.
    fn on_answer(&mut self, node: NodeId, class: Class) -> Option<Holder> {
        self.claims.show_again();
        self.wake_login_waiters();
        self.moves.asks.extract_if(.., |ask| (ask.node, ask.class) == (node, class)).next()?.holder
    }

    /// Adds an arrived connection to the idle ones. Closes it if it may be outdated.
    fn adopt(
        &mut self,
        wire: &mut dyn Transport,
        mut record: Record,
        id: ConnId,
        relay: Option<usize>,
        now: Instant,
    ) -> Option<PoolSlot> {
        record.key = self.known.keys.share(record.key);
        let node = record.node;
        let shared_pool = record.shared_pool.take();
        let catalog_epoch = record.catalog_epoch;
        if self.count_to(node) >= self.max_per_node() {
            self.close_oldest(wire, |it| it.node == node && it.holder.is_none());
        }
        let mut connection = record.into_connection(self.free_row_index(node), relay, now);
        connection.conn = id;
        self.count_arrival(&connection);
        connection.login.parameters = self.known.parameters.share(connection.login.parameters);
        // The prepared statements may be older than DDL that this worker knows of.
        if catalog_epoch.is_none() || catalog_epoch != self.epoch_of_statements(&connection) {
            connection.drop_kept_statements();
        }
        self.date_distrust(now);
        let is_trusted =
            !self.moves.distrusted.iter().any(|(of, at)| *of == node && connection.usage.created_at <= *at)
                && self.agrees_with_known_logins(&connection);
        // Even an untrusted connection is inserted first, so that `close_connection` can end it with Terminate.
        self.add_connected(node, connection.login.server_start);
        let key = Rc::clone(&connection.key);
        let slot = self.insert(connection);
        wire.set_owner(id, Owner::Backend(slot));
        if !is_trusted {
            self.close_connection(wire, slot);
            return None;
        }
        if let Some((has_proved, settings)) = shared_pool {
            self.add_to_shared_pool(slot, SharedPoolKey { key, has_proved, settings });
        }
        self.check_arrived_addresses(wire, node, now);
        self.peek(slot)?.show_phase();
        Some(slot)
    }

    /// Gives an arrived connection to the first session that can use it, or else to the next worker.
    fn use_arrived(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        node: NodeId,
        class: Class,
        now: Instant,
    ) {
        let is_awaited = !self.outcomes.is_empty();
        let woken = self.wake_first(now, |head| {
            head.node == node && head.need == LoginNeed::None && head.class.may_use(class)
        });
        // A new client that has just been woken needs only the report of its login.
        if woken.is_none() && !is_awaited {
            self.hand_over(wire, slot, now);
        }
    }

    /// Lets the first session of this class try to open a connection.
    pub(super) fn use_place(&mut self, node: NodeId, class: Class, now: Instant) {
        if let Some(head) = self.wake_first(now, |head| (head.node, head.class) == (node, class)) {
            self.full_servers.remove_limit(node, &head.key);
        }
    }

    fn end_departures(&mut self, has_ended: impl Fn(&Departure) -> bool) {
        let Some((segment, own)) = self.shared_rows else { return };
        for departure in self.moves.departures.extract_if(.., |it| has_ended(it)) {
            segment.connections.clear_moved(own, departure.row_index, departure.node);
        }
    }

    /// Ends the asks that have received no answer in time. Their sessions log in, or wait on.
    pub(super) fn expire_asks(&mut self, now: Instant) {
        if self.moves.asks.extract_if(.., |ask| ask.until <= now).count() > 0 {
            self.wake_login_waiters();
        }
    }

    /// Clears the rows of connections whose receiver has ended or hangs. Called once a second.
    pub(super) fn tick_moves(&mut self, now: Instant) {
        self.moves.turn_micros(now);
        self.tick_own_connections(now);
        self.tick_shares();
        self.date_distrust(now);
        // The time of a busy period must not delay the first sessions after it.
        if !std::mem::take(&mut self.moves.had_claims) {
            self.moves.move_time /= 4;
        }
        if let Some((segment, _)) = self.shared_rows {
            self.end_departures(|it| it.until <= now || segment.workers.get(it.to.0).pid != it.to.1);
        }
    }

    /// Refuses the connections to a node that other workers have opened until now. `None`: to all nodes.
    pub(super) fn distrust_older(&mut self, node: Option<NodeId>) {
        let nodes = self
            .settings
            .node_addresses
            .iter()
            .map(|it| it.node)
            .filter(|it| node.is_none_or(|node| node == *it));
        for node in nodes {
            if !self.moves.newly_distrusted.contains(&node) {
                self.moves.newly_distrusted.push(node);
            }
        }
    }

    /// Records `now` as the time of the pending calls of `distrust_older`. A late time is safe: it only refuses
    /// more connections.
    pub(super) fn date_distrust(&mut self, now: Instant) {
        for node in self.moves.newly_distrusted.drain(..) {
            self.moves.distrusted.retain(|(of, _)| *of != node);
            self.moves.distrusted.push((node, now));
        }
    }

    /// Asks the other workers to give up the connections that this one relays. Those in use end at their release.
    pub fn recall_relayed(&self, wire: &mut dyn Transport) {
        self.post_to_all(wire, &Message::Recall);
    }

    /// Gives the other workers the newest password of a role.
    pub(super) fn send_proof(&self, wire: &mut dyn Transport, proof: &Proof) {
        self.post_to_all(wire, &Message::Password(proof.clone()));
    }

    fn post_to_all(&self, wire: &mut dyn Transport, message: &Message) {
        if let Some((segment, own)) = self.rows_for_moves() {
            (0..segment.sizes().workers).filter(|it| *it != own).for_each(|it| self.post(wire, it, message));
        }
    }

    /// Closes relayed connections that have stayed in this worker and are used often. Called once a second.
    ///
    /// Returns node and key of each closed idle connection, for which the caller opens a successor. Connections in
    /// use end at their release.
    pub(crate) fn end_lasting_relays(
        &mut self,
        wire: &mut dyn Transport,
        now: Instant,
    ) -> Vec<(NodeId, Rc<Key>)> {
        let is_urgent = |it: &ServerConn| {
            !self.moves.patience().is_zero()
                || self.has_share(it.node, &it.key)
                || self.may_keep_connection(it.node, &it.key)
        };
        let is_lasting = |connection: &ServerConn| {
            connection.arrival.as_ref().is_some_and(|arrival| {
                let checkouts = connection.usage.checkout_count.saturating_sub(arrival.checkout_count);
                arrival.relay.is_some()
                    && arrival.at + RELAY_TIME <= now
                    && checkouts >= FEW_RELAY_CHECKOUTS
                    && (checkouts >= RELAY_CHECKOUTS || is_urgent(connection))
                    && !connection.attempt.is_retired
                    && !self.needs_successor(connection, now)
            })
        };
        let due: Vec<_> =
            self.slots().filter(|(_, it)| is_lasting(it)).map(|(slot, _)| slot).take(MAX_REPLACED).collect();
        let replace = |slot| {
            // Checked again: after the previous closes, this connection may be the last of its pool.
            let connection = self.peek(slot).filter(|it| !self.needs_successor(it, now))?;
            let is_idle = connection.is_reusable();
            let node = connection.node;
            let key = Rc::clone(&connection.key);
            self.retire(wire, slot);
            self.schedule_own_connection(node, &key);
            is_idle.then_some((node, key))
        };
        due.into_iter().filter_map(replace).collect()
    }
}

impl Wish {
    /// True if a worker that asks with `class` is content with a connection of the class `idle`.
    fn is_met_by(&self, class: Class, idle: Class) -> bool {
        match self {
            // A wish for a place accepts a usable connection, too. The asking worker has missed that connection
            // because a third worker had marked it.
            Wish::Connection | Wish::Place(_, LoginNeed::None) => class.may_use(idle),
            Wish::Login => class.has_login_of(idle),
            Wish::Place(..) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_slow_moves_make_sessions_patient() {
        let mut moves = Moves::default();
        let mut after = |times: &[u64], rounds| {
            (0..rounds).flat_map(|_| times).for_each(|it| moves.add_move_time(Duration::from_micros(*it)));
            moves.patience().as_millis()
        };
        assert_eq!(after(&[100, 100, 100, 50_000], 20), 0);
        assert!((100..400).contains(&after(&[5000], 20)));
        assert_eq!(after(&[100], 10), 0);
    }
}
