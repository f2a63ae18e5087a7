//! `bctl health`: a report for people, and with `--check` one line and an exit code for Nagios, Icinga and the like.

use serde_json::{Value, json};

use super::api::Api;
use super::args::{self, Options};
use super::client::ApiResponse;
use super::events::format_incidents;
use super::failure::Failure;
use super::format::{Unit, format_value};
use super::lists::{CLUSTERS, HEALTH_CHECKS};
use super::output::Output;
use super::report::{format_list, objects};
use super::settings::{self, Format, Settings};
use super::table;
use base::escape::escape_control;
use base::report::Report;
use daemon::rest::body::Health;

/// Prints the state, the problems, and the health checks of the nodes.
pub(super) fn report(api: &mut Api<'_>, out: Output, command: Option<&args::Health>) -> Result<(), Failure> {
    let answer = api.get(HEALTH_CHECKS.path)?;
    out.print_report(&answer, |format| {
        let report = &answer.value;
        let mut text = match format {
            Format::Table => table::of_object(report, &Health::bctl_fields()),
            _ => table::block(report, &Health::bctl_fields(), 0),
        };
        let faults = objects(report, "faults");
        if !faults.is_empty() {
            text += "Faults:\n";
            text.extend(faults.iter().map(|fault| format!("  {}\n", text_of(fault))));
        }
        text += &format_incidents(report);
        let nodes = objects(report, HEALTH_CHECKS.key);
        if format == Format::Table || matches!(command, Some(args::Health::Stats)) {
            text += &format_list(&nodes, &HEALTH_CHECKS, format);
        } else {
            text += &format!("{}\n", HEALTH_CHECKS.heading);
            text.extend(nodes.iter().map(format_checks));
        }
        text
    });
    Ok(())
}

/// Sums up the health checks of a node in one line.
fn format_checks(node: &Value) -> String {
    let [id, host, port, role] = ["node_id", "hostname", "port", "role"].map(|key| text_of(&node[key]));
    let [passed, failed] = ["success_count", "fail_count"].map(|key| node[key].as_u64().unwrap_or(0));
    let result = match (passed, failed) {
        (0, 0) => "not checked".to_owned(),
        (_, 0) => format!("{passed} passed"),
        _ => {
            let last = format_value(&node["last_failed_health_check"], Unit::Time);
            format!("{passed} passed, {failed} failed, last failure at {last}")
        }
    };
    format!("  Node {id} ({role}, {host}:{port}): {result}\n")
}

fn text_of(value: &Value) -> String {
    format_value(value, Unit::Plain)
}

/// Result of a monitoring plugin. The number is its exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

impl State {
    /// A known problem of one cluster matters more than an unknown state of another.
    const WORST_FIRST: [State; 4] = [State::Critical, State::Warning, State::Unknown, State::Ok];

    fn name(self) -> &'static str {
        match self {
            State::Ok => "OK",
            State::Warning => "WARNING",
            State::Critical => "CRITICAL",
            State::Unknown => "UNKNOWN",
        }
    }
}

/// A state with its reasons.
struct Verdict {
    state: State,
    text: String,
}

impl Verdict {
    fn of_report(report: &Value) -> Verdict {
        let state = match report["severity"].as_str() {
            Some("ok") => State::Ok,
            Some("warning") => State::Warning,
            Some("critical") => State::Critical,
            _ => return Verdict { state: State::Unknown, text: "the server reports no severity".to_owned() },
        };
        let mut reasons: Vec<String> = objects(report, "faults").iter().map(text_of).collect();
        reasons.extend(objects(report, "incidents").iter().map(|incident| text_of(&incident["summary"])));
        let text = if reasons.is_empty() { text_of(&report["health"]) } else { reasons.join("; ") };
        Verdict { state, text }
    }

    fn of_failure(failure: &Failure) -> Verdict {
        Verdict { state: State::Unknown, text: escape_control(&failure.text()) }
    }
}

/// Runs `bctl health --check`, and returns its exit code. Monitors read only standard output, so errors go there, too.
pub(super) fn run_as_plugin(options: &Options) -> u8 {
    let mut out = Output {
        format: if options.json { Format::Json } else { Format::Default },
        quiet: options.quiet,
        color: false,
    };
    let result = settings::read(options).and_then(|settings| {
        out.format = settings.format;
        check_service(&settings)
    });
    let Verdict { state, text } = result.unwrap_or_else(|failure| Verdict::of_failure(&failure));
    let json = json!({ "state": state.name(), "message": text });
    // Monitors take what follows a bar for performance data, and clients choose the names of pools.
    out.print_result(&json.to_string(), &format!("PGBALANCER {}: {}", state.name(), text.replace('|', "/")));
    state as u8
}

/// Checks the cluster that the settings name, or else all clusters of the service.
fn check_service(settings: &Settings) -> Result<Verdict, Failure> {
    let mut api = Api::new(settings)?;
    match api.get(HEALTH_CHECKS.path) {
        Ok(ApiResponse { is_partial: true, .. }) | Err(Failure::Refused(409, _)) => {}
        result => return Ok(Verdict::of_report(&result?.value)),
    }
    let mut states = Vec::new();
    let mut texts = Vec::new();
    for cluster in objects(&api.get(CLUSTERS.path)?.value, CLUSTERS.key) {
        let name = text_of(&cluster["name"]);
        let verdict = if matches!(cluster["state"].as_str(), Some("failed" | "no_answer")) {
            Verdict { state: State::Critical, text: "does not run, or does not answer".to_owned() }
        } else {
            api.select_cluster(&name);
            match api.get(HEALTH_CHECKS.path) {
                Ok(answer) => Verdict::of_report(&answer.value),
                Err(failure) => Verdict::of_failure(&failure),
            }
        };
        states.push(verdict.state);
        texts.push(format!("[{name}] {}", verdict.text));
    }
    let worst = State::WORST_FIRST.into_iter().find(|state| states.contains(state));
    Ok(Verdict { state: worst.unwrap_or(State::Unknown), text: texts.join("; ") })
}
