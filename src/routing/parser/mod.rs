//! Parser processes: they parse long texts with limits for time and memory, so that no text stops an event loop.
//!
//! The grammar refuses long texts in all other processes (`sql::pg_parse`). Must not depend on sessions.

mod pool;
mod process;
mod task;

pub use pool::{Job, ParserPool, Requester};
pub use process::{TITLE, serve};
pub use task::{Answer, Task};
