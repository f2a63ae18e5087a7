//! Decides whether a prepared read was slow because of a bad generic plan, or because the whole server has stalled. Pure.
//!
//! Automatic preparation (`preparation.rs`) stops preparing a read for a while if its prepared form was slow. But a
//! checkpoint, a slow disk, a lock or a paused virtual machine can delay every statement for a moment. If such a stall
//! counted against the prepared form, the server would have to plan all its reads again for many seconds afterwards. So a
//! slow execution is [attributed to a stall](super::preparation::Preparation::attribute_delay_to_stall) in two cases:
//!
//! * The read finds one row of a single table by a unique key, so its parameter values cannot have made it slow.
//! * Most of its wait falls into a *response gap*, a time in which the node has answered no request at all, and a different
//!   request has waited through that gap for about as long. A bad plan does not look like that: while it runs, the server
//!   keeps answering other requests.
//!
//! ```text
//! bad plan   A ─────────────────────┤        stall   A ─────────────────────┤
//!            B ─┤ ─┤ ─┤ ─┤ ─┤ ─┤ ─┤                  B ─┤ ───────────────────┤
//! ```
//!
//! When the answer to A arrives, nothing is known about B yet. So the delay of A counts against its plan at first, and is
//! taken back when the answer to B arrives. Each worker sees only its own requests. If A was the only one and is no such
//! lookup, there is no evidence of a stall, and the delay counts.

use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use super::preparation::{NOISE, Wait};
use super::route_cache::RouteEntry;
use base::types::NodeId;

/// What a worker process knows about the recent answers of each node, that is, of each PostgreSQL server.
#[derive(Default)]
pub struct Stalls(Vec<Answers>);

/// The recent answers of one node.
struct Answers {
    node: NodeId,
    /// When the last answer has arrived.
    last: Instant,
    gap: Option<ResponseGap>,
}

/// The last period longer than [`NOISE`] in which a node has answered nothing. That alone does not prove a stall, because
/// the node may simply have been idle.
struct ResponseGap {
    length: Duration,
    end: Instant,
    /// The longest time for which a request has waited within the gap, and the hash of that request's statement and values.
    longest: Option<(Duration, Option<u64>)>,
    /// True once two different requests have waited through the gap.
    is_stall: bool,
    /// Prepared reads that have waited through the gap. Their delays are taken back if it turns out to be a stall.
    delayed: Vec<(Weak<RouteEntry>, Wait)>,
}

impl ResponseGap {
    /// Returns how much of a wait lies within the gap. Returns `None` if that is less than three quarters of the wait,
    /// because the request would then have been slow without the gap, too.
    fn overlap_with(&self, wait: Wait) -> Option<Duration> {
        let after_end = wait.end.saturating_duration_since(self.end);
        let overlap = wait.total.saturating_sub(after_end).min(self.length);
        (overlap >= wait.total / 4 * 3).then_some(overlap)
    }

    /// True while more answers that the gap has delayed may arrive. After a stall, a busy server needs a moment to send them
    /// all.
    fn is_recent(&self, now: Instant) -> bool {
        self.longest.is_some_and(|(overlap, _)| now.saturating_duration_since(self.end) < overlap / 3)
    }
}

impl Stalls {
    /// Records that a node has answered a request of any kind, and detects stalls from these answers. A pipeline, or a batch
    /// of reads that several sessions send together, counts as one request, since one slow read delays all the others in it.
    ///
    /// `values` is a hash of the statement and its parameters, if the request is or begins with an automatically prepared
    /// read.
    #[inline]
    pub fn note_answer(&mut self, node: NodeId, wait: Wait, values: Option<u64>) {
        let Some(answers) = self.0.iter_mut().find(|it| it.node == node) else {
            return self.0.push(Answers { node, last: wait.end, gap: None });
        };

        // A long time since the previous answer is a new gap. But while the answers that the last gap has delayed are still
        // coming in, that gap is kept, or its second request could not confirm it.
        let length = wait.end.saturating_duration_since(answers.last);
        answers.last = wait.end;
        if is_long(length) && !answers.gap.as_ref().is_some_and(|it| it.is_recent(wait.end)) {
            answers.gap = Some(ResponseGap {
                length,
                end: wait.end,
                longest: None,
                is_stall: false,
                delayed: Vec::new(),
            });
        }

        // If this request has waited through the gap, compare it with the longest wait so far.
        if is_long(wait.total)
            && let Some(gap) = &mut answers.gap
            && let Some(overlap) = gap.overlap_with(wait)
        {
            // Two waits of similar length show a stall. They must not be for the same statement with the same values,
            // because a bad plan would delay both of those equally.
            let is_confirmed = gap.longest.is_some_and(|(other_overlap, other_values)| {
                (values.is_none() || values != other_values)
                    && overlap.min(other_overlap) >= overlap.max(other_overlap) / 2
            });
            gap.longest = gap.longest.max(Some((overlap, values)));
            if is_confirmed {
                gap.is_stall = true;
                for (entry, wait) in gap.delayed.drain(..) {
                    if let Some(entry) = entry.upgrade() {
                        entry.preparation.borrow_mut().attribute_delay_to_stall(wait);
                    }
                }
            }
        }
    }

    /// Takes back the delay of a slow prepared execution if a stall explains it. If the stall is not confirmed yet,
    /// remembers the execution so that `note_answer` can do that later.
    ///
    /// Call it after `note_answer` for the same request, and after `Preparation::note_prepared`.
    #[inline]
    pub fn note_prepared_read(&mut self, node: NodeId, wait: Wait, entry: &Rc<RouteEntry>) {
        if !is_long(wait.total) {
            return;
        }
        if entry.effects.is_key_lookup {
            return entry.preparation.borrow_mut().attribute_delay_to_stall(wait);
        }
        if let Some(Answers { gap: Some(gap), .. }) = self.0.iter_mut().find(|it| it.node == node)
            && gap.overlap_with(wait).is_some()
        {
            if gap.is_stall {
                entry.preparation.borrow_mut().attribute_delay_to_stall(wait);
            } else {
                gap.delayed.push((Rc::downgrade(entry), wait));
            }
        }
    }
}

/// True if a time is too long to be explained by a busy machine alone.
#[inline]
fn is_long(time: Duration) -> bool {
    time.as_secs_f32() > NOISE
}

#[cfg(test)]
mod tests {
    use state::shm::Unprepared;

    use super::*;

    const STALL: Duration = Duration::from_millis(200);

    /// A read that takes 1 ms as its original text and 0.5 ms when it is prepared, in virtual time.
    struct Scene {
        entry: Rc<RouteEntry>,
        stalls: Stalls,
        now: Instant,
        last_values: u64,
    }

    impl Scene {
        /// Returns the scene after this many executions.
        fn after(executions: u32, is_key_lookup: bool) -> Scene {
            let mut entry = RouteEntry::batched_read(1, 1);
            Rc::get_mut(&mut entry).unwrap().effects.is_key_lookup = is_key_lookup;
            let mut scene = Scene { entry, stalls: Stalls::default(), now: Instant::now(), last_values: 0 };
            scene.run(executions);
            scene
        }

        /// Runs the read with new values each time, and returns how often it was prepared.
        fn run(&mut self, executions: u32) -> u32 {
            let mut prepared = 0;
            for _ in 0..executions {
                if self.entry.preparation.borrow().unprepared_reason().is_some() {
                    self.now += Duration::from_millis(1);
                    self.entry.preparation.borrow_mut().note_original(Duration::from_millis(1), 1);
                } else {
                    self.delay(Duration::from_micros(500), 1, 1);
                    prepared += 1;
                }
            }
            prepared
        }

        /// Lets time pass, and then answers requests that have waited for all of it, with this many reads in each.
        fn delay(&mut self, total: Duration, requests: u32, reads: u32) {
            self.now += total;
            for _ in 0..requests {
                self.last_values += 1;
                self.answer(total, reads, self.last_values);
            }
        }

        fn answer(&mut self, total: Duration, reads: u32, values: u64) {
            let wait = Wait { end: self.now, total, reads };
            self.stalls.note_answer(0, wait, Some(values));
            for _ in 0..reads {
                self.entry.preparation.borrow_mut().note_prepared(wait.share(), reads, values);
                self.stalls.note_prepared_read(0, wait, &self.entry);
            }
        }

        /// Lets time pass, and then answers another statement that has waited for `total`.
        fn answer_other(&mut self, node: NodeId, after: Duration, total: Duration) {
            self.now += after;
            self.stalls.note_answer(node, Wait { end: self.now, total, reads: 1 }, None);
        }

        /// True if the next executions are not prepared, and lead to a pause.
        fn is_given_up(&mut self) -> bool {
            self.run(20) == 0
                && self.entry.preparation.borrow().unprepared_reason() == Some(Unprepared::Slower)
        }
    }

    #[test]
    fn reads_stay_prepared_if_the_server_stalls_regularly() {
        for (is_lookup, requests, reads) in
            [(true, 1, 1), (true, 16, 1), (true, 1, 8), (false, 2, 1), (false, 16, 1), (false, 4, 8)]
        {
            let mut scene = Scene::after(1000, is_lookup);
            for _ in 0..5 {
                scene.delay(STALL, requests, reads);
                assert!(scene.run(20_000) > 19_600, "{is_lookup} {requests} {reads}");
            }
        }
    }

    #[test]
    fn stall_replaces_the_statement_only_once() {
        let mut scene = Scene::after(1000, true);
        scene.delay(STALL, 16, 1);
        assert_eq!(scene.entry.preparation.borrow().plan_generation(), 1);
        assert_eq!(scene.run(100), 100);
        // The credit pays for a short delay.
        scene.run(1000);
        scene.delay(Duration::from_millis(30), 1, 1);
        assert!(!scene.is_given_up());
        assert_eq!(scene.entry.preparation.borrow().plan_generation(), 1);
    }

    #[test]
    fn bad_plan_of_a_read_by_key_is_given_up() {
        let mut scene = Scene::after(50, true);
        scene.delay(STALL, 1, 1);
        assert!(scene.is_given_up(), "bad from the start");

        // The plan turns bad, and so does each new one after some executions with custom plans.
        for (custom_plans, slow_rounds) in [(5, 2), (200, 3)] {
            let mut scene = Scene::after(1000, true);
            scene.delay(STALL, 8, 1);
            for _ in 1..slow_rounds {
                scene.run(custom_plans);
                scene.delay(STALL, 8, 1);
            }
            assert!(scene.is_given_up(), "{custom_plans}");
        }
    }

    #[test]
    fn stall_is_confirmed_only_by_a_similar_delay() {
        let millis = Duration::from_millis;
        for (node, after, total, is_stall) in [
            (0, 0, 200, true),
            (0, 30, 210, true),
            (1, 0, 200, false),
            (0, 0, 30, false),
            (0, 0, 5000, false),
            (0, 100, 300, false),
        ] {
            let mut scene = Scene::after(1000, false);
            scene.delay(STALL, 1, 1);
            scene.answer_other(node, millis(after), millis(total));
            assert_eq!(scene.is_given_up(), !is_stall, "{node} {after} {total}");
        }
    }

    #[test]
    fn slow_values_are_given_up_after_one_execution() {
        let mut scene = Scene::after(1000, false);
        scene.delay(STALL, 1, 8);
        assert!(scene.is_given_up(), "in a batch");

        let mut scene = Scene::after(1000, false);
        scene.now += STALL;
        scene.answer(STALL, 1, 0);
        scene.answer(STALL, 1, 0);
        assert!(scene.is_given_up(), "for two clients");

        let mut scene = Scene::after(1000, false);
        for _ in 0..20 {
            scene.answer_other(0, STALL / 20, STALL / 20);
        }
        scene.answer(STALL, 1, 0);
        scene.answer(STALL, 1, 1);
        assert!(scene.is_given_up(), "while the node answers others");
    }
}
