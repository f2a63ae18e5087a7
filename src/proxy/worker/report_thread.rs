//! The thread that builds the long reports of the consoles.
//!
//! Any user can ask for a report, in any number of sessions. So a worker has only one such thread, and the reports take turns.

use std::sync::mpsc::{SendError, Sender, channel};
use std::thread;

use crate::session::ReportJob;

/// A job, and the function that resumes its session.
type Work = (ReportJob, Box<dyn FnOnce() + Send>);

/// Started by the first report.
#[derive(Default)]
pub(super) struct ReportThread {
    queue: Option<Sender<Work>>,
}

impl ReportThread {
    /// Runs the job after the earlier ones, and then calls `resume`.
    pub(super) fn submit(&mut self, job: ReportJob, resume: impl FnOnce() + Send + 'static) {
        let queue = self.queue.get_or_insert_with(start);
        if let Err(SendError(work)) = queue.send((job, Box::new(resume))) {
            // Operators need the reports most when the host is short of resources, so we accept the delay for the other clients.
            self.queue = None;
            run(work);
        }
    }
}

/// Starts the thread. If that fails, the returned queue is closed.
fn start() -> Sender<Work> {
    let (queue, jobs) = channel();
    if let Err(error) =
        thread::Builder::new().name("reports".into()).spawn(move || jobs.into_iter().for_each(run))
    {
        base::log!(Log, "could not start a thread: {error}");
    }
    queue
}

fn run((job, resume): Work) {
    job.run();
    resume();
}
