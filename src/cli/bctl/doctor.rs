//! Checks the configuration of the running pgbalancer, or a file on this host, and its servers.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use serde::Deserialize;
use serde_json::json;

use super::api::Api;
use super::failure::Failure;
use super::files::of_cluster;
use super::output::{Output, print};
use super::settings::{Format, Settings};
use super::table;
use crate::tool_launch;
use base::escape::escape_control;
use base::identity::SERVICE_USER;
use base::sys::file::identity;
use daemon::doctor::{self, LiveReports, Problem, Unverified};
use daemon::supervisor::Launch;

/// Files of a running pgbalancer.
#[derive(Deserialize)]
struct FilesInUse {
    config: PathBuf,
    config_id: Option<String>,
    hba: PathBuf,
    pcp: PathBuf,
    key: PathBuf,
    work_dir: PathBuf,
}

impl FilesInUse {
    /// True if `path` is the configuration file of that pgbalancer.
    fn has_config(&self, path: &Path) -> bool {
        self.config_id.is_some() && identity(path) == self.config_id
    }
}

/// Asks the running pgbalancer. Only operators get its files.
fn ask(settings: &Settings) -> Result<(Option<FilesInUse>, LiveReports), Failure> {
    let mut api = Api::new(settings)?;
    let changes = api.get("/pending-changes")?.value;
    let nodes = match api.get("/nodes") {
        // The main file has no servers.
        Err(Failure::Refused(409, _)) => {
            api.select_cluster(state::config::MAIN_CLUSTER);
            api.get("/nodes")?
        }
        result => result?,
    };
    let status = api.get("/status")?.value;
    let gain = api.get("/gain")?.value;
    let reports = json!({
        "saturated_workers": api.get("/pools/stats")?.value.get("saturated_workers"),
        "nodes": nodes.value.get("nodes"),
        "statements": api.get("/statements")?.value.get("statements"),
        "refusal": status.get("failover_refusal"),
        "incidents": status.get("incidents"),
        "gain_warning": gain.get("warning"),
        "standbys": gain.get("standbys"),
        "pending": changes.get("parameters"),
    });
    serde_json::from_value(json!([changes.get("files"), reports]))
        .map_err(|error| Failure::Local(format!("unexpected response: {error}")))
}

/// True if no other user controls the file. Any user can answer on a free port, and the check runs commands of the file.
fn is_trusted(path: &Path) -> bool {
    let service = User::from_name(SERVICE_USER).ok().flatten().map_or(0, |user| user.uid.as_raw());
    let owners = [0, Uid::effective().as_raw(), service];
    let is_owned = |part: &Path| part.symlink_metadata().is_ok_and(|it| owners.contains(&it.uid()));
    path.canonicalize().is_ok_and(|real| path.ancestors().chain(real.ancestors()).all(is_owned))
}

/// Returns the files to check, and the reports of the pgbalancer that uses them.
fn find_subject(settings: &Settings, file: Option<PathBuf>) -> Result<(Launch, LiveReports), Failure> {
    let server = &settings.server;
    let refuse = |text: &str| {
        Err(Failure::Local(format!("pgbalancer at {server} {text}, or name a file with --file")))
    };
    let file = file.map(|path| of_cluster(settings, &path)).transpose()?;
    let (path, files, reports) = match (ask(settings), file) {
        (Ok((Some(files), reports)), Some(path)) if files.has_config(&path) => (path, files, reports),
        (Ok((None, reports)), Some(path)) => return Ok((tool_launch(Some(path)), reports)),
        (_, Some(path)) => return Ok((tool_launch(Some(path)), LiveReports::default())),
        (Ok((Some(files), _)), None) if !files.has_config(&files.config) || !is_trusted(&files.config) => {
            let path = escape_control(&files.config.to_string_lossy());
            return refuse(&format!("uses {path}: run this command on its host and as its user"));
        }
        (Ok((Some(files), reports)), None) => (files.config.clone(), files, reports),
        (Ok((None, _)), None) => {
            return refuse("names its file only to operators: run this command as its user");
        }
        (Err(Failure::Connection(_)), None) => {
            let launch = tool_launch(Some(of_cluster(settings, &tool_launch(None).config_path)?));
            eprintln!("no pgbalancer answers at {server}: checking {}", launch.config_path.display());
            return Ok((launch, LiveReports::default()));
        }
        (Err(failure), None) => return Err(failure),
    };
    let launch = Launch {
        hba: files.hba.into(),
        pcp: files.pcp.into(),
        key_path: Some(files.key),
        ..tool_launch(Some(path))
    };
    Ok((launch, LiveReports { work_dir: Some(files.work_dir), ..reports }))
}

/// Prints all problems with their solutions. False if there are any.
pub(super) fn run(
    settings: &Settings,
    out: Output,
    file: Option<PathBuf>,
    checks_hardening: bool,
    shows_details: bool,
) -> Result<bool, Failure> {
    let (launch, reports) = find_subject(settings, file)?;
    let diagnose = if settings.cluster.is_some() { doctor::diagnose } else { doctor::diagnose_service };
    let diagnosis = diagnose(&launch, reports, checks_hardening);
    let problems = &diagnosis.problems;
    let unverified = if shows_details { Unverified::Listed } else { Unverified::Folded };
    match out.format {
        Format::Json => {
            let listed: Vec<_> = problems.iter().map(Problem::report).collect();
            let result = json!({
                "problems": listed,
                "rehearsal": diagnosis.report_forecasts(),
                "notes": diagnosis.notes,
                "servers": diagnosis.servers,
                "logins": diagnosis.logins,
            });
            out.print_json(&result.to_string());
        }
        Format::Table if !problems.is_empty() => {
            let nodes =
                |one: &Problem| one.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let row = |one: &Problem| vec![nodes(one), escape_control(&one.text), escape_control(&one.fix)];
            print(&table::of_rows(&["Nodes", "Problem", "Solution"], problems.iter().map(row).collect()));
            print(&diagnosis.describe_notes(unverified));
        }
        _ if out.quiet && problems.is_empty() => {}
        _ => print(&diagnosis.describe(unverified)),
    }
    Ok(problems.is_empty())
}
