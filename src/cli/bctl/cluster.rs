//! `bctl cluster`: starts a move to another cluster, and shows its progress.

use std::thread;
use std::time::Duration;

use serde_json::json;

use super::api::Api;
use super::args::Cluster;
use super::client::ResponseTimeout;
use super::confirm::{WithoutTerminal, confirm};
use super::failure::Failure;
use super::format::escape_control;
use super::output::Output;
use super::settings::Format;
use admin::{MoveOptions, MoveReport};
use base::sys::signals::{self, Signal, Signals};

const PATH: &str = "/cluster/move";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Executes the command; returns whether the check or the move has succeeded.
pub(super) fn run(api: &mut Api<'_>, out: Output, command: Cluster) -> Result<bool, Failure> {
    let Cluster::Move { check, prepare, abandon, accept, timeout } = command else {
        return follow(api, out, None, false);
    };
    if !check {
        let action = match (prepare, abandon) {
            (true, _) => "copy all roles and databases to cluster_move_target",
            (_, true) => "stop copying to cluster_move_target",
            _ => "move all clients to cluster_move_target",
        };
        confirm(api.settings, action, WithoutTerminal::Fail)?;
    }
    let signals = signals::block().and_then(|()| Signals::new());
    let signals = signals.map_err(|error| Failure::Local(format!("could not handle signals: {error}")))?;
    api.post(
        PATH,
        Some(&json!(MoveOptions { check, prepare, abandon, accept, timeout })),
        ResponseTimeout::Default,
    )?;
    follow(api, out, Some(signals), prepare)
        .inspect_err(|_| out.print_hint("see the result with: bctl cluster status"))
}

/// Prints the report until it has ended. The first signal cancels the move, and the second one ends the wait.
fn follow(api: &mut Api<'_>, out: Output, signals: Option<Signals>, is_copy: bool) -> Result<bool, Failure> {
    let mut printed = 0;
    let mut is_cancelled = false;
    loop {
        if let Some(signal) = signals.as_ref().and_then(Signals::read) {
            // A lost terminal must not end a copy that has run for hours.
            if (is_copy && matches!(signal, Signal::Hangup)) || std::mem::replace(&mut is_cancelled, true) {
                return Err(Failure::Local("interrupted".to_owned()));
            }
            api.post(&format!("{PATH}/cancel"), None, ResponseTimeout::Default)?;
        }
        let answer = api.get(PATH)?;
        let report: MoveReport = serde_json::from_value(answer.value)
            .map_err(|error| Failure::Local(format!("could not read the report: {error}")))?;
        if out.format != Format::Json {
            for line in report.lines.iter().skip(printed) {
                out.print_result("", &escape_control(line));
            }
        }
        printed = report.lines.len();
        if !report.running {
            if out.format == Format::Json || printed == 0 {
                out.print_result(&answer.text, "No steps of a move are known here");
            }
            return Ok(report.succeeded);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
