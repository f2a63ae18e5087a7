//! Stores the reports of `pgbalancer rejoin --watch` for `doctor` and the metrics.

use hyper::Response;
use tokio::task::spawn_blocking;

use super::RestServer;
use super::reply::{self, JSON, ResponseBody};
use super::serve::admin_context;
use crate::rest::action::ActionResult;
use crate::rest::{ApiError, MatchedEndpoint, parse_body};
use crate::service::json;
use admin::AccessLevel;
use admin::watch_report::ReceivedReport;
use state::config::WorkFile;

impl RestServer {
    pub(super) async fn store_watch_report(
        &self,
        found: &MatchedEndpoint,
        body: &[u8],
    ) -> Result<Response<ResponseBody>, ApiError> {
        let (received, path) = {
            let context = self.context.borrow();
            let view = admin_context(&context, AccessLevel::Viewer);
            let node = admin::find_node(&view, found.path_number()?)?;
            let received = ReceivedReport::new(parse_body(body)?, view.config, &node, view.now);
            self.metrics_history.watch_reports.borrow_mut().insert(node.id, received.clone());
            (received, context.files.work_dir.join(WorkFile::WatchReport(node.id).name()))
        };
        // A stalled disk must hold one thread at most, also after the client has left.
        let turn = self.file_writer.clone().lock_owned().await;
        let saved = spawn_blocking(move || {
            let _turn = turn;
            received.save(&path)
        });
        if let Err(error) = saved.await.unwrap_or_else(|error| Err(error.into())) {
            return Err(ApiError::new(503, format!("could not save the report: {error}")));
        }
        let result = ActionResult::success("Report saved");
        Ok(reply::uncached(200, JSON, json::text(&result)))
    }
}
