//! Finds the statements that EXECUTE commands run.
//!
//! `EXECUTE s` says nothing about what it reads, writes or sets. So routing and the tracking of session state look at
//! the statement behind the name instead. `encoding` is always the client's, in which the names are stored.

use std::collections::HashMap;
use std::rc::Rc;

use super::PreparedStatements;
use crate::session::core::requests::Requests;
use base::wire::encoding::ClientEncoding;
use sql::{Access, Kind, Name, ParseOutcome, ParsedQuery, Statement};

/// Limits the tables, functions and settings that are copied for one query, so that many EXECUTE commands of a large
/// statement cannot use up the memory. Above the limit, the query counts as unparsed.
const MAX_COPIED_NAMES: usize = 50_000;

/// A prepared statement, with its text or that of its PREPARE.
pub(crate) struct Executed {
    query: Rc<ParsedQuery>,
    text: Rc<[u8]>,
}

impl Executed {
    pub(crate) fn text(&self) -> &Rc<[u8]> {
        &self.text
    }

    pub(crate) fn query(&self) -> &Rc<ParsedQuery> {
        &self.query
    }

    pub(crate) fn into_query(self) -> Rc<ParsedQuery> {
        self.query
    }
}

impl PreparedStatements {
    /// If `query` is a single EXECUTE, returns the prepared statement that it runs. Returns `None` if its arguments call
    /// functions, whose effects that statement would not show; `replace_executes` handles that case.
    pub(crate) fn executed_statement(
        &self,
        requests: &Requests,
        encoding: ClientEncoding,
        query: &ParsedQuery,
    ) -> Option<Executed> {
        let statement = query.single()?;
        let Kind::Execute(name) = &statement.run_statement().kind else { return None };
        if calls_in_arguments(statement).next().is_some() {
            return None;
        }
        self.find_prepared(requests, encoding, name)
    }

    /// Returns the prepared statement of this name. A PREPARE that has been sent but not answered takes precedence, because it
    /// will have run before the EXECUTE.
    fn find_prepared(&self, requests: &Requests, encoding: ClientEncoding, name: &str) -> Option<Executed> {
        if let Some((effect, statement)) = requests.unanswered_prepare(name) {
            let query = Rc::new(ParsedQuery::new(effect.query().parse, vec![statement.clone()]));
            return Some(Executed { query, text: Rc::clone(effect.text()) });
        }
        let prepared = self.statements.get(&encoding.name(name))?;
        Some(Executed { query: Rc::clone(prepared.query()), text: Rc::clone(prepared.text()) })
    }

    /// Returns the query with each EXECUTE replaced by the statement that it runs, to which the function calls in its
    /// arguments are added. Returns `None` if there is no EXECUTE, or if the query is a single one that
    /// `executed_statement` handles.
    pub(crate) fn replace_executes(
        &self,
        requests: &Requests,
        encoding: ClientEncoding,
        query: &ParsedQuery,
    ) -> Option<Rc<ParsedQuery>> {
        let is_execute = |statement: &Statement| matches!(statement.run_statement().kind, Kind::Execute(_));
        if !query.statements.iter().any(is_execute)
            || query.single().is_some_and(|it| calls_in_arguments(it).next().is_none())
        {
            return None;
        }
        let mut statements: Vec<Statement> = Vec::with_capacity(query.statements.len());
        let mut chained = None;
        let mut names = 0;
        let mut prepared_here: HashMap<_, &Statement> = HashMap::new();
        for statement in &query.statements {
            let executed = match &statement.run_statement().kind {
                Kind::Execute(name) => prepared_here
                    .get(name)
                    .copied()
                    .cloned()
                    .or_else(|| self.find_prepared(requests, encoding, name)?.query.single().cloned()),
                Kind::Prepare { name, inner } => {
                    prepared_here.insert(name, &**inner);
                    None
                }
                _ => None,
            };
            names += executed
                .as_ref()
                .map_or(0, |it| it.relations.len() + it.functions.len() + it.set_config.len());
            if names > MAX_COPIED_NAMES {
                return Some(Rc::new(ParsedQuery::unknown(ParseOutcome::TooLong)));
            }
            match executed {
                // A transaction command behind an EXECUTE takes effect only after the whole query, so it is not put in
                // its place. ReadyForQuery shows the outcome, except for AND CHAIN, which is therefore appended at the
                // end.
                Some(executed) if is_transaction_command(&executed.kind) => {
                    statements.push(statement.clone());
                    chained = is_chain(&executed.kind).then_some(executed);
                }
                Some(mut executed) => {
                    executed.functions.extend(calls_in_arguments(statement).cloned());
                    statements.push(executed);
                }
                None => statements.push(statement.clone()),
            }
        }
        statements.extend(chained);
        Some(Rc::new(ParsedQuery::new(query.parse, statements)))
    }
}

fn is_transaction_command(kind: &Kind) -> bool {
    matches!(kind, Kind::Begin(_) | Kind::Commit { .. } | Kind::Rollback { .. })
}

fn is_chain(kind: &Kind) -> bool {
    matches!(kind, Kind::Commit { chain: true } | Kind::Rollback { chain: true })
}

/// Returns the functions that the arguments of an EXECUTE call, such as `f` in `EXECUTE s(f())`.
fn calls_in_arguments(execute: &Statement) -> impl Iterator<Item = &Name> {
    execute.used_objects().filter(|(access, _)| *access == Access::Call).map(|(_, name)| name)
}
