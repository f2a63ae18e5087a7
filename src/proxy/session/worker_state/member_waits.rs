//! The reads of a worker that wait for the writes of the other members (`watchdog::member_writes`).

use super::{WorkerState, WorkerTask};
use base::types::SessionSlot;

/// The waiting reads. An entry ends with the next answer that covers it, also if its session has ended.
#[derive(Default)]
pub struct MemberWaits {
    /// Copy of `MemberWrites::answered` from before the current step of a session, and so from before its look-ups.
    answered: u64,
    /// Commit number of the arrival, and the session.
    reads: Vec<(u64, SessionSlot)>,
}

impl MemberWaits {
    /// Lets no read wait, for a session that only explains routes. No worker would ask the members for it.
    pub(crate) fn assume_answers(&mut self) {
        self.answered = u64::MAX;
    }

    /// True if the commit log has the writes that members have confirmed before this arrival.
    pub(crate) fn is_answered(&self, arrival: u64) -> bool {
        arrival <= self.answered
    }
}

impl WorkerState {
    /// Delays the read until all other pgbalancer instances have reported their recent writes. They must have been asked
    /// after the read arrived, because a write could have committed between an earlier report and this read.
    pub(crate) fn await_members(&mut self, slot: SessionSlot, arrival: u64) {
        self.member_waits.reads.push((arrival, slot));
        self.ask_members(arrival);
    }

    fn ask_members(&mut self, arrival: u64) {
        if self.segment.member_writes.begin_wait(self.worker, arrival) {
            self.tasks.push(WorkerTask::AskMembers);
        }
    }

    /// Returns the sessions whose wait has ended, and asks again for the others.
    pub(crate) fn take_answered_reads(&mut self) -> Vec<SessionSlot> {
        let answered = self.segment.member_writes.answered();
        let last =
            if self.segment.member_writes.expects_answers(self.micros()) { answered } else { u64::MAX };
        self.member_waits.answered = answered;
        let reads = &mut self.member_waits.reads;
        let ended = reads.extract_if(.., |(arrival, _)| *arrival <= last).map(|(_, slot)| slot).collect();
        if let Some(oldest) = reads.iter().map(|(arrival, _)| *arrival).min() {
            self.ask_members(oldest);
        }
        ended
    }
}
