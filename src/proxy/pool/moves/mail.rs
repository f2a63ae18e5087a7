//! The messages between worker processes, and the sending side of a *move*, in which an idle server connection passes to another
//! worker (`mod.rs`).
//!
//! Workers name the connections that they need by their *class*, a hash of the user, the database and the login settings. A *place*
//! is room for one connection under a limit, and a *row* is the entry in shared memory by which a connection counts towards the
//! limits. A TLS connection cannot leave its process, so after a move the worker that has opened it *relays* its bytes.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Record;
use crate::pool::class::Class;
use crate::pool::connections::{Connections, SharedMemory};
use crate::pool::limits::{is_spared, is_unused, may_evict};
use crate::pool::passwords::Proof;
use crate::pool::{LoginNeed, ServerConn};
use admin::ipc::idle_filter::IdleFilter;
use auth::pgclient::kept_lookups::LookupMail;
use base::net::{MAX_MAIL, Transport};
use base::types::{NodeId, PoolSlot};

/// What a worker asks another one for.
#[derive(Serialize, Deserialize)]
pub(in crate::pool) enum Wish {
    /// An idle connection that a session of the class can use.
    Connection,
    /// An idle connection with the same user, database and startup options. A new client can start its session with the parameters
    /// that the server has reported at the login of that connection.
    Login,
    /// The place of a matching connection that is unused; for [`LoginNeed::Only`], of any that is idle. The flag is true if
    /// the queue that asks is at a standstill.
    Place(IdleFilter, LoginNeed, bool),
}

impl Wish {
    /// True if a worker that asks with `class` is content with a connection of the class `idle`.
    pub(super) fn is_met_by(&self, class: Class, idle: Class) -> bool {
        match self {
            // A wish for a place accepts a usable connection, too. The asking worker has missed that connection because a third
            // worker had marked it as asked for.
            Wish::Connection | Wish::Place(_, LoginNeed::None, _) => class.may_use(idle),
            Wish::Login => class.has_login_of(idle),
            Wish::Place(..) => false,
        }
    }
}

/// A message between two workers. Each answer names the node and the class of the `Ask`, or of the waiting sessions in shared
/// memory, that it responds to.
#[derive(Serialize, Deserialize)]
pub(in crate::pool) enum Message {
    Ask(NodeId, Class, Wish),
    /// A connection, whose socket comes with the mail. The numbers are the index of the sender's row, and the shared clock at the
    /// time of sending.
    Offer(Class, usize, u64, Box<Record>),
    /// A connection was closed, so that the receiver can open one.
    Place(NodeId, Class),
    Refusal(NodeId, Class),
    /// An offered connection has arrived, so the worker that has offered it can clear its row with this index.
    Receipt(NodeId, usize),
    /// The sender is about to end, so the connections that it relays must be closed.
    Recall,
    /// The newest password of a role.
    Password(Proof),
    /// A message about an `auth_query` lookup, which only shares the mailbox with the moves.
    Lookup(LookupMail),
}

impl Message {
    /// Returns the message with the number of this worker as its sender, or `None` if it is too long for the mailbox.
    fn encode(&self, shm: &SharedMemory) -> Option<Vec<u8>> {
        let (_, sender) = shm.get()?;
        postcard::to_vec(&(sender, self)).ok().filter(|bytes| bytes.len() <= MAX_MAIL)
    }

    /// Returns the sender and the message, or `None` if the bytes are invalid.
    pub(in crate::pool) fn decode(bytes: &[u8]) -> Option<(usize, Message)> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Sends a message to another worker. It may get lost, so no sender may depend on its arrival.
pub(in crate::pool) fn post(shm: &SharedMemory, wire: &mut dyn Transport, worker: usize, message: &Message) {
    if let Some(bytes) = message.encode(shm) {
        wire.send_mail(worker, bytes, None);
    }
}

/// Sends a message to all other workers.
pub(in crate::pool) fn post_to_all(shm: &SharedMemory, wire: &mut dyn Transport, message: &Message) {
    if let Some((segment, own)) = shm.for_moves() {
        (0..segment.sizes().workers).filter(|it| *it != own).for_each(|it| post(shm, wire, it, message));
    }
}

/// Sends an idle connection, which `record` describes, to a worker that waits with this class. Returns false, and keeps the
/// connection, if the record is too long for a message.
pub(in crate::pool) fn send_connection(
    table: &mut Connections,
    wire: &mut dyn Transport,
    slot: PoolSlot,
    worker: usize,
    class: Class,
    record: Record,
    now: Instant,
) -> bool {
    let row_index = table.held(slot).row.index;
    let offer = Message::Offer(class, row_index, table.shm.micros(now), Box::new(record));
    let Some(offer) = offer.encode(&table.shm) else { return false };
    let Some(connection) = table.depart(slot, worker, now) else { return false };
    wire.send_mail(worker, offer, Some(connection.conn));
    true
}

/// Chooses the idle connection with which this worker answers an ask of the worker `from`. The second result is true if the
/// connection itself can go there, and false if it must be closed to free its place.
pub(in crate::pool) fn find_for_ask(
    table: &Connections,
    from: usize,
    node: NodeId,
    class: Class,
    wish: &Wish,
    now: Instant,
) -> Option<(PoolSlot, bool)> {
    let is_reused =
        |it: &ServerConn| it.pending_cancels == 0 && wish.is_met_by(class, it.offered_class(&table.settings));
    let is_fit = |connection: &ServerConn| match wish {
        Wish::Place(filter, need, is_at_standstill) => {
            (*need == LoginNeed::Only || is_unused(connection, now))
                && connection.key.is_selected_by(filter, node, Duration::MAX)
                && (*is_at_standstill || !is_spared(table, connection, class, now))
                && (is_reused(connection) || may_evict(table, connection, now))
        }
        _ => is_reused(connection),
    };
    // A TLS connection that the asking worker relays is preferred: back in that worker, it needs no relay. Otherwise the connection
    // that has been idle longest goes, and the one that this worker keeps for itself goes last.
    let rank = |it: &ServerConn| {
        (it.arrival.as_ref().and_then(|it| it.relay) != Some(from), it.usage.is_kept, it.usage.idle_since)
    };
    let fitting = table.slots().filter(|(_, it)| it.node == node && it.is_idle() && is_fit(it));
    fitting.min_by_key(|(_, it)| rank(it)).map(|(slot, it)| (slot, is_reused(it)))
}
