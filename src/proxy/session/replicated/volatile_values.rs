//! Lets the main node evaluate values that would differ by node: current time, random values, sequence
//! values.

use super::copy_rows::CopyRows;
use super::flow::{FlowPhase, TargetNodes};
use super::sequence::{SequenceSource, lock_table_statement, sequence_sources, sequence_state_query};
use super::statement::ReplicatedStatement;
use super::{AwaitedReply, Replicated};
use crate::session::client::Ctx;
use base::sys::random;
use base::types::NodeId;
use base::wire::{frame, frontend};
use sql::{Kind, Name, SEPARATOR};

/// Comment that disables the locking and synchronization of sequences for a statement.
const NO_INSERT_LOCK: &[u8] = b"/*NO INSERT LOCK*/";
/// Maximum number of tables remembered as having no sequence.
const MAX_WITHOUT_SEQUENCES: usize = 1000;

impl Replicated {
    /// Inserts the main node's values into the messages; missing values become NULL.
    pub(super) fn insert_volatile_values(&mut self, values: &[Option<String>]) {
        let Some(request) = &mut self.request else { return };
        if request.volatile_statements.is_empty() {
            return;
        }
        let mut out = Vec::new();
        let mut from = 0;
        for (number, (at, statement)) in request.volatile_statements.iter().enumerate() {
            let value = values.get(number).and_then(Option::as_ref);
            if let Some(copy) = &statement.copy {
                let answers: Vec<&str> = value.map_or(Vec::new(), |value| value.split(SEPARATOR).collect());
                request.copy_rows = Some(CopyRows::new(copy, &answers));
                break;
            }
            let answers = value.and_then(|value| statement.volatile_calls.answers(value));
            if request.end.is_simple() {
                let answers = answers.unwrap_or_default();
                let rewritten = statement.volatile_calls.with_values(&statement.sql_text(), &answers);
                frontend::put_query(&mut out, &statement.encode(&rewritten));
                from = request.messages.len();
                break;
            }
            out.extend_from_slice(request.messages.get(from..*at).unwrap_or_default());
            let rest = request.messages.get(*at..).unwrap_or_default();
            let length = frame::header(rest).ok().flatten().map_or(rest.len(), |header| header.length);
            let more: Vec<Option<&[u8]>> = match &answers {
                Some(answers) => answers.iter().map(|answer| Some(answer.as_bytes())).collect(),
                None => vec![None; statement.volatile_calls.count()],
            };
            let body = rest.get(5..length).unwrap_or_default();
            if frontend::put_bind_with_parameters(&mut out, body, &more).is_err() {
                // The server reports the error in the message.
                out.extend_from_slice(rest.get(..length).unwrap_or_default());
            }
            from = at + length;
        }
        out.extend_from_slice(request.messages.get(from..).unwrap_or_default());
        request.messages = out.into();
        request.volatile_statements.clear();
    }

    /// Stores the state of the main node's sequences, to be set on the other nodes.
    pub(super) fn record_sequence_state(&mut self, values: Vec<Option<String>>) {
        let Some(request) = &mut self.request else { return };
        let Some(value) = values.into_iter().next() else { return };
        if let Some(cache) = self
            .table_cache
            .as_mut()
            .filter(|cache| value.is_none() && cache.without_sequences.len() < MAX_WITHOUT_SEQUENCES)
        {
            let statements = request.executed.iter().flat_map(|statement| &statement.query.statements);
            let tables: Vec<Name> = statements.flat_map(|statement| statement.written.clone()).collect();
            cache.without_sequences.extend(tables);
        }
        request.setval_statement = value.filter(|text| !text.is_empty());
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
            request.volatile_statements = calls.map(|statement| (0, statement.clone())).collect();
        }
        if request.volatile_statements.is_empty() {
            return false;
        }
        let Some(main) = nodes.first().copied() else {
            return false;
        };
        request.flow.phase = FlowPhase::QueryValues;
        request.has_begun_on_main = request.flow.must_begin;
        let queries: Vec<String> =
            request.volatile_statements.iter().map(|(_, statement)| statement.values_query()).collect();
        if request.has_begun_on_main {
            self.send_internal(ctx, main, "BEGIN", AwaitedReply::Internal);
        }
        for query in queries {
            self.send_internal(ctx, main, &query, AwaitedReply::Value);
        }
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
        let mut found_sources = Vec::new();
        for executed in self.statements_of_request() {
            let Some(executed) = executed else {
                found_sources.push(SequenceSource::Any);
                continue;
            };
            found_sources.extend(sequence_sources(
                executed.query.statements.iter(),
                &String::from_utf8_lossy(&executed.text),
            ));
            let copies =
                executed.query.statements.iter().filter(|statement| statement.kind == Kind::CopyFrom);
            lock_statements.extend(
                copies
                    .flat_map(|copy| &copy.written)
                    .map(|table| (lock_table_statement(table), AwaitedReply::Internal)),
            );
        }
        let is_known = |name: &Name| {
            self.table_cache.as_ref().is_some_and(|tables| tables.without_sequences.contains(name))
        };
        let has_no_sequence =
            |source: &SequenceSource| matches!(source, SequenceSource::Table(name) if is_known(name));
        found_sources.retain(|source| !has_no_sequence(source));
        if !found_sources.is_empty() {
            lock_statements.push((sequence_state_query(&found_sources), AwaitedReply::Value));
        }
        lock_statements
    }
}

impl ReplicatedStatement {
    fn values_query(&self) -> String {
        match &self.copy {
            Some(copy) => copy.values_query(),
            None => self.volatile_calls.values_query(&self.sql_text()),
        }
    }
}

/// Returns a statement that makes random() return the same sequence of values on all nodes.
fn seed_statement() -> String {
    format!("SELECT pg_catalog.setseed({:.17})", random::uniform())
}
