//! Explains routing decisions, for `PGPOOL EXPLAIN ROUTE` and the rule table in the documentation.

use super::{
    ClusterView, Decision, Effects, InfoQuery, Reason, Route, RouteConfig, SessionView, Target, WriteKind,
    decide,
};
use crate::catalog::effects::Via;
use crate::catalog::schema_cache::{RelationKind, Volatility};
use sql::{Name, ParsedQuery, Statement};

/// A routing decision with the data that it is based on.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// The decision.
    pub route: Route,
    /// Relations that the statement reads or writes, also through views and code.
    pub relations: Vec<Name>,
    /// Functions that the statement calls, also through views and code; without a volatility if that is unknown.
    pub functions: Vec<(Name, Option<Volatility>)>,
    /// The objects that the statement names and the database lacks, such as "table orders".
    pub missing: Vec<String>,
}

/// Explains where the statements of `text` go.
///
/// # Errors
/// This internal query must run first.
pub fn explain(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    effects: &Effects,
) -> Result<Explanation, InfoQuery> {
    let route = match decide(query, text, session, cluster, config, effects) {
        Decision::Route(route) => route,
        Decision::QueryCatalog(info_query) => return Err(info_query),
    };
    let mut explanation =
        Explanation { route, missing: Vec::new(), relations: Vec::new(), functions: Vec::new() };
    for relation in &effects.relations {
        if !explanation.relations.contains(&relation.name) {
            explanation.relations.push(relation.name.clone());
            if relation.kind == RelationKind::Missing
                && !effects.lacks_facts
                && !query.statements.iter().any(Statement::changes_definitions)
            {
                explanation.missing.push(format!("table {}", relation.name));
            }
        }
    }
    for call in effects.calls.iter().filter(|call| call.via != Via::Code || !call.volatility.is_builtin()) {
        if explanation.functions.iter().all(|(known, _)| *known != call.name) {
            let is_missing = effects.missing_functions.contains(&call.name) && !effects.lacks_facts;
            let is_known = !is_missing && !effects.lacks_facts;
            explanation.functions.push((call.name.clone(), is_known.then_some(call.volatility)));
            explanation.missing.extend(is_missing.then(|| format!("function {}", call.name)));
        }
    }
    Ok(explanation)
}

impl Explanation {
    /// Describes what the statement counts as in the session's write tracking.
    pub fn write(&self) -> &'static str {
        match self.route.write {
            WriteKind::No => "no",
            WriteKind::SessionState => "state of the session",
            WriteKind::NamedTables => "yes",
            WriteKind::AnyTable => "anything",
        }
    }

    /// True if the route could be another one if the missing objects existed.
    pub fn depends_on_missing(&self) -> bool {
        !self.missing.is_empty() && matches!(self.route.reason, Reason::Read | Reason::UnknownFunction(_))
    }

    /// Returns the names of the relations, separated by commas.
    pub fn relations_text(&self) -> String {
        self.relations.iter().map(Name::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Returns the functions with their volatility, separated by commas.
    pub fn functions_text(&self) -> String {
        let one = |(name, volatility): &(Name, Option<Volatility>)| match volatility {
            Some(Volatility::VolatileBuiltin | Volatility::Volatile) => {
                format!("{name} (volatile)")
            }

            Some(_) => format!("{name} (not volatile)"),
            None => format!("{name} (unknown)"),
        };
        self.functions.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

impl Target {
    /// Describes the target.
    pub fn describe(&self) -> String {
        match self {
            Target::Primary => "primary".to_owned(),
            Target::LoadBalanceNode => "load balance node".to_owned(),
            Target::AllSessionNodes => "primary, the others before their next statement".to_owned(),
            Target::Node(node) => format!("node {node}"),
            Target::Standby => "a standby".to_owned(),
            Target::Prepared(name) => format!("where {name} was prepared"),
        }
    }
}
