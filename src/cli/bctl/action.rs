//! Commands that change the state of the server.

use std::thread;
use std::time::Duration;

use serde_json::{Number, Value, json};

use super::api::{self, Api};
use super::args::{Mode, Rules};
use super::client::{self, ApiResponse, ResponseTimeout};
use super::confirm::{WithoutTerminal, confirm, needs_confirmation};
use super::failure::Failure;
use super::output::Output;
use super::progress::Progress;
use super::settings::Settings;
use super::{lists, report};
use admin::ReloadReport;
use base::escape::escape_control;
use base::sys::clock;

/// Sends a POST without a body, and prints `done`.
pub(super) fn post_without_body(
    api: &mut Api<'_>,
    out: Output,
    path: &str,
    done: &str,
) -> Result<(), Failure> {
    post_action(api, out, path, None, done)
}

fn post_action(
    api: &mut Api<'_>,
    out: Output,
    path: &str,
    body: Option<&Value>,
    done: &str,
) -> Result<(), Failure> {
    let answer = api.post(path, body, ResponseTimeout::Default)?;
    print_outcome(out, &answer, done);
    Ok(())
}

/// Prints `done`, unless the server says that nothing has changed.
fn print_outcome(out: Output, answer: &ApiResponse, done: &str) {
    if answer.value.get("unchanged") == Some(&Value::Bool(true)) {
        out.print_result(&answer.text, &escape_control(str_field(&answer.value, "message")));
    } else {
        out.print_result(&answer.text, done);
    }
    out.print_warning_of(answer);
}

/// Like `act`, without a timeout and with a progress message.
fn post_slow_action(
    api: &mut Api<'_>,
    out: Output,
    path: &str,
    body: Option<&Value>,
    (doing, done): (String, String),
) -> Result<(), Failure> {
    let progress = Progress::start(doing, api.settings.quiet);
    let answer = api.post(path, body, ResponseTimeout::Unlimited);
    drop(progress);
    let answer = answer?;
    // 202: the action continues in the background; the response describes its state.
    let message = answer.value.get("message").and_then(Value::as_str);
    let messages = match message {
        Some(message) if answer.status == 202 => format!("{done}: {}", escape_control(message)),
        _ => done,
    };
    print_outcome(out, &answer, &messages);
    Ok(())
}

/// Reloads the configuration, and prints which parameters have changed.
pub(super) fn reload(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.post("/control/reload", None, ResponseTimeout::Default)?;
    // The original pgbalancer returns no report.
    let report: ReloadReport = serde_json::from_value(answer.value).unwrap_or_default();
    let changes = if report.is_empty() { String::new() } else { format!("; {report}") };
    out.print_result(&answer.text, &format!("Configuration reloaded{}", escape_control(&changes)));
    for warning in &report.warnings {
        out.print_hint(&format!("warning: {}", escape_control(warning)));
    }
    Ok(())
}

pub(super) fn stop(api: &mut Api<'_>, out: Output, mode: Mode) -> Result<(), Failure> {
    let word = match mode {
        Mode::Smart => "smart",
        Mode::Fast => "fast",
        Mode::Immediate => "immediate",
    };
    let server = &api.settings.server;
    let (what, done) = match &api.settings.cluster {
        Some(name) => (format!("restart cluster {name}"), "Cluster restart"),
        None => ("stop pgbalancer".to_owned(), "Server stop"),
    };
    confirm(api.settings, &format!("{what} at {server} ({word})"), WithoutTerminal::Continue)?;
    post_action(
        api,
        out,
        "/control/stop",
        Some(&json!({ "mode": word })),
        &format!("{done} initiated ({word})"),
    )
}

pub(super) fn attach(api: &mut Api<'_>, out: Output, id: u16) -> Result<(), Failure> {
    post_action(api, out, &format!("/nodes/{id}/attach"), None, &format!("Node {id} attached"))
}

/// Asks for confirmation only if the node is the primary.
pub(super) fn detach(
    api: &mut Api<'_>,
    out: Output,
    id: u16,
    gracefully: bool,
    without_terminal: WithoutTerminal,
) -> Result<(), Failure> {
    if needs_confirmation(api.settings, without_terminal) {
        let node = api.get(&format!("/nodes/{id}"))?;
        let role = node.value.get("role").and_then(Value::as_str).unwrap_or_default();
        if matches!(role, "primary" | "main") {
            confirm(api.settings, &format!("detach node {id}, the {role}"), without_terminal)?;
        }
    }
    let body = gracefully.then(|| json!({ "gracefully": true }));
    let messages = (format!("Detaching node {id}"), format!("Node {id} detached"));
    post_slow_action(api, out, &format!("/nodes/{id}/detach"), body.as_ref(), messages)
}

/// Interval between requests for the state of a recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts online recovery of a node and waits for its end.
pub(super) fn recovery(api: &mut Api<'_>, out: Output, id: u16) -> Result<(), Failure> {
    let path = format!("/nodes/{id}/recovery");
    let progress = Progress::start(format!("Recovering node {id}"), api.settings.quiet);
    let mut answer = api.post(&path, None, ResponseTimeout::Unlimited)?;
    while answer.status == 202 || str_field(&answer.value, "state") == "running" {
        if answer.status != 202 {
            progress.set_step(escape_control(str_field(&answer.value, "step")));
            thread::sleep(POLL_INTERVAL);
        }
        answer = api.get(&path)?;
    }
    drop(progress);
    match str_field(&answer.value, "state") {
        "failed" => {
            let reason = escape_control(str_field(&answer.value, "reason"));
            Err(Failure::Local(format!("node {id} could not be recovered: {reason}")))
        }
        // Another recovery has been started since; the log has the result of this one.
        "none" => Err(Failure::Local(format!(
            "the result of the recovery of node {id} is no longer available; see the server log"
        ))),
        _ => {
            out.print_result(&answer.text, &format!("Node {id} recovered"));
            Ok(())
        }
    }
}

fn str_field<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

pub(super) fn promote(
    api: &mut Api<'_>,
    out: Output,
    id: u16,
    options: Option<Value>,
    without_terminal: WithoutTerminal,
) -> Result<(), Failure> {
    confirm(api.settings, &format!("make node {id} the primary"), without_terminal)?;
    // A promotion by SQL needs a login, even if the API accepts other commands without one.
    if api.has_password() {
        api.log_in()?;
    }
    let messages = (format!("Promoting node {id}"), format!("Node {id} promoted"));
    post_slow_action(api, out, &format!("/nodes/{id}/promote"), options.as_ref(), messages)
}

pub(super) fn weight(api: &mut Api<'_>, out: Output, id: u16, weight: &Number) -> Result<(), Failure> {
    let body = json!({ "weight": weight });
    let done = format!("Weight of node {id} set to {weight}");
    post_action(api, out, &format!("/nodes/{id}/weight"), Some(&body), &done)
}

pub(super) fn cancel(api: &mut Api<'_>, out: Output, id: &str) -> Result<(), Failure> {
    let path = format!("/sessions/{}/cancel", client::percent_encode(id));
    post_action(api, out, &path, None, &format!("Statement of session {} cancelled", escape_control(id)))
}

pub(super) fn block(api: &mut Api<'_>, out: Output, statement: &str, reason: &str) -> Result<(), Failure> {
    let body = json!({ "statement": statement, "reason": reason });
    post_action(api, out, "/statements/block", Some(&body), "Statement blocked")
}

pub(super) fn rules(api: &mut Api<'_>, out: Output, command: Option<Rules>) -> Result<(), Failure> {
    let (path, body, done) = match command {
        Some(Rules::Set(rule)) => ("/statements/rules", json!(rule), rule.confirmation()),
        Some(Rules::Drop { name }) => {
            ("/statements/rules/drop", json!({ "name": name }), format!("Rule {name} dropped"))
        }
        Some(Rules::List) | None => return report::list(api, out, &lists::RULES),
    };
    post_action(api, out, path, Some(&body), &done)
}

pub(super) fn unblock(api: &mut Api<'_>, out: Output, statement: &str) -> Result<(), Failure> {
    let body = json!({ "statement": statement });
    post_action(api, out, "/statements/unblock", Some(&body), "Statement unblocked")
}

pub(super) fn terminate(api: &mut Api<'_>, out: Output, id: &str) -> Result<(), Failure> {
    let shown = escape_control(id);
    confirm(api.settings, &format!("terminate session {shown}"), WithoutTerminal::Fail)?;
    let path = format!("/sessions/{}/terminate", client::percent_encode(id));
    post_action(api, out, &path, None, &format!("Session {shown} terminated"))
}

pub(super) fn terminate_user(api: &mut Api<'_>, out: Output, user: &str) -> Result<(), Failure> {
    let shown = escape_control(user);
    confirm(api.settings, &format!("terminate all sessions of user {shown}"), WithoutTerminal::Fail)?;
    let done = format!("Sessions of user {shown} terminated");
    post_action(api, out, "/sessions/terminate", Some(&json!({ "user": user })), &done)
}

pub(super) fn login(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.log_in()?;
    let word = |key: &str| answer.value.get(key).and_then(Value::as_str).map(escape_control);
    let server = &api.settings.server;
    let role = word("role").map(|role| format!(" as {role}")).unwrap_or_default();
    let until = answer
        .value
        .get("expires_in")
        .and_then(Value::as_u64)
        .map(|life| format!(", until {}", clock::local_text(clock::unix_seconds().saturating_add(life))));
    out.print_result(&answer.text, &format!("Logged in to {server}{role}{}", until.unwrap_or_default()));
    Ok(())
}

/// Ends the stored tokens and that of the settings. The stored ones are removed even if the server cannot be told.
pub(super) fn logout(settings: &Settings, out: Output) -> Result<(), Failure> {
    let server = settings.server.to_string();
    let mut api = Api::without_token(settings)?;
    let stored = match api::tokens(settings)? {
        Some(mut tokens) => tokens.remove(&server, settings.username.as_deref())?,
        None => Vec::new(),
    };
    let message = if stored.is_empty() && settings.token.is_none() {
        format!("No token for {server} was stored")
    } else {
        format!("Logged out of {server}")
    };
    let unexpired = stored.into_iter().filter(|it| it.expires_at > clock::unix_seconds()).map(|it| it.token);
    for token in unexpired.chain(settings.token.clone()) {
        match api.log_out(token) {
            Ok(answer) => out.print_warning_of(&answer),
            // The token has ended already.
            Err(Failure::Refused(401, _)) => {}
            Err(failure) => {
                let why = failure.text();
                return Err(Failure::Local(format!(
                    "could not end the token, so copies of it stay valid: {why}"
                )));
            }
        }
    }
    out.print_result(&json!({ "message": message, "status": "success" }).to_string(), &message);
    Ok(())
}
