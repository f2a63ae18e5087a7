//! Tells a stall of the server from a bad generic plan. Pure.
//!
//! A checkpoint, a slow disk, a lock or a paused virtual machine can delay every statement for a moment. If that counted against
//! the prepared form, each stall would make the server plan its reads again for many seconds. So a slow execution is
//! [excused](super::preparation::Preparation::excuse_delay) in two cases:
//!
//! * Unique keys bound the work of the read, so it cannot have been slow because of its values.
//! * The node has answered nothing for most of the wait, and has then also answered a different request that had waited about as
//!   long. While a bad plan runs, the server keeps answering other requests.
//!
//! ```text
//! bad plan   A ─────────────────────┤        stall   A ─────────────────────┤
//!            B ─┤ ─┤ ─┤ ─┤ ─┤ ─┤ ─┤                  B ─┤ ───────────────────┤
//! ```
//!
//! When A is answered, nothing is known about B yet. So the delay of A counts at first, and is taken back when B is answered.
//! Each worker sees only its own requests. If A is the only one and no key bounds it, its delay counts.

use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use super::preparation::{NOISE, Wait};
use super::route_cache::RouteEntry;
use base::types::NodeId;

/// What a worker knows about the recent answers of each node.
#[derive(Default)]
pub struct Stalls(Vec<Answers>);

struct Answers {
    node: NodeId,
    last: Instant,
    silence: Option<Silence>,
}

/// The last time in which a node has answered nothing for longer than [`NOISE`]. It may just have been idle.
struct Silence {
    length: Duration,
    end: Instant,
    /// The longest part of the silence for which a request has waited, and the values of that request.
    longest: Option<(Duration, Option<u64>)>,
    /// Two different requests have waited for it.
    is_stall: bool,
    /// Reads that are excused if it turns out to be a stall.
    delayed: Vec<(Weak<RouteEntry>, Wait)>,
}

impl Silence {
    /// Returns the part of a wait that lies within the silence; `None` unless that part explains three quarters of the wait.
    fn part_of(&self, wait: Wait) -> Option<Duration> {
        let after_end = wait.end.saturating_duration_since(self.end);
        let part = wait.total.saturating_sub(after_end).min(self.length);
        (part >= wait.total / 4 * 3).then_some(part)
    }

    /// True while further answers may arrive that it has delayed. A busy server needs a moment to send all of them.
    fn is_recent(&self, now: Instant) -> bool {
        self.longest.is_some_and(|(part, _)| now.saturating_duration_since(self.end) < part / 3)
    }
}

impl Stalls {
    /// Records the answer to any request. A batch or a pipeline is one request, since one slow read delays all the others in it.
    ///
    /// `values`: a hash of the statement and its parameters, if the request is or begins with an automatically prepared read.
    #[inline]
    pub fn note_answer(&mut self, node: NodeId, wait: Wait, values: Option<u64>) {
        let Some(answers) = self.0.iter_mut().find(|it| it.node == node) else {
            return self.0.push(Answers { node, last: wait.end, silence: None });
        };
        let length = wait.end.saturating_duration_since(answers.last);
        answers.last = wait.end;
        if is_long(length) && !answers.silence.as_ref().is_some_and(|it| it.is_recent(wait.end)) {
            answers.silence =
                Some(Silence { length, end: wait.end, longest: None, is_stall: false, delayed: Vec::new() });
        }
        if is_long(wait.total)
            && let Some(silence) = &mut answers.silence
            && let Some(part) = silence.part_of(wait)
        {
            // A bad plan is equally slow for two clients that send the same values, so those prove nothing.
            let is_confirmed = silence.longest.is_some_and(|(other_part, other_values)| {
                (values.is_none() || values != other_values)
                    && part.min(other_part) >= part.max(other_part) / 2
            });
            silence.longest = silence.longest.max(Some((part, values)));
            if is_confirmed {
                silence.is_stall = true;
                for (entry, wait) in silence.delayed.drain(..) {
                    if let Some(entry) = entry.upgrade() {
                        entry.preparation.borrow_mut().excuse_delay(wait);
                    }
                }
            }
        }
    }

    /// Excuses a prepared execution if a stall explains its wait, now or when that becomes known. Call it after `note_answer` for
    /// its request, and after `Preparation::note_prepared`.
    #[inline]
    pub fn note_prepared_read(&mut self, node: NodeId, wait: Wait, entry: &Rc<RouteEntry>) {
        if !is_long(wait.total) {
            return;
        }
        if entry.effects.is_bounded_by_keys {
            return entry.preparation.borrow_mut().excuse_delay(wait);
        }
        if let Some(Answers { silence: Some(silence), .. }) = self.0.iter_mut().find(|it| it.node == node)
            && silence.part_of(wait).is_some()
        {
            if silence.is_stall {
                entry.preparation.borrow_mut().excuse_delay(wait);
            } else {
                silence.delayed.push((Rc::downgrade(entry), wait));
            }
        }
    }
}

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
        fn after(executions: u32, is_bounded_by_keys: bool) -> Scene {
            let mut entry = RouteEntry::batched_read(1, 1);
            Rc::get_mut(&mut entry).unwrap().effects.is_bounded_by_keys = is_bounded_by_keys;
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
        for (is_bounded, requests, reads) in
            [(true, 1, 1), (true, 16, 1), (true, 1, 8), (false, 2, 1), (false, 16, 1), (false, 4, 8)]
        {
            let mut scene = Scene::after(1000, is_bounded);
            for _ in 0..5 {
                scene.delay(STALL, requests, reads);
                assert!(scene.run(20_000) > 19_600, "{is_bounded} {requests} {reads}");
            }
        }
    }

    #[test]
    fn excused_statement_is_replaced_once() {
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
    fn other_read_is_excused_only_by_a_like_delay() {
        let millis = Duration::from_millis;
        for (node, after, total, is_excused) in [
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
            assert_eq!(scene.is_given_up(), !is_excused, "{node} {after} {total}");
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
