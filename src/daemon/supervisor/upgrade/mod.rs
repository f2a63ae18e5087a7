//! Upgrade that keeps client connections open (`--upgrade`, SIGUSR2).
//!
//! The old supervisor starts the new program and passes it the listening sockets. Once the new one serves
//! clients, it owns the pid file and the socket files, and the old one does a smart shutdown: its sessions
//! end in their own processes. While both run, a link carries cancel requests for old sessions, the stop
//! command and node states. Only one of the two decides about nodes; the other follows. If the new program
//! fails to start, nothing changes.
//!
//! A failover cannot move from one program to the other: its scripts report only to the program that has started them. So the new
//! program asks before it takes over. If the primary has failed meanwhile, the old program first finishes the failover, and the new
//! one follows its node states and its record of the primary. Release 1.5.0 neither asks nor can be asked.
//!
//! No other part knows how far an upgrade has come. It asks [`Upgrade::has`] whether this program has a certain [`Duty`], and
//! `duties.rs` decides that.
//!
//! | File | Content |
//! |---|---|
//! | `successor.rs` | this program as the old one: starts the new program, and reads its messages |
//! | `predecessor.rs` | this program as the new one: takes over, and reads the messages of the old program |
//! | `connected_clients.rs` | whether the clients of the old program could log in to the new one |
//! | `link.rs`, `numbering.rs` | the messages between both, and which servers their node numbers mean |
//! | `handover.rs`, `memory.rs` | what the new program gets at its start |
//! | `cancels.rs`, `nodes.rs`, `lease.rs` | cancel requests, node states and the write lease while both run |
//!
//! A program can have a predecessor and a successor at once, if a second upgrade begins while the oldest program still has sessions.

mod cancels;
mod connected_clients;
mod duties;
mod handover;
mod lease;
mod link;
mod memory;
mod nodes;
mod numbering;
mod predecessor;
mod successor;

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use lease::LeaseHandover;
use predecessor::Predecessor;
use state::config::Config;
use state::shm::Segment;
use successor::Successor;

pub(super) use connected_clients::check_connected_clients;
pub(super) use duties::{Decider, Duty, UPGRADE_IN_PROGRESS};
pub(super) use handover::Handover;
pub(super) use memory::SharedMemory;
pub(super) use predecessor::{FromPredecessor, InheritedFds};
pub(super) use successor::FromSuccessor;
pub use successor::READY_TIMEOUT;

/// Environment variable with the descriptors of the link and the listeners: `LINK,SOCKET,SOCKET…`.
const VARIABLE: &str = "PGBALANCER_TAKEOVER";

/// Owner of the pid file and the socket files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServiceOwner {
    /// The old program, until this one takes over.
    Old,
    /// This program.
    Current,
    /// The new program, which has taken over from this one.
    New,
}

/// The other programs, and this program's share of the service.
pub(super) struct Upgrade {
    segment: Segment,
    /// Memory of `segment` and of former programs that still have sessions.
    shared_memory: Vec<SharedMemory>,
    service_owner: ServiceOwner,
    predecessor: Option<Predecessor>,
    successor: Option<Successor>,
    lease: LeaseHandover,
}

impl Upgrade {
    pub(super) fn new(segment: Segment, shared_memory: Vec<SharedMemory>) -> Upgrade {
        Upgrade {
            segment,
            shared_memory,
            service_owner: ServiceOwner::Current,
            predecessor: None,
            successor: None,
            lease: LeaseHandover::default(),
        }
    }

    /// Links to the old and the new program, for poll().
    pub(super) fn links(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let successor = self.successor.as_ref().map(|successor| successor.link.as_fd());
        successor.into_iter().chain(self.predecessor.as_ref().map(|predecessor| predecessor.link.as_fd()))
    }

    /// Deadline of a new program that is not ready yet.
    pub(super) fn due(&self) -> Option<Instant> {
        self.successor.as_ref().and_then(|successor| successor.ready_deadline)
    }

    /// Tells the child processes whether another program runs.
    pub(super) fn publish_other_programs(&self, config: &Config) {
        self.segment.upgrade.set_successor(self.successor.as_ref().map(|successor| successor.pid));
        self.set_other_program(self.successor.is_some() || self.predecessor.is_some(), config);
    }

    /// Suspends or resumes the features that must know all writes, since those of another program's clients are unknown.
    fn set_other_program(&self, is_running: bool, config: &Config) {
        self.segment.cache.suspend(is_running);
        self.segment.member_writes.set_only_program(!is_running && config.shares_writes());
        if self.segment.upgrade.has_other_program() != is_running {
            if !is_running {
                // Before reads rely on the commit log again, it must cover the last writes of that program.
                self.segment.peers.apply_unknown_changes();
            }
            self.segment.upgrade.set_other_program(is_running);
            self.segment.generation.increment();
        }
    }

    /// Closes the links in a forked process.
    pub(super) fn close_inherited(&mut self) {
        self.predecessor = None;
        self.successor = None;
    }
}
