//! Starts server tasks: `server_control` blocks, so each task has a process of its own.

use std::fs::File;

use super::Failover;
use crate::supervisor::children::Children;
use admin::ipc::child_context::Files;
use auth::pool_passwd;
use base::sys::shell::Shell;
use base::sys::title;
use cluster::failover::{ScriptId, ServerLogin, ServerTask};
use cluster::promotion::Policy;
use cluster::server_control::{RestartGrace, ServerControl};
use state::config::Config;

impl Failover {
    /// Prepares the fork for a task. Returns what [`Failover::run_task`] needs to wait for a restart of the primary.
    pub(in crate::supervisor) fn prepare_task(
        &self,
        task: &ServerTask,
        config: &Config,
        children: &Children,
    ) -> Option<RestartGrace> {
        // A failover gives a primary that was shut down cleanly time to restart, unless an operator has named
        // a successor.
        let is_failover = matches!(task, ServerTask::Replace(task) if task.preferred.is_none());
        let lost = if is_failover { self.manager.last_primary() } else { None };
        let grace = lost.map(|primary| RestartGrace::new(config, primary));
        if grace.is_some() {
            // `RestartGrace` needs a new round to tell a clean shutdown from a crash.
            children.request_replication_check();
        }
        grace
    }

    /// Runs in the forked process, and works with the record and the node statuses as of the fork. Returns the exit code.
    pub(in crate::supervisor) fn run_task(
        &self,
        task: &ServerTask,
        grace: Option<RestartGrace>,
        output: File,
        config: &Config,
        files: &Files,
    ) -> i32 {
        title::set("failover");
        let passwords = pool_passwd::load(files.pool_passwd.as_deref(), &files.key).0;
        let login = ServerLogin::configured(config);
        let secret = passwords.secret(&login.user, &login.password);
        let usable = self.manager.nodes().iter().filter(|node| node.is_usable());
        let backends = config.backends();
        let usable = usable.map(|node| node.id).collect();
        let record = self.record.clone();
        let policy = Policy::configured(config);
        let keeps_slots = config.keeps_slots();
        let has_restart_command = !config.server_restart_command.is_empty();
        ServerControl {
            backends,
            usable,
            record,
            policy,
            is_on_request: !config.promotes(),
            keeps_slots,
            has_restart_command,
            login,
            secret,
            segment: self.segment,
            grace,
            output,
        }
        .run(task)
    }

    /// Watches the process of a task like a script.
    pub(in crate::supervisor) fn add_task(&mut self, id: ScriptId, task: &ServerTask, shell: Shell) {
        self.scripts.add(id, task.to_string(), shell, true);
    }
}
