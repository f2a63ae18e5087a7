//! Online recovery: scripts in the primary's data directory copy it to a detached node; the node is then
//! started and attached.
//!
//! `procedure` decides on the steps, `server_functions` builds the SQL, `run` executes the steps and blocks, so it
//! needs its own thread (the PCP process has one). Changes no node status itself: it asks the supervisor
//! through `traits::Supervisor`.

mod error;
mod procedure;
mod run;
mod server_functions;
#[cfg(test)]
mod tests;
mod traits;

pub use error::RecoveryError;
pub use procedure::{NodeStatuses, Procedure, Stage, Step, prepare, prepare_unless_searching};
pub use run::run;
pub use traits::{RealServers, RecoveryConnection, Servers, Supervisor};
