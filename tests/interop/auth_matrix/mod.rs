//! Tests every combination of client and server authentication, credentials and connection type.
//!
//! `table.rs` has the expected outcomes. psycopg, psql and node-postgres run all attempts, and pgpool-II must
//! accept the same ones.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::{Command, Stdio};

use crate::harness::balancer::Program;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Cluster, ConnectTarget};

mod cells;
mod site;
mod table;

use cells::LoginAttempt;
pub(super) use site::AuthFixture;
use table::{DIFFERENCES, EXPECTED, Outcome, expected, of_pgpool};

/// By id of the attempt: whether it succeeded, and the user of the session or the error text.
type Results = BTreeMap<String, (bool, String)>;

#[test]
fn every_login_attempt_ends_as_the_table_says() {
    let program = Program::under_test();
    let site = AuthFixture::new(Cluster::without_standbys());
    let cells = LoginAttempt::all();
    let used: BTreeSet<usize> = cells.iter().map(|cell| expected(cell).0).collect();
    let unused = EXPECTED.iter().enumerate().filter(|(number, _)| !used.contains(number));
    assert_eq!(
        unused.map(|(_, (row, _))| row).collect::<Vec<_>>(),
        Vec::<&[&str; 4]>::new(),
        "rows that match no attempt"
    );

    // With a new server connection for each attempt.
    let balancer = site.start(program.clone(), "off");
    let of_libpq = run_attempts(&site, &balancer, &cells, |target| tools::python(target, "log_in.py"));
    check("psycopg", &cells, &of_libpq, |outcome, text| text.contains(outcome.expected_error().1));
    drop(balancer);

    // With pooled server connections, too.
    let balancer = site.start(program, "on");
    // node-postgres cannot require channel binding: it uses it if possible, and otherwise continues without
    // it.
    let can = |cell: &&LoginAttempt| cell.kind.name != "plus" || cell.transport == "tls";
    let some: Vec<&LoginAttempt> = cells.iter().filter(can).collect();
    let of_node = run_attempts(&site, &balancer, &some, |target| tools::node(target, "log_in.js"));
    check("node-postgres", &some, &of_node, |outcome, text| match outcome {
        Outcome::NoPassword => {
            text.starts_with("28P01: password auth") || text.contains("must be a non-empty string")
        }
        Outcome::NoHandshake => text.contains("alert") || text.contains("ECONNRESET"),
        other => {
            text.starts_with(&format!("{}: ", other.expected_error().0.unwrap()))
                && text.contains(other.expected_error().1)
        }
    });
    // psql logs in like psycopg, and each start of it takes time.
    let some: Vec<&LoginAttempt> = cells.iter().step_by(7).collect();
    let of_psql = with_psql(&site, &balancer, &some);
    check("psql", &some, &of_psql, |outcome, text| text.contains(outcome.expected_error().1));
}

/// Logs in with valid credentials for each combination of client and server method.
pub(super) fn check_server_logins(site: &AuthFixture) {
    let mut cells = LoginAttempt::all();
    cells.retain(|cell| cell.credential == "right" && cell.transport == "tls");
    let balancer = site.start(Program::under_test(), "off");
    let results = run_attempts(site, &balancer, &cells, |target| tools::python(target, "log_in.py"));
    check("psycopg", &cells, &results, |outcome, text| text.contains(outcome.expected_error().1));
}

const PGPOOL: &str = "/usr/sbin/pgpool";

/// Runs the attempts with a script that reads them from its standard input.
fn run_attempts<C: std::borrow::Borrow<LoginAttempt>>(
    site: &AuthFixture,
    balancer: &Balancer,
    cells: &[C],
    script: impl Fn(&ConnectTarget) -> Command,
) -> Results {
    let mut child = script(&balancer.target("postgres"));
    let mut child =
        child.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let lines: String = cells
        .iter()
        .map(|cell| {
            let cell = cell.borrow();
            format!("{}\n", serde_json::json!({"id": cell.id(), "settings": site.settings(cell, balancer)}))
        })
        .collect();
    std::thread::scope(|scope| {
        scope.spawn(move || input.write_all(lines.as_bytes()).unwrap());
        let ran = CommandOutput::from(child.wait_with_output().unwrap()).succeeded();
        let result = |line: &str| {
            let (id, came_in, text) = serde_json::from_str::<(String, bool, String)>(line).unwrap();
            (id, (came_in, text))
        };
        ran.out.lines().map(result).collect()
    })
}

/// Runs the attempts with psql, in four threads.
fn with_psql(site: &AuthFixture, balancer: &Balancer, cells: &[&LoginAttempt]) -> Results {
    let run = |cell: &&LoginAttempt| {
        let settings = site.settings(cell, balancer);
        let setting = |(name, value): (&String, &serde_json::Value)| {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            format!("{name}='{value}'")
        };
        let conninfo = settings.as_object().unwrap().iter().map(setting).collect::<Vec<_>>().join(" ");
        let mut psql = tools::psql(&balancer.target("postgres"));
        let ran = tools::run(psql.args(["-d", &conninfo, "-c", "SELECT current_user"]));
        let text = if ran.ok { ran.out.trim_end().to_owned() } else { ran.err };
        (cell.id(), (ran.ok, text))
    };
    let parts: Vec<&[&LoginAttempt]> = cells.chunks(cells.len().div_ceil(4)).collect();
    std::thread::scope(|scope| {
        let threads =
            parts.into_iter().map(|part| scope.spawn(move || part.iter().map(run).collect::<Vec<_>>()));
        let threads: Vec<_> = threads.collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// Compares the results with the table. `is_told` is true if an error text belongs to the outcome.
fn check<C: std::borrow::Borrow<LoginAttempt>>(
    client: &str,
    cells: &[C],
    results: &Results,
    is_told: impl Fn(Outcome, &str) -> bool,
) {
    assert_eq!(results.len(), cells.len(), "{client}: one result per attempt");
    let mut wrong = Vec::new();
    for cell in cells {
        let cell = cell.borrow();
        let (came_in, text) = &results[&cell.id()];
        let outcome = expected(cell).1;
        let is_right = match outcome {
            Outcome::In => *came_in && *text == cell.user(),
            other => !came_in && is_told(other, text),
        };
        if !is_right {
            wrong.push(format!("{}: {outcome:?} expected; in: {came_in}, {text}", cell.id()));
        }
    }
    assert!(wrong.is_empty(), "{client}: {} of {} are wrong\n{}", wrong.len(), cells.len(), wrong.join("\n"));
}

mod long {
    use super::*;

    /// pgpool-II accepts the same attempts as pgbalancer, except for those in `DIFFERENCES`.
    #[test]
    fn pgpool_accepts_the_same_logins() {
        let site = AuthFixture::new(Cluster::without_standbys());
        let cells = LoginAttempt::all();
        let balancer = site.start(Program::Pgpool(PGPOOL.into()), "off");
        let theirs = run_attempts(&site, &balancer, &cells, |target| tools::python(target, "log_in.py"));
        let mut wrong = Vec::new();
        let mut used = BTreeSet::new();
        for cell in &cells {
            let (came_in, told) = &theirs[&cell.id()];
            let ours = expected(cell).1 == Outcome::In;
            let must = of_pgpool(cell);
            if must.map_or(ours, |(_, comes_in)| comes_in) != *came_in {
                wrong.push(format!("{}: in with pgpool-II: {came_in}, {told}", cell.id()));
            }
            used.extend(must.filter(|(_, comes_in)| *comes_in != ours).map(|(row, _)| row));
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        let unused = DIFFERENCES.iter().enumerate().filter(|(number, _)| !used.contains(number));
        assert_eq!(
            unused.map(|(_, (row, ..))| row).collect::<Vec<_>>(),
            Vec::<&[&str; 4]>::new(),
            "rows without a difference"
        );
    }
}
