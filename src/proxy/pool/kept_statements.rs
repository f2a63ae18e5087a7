//! Prepared statements that pooled connections keep for later sessions, and their renewal after catalog changes.
//!
//! A connection keeps two kinds. A *shared statement* has a name that pgbalancer derives from its content (`shared_name`), so any
//! session can use it. The others are statements of single sessions (`ServerConn::statements`). To *schedule* a statement to be
//! closed means that the Close message is sent before the next use of the connection.
//!
//! PostgreSQL does not analyse a statement again when a table appears earlier in `search_path`, or a better overload of a function.
//! A client that prepares the text after such a change must not get the older statement of a connection. So the connections drop
//! their statements when the *catalog epoch* changes, a number in shared memory that DDL raises, and sessions prepare them again
//! when they need them.
//!
//! The epoch is checked when a client prepares a statement or ends a transaction, and once a second. Executions check nothing.

use std::collections::BTreeMap;

use super::connections::Connections;
use super::{Phase, ServerConn};
use base::sys::random::secret_hash;
use base::types::NodeId;
use state::shm::{Segment, catalog_place};
use state::view::ClusterView;

/// Limits for the shared statements of a connection: their number, and the estimated memory of their plans on the server.
const MAX_SHARED: usize = 400;
const MAX_PLAN_BYTES: usize = 16 << 20;

/// Estimated bytes of plan for each byte in the text of one of pgbalancer's internal queries.
const PLAN_BYTES_PER_BYTE: usize = 200;

/// The last catalog changes that a worker has noticed, by `catalog_place`, which is the index of a database's epoch. Several
/// databases may have the same index.
#[derive(Default)]
pub(crate) struct CatalogChanges(BTreeMap<usize, CatalogChange>);

/// A catalog change for which the connections have dropped their statements.
#[derive(Default)]
struct CatalogChange {
    epoch: u64,
    /// A number in pgbalancer's count of commits. A standby that has replayed up to this number has the change.
    commit: u64,
    /// Standbys that may still prepare statements with the old catalog. Their connections drop them again after the replay.
    lagging: Vec<NodeId>,
}

impl CatalogChanges {
    /// Drops the kept statements of a database if its catalog has changed.
    pub(crate) fn renew_statements(
        &mut self,
        table: &mut Connections,
        segment: &Segment,
        cluster: &ClusterView,
        dbname: &str,
    ) {
        self.renew_statements_at(table, segment, cluster, catalog_place(dbname));
    }

    /// Drops the kept statements of all databases with a changed catalog. Called once a second.
    pub(crate) fn renew_all_statements(
        &mut self,
        table: &mut Connections,
        segment: &Segment,
        cluster: &ClusterView,
    ) {
        let places: Vec<usize> = self.0.keys().copied().collect();
        for place in places {
            self.renew_statements_at(table, segment, cluster, place);
        }
    }

    /// Returns the catalog epoch for which this worker takes the statements of a connection as current. `None` if it does not
    /// watch that catalog, or if the server may still lack the last change.
    pub(crate) fn epoch_of(&self, connection: &ServerConn) -> Option<u64> {
        let change = self.0.get(&catalog_place(connection.key.dbname()))?;
        (!change.lagging.contains(&connection.node)).then_some(change.epoch)
    }

    /// Drops the kept statements of the databases with this `catalog_place`: on all nodes if the epoch is new, and once more on
    /// each standby when it has replayed the change. Until then, that standby may have prepared statements with the old catalog.
    fn renew_statements_at(
        &mut self,
        table: &mut Connections,
        segment: &Segment,
        cluster: &ClusterView,
        place: usize,
    ) {
        let epoch = segment.catalog.epoch(place);
        if self.0.get(&place).is_some_and(|last| last.epoch == epoch && last.lagging.is_empty()) {
            return;
        }
        let mut change = self.0.remove(&place).unwrap_or_default();
        let is_new = change.epoch != epoch;
        if is_new {
            let lagging = cluster.nodes.iter().filter(|node| !node.is_primary).map(|node| node.id).collect();
            change = CatalogChange { epoch, commit: segment.commit_log.next_commit_number(), lagging };
        }
        let commit = change.commit;
        let has_change = |node: &mut NodeId| {
            cluster.primary == Some(*node) || table.replayed(&segment.commit_log, *node).1 >= commit
        };
        let caught_up: Vec<NodeId> = change.lagging.extract_if(.., has_change).collect();
        self.0.insert(place, change);
        if !is_new && caught_up.is_empty() {
            return;
        }
        for connection in table.iter_mut() {
            if (is_new || caught_up.contains(&connection.node))
                && catalog_place(connection.key.dbname()) == place
            {
                connection.drop_kept_statements();
            }
        }
    }
}

impl ServerConn {
    /// Records a shared statement. Above the limits, those that were used least recently are closed.
    pub(crate) fn add_shared(&mut self, id: u64, plan_bytes: usize) {
        self.statements_to_close.remove(shared_name(id).as_slice());
        self.shared_statements.put(id, plan_bytes);
        let mut total = 0;
        let fitting = self.shared_statements.iter().take_while(|(_, bytes)| {
            total += **bytes;
            total <= MAX_PLAN_BYTES
        });
        self.close_shared(fitting.count().clamp(1, MAX_SHARED));
    }

    /// Schedules one shared statement to be closed.
    pub(crate) fn remove_shared(&mut self, id: u64) {
        if self.shared_statements.pop(&id).is_some() {
            self.statements_to_close.insert(shared_name(id).into());
        }
    }

    /// True if this internal query is prepared on the connection. The call also marks it as recently used, so that it is closed
    /// last.
    pub(super) fn has_own_statement(&mut self, text: &str) -> bool {
        self.shared_statements.get(&secret_hash(&text)).is_some()
    }

    /// Appends the Parse of an internal query, unless the connection has it. The statement is recorded before the server answers,
    /// so the caller must call `remove_own_statement` after an error.
    pub(crate) fn put_own_statement(&mut self, out: &mut Vec<u8>, text: &str) {
        if !self.has_own_statement(text) {
            let id = secret_hash(&text);
            self.add_shared(id, text.len() * PLAN_BYTES_PER_BYTE);
            self.put_hidden_close(out, shared_name(id).into());
            self.put_hidden_parse(out, &shared_name(id), id, text.as_bytes(), &[]);
        }
    }

    /// Schedules an internal query to be closed.
    pub(crate) fn remove_own_statement(&mut self, text: &str) {
        self.remove_shared(secret_hash(&text));
    }

    /// Estimates the bytes that sessions have left here: names of statements, settings, and a part of a response.
    pub fn memory(&self) -> usize {
        self.statements.memory()
            + self.statements_to_close.iter().map(|name| name.len()).sum::<usize>()
            + self.shared_pool.as_ref().map_or(0, |pool| pool.memory())
            + self.stream.memory()
            + self.outstanding.memory()
    }

    /// Schedules shared statements to be closed, until this many are left.
    pub(crate) fn close_shared(&mut self, kept: usize) {
        while self.shared_statements.len() > kept
            && let Some((id, _)) = self.shared_statements.pop_lru()
        {
            self.statements_to_close.insert(shared_name(id).into());
        }
    }

    /// Records that the server drops all statements by itself, as at DISCARD ALL, so that no Close is needed.
    pub(crate) fn forget_statements(&mut self) {
        self.statements.clear();
        self.shared_statements.clear();
        self.statements_to_close.clear();
    }

    /// Makes a shared connection available to other sessions, and completes a `drop_kept_statements` that came while it was in use.
    #[inline]
    pub(super) fn set_idle(&mut self) {
        self.set_phase(Phase::Idle);
        if self.has_outdated_statements {
            self.drop_kept_statements();
        }
    }

    /// Schedules the statements of both kinds to be closed, because they may be older than a catalog change. If a session is using
    /// the connection, only the shared statements go now, and the others in `set_idle`.
    #[cold]
    pub(crate) fn drop_kept_statements(&mut self) {
        self.close_shared(0);
        self.has_outdated_statements = matches!(self.phase, Phase::CheckedOut);
        if !self.has_outdated_statements {
            self.statements_to_close.extend(self.statements.take_unless(|_, _| false));
        }
    }
}

/// Returns the name under which servers have the statement with this content id.
pub(crate) fn shared_name(id: u64) -> [u8; 27] {
    let mut name = *b"pgbalancer_0000000000000000";
    for (at, letter) in name.iter_mut().rev().take(16).enumerate() {
        *letter = b'a' + (id >> (4 * at) & 15) as u8;
    }
    name
}

/// Returns the name that [`ServerConn::put_own_statement`] gives a text.
pub(crate) fn own_statement_name(text: &str) -> [u8; 27] {
    shared_name(secret_hash(&text))
}

/// True for the names that `shared_name` returns.
pub(crate) fn is_shared_name(name: &[u8]) -> bool {
    name.strip_prefix(b"pgbalancer_")
        .is_some_and(|id| id.len() == 16 && id.iter().all(|letter| (b'a'..=b'p').contains(letter)))
}
