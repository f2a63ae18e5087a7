//! The request for the route of a statement, and its report. Decides nothing: the answer comes from the code of the sessions
//! (`proxy/session/imagined.rs`), which the REST process may not name, and therefore gets as an [`ImagineSession`].

use std::io;

use super::adaptive::NodeScore;
use base::report::report;
use base::types::NodeId;
use routing::catalog::request::CheckRequest;
use routing::route::InfoQuery;
use sql::ParsedQuery;
use state::config::Config;
use state::shm::Segment;

/// A statement to route, with the session that would run it.
#[derive(Debug, Clone, Default)]
pub struct RouteRequest {
    /// The statement.
    pub sql: String,
    /// User name; empty if the request has none.
    pub user: String,
    /// Database name.
    pub database: String,
    /// Application name; empty if the request has none.
    pub application: String,
    /// True if the client named no database, so that another one counts.
    pub is_default_database: bool,
    /// True if the session connects to `read_only_port`.
    pub has_read_only_port: bool,
}

report! {
    /// Routing decision for a statement.
    #[derive(Debug, Clone, Default, PartialEq)]
    pub struct RouteReport {
        /// Chosen node; for a load-balanced read, the node that this session would use. Null if no node would get the
        /// statement, or if the target is unknown.
        node: Option<NodeId> => bctl(1, "Node"),
        /// `name` of this node.
        node_name: Option<String> => bctl(2, "Host").optional(),
        /// Role of the chosen node; `rejected` if pgbalancer would refuse the statement, and `unknown` if it lacks a fact.
        target: String => bctl(3, "Target"),
        /// Name of the routing rule.
        rule: String => bctl(4, "Rule"),
        /// Description of the routing rule.
        reason: String => bctl(5, "Reason"),
        /// Nodes that could serve this read. For a statement that is not load balanced, the nodes that share other reads.
        candidates: Vec<NodeId> => bctl(6, "Candidates"),
        /// The candidate that the cache placement prefers, because it should have the data of this read in its cache. Null
        /// unless reads are being placed, or if that depends on the value of a parameter.
        placed_on: Option<NodeId> => bctl(7, "Placed On").optional(),
        /// For a load-balanced read, why each other node would not get it.
        passed_over: Vec<String> => bctl(8, "Passed Over").optional(),
        /// Names of the rules for statements that apply.
        statement_rules: Vec<String> => bctl(9, "Statement Rules").optional(),
        /// Adaptive scores of the candidates; empty without adaptive load balancing.
        scores: Vec<NodeScore>,
        /// Facts that were missing, and what was assumed in their place, such as the database if the request has none.
        assumed: Vec<String> => bctl(10, "Assumed"),
    }
}

impl RouteReport {
    /// `target` of a statement that pgbalancer answers with an error.
    pub const REJECTED: &str = "rejected";

    /// Returns the report for such a statement.
    pub fn rejected(rule: &str, reason: String) -> RouteReport {
        let (target, rule) = (RouteReport::REJECTED.to_owned(), rule.to_owned());
        RouteReport { target, rule, reason, ..RouteReport::default() }
    }
}

/// What an [`ImaginedSession`] has found out, or needs next.
pub enum RouteStep {
    Done(Box<RouteReport>),
    /// The statement waits for the schema cache. Call `advance` again after a moment.
    AwaitCatalog,
    /// The route depends on the schema cache, which could not be loaded.
    LacksCatalog,
    /// Run this query for a WAL position, and pass its result to `add_position`.
    QueryPosition(InfoQuery),
}

/// A session without a client and without server connections, which routes one statement and never runs it.
pub trait ImaginedSession {
    /// Routes the statement as far as the known facts allow.
    fn advance(&mut self) -> RouteStep;

    /// Returns the checks of the catalog that the session has requested since the last call. They have no credentials.
    fn take_catalog_checks(&mut self) -> Vec<CheckRequest>;

    /// Records the result of the last [`RouteStep::QueryPosition`]. An empty answer stands for a failed query.
    fn add_position(&mut self, info_query: &InfoQuery, answer: &str);
}

/// Creates the session for a request and its parsed statement.
pub type ImagineSession =
    fn(Segment, &Config, RouteRequest, ParsedQuery) -> io::Result<Box<dyn ImaginedSession>>;
