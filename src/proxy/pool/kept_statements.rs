//! Prepared statements that shared connections keep for later sessions, and their renewal after catalog changes.
//!
//! PostgreSQL does not analyse a statement again when a table appears earlier in `search_path`, or a better overload of a
//! function. A client that prepares the text after such a change must not get the older statement of a connection. So the
//! connections drop their statements when the catalog epoch changes, and sessions prepare them again when they need them.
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

/// Estimate for the plans of the queries of pgbalancer, by the length of their texts.
const PLAN_BYTES_PER_BYTE: usize = 200;

/// The last catalog changes that a worker has noticed, by `catalog_place`.
#[derive(Default)]
pub(crate) struct CatalogChanges(BTreeMap<usize, CatalogChange>);

/// A catalog change for which the connections have dropped their statements.
#[derive(Default)]
struct CatalogChange {
    epoch: u64,
    /// A commit number that covers the change.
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
        self.statements_to_close.retain(|name| **name != shared_name(id));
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
            self.statements_to_close.push(shared_name(id).into());
        }
    }

    /// True if the connection keeps this query of pgbalancer itself. That counts as a use.
    pub(super) fn has_own_statement(&mut self, text: &str) -> bool {
        self.shared_statements.get(&secret_hash(&text)).is_some()
    }

    /// Appends the Parse of a query of pgbalancer, unless the connection has it. After an error, call `remove_own_statement`.
    pub(crate) fn put_own_statement(&mut self, out: &mut Vec<u8>, text: &str) {
        if !self.has_own_statement(text) {
            let id = secret_hash(&text);
            self.add_shared(id, text.len() * PLAN_BYTES_PER_BYTE);
            self.put_hidden_close(out, shared_name(id).into());
            self.put_hidden_parse(out, &shared_name(id), id, text.as_bytes(), &[]);
        }
    }

    /// Schedules a query of pgbalancer to be closed.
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
            self.statements_to_close.push(shared_name(id).into());
        }
    }

    /// Records that the server drops all statements.
    pub(crate) fn forget_statements(&mut self) {
        self.statements.clear();
        self.shared_statements.clear();
        self.statements_to_close.clear();
    }

    /// Makes a shared connection available to other sessions.
    #[inline]
    pub(super) fn set_idle(&mut self) {
        self.set_phase(Phase::Idle);
        if self.has_outdated_statements {
            self.drop_kept_statements();
        }
    }

    /// Schedules the statements to be closed. A session keeps its own ones until it releases the connection.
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
