//! Lets a message wait for a report that the worker's thread builds (`proxy/session/report_job.rs`).

use super::Caller;
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use crate::session::report_job::{ReportJob, ReportResult};
use crate::session::worker_state::WorkerTask;

impl Caller {
    /// Has the thread call `build`. The message must wait, and begin its next try with [`take_report`].
    pub(crate) fn start_report(
        &self,
        ctx: &mut Ctx<'_>,
        build: impl FnOnce(&admin::Context<'_>) -> ReportResult + Send + 'static,
    ) -> WaitFor {
        let (job, pending) = ReportJob::new(&self.admin_context(ctx), build);
        ctx.client.message_mut().rare.report = Some(pending);
        ctx.shared.tasks.push(WorkerTask::BuildReport {
            client: ctx.client.slot(),
            session: ctx.client.number(),
            job,
        });
        WaitFor::Report
    }
}

/// Returns the report for the message at the head of the input, or waits for it; `None` if the message has not started one.
pub(crate) fn take_report(ctx: &mut Ctx<'_>) -> Result<Option<ReportResult>, WaitFor> {
    let Some(pending) = &ctx.client.message().rare.report else { return Ok(None) };
    let result = pending.take().ok_or(WaitFor::Report)?;
    ctx.client.message_mut().rare.report = None;
    Ok(Some(result))
}
