//! Failover manager: decides about failed, returning and promoted nodes.
//!
//! [`Manager`] is a pure state machine without clock, sockets or randomness: [`Input`]s go in, [`Action`]s
//! come out. The caller carries out the actions in order, reports the end of each script, and sends
//! [`Input::Time`] at [`Manager::due`]. Nodes are detached at once; only scripts wait for scripts
//! (`follow_primary_command` runs in parallel). While the primary is lost, sessions hold back writes
//! ([`QueryHold`](crate::state::shm::Hold)); the search for a new one does not wait for the script. Every wait has a limit.

mod catch_up;
mod choose_primary;
mod command;
mod detach;
mod failback;
mod follow_primary;
mod manager;
mod mandate;
mod node;
mod planned;
mod reconcile;
mod request;
mod requested_promotion;
mod scripts;
mod server_task;
mod switchover;
#[cfg(test)]
mod tests;

pub use catch_up::CatchUp;
pub use detach::{DETACHED, FAILED_PRIMARY, UNSEEN, is_detached_by_operator};
pub use manager::Manager;
pub use mandate::Mandate;
pub use node::{Node, Rules, ServerLogin};
pub use request::{
    Action, Command, Input, NodeStates, Reply, Request, Script, ScriptEnd, ScriptId, SqlPromotion, Ticket,
};
pub use server_task::{Replacement, ServerTask};
