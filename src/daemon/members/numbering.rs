//! Members may have different numbers for the same server, for example during a rolling update that removes the first one.
//!
//! So a message with node numbers also carries a hash of each address in its sender's list. The receiver translates the numbers
//! when the message arrives, by the same rule as in a reload (`state/shm/renumbering.rs`), and then works with its own numbers.
//!
//! | Sender | Receiver | "node 0 is detached" | "node 1 is the primary" |
//! |---|---|---|---|
//! | 0: a, 1: b | 0: b | ignored | node 0 is the primary |
//! | 0: a, 1: b | 0: localhost, 1: b | node 0 is detached, because no other server claims that number | unchanged |
//! | pgpool-II, which sends no list | any | unchanged | unchanged |
//!
//! | Message | Translated in |
//! |---|---|
//! | node statuses of the leader, proposals | `cluster/watchdog/payload.rs` |
//! | the record in etcd or Kubernetes | `cluster/watchdog/lease/roster.rs` |
//! | lease votes, detached nodes, weights, commands, sessions | `daemon/members/channel` |

use admin::ipc::child_context::ChildContext;
use state::shm::{AddressHashes, Segment};

/// The node numbers of this process. Create it again after each reload.
pub(super) struct Numbering {
    pub(super) nodes: AddressHashes,
    applied_reloads: u64,
}

impl Numbering {
    pub(super) fn of(context: &ChildContext) -> Numbering {
        Numbering {
            nodes: context.config.address_hashes(),
            applied_reloads: context.segment.program.reloads(),
        }
    }

    /// True while the supervisor and the shared memory may have other numbers than this process, because a reload is
    /// renumbering the nodes. During that moment, no node number may pass between them.
    pub(super) fn is_changing(&self, segment: &Segment) -> bool {
        segment.nodes.is_renumbering(self.applied_reloads)
    }
}
