//! Finds reads that may be sent to a server together, in one transaction.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU64;

use super::input::RoutingInput;
use super::{Catalog, ClusterView, Question, RouteConfig, SessionView, Volatility};
use crate::sql::{Kind, Name, ParsedQuery, Statement};

/// Returns a number that is equal for reads of the same relations; `None` if the read must be sent alone.
///
/// Other reads must not notice that they share a transaction with this one. It takes locks on the relations that it
/// names, on their partitions, and on those behind views. It calls only built-in functions, and none that returns the start time of the transaction.
pub fn batch_group(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    catalog: &dyn Catalog,
) -> Option<NonZeroU64> {
    if !(config.batches_reads || config.late_transactions) || query.reads_transaction_time {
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

    /// True if the statement and its views call only built-in functions. `views`: how many more may be checked.
    fn is_plain(&self, statement: &Statement, views: &mut usize) -> bool {
        let is_plain_function = |name: &Name| {
            matches!(self.catalog.function(name), Some(Volatility::Immutable | Volatility::StableBuiltin))
                && &*name.name != "statement_timestamp"
        };
        statement.functions.iter().all(is_plain_function)
            && statement.relations.iter().all(|name| {
                // A policy may run any code.
                let Some(known) = self
                    .catalog
                    .relation(name)
                    .filter(|known| !known.role_dependent && !known.may_hide_calls)
                else {
                    return false;
                };
                known.views.iter().flat_map(|query| &query.statements).all(|inner| {
                    *views = views.saturating_sub(1);
                    *views > 0 && self.is_plain(inner, views)
                })
            })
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
        if !self.is_plain(statement, &mut { super::relations::MAX_VIEWS }) {
            return None;
        }
        let mut names: Vec<_> = statement.relations.iter().collect();
        names.sort_unstable();
        let mut hasher = DefaultHasher::new();
        names.hash(&mut hasher);
        NonZeroU64::new(hasher.finish())
    }
}
