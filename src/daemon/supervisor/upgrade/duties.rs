//! Decides which program does what while two of them run.
//!
//! | Duty | New, before its takeover | In service | Old, while the new one starts | Old, after the takeover |
//! |---|---|---|---|---|
//! | `Clients`, `Incidents`, `ServiceCommands` | yes | yes | yes | |
//! | `Service`, `StateFiles` | | yes | yes | |
//! | `ChangeSettings`, `RepeatWrites`, `StartPrograms` | | yes | | |
//!
//! The decisions about nodes pass from one program to the other when the old one grants the takeover ([`Upgrade::node_decider`]).

use super::{ServiceOwner, Upgrade};
use state::shm::UpgradeStage;

/// Reason why a program that does not own the service refuses a command.
pub(in crate::supervisor) const UPGRADE_IN_PROGRESS: &str =
    "an upgrade is in progress: reconnect and try again";

/// Work that a program may have to leave to the other program of an upgrade.
#[derive(Clone, Copy, Debug)]
pub(in crate::supervisor) enum Duty {
    /// Accepts new clients.
    Clients,
    /// Records incidents.
    Incidents,
    /// Executes commands that mean the whole service, such as a reload, and takes the settings of other members.
    ServiceCommands,
    /// Stands for the service: has the pid file, the socket files and the further clusters, and talks to systemd.
    Service,
    /// Keeps the state for the next start complete, and writes its files.
    StateFiles,
    /// Lets operators change settings. A new program that is starting has read them already.
    ChangeSettings,
    /// Repeats failed writes, which could replace a newer file of the other program.
    RepeatWrites,
    /// Starts other supervisors: that of a further cluster, or a new program.
    StartPrograms,
    /// Is the member of the watchdog cluster. The old program stays that until its watchdog process has ended (`lease.rs`).
    Membership,
}

/// The program that decides about the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::supervisor) enum Decider {
    Predecessor,
    ThisProgram,
    Successor,
}

impl Upgrade {
    /// True if this program has the duty at the moment.
    pub(in crate::supervisor) fn has(&self, duty: Duty) -> bool {
        match duty {
            Duty::Clients | Duty::Incidents | Duty::ServiceCommands => {
                self.service_owner != ServiceOwner::New
            }
            Duty::Service | Duty::StateFiles => self.service_owner == ServiceOwner::Current,
            Duty::ChangeSettings | Duty::RepeatWrites | Duty::StartPrograms => {
                self.service_owner == ServiceOwner::Current && self.successor.is_none()
            }
            Duty::Membership => self.segment.lease.upgrade_stage() != UpgradeStage::Waiting,
        }
    }

    pub(in crate::supervisor) fn node_decider(&self) -> Decider {
        match self.service_owner {
            ServiceOwner::Old => Decider::Predecessor,
            ServiceOwner::Current if self.has_granted_takeover() => Decider::Successor,
            ServiceOwner::Current => Decider::ThisProgram,
            ServiceOwner::New => Decider::Successor,
        }
    }

    /// True while the program from before an upgrade runs. It may have sessions.
    pub(in crate::supervisor) fn has_old_program(&self) -> bool {
        self.predecessor.is_some()
    }
}
