//! Lets the main node evaluate values that would differ by node: current time, random values, sequence
//! values.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::copy_rows::CopyRows;
use super::flow::{FlowPhase, TargetNodes};
use super::sequence::{SequenceSource, lock_table_statement, sequence_state_query, setval_statement};
use super::statement::ReplicatedStatement;
use super::value_queries::ValueQueries;
use super::{AwaitedReply, Replicated};
use crate::session::client::Ctx;
use base::sys::random;
use base::types::NodeId;
use base::wire::bound_values::{BoundValues, apply_edits};
use base::wire::{frame, frontend};
use sql::{Kind, Name};

/// Comment that disables the locking and synchronization of sequences for a statement.
const NO_INSERT_LOCK: &[u8] = b"/*NO INSERT LOCK*/";
/// Maximum number of tables remembered as having no sequence.
const MAX_WITHOUT_SEQUENCES: usize = 1000;

impl Replicated {
    /// Inserts the rows of the value queries into the messages; missing values become NULL.
    pub(super) fn insert_volatile_values(&mut self, rows: &[Option<String>]) {
        let Some(request) = &mut self.request else { return };
        let mut values = std::mem::take(&mut request.value_queries).values(rows).into_iter();
        let mut edits = Vec::new();
        for (at, statement) in std::mem::take(&mut request.volatile_statements) {
            let own: Vec<Option<&str>> =
                (0..statement.value_count()).map(|_| values.next().flatten()).collect();
            if let Some(copy) = &statement.copy {
                let answers: Vec<&str> = own.into_iter().map(Option::unwrap_or_default).collect();
                request.copy_rows.get_or_insert_with(|| CopyRows::new(copy, &answers));
            } else if request.end.is_simple() {
                let rewritten = statement.volatile_calls.with_values(&statement.sql_text(), &own);
                let mut query = Vec::new();
                frontend::put_query(&mut query, &statement.encode(&rewritten));
                request.messages = Rc::new(query);
            } else if let Some((_, bind)) = frame::messages(&request.messages[at..]).next()
                // A malformed message stays as it is, and the server reports the error.
                && let Ok(bound) = BoundValues::parse(frame::body(bind))
            {
                edits.extend(bound.additions(at, &own));
            }
        }
        apply_edits(Rc::make_mut(&mut request.messages), &edits);
    }

    /// Stores the state of the main node's sequences, to be set on the other nodes. `rows`: those of `sequence_state_query`.
    pub(super) fn record_sequence_state(&mut self, rows: Vec<Option<String>>) {
        if rows == [None] {
            let table = |source: &SequenceSource| match source {
                SequenceSource::Table(name) => Some(name.clone()),
                _ => None,
            };
            let tables: Vec<Name> = self.sequence_sources().into_iter().filter_map(table).collect();
            if let Some(cache) = &mut self.table_cache {
                let room = MAX_WITHOUT_SEQUENCES.saturating_sub(cache.without_sequences.len());
                cache.without_sequences.extend(tables.into_iter().take(room));
            }
        }
        if let Some(request) = &mut self.request {
            request.setval_statement = setval_statement(&rows);
        }
    }

    /// Prepares messages for `nodes`. Returns true if queries were sent to the main node first.
    pub(super) fn query_volatile_values(&mut self, ctx: &mut Ctx<'_>, nodes: &[NodeId]) -> bool {
        let preceding_statements = self.sequence_lock_statements(ctx, nodes);
        let uses_random =
            self.statements_of_request().any(|one| one.is_none_or(|it| it.volatile_calls.uses_random()));
        let Some(request) = &mut self.request else { return false };
        if request.flow.targets != TargetNodes::All {
            // Statements that need values get here only if the server will reject them anyway: NULL will do.
            self.insert_volatile_values(&[]);
            return false;
        }
        request.preceding_statements = preceding_statements;
        request.seed_statement = (uses_random && nodes.len() > 1).then(seed_statement);
        if request.end.is_simple() && nodes.len() > 1 {
            let has_values =
                |one: &&ReplicatedStatement| !one.volatile_calls.is_empty() || one.copy.is_some();
            let calls = request.executed.iter().filter(has_values);
            request.volatile_statements = calls.map(|statement| (0, Rc::new(statement.clone()))).collect();
        }
        if request.volatile_statements.is_empty() {
            return false;
        }
        let Some(main) = nodes.first().copied() else {
            return false;
        };
        request.flow.phase = FlowPhase::QueryValues;
        request.has_begun_on_main = request.flow.must_begin;
        let expressions =
            request.volatile_statements.iter().flat_map(|(_, statement)| statement.expressions());
        request.value_queries = ValueQueries::new(expressions);
        let queries = request.value_queries.statements();
        if request.has_begun_on_main {
            self.send_internal(ctx, main, "BEGIN", AwaitedReply::Internal);
        }
        let queries: Vec<&str> = queries.iter().map(String::as_str).collect();
        self.send_internal_statements(ctx, main, &queries, AwaitedReply::Value);
        true
    }

    /// Returns the statements that the main node gets before sequence values or COPY data are used.
    fn sequence_lock_statements(&mut self, ctx: &Ctx<'_>, nodes: &[NodeId]) -> Vec<(String, AwaitedReply)> {
        let mut lock_statements = Vec::new();
        self.refresh_table_cache(ctx);
        let Some(request) = &self.request else { return lock_statements };
        let disables_lock = |statement: &ReplicatedStatement| statement.text.starts_with(NO_INSERT_LOCK);
        if !ctx.config.insert_lock || nodes.len() < 2 || request.executed.iter().any(disables_lock) {
            return lock_statements;
        }
        let statements = self.statements_of_request().flatten().flat_map(|it| &it.query.statements);
        for table in statements.filter(|it| it.kind == Kind::CopyFrom).flat_map(|copy| &copy.written) {
            lock_statements.push((lock_table_statement(table), AwaitedReply::Internal));
        }
        let sources = self.sequence_sources();
        if !sources.is_empty() {
            lock_statements.push((sequence_state_query(&sources), AwaitedReply::Value));
        }
        lock_statements
    }

    /// Returns the sequence sources of the request, except for tables that are known to have no sequence.
    fn sequence_sources(&self) -> BTreeSet<&SequenceSource> {
        let mut sources = BTreeSet::new();
        for statement in self.statements_of_request() {
            match statement {
                Some(statement) => sources.extend(statement.sequences.iter()),
                None => _ = sources.insert(&SequenceSource::Any),
            }
        }
        if let Some(cache) = &self.table_cache {
            sources.retain(
                |it| !matches!(it, SequenceSource::Table(name) if cache.without_sequences.contains(name)),
            );
        }
        sources
    }
}

impl ReplicatedStatement {
    /// Returns the expression of each value that the main node evaluates for one execution.
    fn expressions(&self) -> Vec<String> {
        match &self.copy {
            Some(copy) => copy.expressions(),
            None => self.volatile_calls.expressions(&self.sql_text()),
        }
    }

    fn value_count(&self) -> usize {
        self.copy.as_ref().map_or(self.volatile_calls.count(), |copy| copy.expressions().len())
    }
}

/// Returns a statement that makes random() return the same sequence of values on all nodes.
fn seed_statement() -> String {
    format!("SELECT pg_catalog.setseed({:.17})", random::uniform())
}
