//! Table of REST endpoints, used for routing, the OpenAPI document and the reference page.

use serde_json::{Value, json};

use super::action::{
    self, ActionResult, BlockBody, DetachBody, IdentityResult, LinkBody, LoginBody, LoginResult, PromoteBody,
    ReloadResult, RouteBody, StopBody, UnblockBody, WeightBody,
};
use super::activity::{self, ServerActivity};
use super::error::ApiError;
use super::event::EventList;
use super::request::{MatchedEndpoint, Method};
use super::{
    ReportContext, body, history, members, metrics, report, statement_history, statement_rules, statements,
};
use crate::service::json::{self, request_schema, schema};
use admin::AccessLevel::{self, Metrics, Operator, Public, Viewer};
use admin::{Command, RouteReport, TrafficReport};
use state::config::ParamDescription;

/// Format of a successful response.
#[derive(Clone, Copy)]
pub enum Content {
    /// JSON with this schema.
    Json(fn() -> Value),
    /// Text with this content type.
    Text(&'static str),
    /// Stream of events, or a JSON list of them.
    Events,
}

type BodyResult = Result<Vec<u8>, ApiError>;

/// Action of an endpoint.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Return this report.
    Report(fn(&ReportContext<'_>, &MatchedEndpoint) -> BodyResult),
    /// Return the OpenAPI document, which never changes at run time.
    Document,
    /// Execute the command described by the request body.
    Command(fn(&ReportContext<'_>, &MatchedEndpoint, &[u8]) -> Result<Command, ApiError>),
    /// Return the routing decision for a statement.
    Route,
    /// Return this report, which needs data of the servers.
    ServerReport(fn(&ReportContext<'_>, &MatchedEndpoint, &ServerActivity) -> BodyResult),
    /// Return a token.
    Login,
    /// Return a token for the login link.
    LoginByLink,
    /// End the token of the request.
    Logout,
    /// Return user and rights of the client.
    Identity,
    /// Return the values in the configuration file that are not in force.
    PendingChanges,
    /// Return the findings of `bctl doctor`.
    Doctor,
    /// Store the report of a watch.
    WatchReport,
    /// Record the rewind of a server.
    Rewind,
    /// Return events.
    Events,
}

/// Query parameter.
pub struct QueryParameter {
    pub name: &'static str,
    /// Description for the documents.
    pub about: &'static str,
    /// Schema of the value.
    pub schema: fn() -> Value,
}

const RANGE: QueryParameter = QueryParameter {
    name: "range",
    about: "Seconds to look back; 3600 by default. A longer range has longer intervals, and ends after a day.",
    schema: || json!({ "type": "integer", "minimum": 0, "maximum": u64::MAX }),
};

/// Name and schema of a placeholder in a path.
pub(crate) type Placeholder = (&'static str, fn() -> Value);

/// Row of the table.
pub struct Endpoint {
    pub method: Method,
    /// Path; parts in braces are placeholders.
    pub path: &'static str,
    /// Alternative paths.
    pub aliases: &'static [&'static str],
    /// Description for the documents.
    pub about: &'static str,
    /// Placeholder in the path.
    pub placeholder: Option<Placeholder>,
    pub query: &'static [QueryParameter],
    /// Schema of the request body.
    pub body: Option<fn() -> Value>,
    /// Format of the response.
    pub content: Content,
    /// Status of a successful response.
    pub status: u16,
    /// Additional error statuses besides those of every endpoint.
    pub error_statuses: &'static [u16],
    /// Required access level.
    pub access: AccessLevel,
    pub handler: Handler,
}

impl Endpoint {
    const fn get(
        access: AccessLevel,
        path: &'static str,
        about: &'static str,
        content: Content,
        handler: Handler,
    ) -> Endpoint {
        Endpoint {
            method: Method::Get,
            path,
            aliases: &[],
            about,
            placeholder: None,
            query: &[],
            body: None,
            content,
            status: 200,
            error_statuses: &[],
            access,
            handler,
        }
    }

    const fn post(
        path: &'static str,
        about: &'static str,
        handler: fn(&ReportContext<'_>, &MatchedEndpoint, &[u8]) -> Result<Command, ApiError>,
    ) -> Endpoint {
        Endpoint {
            method: Method::Post,

            error_statuses: &[409, 503],
            ..Endpoint::get(
                Operator,
                path,
                about,
                Content::Json(schema::<ActionResult>),
                Handler::Command(handler),
            )
        }
    }

    const fn with_aliases(self, aliases: &'static [&'static str]) -> Endpoint {
        Endpoint { aliases, ..self }
    }

    /// Declares a placeholder; the object that it names may not exist.
    const fn with_placeholder(
        self,
        name: &'static str,
        schema: fn() -> Value,
        error_statuses: &'static [u16],
    ) -> Endpoint {
        Endpoint { placeholder: Some((name, schema)), error_statuses, ..self }
    }

    const fn with_body(self, body: fn() -> Value) -> Endpoint {
        Endpoint { body: Some(body), ..self }
    }
}

/// Declares an endpoint that returns a report as JSON.
macro_rules! report {
    // A report of `admin`, which needs no parameters and cannot fail.
    ($access:expr, $path:literal, $about:literal, $make:path => $body:path) => {
        Endpoint::get(
            $access,
            $path,
            $about,
            Content::Json(schema::<$body>),
            Handler::Report(|view, _| Ok(json::text(&$make(&view.admin)).into_bytes())),
        )
    };
    ($access:expr, $path:literal, $about:literal, $make:path, $body:path) => {
        Endpoint::get(
            $access,
            $path,
            $about,
            Content::Json(schema::<$body>),
            Handler::Report(|view, found| Ok(json::text(&$make(view, found)?).into_bytes())),
        )
    };
}

/// Declares an endpoint that returns a report with data of the servers as JSON.
macro_rules! server_report {
    ($access:expr, $path:literal, $about:literal, $make:path, $body:path) => {
        Endpoint::get(
            $access,
            $path,
            $about,
            Content::Json(schema::<$body>),
            Handler::ServerReport(|view, found, servers| {
                Ok(json::text(&$make(view, found, servers)?).into_bytes())
            }),
        )
    };
}

/// Declares an endpoint that returns a report as text.
macro_rules! text {
    ($access:expr, $path:literal, $about:literal, $make:path, $kind:expr) => {
        Endpoint::get(
            $access,
            $path,
            $about,
            Content::Text($kind),
            Handler::Report(|view, found| Ok($make(view, found)?.into_bytes())),
        )
    };
}

/// Content type of the Prometheus text format.
pub(super) const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
pub(super) const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// Schema of a number with at most nine digits.
fn number_schema() -> Value {
    json!({"type": "integer", "minimum": 0, "maximum": 999_999_999})
}

fn name_schema() -> Value {
    json!({"type": "string", "minLength": 1})
}

fn process_id_schema() -> Value {
    json!({"type": "integer", "minimum": 0, "maximum": i32::MAX})
}

fn switch_schema() -> Value {
    json!({"type": "integer", "enum": [0, 1]})
}

const NOT_FOUND_ERROR: &[u16] = &[404];
const COMMAND_ERRORS: &[u16] = &[404, 409, 503];

pub(crate) static ENDPOINTS: &[Endpoint] = &[
    report!(Viewer, "/api/v1/status", "Overview of the server.", admin::overview => admin::Overview).with_aliases(&["/api/status"]),
    report!(
        Viewer,
        "/api/v1/clusters",
        "The clusters, if there are several. `/clusters/NAME` before any path selects one.",
        report::no_clusters => super::clusters::Clusters
    ),
    report!(Viewer, "/api/v1/urls", "URLs with which applications connect.", admin::client_url_forms => admin::ClientUrls),
    report!(Viewer, "/api/v1/nodes", "All nodes.", report::nodes, body::Nodes).with_aliases(&["/api/nodes"]),
    report!(Viewer, "/api/v1/nodes/{id}", "One node.", report::node, admin::NodeReport)
        .with_placeholder("id", number_schema, NOT_FOUND_ERROR),
    report!(Viewer, "/api/v1/nodes/{id}/recovery", "State of the node's last online recovery.", report::recovery, body::Recovery)
        .with_placeholder("id", number_schema, NOT_FOUND_ERROR),
    Endpoint {
        method: Method::Post,
        ..report!(
            Viewer,
            "/api/v1/start-permit",
            "Asks whether a stopped primary may start, for `pgbalancer rejoin`. If so, promotions wait for at most 10 s.",
            report::start_permit => report::Permit
        )
    },
    report!(
        Viewer,
        "/api/v1/health/stats",
        "State of the cluster, and health check statistics.",
        report::health,
        body::Health
    )
    .with_aliases(&["/api/health", "/api/v1/health"]),
    report!(Viewer, "/api/v1/processes", "All worker processes.", report::processes, body::Processes)
        .with_aliases(&["/api/processes"]),
    report!(
        Viewer,
        "/api/v1/processes/{pid}",
        "One worker process, with its connection slots.",
        report::process,
        body::ProcessWithPools
    )
    .with_placeholder("pid", number_schema, NOT_FOUND_ERROR),
    report!(
        Viewer,
        "/api/v1/pools",
        "All connection slots; only used ones if a worker serves many sessions.",
        report::pools,
        body::Pools
    ),
    report!(
        Viewer,
        "/api/v1/pools/usage",
        "Clients and server connections by database and user.",
        admin::pgbouncer::pool_usage => admin::pgbouncer::PoolUsageReport
    ),
    report!(Viewer, "/api/v1/pools/stats", "Usage of the connection pools.", admin::pool_totals => admin::PoolTotals)
        .with_aliases(&["/api/pool-stats", "/api/v1/pool-stats"]),
    Endpoint {
        query: &[QueryParameter {
            name: "backend_pid",
            about: "Return only sessions that use the server connection with this process ID.",
            schema: process_id_schema,
        }],
        ..server_report!(Viewer, "/api/v1/sessions", "All client sessions.", activity::sessions, activity::Sessions)
    },
    server_report!(
        Viewer,
        "/api/v1/locks",
        "Sessions that wait for locks on a server, and those that block them.",
        activity::locks,
        activity::Locks
    ),
    Endpoint {
        query: &[QueryParameter { name: "limit", about: "Return at most this many.", schema: schema::<u64> }],
        ..report!(
            Viewer,
            "/api/v1/statements",
            "Statistics by fingerprint, database and user.",
            statements::statements,
            statements::Statements
        )
    },
    report!(
        Viewer,
        "/api/v1/traffic",
        "Number and duration of statements by node, user and database.",
        admin::traffic => TrafficReport
    ),
    report!(Viewer, "/api/v1/errors", "Errors by SQLSTATE, user, database and statement.", admin::errors => admin::ErrorList),
    Endpoint {
        query: &[
            QueryParameter { name: "statement", about: "`FINGERPRINT USER@DATABASE`.", schema: schema::<String> },
            RANGE,
        ],
        ..report!(
            Viewer,
            "/api/v1/statements/history",
            "Duration and load of one statement, for up to a day.",
            statement_history::history,
            statement_history::StatementHistory
        )
    },
    report!(
        Viewer,
        "/api/v1/statements/slower",
        "Statements that have become slower than their own past during the last day.",
        statement_history::slower,
        statement_history::SlowerStatements
    ),
    report!(
        Viewer,
        "/api/v1/gain",
        "Plans, logins and round trips that pgbalancer has saved, its own queries, the reads that could gain more, and the use of the standbys.",
        admin::gain => admin::GainReport
    ),
    report!(
        Viewer,
        "/api/v1/statements/blocked",
        "Statements that operators have blocked.",
        statement_rules::blocked_statements,
        statement_rules::BlockedStatements
    ),
    report!(
        Viewer,
        "/api/v1/statements/rules",
        "Rules for statements.",
        statement_rules::rules,
        statement_rules::StatementRules
    ),
    server_report!(
        Viewer,
        "/api/v1/replication",
        "Which node each standby follows, and why it lags.",
        activity::replication,
        activity::Replication
    ),
    Endpoint {
        query: &[QueryParameter {
            name: "since",
            about: "Return measurements after this number.",
            schema: schema::<u64>,
        }, RANGE],
        ..report!(
            Viewer,
            "/api/v1/history",
            "Load, latency and replication delay of each node, for up to a day.",
            history::history,
            history::HistoryReport
        )
    },
    report!(Viewer, "/api/v1/config", "All parameters.", report::parameters, body::Parameters),
    report!(Viewer, "/api/v1/config/{name}", "One parameter.", report::parameter, ParamDescription)
        .with_placeholder("name", name_schema, NOT_FOUND_ERROR),
    Endpoint::get(
        Viewer,
        "/api/v1/pending-changes",
        "Parameters with a value in the configuration file that is not in force.",
        Content::Json(schema::<body::PendingChanges>),
        Handler::PendingChanges,
    ),
    Endpoint {
        error_statuses: &[503],
        ..Endpoint::get(
            Viewer,
            "/api/v1/doctor",
            "Last findings of `bctl doctor`. Starts a new check if they are old.",
            Content::Json(schema::<super::Findings>),
            Handler::Doctor,
        )
    },
    report!(Viewer, "/api/v1/version", "Versions.", report::version, body::Versions),
    report!(Viewer, "/api/v1/ai-stats", "State of adaptive load balancing.", admin::adaptive_report => admin::AdaptiveReport)
        .with_aliases(&["/api/ai-stats", "/api/v1/ai/stats"]),
    report!(Viewer, "/api/v1/members", "Instances that act as one.", members::members, members::Members),
    report!(Viewer, "/api/v1/watchdog/info", "Watchdog cluster and its members.", report::watchdog_info, body::WatchdogInfo),
    report!(Viewer, "/api/v1/watchdog/status", "Watchdog status.", report::watchdog_status, body::WatchdogStatus),
    report!(Viewer, "/api/v1/mqtt", "State of the MQTT client, and its topics.", report::mqtt, body::Mqtt)
        .with_aliases(&["/api/mqtt"]),
    report!(Viewer, "/api/v1/cache/stats", "Query cache statistics.", admin::cache => admin::CacheReport),
    Endpoint {
        query: &[
            QueryParameter {
                name: "since",
                about: "Return events after this number; by default only new events are streamed.",
                schema: schema::<u64>,
            },
            QueryParameter {
                name: "since_time",
                about: "Without `since`: return events from this time on (unix seconds). A list also has the earlier incidents that \
                        still last.",
                schema: schema::<u64>,
            },
            QueryParameter {
                name: "follow",
                about: "0: return the recorded events as a JSON list.",
                schema: switch_schema,
            },
            QueryParameter {
                name: "readings",
                about: "1: return readings instead of events: results of health checks, statistics, process starts. \
                        Readings are numbered separately.",
                schema: switch_schema,
            },
        ],
        error_statuses: &[503],
        ..Endpoint::get(
            Viewer,
            "/api/v1/events",
            "Events as server-sent events; `Last-Event-ID` resumes an interrupted stream.",
            Content::Events,
            Handler::Events,
        )
    },
    Endpoint::get(
        Viewer,
        "/api/v1/openapi.json",
        "The OpenAPI document.",
        Content::Json(|| json!({"type": "object"})),
        Handler::Document,
    ),
    Endpoint::get(
        Viewer,
        "/api/v1/auth/identity",
        "User and rights of the client.",
        Content::Json(schema::<IdentityResult>),
        Handler::Identity,
    ),
    text!(Metrics, "/metrics", "Metrics for Prometheus.", metrics::metrics, PROMETHEUS_TEXT)
    .with_aliases(&["/api/v1/metrics"]),
    text!(Public, "/healthz", "Liveness check.", report::alive, PLAIN_TEXT).with_aliases(&["/api/v1/healthz"]),
    Endpoint {
        error_statuses: &[503],
        ..text!(Public, "/readyz", "Readiness check: succeeds if new clients can be served.", report::ready, PLAIN_TEXT)
    }
    .with_aliases(&["/api/v1/readyz"]),
    Endpoint {
        method: Method::Post,
        error_statuses: &[429, 503],
        ..Endpoint::get(
            Public,
            "/api/v1/auth/login",
            "Returns a token for a user name and password. If the API is open, a request from this \
             host needs no body.",
            Content::Json(schema::<LoginResult>),
            Handler::Login,
        )
    }
    .with_aliases(&["/api/login"])
    .with_body(request_schema::<LoginBody>),
    Endpoint {
        method: Method::Post,
        error_statuses: &[429, 503],
        ..Endpoint::get(
            Public,
            "/api/v1/auth/link",
            "Returns a token for the link that `pgbalancer URL` prints at a terminal: once, within five minutes, \
             and only to this host.",
            Content::Json(schema::<LoginResult>),
            Handler::LoginByLink,
        )
    }
    .with_body(request_schema::<LinkBody>),
    Endpoint {
        method: Method::Post,
        ..Endpoint::get(
            Viewer,
            "/api/v1/auth/logout",
            "Ends the token of the request on this instance. Other tokens of the user stay valid.",
            Content::Json(schema::<ActionResult>),
            Handler::Logout,
        )
    },
    Endpoint {
        method: Method::Post,
        error_statuses: &[503],
        ..Endpoint::get(
            Viewer,
            "/api/v1/route",
            "Routing decision for a statement of a new session, as `PGPOOL EXPLAIN ROUTE` shows it. May query the catalog.",
            Content::Json(schema::<RouteReport>),
            Handler::Route,
        )
    }
    .with_body(request_schema::<RouteBody>),
    Endpoint {
        method: Method::Post,
        ..Endpoint::get(
            Viewer,
            "/api/v1/nodes/{id}/watch",
            "Takes the regular report of `pgbalancer rejoin --watch`, for `bctl doctor`.",
            Content::Json(schema::<ActionResult>),
            Handler::WatchReport,
        )
    }
    .with_placeholder("id", number_schema, &[404, 503])
    .with_body(request_schema::<admin::watch_report::WatchReport>),
    Endpoint {
        method: Method::Post,
        ..Endpoint::get(
            Viewer,
            "/api/v1/nodes/{id}/rewinds",
            "Records the event `rewind`, for `pgbalancer rejoin`.",
            Content::Json(schema::<ActionResult>),
            Handler::Rewind,
        )
    }
    .with_placeholder("id", number_schema, &[404, 429, 503])
    .with_body(request_schema::<action::RewindBody>),
    Endpoint::post("/api/v1/nodes/{id}/attach", "Attaches a node, if its server runs.", action::attach)
        .with_placeholder("id", number_schema, COMMAND_ERRORS),
    Endpoint::post("/api/v1/nodes/{id}/detach", "Detaches a node.", action::detach)
        .with_placeholder("id", number_schema, COMMAND_ERRORS)
        .with_body(request_schema::<DetachBody>),
    Endpoint::post("/api/v1/nodes/{id}/promote", "Promotes a node to primary.", action::promote)
        .with_placeholder("id", number_schema, COMMAND_ERRORS)
        .with_body(request_schema::<PromoteBody>),
    Endpoint {
        status: 202,
        ..Endpoint::post(
            "/api/v1/nodes/{id}/recovery",
            "Starts online recovery of a node that is down, and attaches it afterwards.",
            action::recover,
        )
    }
    .with_placeholder("id", number_schema, COMMAND_ERRORS),
    Endpoint::post(
        "/api/v1/nodes/{id}/weight",
        "Sets the load balancing weight of a node until the next start, or until a reload changes it.",
        action::set_weight,
    )
    .with_placeholder("id", number_schema, COMMAND_ERRORS)
    .with_body(request_schema::<WeightBody>),
    Endpoint::post("/api/v1/sessions/{id}/cancel", "Cancels the running statement of a session.", action::cancel)
        .with_placeholder("id", name_schema, COMMAND_ERRORS),
    Endpoint::post("/api/v1/sessions/{id}/terminate", "Terminates a session.", action::terminate)
        .with_placeholder("id", name_schema, COMMAND_ERRORS),
    Endpoint::post(
        "/api/v1/sessions/terminate",
        "Terminates all sessions of a user on all members, and has its next login checked anew.",
        action::terminate_user,
    )
    .with_body(request_schema::<action::TerminateUserBody>),
    Endpoint::post(
        "/api/v1/statements/block",
        "Rejects all statements that differ from this one only in literals and white space.",
        action::block,
    )
    .with_body(request_schema::<BlockBody>),
    Endpoint::post("/api/v1/statements/unblock", "Allows a blocked statement again.", action::unblock)
        .with_body(request_schema::<UnblockBody>),
    Endpoint::post("/api/v1/statements/rules", "Adds a rule, or replaces the one with its name.", action::set_rule)
        .with_body(request_schema::<admin::RuleDefinition>),
    Endpoint::post("/api/v1/statements/rules/drop", "Removes a rule.", action::drop_rule)
        .with_body(request_schema::<action::DropRuleBody>),
    Endpoint::post(
        "/api/v1/control/pause",
        "Holds new transactions. Returns when all running ones have ended, or after 10 s (accepted).",
        action::pause,
    ),
    Endpoint::post("/api/v1/control/resume", "Releases held transactions.", action::resume),
    Endpoint {
        content: Content::Json(schema::<ReloadResult>),
        ..Endpoint::post(
            "/api/v1/control/reload",
            "Reloads the configuration, and returns the changed parameters.",
            action::reload,
        )
    },
    Endpoint::post("/api/v1/control/logrotate", "Rotates the log file.", action::rotate_log),
    Endpoint::post("/api/v1/control/stop", "Stops pgbalancer.", action::stop).with_body(request_schema::<StopBody>),
    Endpoint::post("/api/v1/cache/invalidate", "Clears the query cache.", action::invalidate_cache),
    Endpoint::post("/api/v1/ai-stats/reset", "Resets the data of adaptive load balancing.", action::reset_adaptive)
        .with_aliases(&["/api/ai-stats/reset"]),
    Endpoint::post("/api/v1/watchdog/start", "Starts the watchdog of this server again.", action::start_watchdog),
    Endpoint::post("/api/v1/watchdog/stop", "Stops the watchdog of this server.", action::stop_watchdog),
];

impl Content {
    /// Returns the schema of a JSON response.
    pub fn schema(&self) -> Option<Value> {
        match self {
            Content::Json(schema) => Some(schema()),
            Content::Events => Some(schema::<EventList>()),
            Content::Text(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_unique_and_placeholders_are_named() {
        let mut seen = Vec::new();
        for endpoint in ENDPOINTS {
            for path in std::iter::once(&endpoint.path).chain(endpoint.aliases) {
                assert!(path.starts_with('/') && !path.ends_with('/'), "{path}");
                assert!(!seen.contains(&(endpoint.method.name(), *path)), "{path}");
                seen.push((endpoint.method.name(), path));
            }
            let name = endpoint.path.split_once('{').and_then(|(_, rest)| Some(rest.split_once('}')?.0));
            assert_eq!(endpoint.placeholder.map(|(name, _)| name), name, "{}", endpoint.path);
            let changes = matches!(endpoint.handler, Handler::Command(_));
            assert_eq!(changes, endpoint.access == AccessLevel::Operator, "{}", endpoint.path);
            assert!(!changes || endpoint.method == Method::Post, "{}", endpoint.path);
        }
    }
}
