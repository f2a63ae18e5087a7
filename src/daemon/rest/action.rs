//! REST actions: parses request bodies into commands of `admin`, and reports their results.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use admin::{
    AdminError, Command, MAX_WEIGHT, ReloadReport, RouteRequest, StatementFingerprint, StopMode, Weight,
};
use base::types::NodeId;
use state::config::Config;
use state::shm::MAX_RULE_REASON;

/// Result of an action.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ActionResult {
    /// Description of the result.
    pub message: String,
    /// success: the action is complete; accepted: it continues in the background.
    pub status: &'static str,
    /// Set if the change is in force, but could not be saved for the next start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Set to true if the state that the action asks for held already.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
}

impl ActionResult {
    pub(crate) fn success(message: impl Into<String>) -> ActionResult {
        ActionResult { message: message.into(), status: "success", warning: None, unchanged: false }
    }
}

/// Result of a reload.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ReloadResult {
    /// Description of the result.
    pub message: String,
    /// Always success.
    pub status: &'static str,
    /// Changed parameters whose new value is in force.
    pub changed: Vec<String>,
    /// Changed parameters that keep their old value until a restart.
    pub needs_restart: Vec<String>,
    /// Warnings about the files, such as an unknown parameter that was ignored.
    pub warnings: Vec<String>,
}

/// Token of a successful login.
#[derive(Serialize, JsonSchema)]
pub(crate) struct LoginResult {
    /// Value for the header `Authorization: Bearer …`.
    pub token: String,
    /// Lifetime in seconds.
    pub expires_in: u64,
    /// Always `Bearer`.
    pub token_type: &'static str,
    /// Role of the token: operator or viewer.
    pub role: &'static str,
}

/// User and rights of a request.
#[derive(Serialize, JsonSchema)]
pub(crate) struct IdentityResult {
    /// User name of the token; empty without a token.
    pub user: String,
    /// Role: operator or viewer.
    pub role: &'static str,
    /// True if the client may change things.
    pub may_change: bool,
}

/// Credentials of a user.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoginBody {
    /// User name.
    pub username: String,
    /// Password.
    pub password: String,
}

/// The link that `pgbalancer URL` has printed.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct LinkBody {
    /// The text after `#login=`.
    pub secret: String,
}

/// Statement, and the session that it is routed for.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RouteBody {
    /// The statement, at most 64 KiB.
    pub sql: String,
    /// Database user.
    pub user: Option<String>,
    /// Database name; by default `sr_check_database`.
    pub database: Option<String>,
    /// application_name of the session.
    pub application: Option<String>,
    /// The session connects to `read_only_port`.
    pub read_only_port: Option<bool>,
}

/// Options of detach.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DetachBody {
    /// Wait until sessions have finished their transactions on the node.
    pub gracefully: Option<bool>,
}

/// Options of promote.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PromoteBody {
    /// true (default): promote the node in place of the current primary.
    /// false: only record a node as the primary that has been promoted already.
    pub switchover: Option<bool>,
    /// Wait for running transactions.
    pub gracefully: Option<bool>,
    /// Only while there is no primary: promote the node although it may lack acknowledged commits.
    pub accept_loss: Option<bool>,
    /// With `accept_loss`: the members that a refusal has named are stopped.
    pub members_are_stopped: Option<bool>,
    /// Switch over although the node lacks logical slots of the primary. They are dropped.
    pub accept_slot_loss: Option<bool>,
}

/// A rewind or full copy of a server.
#[derive(Deserialize, JsonSchema)]
pub(super) struct RewindBody {
    /// What it has removed, and where that WAL is saved.
    pub description: String,
}

/// Load balancing weight.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WeightBody {
    /// New `backend_weight`, relative to the other nodes.
    #[schemars(range(min = 0, max = MAX_WEIGHT))]
    pub weight: f64,
}

/// Statement to block.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BlockBody {
    /// Its fingerprint, or the statement itself.
    #[schemars(pattern(r"\S"))]
    pub statement: String,
    /// Reason, which clients get with the error.
    #[schemars(length(max = MAX_RULE_REASON))]
    pub reason: Option<String>,
}

/// Blocked statement.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct UnblockBody {
    /// Its fingerprint, or the statement itself.
    #[schemars(pattern(r"\S"))]
    pub statement: String,
}

/// Rule to remove.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DropRuleBody {
    /// Its name.
    pub name: String,
}

/// User whose sessions end.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TerminateUserBody {
    /// Its name at the login, or on the servers.
    pub user: String,
}

/// Options of stop.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct StopBody {
    /// smart (default, waits for clients to disconnect), fast or immediate.
    #[schemars(extend("enum" = ["smart", "fast", "immediate", null]))]
    pub mode: Option<String>,
}

/// Returns a body without the white space around it, and without the byte order mark that tools on Windows put before it.
pub(super) fn trim_body(body: &[u8]) -> &[u8] {
    body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii()
}

/// Parses the body of a request. An empty body is read as `{}`.
///
/// # Errors
/// The body is not valid.
pub(crate) fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let body = trim_body(body);
    let body = if body.is_empty() { b"{}" } else { body };
    // serde would read an array as the fields in order.
    if !body.starts_with(b"{") {
        return Err(ApiError::bad_request("the body is not a JSON object"));
    }
    serde_json::from_slice(body)
        .map_err(|error| ApiError::bad_request(format!("could not read the body: {error}")))
}

type CommandResult = Result<Command, ApiError>;

fn node_id(view: &ReportContext<'_>, matched: &MatchedEndpoint) -> Result<NodeId, ApiError> {
    Ok(admin::find_node(&view.admin, matched.path_number()?)?.id)
}

pub(super) fn attach(view: &ReportContext<'_>, matched: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::Attach { node: node_id(view, matched)? })
}

pub(super) fn detach(view: &ReportContext<'_>, matched: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let body: DetachBody = parse_body(body)?;
    Ok(Command::Detach { node: node_id(view, matched)?, gracefully: body.gracefully.unwrap_or(false) })
}

pub(super) fn promote(view: &ReportContext<'_>, matched: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let body: PromoteBody = parse_body(body)?;
    let node = node_id(view, matched)?;
    if body.accept_loss == Some(true) {
        let are_members_stopped = body.members_are_stopped.unwrap_or(false);
        return Ok(Command::AcceptLoss { node, may_use_sql: false, are_members_stopped });
    }
    Ok(Command::Promote {
        node,
        switchover: body.switchover.unwrap_or(true),
        may_use_sql: false,
        accepts_slot_loss: body.accept_slot_loss.unwrap_or(false),
        gracefully: body.gracefully.unwrap_or(false),
    })
}

pub(super) fn recover(view: &ReportContext<'_>, matched: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::Recover { node: node_id(view, matched)? })
}

pub(super) fn set_weight(view: &ReportContext<'_>, matched: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let body: WeightBody = parse_body(body)?;
    Ok(Command::SetWeight { node: node_id(view, matched)?, weight: Weight::new(body.weight)? })
}

pub(super) fn cancel(_: &ReportContext<'_>, matched: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::CancelSession { session: matched.path_value().parse()? })
}

pub(super) fn terminate(_: &ReportContext<'_>, matched: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::TerminateSession { session: matched.path_value().parse()? })
}

pub(super) fn terminate_user(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let TerminateUserBody { user } = parse_body(body)?;
    Ok(Command::TerminateUser { user })
}

pub(super) fn block(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let BlockBody { statement, reason } = parse_body(body)?;
    let fingerprint = StatementFingerprint::read(&statement)?;
    Ok(Command::BlockStatement { fingerprint, reason: reason.unwrap_or_default() })
}

pub(super) fn unblock(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let UnblockBody { statement } = parse_body(body)?;
    Ok(Command::UnblockStatement { fingerprint: StatementFingerprint::read(&statement)? })
}

pub(super) fn set_rule(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    Ok(Command::SetRule(parse_body(body)?))
}

pub(super) fn drop_rule(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    Ok(Command::DropRule(parse_body::<DropRuleBody>(body)?.name))
}

pub(super) fn pause(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::Pause)
}

pub(super) fn resume(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::Resume)
}

pub(super) fn reload(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::Reload)
}

pub(super) fn rotate_log(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::RotateLog)
}

pub(super) fn stop(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> CommandResult {
    let body: StopBody = parse_body(body)?;
    let Some(word) = body.mode else { return Ok(Command::Stop(StopMode::Smart)) };
    let modes = [StopMode::Smart, StopMode::Fast, StopMode::Immediate];
    let mode = modes.into_iter().find(|mode| mode.name() == word);
    let wrong =
        || ApiError::bad_request(format!("mode is \"{}\"; smart, fast or immediate", word.escape_debug()));
    mode.map(Command::Stop).ok_or_else(wrong)
}

pub(super) fn reset_adaptive(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::ResetAdaptive)
}

pub(super) fn invalidate_cache(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::InvalidateCache)
}

pub(super) fn start_watchdog(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::SetWatchdog(true))
}

pub(super) fn stop_watchdog(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> CommandResult {
    Ok(Command::SetWatchdog(false))
}

/// Maximum length of a statement for `POST /api/v1/route`.
const MAX_STATEMENT_LEN: usize = 64 * 1024;

/// Parses the body of `POST /api/v1/route`. Without a database, that of the replication check counts.
///
/// # Errors
/// The body is not valid, or the statement is too long.
pub(crate) fn parse_route_request(body: &[u8], config: &Config) -> Result<RouteRequest, ApiError> {
    let body: RouteBody = parse_body(body)?;
    if body.sql.len() > MAX_STATEMENT_LEN {
        return Err(ApiError::new(413, format!("sql is longer than {MAX_STATEMENT_LEN} bytes")));
    }
    let database = body.database.filter(|name| !name.is_empty());
    Ok(RouteRequest {
        sql: body.sql,
        user: body.user.unwrap_or_default(),
        is_default_database: database.is_none(),
        database: database.unwrap_or_else(|| config.sr_check_database.clone()),
        application: body.application.unwrap_or_default(),
        has_read_only_port: body.read_only_port.unwrap_or_default(),
    })
}

impl From<ReloadReport> for ReloadResult {
    fn from(report: ReloadReport) -> ReloadResult {
        let ActionResult { message, status, .. } = success_result(&Command::Reload);
        let ReloadReport { changed, needs_restart, warnings } = report;
        ReloadResult { message, status, changed, needs_restart, warnings }
    }
}

/// Result of a completed command.
pub(crate) fn success_result(command: &Command) -> ActionResult {
    let message = match command {
        Command::Attach { .. } => "Node attached successfully".to_owned(),
        Command::Detach { .. } | Command::ForceDetach { .. } => "Node detached successfully".to_owned(),
        Command::Promote { .. } | Command::AcceptLoss { .. } => "Node promoted to primary".to_owned(),
        Command::Recover { .. } => "Node recovered".to_owned(),
        Command::Reload => "Configuration reloaded successfully".to_owned(),
        Command::RotateLog => "Log files rotated successfully".to_owned(),
        Command::InvalidateCache => "Query cache invalidated successfully".to_owned(),
        Command::Stop(mode) => format!("Server stop initiated ({})", mode.name()),
        Command::CancelSession { session } => format!("Statement of session {session} cancelled"),
        Command::TerminateSession { session } => format!("Session {session} terminated"),
        Command::TerminateUser { user } => format!("Sessions of user {user} terminated"),
        Command::Pause => "Paused: new transactions wait for resume".to_owned(),
        Command::Signal(signal) => format!("Process {} signaled", signal.pid),
        Command::Resume => "Resumed".to_owned(),
        Command::ChangeDatabase { database, .. } => format!("State of database \"{database}\" changed"),
        Command::BlockStatement { fingerprint, .. } => format!("Statement {fingerprint} blocked"),
        Command::UnblockStatement { fingerprint } => format!("Statement {fingerprint} unblocked"),
        Command::SetRule(rule) => rule.confirmation(),
        Command::DropRule(name) => format!("Rule {name} dropped"),
        Command::SetWeight { weight, .. } => format!("Node weight set to {}", weight.value()),
        Command::ResetAdaptive => "Adaptive load balancing data reset".to_owned(),
        Command::SetWatchdog(true) => "Watchdog started successfully".to_owned(),
        Command::SetWatchdog(false) => "Watchdog stopped successfully".to_owned(),
        Command::OnAllMembers(_) => "Command sent to all watchdog members".to_owned(),
    };
    ActionResult::success(message)
}

/// Result of a command whose goal held already.
pub(crate) fn unchanged_result(command: &Command) -> ActionResult {
    let state = match command {
        Command::Attach { node } => format!("node {node} is attached already"),
        Command::Detach { node, .. } => format!("node {node} is detached already"),
        Command::Promote { node, .. } | Command::AcceptLoss { node, .. } => {
            AdminError::AlreadyPrimary { node: *node }.to_string()
        }
        Command::SetWeight { node, weight } => {
            format!("node {node} has the weight {} already", weight.value())
        }
        Command::Pause => "new transactions are paused already".to_owned(),
        Command::Resume => AdminError::NotPaused.to_string(),
        Command::BlockStatement { fingerprint, .. } => format!("statement {fingerprint} is blocked already"),
        Command::UnblockStatement { fingerprint } => format!("statement {fingerprint} is not blocked"),
        Command::SetRule(_) => "this rule exists already".to_owned(),
        Command::DropRule(name) => format!("there is no rule {name:?}"),
        Command::SetWatchdog(true) => "the watchdog is started already".to_owned(),
        Command::SetWatchdog(false) => "the watchdog is stopped already".to_owned(),
        _ => format!("no need to {command}"),
    };
    ActionResult { unchanged: true, ..ActionResult::success(format!("Nothing changed: {state}")) }
}

/// Result of a command that continues in the background.
pub(crate) fn accepted_result(command: &Command) -> ActionResult {
    let message = match command {
        Command::Pause => AdminError::Draining.to_string(),
        _ => "Node recovery initiated".to_owned(),
    };
    ActionResult { status: "accepted", ..ActionResult::success(message) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bodies_are_objects_with_known_fields() {
        for (body, gracefully) in [
            ("", Ok(None)),
            (" \r\n", Ok(None)),
            ("{}", Ok(None)),
            (" {\"gracefully\": true} ", Ok(Some(true))),
            ("\u{feff}{\"gracefully\": true}\r\n", Ok(Some(true))),
            ("{\"gracefully\": null}", Ok(None)),
            ("{\"gracefully\": 1}", Err(400)),
            ("{\"more\": 1}", Err(400)),
            ("[true]", Err(400)),
            ("null", Err(400)),
            ("{", Err(400)),
        ] {
            let read = parse_body::<DetachBody>(body.as_bytes());
            assert_eq!(
                read.map(|body| body.gracefully).map_err(|refusal| refusal.status),
                gracefully,
                "{body}"
            );
        }
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(body: Vec<u8>, text in "\\{\"(mode|sql|gracefully)\":.{0,20}\\}?") {
            for body in [body.as_slice(), text.as_bytes()] {
                let _ = (parse_body::<StopBody>(body), parse_body::<LoginBody>(body), parse_body::<PromoteBody>(body));
            }
        }
    }
}
