//! Checks the configuration on this host and its servers. Needs no running pgbalancer.

use std::path::PathBuf;

use serde_json::json;

use super::api::Api;
use super::format::escape_control;
use super::output::{Output, print};
use super::settings::{Format, Settings};
use super::table;
use crate::cli::doctor::{self, LiveReports, Problem};
use crate::cli::tool_launch;

/// Returns `None` unless a pgbalancer answers.
fn live_reports(settings: &Settings) -> Option<LiveReports> {
    let mut api = Api::new(settings).ok()?;
    let mut get = |path, key| api.get(path).ok()?.value.get(key).cloned();
    Some(LiveReports {
        nodes: serde_json::from_value(get("/nodes", "nodes")?).ok()?,
        refusal: serde_json::from_value(get("/status", "failover_refusal")?).ok()?,
    })
}

/// Prints all problems with their solutions. False if there are any.
pub(super) fn run(settings: &Settings, out: Output, file: Option<PathBuf>, checks_hardening: bool) -> bool {
    let diagnosis =
        doctor::diagnose(&tool_launch(file), live_reports(settings).unwrap_or_default(), checks_hardening);
    let problems = &diagnosis.problems;
    match out.format {
        Format::Json => {
            let listed: Vec<_> = problems
                .iter()
                .map(|one| json!({ "nodes": one.nodes, "problem": one.text, "solution": one.fix }))
                .collect();
            let result =
                json!({ "problems": listed, "servers": diagnosis.servers, "logins": diagnosis.logins });
            out.print_json(&result.to_string());
        }
        Format::Table if !problems.is_empty() => {
            let nodes =
                |one: &Problem| one.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let row = |one: &Problem| vec![nodes(one), escape_control(&one.text), escape_control(&one.fix)];
            print(&table::of_rows(
                &["Nodes", "Problem", "Solution"],
                problems.iter().map(row).collect(),
                &[],
            ));
        }
        _ if out.quiet && problems.is_empty() => {}
        _ => diagnosis.describe().lines().for_each(|line| print(&format!("{}\n", escape_control(line)))),
    }
    problems.is_empty()
}
