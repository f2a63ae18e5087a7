//! The last answer to `InfoQuery::DatabaseRights`. `transaction::exclusive_database` describes its use.

use super::ServerState;
use routing::catalog::info_query::DatabaseActions;

/// The actions whose rights were queried, and the result.
#[derive(Debug)]
pub(super) struct DatabaseRights {
    actions: DatabaseActions,
    /// Empty if the query has failed.
    are_permitted: Vec<bool>,
}

impl ServerState {
    /// Stores the answer of the server.
    pub(crate) fn set_database_rights(&mut self, actions: DatabaseActions, answer: &[u8]) {
        let are_permitted = answer.iter().map(|letter| *letter == b't').collect();
        self.prepared.database_rights = Some(Box::new(DatabaseRights { actions, are_permitted }));
    }

    /// True if the server was queried about these actions.
    pub(crate) fn knows_database_rights(&self, actions: &DatabaseActions) -> bool {
        self.prepared.database_rights.as_ref().is_some_and(|known| known.actions == *actions)
    }

    /// Forgets the answer, and returns whether each action is permitted; nothing if that is unknown.
    pub(crate) fn take_database_rights(&mut self, actions: &DatabaseActions) -> Vec<bool> {
        let known = self.prepared.database_rights.take().filter(|known| known.actions == *actions);
        known.map(|known| known.are_permitted).unwrap_or_default()
    }
}
