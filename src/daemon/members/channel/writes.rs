//! Asks the members for their writes, and wakes the reads that wait for the answers. `watchdog::member_writes` decides.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Channel;
use super::link::{Call, Link};
use base::sys::{clock, process, signals};
use cluster::watchdog::member_writes::{Obstacle, Question};

impl Channel {
    fn next_question(&self) -> Question {
        let number = self.segment.commit_log.next_commit_number();
        Question { number, asked_at: clock::monotonic_micros() }
    }

    pub(super) async fn ask_for_changes(&self, name: &str, link: &mut Link) -> io::Result<()> {
        let question = self.next_question();
        let changes = link.call(&Call::Changes).await?;
        self.writes.borrow_mut().on_answer(&self.segment, name, question, &changes);
        self.release_reads();
        Ok(())
    }

    /// Lets a time pass, and meanwhile asks the member whenever a read waits for it.
    pub(super) async fn serve_reads(&self, name: &str, link: &mut Link, time: Duration) -> io::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if self.writes.borrow().is_awaited(&self.segment, name) {
                self.ask_for_changes(name, link).await?;
            } else {
                _ = timeout_at(end, self.new_reads.notified()).await;
            }
        }
        Ok(())
    }

    /// Wakes the workers whose reads are answered, or must not wait any longer.
    pub(super) fn release_reads(&self) {
        let now = self.next_question();
        let obstacle = self.writes.borrow_mut().publish(&self.segment, now).err();
        for worker in self.segment.member_writes.end_waits(now.asked_at) {
            // A worker that has exited needs no signal.
            _ = process::send_signal(self.segment.workers.get(worker).pid, signals::WAKE);
        }
        if self.obstacle.replace(obstacle.clone()) != obstacle {
            match obstacle {
                None => base::log!(Log, "reads follow the writes of all members"),
                Some(Obstacle::Configuration) => {}
                Some(obstacle) => base::log!(Log, "reads are strict, because {obstacle}"),
            }
        }
    }
}
