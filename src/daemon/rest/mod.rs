//! REST API over HTTP.
//!
//! Only `server` has sockets. Elsewhere a request goes in, a response or a requested action comes out. The table
//! `endpoints::ENDPOINTS` is used for routing, the OpenAPI document and the reference page. Reports and
//! commands are in `admin`.

mod action;
mod activity;
mod alert_metrics;
pub(crate) mod authorization;
pub mod body;
mod clusters;
mod dashboard;
pub(crate) mod endpoints;
mod error;
mod event;
mod findings;
mod history;
mod members;
mod metrics;
mod openapi;
mod pgbouncer_exporter;
mod pgpool_exporter;
mod process_metrics;
mod prometheus_text;
mod reference_page;
mod report;
mod request;
pub mod server;
mod statement_history;
mod statement_load;
mod statement_rules;
mod statements;
#[cfg(test)]
mod typescript;

pub(crate) use action::{
    IdentityResult, LinkBody, LoginBody, LoginResult, ReloadResult, accepted_result, parse_body,
    parse_route_request, success_result,
};
pub use activity::ServerActivity;
pub use alert_metrics::MetricsHistory;
pub use authorization::{Identity, Peer, Policy, SOCKET_HEADER};
pub use body::{FilesInUse, PendingChanges};
pub use clusters::CLUSTER_HEADER;
pub use clusters::ClusterState;
pub use dashboard::Asset;
pub(crate) use dashboard::CONTENT_SECURITY_POLICY;
pub use endpoints::{Content, Endpoint, Handler};
pub use error::ApiError;
pub(crate) use event::stream_text;
pub use event::{Event, EventQuery};
pub use findings::{Finding, Findings, Forecast};
pub use history::History;
pub use members::InstanceState;
pub use openapi::document;
pub use reference_page::page;
pub use request::{MatchedEndpoint, Method, RequestHead, RoutingError};
pub use statement_history::SlowerStatement;

use admin::Context;

/// Data for the reports.
pub struct ReportContext<'a> {
    pub admin: Context<'a>,

    /// Average of the last ten seconds.
    pub queries_per_second: f64,
    pub host: Host,
    /// Measurements of the last day.
    pub history: &'a History,
    /// Data of earlier metrics pages.
    pub metrics_history: &'a MetricsHistory,
    /// The last rehearsal, for the metrics: empty while there is no current one, `None` if there never is one.
    pub rehearsal: Option<&'a [Forecast]>,
    /// Result of the last check whether clients can log in; `None` while there is none.
    pub logins: Option<Result<(), &'static str>>,
}

impl ReportContext<'_> {
    /// Returns the reason why new clients should go elsewhere, if any; `None` if that is not known yet.
    fn readiness(&self) -> Option<Result<(), String>> {
        match admin::readiness(&self.admin) {
            Ok(()) if !admin::is_paused(&self.admin) => {
                Some(self.logins?.map_err(|reason| format!("clients cannot log in: {reason}")))
            }
            result => Some(result),
        }
    }
}

/// Load of the host.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Host {
    /// Load average of the last minute, divided by the number of processors.
    pub load: f64,
    /// Share of the memory that is available, 0 to 1.
    pub available_memory: f64,
}
