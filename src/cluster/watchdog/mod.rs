//! Watchdog cluster: members, life check, leader election and consensus on failover.
//! Sockets, timers and commands belong to the watchdog process (`daemon/members/watchdog`).

mod cluster_command;
mod consensus;
mod election;
mod heartbeat;
mod heartbeat_keys;
pub mod ipc;
mod isolation;
pub mod lease;
mod lifecheck;
mod liveness;
mod member;
pub mod member_writes;
mod messages;
pub mod packet;
pub mod payload;
mod peer;
mod quorum;
mod request_log;
mod settings;
mod state;

pub use cluster_command::ClusterCommand;
pub use heartbeat::{BadHeartbeat, Heartbeat, PACKET_LENGTH};
pub use heartbeat_keys::HeartbeatKeys;
pub use ipc::IpcRequest;
pub use isolation::{Network, interface_error};
pub use lifecheck::{HeartbeatCheck, QueryCheck};
pub use liveness::LivenessEvent;
pub use member::{Member, members};
pub use quorum::QuorumRules;
pub use settings::Settings;
pub use state::{Input, MemberConfig, Output, Watchdog};
