//! Queries the members for their writes, and wakes the reads that wait for the answers. `watchdog::member_writes` decides.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Channel;
use super::link::{Call, Link};
use base::sys::clock::Monotonic;
use base::sys::{process, signals};
use cluster::watchdog::member_writes::{ChangesRequest, StrictReason};

impl Channel {
    fn next_request(&self) -> ChangesRequest {
        let number = self.segment.commit_log.next_commit_number();
        ChangesRequest { number, asked_at: Monotonic::now() }
    }

    pub(super) async fn request_changes(&self, name: &str, link: &mut Link) -> io::Result<()> {
        let request = self.next_request();
        let changes = link.call(&Call::Changes).await?;
        self.writes.borrow_mut().on_answer(&self.segment, name, request, &changes);
        self.release_reads();
        Ok(())
    }

    /// Waits for this time, and meanwhile requests the changes of the member whenever a read is waiting for them.
    pub(super) async fn serve_reads(&self, name: &str, link: &mut Link, time: Duration) -> io::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if self.writes.borrow().is_awaited(&self.segment, name) {
                self.request_changes(name, link).await?;
            } else {
                _ = timeout_at(end, self.new_reads.notified()).await;
            }
        }
        Ok(())
    }

    /// True if reads follow the writes of the other members. By default they do so only while there is a primary: the exchange
    /// counts all tables as written after each gap, and without a primary no standby could prove that it has those writes.
    fn takes_part(&self) -> bool {
        let config = &self.context.borrow().config;
        config.demands_member_writes() || (config.shares_writes() && self.segment.nodes.primary().is_some())
    }

    /// Wakes the workers whose reads are answered, or must not wait any longer.
    pub(super) fn release_reads(&self) {
        self.writes.borrow_mut().takes_part = self.takes_part();
        let now = self.next_request();
        let strict_reason = self.writes.borrow_mut().publish(&self.segment, now).err();
        for worker in self.segment.member_writes.end_waits(now.asked_at.as_micros()) {
            // A worker that has exited needs no signal.
            _ = process::send_signal(self.segment.workers.get(worker).pid, signals::WAKE);
        }
        if self.strict_reason.replace(strict_reason.clone()) != strict_reason {
            match strict_reason {
                None => base::log!(Log, "reads follow the writes of all members"),
                Some(StrictReason::Configuration) => {}
                Some(strict_reason) => base::log!(Log, "reads are strict, because {strict_reason}"),
            }
        }
    }
}
