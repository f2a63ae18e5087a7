//! Feeds adaptive load balancing (`route::adaptive`) with the session's statements, and chooses nodes by it.

use crate::cluster::view::NodeView;
use crate::route;
use crate::route::adaptive::{Outcome, RunningStatement, StatementClass};
use crate::session::Session;
use crate::session::context::{Ctx, WorkerState};
use crate::session::stats::Activity;
use crate::sql::ParsedQuery;
use crate::types::NodeId;

impl WorkerState {
    /// Returns the time of the current event in microseconds, on the clock that all processes share.
    pub fn micros(&self) -> u64 {
        let since = self.now.saturating_duration_since(self.clock.origin).as_micros();
        self.clock.origin_micros.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// Returns the class of similar statements, if load balancing needs it.
    pub(crate) fn class(&self, query: &ParsedQuery, text: &[u8]) -> StatementClass {
        if self.common.routes.must_measure_statements() {
            query.fingerprint(text).into()
        } else {
            StatementClass::UNKNOWN
        }
    }
}

impl Activity {
    /// Records that a node is unreachable.
    pub(crate) fn record_unreachable(&mut self, ctx: &Ctx<'_>, node: NodeId) {
        if let Some(ticket) = self.begin_measurement(ctx.shared, node, StatementClass::UNKNOWN) {
            end_measurement(ctx.shared, ticket, 0, Outcome::Lost);
        }
    }
}

impl Session {
    /// Chooses a load balance node for a statement of this class.
    pub(crate) fn choose_load_balance_node(
        &mut self,
        shared: &mut WorkerState,
        class: StatementClass,
    ) -> Option<NodeId> {
        let (model, micros) = (route::adaptive_model(&shared.segment), shared.micros());
        let WorkerState { view, common, random, scratch, now, .. } = shared;
        let (routes, scratch) = (&*common.routes, &mut scratch.candidates);
        let (number, mut choice) = (random.uniform(), None);
        let draw = &mut |number: f64, is_allowed: &dyn Fn(&NodeView) -> bool| {
            let Some(model) = model.filter(|_| routes.must_measure_statements()) else {
                return route::draw_by_weight(view, number, is_allowed);
            };
            scratch.clear();
            let is_allowed = |node: &NodeView| is_allowed(node) && !self.servers.is_avoided(*now, node.id);
            scratch.extend(route::candidates(view, routes, &is_allowed));
            choice = model.choose(&routes.adaptive, scratch, class, micros, &mut || random.bits());
            choice.map(|choice| choice.node)
        };
        let preference = self.balance.redirect_preference.as_deref().copied();
        let node = route::choose_balance_node(view, routes, preference, number, draw);
        self.activity.note_choice(choice);
        node
    }
}

/// Records duration and outcome of a statement.
pub(crate) fn end_measurement(shared: &WorkerState, ticket: RunningStatement, micros: u64, outcome: Outcome) {
    if let Some(model) = route::adaptive_model(&shared.segment) {
        model.end(&shared.common.routes.adaptive, shared.worker, ticket, micros, outcome, shared.micros());
    }
}

/// Removes a running statement without learning from it.
pub(crate) fn discard_measurement(shared: &WorkerState, ticket: RunningStatement) {
    if let Some(model) = route::adaptive_model(&shared.segment) {
        model.abandon(shared.worker, ticket);
    }
}
