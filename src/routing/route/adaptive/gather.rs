//! Gathers long reads on as few standbys as can carry them.
//!
//! A report evicts the cached pages of its server, competes with short queries for the processors, and can hold up the replay of
//! WAL. So it should leave the primary alone, and disturb only one standby. All workers and instances fill the standbys in the same
//! order, and so agree without any coordination.

use std::time::Duration;

use super::choose::HEADROOM;
use super::decaying_mean::Mean;
use super::estimate::{Estimate, LONG_COST_RATIO};
use super::layout::Model;
use super::{AdaptiveSettings, Candidate, StatementClass};
use base::types::NodeId;

/// Part of the capacity of a standby that long reads fill before they use the next one.
const FILLED_PART: f32 = 0.5;
/// A standby that needs this multiple of the time of the fastest node gets no long reads.
const SLOW_RATIO: f32 = 2.0;
/// The same for the measured times of the read itself. They are few, and vary with its parameters.
const OWN_SLOW_RATIO: f32 = 3.0;
/// Nor does a standby with a lower health.
const MIN_HEALTH: f32 = 0.9;

impl Model<'_> {
    /// Returns the standbys among the candidates that should run a read of this duration, the best one first. If the result is
    /// empty, the read should be balanced like any other.
    pub fn gather(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        primary: Option<NodeId>,
        (class, duration): (StatementClass, Duration),
        now: u64,
    ) -> Vec<NodeId> {
        let own_slot = self.own_slot(class);
        let own_time = |node: NodeId| {
            let mean = Mean::load(own_slot.as_ref()?.on.get(node)?);
            (mean.weight > 0.0).then_some(mean.mean)
        };
        let class = self.class_view(class, now, settings.time_constant);
        let estimate = |candidate: &Candidate| {
            let mut estimate = Estimate::default();
            self.estimate(settings, &class, candidate.node, now, &mut estimate)
                .then_some((*candidate, estimate))
        };
        let mut nodes: Vec<_> = candidates.iter().filter_map(estimate).collect();

        // Slow and failing standbys are avoided as for any read.
        let time = |it: &Estimate| it.service * it.slowdown + it.overdue_time;
        let fastest = nodes.iter().map(|(_, it)| time(it)).fold(f32::INFINITY, f32::min);
        nodes.retain(|(candidate, it)| {
            Some(candidate.node) != primary && it.health >= MIN_HEALTH && time(it) <= SLOW_RATIO * fastest
        });

        let least = candidates.iter().filter_map(|it| own_time(it.node)).fold(f32::INFINITY, f32::min);
        nodes.retain(|(it, _)| own_time(it.node).is_none_or(|time| time <= OWN_SLOW_RATIO * least));

        // If the typical statement is long, too, there are no short ones to protect, and a full cluster needs its primary.
        let is_unusual =
            duration.as_micros() as f32 > LONG_COST_RATIO * Mean::load(self.typical()).mean.exp2();
        let load = |it: &Estimate| {
            let running = if is_unusual { it.concurrency.long } else { it.concurrency.count() };
            // A capacity is only known to be a limit once statements have waited there.
            let headroom = if it.is_clearly_saturated(now, settings.time_constant) { 0.0 } else { HEADROOM };
            running / (FILLED_PART * (it.capacity + headroom)).floor().max(1.0)
        };
        nodes.retain(|(_, it)| is_unusual || load(it) < 1.0);

        // Standbys with room come first, by weight and then by number. Full ones follow by their load. But each
        // standby runs the read once, or we would never learn that it is long only on the first one.
        let rank = |it: &Estimate| if load(it) < 1.0 { 0.0 } else { load(it) };
        nodes.sort_by(|(a, of_a), (b, of_b)| {
            rank(of_a)
                .total_cmp(&rank(of_b))
                .then(own_time(a.node).is_some().cmp(&own_time(b.node).is_some()))
                .then(b.weight.total_cmp(&a.weight))
        });
        nodes.into_iter().map(|(candidate, _)| candidate.node).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::route::adaptive::{ChoiceReason, Outcome};

    #[test]
    fn reports_fill_one_healthy_standby_after_the_other() {
        let words: Vec<_> = (0..Model::words_needed(1, 4)).map(|_| AtomicU64::new(0)).collect();
        let (model, settings) = (Model::new(&words, 1, 4).unwrap(), AdaptiveSettings::default());
        let [short, report] = [1, 2].map(|key| StatementClass { key: key << 32, size: key as u8 });
        let begin = |node, class| model.begin(&settings, 0, node, class, ChoiceReason::Given, 1);
        let run =
            |node, class, micros, outcome| model.end(&settings, 0, begin(node, class), micros, outcome, 1);
        for node in [0, 1, 2, 3].repeat(30) {
            run(node, short, 500, if node == 3 { Outcome::Lost } else { Outcome::Ok });
        }
        run(0, report, 3_000_000, Outcome::Ok);

        let candidates = [0, 1, 2, 3].map(|node| Candidate { node, weight: 1.0, relative_delay: 0.0 });
        let gather = || model.gather(&settings, &candidates, Some(0), (report, Duration::from_secs(3)), 1);
        run(1, report, 3_000_000, Outcome::Ok);
        assert_eq!(gather(), [2, 1], "node 2 has never run it");
        run(2, report, 3_000_000, Outcome::Ok);
        assert_eq!(gather(), [1, 2]);
        let _first = begin(1, report);
        assert_eq!(gather(), [1, 2]);
        let _more = [(); 4].map(|()| begin(1, report));
        assert_eq!(gather(), [2, 1]);
        let _others = [(); 9].map(|()| begin(2, report));
        assert_eq!(gather(), [1, 2], "full standbys still keep reports off the primary");
    }
}
