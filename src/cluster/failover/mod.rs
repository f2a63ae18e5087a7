//! Failover manager: decides about failed, returning and promoted nodes.
//!
//! [`Manager`] is a pure state machine without clock, sockets or randomness: [`Input`]s go in, [`Action`]s
//! come out. The caller carries out the actions in order, reports the end of each script, and sends
//! [`Input::Time`] at [`Manager::due`]. Nodes are detached at once; only scripts wait for scripts
//! (`follow_primary_command` runs in parallel). While the primary is lost, sessions hold back writes
//! ([`QueryHold`](state::shm::QueryHold)); the search for a new one does not wait for the script. Every wait has a limit.
//!
//! # Example: the primary crashes, with `failover_by_sql = on`
//!
//! 1. A check or a session sends [`Request::Failed`]. `detach` marks the node as down, and writes begin to wait.
//! 2. `scripts` starts [`ServerTask::Replace`] as soon as `promotion_permit` allows a promotion. The task runs in its own
//!    process (`server_control::replace`), where it elects a standby and promotes it.
//! 3. `server_task` passes the result to the replication check ([`Action::AcceptPrimary`]), or retries after a refusal.
//! 4. The check records the new primary and sends [`Request::Primary`]. `choose_primary` accepts it, and writes go on.
//! 5. `follow_primary` starts [`ServerTask::Follow`], which points the other standbys at the new primary.
//! 6. If the old primary starts again, `reconcile` starts [`ServerTask::Repair`], which makes that server read-only.

mod catch_up;
mod choose_primary;
mod command;
mod detach;
mod failback;
mod follow_primary;
mod manager;
mod node;
mod planned;
mod promotion_permit;
mod reconcile;
mod renumber;
mod request;
mod requested_promotion;
mod scripts;
mod server_task;
mod switchover;
#[cfg(test)]
mod tests;

pub use catch_up::CatchUp;
pub use manager::Manager;
pub use node::{Node, Rules, ServerLogin};
pub use promotion_permit::PromotionPermit;
pub use request::{
    Action, Command, Input, NodeStates, Reply, Request, Script, ScriptEnd, ScriptId, SqlPromotion, Ticket,
};
pub use server_task::{Replacement, ServerTask};
