//! The drivers, their ways to send a statement, and the programs in `tests/clients/driver_table` that run them.
//!
//! A program reads lines with these fields, separated by tabs: driver, way, port, SQL, `transaction` or `autocommit`, and keys.
//! It runs the SQL with each key as `$1`, and prints one line: the values, or `error` and the SQLSTATE.
//! It keeps a session for each pair of port and SQL.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};

use crate::harness::{ConnectTarget, tools, wait};

#[derive(Clone, Copy)]
pub(super) enum Language {
    Python,
    JavaScript,
    Java,
    Go,
    Php,
}

impl Language {
    /// Returns pairs of a driver and a way, as the table names them.
    pub(super) fn ways(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Language::Python => &[
                ("libpq", "PQexec"),
                ("libpq", "PQexecParams"),
                ("libpq", "PQexecPrepared"),
                ("libpq", "PQexecPrepared, swapped names"),
                ("psycopg 2", "default"),
                ("psycopg 3", "default"),
                ("psycopg 3", "prepare_threshold=None"),
                ("psycopg 3", "pipeline"),
                ("psycopg 3", "pipeline, prepare_threshold=None"),
                ("asyncpg", "fetch"),
                ("asyncpg", "fetch, statement_cache_size=0"),
                ("asyncpg", "fetchrow"),
                ("asyncpg", "fetchrow, statement_cache_size=0"),
            ],
            Language::JavaScript => &[
                ("node-postgres", "default"),
                ("node-postgres", "with a name"),
                ("postgres.js", "default"),
                ("postgres.js", "prepare: false"),
            ],
            Language::Java => &[
                ("pgjdbc", "default"),
                ("pgjdbc", "prepareThreshold=0"),
                ("pgjdbc", "preferQueryMode=simple"),
            ],
            Language::Go => &[
                ("pgx", "cache_statement"),
                ("pgx", "cache_describe"),
                ("pgx", "describe_exec"),
                ("pgx", "exec"),
                ("pgx", "simple_protocol"),
                ("pgx", "batch, cache_statement"),
                ("pgx", "batch, exec"),
                ("lib/pq", "default"),
                ("lib/pq", "binary_parameters=yes"),
                ("lib/pq", "Prepare"),
            ],
            Language::Php => &[
                ("PDO", "default"),
                ("PDO", "reused statement"),
                ("PDO", "ATTR_EMULATE_PREPARES"),
                ("PDO", "ATTR_DISABLE_PREPARES"),
            ],
        }
    }

    fn command(self, target: &ConnectTarget) -> Command {
        match self {
            Language::Python => tools::python(target, "driver_table/client.py"),
            Language::JavaScript => tools::node(target, "driver_table/client.js"),
            Language::Java => tools::with_environment(tools::java("driver_table/Client.java"), target),
            Language::Go => tools::with_environment(build_go_client(), target),
            Language::Php => tools::with_environment(php_client(), target),
        }
    }
}

fn build_go_client() -> Command {
    let root = tools::installed("suites/go");
    let libraries = ["suites/go", "suites/pq"].map(|name| tools::installed(name).join("usr/share/gocode"));
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("driver_table_client");
    let mut build = Command::new(root.join("usr/bin/go"));
    build.args(["build", "-o"]).arg(&program).arg(tools::script_path("driver_table/client.go"));
    build.env("GOPATH", std::env::join_paths(libraries).unwrap()).env("GO111MODULE", "off");
    build.env("GOCACHE", root.join("cache")).env("CGO_ENABLED", "0");
    tools::run(&mut build).succeeded();
    Command::new(program)
}

fn php_client() -> Command {
    let entries = tools::installed("suites/interpreters/usr/lib/php").read_dir().unwrap();
    let extensions = entries.map(|entry| entry.unwrap().path()).find(|dir| dir.join("pdo.so").exists());
    let mut command = Command::new(tools::installed("suites/bin/php8.4"));
    command.args(["-n", "-d", &format!("extension_dir={}", extensions.unwrap().display())]);
    command.args(["-d", "extension=pdo", "-d", "extension=pdo_pgsql"]);
    command.arg(tools::script_path("driver_table/client.php"));
    command
}

/// A running client program, killed when dropped.
pub(super) struct Program {
    child: Child,
    answers: Receiver<String>,
}

impl Program {
    pub(super) fn start(language: Language, target: &ConnectTarget) -> Program {
        Program::spawn(language.command(target))
    }

    pub(super) fn spawn(mut command: Command) -> Program {
        command.env("PGSSLMODE", "disable").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, answers) = mpsc::channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Program { child, answers }
    }

    pub(super) fn send(&self, fields: &[&str]) {
        let line = fields.join("\t") + "\n";
        self.child.stdin.as_ref().unwrap().write_all(line.as_bytes()).unwrap();
    }

    pub(super) fn answer(&self) -> String {
        // The first answer of Java includes the time to compile its program.
        self.answers.recv_timeout(4 * wait::LIMIT).expect("an answer of the client program")
    }

    pub(super) fn try_answer(&self) -> Option<String> {
        self.answers.try_recv().ok()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
