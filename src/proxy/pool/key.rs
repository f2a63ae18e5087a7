//! The key of a pooled server connection, which says who may reuse it.

use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::RoleDefaults;
use base::wire::startup::Replication;
use state::config::{DatabaseTarget, is_template};
use state::shm::database_id;

/// Sessions with equal keys can use the same server connection one after the other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// User on the servers. Until the client is authenticated, this is the user of its startup message.
    pub user: String,
    /// Name that the client has asked for.
    pub database: String,
    /// The database on the servers that `database` stands for, with its connection settings.
    pub target: DatabaseTarget,
    /// Startup options without application_name, sorted by name.
    pub options: Vec<(String, String)>,
    /// Defaults of ALTER ROLE and ALTER DATABASE at the login of the client; empty before that login.
    pub defaults: Rc<RoleDefaults>,
}

/// Startup option of replication connections.
pub(crate) const REPLICATION_OPTION: &str = "replication";

impl Key {
    /// Returns the key for a database that has no entry in the configuration, without startup options.
    pub fn new(user: &str, database: &str) -> Key {
        Key {
            user: user.to_owned(),
            database: database.to_owned(),
            target: DatabaseTarget::plain(database),
            options: Vec::new(),
            defaults: Rc::default(),
        }
    }

    /// Returns the name of the database on the servers.
    #[inline]
    pub fn dbname(&self) -> &str {
        &self.target.dbname
    }

    /// Returns the number that stands for [`Key::dbname`] in shared memory.
    pub fn database_id(&self) -> u64 {
        database_id(self.dbname())
    }

    /// Returns `database_connect_query`. Replication connections run none.
    pub fn connect_query(&self) -> Option<&str> {
        let query = self.target.connect_query.as_deref()?;
        if self.is_replication() { None } else { Some(query) }
    }

    /// True for replication connections, which are never reused.
    pub(crate) fn is_replication(&self) -> bool {
        self.options.iter().any(|(name, _)| name == REPLICATION_OPTION)
    }

    /// True for connections for physical replication, which have no database.
    pub fn is_physical_replication(&self) -> bool {
        let physical = Replication::Physical.value();
        self.options.iter().any(|(name, value)| name == REPLICATION_OPTION && value == physical)
    }

    /// True if an idle connection with this key may stay in the pool. In some databases it must not, because it would block DROP
    /// DATABASE and CREATE DATABASE … TEMPLATE. `is_shared` is true in transaction pooling (`pool_mode`).
    pub(crate) fn is_poolable(&self, is_shared: bool) -> bool {
        match self.dbname() {
            name if is_template(name) => false,
            // pgpool-II never keeps connections to these two. We follow it only in session pooling, the only mode that it has.
            "postgres" | "regression" => is_shared,
            _ => true,
        }
    }
}
