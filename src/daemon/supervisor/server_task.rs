//! Starts server tasks: `server_control` blocks, so each task has a process of its own.

use std::io;

use super::event_loop::Supervisor;
use auth::pool_passwd;
use base::sys::{shell, title};
use cluster::failover::{ScriptId, ServerLogin, ServerTask};
use cluster::promotion::Policy;
use cluster::server_control::{RestartGrace, ServerControl};

impl Supervisor {
    pub(super) fn start_server_task(&mut self, id: ScriptId, task: &ServerTask) -> io::Result<()> {
        // A failover gives a primary that was shut down cleanly time to restart, unless an operator has named
        // a successor.
        let is_failover = matches!(task, ServerTask::Replace(task) if task.preferred.is_none());
        let lost = if is_failover { self.failover.manager.last_primary() } else { None };
        let grace = lost.map(|primary| RestartGrace::new(&self.config, primary));
        if grace.is_some() {
            // `RestartGrace` needs a new round to tell a clean shutdown from a crash.
            self.request_replication_check();
        }
        let shell = shell::fork(|output| {
            // This is the forked process. It must not keep the supervisor's sockets open, and it works with
            // the record and the node statuses as of the fork.
            self.forget_children();
            self.listeners.clear();
            title::set("failover");
            let passwords = pool_passwd::load(self.files.pool_passwd.as_deref(), &self.files.key).0;
            let login = ServerLogin::configured(&self.config);
            let secret = passwords.secret(&login.user, &login.password);
            let usable = self.failover.manager.nodes().iter().filter(|node| node.is_usable());
            let backends = self.config.backends();
            let usable = usable.map(|node| node.id).collect();
            let record = self.failover.record.clone();
            let policy = Policy::configured(&self.config);
            let keeps_slots = self.config.keeps_slots();
            let has_restart_command = !self.config.server_restart_command.is_empty();
            ServerControl {
                backends,
                usable,
                record,
                policy,
                is_on_request: !self.config.promotes(),
                keeps_slots,
                has_restart_command,
                login,
                secret,
                segment: self.segment,
                grace,
                output,
            }
            .run(task)
        })?;
        self.failover.scripts.add(id, task.to_string(), shell, true);
        Ok(())
    }
}
