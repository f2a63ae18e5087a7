//! Failover manager: decides about failed, returning and promoted nodes.
//!
//! [`Manager`] is a pure state machine without clock, sockets or randomness: [`Input`]s go in, [`Action`]s
//! come out. The caller carries out the actions in order, reports the end of each script, and sends
//! [`Input::Time`] at [`Manager::due`]. Nodes are detached at once; only scripts wait for scripts
//! (`follow_primary_command` runs in parallel). While the primary is lost, sessions hold back writes
//! ([`QueryHold`](state::shm::QueryHold)); the search for a new one does not wait for the script. Every wait has a limit.
//!
//! # Parts
//!
//! Each part has private state, and decides one thing. The manager only calls them in the right order.
//!
//! | Part | Decides |
//! |---|---|
//! | `nodes/` | the status of each node; whether its own facts allow a detach or an automatic attach |
//! | `primary/` | which node is and was the primary; how long sessions wait for a new one; when a failed one has returned |
//! | `promotion/` | whether and when this instance promotes a standby; what it says if it does not |
//! | `planned/` | when an operator's switchover, promotion or graceful detach is made, given up or undone |
//! | `scripts/` | which script or server task runs next; when a hung one is abandoned |
//! | `reconcile/` | what the last report of the replication check calls for: a failover, a repair, the refusal of a rival |
//! | `change.rs` | which detaches, attaches and promotions are finished together |
//!
//! `step.rs` has the time and collects the actions. A new fact about a node goes into `nodes/node.rs`. A part that must name a node
//! keeps its key (`state/shm/node_keys.rs`), which no reload changes.
//!
//! # Example: the primary crashes, with `failover_by_sql = on`
//!
//! 1. A check or a session sends [`Request::Failed`]. `manager/detach.rs` marks the node as down, and writes begin to wait.
//! 2. `manager/work.rs` starts [`ServerTask::Replace`] as soon as the [`PromotionPermit`] allows it. The task runs in its own
//!    process (`server_control::replace`), where it elects a standby and promotes it.
//! 3. `promotion` passes the result to the replication check ([`Action::AcceptPrimary`]), or retries after a refusal.
//! 4. The check records the new primary and sends [`Request::Primary`]. `manager/roles.rs` accepts it, and writes go on.
//! 5. The change ends with [`ServerTask::Follow`], which points the other standbys at the new primary.
//! 6. If the old primary starts again, `reconcile` asks for [`ServerTask::Repair`], which makes that server read-only.

mod change;
mod manager;
mod nodes;
mod planned;
mod primary;
mod promotion;
mod reconcile;
mod request;
mod rules;
mod scripts;
mod step;
#[cfg(test)]
mod tests;

pub use manager::Manager;
pub use nodes::Node;
pub use planned::CatchUp;
pub use promotion::PromotionPermit;
pub use request::{
    Action, Command, Input, NodeStates, Reply, Request, Script, ScriptEnd, ScriptId, SqlPromotion, Ticket,
};
pub use rules::{Rules, ServerLogin};
pub use scripts::{Replacement, ServerTask};
