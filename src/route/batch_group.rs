//! Finds statements that may be sent to a server together, in one transaction.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU64;

use super::input::RoutingInput;
use super::{Catalog, ClusterView, Question, Relation, RouteConfig, SessionView, Volatility};
use crate::catalog::known_functions::{SYSTEM_PREFIXES, VALUE_GENERATORS};
use crate::shm::BatchObstacle;
use crate::sql::{Kind, Name, ParsedQuery, Statement};

/// Returns a number that is equal for reads of the same relations, or for inserts into the same table.
///
/// Other statements must not notice that they share a transaction with this one. A read takes locks on the relations that it
/// names, on their partitions, and on those behind views. It calls only built-in functions, and none that returns the start time
/// of the transaction.
///
/// # Errors
/// The statement must be sent alone.
pub fn batch_group(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    catalog: &dyn Catalog,
) -> Result<NonZeroU64, BatchObstacle> {
    let statement = query.single().ok_or(BatchObstacle::Command)?;
    let input = RoutingInput::new(text, session, cluster, config, catalog);
    match statement.kind {
        Kind::Select if config.batches_reads || config.late_transactions => {
            input.check_shared_read(statement)?
        }
        Kind::Insert if config.batches_inserts => input.check_shared_insert(statement)?,
        Kind::Select | Kind::Insert => return Err(BatchObstacle::Configuration),
        _ if statement.modifies => return Err(BatchObstacle::Write),
        _ => return Err(BatchObstacle::Command),
    }
    require(!statement.selects_field, BatchObstacle::Function)?;
    let mut names: Vec<_> = statement.relations.iter().collect();
    names.sort_unstable();
    let mut hasher = DefaultHasher::new();
    names.hash(&mut hasher);
    // No collision can mix reads and inserts.
    Ok(NonZeroU64::MIN | hasher.finish() << 2 | u64::from(statement.modifies) << 1)
}

fn require(condition: bool, otherwise: BatchObstacle) -> Result<(), BatchObstacle> {
    if condition { Ok(()) } else { Err(otherwise) }
}

impl RoutingInput<'_> {
    /// Returns the questions to ask before a read may share a batch. Reads for which the node is clear anyway would not
    /// ask them.
    pub(super) fn questions_for_batch(&self, statement: &Statement) -> Option<Vec<Question>> {
        let may_share = self.config.batches_reads
            && statement.kind == Kind::Select
            && (!self.config.load_balance || self.cluster.is_default_node_alone())
            && !self.session().history.in_transaction
            && !self.session().history.unknown_setting;
        if !may_share {
            return None;
        }
        let mut checks = self.check_statement(statement);
        if checks.relation_reason.is_some() || checks.writing_function.is_some() {
            return None;
        }
        checks.relations_to_ask.append(&mut checks.functions_to_ask);
        Some(checks.relations_to_ask).filter(|questions| !questions.is_empty())
    }

    /// Returns the properties of a relation that runs no code which the statement does not name.
    fn plain_relation(&self, name: &Name) -> Result<Relation, BatchObstacle> {
        // A policy may run any code.
        let known =
            self.catalog.relation(name).filter(|known| !known.role_dependent).ok_or(BatchObstacle::Table)?;
        require(!known.may_hide_calls, BatchObstacle::Function).map(|()| known)
    }

    /// Checks that a read and its views call only built-in functions. `views`: how many more may be checked.
    fn check_calls(&self, statement: &Statement, views: &mut usize) -> Result<(), BatchObstacle> {
        let is_plain = |name: &Name| {
            matches!(self.catalog.function(name), Some(Volatility::Immutable | Volatility::StableBuiltin))
                && &*name.name != "statement_timestamp"
        };
        require(statement.functions.iter().all(is_plain), BatchObstacle::Function)?;
        for name in &statement.relations {
            for inner in self.plain_relation(name)?.views.iter().flat_map(|query| &query.statements) {
                *views = views.checked_sub(1).ok_or(BatchObstacle::Table)?;
                self.check_calls(inner, views)?;
            }
        }
        Ok(())
    }

    fn check_shared_read(&self, statement: &Statement) -> Result<(), BatchObstacle> {
        require(!statement.modifies && !statement.row_locks, BatchObstacle::Write)?;
        require(!statement.reads_transaction_time, BatchObstacle::TransactionTime)?;
        require(statement.set_config.is_empty() && statement.signaled.is_none(), BatchObstacle::Function)?;
        // Only the catalog data of a relation tells of calls without a name.
        require(!statement.relations.is_empty(), BatchObstacle::NoTable)?;
        let checks = self.check_statement(statement);
        require(checks.writing_function.is_none(), BatchObstacle::Function)?;
        require(checks.relation_reason.is_none(), BatchObstacle::Table)?;
        self.check_calls(statement, &mut { super::relations::MAX_VIEWS })?;
        require(!checks.may_read_time, BatchObstacle::TransactionTime)
    }

    fn check_shared_insert(&self, statement: &Statement) -> Result<(), BatchObstacle> {
        require(statement.inserts_values, BatchObstacle::InsertForm)?;
        let is_plain = |name: &Name| match self.catalog.function(name) {
            Some(Volatility::Immutable) => true,
            Some(Volatility::StableBuiltin) => {
                !SYSTEM_PREFIXES.iter().any(|prefix| name.name.starts_with(prefix))
            }
            Some(Volatility::VolatileBuiltin) => VALUE_GENERATORS.contains(&&*name.name),
            _ => false,
        };
        require(statement.functions.iter().all(is_plain), BatchObstacle::Function)?;
        statement.relations.iter().try_for_each(|name| {
            let known = self.plain_relation(name)?;
            require(!known.catalog && !name.in_temp_schema(), BatchObstacle::Table)?;
            require(!known.has_insert_code, BatchObstacle::TableCode)
        })
    }
}
