//! Explains where a statement would run, for `PGPOOL EXPLAIN ROUTE` and, through `proxy/session/imagined.rs`, for all other
//! interfaces. Has no routing rule of its own: it lets `place_statement` choose the node, and reports the rule that this recorded.
//!
//! Load balancing draws at random, so one choice does not tell which nodes a read may get. To find them, the choice is repeated
//! in a *trial* for each node that can be drawn. For example, three nodes have weights, and node 2 lacks a write that the read
//! must see. The trials of nodes 0 and 1 end on these nodes, which are the *candidates*. That of node 2 ends on the primary, and
//! its rule tells why node 2 is *passed over*.

use std::collections::{BTreeMap, BTreeSet};

use super::catch_up::restart_round;
use super::{DRAWS, NodeChooser, Placement};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::{Halt, NO_RULE_NODE};
use crate::session::transaction::would_leave_snapshot;
use admin::{NodeScore, RouteReport};
use base::types::NodeId;
use routing::route::{self, Explanation, InfoQuery, NodeView, Reason, Route, Target};
use sql::ParsedQuery;
use state::config::RedirectTo;

/// Where a statement would run, and why.
pub(crate) struct RouteExplanation {
    pub(in crate::session) report: RouteReport,
    /// The result of the routing rules alone, with the objects of the statement.
    pub(in crate::session) basis: Explanation,
}

/// Whom an explanation is for, which decides what a trial does if it lacks a WAL position.
#[derive(Clone, Copy)]
pub(crate) enum Positions<'a> {
    /// The session that asks. Its trials query nothing, and count both the standby and the primary as candidates.
    OfThisSession,
    /// Any new session of the same kind. Its trials return each query that this function accepts, and otherwise do without it.
    OfAnySession(&'a dyn Fn(&InfoQuery) -> bool),
}

/// The results of all trials.
#[derive(Default)]
struct Trials {
    candidates: BTreeSet<NodeId>,
    /// The nodes whose reads have gone elsewhere, with the number of the rule.
    diverted: BTreeMap<NodeId, u8>,
}

type Statement<'a> = (&'a ParsedQuery, &'a [u8]);

impl NodeChooser {
    /// Explains what would happen to a statement if the client sent it now. The caller has waited for the schema cache.
    ///
    /// # Errors
    /// The choice needs the result of an internal query, or the reports of other instances.
    pub(crate) fn explain(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        (query, text): Statement<'_>,
        positions: Positions<'_>,
    ) -> Result<RouteExplanation, Halt> {
        let mut basis = super::apply_rule(ctx, core, self.session_node, (query, text), route::explain)?;
        let mut report = match refusal(ctx, core, (query, text)) {
            Some(report) => report,
            None => self.explain_choice(ctx, core, (query, text), positions, &mut basis.route)?,
        };
        let rules = core.state.rules(ctx, query, text).in_force();
        report.statement_rules = rules.map(|rule| rule.name.to_string()).collect();
        if !basis.missing.is_empty() {
            let (database, missing) = (ctx.client.key().dbname(), basis.missing.join(", "));
            report.assumed.push(format!("database {database} has no {missing}"));
        }
        if core.must_wait_to_begin(ctx) {
            report.assumed.push("the pause or switchover has ended, for which it would wait".to_owned());
        }
        Ok(RouteExplanation { report, basis })
    }

    /// Explains the node of a statement that is admitted. For an EXECUTE, `route` becomes that of the prepared statement.
    fn explain_choice(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        (query, text): Statement<'_>,
        positions: Positions<'_>,
        route: &mut Route,
    ) -> Result<RouteReport, Halt> {
        // The trials come first, so that the session's own choice finds the positions that they have queried.
        let mut trials = Trials::default();
        if let Positions::OfAnySession(_) = positions {
            trials = self.run_trials(ctx, core, (query, text), positions)?;
            self.positions.is_done = true;
        }
        let node = match self.place_unrecorded(ctx, core, (query, text), |found| *route = found.clone()) {
            Placement::Node { node, .. } => Some(node),
            Placement::NoNode => None,
            Placement::QueryCatalog(info_query) => return Err(info_query.into()),
            Placement::Halt(Halt::Reject(_)) => {
                self.forget_placement();
                return Ok(RouteReport::rejected(Reason::NoRuleNode.rule(), NO_RULE_NODE.to_owned()));
            }
            Placement::Halt(halt) => return Err(halt),
        };
        let is_balanced = route.target == Target::LoadBalanceNode;
        if is_balanced && let Positions::OfThisSession = positions {
            trials = self.run_trials(ctx, core, (query, text), positions)?;
        }
        self.forget_placement();
        if node.is_some_and(|node| would_leave_snapshot(ctx, core, query, node)) {
            let reason = format!("the snapshot of the transaction is on another node, and {}", route.reason);
            return Ok(RouteReport::rejected("second_snapshot", reason));
        }

        let mut report = RouteReport { node, target: route.target.describe(), ..RouteReport::default() };
        let mut name_rule = |reason: &Reason| {
            (report.rule, report.reason) = (reason.rule().to_owned(), reason.to_string());
        };
        name_rule(&route.reason);
        if ctx.client.has_home() {
            if ctx.client.is_read_only() {
                report.target = "read-only endpoint".to_owned();
                report.rule = "read_only_endpoint".to_owned();
                report.reason = "a read-only session runs all its statements on one node".to_owned();
            } else {
                report.target = "standby of the session".to_owned();
                report.reason =
                    "all nodes are standbys, so a session runs all its statements on one".to_owned();
            }
            report.candidates = match positions {
                Positions::OfThisSession => node.into_iter().collect(),
                Positions::OfAnySession(_) => ctx.possible_homes(),
            };
        } else if is_balanced {
            trials.candidates.extend(node);
            if let Some(reason) = self.reason_of_choice(ctx, &trials) {
                name_rule(&reason);
            } else if route.reason == Reason::Read && self.redirect_preference.is_some() {
                report.rule = "redirect_list".to_owned();
                report.reason = "a redirect preference list directs the reads of this session".to_owned();
            }
            if report.rule != route.reason.rule() && trials.has_only(ctx.view.primary) {
                report.target = Target::Primary.describe();
            }
            // The placement only orders the nodes of an ordinary draw, which a rule or the gathering of long reads replaces.
            if trials.candidates.len() > 1
                && ![Reason::OperatorRoute, Reason::LongRead, Reason::CatchUp]
                    .iter()
                    .any(|it| it.rule() == report.rule)
            {
                report.placed_on =
                    self.placed_node(ctx, core, (query, text)).filter(|it| trials.candidates.contains(it));
            }
            report.passed_over = explain_other_nodes(ctx, core, (query, text), &trials);
            report.candidates = trials.candidates.into_iter().collect();
        } else {
            let sharing = route::candidates(&ctx.view, &ctx.routes, &|_| true);
            report.candidates = sharing.map(|it| it.node).collect();
        }
        report.scores = scores(ctx, &report.candidates, (query, text));
        if let Some(placed) = report.placed_on {
            report.scores.iter_mut().for_each(|score| score.share = f64::from(score.node_id == placed));
        }
        Ok(report)
    }

    /// Returns the node that the cache placement prefers for a read. A single draw could miss it, because it may explore another
    /// node.
    fn placed_node(&self, ctx: &mut Ctx<'_>, core: &Core, (query, text): Statement<'_>) -> Option<NodeId> {
        super::cache_placement::spot_of(ctx, Some((query, text)))?;
        let class = ctx.shared.class(query, text);
        let mut trial =
            NodeChooser { redirect_preference: self.redirect_preference.clone(), ..NodeChooser::default() };
        (0..DRAWS).find_map(|_| {
            let node = trial.choose_load_balance_node(ctx, &core.servers, class, Some((query, text)));
            node.filter(|_| trial.positions.is_preferred)
        })
    }

    /// Chooses the node as for a real statement, but records nothing in the transaction or in the statistics.
    fn place_unrecorded(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        (query, text): Statement<'_>,
        on_route: impl FnOnce(&Route),
    ) -> Placement {
        self.note_demand(core.state.rules(ctx, query, text).demand());
        self.positions.is_explained = true;
        let replaced = core.state.replace_executes(&core.requests, query);
        let placed = replaced.as_deref().unwrap_or(query);
        let placement = self.place_statement(ctx, core, placed, text, |_, route| on_route(route));
        self.positions.is_explained = false;
        placement
    }

    /// Returns the rule that has overruled the draw for a load-balanced read. If the primary was drawn, but would have got the
    /// read after any other draw, too, the rule that keeps it from the standbys says more.
    fn reason_of_choice(&self, ctx: &Ctx<'_>, trials: &Trials) -> Option<Reason> {
        let own = self.session_node.or(ctx.view.main).map(|drawn| (drawn, self.rule));
        let others = trials.diverted.iter().filter(|_| trials.has_only(ctx.view.primary));
        own.into_iter()
            .chain(others.map(|(drawn, rule)| (*drawn, *rule)))
            .find_map(|(drawn, rule)| Reason::of_node_choice(rule, drawn))
    }

    /// Repeats the choice for each node that load balancing can draw.
    fn run_trials(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        statement: Statement<'_>,
        positions: Positions<'_>,
    ) -> Result<Trials, InfoQuery> {
        let drawable: Vec<NodeId> = ctx
            .view
            .nodes
            .iter()
            .map(|node| node.id)
            .filter(|node| self.may_draw(ctx, core, *node))
            .collect();
        // Where a retry must get the same node, the number of the session takes the place of a random number.
        let numbers = match positions {
            Positions::OfThisSession => ctx.client.number()..=ctx.client.number(),
            Positions::OfAnySession(_) => 0..=ctx.view.nodes.len() as u64,
        };
        let mut trials = Trials::default();
        for number in numbers {
            ctx.client.set_number(number);
            for drawn in drawable.iter().copied() {
                // A read that may wait asks its standbys in turn, and each trial begins that round anew.
                restart_round(ctx);
                // A trial has no earlier reads, so that `monotonic_reads` neither holds it back nor remembers it.
                let mut trial = NodeChooser {
                    session_node: Some(drawn),
                    statement_node: Some(drawn),
                    redirect_preference: self.redirect_preference.clone(),
                    arrival: std::mem::take(&mut self.arrival),
                    ..NodeChooser::default()
                };
                let result = trial.finish_trial(ctx, core, statement, positions, &mut trials);
                self.arrival = trial.arrival;
                result?;
            }
        }
        Ok(trials)
    }

    /// Chooses the node with the chooser of a trial, and adds the result to `trials`.
    fn finish_trial(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        statement: Statement<'_>,
        positions: Positions<'_>,
        trials: &mut Trials,
    ) -> Result<(), InfoQuery> {
        let drawn = self.session_node;
        let mut placement = self.place_unrecorded(ctx, core, statement, |_| {});
        if let (Placement::QueryCatalog(info_query), Positions::OfAnySession(is_new)) =
            (&placement, positions)
        {
            if is_new(info_query) {
                return Err(info_query.clone());
            }
            self.positions.is_done = true;
            placement = self.place_unrecorded(ctx, core, statement, |_| {});
        }
        match placement {
            Placement::Node { node, .. } => {
                trials.candidates.insert(node);
                // If the standby does not catch up in time, the primary runs the read.
                if self.rule == Reason::CatchUp.rule_number() && self.has_spared_primary {
                    trials.candidates.extend(core.state.write_node(ctx));
                }
                trials.diverted.extend(drawn.filter(|drawn| *drawn != node).map(|drawn| (drawn, self.rule)));
            }
            Placement::NoNode | Placement::Halt(Halt::Reject(_)) => {}
            // The answer would decide between the standbys that the read aims at, and the primary.
            Placement::QueryCatalog(_) | Placement::Halt(_) => {
                let demand = core.state.rules(ctx, statement.0, statement.1).demand();
                trials.candidates.extend(core.state.write_node(ctx).filter(|_| !demand.excludes_primary));
                if demand.is_empty() {
                    trials.candidates.extend(drawn);
                } else {
                    let demanded = demand.candidates(&ctx.view, &ctx.routes, &|_| true);
                    trials.candidates.extend(demanded.iter().map(|it| it.node));
                }
                if let Placement::QueryCatalog(InfoQuery::ReplayLsn(standby, _)) = placement {
                    trials.candidates.insert(standby);
                }
            }
        }
        Ok(())
    }

    /// True if `choose_load_balance_node` can return this node.
    fn may_draw(&self, ctx: &Ctx<'_>, core: &Core, node: NodeId) -> bool {
        let preference = self.redirect_preference.as_deref().copied();
        let is_allowed = |node| {
            core.servers.is_node_usable(ctx, node)
                && route::may_keep_balance_node(&ctx.view, &ctx.routes, preference, node)
        };
        // A draw by weight takes a lagging standby like any other. An algorithm that compares the nodes leaves it out, unless a
        // redirect list names it, or no other standby remains.
        let is_left_out = || {
            let current: Vec<_> =
                route::candidates(&ctx.view, &ctx.routes, &|it| is_allowed(it.id)).collect();
            ctx.shared.compares_nodes()
                && lag_of(ctx, node).is_some()
                && preference.is_none_or(|it| it.to != RedirectTo::Node(node))
                && route::has_standby(&ctx.view, &current)
        };
        is_allowed(node) && !is_left_out()
    }
}

/// Returns a line for each node that is not a candidate.
fn explain_other_nodes(
    ctx: &Ctx<'_>,
    core: &Core,
    (query, text): Statement<'_>,
    trials: &Trials,
) -> Vec<String> {
    let named = core.state.rules(ctx, query, text).demand().nodes;
    let has_named_candidate =
        named.is_some_and(|nodes| nodes.iter().any(|it| trials.candidates.contains(&it)));
    let describe = |rule: u8, node: NodeId| {
        Reason::of_node_choice(rule, node)
            .map_or_else(|| route::describe_rule(0), |reason| reason.to_string())
    };
    let why = |node: &NodeView| match trials.diverted.get(&node.id) {
        _ if !node.usable => ctx.why_unusable(node.id),
        _ if !core.servers.is_node_responsive(ctx, node.id) => "it does not respond".to_owned(),
        _ if named.is_some_and(|nodes| !nodes.contains(node.id)) => Reason::OperatorRoute.to_string(),
        Some(rule) => describe(*rule, node.id),
        // A rule can name a node that is never drawn, so that it has no trial of its own.
        None if named.is_some() && !has_named_candidate => {
            lag_of(ctx, node.id).unwrap_or(Reason::NoRuleNode).to_string()
        }
        None if !ctx.config.may_read_on(node.id) => "database_nodes does not list it".to_owned(),
        None if !node.shares_reads() => "its weight is 0".to_owned(),
        None if let Some(reason) = lag_of(ctx, node.id) => reason.to_string(),
        None => "a redirect preference list sends the reads elsewhere".to_owned(),
    };
    let others = ctx.view.nodes.iter().filter(|it| !it.is_removed && !trials.candidates.contains(&it.id));
    others.map(|node| format!("node {}: {}", node.id, why(node))).collect()
}

impl Trials {
    fn has_only(&self, node: Option<NodeId>) -> bool {
        self.candidates.iter().copied().eq(node)
    }
}

/// Returns the report for a statement that `admit_statement` would reject.
fn refusal(ctx: &Ctx<'_>, core: &Core, (query, text): Statement<'_>) -> Option<RouteReport> {
    let rules = core.state.rules(ctx, query, text);
    if rules.is_blocked() {
        return Some(RouteReport::rejected("operator_reject", rules.rejection_text()));
    }
    ctx.client.read_only_refusal(query).map(|text| RouteReport::rejected("read_only_bypass", text.to_owned()))
}

/// Returns the reason if the replication delay of a usable node diverts its reads.
fn lag_of(ctx: &Ctx<'_>, node: NodeId) -> Option<Reason> {
    Some(route::node_for_read(&ctx.view, &ctx.routes, node).1).filter(|it| *it != Reason::BalanceNode)
}

/// Returns the scores of adaptive load balancing for these nodes; none if it is off.
fn scores(ctx: &Ctx<'_>, nodes: &[NodeId], (query, text): Statement<'_>) -> Vec<NodeScore> {
    let shared = &*ctx.shared;
    let model = route::adaptive_model(&shared.segment).filter(|_| ctx.routes.must_measure_statements());
    let Some(model) = model else { return Vec::new() };
    let is_listed = |node: &NodeView| nodes.contains(&node.id);
    let candidates: Vec<_> = route::candidates(&ctx.view, &ctx.routes, &is_listed).collect();
    let scores = model.scores(&ctx.routes.adaptive, &candidates, shared.class(query, text), shared.micros());
    scores.into_iter().map(NodeScore::from).collect()
}
