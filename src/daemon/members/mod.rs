//! The processes that talk to other instances: the watchdog and the member channel. `cluster::watchdog` decides for both.

pub mod channel;
mod numbering;
pub mod watchdog;
