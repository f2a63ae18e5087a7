//! How a client is served.

pub mod pool;
pub mod session;
pub mod worker;
