//! Asks a server which of its processes wait for a lock. Any role may read that.

use std::sync::OnceLock;
use std::time::Duration;

use super::client::{Client, ClientError, Target};
use crate::auth::pool_passwd::Secret;

/// Time limit for the login, and again for the query.
pub const TIME_LIMIT: Duration = Duration::from_secs(3);

/// A question that sessions share with the thread that answers it.
#[derive(Debug)]
pub struct LockCheck {
    /// `None`: a reload has removed the node.
    pub target: Option<Target>,
    pub secret: Option<Secret>,
    /// The process IDs; `None` if the server could not be asked.
    pub waiting: OnceLock<Option<Vec<i32>>>,
}

impl LockCheck {
    /// Blocks until it has stored the answer.
    pub fn run(&self) {
        let waiting = self.target.as_ref().and_then(|target| self.ask(target).ok());
        self.waiting.get_or_init(|| waiting);
    }

    fn ask(&self, target: &Target) -> Result<Vec<i32>, ClientError> {
        let mut client = Client::connect(target, self.secret.as_ref(), TIME_LIMIT)?;
        let rows = client.rows("SELECT pid FROM pg_catalog.pg_locks WHERE NOT granted", TIME_LIMIT)?;
        Ok(rows.iter().filter_map(|row| row.first()?.as_deref()?.parse().ok()).collect())
    }
}
