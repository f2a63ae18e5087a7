//! Runs `replication_delay_source_cmd` in a thread, in parallel to the rounds of the replication check.

use std::time::Duration;

use crate::service::background_tasks::BackgroundTasks;
use base::log;
use base::sys::command::{self, CommandResult};
use base::types::NodeId;
use cluster::probe::{Delays, parse_delays};
use state::config::Config;

/// The command and its last output. The descriptor is readable when the command has ended.
pub(super) struct DelaySource {
    tasks: BackgroundTasks<Finished>,
    /// Incremented by every reload, to discard the output of an older command.
    epoch: u64,
    busy: bool,
    delays: Delays,
    /// Last error, until the command succeeds.
    last_error: Option<String>,
}

struct Finished {
    epoch: u64,
    printed: Result<String, String>,
}

impl DelaySource {
    pub(super) fn new() -> DelaySource {
        let delays = Delays::new();
        DelaySource { tasks: BackgroundTasks::new(), epoch: 0, busy: false, delays, last_error: None }
    }

    /// Last delays; `None` if no command is configured.
    pub(super) fn delays(&self, config: &Config) -> Option<Delays> {
        (!config.replication_delay_source_cmd.is_empty()).then(|| self.delays.clone())
    }

    /// Drops the state after a reload, as the command may have changed.
    pub(super) fn forget(&mut self) {
        self.epoch += 1;
        self.delays = Delays::new();
        self.last_error = None;
    }

    /// Starts the command, unless it is still running. As from pgpool-II, it gets `host:port` of each standby.
    pub(super) fn start(&mut self, config: &Config, primary: Option<NodeId>) {
        if config.replication_delay_source_cmd.is_empty() || self.busy {
            return;
        }
        let epoch = self.epoch;
        let mut command = config.replication_delay_source_cmd.clone();
        for standby in config.backends().iter().filter(|backend| Some(backend.id) != primary) {
            command.push_str(&format!(" {}:{}", standby.hostname, standby.port));
        }
        let seconds = u64::try_from(config.replication_delay_source_timeout).unwrap_or(1);
        let work = move || Finished { epoch, printed: run(&command, Duration::from_secs(seconds)) };
        match self.tasks.start("delay source".to_owned(), work) {
            Ok(()) => self.busy = true,
            Err(error) => self.log_error_once(format!("could not start a thread: {error}")),
        }
    }

    /// Returns new delays if the command has ended. If it was started before a reload, starts the new one.
    pub(super) fn finished(
        &mut self,
        config: &Config,
        nodes: &[NodeId],
        primary: Option<NodeId>,
    ) -> Option<&Delays> {
        let finished = self.tasks.next_result()?;
        self.busy = false;
        if finished.epoch < self.epoch {
            self.start(config, primary);
            return None;
        }
        self.delays = match finished.printed.and_then(|text| parse_delays(&text, nodes, primary)) {
            Ok(delays) => {
                self.last_error = None;
                delays
            }
            Err(text) => {
                self.log_error_once(text);
                Delays::new()
            }
        };
        Some(&self.delays)
    }

    /// Logs an error, but not again in every round.
    fn log_error_once(&mut self, text: String) {
        if self.last_error.as_ref() != Some(&text) {
            log::Line::new(log::Level::Warning, format!("replication_delay_source_cmd: {text}"))
                .detail("Replication delays by time are unknown until it succeeds.")
                .emit();
            self.last_error = Some(text);
        }
    }
}

fn run(line: &str, limit: Duration) -> Result<String, String> {
    match command::output(line, limit) {
        Ok(CommandResult::Succeeded(text)) => Ok(text),
        Ok(CommandResult::Failed(status)) => Err(status.to_string()),
        Ok(CommandResult::TooLong) => Err("its output is too long".to_owned()),
        Ok(CommandResult::TimedOut) => Err(format!("killed after {} seconds", limit.as_secs())),
        Err(error) => Err(format!("could not be run: {error}")),
    }
}
