//! Decides whether statements that were running on a lost node may be run again.

use super::input::RoutingInput;
use super::{Catalog, ClusterView, Question, RouteConfig, SessionView};
use crate::sql::{Kind, ParseOutcome, ParsedQuery, Statement};

/// True if the statements only read, so that a second run does no harm, whatever happened to the first.
///
/// They must call nothing that writes according to the catalog.
///
/// # Errors
/// The catalog must answer these questions first.
pub fn only_reads(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    catalog: &dyn Catalog,
) -> Result<bool, Vec<Question>> {
    if !matches!(query.parse, ParseOutcome::Ok | ParseOutcome::Empty) {
        return Ok(false);
    }
    let input = RoutingInput::new(text, session, cluster, config, catalog);
    let mut questions = Vec::new();
    for statement in &query.statements {
        match input.can_repeat(statement) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(mut asked) => questions.append(&mut asked),
        }
    }
    if questions.is_empty() { Ok(true) } else { Err(questions) }
}

impl RoutingInput<'_> {
    fn can_repeat(&self, statement: &Statement) -> Result<bool, Vec<Question>> {
        match &statement.kind {
            // These change only session state, which is lost with the connection.
            Kind::Begin(_) | Kind::Set { .. } | Kind::Reset { .. } | Kind::ResetAll | Kind::Show(_) => {
                return Ok(true);
            }
            Kind::Select | Kind::CopyTo { to_client: true } => {}
            _ => return Ok(false),
        }
        if statement.modifies || statement.row_locks {
            return Ok(false);
        }
        let checks = self.check_statement(statement);
        if checks.writing_function.is_some() {
            return Ok(false);
        }
        let views = |name| self.catalog.relation(name).is_some_and(|relation| relation.views.is_some());
        if self.config.quirks && statement.relations.iter().any(views) {
            // With pgpool_quirks the content of views was not checked.
            return Ok(false);
        }
        let mut questions = checks.relations_to_ask;
        questions.extend(checks.functions_to_ask);
        // Temporary relations were lost with the node.
        questions.retain(|question| *question != Question::Temporary);
        if questions.is_empty() { Ok(true) } else { Err(questions) }
    }
}
