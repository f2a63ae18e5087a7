//! Finds reads that may be sent to a server together, in one transaction.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU64;

use super::input::RoutingInput;
use super::{Catalog, ClusterView, Question, RouteConfig, SessionView, Volatility};
use crate::sql::{Kind, Name, ParsedQuery, Statement};

/// Returns a number that is equal for reads of the same relations; `None` if the read must be sent alone.
///
/// Other reads must not notice that they share a transaction with this one. It takes locks on the relations that it
/// names, and on no others. It calls only built-in functions, and none that returns the start time of the transaction.
pub fn batch_group(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    catalog: &dyn Catalog,
) -> Option<NonZeroU64> {
    if !config.batches_reads || query.reads_transaction_time {
        return None;
    }
    let statement = query.single()?;
    RoutingInput::new(text, session, cluster, config, catalog).batch_group(statement)
}

impl RoutingInput<'_> {
    /// Returns the questions to ask before a read may share a batch. Reads for which the node is clear anyway would not
    /// ask them.
    pub(super) fn questions_for_batch(&self, statement: &Statement) -> Option<Vec<Question>> {
        let may_share = self.config.batches_reads
            && statement.kind == Kind::Select
            && (!self.config.load_balance || self.cluster.is_primary_alone())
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

    fn batch_group(&self, statement: &Statement) -> Option<NonZeroU64> {
        let changes_nothing = !statement.modifies
            && !statement.row_locks
            && statement.set_config.is_empty()
            && statement.signaled.is_none();
        // Only the catalog data of a relation tells of calls without a name. `(value).name` may be any function.
        let may_hide_calls =
            statement.relations.is_empty() || memchr::memmem::find(self.text, b").").is_some();
        if statement.kind != Kind::Select || !changes_nothing || may_hide_calls {
            return None;
        }
        let checks = self.check_statement(statement);
        if checks.relation_reason.is_some() || checks.writing_function.is_some() || checks.may_read_time {
            return None;
        }
        let is_plain_function = |name: &Name| {
            matches!(self.catalog.function(name), Some(Volatility::Immutable | Volatility::StableBuiltin))
                && &*name.name != "statement_timestamp"
        };
        // A view, a partitioned table and a policy read other relations than those that the text names.
        let is_plain_relation = |name: &Name| {
            let relation = self.catalog.relation(name);
            relation.is_some_and(|known| {
                !known.has_parts && !known.role_dependent && known.views.is_none() && !known.may_hide_calls
            })
        };
        if !statement.functions.iter().all(is_plain_function)
            || !statement.relations.iter().all(is_plain_relation)
        {
            return None;
        }
        let mut names: Vec<_> = statement.relations.iter().collect();
        names.sort_unstable();
        let mut hasher = DefaultHasher::new();
        names.hash(&mut hasher);
        NonZeroU64::new(hasher.finish())
    }
}
