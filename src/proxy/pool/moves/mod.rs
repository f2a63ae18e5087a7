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
//! Each worker shows its idle connections and its waiting sessions in shared memory (`state/shm/pool_board.rs`). A move begins on either
//! side:
//!
//! * **The receiver asks.** A session finds no idle connection in its worker, but sees one elsewhere. A move is much cheaper than a
//!   login, so the session waits for the answer even if no limit is reached. A worker that has to ask often opens a connection of its
//!   own instead (`own_connections.rs`).
//! * **The sender offers.** It releases a connection, and sees that a session of another worker is waiting at a limit and has its
//!   turn (`waiting/claims.rs`).
//!
//! | Step | Worker 1 | Worker 2 |
//! |---|---|---|
//! | 1 | shows an idle connection | marks it as asked for, and sends `Ask` |
//! | 2 | sends `Offer` with the socket and a `Record`; keeps its row in shared memory | |
//! | 3 | | writes a row, sends `Receipt`, and wakes its first session |
//! | 4 | clears its row | |
//!
//! So the connection counts towards the limits at all times. The state of a TLS session cannot leave its process, so the worker that
//! has opened a TLS connection keeps the socket and *relays* the bytes (`base/net/mail.rs`). That costs CPU time for each statement, so a
//! worker replaces a relayed connection that it uses often and for long.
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
//! * The receiver adds it to its pool as one of its own. A checkout then compares the whole key and whether the client must have
//!   proved its password.
//! * The receiver closes a connection if it knows of a change that the sender may have missed: other attributes of the role
//!   (`logins/`), or a crash, a new address or a command to reconnect (`distrust_older`).
//! * Prepared statements come with their catalog epoch, a number that DDL raises, and are dropped unless the receiver has the same.
//! * A lost message costs time, not a connection: an ask ends after `ASK_TIMEOUT`, and the session logs in or waits on.
//!
//! Workers name connections by their *class*, a hash of the user, the database and the login settings (the *key*). A *claim* stands
//! for a queue of sessions that waits at a limit, and a *place* is room for one connection under a limit.
//!
//! [`Moves`] has the state of the asking side. `mail.rs` has the messages, and `record.rs` the description of a connection that
//! travels with its socket. The pool reacts to arriving messages in `proxy/pool/on_mail.rs`.

mod mail;
mod own_connections;
mod record;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

pub(super) use mail::{Message, Wish, find_for_ask, post, post_to_all, send_connection};
pub(super) use record::{Arrival, Record};

use super::class::Class;
use super::connections::{Connections, SharedMemory, are_even};
use super::waiting::Claim;
use super::{CheckoutRequest, Holder, Key, LoginNeed, ServerConn, Settings};
use auth::pgclient::kept_lookups::LookupMail;
use base::net::Transport;
use base::types::{NodeId, SessionSlot};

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

/// A request to another worker that has not been answered yet.
struct Ask {
    node: NodeId,
    class: Class,
    /// The session that waits instead of logging in; `None` for a claim.
    holder: Option<Holder>,
    until: Instant,
}

/// What one worker has asked the others for, and what it has learned from the connections that have arrived.
#[derive(Default)]
pub(crate) struct Moves {
    asks: Vec<Ask>,
    /// State of the rate limit for asks: each ask moves this time ahead, and asks stop while it is too far in the
    /// future.
    asks_paid_at: Option<Instant>,
    /// Refusals since the last poll of the queues.
    refusals: u32,
    /// Recent cost of the arrived connections (`own_connections.rs`).
    costs: BTreeMap<(NodeId, Rc<Key>), u32>,
    /// Estimate of the time from the sending of an offer to its arrival here. About three of ten offers take longer.
    move_time: Duration,
    /// A session has waited at a limit since the last tick.
    had_claims: bool,
    /// The worker that is searched first. It changes, so that no worker loses all its connections.
    next_searched: usize,
    /// Connections to a node that are older than this are not accepted. One entry for each node.
    distrusted: Vec<(NodeId, Instant)>,
    /// The nodes that `date_distrust` has yet to enter in `distrusted`.
    newly_distrusted: Vec<NodeId>,
    /// Arrived messages about `auth_query` lookups, with their senders. They only share the mailbox with the moves.
    lookup_mail: Vec<(usize, LookupMail)>,
}

impl Moves {
    /// Adjusts the estimated time of a move by one step towards a measured time. Single slow moves thus have little effect.
    pub(super) fn add_move_time(&mut self, time: Duration) {
        let step = if time > self.move_time { self.move_time * 2 } else { self.move_time * 3 / 4 };
        self.move_time = step.clamp(MOVE_TIMES.0, MOVE_TIMES.1);
    }

    /// Returns how long a session waits for a connection of this worker before it turns to other workers. That is zero unless the
    /// workers are so busy that moves are slow.
    pub(super) fn patience(&self) -> Duration {
        if self.move_time < SLOW_MOVE { Duration::ZERO } else { self.move_time * PATIENCE_IN_MOVES }
    }

    /// True if an answer of another worker is awaited.
    #[inline]
    pub(super) fn is_asking(&self) -> bool {
        !self.asks.is_empty()
    }

    /// Records that a session waits at a limit, so that the next `tick` does not lower the estimated time of a move.
    pub(super) fn note_claims(&mut self) {
        self.had_claims = true;
    }

    /// Returns another worker that shows an idle connection to the node which `is_fit` accepts, given its class, worker and row.
    ///
    /// `takes`: the connection is marked as asked for, so that no third worker asks for it, too.
    fn find_idle_elsewhere(
        &mut self,
        shm: &SharedMemory,
        node: NodeId,
        takes: bool,
        is_fit: impl Fn(Class, usize, usize) -> bool,
    ) -> Option<usize> {
        let (segment, own) = shm.for_moves()?;
        let workers = segment.sizes().workers;
        self.next_searched = (self.next_searched + 1) % workers.max(1);
        let mut others =
            (0..workers).map(|step| (self.next_searched + step) % workers).filter(|it| *it != own);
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
    pub(super) fn has_usable_elsewhere(&mut self, shm: &SharedMemory, node: NodeId, class: Class) -> bool {
        self.find_idle_elsewhere(shm, node, false, |idle, _, _| class.may_use(idle)).is_some()
    }

    /// Called before a session begins a login. If any connection will do for it, and another worker has an idle one, asks for that
    /// connection. Returns true if the session should wait for the answer.
    pub(super) fn ask_before_login(
        &mut self,
        table: &Connections,
        wire: &mut dyn Transport,
        key: &Key,
        node: NodeId,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let may_reuse = request.login_need == LoginNeed::None && !request.is_unverified && !request.is_exempt;
        if !(table.shm.has_mailbox()
            && may_reuse
            && request.may_wait_for_move
            && table.settings.has_queue(key))
        {
            return false;
        }
        let class = request.class(key);
        let ask = Ask { node, class, holder: Some(request.holder), until: now + ASK_TIMEOUT };
        self.ask_optionally(&table.shm, wire, ask, Wish::Connection, now)
    }

    /// Asks another worker for a connection from whose login a new client can start its session. Returns true if the session should
    /// wait for the answer.
    pub(super) fn ask_for_login(
        &mut self,
        shm: &SharedMemory,
        wire: &mut dyn Transport,
        key: &Key,
        node: NodeId,
        session: SessionSlot,
        now: Instant,
    ) -> bool {
        let holder = Some(Holder::Session(session));
        let ask = Ask { node, class: Class::new(key, true), holder, until: now + ASK_TIMEOUT };
        self.ask_optionally(shm, wire, ask, Wish::Login, now)
    }

    /// Asks for an idle connection although the session could also log in. Returns true if an answer will come.
    fn ask_optionally(
        &mut self,
        shm: &SharedMemory,
        wire: &mut dyn Transport,
        ask: Ask,
        wish: Wish,
        now: Instant,
    ) -> bool {
        let Ask { node, class, holder, .. } = ask;
        // A session that repeats its checkout keeps waiting for the answer to its first ask.
        if self.has_asked(node, class, holder) {
            return true;
        }

        // A worker that lacks connections all the time is better off with further logins. So the rate of asks is limited, and is
        // lower still while moves are slow.
        let price = ASK_INTERVAL.max(self.patience() / 2);
        let paid_at = self.asks_paid_at.map_or(now, |at| at.max(now)) + price;
        if paid_at > now + ASK_INTERVAL * ASK_BURST {
            return false;
        }

        // A worker is left the connection that it keeps for itself, and its fair share of the connections while both workers have a
        // lasting queue (`are_even`). A new client is the exception: it needs a connection only once for each worker.
        let takes_kept = matches!(wish, Wish::Login);
        let Some((segment, own)) = shm.get() else { return false };
        let is_fit = |idle: Class, worker: usize, _| {
            wish.is_met_by(class, idle)
                && (takes_kept || !(idle.is_kept() || are_even(&segment, worker, own, node, class)))
        };
        let Some(worker) = self.find_idle_elsewhere(shm, node, true, is_fit) else { return false };
        self.asks_paid_at = Some(paid_at);
        self.asks.push(ask);
        post(shm, wire, worker, &Message::Ask(node, class, wish));
        true
    }

    /// Asks another worker for an idle connection on behalf of a queue that waits at a limit, or else for the place of one.
    ///
    /// `is_late`: the claim has waited long enough to have a connection closed for it.
    pub(super) fn ask_for_claim(
        &mut self,
        shm: &SharedMemory,
        wire: &mut dyn Transport,
        claim: &Claim,
        is_late: bool,
        now: Instant,
    ) {
        let node = claim.head.node;
        let class = claim.head.class;
        let need = claim.head.need;
        let Some((segment, own)) = shm.get() else { return };
        if self.has_asked(node, class, None) || self.refusals >= MAX_REFUSALS {
            return;
        }

        // A move is preferred, because a freed place still costs a login. The share of the other worker is respected, unless the
        // session has waited long and cannot log in for lack of a valid password.
        let depends_on_move = is_late && !claim.may_close;
        let is_movable = |idle: Class, worker: usize, _| {
            class.may_use(idle) && (depends_on_move || !are_even(&segment, worker, own, node, class))
        };
        let usable = (need == LoginNeed::None).then(|| self.find_idle_elsewhere(shm, node, true, is_movable));
        let found = usable.flatten().map(|worker| (worker, Wish::Connection)).or_else(|| {
            let filter = (claim.may_close && (is_late || need == LoginNeed::Only))
                .then(|| claim.limit.idle_filter(node, &claim.head.key))?;
            let is_fit = |_, worker, row| filter.matches_row(&segment.connections.get(worker, row, node));
            Some((
                self.find_idle_elsewhere(shm, node, false, is_fit)?,
                Wish::Place(filter, need, claim.is_at_standstill()),
            ))
        });
        if let Some((worker, wish)) = found {
            self.asks.push(Ask { node, class, holder: None, until: now + ASK_TIMEOUT });
            post(shm, wire, worker, &Message::Ask(node, class, wish));
        }
    }

    fn has_asked(&self, node: NodeId, class: Class, holder: Option<Holder>) -> bool {
        self.asks.iter().any(|ask| (ask.node, ask.class, ask.holder) == (node, class, holder))
    }

    /// Ends the oldest ask that an answer fits. Returns the holder that has put off its login for it, if there is one.
    pub(super) fn end_ask(&mut self, node: NodeId, class: Class) -> Option<Holder> {
        self.asks.extract_if(.., |ask| (ask.node, ask.class) == (node, class)).next()?.holder
    }

    /// Counts an ask that another worker has refused. `MAX_REFUSALS` keeps a claim from asking again and again.
    pub(super) fn count_refusal(&mut self) {
        self.refusals += 1;
    }

    /// Called at each poll of the queues. Ends the asks that have received no answer in time, and lets the claims ask again after
    /// refusals. Returns true if an ask has ended.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        self.refusals = 0;
        self.asks.extract_if(.., |ask| ask.until <= now).count() > 0
    }

    /// Called once a second. Ages the costs in `own_connections.rs` and the estimated time of a move.
    pub(super) fn tick(&mut self, table: &mut Connections, now: Instant) {
        self.tick_own_connections(table, now);
        self.date_distrust(now);
        // The time of a move in a busy period must not delay the first sessions after it.
        if !std::mem::take(&mut self.had_claims) {
            self.move_time /= 4;
        }
    }

    /// From now on, refuses the connections to a node that other workers have opened so far. This worker has learned something that
    /// makes them useless, such as a crash of the server, and the others may not know it yet. `None` stands for all nodes.
    pub(super) fn distrust_older(&mut self, settings: &Settings, node: Option<NodeId>) {
        let nodes =
            settings.node_addresses.iter().map(|it| it.node).filter(|it| node.is_none_or(|node| node == *it));
        for node in nodes {
            if !self.newly_distrusted.contains(&node) {
                self.newly_distrusted.push(node);
            }
        }
    }

    /// Records `now` as the time of the pending calls of `distrust_older`, whose callers have no clock. A late time is safe: it only
    /// refuses more connections.
    fn date_distrust(&mut self, now: Instant) {
        for node in self.newly_distrusted.drain(..) {
            self.distrusted.retain(|(of, _)| *of != node);
            self.distrusted.push((node, now));
        }
    }

    /// True if an arrived connection was opened before a call of `distrust_older` for its node.
    pub(super) fn is_distrusted(&mut self, connection: &ServerConn, now: Instant) -> bool {
        self.date_distrust(now);
        self.distrusted
            .iter()
            .any(|(node, at)| *node == connection.node && connection.usage.created_at <= *at)
    }

    pub(super) fn add_lookup_mail(&mut self, from: usize, mail: LookupMail) {
        self.lookup_mail.push((from, mail));
    }

    /// Returns the messages about lookups that have arrived since the last call, with their senders.
    pub(crate) fn take_lookup_mail(&mut self) -> Vec<(usize, LookupMail)> {
        std::mem::take(&mut self.lookup_mail)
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
