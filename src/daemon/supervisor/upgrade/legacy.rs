//! Formats of the versions that passed no settings in an upgrade. New settings need nothing here.

use serde_json::{Value, json};

use crate::admin::Command;
use crate::admin::ipc::message::Request;
use crate::admin::operator::{Entry, Setting, Version};
use crate::state::config::Config;
use crate::state::shm::StatementRule;

/// Reads a line of their file of rules.
pub(in crate::daemon::supervisor) fn parse_rule(line: &str) -> Option<Entry> {
    let rule: StatementRule = serde_json::from_str(line).ok()?;
    Some((Setting::Rule(rule.name.to_string()), Version { time: 0, value: Some(line.to_owned()) }))
}

/// Returns a request for their sessions in their format; `None` if the current format must do.
pub(super) fn translate(request: &Request, config: &Config) -> Option<Value> {
    let parse = |text: &str| serde_json::from_str::<Value>(text).ok();
    let database = |name: &str, change: &str| json!({"ChangeDatabase": {"database": name, "change": change}});
    Some(match request {
        Request::Operator(Command::CancelSession { session }) => json!({"CancelSession": session}),
        Request::Operator(Command::TerminateSession { session }) => json!({"TerminateSession": session}),
        Request::Operator(command) => json!(command),
        Request::Adopt((setting, version)) => match (setting, &version.value) {
            (Setting::Rule(_), Some(rule)) => json!({"SetRule": parse(rule)?}),
            (Setting::Rule(name), None) => json!({"DropRule": name}),
            (Setting::Weight(name), Some(weight)) => {
                json!({"SetWeight": {"node": config.node_with_shared_name(name)?, "weight": parse(weight)?}})
            }
            (Setting::PausedDatabase(name), Some(_)) => database(name, "Pause"),
            (Setting::PausedDatabase(name), None) => database(name, "Resume"),
            _ => return None,
        },
        _ => return None,
    })
}
