//! Events as MQTT messages.
//!
//! Only `client` does I/O. Elsewhere rows of the event rings and the state of the nodes go in, topics and payloads come out.
//! Queue, reconnect delays and the log of broker outages are here, too. The AsyncAPI document is generated
//! from the table [`topic::TOPICS`].

mod asyncapi;
mod backoff;
#[cfg(feature = "mqtt")]
pub mod client;
mod cluster_info;
mod message;
mod outage;
mod payload;
mod queue;
mod time;
pub mod topic;

pub use asyncapi::document;
pub(crate) use backoff::Backoff;
pub use cluster_info::{ClusterInfo, NodeInfo};
pub use message::{Message, messages};
pub(crate) use message::{
    clusters_message, disconnect_message, incidents_message, last_will, missed_message, online_message,
    snapshot_messages,
};
pub use outage::Outage;
pub use queue::{Entry, Queue};
