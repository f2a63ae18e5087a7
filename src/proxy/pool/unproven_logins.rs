//! Keeps wrong passwords from closing working connections.
//!
//! A login is *unproven* if any stranger can cause it, and no server has accepted it yet: the client has sent a password that only
//! the server can check, or the server is asked for its method without a password. No connection is closed for such a login:
//!
//! | It would exceed | The login |
//! |---|---|
//! | only the size of its pool | runs at once |
//! | the limit of a user, a database or a node | takes the node's one *extra place* above the limits, or waits for it |
//! | what the server has left | is treated as any other one, since nothing can exceed that (`failing_logins.rs`) |
//!
//! The connection is closed after its login. If that has succeeded, the session replaces another connection when it needs one.
//!
//! All workers share the extra place (`state/shm/pool_board.rs`), and the supervisor frees that of a dead worker. Its connection
//! has no row. Otherwise a flood of guesses would take each place that is freed for a session.

use std::rc::Rc;

use super::{CheckoutRequest, Key, LoginNeed, Pool};
use base::types::{NodeId, PoolSlot};

impl Pool {
    /// True if the request needs an unproven login.
    pub(super) fn is_unproven(&self, node: NodeId, key: &Key, request: CheckoutRequest<'_>) -> bool {
        let Some((segment, _)) = self.shared_rows else { return false };
        let may_be_guess =
            request.is_unverified || (request.is_anonymous && self.secret_for(&key.user, request).is_none());
        may_be_guess && segment.logins.accepted_at(self.login_id(node, key, request)).is_none()
    }

    /// True if no connection may be closed for the login of this request.
    pub(super) fn must_keep_others_open(
        &self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
    ) -> bool {
        !request.is_exempt && self.is_unproven(node, key, request) && !self.is_server_full(node, key)
    }

    /// Finds room for the unproven login in `slot`, which exceeds a limit. Returns false if it must wait.
    pub(super) fn find_place_for_unproven(&mut self, slot: PoolSlot, request: CheckoutRequest<'_>) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let Some((segment, worker)) = self.shared_rows else { return false };
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        let needs_extra_place = self.exceeded_budget(node, &key, request, true).is_some();
        if needs_extra_place && !segment.pool_board.take_extra_place(node, worker) {
            return false;
        }
        if let Some(connection) = self.get(slot) {
            connection.attempt.has_extra_place = needs_extra_place;
            // With these two, the session releases the connection right after the login, and the release closes it.
            connection.attempt.is_outdated = true;
            connection.login.need = LoginNeed::Only;
        }
        self.mark_row_changed(slot);
        self.publish_rows(&segment, worker);
        true
    }
}
