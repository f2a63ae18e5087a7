//! Keeps one connection for the lookups of all workers, so that a lookup needs no login, and works while the primary is full.
//!
//! A worker without a connection sends its lookups to one that has one (`proxy/worker/lookup_thread.rs`). If there is none, or
//! the answer is late, it opens its own. Of several, only the worker with the lowest number keeps it when it is idle.
//!
//! | | The workers with a connection (`state/shm/recent_logins.rs`) |
//! |---|---|
//! | Key | node, login and database of the lookups |
//! | Source | the thread that has the connection |
//! | End | with the connection, or after `MARK_LIFETIME` if that thread hangs or is dead |
//! | If displaced | a second worker keeps a connection, or a client waits for room on the server |

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::auth_query::LookupError;
use super::user_record::{Source, Subject, UserRecord};
use base::sys::clock;
use base::types::NodeId;
use state::shm::{LoginId, Segment};

/// Time for which a worker counts as having a connection after it has last said so.
const MARK_LIFETIME: Duration = Duration::from_secs(5);

/// A message between two workers. The number belongs to the worker that asks.
#[derive(Serialize, Deserialize)]
pub enum LookupMail {
    Request(u64, ForeignLookup),
    Answer(u64, Result<UserRecord, LookupError>),
}

/// A lookup for another worker.
#[derive(Serialize, Deserialize)]
pub struct ForeignLookup {
    pub subject: Subject,
    pub source: Source,
    /// `UserQuery::settings_hash` of the worker that asks. During a reload, the other one may have other settings.
    pub settings_hash: u64,
}

/// The workers that have a connection for the same lookups.
pub struct Keepers {
    segment: Segment,
    id: LoginId,
}

impl Keepers {
    /// `login`: the result of `Request::login`. `database`: that of the [`Subject`].
    pub fn of(segment: Segment, node: NodeId, login: [&str; 3], database: Option<&str>) -> Keepers {
        let [user, password, usual_database] = login;
        let id = segment.logins.id(("lookups", node, user, password, database.unwrap_or(usual_database)));
        Keepers { segment, id }
    }

    /// Records that a worker has, or still has, a connection.
    pub fn add(&self, worker: usize) {
        self.segment.logins.record_accepted(self.id.and(worker), clock::monotonic_micros());
    }

    /// Records that a worker has closed its connection.
    pub fn remove(&self, worker: usize) {
        self.segment.logins.forget_accepted(self.id.and(worker));
    }

    /// Returns the workers, in the order of their numbers.
    pub fn workers(&self) -> impl Iterator<Item = usize> {
        let oldest = clock::monotonic_micros().saturating_sub(clock::micros(MARK_LIFETIME));
        let has_mark = move |worker: &usize| {
            self.segment.logins.accepted_at(self.id.and(worker)).is_some_and(|at| at > oldest)
        };
        (0..self.segment.sizes().workers).filter(has_mark)
    }
}
