//! Queries a server for its processes that wait for a lock. Any role may read that.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use super::client::{Client, ClientError, Target};
use crate::pool_passwd::Secret;

/// Time limit for the login, and again for the query.
pub const TIME_LIMIT: Duration = Duration::from_secs(3);

/// The processes that wait. Sessions of a standby take no conflicting locks on tables, so only its replay can block them there.
const WAITS_SQL: &str =
    "SELECT pid, locktype, mode, pg_catalog.pg_is_in_recovery() FROM pg_catalog.pg_locks WHERE NOT granted";

/// Why a process waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWait {
    /// Another session has the lock.
    ForSession,
    /// The replay of the standby has the lock, or is ahead in its queue.
    ForReplay,
    /// The process is the replay itself, and all new reads of the table queue behind it.
    OfReplay,
}

/// A query that sessions share with the thread that runs it.
#[derive(Debug)]
pub struct LockCheck {
    /// `None`: a reload has removed the node.
    pub target: Option<Target>,
    pub secret: Option<Secret>,
    /// The waits by process ID; `None` if the server could not be queried.
    pub waiting: OnceLock<Option<BTreeMap<i32, LockWait>>>,
}

impl LockCheck {
    /// Blocks until it has stored the answer.
    pub fn run(&self) {
        let waiting = self.target.as_ref().and_then(|target| self.run_query(target).ok());
        self.waiting.get_or_init(|| waiting);
    }

    fn run_query(&self, target: &Target) -> Result<BTreeMap<i32, LockWait>, ClientError> {
        let mut client = Client::connect(target, self.secret.as_ref(), TIME_LIMIT)?;
        let rows = client.rows(WAITS_SQL, TIME_LIMIT)?;
        Ok(rows.iter().filter_map(|row| parse_wait(row)).collect())
    }
}

fn parse_wait(row: &[Option<String>]) -> Option<(i32, LockWait)> {
    let [Some(pid), Some(kind), Some(mode), Some(is_standby)] = row else { return None };
    let wait = if is_standby != "t" || kind != "relation" {
        LockWait::ForSession
    } else if mode == "AccessExclusiveLock" {
        LockWait::OfReplay
    } else {
        LockWait::ForReplay
    };
    Some((pid.parse().ok()?, wait))
}
