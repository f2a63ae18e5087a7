//! `logging_collector = on`: log lines stay whole, files are rotated, and sessions never wait.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, crashes, process, shared, wait};

fn collector_conf() -> Conf {
    Conf::drop_in(shared())
        .set("logging_collector", "on")
        .set("log_directory", "'logs'")
        .set("log_filename", "'pool.log'")
        .set("log_line_prefix", "'<%p> '")
        .set("log_statement", "on")
}

fn directory(balancer: &Balancer) -> PathBuf {
    balancer.dir.path().join("logs")
}

fn files(balancer: &Balancer) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory(balancer)).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.sort();
    files
}

/// Content of all files in the log directory.
fn collected(balancer: &Balancer) -> String {
    files(balancer).iter().map(|path| fs::read_to_string(path).unwrap_or_default()).collect()
}

fn wait_collected(balancer: &Balancer, text: &str) {
    wait::until_true(&format!("{text:.60} in the collected log"), || collected(balancer).contains(text));
}

fn logger(balancer: &Balancer) -> i32 {
    wait::until("the logger", wait::LIMIT, || balancer.child_titled("PgpoolLogger"))
}

fn signal(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).unwrap();
}

/// Statement number `n` of a client, long enough for several chunks.
fn long_statement(who: usize, n: usize, length: usize) -> String {
    let letter = char::from(b'a' + u8::try_from(who % 26).unwrap());
    format!("SELECT 1 /*{who}.{n} {}*/", letter.to_string().repeat(length))
}

/// All clients send their statements at the same time; returns the time of the slowest statement.
fn load(balancer: &Balancer, clients: usize, statements: usize, length: usize) -> Duration {
    let target = balancer.target("postgres");
    std::thread::scope(|scope| {
        let client = |who| {
            let target = &target;
            scope.spawn(move || {
                let mut client = Client::connect(target);
                let time = |n| {
                    let begin = Instant::now();
                    client.query(&long_statement(who, n, length)).succeeded();
                    begin.elapsed()
                };
                (0..statements).map(time).max().unwrap()
            })
        };
        let threads: Vec<_> = (0..clients).map(client).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).max().unwrap()
    })
}

/// Returns the statements of `load` that are complete in the log, and all other lines with a part of one.
fn statements(log: &str, length: usize) -> (BTreeSet<(usize, usize)>, Vec<String>) {
    let (mut whole, mut broken) = (BTreeSet::new(), Vec::new());
    for line in log.lines().filter(|line| line.contains("SELECT 1 /*")) {
        let read = || {
            let (prefix, text) = line.split_once("> LOG:  statement: ")?;
            let name = text.strip_prefix("SELECT 1 /*")?.split(' ').next()?;
            let (who, n) = name.split_once('.')?;
            let (who, n) = (who.parse().ok()?, n.parse().ok()?);
            let pid = prefix.strip_prefix('<')?;
            (pid.parse::<i32>().is_ok() && text == long_statement(who, n, length)).then_some((who, n))
        };
        match read() {
            Some(name) => assert!(whole.insert(name), "logged twice: {name:?}"),
            None => broken.push(line.chars().take(80).collect()),
        }
    }
    (whole, broken)
}

/// Number of lost records that the log reports.
fn lost(log: &str) -> usize {
    let counts = log
        .lines()
        .filter_map(|line| line.split_once("WARNING:  ")?.1.strip_suffix(" log records were lost"));
    counts.map(|count| count.parse::<usize>().unwrap()).sum()
}

#[test]
fn log_output_moves_to_a_file_until_shutdown() {
    let mut balancer = Balancer::start_silent(collector_conf().set("log_file_mode", "0640"));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("SELECT 'collected'").succeeded();
    wait_collected(&balancer, "LOG:  statement: SELECT 'collected'\n");
    wait_collected(&balancer, "successfully started");
    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(directory(&balancer)), 0o700);
    assert_eq!(mode(directory(&balancer).join("pool.log")), 0o640);
    let told = balancer.log();
    assert!(told.contains("LOG:  redirecting log output to logging collector process\n"), "{told}");
    assert!(told.contains("HINT:  Future log output will appear in directory \"logs\".\n"), "{told}");
    assert!(!told.contains("collected'"), "{told}");
    let writer = logger(&balancer);
    // A terminal or systemd also signals every process.
    for pid in balancer.children() {
        signal(pid, Signal::SIGTERM);
    }
    signal(writer, Signal::SIGINT);
    process::stop(writer);
    balancer.signal(Signal::SIGINT);
    wait::until_true("the end of the others", || balancer.children() == [writer]);
    let since = Instant::now();
    wait::until_true("the supervisor to wait for the logger", || {
        assert!(balancer.is_running(), "the supervisor did not wait for the logger");
        since.elapsed() > Duration::from_millis(300)
    });
    process::resume(writer);
    assert_eq!(balancer.exit().code(), Some(0));
    assert!(collected(&balancer).trim_end().ends_with("system is shutdown"), "the last line is there");
    assert!(!process::is_alive(writer));
}

#[test]
fn long_lines_of_many_processes_do_not_mix() {
    let balancer = Balancer::start_silent(collector_conf());
    let (clients, count, length) = (8, 40, 30_000);
    load(&balancer, clients, count, length);
    wait::until_true("all statements in the log", || {
        let log = collected(&balancer);
        statements(&log, length).0.len() + lost(&log) == clients * count
    });
    let log = collected(&balancer);
    let (whole, broken) = statements(&log, length);
    // A record that finds the pipe full is cut off and counted as lost; all other lines are complete.
    assert!(broken.len() <= lost(&log), "{broken:?}");
    assert!(whole.len() > clients * count / 2, "{} lost", lost(&log));
}

/// Starts pgbalancer with standard error piped to another program, as with `| logger`; returns both.
fn piped() -> (Balancer, i32) {
    let conf = collector_conf().set("logging_collector", "off");
    let balancer = Balancer::start_with_launcher(conf, |dir| {
        let pipe = r#"exec 3> >(exec cat); echo $! >"$0"; exec "$@" 2>&3 3>&-"#;
        ["bash", "-c", pipe, dir.join("reader").to_str().unwrap()].map(str::to_owned).into()
    });
    let reader = fs::read_to_string(balancer.dir.path().join("reader")).unwrap();
    (balancer, reader.trim().parse().unwrap())
}

#[test]
fn long_lines_do_not_mix_in_a_pipe() {
    let (balancer, _) = piped();
    // Each line is longer than the default pipe size; all together fit into the enlarged pipe.
    let (clients, count, length) = (4, 2, 100_000);
    load(&balancer, clients, count, length);
    wait::until_equal(clients * count, || statements(&balancer.log(), length).0.len());
    assert!(statements(&balancer.log(), length).1.is_empty());
}

#[test]
fn unread_standard_error_does_not_block_sessions() {
    let (balancer, reader) = piped();
    process::stop(reader);
    let (clients, count, length) = (4, 100, 20_000);
    let slowest = load(&balancer, clients, count, length);
    assert!(slowest < Duration::from_secs(5), "{slowest:?}");
    process::resume(reader);
    wait::until_true("the loss to be reported", || {
        Client::connect(&balancer.target("postgres")).query("SELECT 1").succeeded();
        lost(&balancer.log()) > 0
    });
    let (whole, broken) = statements(&balancer.log(), length);
    assert!(!whole.is_empty() && broken.len() <= clients, "{broken:?}");
}

#[test]
fn killed_logger_is_replaced_and_the_log_continues() {
    let balancer = Balancer::start_silent(collector_conf());
    let (clients, count, length) = (4, 400, 3_000);
    std::thread::scope(|scope| {
        let work = scope.spawn(|| load(&balancer, clients, count, length));
        let mut killed = BTreeSet::new();
        while !work.is_finished() && killed.len() < 5 {
            let pid = logger(&balancer);
            if killed.insert(pid) {
                wait_collected(&balancer, "statement: SELECT 1 /*");
                crashes::kill(pid);
            }
        }
        work.join().unwrap();
        assert!(killed.len() > 1);
    });
    // Records are lost until the last logger has emptied the pipe.
    wait::until_true("an idle logger", || process::is_sleeping(logger(&balancer)));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("SELECT 'the last'").succeeded();
    wait_collected(&balancer, "statement: SELECT 'the last'\n");
    let log = collected(&balancer);
    assert!(log.contains("was terminated by sigkill\n") && log.contains("LOG:  fork a new logger process"));
    let (whole, broken) = statements(&log, length);
    // A killed logger loses what it has read from the pipe but not written: at most one read.
    let all = clients * count;
    // A logger killed between reporting a loss and resetting the count leaves it to be reported again.
    let missing = all.saturating_sub(whole.len() + lost(&log));
    assert!(missing <= 5 * (4 * 65_536 / length), "{missing} of {all} are missing");
    assert!(broken.len() <= 5 * 2 * clients + lost(&log), "{broken:?}");
}

#[test]
fn hung_logger_does_not_block_sessions() {
    let balancer = Balancer::start_silent(collector_conf());
    wait_collected(&balancer, "successfully started");
    let writer = logger(&balancer);
    process::stop(writer);
    // Several times the size of the pipe.
    let (clients, count, length) = (4, 100, 20_000);
    let slowest = load(&balancer, clients, count, length);
    assert!(slowest < Duration::from_secs(5), "{slowest:?}");
    process::resume(writer);
    wait_collected(&balancer, " log records were lost\n");
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("SELECT 'moving again'").succeeded();
    wait_collected(&balancer, "statement: SELECT 'moving again'\n");
    let log = collected(&balancer);
    let (whole, broken) = statements(&log, length);
    // Every lost record is counted. Records from the end of a session can be among them.
    let (all, others) = (clients * count, clients * 4);
    let told = whole.len() + lost(&log);
    assert!((all..=all + others).contains(&told), "{told} of {all}");
    assert!(!whole.is_empty() && broken.len() <= clients, "{broken:?}");
}

#[test]
fn full_disk_redirects_the_log_to_standard_error() {
    let mut balancer =
        Balancer::start_silent(collector_conf().set("log_directory", "'/dev'").set("log_filename", "'full'"));
    let (clients, count, length) = (4, 100, 1_000);
    load(&balancer, clients, count, length);
    balancer.wait_log("LOG:  could not write to log file \"/dev/full\": No space left on device");
    balancer.wait_log("LOG:  statement: SELECT 1 /*");
    assert!(balancer.log().matches("LOG:  statement: ").count() < clients * count, "not all");
    assert_eq!(balancer.log().matches("could not write to log file").count(), 1);
    balancer.rewrite(|conf| conf.set("log_directory", "'logs'").set("log_filename", "'pool.log'"));
    balancer.reload();
    wait_collected(&balancer, " log lines were not written to the log file\n");
    load(&balancer, 1, 1, length);
    // Records that were left in the pipe are written to the new file as well.
    let first = (0, 0);
    wait::until_true("a statement in the file", || {
        statements(&collected(&balancer), length).0.contains(&first)
    });
}

#[test]
fn log_rotation_size_starts_a_new_file() {
    let conf = collector_conf().set("log_filename", "'pool-%H%M%S.log'").set("log_rotation_size", "8kB");
    let balancer = Balancer::start_silent(conf);
    let length = 2_000;
    let mut count = 0;
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_true("a third file", || {
        client.query(&long_statement(0, count, length)).succeeded();
        count += 1;
        files(&balancer).len() >= 3
    });
    wait::until_true("all statements", || statements(&collected(&balancer), length).0.len() == count);
}

#[test]
fn sigusr1_starts_a_file_and_recreates_the_directory() {
    let balancer = Balancer::start_silent(collector_conf());
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("SELECT 'first'").succeeded();
    wait_collected(&balancer, "'first'");
    let (path, moved) = (directory(&balancer).join("pool.log"), directory(&balancer).join("old.log"));
    fs::rename(&path, &moved).unwrap();
    signal(logger(&balancer), Signal::SIGUSR1);
    wait::until_true("the new file", || {
        client.query("SELECT 'second'").succeeded();
        fs::read_to_string(&path).is_ok_and(|text| text.contains("'second'"))
    });
    assert!(fs::read_to_string(moved).unwrap().contains("'first'"));
    fs::remove_dir_all(directory(&balancer)).unwrap();
    client.query("SELECT 'third'").succeeded();
    wait_collected(&balancer, "'third'");
}

#[test]
fn reload_changes_log_directory_and_filename() {
    let mut balancer = Balancer::start_silent(collector_conf().set("log_directory", "'before'"));
    wait::until_true("the first file", || balancer.dir.path().join("before/pool.log").exists());
    balancer.rewrite(|conf| conf.set("log_directory", "'logs'").set("log_filename", "'other-%%.log'"));
    balancer.reload();
    wait::until_true("the other file", || {
        Client::connect(&balancer.target("postgres")).query("SELECT 'moved'").succeeded();
        fs::read_to_string(directory(&balancer).join("other-%.log"))
            .is_ok_and(|text| text.contains("'moved'"))
    });
}

#[test]
fn collected_json_log_has_one_object_per_line() {
    let conf = collector_conf().set("log_format", "json").set("log_error_verbosity", "verbose");
    let balancer = Balancer::start_silent(conf);
    load(&balancer, 4, 5, 20_000);
    wait::until_true("the last statements", || {
        collected(&balancer).matches("statement: SELECT 1 /*").count() == 20
    });
    let log = collected(&balancer);
    for line in log.lines() {
        let record: serde_json::Value =
            serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line:.100}"));
        assert!(record["location"].as_str().is_some_and(|at| at.starts_with("src/")), "{line:.100}");
    }
}

#[test]
fn text_on_standard_error_of_a_process_is_collected() {
    let balancer = Balancer::start_silent(collector_conf());
    wait_collected(&balancer, "successfully started");
    let client = Client::connect(&balancer.target("postgres"));
    let stderr = format!("/proc/{}/fd/2", balancer.worker_of(&client));
    let mut stderr = fs::OpenOptions::new().write(true).open(stderr).unwrap();
    stderr.write_all(b"a library\nsays this, and ").unwrap();
    wait_collected(&balancer, "a library\n");
    wait_collected(&balancer, "says this, and \n");
}

#[test]
fn last_records_of_a_killed_supervisor_are_written() {
    let mut balancer = Balancer::start_silent(collector_conf());
    let mut client = Client::connect(&balancer.target("postgres"));
    let writer = logger(&balancer);
    process::stop(writer);
    client.query("SELECT 'before the end'").succeeded();
    balancer.signal(Signal::SIGKILL);
    balancer.exit();
    process::resume(writer);
    wait_collected(&balancer, "statement: SELECT 'before the end'\n");
    wait::until_true("the end of the logger", || !process::is_alive(writer));
}
