//! Requests of PCP clients: answers or rejects them, or passes them to the supervisor.

use std::sync::mpsc::Sender;
use std::time::Instant;

use super::PcpServer;
use crate::pcp::{self, NextStep, PcpError, Request, RequestKind};
use crate::service::online_recovery::{RecoveryEvent, attach_result};
use crate::service::role_check::{self, RoleCheck};
use admin::ipc::pending_commands::CommandResult;
use admin::{AccessLevel, AdminError, Command, Context};
use base::log::{Level, Line};
use base::net::{ConnId, HIGH_WATER, Transport};
use base::sys::{clock, process, random};
use state::shm::CountedFailure;

/// Requester of a command.
pub(super) enum Requester {
    /// A client with its request.
    Client { slot: u32, conn: ConnId, request: Request },
    /// An online recovery that needs its node attached.
    Recovery(Sender<Result<(), String>>),
}

impl PcpServer {
    /// Processes the input of a client until it is used up or a command is running.
    pub(super) fn serve(&mut self, slot: u32, id: ConnId, now: Instant) {
        loop {
            if self.net.queued(id) > HIGH_WATER {
                // Process no more input until the client has read its answers.
                return self.net.pause(id);
            }
            // Same as `self.client()`, but borrows only one field.
            let place = self.clients.get_mut(slot as usize).and_then(Option::as_mut);
            let Some(client) = place.filter(|client| client.conn == id && !client.is_busy) else { return };
            let is_known = client.protocol.user().is_some();
            if !is_known && let Err(seconds) = self.attempts.check(client.ip(), now) {
                return self.refuse(slot, id, &PcpError::throttled(seconds));
            }
            let users = if is_known { self.users.last() } else { self.users.current() };
            let next = client.protocol.next_step(users, salt);
            if !is_known && matches!(next, NextStep::SendError(_)) {
                self.attempts.record_failure(client.ip(), now);
                self.context.segment.failures.count(CountedFailure::Pcp);
            }
            match next {
                NextStep::Wait => return client.on_input_processed(now),
                NextStep::Send(bytes) => self.net.send(id, &bytes),
                NextStep::Execute(request) => self.perform(slot, id, request, now),
                NextStep::SendError(refusal) => self.refuse(slot, id, &refusal),
                NextStep::Close => {
                    self.net.close_when_sent(id);
                    return self.remove_client(slot, "goodbye");
                }
            }
        }
    }

    fn perform(&mut self, slot: u32, id: ConnId, request: Request, now: Instant) {
        // This blocks, but usually for some milliseconds: pgpool-II logs in to the nodes here, too.
        let check = RoleCheck::request(&self.context);
        while check.is_running(&self.context) {
            std::thread::sleep(role_check::POLL_INTERVAL);
        }
        let context = self.view();
        let mut out = Vec::new();
        let failed = match pcp::classify(&request, &context) {
            Err(error) => error,
            Ok(RequestKind::Report) => match pcp::report(&request, &context, &mut out) {
                Ok(()) => return self.net.send(id, &out),
                Err(error) => error,
            },
            Ok(RequestKind::Command(command)) => {
                return self.command(slot, id, request, command, now);
            }
        };
        let refusal = PcpError::from_admin_error(&request, &failed, process::own_id());
        self.refuse(slot, id, &refusal);
    }

    fn command(&mut self, slot: u32, conn: ConnId, request: Request, command: Command, now: Instant) {
        let checked = admin::check(&command, &self.view());
        let requester = Requester::Client { slot, conn, request };
        let Some(client) = self.client(slot, conn) else { return };
        let actor = client.actor();
        if let Err(error) = checked {
            admin::audit(&actor, &command, &Err(error.clone()));
            return self.finish_command(requester, Err(error), now);
        }
        let failed = match command {
            Command::Recover { node } => self.recovering.begin(&self.context, node, actor, requester),
            _ => self.commands.send(&self.context.supervisor, actor, command, requester, now),
        };
        match failed {
            Some((requester, error)) => self.finish_command(requester, Err(error), now),
            None => {
                if let Some(client) = self.client(slot, conn) {
                    client.is_busy = true;
                }
                self.net.pause(conn);
            }
        }
    }

    /// Processes the messages of the recovery thread.
    pub(super) fn process_recovery_events(&mut self, now: Instant) {
        while let Some(event) = self.recovering.next_event(&self.context) {
            match event {
                RecoveryEvent::Attach(actor, command, answer) => {
                    let requester = Requester::Recovery(answer);
                    let failed = self.commands.send(&self.context.supervisor, actor, command, requester, now);
                    if let Some((requester, error)) = failed {
                        self.finish_command(requester, Err(error), now);
                    }
                }
                RecoveryEvent::Finished(requester, result) => {
                    self.finish_command(requester, result.map(|()| None), now);
                }
            }
        }
    }

    /// Sends the result of a command to its requester, if still connected, and resumes reading its input.
    pub(super) fn finish_command(&mut self, requester: Requester, result: CommandResult, now: Instant) {
        let (slot, conn, request) = match requester {
            Requester::Client { slot, conn, request } => (slot, conn, request),
            Requester::Recovery(thread) => {
                // The thread waits for this result only.
                let _ = thread.send(attach_result(result));
                return;
            }
        };
        let Some(client) = self.client(slot, conn) else { return };
        let was_busy = std::mem::replace(&mut client.is_busy, false);
        match result {
            Ok(report) => {
                let mut out = Vec::new();
                // Without changes, the output matches pgpool-II's, even with --debug.
                if let Some(report) = report.filter(|report| !report.is_empty()) {
                    pcp::put_notice(&report.to_string(), &mut out);
                }
                pcp::put_command_complete(&request, &mut out);
                self.net.send(conn, &out);
            }
            // An error would stop scripts such as follow_primary_command, although the command has worked.
            Err(warning @ AdminError::NotSaved(_)) => {
                let mut out = Vec::new();
                pcp::put_warning(&warning.to_string(), &mut out);
                pcp::put_command_complete(&request, &mut out);
                self.net.send(conn, &out);
            }
            Err(error) => {
                let refusal = PcpError::from_admin_error(&request, &error, process::own_id());
                self.refuse(slot, conn, &refusal);
            }
        }
        if self.stopping.is_some() {
            self.net.close_when_sent(conn);
            return self.remove_client(slot, "the program is shutting down");
        }
        if was_busy {
            self.net.resume(conn);
            self.serve(slot, conn, now);
        }
    }

    /// Sends an error to the client and logs it; disconnects the client if the error is fatal.
    fn refuse(&mut self, slot: u32, id: ConnId, refusal: &PcpError) {
        let Some(client) = self.client(slot, id) else { return };
        let who = match client.protocol.user() {
            Some(_) => client.actor().to_string(),
            None => format!("PCP connection from {}", client.address()),
        };
        let level = if refusal.is_fatal { Level::Fatal } else { Level::Error };
        let mut line = Line::new(level, &*refusal.message);
        if let Some(detail) = &refusal.detail {
            line = line.detail(detail);
        }
        if let Some(hint) = &refusal.hint {
            line = line.hint(hint);
        }
        line.context(who).emit();
        if refusal.is_fatal {
            return self.disconnect_with_error(slot, refusal);
        }
        let mut out = Vec::new();
        refusal.put(&mut out);
        self.net.send(id, &out);
    }

    fn view(&self) -> Context<'_> {
        let segment = &self.context.segment;
        let config = &self.context.config;
        Context { segment, config, access: AccessLevel::Operator, session: None, now: clock::unix_seconds() }
    }
}

fn salt() -> [u8; 4] {
    let mut salt = [0; 4];
    random::fill(&mut salt);
    salt
}
