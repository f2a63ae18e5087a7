//! Explains where a statement of a new session would go, with the rules of the workers.

use super::Context;
use super::adaptive::NodeScore;
use super::nodes::node_names;
use base::report::report;
use base::sys::clock;
use base::types::NodeId;
use routing::route::{
    self, ClusterView, Effects, InfoQuery, RouteConfig, SessionView, SharedWrites, Target,
    choose_balance_node, node_for_read,
};
use sql::ParsedQuery;
use state::position::parse_last_record_end;
use state::shm::Segment;

/// A statement to route, with the session that would run it.
#[derive(Debug, Clone, Default)]
pub struct RouteRequest {
    /// The statement.
    pub sql: String,
    /// User name; like database and application it selects a redirect preference.
    pub user: String,
    /// Database name.
    pub database: String,
    /// Application name.
    pub application: String,
    /// True if the client named no database, so that another one counts.
    pub is_default_database: bool,
}

report! {
    /// Routing decision for a statement.
    #[derive(Debug, Clone, PartialEq)]
    pub struct RouteReport {
        /// Chosen node; for a load-balanced read, the node that this session would use.
        node: Option<NodeId> => bctl(1, "Node"),
        /// `name` of this node.
        node_name: Option<String> => bctl(2, "Host").optional(),
        /// Role of the chosen node.
        target: String => bctl(3, "Target"),
        /// Name of the routing rule.
        rule: String => bctl(4, "Rule"),
        /// Description of the routing rule.
        reason: String => bctl(5, "Reason"),
        /// Nodes that could serve a read.
        candidates: Vec<NodeId> => bctl(6, "Candidates"),
        /// Adaptive scores of these nodes; empty without adaptive load balancing.
        scores: Vec<NodeScore>,
        /// Assumptions, such as the database if the request has none.
        assumed: Vec<String> => bctl(7, "Assumed"),
    }
}

/// WAL positions that servers have told for [`route()`] about one statement.
#[derive(Default)]
pub struct ServerAnswers {
    /// True if the WAL positions need not be queried again.
    has_positions: bool,
}

impl ServerAnswers {
    /// Adds the result of an internal query. `commits`: the last commit number before it was sent. An empty answer stands for a
    /// failed query; it selects the primary.
    pub fn add(&mut self, segment: &Segment, info_query: &InfoQuery, answer: &str, commits: u64) {
        match (info_query, parse_last_record_end(answer)) {
            (InfoQuery::InsertLsn, Some(lsn)) => {
                segment.commit_log.record_primary_position(commits, lsn);
                return;
            }
            // It is unknown which server behind the address has answered.
            (InfoQuery::ReplayLsn(node, _), Some(lsn)) => {
                segment.commit_log.note_replayed_on(*node, None, lsn)
            }
            _ => {}
        }
        self.has_positions = true;
    }
}

/// Routes the statement for a new session; `draw` in 0..1 chooses the load balance node.
///
/// # Errors
/// This internal query must run on a server first. Add its result, and call the function again.
pub fn route(
    context: &Context<'_>,
    request: &RouteRequest,
    query: &ParsedQuery,
    effects: &Effects,
    draw: f64,
    answers: &ServerAnswers,
) -> Result<RouteReport, InfoQuery> {
    let config = RouteConfig::from(&context.config.for_database(&request.database));
    let dbname = context.config.real_database(&request.database);
    let cluster = ClusterView::snapshot(context.segment, context.config);
    let preference = route::preference(&config, &request.user, &request.database, &request.application);
    let text = request.sql.as_bytes();
    let class = query.fingerprint(text).into();
    let mut scores = Vec::new();
    let model = if config.must_measure_statements() { route::adaptive_model(context.segment) } else { None };
    let now = clock::monotonic_micros();
    let mut random = draw.to_bits();
    let balance = choose_balance_node(&cluster, &config, preference, draw, &mut |number, is_allowed| {
        let Some(model) = model else { return route::draw_by_weight(&cluster, number, is_allowed) };
        let candidates: Vec<_> = route::candidates(&cluster, &config, is_allowed).collect();
        scores = model.scores(&config.adaptive, &candidates, class, now);
        if !route::has_standby(&cluster, &candidates) {
            return route::draw_by_weight(&cluster, number, is_allowed);
        }
        // Pseudo-random numbers derived from the draw (Knuth's MMIX generator).
        let mut next = || {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            random
        };
        model.choose(&config.adaptive, &candidates, class, now, &mut next).map(|choice| choice.node)
    });
    let writes =
        SharedWrites { segment: context.segment, database: &dbname, routes: &config, view: &cluster };
    let session = SessionView {
        load_balance_node: balance,
        recent_writes: &writes,
        node_of_process: &|pid| context.segment.connections.node_of_process(pid),
        ..SessionView::idle()
    };

    let mut explained = route::explain(query, text, &session, &cluster, &config, effects)?;
    let node = match &explained.route.target {
        Target::LoadBalanceNode
            if config.is_copy_for_primary(query)
                && cluster.primary.is_some()
                && !route::are_reads_directed(&cluster, preference) =>
        {
            explained.route.reason = route::Reason::CopyTo;
            cluster.primary
        }
        Target::LoadBalanceNode => {
            let node = balance.map(|node| node_for_read(&cluster, &config, node).0);
            let has_positions = answers.has_positions;
            let commit = explained.route.required_commit;
            match node.filter(|node| Some(*node) != cluster.default_node()) {
                Some(standby) if config.read_after_write.follows_tables() => {
                    up_to_date_node(context.segment, &cluster, standby, commit, has_positions)?
                }
                _ => node,
            }
        }
        Target::Node(node) => Some(*node),
        Target::Standby => {
            let nodes = balance.into_iter().chain(cluster.nodes.iter().map(|node| node.id));
            nodes.into_iter().find(|node| Some(*node) != cluster.primary && cluster.is_usable(*node))
        }
        Target::Primary | Target::AllSessionNodes | Target::Prepared(_) => cluster.default_node(),
    };
    let assumed = request.is_default_database.then(|| format!("the database is {}", request.database));
    Ok(RouteReport {
        node,
        node_name: node.and_then(|node| node_names(context.config).remove(&node)),
        target: explained.target(),
        rule: explained.route.reason.rule().to_owned(),
        reason: explained.route.reason.to_string(),
        candidates: explained.candidates,
        scores: scores.into_iter().map(NodeScore::from).collect(),
        assumed: assumed.into_iter().collect(),
    })
}

/// Returns the standby if it has replayed this commit, or else the primary.
fn up_to_date_node(
    segment: &Segment,
    cluster: &ClusterView,
    standby: NodeId,
    commit: u64,
    has_positions: bool,
) -> Result<Option<NodeId>, InfoQuery> {
    let (replayed_lsn, replayed_commit) = segment.commit_log.replayed(standby);
    let (known_commit, known_lsn) = segment.commit_log.known_position();
    if commit <= replayed_commit || (commit <= known_commit && replayed_lsn >= known_lsn) {
        Ok(Some(standby))
    } else if has_positions {
        Ok(cluster.default_node())
    } else if commit > known_commit {
        Err(InfoQuery::InsertLsn)
    } else {
        Err(InfoQuery::ReplayLsn(standby, known_lsn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};
    use routing::catalog::sketch::Sketch;

    fn of(conf: &str, sql: &str, user: &str, draw: f64) -> RouteReport {
        let segment = segment(1);
        let config = config(conf);
        let context = context(&segment, &config);
        let request = RouteRequest { sql: sql.to_owned(), user: user.to_owned(), ..RouteRequest::default() };
        let catalog = Sketch::default()
            .tables("t")
            .unlogged_tables("u")
            .functions("f", 'v', "")
            .functions("g", 's', "");
        let query = sql::parse_query(sql);
        route(
            &context,
            &request,
            &query,
            &catalog.effects(&query, &Default::default()),
            draw,
            &ServerAnswers::default(),
        )
        .unwrap()
    }

    #[test]
    fn reads_are_balanced_and_writes_go_to_primary() {
        assert_eq!(of("", "SELECT * FROM t", "", 0.1).node, Some(0));
        let read = of("", "SELECT * FROM t", "", 0.9);
        assert_eq!((read.node, read.candidates.len()), (Some(1), 2));
        for write in ["INSERT INTO t VALUES (1)", "SELECT f()", "SELECT 1 FOR UPDATE", "nonsense"] {
            let write = of("", write, "", 0.9);
            assert_eq!(write.node, Some(0), "{write:?}");
            assert!(!write.rule.is_empty() && !write.reason.is_empty(), "{write:?}");
        }
    }

    #[test]
    fn catalog_decides_about_functions_and_tables() {
        assert_eq!(of("", "SELECT g()", "", 0.9).node, Some(1));
        assert_eq!(of("", "SELECT * FROM u", "", 0.9).node, Some(0));
    }

    #[test]
    fn user_redirect_preference_applies() {
        let conf = "user_redirect_preference_list = 'ann:primary'";
        assert_eq!(of(conf, "SELECT 1", "ann", 0.9).node, Some(0));
        assert_eq!(of(conf, "SELECT 1", "bob", 0.9).node, Some(1));
    }
}
