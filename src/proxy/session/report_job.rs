//! Reports of the consoles that a thread builds, so that the other clients of the worker do not wait for them.
//!
//! A report reads only shared memory and a copy of the configuration. The message that has asked for it waits like any other, and takes
//! the result when it is handled again. If the message is cancelled or the client leaves before the thread begins, the job is skipped.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use admin::console::EncodedRows;
use admin::{AdminError, Context};

pub(crate) type ReportResult = Result<EncodedRows, AdminError>;

/// The work for the thread.
pub struct ReportJob(Box<dyn FnOnce() + Send>);

/// The place for the result, which the waiting message keeps.
pub(crate) struct PendingReport(Arc<Mutex<Option<ReportResult>>>);

impl ReportJob {
    /// Returns a job that calls `build` with a copy of the context.
    pub(crate) fn new(
        context: &Context<'_>,
        build: impl FnOnce(&Context<'_>) -> ReportResult + Send + 'static,
    ) -> (ReportJob, PendingReport) {
        let Context { access, session, now, .. } = *context;
        let segment = *context.segment;
        let config = context.config.clone();
        let pending = PendingReport(Arc::default());
        let place = Arc::downgrade(&pending.0);
        let work = move || {
            if let Some(place) = place.upgrade() {
                let context = Context { segment: &segment, config: &config, access, session, now };
                // After a panic, this session and those behind it in the queue still need their answers.
                let result = catch_unwind(AssertUnwindSafe(|| build(&context))).unwrap_or_else(|_| {
                    Err(AdminError::NoReply("internal error of pgbalancer, see its log".to_owned()))
                });
                *place.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
            }
        };
        (ReportJob(Box::new(work)), pending)
    }

    /// Builds the report, unless nobody waits for it any more.
    pub(crate) fn run(self) {
        (self.0)();
    }
}

impl fmt::Debug for ReportJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReportJob")
    }
}

impl PendingReport {
    /// Takes the result, if the job has ended.
    pub(crate) fn take(&self) -> Option<ReportResult> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

#[test]
fn report_is_built_only_while_a_message_waits_for_it() {
    use admin::fixtures::{config, context, segment};
    let segment = segment(1);
    let config = config("");
    let (job, pending) = ReportJob::new(&context(&segment, &config), |_| Err(AdminError::NoCache));
    assert_eq!(pending.take(), None);
    job.run();
    assert_eq!(pending.take(), Some(Err(AdminError::NoCache)));
    let (job, pending) = ReportJob::new(&context(&segment, &config), |_| panic!("a fault"));
    job.run();
    assert!(matches!(pending.take(), Some(Err(AdminError::NoReply(_)))));
    let (has_run, runs) = std::sync::mpsc::channel();
    let (job, pending) = ReportJob::new(&context(&segment, &config), move |_| {
        has_run.send(()).unwrap();
        Err(AdminError::NoCache)
    });
    drop(pending);
    job.run();
    assert!(runs.recv().is_err());
}
