//! The client side of a session: startup, authentication, reading messages, limits and the end of the connection.

pub(super) mod authentication;
pub(super) mod close;
pub(super) mod connection_limits;
mod first_server;
pub(super) mod identity;
pub(super) mod idle_timeout;
pub(super) mod input;
pub(super) mod login;
pub(super) mod pgbouncer_console;
pub(super) mod reader;
pub(super) mod startup;
pub(super) mod user_lookup;
pub(super) mod walsender;
