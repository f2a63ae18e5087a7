//! Steers two kinds of load-balanced reads to certain nodes: those that an operator's rule directs, and those that are known to
//! take long, such as reports.
//!
//! An ordinary read runs on the primary at once if its standby lacks a commit, because waiting would cost more than the read. For a
//! report of three seconds, a wait of 200 ms hardly matters, and spares the primary a lot. So a steered read takes three steps:
//!
//! 1. `steered_nodes` lists its nodes: those of the rule (`routing/route/read_demand.rs`), in the order in which long reads gather
//!    on them (`routing/route/adaptive/gather.rs`).
//! 2. If the first node passes the usual check of the read guarantees (`positions.rs`), it runs the read. A rule that accepts a
//!    lag replaces this check.
//! 3. Otherwise the read waits for one of the standbys (`catch_up.rs`). If none catches up in time, the read runs on the primary,
//!    or fails if its rule excludes the primary.
//!
//! A standby can cancel a read for a conflict with recovery. A read that has waited would otherwise have run on the primary, so it
//! is repeated there, whatever the weights say. After such a conflict, the read is no longer steered for a while.

use std::time::Duration;

use super::catch_up::AwaitedStandbys;
use super::conflicting_reads::is_replay_blocked;
use super::differing_standbys::fitness_for;
use super::positions::Undecided;
use super::{MarkedRead, NodeChooser};
use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use routing::route::adaptive::{Algorithm, Candidate, StatementClass};
use routing::route::{self, Mode, NodeView, ReadDemand, Reason};
use sql::ParsedQuery;
use state::shm::LongRead;

/// The part of a [`ReadDemand`] that a session remembers for the statement that was routed last.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Demanded {
    #[default]
    Nothing,
    /// Any other demand than the following one.
    Nodes,
    Standby,
}

/// A read that may be steered.
struct SteeredRead {
    class: StatementClass,
    demand: ReadDemand,
    long: Option<LongRead>,
    /// How long it may wait for a standby.
    patience: Duration,
    /// The node that it would use without steering.
    usual: Option<NodeId>,
}

impl NodeChooser {
    /// Records what the rules of operators (`bctl rules`) demand for the next read.
    #[inline]
    pub(crate) fn note_demand(&mut self, demand: ReadDemand) {
        self.demanded = match demand {
            _ if demand.is_empty() => Demanded::Nothing,
            ReadDemand { uses_standby: true, uses_primary: false, .. } => Demanded::Standby,
            _ => Demanded::Nodes,
        };
    }

    /// Chooses the node for a load-balanced read. Arguments and results are those of `up_to_date_node`, which alone decides for
    /// a read that is not steered.
    #[inline(always)]
    pub(super) fn balanced_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        required_commit: u64,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<Option<NodeId>, Undecided> {
        self.has_spared_primary = self.has_spared_primary && core.requests.is_repeating_on_primary();
        let long = ctx.shared.segment.long_reads.get(query.fingerprint(text).key);
        if self.demanded == Demanded::Nothing && long.is_none() {
            return self.up_to_date_node(ctx, core, None, required_commit, query, text);
        }
        self.steer_read(ctx, core, long, required_commit, query, text)
    }

    #[cold]
    #[inline(never)]
    fn steer_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        long: Option<LongRead>,
        required_commit: u64,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<Option<NodeId>, Undecided> {
        let check = |chooser: &mut NodeChooser, ctx: &mut Ctx<'_>, wanted| {
            chooser.up_to_date_node(ctx, core, wanted, required_commit, query, text)
        };
        let Some(read) = self.steered_read(ctx, core, long, query, text) else {
            return check(self, ctx, None);
        };
        let SteeredRead { demand, patience, .. } = read;
        let write_node = core.state.write_node(ctx);
        if demand.uses_primary {
            self.rule = Reason::OperatorRoute.rule_number();
            return check(self, ctx, write_node);
        }

        let Some(mut nodes) = self.steered_nodes(ctx, core, &read) else { return check(self, ctx, None) };
        let is_fit = fitness_for(ctx, core, query);
        nodes.retain(|node| is_fit(ctx, *node));
        if nodes.is_empty() && demand.is_empty() {
            return check(self, ctx, None);
        }
        let first = nodes.first().copied();
        let rule = if demand.is_empty() { self.rule } else { Reason::OperatorRoute.rule_number() };
        self.rule = rule;
        if first.is_some() && first == ctx.view.primary {
            return Ok(first);
        }
        nodes.retain(|node| Some(*node) != ctx.view.primary);

        // The usual check is free if the standby is known to be current. But it knows nothing of an accepted lag, and relies on a
        // transaction staying on its node.
        let leaves_node =
            core.state.transaction_read_node(&ctx.routes).is_some_and(|node| Some(node) != first);
        let is_waiting = ctx.client.message().rare.catch_up.is_some();
        if first.is_some() && demand.max_lag.is_none() && !leaves_node && !is_waiting {
            let node = check(self, ctx, first)?;
            let is_worth_waiting = !patience.is_zero()
                && nodes.iter().any(|node| route::may_catch_up(&ctx.view, *node, patience));
            if node.is_some_and(|node| nodes.contains(&node)) {
                self.has_spared_primary = demand.is_empty() && read.usual == ctx.view.primary;
                return Ok(node);
            }
            if !demand.excludes_primary && (!is_worth_waiting || ctx.view.primary.is_none()) {
                return Ok(if demand.nodes.is_some() { write_node } else { node });
            }
        }

        let limit = match demand.excludes_primary {
            true => patience.max(ctx.config.failover_wait_timeout),
            false if nodes.is_empty() => Duration::ZERO,
            false => patience,
        };
        let head_start = if demand.max_lag.is_some() { Duration::ZERO } else { patience / 2 };
        let awaited = AwaitedStandbys { standbys: &nodes, head_start, limit, max_lag: demand.max_lag };
        if let Some(standby) = self.await_standby(ctx, core, awaited)? {
            self.has_spared_primary = !demand.excludes_primary && demand.max_lag.is_none();
            self.rule = if demand.max_lag.is_some() { rule } else { Reason::CatchUp.rule_number() };
            return Ok(Some(standby));
        }
        if demand.excludes_primary {
            self.rule = Reason::NoRuleNode.rule_number();
            return Err(Undecided::NoStandby);
        }
        let is_ruled_out = nodes.is_empty() || demand.max_lag.is_some();
        self.rule = if is_ruled_out { Reason::NoRuleNode } else { Reason::NotReplayed }.rule_number();
        Ok(write_node)
    }

    /// Collects the facts about a read. Returns `None` if it is not steered after all.
    fn steered_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        long: Option<LongRead>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<SteeredRead> {
        // `demanded` may belong to an earlier statement of a pipeline, whose accepted lag must not pass to this one.
        let demand = core.state.rules(ctx, query, text).demand();
        let fingerprint = query.fingerprint(text).key;
        let conflicts = &ctx.shared.segment.recovery_conflicts;
        let long = long.filter(|_| {
            ctx.routes.mode == Mode::StreamingReplication
                && !conflicts.is_marked(MarkedRead::Steered(fingerprint).key(ctx), ctx.shared.micros())
        });
        let patience = demand.patience(long, core.state.keeps_snapshot());
        if (demand.is_empty() && patience.is_zero())
            || ctx.client.is_read_only()
            || self.node_after_conflict(ctx, core, fingerprint).is_some()
            || self.keep_on_primary(ctx, core, query)
        {
            return None;
        }

        let class = ctx.shared.class(query, text);
        let usual = core.requests.sync_group_node().or_else(|| self.read_node(ctx, core, class));
        // Nothing can move a transaction away from its snapshot.
        let has_snapshot = core.has_snapshot_on(usual.or(core.state.write_node(ctx)));
        (!has_snapshot).then_some(SteeredRead { class, demand, long, patience, usual })
    }

    /// Returns the nodes for a read, the best one first. Returns `None` if load balancing should decide, and an empty list if it
    /// must not, although no node satisfies the rule.
    fn steered_nodes(&mut self, ctx: &Ctx<'_>, core: &Core, read: &SteeredRead) -> Option<Vec<NodeId>> {
        let SteeredRead { demand, usual, .. } = *read;
        let is_allowed = |node: &NodeView| core.servers.is_node_responsive(ctx, node.id);
        let is_standby = |node: &NodeId| Some(*node) != ctx.view.primary;

        // A sync group or a transaction stays on its node. Only a rule that excludes the primary takes a transaction away from
        // there, which READ COMMITTED allows: a BI tool often reads the catalog first.
        let group_node = core.requests.sync_group_node();
        if let Some(node) = group_node.or(core.state.transaction_read_node(&ctx.routes)) {
            if is_standby(&node) && core.servers.is_node_responsive(ctx, node) {
                return Some(vec![node]);
            }
            if !demand.excludes_primary || group_node.is_some() {
                return None;
            }
            if core.state.keeps_snapshot() {
                return Some(Vec::new());
            }
        }

        // Without a rule, a redirect list or a node for the whole session is respected.
        if demand.is_empty() {
            let may_gather = ctx.routes.statement_level && self.redirect_preference.is_none();
            let is_allowed = |node: &NodeView| may_gather && is_allowed(node);
            let candidates = route::candidates(&ctx.view, &ctx.routes, &is_allowed).collect();
            let gathered = gather(ctx, &best_candidates(ctx, candidates, read), read);
            if gathered.is_empty() {
                return usual.filter(is_standby).map(|node| vec![node]);
            }
            self.rule = Reason::LongRead.rule_number();
            return Some(gathered);
        }

        let candidates = best_candidates(ctx, demand.candidates(&ctx.view, &ctx.routes, &is_allowed), read);
        let mut nodes: Vec<NodeId> = candidates.iter().map(|it| it.node).collect();
        let redirected = usual.filter(|_| self.redirect_preference.is_some() && demand.nodes.is_none());
        if let Some(standby) = redirected.filter(is_standby) {
            return Some(vec![standby]);
        }
        // Unless the usual node is among them, choose by session number: a retry after a wait must get the same node.
        let first = gather(ctx, &candidates, read).first().copied().or(usual);
        let position = nodes.iter().position(|node| Some(*node) == first);
        let position = position.or((ctx.client.number() as usize).checked_rem(nodes.len()));
        nodes.rotate_left(position.unwrap_or(0));
        (!nodes.is_empty() || demand.nodes.is_some() || demand.excludes_primary).then_some(nodes)
    }
}

/// Removes the standbys whose replay waits for a lock, and then those that lag too much for the wait of a long read. Each step is
/// skipped if it would leave no standby.
fn best_candidates(ctx: &Ctx<'_>, mut candidates: Vec<Candidate>, read: &SteeredRead) -> Vec<Candidate> {
    let mut prefer = |is_good: &dyn Fn(NodeId) -> bool| {
        let is_primary = |it: &Candidate| Some(it.node) == ctx.view.primary;
        if candidates.iter().any(|it| !is_primary(it) && is_good(it.node)) {
            candidates.retain(|it| is_primary(it) || is_good(it.node));
        }
    };
    prefer(&|node| !is_replay_blocked(ctx, node));
    if !read.patience.is_zero() && read.demand.max_lag.is_none() {
        prefer(&|node| route::may_catch_up(&ctx.view, node, read.patience));
    }
    candidates
}

/// Returns the standbys on which a long read should gather. Other algorithms than `adaptive` keep the shares that they promise.
fn gather(ctx: &Ctx<'_>, candidates: &[Candidate], read: &SteeredRead) -> Vec<NodeId> {
    let settings = &ctx.routes.adaptive;
    let model =
        route::adaptive_model(&ctx.shared.segment).filter(|_| settings.algorithm() == Algorithm::Adaptive);
    let Some((model, long)) = model.zip(read.long) else { return Vec::new() };
    model.gather(settings, candidates, ctx.view.primary, (read.class, long.duration), ctx.shared.micros())
}
