//! The request to close idle server connections, which any process may send to all others.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use base::types::NodeId;
use state::shm::{PoolRow, database_id};

/// Selects idle connections to be closed, to free server slots or a database. `None` matches all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleFilter {
    pub node: Option<NodeId>,
    pub user: Option<String>,
    /// Name that clients ask for.
    pub database: Option<String>,
    /// Database on the servers.
    pub database_id: Option<u64>,
    /// Minimum idle time.
    pub idle: Duration,
}

impl IdleFilter {
    /// Selects all connections to a database, for a statement that requires exclusive access to it.
    pub fn for_database(database: &str) -> IdleFilter {
        IdleFilter {
            node: None,
            user: None,
            database: None,
            database_id: Some(database_id(database)),
            idle: Duration::ZERO,
        }
    }

    /// True unless it selects only connections to another database on the servers.
    #[inline]
    pub fn may_match_database(&self, dbname: &str) -> bool {
        self.database_id.is_none_or(|id| id == database_id(dbname))
    }

    /// True if it selects a connection of pgbalancer itself with this user and database on the servers.
    pub fn matches_login(&self, user: &str, dbname: &str) -> bool {
        self.may_match_database(dbname) && self.user.as_deref().is_none_or(|wanted| wanted == user)
    }

    /// True if there is no minimum idle time.
    pub fn ignores_idle_time(&self) -> bool {
        self.idle.is_zero()
    }

    /// True if user and database match for this shared-memory row of a connection, which may belong to any worker.
    #[inline]
    pub fn matches_row(&self, row: &PoolRow) -> bool {
        self.matches_names(row.user.as_str(), row.database.as_str())
            && self.database_id.is_none_or(|id| id == row.database_id)
    }

    /// True if the user and the name that clients use for the database match.
    #[inline]
    pub fn matches_names(&self, user: &str, database: &str) -> bool {
        self.user.as_deref().is_none_or(|wanted| wanted == user)
            && self.database.as_deref().is_none_or(|wanted| wanted == database)
    }

    /// True if it selects connections to this node.
    #[inline]
    pub fn matches_node(&self, node: NodeId) -> bool {
        self.node.is_none_or(|wanted| wanted == node)
    }
}
