//! Explains routing decisions, for `PGPOOL EXPLAIN ROUTE` and the rule table in the documentation.

use super::{
    Catalog, ClusterView, Decision, Question, Route, RouteConfig, SessionView, Target, Volatility, WriteKind,
    decide,
};
use crate::sql::{Kind, Name, ParsedQuery, Statement};
use crate::types::NodeId;

/// A routing decision with the data that it is based on.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// The decision.
    pub route: Route,
    /// Nodes that could serve a read: those that are usable and have a weight, in order of their numbers.
    pub candidates: Vec<NodeId>,
    /// Relations that the statement names, including those inside views.
    pub relations: Vec<Name>,
    /// Functions that the statement calls, including those inside views.
    pub functions: Vec<(Name, Option<Volatility>)>,
}

/// Explains where the statements of `text` go; `facts` is the parsed text.
///
/// # Errors
/// The catalog must answer these questions first.
pub fn explain(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    catalog: &dyn Catalog,
) -> Result<Explanation, Vec<Question>> {
    let route = match decide(query, text, session, cluster, config, catalog) {
        Decision::Route(route) => route,
        Decision::QueryCatalog(questions) => return Err(questions),
    };
    let candidates = cluster.nodes.iter().filter(|node| node.shares_reads());
    let mut explanation = Explanation {
        route,
        candidates: candidates.map(|node| node.id).collect(),
        relations: Vec::new(),
        functions: Vec::new(),
    };
    for statement in &query.statements {
        explanation.add(statement, catalog);
    }
    Ok(explanation)
}

impl Explanation {
    fn add(&mut self, statement: &Statement, catalog: &dyn Catalog) {
        for name in &statement.functions {
            if !self.functions.iter().any(|(known, _)| known == name) {
                self.functions.push((name.clone(), catalog.function(name)));
            }
        }
        for name in &statement.relations {
            if self.relations.contains(name) {
                continue;
            }
            self.relations.push(name.clone());
            let views = catalog.relation(name).and_then(|relation| relation.views);
            for inner in views.iter().flat_map(|query| &query.statements) {
                self.add(inner, catalog);
            }
        }
        if let Kind::Prepare { inner, .. } | Kind::Declare { inner, .. } | Kind::Explain { inner, .. } =
            &statement.kind
        {
            self.add(inner, catalog);
        }
    }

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
            Some(Volatility::Unreadable) => format!("{name} (unknown)"),
            Some(_) => format!("{name} (not volatile)"),
            None => format!("{name} (not asked)"),
        };
        self.functions.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}
