//! Finds reads that may be sent to a server together, in one transaction.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU64;

use super::input::RoutingInput;
use super::{ClusterView, Effects, RouteConfig, SessionView};
use crate::catalog::effects::{Call, UsedRelation};
use crate::catalog::schema_cache::{RelationKind, Volatility};
use sql::{Kind, ParsedQuery, Statement};
use state::shm::Unbatched;

/// Returns a number that is equal for reads of the same relations.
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
    effects: &Effects,
) -> Result<NonZeroU64, Unbatched> {
    let statement = query.single().ok_or(Unbatched::Command)?;
    let input = RoutingInput::new(text, session, cluster, config, effects);
    match statement.kind {
        Kind::Select if config.batches_reads || config.defers_begin => input.check_shared_read(statement)?,
        Kind::Select => return Err(Unbatched::Configuration),
        _ if statement.modifies => return Err(Unbatched::Write),
        _ => return Err(Unbatched::Command),
    }

    let mut names: Vec<_> = statement.relations.iter().collect();
    names.sort_unstable();
    let mut hasher = DefaultHasher::new();
    names.hash(&mut hasher);
    Ok(NonZeroU64::MIN | hasher.finish() << 1)
}

fn require(condition: bool, otherwise: Unbatched) -> Result<(), Unbatched> {
    if condition { Ok(()) } else { Err(otherwise) }
}

impl RoutingInput<'_> {
    fn check_shared_read(&self, statement: &Statement) -> Result<(), Unbatched> {
        let effects = self.effects;
        require(!statement.modifies && !statement.row_locks, Unbatched::Write)?;
        require(!statement.reads_transaction_time, Unbatched::TransactionTime)?;
        require(statement.set_config.is_empty() && statement.signaled.is_none(), Unbatched::Function)?;
        require(!statement.relations.is_empty(), Unbatched::NoTable)?;
        require(self.writing_function().is_none(), Unbatched::Function)?;
        require(
            self.primary_reason_of_read(statement) == Ok(None) && effects.relations.iter().all(is_plain),
            Unbatched::Table,
        )?;
        let is_builtin = |call: &Call| {
            call.volatility <= Volatility::StableBuiltin && &*call.name.name != "statement_timestamp"
        };
        require(effects.calls.iter().all(is_builtin), Unbatched::Function)?;
        require(effects.time_reader.is_none(), Unbatched::TransactionTime)
    }
}

/// True for a table or a view. Row security does not prevent a batch: the sessions of a batch have the same role and
/// settings, and the effects include the tables and functions of policies.
fn is_plain(relation: &UsedRelation) -> bool {
    matches!(relation.kind, RelationKind::Table | RelationKind::View)
}
