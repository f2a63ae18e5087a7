//! Fails a test if the program panics, if one of its processes crashes, or if it does not stop.
//!
//! The program survives most of these faults: it closes one session, or replaces one child. A test could therefore pass, and
//! only the log shows the fault. A test that wants a crash orders it with [`kill`] or [`expect`].

use std::os::unix::process::ExitStatusExt;
use std::process::Child;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use admin::ipc::exit_code::{NO_RESTART, RESTART};
use base::sys::process::PANICKED;
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;

use super::{process, wait};

/// Processes whose crash the test has ordered. Each test runs in a process of its own.
static ORDERED: Mutex<Vec<i32>> = Mutex::new(Vec::new());

/// The log has no process IDs of parsers.
static MAY_PARSERS_CRASH: AtomicBool = AtomicBool::new(false);

/// Allows the crash of this process. A panic in it still fails the test.
pub(crate) fn expect(pid: i32) {
    ORDERED.lock().unwrap().push(pid);
}

/// Allows crashes of parser processes, which also end in that way at their memory limit.
pub(crate) fn expect_of_parsers() {
    MAY_PARSERS_CRASH.store(true, Ordering::Relaxed);
}

/// Crashes a process of the program with SIGKILL.
pub(crate) fn kill(pid: i32) {
    expect(pid);
    signal::kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
}

fn is_ordered(pid: i32) -> bool {
    ORDERED.lock().unwrap().contains(&pid)
}

/// Fails the test, unless it has failed already: a second panic would abort it without its cleanup.
fn fail(message: &str) {
    assert!(std::thread::panicking(), "{message}");
    eprintln!("{message}");
}

/// Returns the line with this position, and the next ones.
fn lines_at(text: &str, position: usize) -> String {
    let start = text[..position].rfind('\n').map_or(0, |end| end + 1);
    text[start..].split_inclusive('\n').take(6).collect()
}

/// Fails the test if the output of a program reports a panic.
pub(crate) fn assert_no_panic(output: &str) {
    if let Some(position) = output.find("panicked at ") {
        fail(&format!("the program has panicked:\n{}", lines_at(output, position)));
    }
}

/// Fails the test if the log reports a panic, or a crash that the test has not ordered.
pub(crate) fn assert_none(log: &str) {
    assert_no_panic(log);
    if let Some(position) = find_crash(log) {
        fail(&format!("a process has crashed, or was killed after a stop:\n{}", lines_at(log, position)));
    }
}

fn find_crash(log: &str) -> Option<usize> {
    for (position, text) in log.match_indices(" process with pid: ") {
        if let Some((pid, ending)) = split_number(&log[position + text.len()..])
            && is_crash(ending)
            && !is_ordered(pid)
        {
            return Some(position);
        }
    }
    // The tasks of a failover are processes, too. The supervisor ends them with these two signals.
    for (position, text) in log.match_indices("killed by signal ") {
        if let Some((signal, _)) = split_number(&log[position + text.len()..])
            && ![Signal::SIGTERM as i32, Signal::SIGKILL as i32].contains(&signal)
        {
            return Some(position);
        }
    }
    if MAY_PARSERS_CRASH.load(Ordering::Relaxed) { None } else { log.find("the parser process has crashed") }
}

/// True if the text behind a process ID in the log reports a crash.
fn is_crash(ending: &str) -> bool {
    match ending.strip_prefix(" exits with status ").and_then(split_number) {
        Some((status, _)) => ![0, RESTART << 8, NO_RESTART << 8].contains(&status),
        None => ending.starts_with(" was terminated by "),
    }
}

fn split_number(text: &str) -> Option<(i32, &str)> {
    let rest = text.trim_start_matches(|it: char| it.is_ascii_digit());
    Some((text[..text.len() - rest.len()].parse().ok()?, rest))
}

/// Orders a fast shutdown, unless the program has ended. Kills it and returns false if it still runs after `limit`.
pub(super) fn stop_within(program: &mut Child, limit: Duration) -> bool {
    let pid = program.id().cast_signed();
    if program.try_wait().unwrap().is_none() {
        signal::kill(Pid::from_raw(pid), Signal::SIGINT).unwrap();
    }
    let deadline = Instant::now() + limit;
    while program.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            process::signal_with_children(pid, Signal::SIGKILL);
            program.wait().unwrap();
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    true
}

/// Stops the program, and fails the test if that hangs or the supervisor has crashed. Then checks the log.
///
/// The supervisor kills a child that hangs for 10 s, so the log shows such a child as crashed.
pub(crate) fn stop_and_check(program: &mut Child, read_log: impl FnOnce() -> String) {
    let has_stopped = stop_within(program, wait::LIMIT);
    let log = read_log();
    assert_none(&log);
    let status = program.wait().unwrap();
    // SIGINT ends a program that has not yet installed its handlers.
    let has_crashed =
        status.code() == Some(PANICKED) || status.signal().is_some_and(|it| it != Signal::SIGINT as i32);
    if !has_stopped {
        fail(&format!("the program has not stopped within {:?}:\n{}", wait::LIMIT, end_of(&log)));
    } else if has_crashed && !is_ordered(program.id().cast_signed()) {
        fail(&format!("the supervisor has crashed ({status}):\n{}", end_of(&log)));
    }
}

/// Returns the last lines of a log.
pub(super) fn end_of(log: &str) -> String {
    // Each session logs its end, which says nothing about the failure.
    let is_end = |line: &&str| line.ends_with("terminating connection due to administrator command");
    let lines: Vec<&str> = log.lines().filter(|line| !is_end(line)).collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}
