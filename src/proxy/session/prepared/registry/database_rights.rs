//! Remembers whether the client may run a statement such as DROP DATABASE, from the query with which pgbalancer finds this out
//! until the statement is executed.
//!
//! pgbalancer closes its idle connections to the database before such a statement, because they would block it. Without the
//! check, any user could empty the pools in that way (`transaction::exclusive_database`).

use super::PreparedStatements;
use routing::catalog::info_query::DatabaseActions;

/// The actions that were checked, with the result for each.
#[derive(Debug)]
pub(super) struct DatabaseRights {
    actions: DatabaseActions,
    /// Empty if the query has failed.
    are_permitted: Vec<bool>,
}

impl PreparedStatements {
    /// Stores the server's answer, which has the letter `t` for each permitted action.
    pub(crate) fn set_database_rights(&mut self, actions: DatabaseActions, answer: &[u8]) {
        let are_permitted = answer.iter().map(|letter| *letter == b't').collect();
        self.database_rights = Some(Box::new(DatabaseRights { actions, are_permitted }));
    }

    /// True if the stored answer is about these actions, so that the server need not be queried again.
    pub(crate) fn knows_database_rights(&self, actions: &DatabaseActions) -> bool {
        self.database_rights.as_ref().is_some_and(|known| known.actions == *actions)
    }

    /// Returns whether each action is permitted, and removes the stored answer, which is valid for one execution only. The list
    /// is empty if the query has failed, or if no answer about these actions is stored.
    pub(crate) fn take_database_rights(&mut self, actions: &DatabaseActions) -> Vec<bool> {
        let known = self.database_rights.take().filter(|known| known.actions == *actions);
        known.map(|known| known.are_permitted).unwrap_or_default()
    }
}
