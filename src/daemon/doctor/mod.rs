//! `bctl doctor` and `pgbalancer -t --connect`: checks the configuration, its files and all servers, without a
//! running pgbalancer. Each problem comes with the command or line that solves it.
//!
//! `server` logs in and collects facts; `logins` and `replication` judge them without I/O on the network.
//! `rehearsal` forecasts the failure of each server.

mod discovery;
mod extensions;
mod files;
mod hardening;
mod instance;
mod kerberos;
mod local_trust;
mod logins;
mod oauth;
mod privileges;
mod recovery_targets;
mod rehearsal;
mod rejoin;
mod replication;
mod server;
mod server_defaults;
mod settings;
mod single_sign_on;
mod ties;

use std::thread;
use std::time::Duration;

use crate::rest::Finding;
use crate::supervisor::Launch;
use base::escape::escape_control;
use base::types::NodeId;
use instance::Instance;
pub use instance::LiveReports;
pub(crate) use instance::{LiveChange, LiveRefusal};
use logins::Accounts;
use rehearsal::Forecast;
pub use rehearsal::is_rehearsed;
use server::ServerFacts;
use state::config::{self, Backend, Config};

/// Time in which a standby replays a burst of writes.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// A problem with its solution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Nodes that have the problem; none if it does not concern a single server.
    pub nodes: Vec<NodeId>,
    pub text: String,
    /// Command or line that solves it.
    pub fix: String,
    /// True if the fix chooses a primary with `bctl`, which works only through the REST API.
    needs_rest_api: bool,
}

impl Problem {
    fn new(text: impl Into<String>, fix: impl Into<String>) -> Problem {
        Problem { nodes: Vec::new(), text: text.into(), fix: fix.into(), needs_rest_api: false }
    }

    fn of_node(node: NodeId, text: impl Into<String>, fix: impl Into<String>) -> Problem {
        Problem { nodes: vec![node], ..Problem::new(text, fix) }
    }

    /// Returns the problem as the REST API has it.
    pub fn report(&self) -> Finding {
        Finding { nodes: self.nodes.clone(), problem: self.text.clone(), solution: self.fix.clone() }
    }

    /// Returns the problem as text: one line, and another one with the solution.
    pub fn describe(&self) -> String {
        let nodes: Vec<String> = self.nodes.iter().map(ToString::to_string).collect();
        let place = match nodes.as_slice() {
            [] => String::new(),
            [node] => format!("node {node}: "),
            several => format!("nodes {}: ", several.join(", ")),
        };
        format!("{place}{}\n    solution: {}\n", escape_control(&self.text), escape_control(&self.fix))
    }
}

/// Result of all checks.
#[derive(Default)]
pub struct Diagnosis {
    pub problems: Vec<Problem>,
    /// Findings that need not be problems. They do not affect the exit code.
    pub notes: Vec<String>,
    /// The result of the rehearsal. Its problems are also in `problems`.
    pub(crate) forecasts: Vec<Forecast>,
    /// Number of servers that answered.
    pub servers: usize,
    /// Number of successful logins.
    pub logins: usize,
}

/// How a text shows the forecasts that have open questions, but no problem.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unverified {
    /// One line for all.
    Folded,
    /// Each with its effects and questions.
    Listed,
}

impl Diagnosis {
    /// Returns all problems as text, or a line that there are none, and then the notes.
    pub fn describe(&self, unverified: Unverified) -> String {
        let problems = match self.problems.len() {
            0 => format!("no problems found: {} servers answered, {} logins\n", self.servers, self.logins),
            _ => self.problems.iter().map(Problem::describe).collect(),
        };
        problems + &self.describe_notes(unverified)
    }

    /// Returns the forecasts, and one line for each note.
    pub fn describe_notes(&self, unverified: Unverified) -> String {
        let notes = self.notes.iter().map(|note| format!("note: {}\n", escape_control(note)));
        let (folded, listed): (Vec<_>, Vec<_>) =
            self.forecasts.iter().partition(|it| unverified == Unverified::Folded && it.is_ready().is_none());
        let nodes: Vec<_> = folded.iter().map(|it| it.node.to_string()).collect();
        let line = (!nodes.is_empty()).then(|| {
            format!("if node {} fails: not verified (bctl doctor --details tells why)\n", nodes.join(" or "))
        });
        listed.into_iter().map(Forecast::describe).chain(line).chain(notes).collect()
    }

    /// Returns the forecasts as the REST API has them.
    pub fn report_forecasts(&self) -> Vec<crate::rest::Forecast> {
        self.forecasts.iter().map(Forecast::report).collect()
    }
}

/// Runs all checks, and for a main file also those of its further clusters.
pub fn diagnose_service(launch: &Launch, live: LiveReports, checks_hardening: bool) -> Diagnosis {
    let is_service_running = live.work_dir.is_some();
    let mut all = diagnose(launch, live, checks_hardening);
    // The errors of the file are among the problems.
    let Ok(config::Loaded { config: main, .. }) = config::load(&launch.config_path) else { return all };
    for name in main.further_clusters() {
        let found = diagnose_loaded(
            &launch.of_cluster(&main, name),
            main.load_cluster(name),
            LiveReports { is_service_running, ..LiveReports::default() },
            checks_hardening,
        );
        let named = |text: &str| format!("cluster \"{name}\": {text}");
        all.notes.extend(
            found
                .describe_notes(Unverified::Folded)
                .lines()
                .map(|line| named(line.trim_start_matches("note: "))),
        );
        all.problems.extend(found.problems.into_iter().map(|it| Problem { text: named(&it.text), ..it }));
        all.servers += found.servers;
        all.logins += found.logins;
    }
    all
}

/// Runs all checks of one cluster. The servers are checked in parallel, each with a time limit.
pub fn diagnose(launch: &Launch, live: LiveReports, checks_hardening: bool) -> Diagnosis {
    diagnose_loaded(launch, config::load_with_main_file(&launch.config_path), live, checks_hardening)
}

fn diagnose_loaded(
    launch: &Launch,
    loaded: Result<config::Loaded, config::InvalidConfig>,
    live: LiveReports,
    checks_hardening: bool,
) -> Diagnosis {
    let path = launch.config_path.display();
    let mut loaded = match loaded {
        Ok(loaded) if launch.config_path.exists() => loaded,
        Ok(_) => {
            let text = format!("configuration file {path} does not exist");
            let problem = Problem::new(text, "name it with -f FILE (bctl doctor --file FILE)");
            return Diagnosis { problems: vec![problem], ..Diagnosis::default() };
        }
        Err(rejected) => {
            let fix = format!("correct the line in {path}");
            let problems = rejected.errors.iter().map(|error| Problem::new(error.to_string(), fix.clone()));
            return Diagnosis { problems: problems.collect(), ..Diagnosis::default() };
        }
    };
    let is_unattended = live.is_unattended;
    let mut problems = files::problems(launch, &loaded, is_unattended);
    problems.extend(discovery::examine(launch, &mut loaded.config));
    let config = &loaded.config;
    problems.extend(settings::problems(launch, config));
    // Before the servers are queried, so that the record is not newer than their answers.
    let (instance, found) = Instance::read(launch, config, live);
    problems.extend(found);
    let accounts = Accounts::read(launch, config);
    let facts = examine_cluster(config, &accounts);
    problems.extend(server::problems(launch, config, &facts));
    problems.extend(server_defaults::problems(&facts));
    problems.extend(server_defaults::clock_problems(&facts));
    problems.extend(logins::problems(launch, config, &facts));
    problems.extend(local_trust::problems(config, &facts));
    problems.extend(replication::problems(launch, config, &facts, &instance));
    problems.extend(replication::refused_positions(launch, config, &facts));
    problems.extend(recovery_targets::problems(config, &facts));
    problems.extend(replication::election_problems(config));
    problems.extend(single_sign_on::problems(launch, config));
    if let Some(work_dir) = &instance.running_in {
        problems.extend(rejoin::problems(launch, config, work_dir, &facts));
    }
    // A periodic check must not log in to every database.
    let code = if is_unattended {
        extensions::FoundCode::default()
    } else {
        extensions::examine(config, &accounts, &facts)
    };
    problems.extend(server_defaults::custom_problems(config, &accounts, &facts, code.custom_settings));
    let mut notes = code.notes;
    notes.extend(loaded.profile_warnings().iter().map(ToString::to_string));
    notes.extend(config.additions_to_pgpool().map(str::to_owned));
    notes.extend(instance.advice.clone());
    notes.extend(server::rights_note(config, &facts));
    notes.extend(ties::notes(&instance.statements));
    notes.extend(instance.saturation.clone());
    notes.extend(replication::feedback_notes(config, &facts));
    notes.extend(replication::retry_note(&facts));
    notes.extend(replication::receiver_notes(&facts, &instance));
    if checks_hardening {
        notes.extend(files::short_lived_certificates(config));
        problems.extend(privileges::problems(config, &accounts, &facts));
        problems.extend(hardening::problems(launch, config));
    }
    let forecasts = rehearsal::run(launch, config, &instance);
    problems.extend(forecasts.iter().flat_map(|forecast| forecast.problems.clone()));
    if let Some(name) = &config.cluster {
        for problem in &mut problems {
            problem.fix = problem.fix.replace("bctl nodes", &format!("bctl --cluster {name} nodes"));
        }
    }
    Diagnosis {
        problems: merge(problems),
        forecasts,
        notes,
        servers: facts.iter().filter(|facts| facts.failure.is_none()).count(),
        logins: facts.iter().map(|facts| facts.successful_logins()).sum(),
    }
}

/// Runs only the rehearsal. It needs one user on the servers, while [`diagnose`] logs in as each.
pub fn rehearse(launch: &Launch, config: &Config, live: LiveReports) -> Diagnosis {
    let forecasts = rehearsal::run(launch, config, &Instance::read(launch, config, live).0);
    let problems = merge(forecasts.iter().flat_map(|forecast| forecast.problems.clone()).collect());
    Diagnosis { problems, forecasts, ..Diagnosis::default() }
}

/// Examines all servers, and standbys that are far behind a second time.
fn examine_cluster(config: &Config, accounts: &Accounts) -> Vec<ServerFacts> {
    let mut backends = config.backends();
    let mut facts = examine_all(config, &backends, accounts);
    let behind = replication::far_behind(config, &facts);
    if !behind.is_empty() {
        thread::sleep(CATCH_UP_TIME);
        backends.retain(|backend| behind.contains(&backend.id));
        facts.retain(|server| !behind.contains(&server.node));
        facts.extend(examine_all(config, &backends, accounts));
        facts.sort_by_key(|server| server.node);
    }
    facts
}

fn examine_all(config: &Config, backends: &[Backend], accounts: &Accounts) -> Vec<ServerFacts> {
    thread::scope(|scope| {
        let start = |backend| {
            thread::Builder::new().spawn_scoped(scope, move || server::examine(config, backend, accounts))
        };
        let threads: Vec<_> = backends.iter().map(start).collect();
        let facts = backends.iter().zip(threads).map(|(backend, running)| {
            let joined = running.map_err(|error| error.to_string()).and_then(|thread| {
                thread.join().map_err(|_| "the check has failed: please report this".to_owned())
            });
            joined.unwrap_or_else(|error| ServerFacts::unreachable(backend, error))
        });
        facts.collect()
    })
}

/// Joins equal problems of several nodes.
fn merge(problems: Vec<Problem>) -> Vec<Problem> {
    let mut merged: Vec<Problem> = Vec::new();
    for problem in problems {
        match merged.iter_mut().find(|known| (&known.text, &known.fix) == (&problem.text, &problem.fix)) {
            Some(known) => {
                known.nodes.extend(problem.nodes);
                known.nodes.sort_unstable();
                known.nodes.dedup();
            }
            None => merged.push(problem),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_problems_of_several_nodes_are_joined() {
        let of = |node| Problem::of_node(node, "a", "b");
        let merged = merge(vec![of(2), Problem::new("c", "d"), of(0), of(2)]);
        assert_eq!(merged.len(), 2);
        assert_eq!(merged[0].describe(), "nodes 0, 2: a\n    solution: b\n");
        assert_eq!(merged[1].describe(), "c\n    solution: d\n");
    }

    #[test]
    fn control_characters_in_findings_are_escaped() {
        let problems = vec![Problem::new("a\nb", "\x1b[2J")];
        let diagnosis = Diagnosis { problems, notes: vec!["\r".to_owned()], ..Diagnosis::default() };
        assert_eq!(diagnosis.describe(Unverified::Folded), "a\\nb\n    solution: \\u{1b}[2J\nnote: \\r\n");
    }
}
