//! Decides whether a further connection may be opened, and which connection is closed to make room for it.
//!
//! There are two kinds of limits. The *budget* is the set of pgbalancer's own limits, such as `default_pool_size`, which are checked
//! by counting the connections of all workers (`budget.rs`). The limits of a server, such as `max_connections`, show when it refuses
//! a login with SQLSTATE 53300, and `reserve.rs` tries to stay a little below them. `reached.rs` remembers the limits of both kinds
//! that have been hit, so that not every waiting session tries again.
//!
//! # Example
//!
//! `max_db_connections` is 10, and the user `alice` has ten connections to the database when a session of `bob` needs one.
//!
//! 1. The pool inserts the new connection into its table, and calls [`Limits::admit`]. That publishes an entry for the connection
//!    (its *row*) in shared memory, counts 11 rows, and returns [`Admission::Exceeds`].
//! 2. If a connection of `alice` in this worker is unused, [`evict_unused`] closes it, and the login of `bob` begins.
//! 3. Otherwise the new connection is removed again, and the session queues. While [`Limits::is_at_limit`] is true, the queue can
//!    get connections that are released in any worker (`waiting/claims.rs`).
//!
//! `eviction.rs` has the rules for closing a connection in favour of a login, and `unproven_logins.rs` the exception for logins that
//! any stranger can cause. `lifetime.rs` closes connections that are too old or have been idle for too long.

mod budget;
mod eviction;
mod lifetime;
mod reached;
mod reserve;
mod unproven_logins;

pub(super) use budget::{apply_lower_limits, is_above_budget};
pub(super) use eviction::{
    close_idle, evict, evict_unused, is_spared, is_unused, may_evict, may_get_room, note_failed_login,
};
pub(super) use lifetime::{drop_unused, due_for_successor};
pub use reached::Limit;
pub(super) use reserve::ConnectionLimits;

use std::rc::Rc;
use std::time::Instant;

use super::connections::Connections;
use super::passwords::is_pool_at_stake;
use super::{CheckoutRequest, LoginNeed};
use base::net::Transport;
use base::types::PoolSlot;
use reached::LimitRejection;
use reserve::KnownLimits;
use state::shm::LimitShare;

/// A connection that one session has held for this many seconds is not expected back soon. The time in its row may be 2 s behind.
const STUCK_SECONDS: u64 = 3;

/// What one worker knows about the connection limits.
#[derive(Default)]
pub(crate) struct Limits {
    /// The limits that are known to be reached, both of the servers and of the budget.
    rejections: Vec<LimitRejection>,
    /// The `CONNECTION LIMIT` of the roles and databases.
    known: KnownLimits,
    /// Several pgbalancer instances divide the limits among them. This is the share to which our connections were last reduced.
    share: LimitShare,
    /// A new connection has replaced one that was too old since the last `mark_oldest_outdated`.
    has_replaced_connection: bool,
}

/// A connection that is in the table, but has not begun to connect.
#[derive(Clone, Copy)]
pub(super) struct NewLogin<'a> {
    pub(super) slot: PoolSlot,
    pub(super) request: CheckoutRequest<'a>,
    /// No server has accepted the password yet, so it may be a guess (`unproven_logins.rs`).
    pub(super) is_unproven: bool,
}

/// Whether the budget allows a new connection.
pub(super) enum Admission {
    Granted,
    /// The connection exceeds this limit. If `may_evict` is true, the caller may still close another one to make room.
    Exceeds {
        limit: Limit,
        may_evict: bool,
    },
}

impl Limits {
    /// Publishes a new connection, and decides whether the budget allows it. A refusal is remembered.
    pub(super) fn admit(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        login: NewLogin<'_>,
        now: Instant,
    ) -> Admission {
        let connection = table.held(login.slot);
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        let keeps_others_open =
            login.is_unproven && self.must_keep_others_open(table, node, &key, login.request);
        let Some(limit) = self.exceeded_budget(table, node, &key, login.request, false) else {
            return Admission::Granted;
        };

        // A new client that needs only a login gets special treatment. Otherwise a pool that is full of long transactions would
        // keep all clients from connecting, even those that are about to sit idle.
        let has_place = if keeps_others_open {
            self.find_place_for_unproven(table, login)
        } else {
            login.request.login_need == LoginNeed::Only
                && self.find_place_for_login(table, wire, login, limit, now)
        };
        if has_place {
            return Admission::Granted;
        }
        self.record_budget(node, &key, limit, now);
        Admission::Exceeds { limit, may_evict: !keeps_others_open }
    }

    /// Finds room for a connection that exceeds `limit`, but is needed only for the login of a new client ([`LoginNeed::Only`]).
    /// Returns true if it may log in.
    ///
    /// The connection either replaces an idle one of this worker with the same node and key (user, database and login settings), or
    /// exceeds the size of its pool for the time of its login. The limits of the user, the database and the node are never exceeded
    /// here.
    fn find_place_for_login(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        login: NewLogin<'_>,
        limit: Limit,
        now: Instant,
    ) -> bool {
        let NewLogin { slot, request, is_unproven } = login;
        let Some(connection) = table.peek(slot) else { return false };
        let Some(segment) = table.shm.segment() else { return false };
        let node = connection.node;
        let key = Rc::clone(&connection.key);

        // Replacing an idle connection is risky in three cases. A guessed password would cost other clients a warm connection. On a
        // server that is nearly full, a direct client could take the freed place. And connected clients whose password has changed
        // may be unable to open their last connection again. In these cases the login exceeds the pool size instead, or uses the
        // connections that `reserve.rs` keeps free, if that is enough.
        let is_risky = is_unproven
            || limit == Limit::Server
            || (request.client_secret.is_some() && is_pool_at_stake(table, node, &key, now));
        if is_risky && self.exceeded_budget(table, node, &key, request, true).is_none() {
            // An outdated connection is closed at its release, which restores the pool size.
            table.set_outdated(slot, true);
            return true;
        }

        if eviction::evict_oldest(table, wire, now, |it| it.is_reusable() && it.node == node && it.key == key)
        {
            // Otherwise the pool would close a second idle connection when this login is complete.
            if let Some(connection) = table.get(slot) {
                connection.login.need = LoginNeed::None;
            }
            return true;
        }

        // No connection could be closed. If some connection is likely to be released soon, the client waits for that place. If long
        // transactions and sessions that cannot give up their connection hold them all, the login exceeds the pool size instead.
        let filter = limit.idle_filter(node, &key);
        let mut moving = 0;
        segment.connections.for_each(node, |_, row| {
            // Despite its name, `client_connected_at` is the time of the last checkout.
            let is_stuck =
                row.session_plus_1 > 0 && row.client_connected_at + STUCK_SECONDS <= table.unix_now;
            moving += usize::from(!is_stuck && !row.is_exempt && filter.matches_row(row));
        });
        // `moving` counts the connections that are idle or expected back soon, including the new connection itself.
        let is_allowed = moving <= 1 && self.exceeded_budget(table, node, &key, request, true).is_none();
        table.set_outdated(slot, is_allowed);
        is_allowed
    }
}
