//! Cancel requests for sessions that no worker of this program has. They travel to ever older programs, and the news of their
//! end comes back the same way.

use super::Upgrade;
use super::link::{UpgradeMessage, send_message};
use crate::supervisor::children::Children;
use admin::ipc::message::{Answer, Ticket, WorkerCommand};
use admin::ipc::service_command::ChannelCommand;
use state::config::Config;

/// Worker number in tickets that stand for a ticket of the other supervisor.
const OTHER_SUPERVISOR: usize = usize::MAX;

impl Upgrade {
    /// Handles a cancel request from the new program: the session may be here or in a still older program.
    pub(super) fn cancel_for(
        &mut self,
        pid: i32,
        key: Vec<u8>,
        ticket: Ticket,
        config: &Config,
        children: &Children,
    ) {
        let Some(successor) = &mut self.successor else { return };
        successor.last += 1;
        let ours = Ticket { worker: OTHER_SUPERVISOR, number: successor.last };
        successor.cancels.push((ours.number, ticket));
        match self.segment.sessions.find_by_cancel_key(pid, &key) {
            Some((worker, _)) => {
                if children.send_to_worker(worker, WorkerCommand::Cancel { pid, key, ticket: ours })
                    != Answer::Done
                {
                    self.on_cancel_done(ours, children);
                }
            }
            None => self.forward_cancel(pid, key, ours, config, children),
        }
    }

    /// Passes a cancel request for a session that no worker here has to the old program.
    pub(in crate::supervisor) fn forward_cancel(
        &mut self,
        pid: i32,
        key: Vec<u8>,
        ticket: Ticket,
        config: &Config,
        children: &Children,
    ) {
        match &mut self.predecessor {
            Some(predecessor) => {
                if send_message(&predecessor.link, &UpgradeMessage::Cancel { pid, key, ticket }).is_ok() {
                    return predecessor.cancels.push(ticket);
                }
            }
            // Each cluster of a service gets all cancel requests.
            None if ticket.worker == Ticket::OF_CHANNEL || config.cluster.is_some() => {}
            None => base::log!(Log, "invalid cancel key: pid:{} keylen:{}", pid, key.len()),
        }
        self.on_cancel_done(ticket, children);
    }

    /// Reports that a cancel request is done to the worker or the program that sent it.
    pub(in crate::supervisor) fn on_cancel_done(&mut self, ticket: Ticket, children: &Children) -> Answer {
        if ticket.worker == Ticket::OF_CHANNEL {
            children.send_to_process(ChannelCommand::Cancelled(ticket));
            return Answer::Done;
        }
        if ticket.worker != OTHER_SUPERVISOR {
            return children.send_to_worker(ticket.worker, WorkerCommand::Cancelled(ticket));
        }
        let Some(successor) = &mut self.successor else { return Answer::Done };
        if let Some(at) = successor.cancels.iter().position(|(number, _)| *number == ticket.number) {
            let (_, theirs) = successor.cancels.swap_remove(at);
            if let Err(error) = send_message(&successor.link, &UpgradeMessage::Cancelled(theirs)) {
                base::log!(Warning, "upgrade: could not report a cancel request to the new program: {error}");
            }
        }
        Answer::Done
    }
}
