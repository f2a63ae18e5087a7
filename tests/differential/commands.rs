//! Command lines of pgpool-II and of pgbalancer called as `pgpool`: exit code, output stream and messages.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use regex::Regex;

use super::PGPOOL;
use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, process, shared, wait};

/// Content of the pid file when a command is run.
#[derive(Clone, Copy, Debug)]
enum PidFile {
    None,
    Text(&'static str),
}

/// Arguments, pid file, exit code, text that both programs print, and the reason if pgpool-II prints another
/// one. Process 1 is not a pgpool.
type Row = (&'static str, PidFile, i32, &'static str, &'static str);

const ROWS: &[Row] = &[
    ("stop", PidFile::None, 3, "FATAL: could not read pid file", ""),
    ("reload", PidFile::None, 1, "FATAL: could not read pid file", ""),
    ("-m fast stop", PidFile::Text("999999999"), 3, "FATAL: could not stop process with pid: 999999999", ""),
    (
        "reload",
        PidFile::Text("999999999"),
        1,
        "FATAL: could not reload configuration file pid: 999999999",
        "",
    ),
    ("stop", PidFile::Text("1"), 3, "FATAL: could not stop process with pid: 1", ""),
    ("reload", PidFile::Text("1"), 1, "FATAL: could not reload configuration file pid: 1", ""),
    ("stop", PidFile::Text(""), 3, "FATAL: could not read pid file", "pgpool-II reports an empty file"),
    ("-f /nowhere stop", PidFile::None, 3, "WARNING: could not open configuration file: \"/nowhere\"", ""),
    ("-f /nowhere reload", PidFile::None, 1, "FATAL: could not read pid file", ""),
    ("-f bad.conf stop", PidFile::None, 3, "FATAL: ", ""),
    ("-f bad.conf reload", PidFile::None, 3, "FATAL: ", ""),
    ("-f bad.conf -n", PidFile::None, 3, "FATAL: ", ""),
    ("-v", PidFile::None, 0, "pgpool-II version 4.", ""),
    ("--version", PidFile::None, 0, "pgpool-II version 4.", ""),
    ("-h", PidFile::None, 0, "Usage:", ""),
    ("--help", PidFile::None, 0, "-m, --mode=", ""),
    ("start", PidFile::None, 1, "Usage:", ""),
    ("stop reload", PidFile::None, 1, "Usage:", ""),
    ("-Q", PidFile::None, 1, "Usage:", ""),
    ("--bogus", PidFile::None, 1, "Usage:", ""),
    ("-m", PidFile::None, 1, "Usage:", ""),
    ("-m later stop", PidFile::None, 1, "Usage:", ""),
];

/// One of the two programs, called `pgpool` in a directory of its own.
struct Side {
    balancer: Balancer,
    program: PathBuf,
}

impl Side {
    fn new(program: Program) -> Side {
        let balancer = Balancer::prepare(program, Conf::drop_in(shared()).set("num_init_children", "2"));
        let link = balancer.dir.path().join("pgpool");
        std::fs::copy(balancer.program_path(), &link).unwrap();
        process::write(&balancer.dir.path().join("bad.conf"), "port = twelve\n");
        Side { balancer, program: link }
    }

    fn pid_path(&self) -> PathBuf {
        self.balancer.dir.path().join("pgbalancer.pid")
    }

    /// Builds a command line; adds the default configuration file unless `words` names one.
    fn command(&self, words: &str) -> Command {
        let mut command = process::as_server_user(&self.program);
        if !words.contains("-f ") {
            command.arg("-f").arg(self.balancer.conf_path());
        }
        command.args(words.split_whitespace()).current_dir(self.balancer.dir.path()).stdin(Stdio::null());
        command
    }

    /// Returns the exit code and standard error, without process IDs. Standard output must be empty.
    fn run(&self, words: &str) -> (Option<i32>, String) {
        let output = self.command(words).output().unwrap();
        assert!(output.stdout.is_empty(), "{words}: {}", String::from_utf8_lossy(&output.stdout));
        let prefix = Regex::new(r"(?m)^\d{4}-.*?: main pid \d+: (\w+):  ").unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), prefix.replace_all(&text, "$1: ").into_owned())
    }

    fn pid(&self) -> Option<i32> {
        std::fs::read_to_string(self.pid_path()).ok()?.trim_end_matches('\0').parse().ok()
    }

    /// Starts the program as a daemon.
    fn start(&self) -> i32 {
        let started = self.command("").stderr(Stdio::null()).status().unwrap();
        assert!(started.success(), "{started:?}");
        let port = self.balancer.port;
        wait::until("the daemon to listen", wait::LIMIT, || {
            std::net::TcpStream::connect(("127.0.0.1", port)).ok()?;
            self.pid().filter(|pid| process::is_alive(*pid))
        })
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        if self.pid().is_some_and(process::is_alive) {
            let _ = self.command("-m immediate stop").output();
        }
    }
}

fn sides() -> [Side; 2] {
    [Program::Pgpool(PathBuf::from(PGPOOL)), Program::under_test()].map(Side::new)
}

#[test]
fn commands_have_same_exit_code_and_output() {
    for side in sides() {
        let name = side.balancer.program_path();
        for (words, pid_file, code, text, difference) in ROWS {
            let _ = std::fs::remove_file(side.pid_path());
            match pid_file {
                PidFile::None => {}
                PidFile::Text(text) => process::write(&side.pid_path(), text),
            }
            let (ended, output) = side.run(words);
            assert_eq!(ended, Some(*code), "{} {words} {pid_file:?}: {output}", name.display());
            let theirs = name.starts_with("/usr/sbin");
            if difference.is_empty() || !theirs {
                assert!(output.contains(text), "{} {words} {pid_file:?}: {output}", name.display());
            }
        }
    }
}

#[test]
fn second_start_fails_only_with_a_live_pid_file() {
    for side in sides() {
        process::write(&side.pid_path(), "999999999");
        let pid = side.start();
        assert!(pid < 999_999_999);
        for words in ["", "-n"] {
            let (code, output) = side.run(words);
            assert_eq!(code, Some(1), "{output}");
            assert!(output.contains(&format!("is another pgpool({pid})")), "{output}");
        }
        assert!(process::is_alive(pid));
        let titled = |title: &str| {
            process::children(pid).into_iter().filter(|of| process::title(*of) == title).count()
        };
        wait::until_equal((2, 1), || {
            (titled("pgpool: wait for connection request"), titled("pgpool: worker process"))
        });
        assert_eq!(side.run("reload"), (Some(0), String::new()));
        let (code, output) = side.run("-m fast stop");
        let begin = format!("LOG: stop request sent to pgpool (pid: {pid}). waiting for termination...\n.");
        assert!(code == Some(0) && output.starts_with(&begin) && output.ends_with(".done.\n"), "{output}");
        assert!(!side.pid_path().exists() && !process::is_alive(pid));
    }
}

#[test]
fn running_pgpool_and_pgbalancer_recognise_each_other() {
    let [pgpool, own] = sides();
    for (running, other) in [(&pgpool, &own), (&own, &pgpool)] {
        let pid = running.start();
        let words = format!("-f {}", running.balancer.conf_path().display());
        let (code, output) = other.run(&format!("{words} -n"));
        assert!(code == Some(1) && output.contains(&format!("is another pgpool({pid})")), "{output}");
        let (code, output) = other.run(&format!("{words} -m fast stop"));
        assert!(code == Some(0) && !process::is_alive(pid), "{output}");
    }
}

/// While the process does not exit, `stop` prints a dot every second and repeats the signal after five.
#[test]
fn stop_repeats_signal_until_process_exits() {
    let ran: Vec<_> = sides()
        .into_iter()
        .map(|side| {
            std::thread::spawn(move || {
                let dir = side.balancer.dir.path();
                // The file `deaf` shows that SIGTERM is trapped.
                let deaf = "n=0; trap 'n=$((n + 1)); [ $n -lt 2 ] || exit 0' TERM; : >deaf; while :; do sleep 0.1; done";
                // Only a process with such a name gets a signal from pgbalancer.
                std::os::unix::fs::symlink("/bin/sh", dir.join("pgpool-deaf")).unwrap();
                let mut command = process::as_server_user(&dir.join("pgpool-deaf"));
                let mut deaf = command.args(["-c", deaf]).current_dir(dir).spawn().unwrap();
                wait::until_true("the process to trap SIGTERM", || dir.join("deaf").exists());
                process::write(&side.pid_path(), deaf.id().to_string());
                let stopping = side.command("stop").stderr(Stdio::piped()).spawn().unwrap();
                let begin = Instant::now();
                deaf.wait().unwrap();
                let took = begin.elapsed();
                let output = String::from_utf8(stopping.wait_with_output().unwrap().stderr).unwrap();
                assert!(took > Duration::from_secs(4), "{took:?}: {output}");
                assert_eq!(output.matches("stop request sent to pgpool").count(), 2, "{output}");
                assert!(output.contains("....") && output.ends_with("done.\n"), "{output}");
            })
        })
        .collect();
    ran.into_iter().for_each(|thread| thread.join().unwrap());
}
