//! The commands of operators: where each one applies, and when it is answered.
//!
//! An operator is told of success only when the command has taken effect on all members, and would outlast a restart.
//!
//! # Example
//!
//! An operator detaches the primary gracefully.
//!
//! 1. [`Commands::note_request`] remembers that the status file must be written, and [`find_scope`] finds that the other members
//!    must follow (`scope.rs`).
//! 2. The failover manager first waits for the open transactions, so [`Commands::reply`] keeps the request (`replies.rs`).
//! 3. [`Commands::end_wait`] gets the manager's answer. The request then waits for the other members, and last for the disk.
//!
//! `goals.rs` tells whether a command changes anything.
//! `promotion.rs` decides what a command to promote a node means, `sessions.rs` passes commands to the sessions of all programs, and
//! `reload_answer.rs` keeps the answer to a reload short enough.

mod goals;
mod promotion;
mod reload_answer;
mod replies;
mod scope;
mod sessions;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use super::work_dir;
use admin::ipc::message::{Request, RequestId};
use replies::DeferredRequest;
use state::config::Config;

pub(super) use goals::{is_goal_reached, needs_event};
pub(super) use promotion::{await_roles, await_round, log_promoter, promotion_request};
pub(super) use reload_answer::reload_answer;
pub(super) use replies::await_drain;
pub(super) use scope::{Scope, failover_request, find_scope};
pub(super) use sessions::{apply_to_all_programs, signal_session, terminate_user};

/// The requests that have no answer yet.
#[derive(Default)]
pub(super) struct Commands {
    deferred: Vec<DeferredRequest>,
    /// The files that must be written before a running command of an operator is confirmed.
    files_of_commands: HashMap<RequestId, Vec<PathBuf>>,
    /// The running commands whose goal held already.
    repetitions: HashSet<RequestId>,
}

impl Commands {
    /// Notes a request that expects an answer, before it is executed.
    pub(super) fn note_request(&mut self, id: RequestId, request: &Request, config: &Config) {
        if let Request::Operator(command) = request {
            self.files_of_commands.insert(id, work_dir::files_of(command, config));
        }
    }

    /// Notes that the goal of a command holds already, so that its success is answered with `Answer::Unchanged`.
    pub(super) fn note_repetition(&mut self, id: RequestId) {
        self.repetitions.insert(id);
    }
}
