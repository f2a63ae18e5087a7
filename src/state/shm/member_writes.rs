//! Connects the reads that wait for the writes of other members with the channel process. `watchdog::member_writes` has the design.

use std::sync::atomic::Ordering::{AcqRel, Acquire};

use super::region::{Entries, Table, Word, region};
use super::{CatalogRegion, CommitLog, Written};

region! {
    /// State of `read_after_write = members`. Arrivals of reads and requests to the members are ordered by commit numbers.
    pub struct MemberWrites(sizes, commit_log: CommitLog, catalog: CatalogRegion) {
        channel_pid: &'static Word<i32>,
        is_only_program: &'static Word<bool>,
        /// Version of the list of members in shared memory; 0 while that is written.
        term: &'static Word,
        /// Time until which no member outside this list confirms writes (CLOCK_MONOTONIC in microseconds).
        complete_until: &'static Word,
        answered: &'static Word,
        expected_until: &'static Word,
        /// For each worker, the arrival of a read that waits; 0: none.
        waiting: Table<Word> = [sizes.workers],
    }
}

impl MemberWrites {
    /// Returns the process that asks the members.
    pub fn channel_pid(&self) -> i32 {
        self.channel_pid.get()
    }

    /// Stores the process that asks the members. Only for the channel process.
    pub fn set_channel_pid(&self, pid: i32) {
        self.channel_pid.set(pid);
    }

    /// True unless the other program of an upgrade may confirm writes, which the commit log lacks.
    pub fn is_only_program(&self) -> bool {
        self.is_only_program.get()
    }

    /// Records the start or the end of the other program. Only for the supervisor.
    pub fn set_only_program(&self, is_only: bool) {
        if is_only && !self.is_only_program() {
            self.catalog.invalidate_all();
            self.commit_log.note_commit(&[Written::AllDatabases]);
        }
        self.is_only_program.set(is_only);
    }

    /// Returns the version of the list of members. Must be read before the list.
    pub fn term(&self) -> u64 {
        self.term.get()
    }

    /// Stores the version of the list after the list itself, and the time until which it is complete.
    pub fn set_term(&self, term: u64, complete_until: u64) {
        if term != self.term() {
            self.complete_until.set(0);
            self.term.set(term);
        }
        self.complete_until.set(complete_until);
    }

    /// Returns the time until which the list is complete; 0 if `term`, an earlier result of [`MemberWrites::term`], is outdated.
    pub fn complete_until(&self, term: u64) -> u64 {
        // Read first: the time of a later term follows that term.
        let until = self.complete_until.get();
        if term == self.term() { until } else { 0 }
    }

    /// Returns the last arrival for which the commit log has all earlier writes of the members.
    pub fn answered(&self) -> u64 {
        self.answered.get()
    }

    /// Raises that arrival. Only for the channel process.
    pub fn set_answered(&self, arrival: u64) {
        self.answered.raise(arrival);
    }

    /// True if a read should wait for the members. Safety does not depend on it.
    pub fn expects_answers(&self, now_micros: u64) -> bool {
        now_micros < self.expected_until.get()
    }

    /// Lets reads wait for the members until this time. Only for the channel process.
    pub fn expect_answers_until(&self, micros: u64) {
        self.expected_until.set(micros);
    }

    /// Records that a read of this worker waits. Returns true if the channel process must be woken for it.
    pub fn begin_wait(&self, worker: usize, arrival: u64) -> bool {
        self.waiting.with(worker, |word| word.compare_exchange(0, arrival, AcqRel, Acquire).is_ok())
    }

    /// True if a read that has arrived after the request with this number is waiting.
    pub fn has_read_after(&self, request: u64) -> bool {
        self.waiting.iter().any(|word| word.get() > request)
    }

    /// Ends the waits that are answered or in vain, and returns their workers. These begin the waits of their later reads anew.
    pub fn end_waits(&self, now_micros: u64) -> impl Iterator<Item = usize> {
        let last = if self.expects_answers(now_micros) { self.answered() } else { u64::MAX };
        let ended = self.waiting.iter().enumerate().filter(move |(_, word)| (1..=last).contains(&word.get()));
        ended.map(|(worker, word)| {
            word.set(0);
            worker
        })
    }
}
