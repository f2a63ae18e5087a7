//! Finds nodes that have become slow.
//!
//! Each probe judges only the fastest read of a node, because a busy host delays some reads but not all. That read is
//! compared with its own class of statements, so their mix does not matter. It must be much slower than the class was on this
//! node, which excludes a distant node. It must also be much slower than on another node, which excludes a bad plan.

use std::collections::BTreeMap;

use super::Now;
use super::episodes::Episodes;
use base::types::NodeId;
use routing::route::adaptive::{AdaptiveSettings, ClassTimes, Model, NodeSpeed};
use state::shm::{EventKind, IncidentNote};

/// A much slower read exceeds both this factor and this additional time.
const MIN_FACTOR: f32 = 3.0;
const MIN_DELAY_MICROS: f32 = 40_000.0;

/// Probes with only slow reads that make an incident, if no fast read lies between them.
const MIN_SLOW_PROBES: u32 = 4;

/// Milliseconds for which a slow read counts. An avoided node gets reads only rarely.
const MAX_READ_AGE: u64 = 60_000;

/// Factor by which a usual time may rise with each probe. The first slow reads must not become the usual ones.
const MAX_USUAL_GROWTH: f32 = 1.01;

/// A slow read, and the time of its class on the best other node.
#[derive(Clone, Copy, Default)]
struct SlowRead {
    micros: f32,
    other: NodeId,
    other_micros: f32,
}

impl SlowRead {
    fn factor(&self) -> f32 {
        self.micros / self.other_micros.max(1.0)
    }
}

/// Slow reads without a fast one between them.
#[derive(Clone, Copy, Default)]
struct Streak {
    probes: u32,
    started_at: u64,
    seen_at: u64,
    last: SlowRead,
}

/// What is known about a node. It is forgotten when the node is no longer in use.
#[derive(Default)]
struct NodePast {
    /// Times of the classes that the model had before the streak.
    usual: ClassTimes,
    streak: Option<Streak>,
    is_fast: bool,
    total_reads: u64,
    /// Number of reads, halved with each probe.
    recent_reads: f64,
    /// Share of the reads in percent: now, and before the streak.
    share: f64,
    usual_share: f64,
}

impl NodePast {
    /// True if the read is much slower than usual; `None` if its class is too new to tell.
    fn has_slowed(&self, speed: &NodeSpeed) -> Option<bool> {
        match self.usual.get(&speed.class) {
            Some(usual) => Some(is_much_slower(speed.micros, *usual)),
            None => (speed.micros <= MIN_DELAY_MICROS).then_some(false),
        }
    }

    fn add(&mut self, speed: &NodeSpeed, slow_read: Option<SlowRead>, now: Now) {
        self.is_fast = self.has_slowed(speed) == Some(false);
        if self.is_fast {
            self.streak = None;
            self.usual_share = self.share;
        } else if let Some(last) = slow_read {
            let old = self.streak.unwrap_or(Streak { started_at: now.monotonic, ..Streak::default() });
            self.streak = Some(Streak { probes: old.probes + 1, seen_at: now.monotonic, last, ..old });
        }
        if self.streak.is_none() {
            let former = std::mem::replace(&mut self.usual, speed.means.clone());
            for (class, time) in &mut self.usual {
                if let Some(old) = former.get(class) {
                    *time = f32::min(*time, old * MAX_USUAL_GROWTH);
                }
            }
        }
    }
}

/// The figures of an incident. Shares are in percent.
#[derive(Default)]
struct Slowdown {
    read: SlowRead,
    usual_share: f64,
    share: f64,
}

/// Detector for slow nodes.
#[derive(Default)]
pub struct SlowNodeDetector {
    nodes: BTreeMap<NodeId, NodePast>,
    episodes: Episodes<NodeId, Slowdown>,
}

impl SlowNodeDetector {
    /// Takes the new measurements of the model. `reads` has the nodes in use, each with its reads since the start.
    pub fn update(
        &mut self,
        model: &Model<'_>,
        settings: &AdaptiveSettings,
        reads: &BTreeMap<NodeId, u64>,
        now: Now,
    ) -> Vec<IncidentNote> {
        self.nodes.retain(|node, _| reads.contains_key(node));
        let speeds: BTreeMap<NodeId, NodeSpeed> = reads
            .keys()
            .filter_map(|&node| Some((node, model.take_speed(settings, node, now.monotonic * 1000)?)))
            .collect();
        for (&node, speed) in &speeds {
            let slow_read = self.slow_read(node, &speeds);
            self.nodes.entry(node).or_default().add(speed, slow_read, now);
        }
        self.update_shares(reads);
        for (&node, past) in &mut self.nodes {
            past.streak = past.streak.filter(|streak| now.since(streak.seen_at) < MAX_READ_AGE);
            let streak = past.streak.filter(|streak| streak.probes >= MIN_SLOW_PROBES);
            let micros = past.streak.map(|streak| streak.last.micros);
            model.set_slowdown(node, micros, streak.map(|streak| streak.last.factor()));
            if let Some(streak) = streak {
                let known = self.episodes.observe(node, now.since(streak.started_at), now);
                let usual_share = past.usual_share.max(known.usual_share);
                *known = Slowdown { read: streak.last, usual_share, share: past.share };
            }
        }
        let nodes = &self.nodes;
        self.episodes.notes(now, |node, slowdown| Some(describe(*node, slowdown, nodes.get(node))))
    }

    /// Returns the fastest read of a node if it is slow, while another node is as fast as usual.
    fn slow_read(&self, node: NodeId, speeds: &BTreeMap<NodeId, NodeSpeed>) -> Option<SlowRead> {
        let has_slowed = |id: NodeId| -> Option<bool> { self.nodes.get(&id)?.has_slowed(speeds.get(&id)?) };
        let own = speeds.get(&node).filter(|_| has_slowed(node) == Some(true))?;
        let (other, other_micros) = speeds
            .iter()
            .filter(|(other, _)| has_slowed(**other) == Some(false))
            .filter_map(|(other, speed)| Some((*other, *speed.means.get(&own.class)?)))
            .min_by(|(_, a), (_, b)| f32::total_cmp(a, b))?;
        let read = SlowRead { micros: own.micros, other, other_micros };
        is_much_slower(own.micros, other_micros).then_some(read)
    }

    fn update_shares(&mut self, reads: &BTreeMap<NodeId, u64>) {
        for (&node, &total) in reads {
            let past = self.nodes.entry(node).or_default();
            let before = std::mem::replace(&mut past.total_reads, total);
            let added = if before == 0 { 0 } else { total.saturating_sub(before) };
            past.recent_reads = past.recent_reads / 2.0 + added as f64;
        }
        let all: f64 = self.nodes.values().map(|past| past.recent_reads).sum();
        for past in self.nodes.values_mut() {
            past.share = 100.0 * past.recent_reads / all.max(f64::MIN_POSITIVE);
        }
    }
}

fn is_much_slower(micros: f32, usual: f32) -> bool {
    micros > MIN_FACTOR * usual && micros > usual + MIN_DELAY_MICROS
}

fn describe(node: NodeId, slowdown: &Slowdown, past: Option<&NodePast>) -> IncidentNote {
    let Slowdown { read, usual_share, share } = slowdown;
    let end = match past {
        Some(past) if past.streak.is_some() => String::new(),
        Some(past) if past.is_fast => format!(" It is fast again, and has {:.0}%.", past.share),
        _ => " There are no more reads to compare.".to_owned(),
    };
    IncidentNote {
        kind: EventKind::NodeSlow,
        node: Some(node),
        subject: node.to_string(),
        summary: format!("node {node} answers {:.0} times slower than node {}", read.factor(), read.other),
        cause: format!(
            "A read took {:.1} ms instead of {:.1} ms. \
             Its share of the reads went from {usual_share:.0}% to {share:.0}%.{end}",
            read.micros / 1000.0,
            read.other_micros / 1000.0
        ),
        ..IncidentNote::default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use routing::route::adaptive::{ChoiceReason, Outcome, StatementClass};

    /// Returns the notes of 200 seconds, each with the health score of node 1. `world` takes a second and a node, and
    /// returns the class of its reads and their milliseconds.
    fn run(world: impl Fn(u64, NodeId) -> (u64, Vec<u64>)) -> Vec<(IncidentNote, f64)> {
        let words: Vec<AtomicU64> = (0..Model::words_needed(1, 2)).map(|_| AtomicU64::new(0)).collect();
        let model = Model::new(&words, 1, 2).unwrap();
        let settings = AdaptiveSettings::default();
        let mut detector = SlowNodeDetector::default();
        let mut reads: BTreeMap<NodeId, u64> = BTreeMap::from([(0, 0), (1, 0)]);
        let mut found = Vec::new();
        for at in 1..200_u64 {
            let micros = at * 1_000_000;
            for (&node, total) in &mut reads {
                let (key, times) = world(at, node);
                let class = StatementClass { key, size: 0 };
                for millis in times {
                    let read = model.begin(&settings, 0, node, class, ChoiceReason::Chosen, micros);
                    model.end(&settings, 0, read, millis * 1000, Outcome::Ok, micros);
                    *total += 1;
                }
            }
            let now = Now { monotonic: at * 1000, unix: at * 1000 };
            for note in detector.update(&model, &settings, &reads, now) {
                let shown = model.report(&settings, micros).nodes.remove(1);
                if found.is_empty() {
                    assert!(shown.avg_response_time >= 100.0 && shown.slowness >= 99.0, "{shown:?}");
                }
                found.push((note, shown.health_score));
            }
        }
        found
    }

    #[test]
    fn slow_node_is_one_incident_although_it_rarely_gets_a_read() {
        let found = run(|at, node| match (at, node) {
            (20..100, 1) => (1, vec![100; usize::from(at.is_multiple_of(10))]),
            _ => (1, vec![1; 50]),
        });
        assert!(found.iter().all(|(note, _)| note.started_at_millis == 20_000));
        let (last, health) = found.last().unwrap();
        assert!(found[0].1 < 0.02 && *health > 0.5, "{found:?}");
        assert_eq!(last.ended_at_millis, Some(99_000));
        assert_eq!(last.summary, "node 1 answers 100 times slower than node 0");
        assert!(last.cause.ends_with("from 50% to 0%. It is fast again, and has 49%."), "{last:?}");
    }

    #[test]
    fn incident_without_reads_does_not_claim_a_recovery() {
        let found = run(|at, node| match (at, node) {
            (20..30, 1) => (1, vec![100]),
            (30.., _) => (1, Vec::new()),
            _ => (1, vec![1; 50]),
        });
        let (last, _) = found.last().unwrap();
        assert!(last.ended_at_millis.is_some() && last.cause.ends_with("reads to compare."), "{last:?}");
    }

    #[test]
    fn distance_other_statements_and_noise_are_no_incident() {
        let distant =
            run(
                |at, node| {
                    if at < 50 { (1, vec![[500, 600][node]; 9]) } else { (2, vec![[1, 101][node]; 9]) }
                },
            );
        let weak =
            run(|at, node| if at < 50 { (1, vec![[1, 5][node]; 9]) } else { (2, vec![[50, 250][node]; 9]) });
        let bad_plan = run(|at, _| (1, vec![if at < 50 { 1 } else { 100 }; 9]));
        let noisy = run(|at, node| match (at % 10, node) {
            (4..7, 1) => (1, vec![3000]),
            (7.., 1) => (1, vec![200, 1, 200]),
            _ => (1, vec![1; 9]),
        });
        assert_eq!([distant.len(), weak.len(), bad_plan.len(), noisy.len()], [0; 4]);
    }
}
