//! From a client statement to its node: both query protocols, the fast path, routing, the console and the result cache.

mod balance_feedback;
mod catalog_lookup;
mod console;
mod console_set;
mod deferred_begin;
mod extended;
mod load_balance;
mod memcached_fetch;
mod parsing;
mod plan;
mod request;
mod result_cache;
mod routing;
mod simple;
mod superuser;
mod supervisor_command;
mod updatable_portal;

pub(super) use balance_feedback::{discard_measurement, end_measurement};
pub(super) use console::ConsoleState;
pub(super) use extended::{REJECTED_ID, bind_names};
pub(super) use load_balance::LoadBalance;
pub(super) use parsing::ParserJob;
pub(super) use plan::Plan;
pub(super) use result_cache::ResultCacheState;
pub(super) use routing::{NO_NODE_AVAILABLE, Placement};
pub(super) use supervisor_command::CommandProgress;
