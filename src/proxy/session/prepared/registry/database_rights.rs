//! Remembers whether the client may run a statement such as DROP DATABASE, from the internal query that finds this out
//! until the statement is executed. `transaction::exclusive_database` explains why that is needed.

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

    /// True if the stored answer is about these actions.
    pub(crate) fn knows_database_rights(&self, actions: &DatabaseActions) -> bool {
        self.database_rights.as_ref().is_some_and(|known| known.actions == *actions)
    }

    /// Removes the stored answer, and returns whether each action is permitted. The list is empty if that is unknown.
    pub(crate) fn take_database_rights(&mut self, actions: &DatabaseActions) -> Vec<bool> {
        let known = self.database_rights.take().filter(|known| known.actions == *actions);
        known.map(|known| known.are_permitted).unwrap_or_default()
    }
}
