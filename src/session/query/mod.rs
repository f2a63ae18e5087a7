//! From a client statement to its node: both query protocols, the fast path, routing, the console and the result cache.

pub(super) mod balance_feedback;
pub(super) mod catalog_lookup;
pub(super) mod console;
pub(super) mod console_set;
pub(super) mod deferred_begin;
pub(super) mod extended;
pub(super) mod fast_path;
pub(super) mod load_balance;
pub(super) mod memcached_fetch;
pub(super) mod parsing;
pub(super) mod pipeline;
pub(super) mod result_cache;
pub(super) mod routing;
pub(super) mod simple;
mod superuser;
pub(super) mod supervisor_command;
pub(super) mod updatable_portal;
