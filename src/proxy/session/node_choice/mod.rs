//! Chooses the node for a statement, and remembers the node that the session has chosen for its reads.
//!
//! A read reaches a standby in three steps:
//!
//! 1. The routing rules (`routing::route::decide`) tell whether a standby may run it. `placement` calls them, and
//!    `cached_routes` reuses their result when the text comes again.
//! 2. `read_node` picks the load balance node, by weight or by measured speed.
//! 3. `positions` sends the read to the primary instead, unless that node is known to have the commits that the read must
//!    see.
//!
//! `steered_reads` replaces step 2 for long reads, and for those that an operator's rule directs. They may wait for a standby.
//!
//! The *write node* is the node of the open transaction, or else normally the primary. A *sync group* is a series of
//! extended-protocol messages up to a Sync, which PostgreSQL runs as one implicit transaction. A *move* is a change of the
//! session's standby under `monotonic_reads`. It may need queries for WAL positions, and to limit their number, the sessions of a
//! worker take *turns*. Until a session can move, it stays on its *home* node. A read that load balancing *prefers* on
//! a certain node needs no turn (`preferred_moves`).
//!
//! The *class* of a statement groups the texts that differ only in their literals. Adaptive load balancing measures the speed of
//! the nodes for each class.

mod cache_placement;
mod cached_routes;
mod catch_up;
mod conflicting_reads;
mod differing_standbys;
mod explain;
mod monotonic_reads;
mod notified;
mod placement;
mod positions;
mod preferred_moves;
mod primary_by_default;
mod resolved_route;
mod standby_homes;
mod steered_reads;
mod strict_reads;

use std::time::Duration;

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Servers;
use crate::session::on_demand::OnDemand;
use crate::session::worker_state::WorkerState;
use base::log;
use base::types::NodeId;
use monotonic_reads::ReadHistory;
use positions::PositionProgress;
use routing::route::adaptive::StatementClass;
use routing::route::{self, Preference, Reason};
use sql::ParsedQuery;
use state::view::NodeView;
use steered_reads::Demanded;
use strict_reads::Arrival;

pub(super) use cached_routes::{cached_route, has_plain_code};
pub(super) use catch_up::awaits_catch_up;
pub(super) use conflicting_reads::MarkedRead;
pub(super) use explain::{Positions, RouteExplanation};
pub(super) use placement::{Placement, apply_rule};
pub(super) use resolved_route::{Messages, ResolvedRoute};
pub(super) use strict_reads::is_strict_read;

/// How often the random choice is repeated to find a certain node, such as one with a free connection.
const DRAWS: usize = 16;
/// Time after which a read that waits for a connection may use another node.
const MOVE_AFTER: Duration = Duration::from_millis(500);

/// Load balancing decisions of a session.
#[derive(Default)]
pub(crate) struct NodeChooser {
    /// Node for reads, chosen per session or per statement.
    session_node: Option<NodeId>,
    /// Node chosen for the open request, so that neither a retry nor the Bind after a Parse chooses again.
    statement_node: Option<NodeId>,

    /// Number of the rule that chose the node for the last statement; see `Reason::rule_number`.
    rule: u8,
    positions: PositionProgress,
    /// What an operator's statement rule demands for the read. It is set again each time the statement is handled after a wait.
    demanded: Demanded,
    /// The last read would have run on the primary if it had not been steered to a standby, so it may be repeated there.
    has_spared_primary: bool,
    /// When the client's current input arrived, for the modes in which a read must see all earlier commits (`strict_reads`).
    arrival: OnDemand<Option<Arrival>>,
    /// What the session has read so far, for `monotonic_reads`.
    reads: OnDemand<ReadHistory>,
    /// The session's match in the redirect preference lists, which steer reads to certain nodes by user, database or application.
    redirect_preference: Option<Box<Preference>>,
}

impl NodeChooser {
    pub(crate) fn rule(&self) -> u8 {
        self.rule
    }

    #[inline]
    pub(crate) fn has_spared_primary(&self) -> bool {
        self.has_spared_primary
    }

    pub(crate) fn session_node(&self) -> Option<NodeId> {
        self.session_node
    }

    /// Forgets the node and the position queries of the last request, so that the next statement makes its own choice.
    #[inline]
    pub(crate) fn forget_placement(&mut self) {
        self.statement_node = None;
        self.allow_position_queries();
    }

    /// Looks up the session's user, database and application name in the redirect preference lists, and keeps the match for later
    /// choices of a load balance node.
    pub(crate) fn load_redirect_preference(&mut self, ctx: &Ctx<'_>) {
        let application = ctx.client.sent_application_name();
        self.redirect_preference = route::preference(
            &ctx.shared.common.routes,
            ctx.client.user(),
            &ctx.client.key().database,
            application,
        )
        .map(Box::new);
    }

    /// Returns the load balance node for a read of this class; `None` if the write node must serve it. This considers
    /// replication lag, but does not check whether the node has the particular commits that the read must see.
    #[inline(always)]
    pub(crate) fn read_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        class: StatementClass,
    ) -> Option<NodeId> {
        self.placed_read_node(ctx, core, class, None)
    }

    /// Like `read_node`. If the read is given, the node that should have its data in the cache is preferred.
    #[inline(always)]
    fn placed_read_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        class: StatementClass,
        read: Option<(&ParsedQuery, &[u8])>,
    ) -> Option<NodeId> {
        if let Some(node) = core.state.transaction_read_node(&ctx.routes) {
            // A transaction reads on one node. If that node is unavailable, the write node takes over: another standby may
            // lag behind.
            let is_available = core.has_snapshot_on(Some(node)) || core.servers.is_node_responsive(ctx, node);
            return is_available.then_some(node);
        }

        // Keep the node that was chosen for the session, or with `statement_level_load_balance` for this request, as long as
        // it is eligible. Otherwise choose again.
        let known = if ctx.routes.statement_level { self.statement_node } else { self.session_node };
        let preference = self.redirect_preference.as_deref().copied();
        let may_keep = |node| {
            core.servers.is_node_usable(ctx, node)
                && route::may_keep_balance_node(&ctx.view, &ctx.routes, preference, node)
        };
        if !known.is_some_and(may_keep) {
            let drawn = self
                .choose_load_balance_node(ctx, &core.servers, class, read)
                .filter(|node| core.servers.is_node_usable(ctx, *node));
            self.session_node = drawn;
            if ctx.routes.statement_level {
                self.statement_node = drawn;
            }
        } else {
            self.session_node = known;
        }
        let load_balance_node = self.session_node?;
        // Replication delay can divert this read. `session_node` stays, so later reads return when the standby has caught
        // up.
        let (node, reason): (NodeId, Reason) =
            route::node_for_read(&ctx.view, &ctx.routes, load_balance_node);
        self.rule = reason.rule_number();
        if node != load_balance_node {
            log_unbalanced_reason(&reason);
        }
        if log::enabled(log::Level::Debug1) {
            let line = log::Line::new(log::Level::Debug1, "selecting load balance node");
            line.detail(format!("selected backend id is {node}")).emit();
        }
        core.servers.is_node_usable(ctx, node).then_some(node)
    }

    /// Returns a standby for a client's WAIT FOR LSN. It prefers the load balance node, since the client waits in order to
    /// read there.
    fn standby_node(&mut self, ctx: &mut Ctx<'_>, core: &Core, class: StatementClass) -> Option<NodeId> {
        let read_node = self.read_node(ctx, core, class);
        let nodes = read_node.into_iter().chain(ctx.view.nodes.iter().map(|node| node.id));
        let mut standbys = nodes.filter(|node| Some(*node) != ctx.view.primary);
        standbys.find(|node| core.servers.is_node_responsive(ctx, *node))
    }

    /// Picks a load balance node for a statement of this class: by measured speed with adaptive load balancing, and
    /// otherwise at random by weight.
    fn choose_load_balance_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        servers: &Servers,
        class: StatementClass,
        read: Option<(&ParsedQuery, &[u8])>,
    ) -> Option<NodeId> {
        let spot = cache_placement::spot_of(ctx, read);
        let shared = &mut *ctx.shared;
        let number = shared.random.uniform();
        let preference = self.redirect_preference.as_deref().copied();
        let model = shared.compares_nodes().then(|| route::adaptive_model(&shared.segment)).flatten();
        let Some(model) = model else {
            return route::choose_by_weight(&ctx.view, &shared.common.routes, preference, number);
        };
        let micros = shared.micros();
        let mut choice = None;
        let view = &*ctx.view;
        let pool = &*ctx.pool;
        let WorkerState { common, random, scratch, now, placer, .. } = shared;
        let routes = &*common.routes;
        let scratch = scratch.candidates_mut();

        let draw = &mut |number: f64, is_allowed: &dyn Fn(&NodeView) -> bool| {
            scratch.clear();
            let is_allowed = |node: &NodeView| is_allowed(node) && !servers.is_avoided(*now, node.id);
            scratch.extend(route::candidates(view, routes, &is_allowed));
            if !route::has_standby(view, scratch) {
                return route::draw_by_weight(view, number, &is_allowed);
            }
            let random = &mut || random.bits();
            choice = match spot {
                // With fewer connections than workers, following each preference would pass a connection on for most reads.
                Some(spot) if placer.order(spot, scratch) && !servers.must_borrow(pool, scratch[0].node) => {
                    model.choose_first(&routes.adaptive, scratch, class, spot.part(), micros, random)
                }
                _ => model.choose(&routes.adaptive, scratch, class, micros, random),
            };
            choice.map(|choice| choice.node)
        };
        let node = route::choose_balance_node(view, routes, preference, number, draw);
        if let (Some(spot), Some(node)) = (spot, node) {
            placer.count(spot, node);
        }
        ctx.client.note_choice(choice);
        self.positions.is_preferred |= choice.is_some_and(|choice| choice.is_preferred);
        if let (Some(choice), Some(reads)) = (choice, self.reads.used_mut())
            && reads.home().is_some_and(|home| choice.explored || choice.is_far_worse(home))
        {
            // Move at once. Waiting for a turn would keep the session on a slow node, or skip the rare exploration of
            // another node.
            reads.leave_home();
        }
        node
    }

    /// Called while a read waits for a connection. If it has waited for `MOVE_AFTER` and all connections to its node are
    /// still in use, switches to a node that has a free one. Returns true if it has switched.
    pub(crate) fn leave_exhausted_node(&mut self, ctx: &mut Ctx<'_>, servers: &Servers) -> bool {
        if ctx.client.message().connection.duration(ctx.shared.now) < MOVE_AFTER
            || !self.session_node.is_some_and(|node| servers.is_exhausted(ctx, node))
        {
            return false;
        }
        for _ in 0..DRAWS {
            let drawn = self.choose_load_balance_node(ctx, servers, StatementClass::UNKNOWN, None);
            if drawn.is_some_and(|node| !servers.is_exhausted(ctx, node)) {
                self.session_node = drawn;
                self.statement_node = drawn;
                if let Some(reads) = self.reads.used_mut() {
                    reads.leave_home();
                }
                return true;
            }
        }
        false
    }

    /// Called when the session could not connect to a node. Its reads avoid that node for a while, and a transaction that
    /// was reading there continues on the write node.
    pub(crate) fn read_elsewhere(&mut self, ctx: &Ctx<'_>, core: &mut Core, node: NodeId) {
        self.give_up_move();
        if !core.servers.is_avoided(ctx.shared.now, node) {
            core.servers.avoid_node(ctx, node);
        }
        let write_node = core.state.write_node(ctx);
        if let Some(tx) = core.state.transaction_mut() {
            tx.leave_read_node(node, write_node);
        }
    }

    /// Chooses the load balance node of a new session, and returns it.
    pub(crate) fn choose_session_node(&mut self, ctx: &mut Ctx<'_>, servers: &Servers) -> Option<NodeId> {
        self.load_redirect_preference(ctx);
        self.session_node = self.choose_load_balance_node(ctx, servers, StatementClass::UNKNOWN, None);
        self.session_node
    }

    /// Called when a node is unreachable. If the request was querying WAL positions only in order to change its standby, it sends
    /// no more such queries, because that optional move is not worth a longer wait.
    pub(crate) fn give_up_move(&mut self) {
        self.positions.is_done |= self.positions.has_turn || self.open_move_wait().is_some();
    }
}

/// Logs why a read is not load balanced: pgpool-II's text, with the exact reason as DETAIL.
fn log_unbalanced_reason(reason: &Reason) {
    if log::enabled(log::Level::Debug1)
        && let Some(text) = reason.pgpool_log_text()
    {
        let line = log::Line::new(log::Level::Debug1, format!("could not load balance because {text}"));
        line.detail(reason.to_string()).emit();
    }
}
