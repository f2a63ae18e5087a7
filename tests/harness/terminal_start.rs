//! `pgbalancer URL` at a terminal.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use nix::pty::openpty;

use super::{ConnectTarget, crashes, ports, process, wait};

/// A running program, with all its files in `dir`.
pub(crate) struct TerminalStart {
    child: Child,
    screen: Arc<Mutex<String>>,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) rest_port: u16,
    pub(crate) target: ConnectTarget,
}

impl TerminalStart {
    /// Starts the program for one server. `adapt` also gets the directory.
    pub(crate) fn new(server: &ConnectTarget, adapt: impl FnOnce(&mut Command, &Path)) -> TerminalStart {
        let (dir, terminal) = (process::server_dir("terminal"), openpty(None, None).unwrap());
        let (port, rest_port) = (ports::free(), ports::free());
        let ConnectTarget { host, database, .. } = server;
        let device = || terminal.slave.try_clone().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgbalancer"));
        command.arg(format!("postgres://scram_user:scram_user_secret@{host}:{}/{database}", server.port));
        command.arg(format!("--port={port}")).arg(format!("--set=rest_api_port={rest_port}"));
        command.env("XDG_STATE_HOME", dir.path().join("state"));
        command.env("TMPDIR", dir.path()).stdin(device()).stdout(device()).stderr(device());
        adapt(&mut command, dir.path());
        let (child, screen) = (command.spawn().unwrap(), Arc::<Mutex<String>>::default());
        let (lines, shown) = (BufReader::new(File::from(terminal.master)).lines(), Arc::clone(&screen));
        std::thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| *shown.lock().unwrap() += &(line + "\n"))
        });
        let target = ConnectTarget { host: "127.0.0.1".to_owned(), port, ..server.clone() };
        TerminalStart { child, screen, dir, rest_port, target }
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Returns all that the terminal has shown.
    pub(crate) fn screen(&self) -> String {
        self.screen.lock().unwrap().clone()
    }

    /// Waits for a text on the terminal, and returns the word that follows it.
    pub(crate) fn word_after(&self, text: &str) -> String {
        wait::until(text, wait::LIMIT, || {
            Some(self.screen().split_once(text)?.1.split_whitespace().next()?.to_owned())
        })
    }
}

impl Drop for TerminalStart {
    fn drop(&mut self) {
        crashes::stop_and_check(&mut self.child, || self.screen.lock().unwrap().clone());
        if std::thread::panicking() {
            eprintln!("{}", self.screen());
        }
    }
}
