//! Keeps wrong passwords from closing working connections.
//!
//! A login is *unproven* if any stranger can cause it, and no server has accepted it yet: the client has sent a password that only
//! the server can check, or pgbalancer connects without a password to learn which authentication method the server requires. No
//! connection is closed for such a login:
//!
//! | It would exceed | The login |
//! |---|---|
//! | only the size of its pool | runs at once |
//! | the limit of a user, a database or a node | takes the node's one *extra place* above the limits, or waits for it |
//! | what the server has left | is treated as any other one, since nothing can exceed that (`eviction.rs`) |
//!
//! The connection is closed right after its login. If the login has succeeded, the password is no longer a guess, so the session
//! may *evict* (close) another connection when it needs one for a statement.
//!
//! All workers share the extra place (`state/shm/pool_board.rs`), and the supervisor frees it if its worker dies. The connection in
//! that place has no entry among those that the workers count in shared memory, so it counts towards no limit. Otherwise a flood of
//! guesses would take each place that is freed for a session.

use std::rc::Rc;

use super::{Limits, NewLogin};
use crate::pool::connections::Connections;
use crate::pool::{CheckoutRequest, Key, LoginNeed};
use base::types::NodeId;

impl Limits {
    /// Given a request that needs an unproven login, returns true if no connection may be closed for it. On a full server an
    /// eviction is the only chance for any login, so the rule does not apply there. Nor does it apply to requests that are exempt
    /// from pgbalancer's limits for pools, users and databases.
    pub(in crate::pool) fn must_keep_others_open(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
    ) -> bool {
        !request.is_exempt && !self.is_server_full(table, node, key)
    }

    /// Finds room for an unproven login that exceeds a limit, by the table above. Returns false if it must wait, because another login
    /// has the extra place.
    pub(super) fn find_place_for_unproven(&self, table: &mut Connections, login: NewLogin<'_>) -> bool {
        let Some(connection) = table.peek(login.slot) else { return false };
        let Some((segment, worker)) = table.shm.get() else { return false };
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        let needs_extra_place = self.exceeded_budget(table, node, &key, login.request, true).is_some();
        if needs_extra_place && !segment.pool_board.take_extra_place(node, worker) {
            return false;
        }
        let connection = table.held(login.slot);
        connection.attempt.has_extra_place = needs_extra_place;
        // With these two, the session releases the connection right after the login, and the release closes it.
        connection.attempt.is_outdated = true;
        connection.login.need = LoginNeed::Only;
        table.mark_row_changed(login.slot);
        table.publish();
        true
    }
}
