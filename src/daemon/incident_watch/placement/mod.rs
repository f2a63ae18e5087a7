//! Runs the rounds in which the placement of the data is learned. `routing/route/placement/learner.rs` has the decisions.

mod queries;

use std::time::Instant;

use crate::service::background_tasks::BackgroundTasks;
use crate::service::server_activity;
use admin::ipc::child_context::ChildContext;
use auth::pool_passwd;
use routing::route::placement::{Answers, Learner, Traffic};
use state::config::CachePlacement;
use state::shm::PlacementState;
use state::view::ClusterView;

pub(super) struct PlacementWatch {
    learner: Learner,
    query: BackgroundTasks<Answers>,
    is_querying: bool,
}

impl PlacementWatch {
    pub(super) fn new(context: &ChildContext) -> PlacementWatch {
        let learner = Learner::new(context.segment.placement, Instant::now());
        PlacementWatch { learner, query: BackgroundTasks::new(), is_querying: false }
    }

    /// Ends the running round if the servers have answered, and begins the next one if it is due.
    pub(super) fn advance(&mut self, context: &ChildContext, now: Instant) {
        let ChildContext { segment, config, files, .. } = context;
        let mode = config.cache_placement();
        if let Some(answers) = self.query.next_result() {
            self.is_querying = false;
            let was_active = segment.placement.state() == PlacementState::Active;
            self.learner.end_round(mode, &ClusterView::snapshot(segment, config), answers);
            let state = segment.placement.state();
            if mode == CachePlacement::On && was_active != (state == PlacementState::Active) {
                let change = if was_active { "ended" } else { "started" };
                base::log!(Log, "cache placement has {change}: {}", admin::placement_reason(mode, state));
            }
        }
        if self.is_querying || !self.learner.is_due(mode, now) {
            return;
        }

        let traffic = |node| Traffic {
            reads: segment.counters.node_totals(node).select,
            micros: segment.traffic.micros(node),
        };
        let traffic = config.backends().iter().map(|it| (it.id, traffic(it.id))).collect();
        let Some(questions) = self.learner.begin_round(mode, traffic, now) else { return };
        let (segment, config, files) = (*segment, config.clone(), files.clone());
        let run_queries = move || {
            // In the thread, because the disk may hang.
            let passwords = pool_passwd::load(files.pool_passwd.as_deref(), &files.key).0;
            queries::ask(&server_activity::logins(&config, &segment, &passwords), questions)
        };
        self.is_querying = self.query.start("placement".to_owned(), run_queries).is_ok();
    }
}
