//! Explains routing decisions, for `PGPOOL EXPLAIN ROUTE` and the rule table in the documentation.

use super::{
    ClusterView, Decision, Effects, InfoQuery, Route, RouteConfig, SessionView, Target, WriteKind, decide,
};
use crate::catalog::effects::Via;
use crate::catalog::schema_cache::Volatility;
use base::types::NodeId;
use sql::{Name, ParsedQuery};

/// A routing decision with the data that it is based on.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// The decision.
    pub route: Route,
    /// Nodes that could serve a read: those that are usable and have a weight, in order of their numbers.
    pub candidates: Vec<NodeId>,
    /// Relations that the statement reads or writes, also through views and code.
    pub relations: Vec<Name>,
    /// Functions that the statement calls, also through views and code; without a volatility if it lacks facts.
    pub functions: Vec<(Name, Option<Volatility>)>,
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
    let candidates = cluster.nodes.iter().filter(|node| node.shares_reads());
    let mut explanation = Explanation {
        route,
        candidates: candidates.map(|node| node.id).collect(),
        relations: Vec::new(),
        functions: Vec::new(),
    };
    for relation in &effects.relations {
        if !explanation.relations.contains(&relation.name) {
            explanation.relations.push(relation.name.clone());
        }
    }
    for call in effects.calls.iter().filter(|call| call.via != Via::Code || !call.volatility.is_builtin()) {
        if explanation.functions.iter().all(|(known, _)| *known != call.name) {
            explanation
                .functions
                .push((call.name.clone(), (!effects.lacks_facts).then_some(call.volatility)));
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

    /// Describes the target.
    pub fn target(&self) -> String {
        match &self.route.target {
            Target::Primary => "primary".to_owned(),
            Target::LoadBalanceNode => "load balance node".to_owned(),
            Target::AllSessionNodes => "primary, the others before their next statement".to_owned(),
            Target::Node(node) => format!("node {node}"),
            Target::Standby => "a standby".to_owned(),
            Target::Prepared(name) => format!("where {name} was prepared"),
        }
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
