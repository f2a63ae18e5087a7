//! Tasks of a leader with a quorum: the virtual IP (`delegate_ip`) and the escalation commands.
//!
//! A thread runs the commands one after the other and always works towards the latest wanted state. So the
//! event loop never blocks, and no address is left behind when leadership changes during a command.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::event_source::EventSource;
use crate::service::background_tasks::{BackgroundTasks, TaskSender};
use base::log;
use base::log::{Level, Line};
use base::sys::command::{self, CommandResult};
use base::sys::interfaces;
use cluster::watchdog::Input;
use state::config::Config;
use state::shm::{CountedFailure, Segment};

/// Time limit for a command; then it is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between attempts to take an address that another host still has.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time that the process waits at its end for the de-escalation.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Escalation state of this member.
pub(super) struct LeaderTasks {
    shared: Arc<(Mutex<State>, Condvar)>,
    /// Reports true after escalation and false after de-escalation.
    thread: BackgroundTasks<bool>,
    /// `clear_memqcache_on_escalation`
    clears_cache: bool,
}

struct State {
    commands: EscalationCommands,
    /// True if this member must be escalated.
    wanted: bool,
    /// True if the escalation has started and is not undone.
    is_escalated: bool,
}

/// Commands, with the virtual IP inserted.
#[derive(Clone)]
struct EscalationCommands {
    /// Counts failures.
    segment: Segment,
    address: String,
    escalate: String,
    de_escalate: String,
    up: String,
    announce: String,
    down: String,
}

impl EscalationCommands {
    fn new(config: &Config, segment: Segment) -> EscalationCommands {
        let address = &config.delegate_ip;
        let line = |path: &str, line: &str| in_directory(path, &line.replace("$_IP_$", address));
        EscalationCommands {
            segment,
            address: address.clone(),
            escalate: config.wd_escalation_command.clone(),
            de_escalate: config.wd_de_escalation_command.clone(),
            up: line(&config.if_cmd_path, &config.if_up_cmd),
            announce: line(&config.arping_path, &config.arping_cmd),
            down: line(&config.if_cmd_path, &config.if_down_cmd),
        }
    }

    /// Runs a configured command, unless it is empty.
    fn run(&self, name: &str, line: &str) {
        if line.is_empty() {
            return;
        }
        log!(Log, "{name}: {line}");
        let wrong = match command::output(line, COMMAND_TIMEOUT) {
            Ok(CommandResult::Succeeded(_)) => return,
            Ok(CommandResult::Failed(status)) => status.to_string(),
            Ok(CommandResult::TooLong) => "killed because its output was too long".to_owned(),
            Ok(CommandResult::TimedOut) => format!("killed after {} seconds", COMMAND_TIMEOUT.as_secs()),
            Err(error) => format!("could not be run: {error}"),
        };
        self.segment.failures.count(CountedFailure::Escalation);
        log!(Warning, "{name}: {wrong}");
    }

    /// True if an interface of this host has the address.
    fn is_held(&self) -> bool {
        let address = self.address.parse::<IpAddr>().ok();
        let all = interfaces::addresses().unwrap_or_default();
        address.is_some_and(|address| all.iter().any(|(held, _)| *held == address))
    }

    /// True if any host has the address. In a cloud this may be this host, without any interface having it.
    fn is_reachable(&self) -> bool {
        matches!(
            command::output(&format!("ping -q -c1 -W1 {}", self.address), COMMAND_TIMEOUT),
            Ok(CommandResult::Succeeded(_))
        )
    }

    /// Assigns the address to this host.
    fn assign_address(&self) -> Result<(), String> {
        if self.address.is_empty() {
            return Ok(());
        }
        if !self.is_held() {
            if self.is_reachable() {
                return Err(format!("another host has the virtual IP {}", self.address));
            }
            self.run("if_up_cmd", &self.up);
        }
        self.run("arping_cmd", &self.announce);
        if !self.is_held() && !self.is_reachable() {
            return Err(format!("could not assign the virtual IP {}", self.address));
        }
        // These texts match pgpool-II's, as scripts wait for them.
        Line::new(Level::Log, format!("successfully acquired the delegate IP:\"{}\"", self.address))
            .detail(format!("this host has the virtual IP {}", self.address))
            .emit();
        Ok(())
    }

    /// Removes the address from this host. `is_ours` tells that it was assigned, even if no interface has it.
    fn remove_address(&self, is_ours: bool) {
        if self.address.is_empty() || !(is_ours || self.is_held()) {
            return;
        }
        self.run("if_down_cmd", &self.down);
        let (level, result, detail) = if self.is_held() {
            (Level::Warning, "failed to release", "still has")
        } else {
            (Level::Log, "successfully released", "no longer has")
        };
        Line::new(level, format!("{result} the delegate IP:\"{}\"", self.address))
            .detail(format!("this host {detail} the virtual IP {}", self.address))
            .emit();
    }
}

/// Prepends the directory to a command without an absolute path, like pgpool-II.
fn in_directory(directory: &str, line: &str) -> String {
    let line = line.trim();
    if line.is_empty() || line.starts_with('/') || directory.is_empty() {
        return line.to_owned();
    }
    format!("{}/{line}", directory.trim_end_matches('/'))
}

impl LeaderTasks {
    /// Starts without escalation. If a killed process left the address on this host, it is removed at once.
    ///
    /// # Errors
    /// If no thread can be started.
    pub(super) fn new(config: &Config, segment: Segment) -> io::Result<LeaderTasks> {
        let commands = EscalationCommands::new(config, segment);
        let thread = BackgroundTasks::new();
        let is_escalated = commands.is_held();
        let shared = Arc::new((Mutex::new(State { commands, wanted: false, is_escalated }), Condvar::new()));
        let theirs = Arc::clone(&shared);
        let sender = thread.sender();
        thread.start("duties".to_owned(), move || work(&theirs, &sender))?;
        Ok(LeaderTasks { shared, thread, clears_cache: config.clear_memqcache_on_escalation })
    }

    /// Sets whether this member must be escalated.
    fn set_escalated(&self, wanted: bool) {
        if std::mem::replace(&mut self.state().wanted, wanted) != wanted {
            self.shared.1.notify_all();
        }
    }

    /// De-escalates and waits for the end, up to a limit.
    fn finish(&self, limit: Duration) {
        self.set_escalated(false);
        let end = Instant::now() + limit;
        let mut state = self.state();
        while state.is_escalated {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return log!(Warning, "watchdog de-escalation did not finish in time");
            }
            state = self.shared.1.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.shared)
    }
}

impl EventSource for LeaderTasks {
    fn advance(&mut self, segment: &Segment, _: Instant) -> Vec<Input> {
        let row = segment.watchdog.get();
        let wanted = row.leads() && row.quorum >= 0;
        if wanted && self.clears_cache && !self.state().wanted {
            // Clients may have written through the former leader, which this member did not see.
            segment.cache.invalidate();
        }
        self.set_escalated(wanted);
        std::iter::from_fn(|| self.thread.next_result()).map(Input::Escalated).collect()
    }

    fn reload(&mut self, config: &Config) {
        self.clears_cache = config.clear_memqcache_on_escalation;
        let mut state = self.state();
        state.commands = EscalationCommands::new(config, state.commands.segment);
    }

    fn shut_down(&mut self) {
        self.finish(SHUTDOWN_TIMEOUT);
    }
}

/// Locks the state. Poisoning is ignored, as a panic ends the process.
fn lock(shared: &(Mutex<State>, Condvar)) -> MutexGuard<'_, State> {
    shared.0.lock().unwrap_or_else(PoisonError::into_inner)
}

fn work(shared: &(Mutex<State>, Condvar), sender: &TaskSender<bool>) -> ! {
    let mut has_address = true;
    loop {
        let mut state = lock(shared);
        while state.wanted == state.is_escalated && (has_address || !state.wanted) {
            state = shared.1.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let commands = state.commands.clone();
        let wanted = state.wanted;
        let is_escalated = state.is_escalated;
        // Set in advance: a command that fails halfway must be undone as well.
        state.is_escalated |= wanted;
        drop(state);
        if !wanted {
            log!(Log, "watchdog: de-escalation started");
            commands.run("wd_de_escalation_command", &commands.de_escalate);
            commands.remove_address(has_address);
            log!(Log, "watchdog de-escalation successful");
            lock(shared).is_escalated = false;
            shared.1.notify_all();
            sender.send(false);
            continue;
        }
        if !is_escalated {
            log!(Log, "watchdog: escalation started");
            commands.run("wd_escalation_command", &commands.escalate);
            // The command may have taken longer than this member leads.
            if !lock(shared).wanted {
                continue;
            }
        }
        let raised = commands.assign_address();
        has_address = raised.is_ok();
        if has_address {
            log!(Log, "watchdog escalation successful");
            sender.send(true);
        }
        if let Err(why) = raised {
            Line::new(Level::Warning, "failed to acquire the delegate IP address")
                .detail(format!("{why}; retrying"))
                .emit();
            let state = lock(shared);
            // Also ends when the escalation is no longer wanted.
            drop(shared.1.wait_timeout(state, RETRY_INTERVAL));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::config::parse_text;
    use state::shm::{Sizes, WatchdogRow};

    fn config(text: &str) -> Config {
        let none = |_: &std::path::Path| Err(io::ErrorKind::NotFound.into());
        parse_text(text, std::path::Path::new("/etc/x/p.conf"), &none).unwrap().config
    }

    #[test]
    fn new_leader_invalidates_the_query_cache() {
        for (text, outdated) in [("", true), ("clear_memqcache_on_escalation = off", false)] {
            let sizes = Sizes { tables: 1, result_slots: 64, result_words: 4096, ..Sizes::default() };
            let segment = Segment::create(sizes).unwrap();
            let mut duties = LeaderTasks::new(&config(text), segment).unwrap();
            let before = segment.commit_log.commits();
            duties.advance(&segment, Instant::now());
            assert_eq!(segment.commit_log.commits(), before, "there is no leader");
            segment.watchdog.set(&WatchdogRow {
                is_running: true,
                leader_plus_1: 1,
                quorum: 1,
                ..Default::default()
            });
            duties.advance(&segment, Instant::now());
            assert_eq!(segment.commit_log.commits() > before, outdated, "{text}");
            let then = segment.commit_log.commits();
            duties.advance(&segment, Instant::now());
            assert_eq!(segment.commit_log.commits(), then, "once");
        }
    }

    #[test]
    fn commands_contain_address_and_directory() {
        let commands = EscalationCommands::new(
            &config(
                "delegate_ip = '192.0.2.7'\nif_cmd_path = '/sbin/'\nif_up_cmd = 'ip addr add $_IP_$/24 dev eth0'\n\
             arping_cmd = '/usr/bin/arping -U $_IP_$'",
            ),
            Segment::create(Sizes::default()).unwrap(),
        );
        assert_eq!(commands.up, "/sbin/ip addr add 192.0.2.7/24 dev eth0");
        assert_eq!(commands.announce, "/usr/bin/arping -U 192.0.2.7");
        assert!(!commands.is_held());
        assert!(EscalationCommands { address: "127.0.0.1".to_owned(), ..commands }.is_held());
    }

    #[test]
    fn escalation_is_undone_before_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let say = |word: &str| format!("'echo {word} >> {}'", log.display());
        let config = config(&format!(
            "wd_escalation_command = {}\nwd_de_escalation_command = {}",
            say("up"),
            say("down")
        ));
        let segment = Segment::create(Sizes::default()).unwrap();
        let duties = LeaderTasks::new(&config, segment).unwrap();
        duties.set_escalated(true);
        let end = Instant::now() + Duration::from_secs(60);
        while !std::fs::read_to_string(&log).is_ok_and(|text| text == "up\n") && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(5));
        }
        duties.finish(Duration::from_secs(60));
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "up\ndown\n");
        duties.finish(Duration::from_secs(60));
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "up\ndown\n", "once");
    }
}
