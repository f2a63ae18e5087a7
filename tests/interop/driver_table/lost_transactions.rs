//! Real drivers import rows in one transaction, with a savepoint for each row, while that transaction is lost.
//!
//! The programs in `tests/clients/lost_transaction` read lines with these fields, separated by tabs: driver, port, number of
//! the run, and rows. They skip each row that fails, and commit. Then they print `committed` and the rows that the driver has
//! accepted, or `failed` and the error. At the row `pause`, the Python program prints `paused` and waits for a line.
//!
//! The server connection breaks at each step of the import, for the drivers of Python, Node.js and Java, SQLAlchemy and psqlODBC.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;

use super::drivers::Program;
use super::relay::listen_for;
use crate::harness::balancer::Conf;
use crate::harness::pcp::tool;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, tools};
use crate::hosts::failover;

const DATABASE: &str = "postgres";
const USER: &str = "importer";
const SCHEMA: &str = "CREATE TABLE imported (run int, n int CHECK (n > 0));
    CREATE ROLE importer LOGIN;
    GRANT ALL ON imported TO importer";

/// The row 0 violates the constraint, so each import also rolls back to a savepoint.
const ROWS: [&str; 4] = ["1", "2", "0", "3"];
const VALID_ROWS: &str = "1 2 3";

/// Where the relay breaks a connection. Steps count from 0 at BEGIN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    /// The server does not get this packet of requests, so the client is waiting for an answer.
    AtRequest(usize),
    /// The connection ends right after this ReadyForQuery, so the client is idle or is just sending its next request.
    AfterAnswer(usize),
}

/// A TCP relay to a server that breaks the next transaction of `USER`. It holds the cut until that has happened.
#[derive(Default)]
struct CuttingRelay(Mutex<Option<Cut>>);

impl CuttingRelay {
    fn listen(self: &Arc<Self>, server_port: u16) -> u16 {
        let relay = Arc::clone(self);
        listen_for(server_port, move |client, server| relay.serve(client, server))
    }

    fn serve(&self, client: &TcpStream, server: &TcpStream) {
        // The numbers of requests and answers since the last BEGIN.
        let steps = &Mutex::new(None::<(usize, usize)>);
        let is_due = |cut| self.0.lock().unwrap().take_if(|armed| *armed == cut).is_some();
        thread::scope(|scope| {
            scope.spawn(|| {
                for_each_packet(server, client, |packet| {
                    let is_ready =
                        packet.len() >= 6 && packet[packet.len() - 6..].starts_with(b"Z\0\0\0\x05");
                    let must_cut = is_ready
                        && steps.lock().unwrap().as_mut().is_some_and(|(_, answers)| {
                            *answers += 1;
                            is_due(Cut::AfterAnswer(*answers - 1))
                        });
                    if must_cut {
                        // The next request must not slip through.
                        let _ = server.shutdown(Shutdown::Both);
                    }
                    (&*client).write_all(packet).is_ok() && !must_cut
                });
            });
            let mut is_importer = false;
            for_each_packet(client, server, |packet| {
                let text = String::from_utf8_lossy(packet).to_lowercase();
                is_importer |= text.contains(&format!("user\0{USER}\0"));
                let mut current = steps.lock().unwrap();
                if is_importer && text.contains("begin") {
                    *current = Some((0, 0));
                }
                let must_cut = current.as_mut().is_some_and(|(requests, _)| {
                    *requests += 1;
                    is_due(Cut::AtRequest(*requests - 1))
                });
                drop(current);
                !must_cut && (&*server).write_all(packet).is_ok()
            });
        });
    }
}

/// Reads from `from` until `forward` returns false. Then closes `to`, which also ends the other direction.
fn for_each_packet(mut from: &TcpStream, to: &TcpStream, mut forward: impl FnMut(&[u8]) -> bool) {
    let mut buffer = [0; 16 * 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if !forward(&buffer[..count]) {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

fn stored_rows(admin: &mut Client, run: usize) -> String {
    admin.query_value(&format!(
        "SELECT coalesce(string_agg(n::text, ' ' ORDER BY n), '') FROM imported WHERE run = {run}"
    ))
}

/// The result of an import.
#[derive(Debug)]
struct Outcome {
    cut: Cut,
    answer: String,
    stored: String,
}

impl Outcome {
    fn is_false_commit(&self) -> bool {
        self.answer.starts_with("committed") && self.stored.is_empty()
    }

    fn is_partial(&self) -> bool {
        !self.stored.is_empty() && self.stored != VALID_ROWS
    }
}

/// A server behind a `CuttingRelay`, and pgbalancer in front of that relay.
struct Site {
    admin: Client,
    balancer: Balancer,
    relay: Arc<CuttingRelay>,
    relay_port: u16,
    _cluster: Cluster,
    runs: usize,
}

impl Site {
    fn start() -> Site {
        let cluster = Cluster::without_standbys();
        cluster.prepare(DATABASE, SCHEMA);
        let relay = Arc::new(CuttingRelay::default());
        let relay_port = relay.listen(cluster.primary().port);
        let conf = Conf::of(&cluster)
            .set("backend_port0", &relay_port.to_string())
            .set("num_init_children", "1")
            .set("failover_on_backend_error", "off");
        let admin = Client::connect(&cluster.target(0, DATABASE));
        Site { admin, balancer: Balancer::start(conf), relay, relay_port, _cluster: cluster, runs: 0 }
    }

    /// Runs an import, and returns the answer of the program and the stored rows.
    fn import(&mut self, program: &Program, driver: &str, port: u16) -> (String, String) {
        self.runs += 1;
        program.send(&[&[driver, &port.to_string(), &self.runs.to_string()][..], &ROWS].concat());
        (program.answer(), stored_rows(&mut self.admin, self.runs))
    }

    /// Loses the connection at each step of an import, until a cut comes too late to happen.
    fn lose_each_step(&mut self, program: &Program, driver: &str, port: u16) -> Vec<Outcome> {
        let undisturbed = (format!("committed {VALID_ROWS}"), VALID_ROWS.to_owned());
        assert_eq!(self.import(program, driver, port), undisturbed, "{driver}");
        let mut outcomes = Vec::new();
        for kind in [Cut::AtRequest, Cut::AfterAnswer] {
            for cut in (0..).map(kind) {
                *self.relay.0.lock().unwrap() = Some(cut);
                let (answer, stored) = self.import(program, driver, port);
                if self.relay.0.lock().unwrap().take().is_some() {
                    break;
                }
                outcomes.push(Outcome { cut, answer, stored });
            }
        }
        assert!(outcomes.len() >= 2 * ROWS.len(), "{driver} has too few steps: {outcomes:?}");
        outcomes
    }
}

fn check_drivers(command: impl FnOnce(&ConnectTarget) -> Command, drivers: &[&str]) {
    let mut site = Site::start();
    let program = Program::spawn(command(&site.balancer.target(DATABASE).with_user(USER)));
    let mut faults = String::new();
    for driver in drivers {
        let outcomes = site.lose_each_step(&program, driver, site.balancer.port);
        eprintln!("{driver}: {} losses", outcomes.len());
        // A driver that reports a false commit on a direct connection, too, cannot be helped.
        let is_beyond_help = outcomes.iter().any(Outcome::is_false_commit)
            && site.lose_each_step(&program, driver, site.relay_port).iter().any(Outcome::is_false_commit);
        if is_beyond_help {
            eprintln!("{driver} reports a false commit on a direct connection");
        }
        for outcome in outcomes {
            if outcome.is_partial() || (outcome.is_false_commit() && !is_beyond_help) {
                let Outcome { cut, answer, stored } = outcome;
                faults += &format!("{driver}, {cut:?}: {answer}; the table has [{stored}]\n");
            }
        }
    }
    assert!(faults.is_empty(), "{faults}");
}

fn python(target: &ConnectTarget) -> Command {
    tools::python(target, "lost_transaction/client.py")
}

#[test]
fn python_drivers_store_all_rows_or_report_a_failure() {
    check_drivers(python, &["libpq", "psycopg 2", "psycopg 3", "psycopg 3, pipeline", "asyncpg"]);
}

#[test]
fn sqlalchemy_and_odbc_store_all_rows_or_report_a_failure() {
    check_drivers(
        python,
        &["SQLAlchemy, psycopg 2", "SQLAlchemy, psycopg 3", "psqlODBC", "psqlODBC, prepared"],
    );
}

#[test]
fn node_drivers_store_all_rows_or_report_a_failure() {
    check_drivers(
        |target| tools::node(target, "lost_transaction/client.js"),
        &["node-postgres", "postgres.js"],
    );
}

#[test]
fn pgjdbc_stores_all_rows_or_reports_a_failure() {
    let java = |target: &_| tools::with_environment(tools::java("lost_transaction/Client.java"), target);
    check_drivers(java, &["pgjdbc", "pgjdbc, autosave"]);
}

#[test]
fn import_that_a_switchover_aborts_fails_as_a_whole() {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare(DATABASE, SCHEMA);
    // A switchover waits for open transactions during half of this time.
    let conf = failover::conf(&cluster).set("failover_by_sql", "on").set("failover_wait_timeout", "6");
    let balancer = failover::start(conf);
    let target = balancer.target(DATABASE).with_user(USER);
    let imports = ["SQLAlchemy, psycopg 3", "psqlODBC"].map(|driver| {
        let program = Program::spawn(python(&target));
        program.send(&[driver, &target.port.to_string(), "1", "1", "2", "pause", "3", "4"]);
        (driver, program)
    });
    for (driver, program) in &imports {
        assert_eq!(program.answer(), "paused", "{driver}");
    }
    let mut without_savepoints = Client::connect(&target);
    without_savepoints.run(&["BEGIN", "INSERT INTO imported VALUES (1, 1)"]);

    tool(&balancer, "pcp_promote_node 1").succeeded();

    for (driver, program) in &imports {
        program.send(&[]);
        let answer = program.answer();
        // Once its connection is closed, psqlODBC takes a commit for a no-op, as it does on a direct connection.
        let is_expected =
            if *driver == "psqlODBC" { answer == "committed 1 2" } else { answer.starts_with("failed") };
        assert!(is_expected, "{driver}: {answer}");
    }
    without_savepoints.assert_ends("08006");
    assert_eq!(stored_rows(&mut Client::connect(&target), 1), "");
}
