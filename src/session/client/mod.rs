//! The client side of a session: startup, authentication, reading messages, limits and the end of the connection.

mod authentication;
mod close;
mod connection_limits;
mod first_server;
mod identity;
mod idle_timeout;
mod input;
mod login;
mod pgbouncer_console;
mod reader;
mod startup;
mod user_lookup;
mod walsender;

pub(super) use authentication::{ExternalCheck, PasswordChecker};
pub(super) use close::ErrorReply;
pub(super) use identity::ClientIdentity;
pub(super) use input::{Input, Streaming};
pub(super) use login::Login;
pub(super) use pgbouncer_console::PgbouncerConsole;
pub(super) use reader::{MAX_SHORT_MESSAGE, MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT};
pub use user_lookup::UserLookup;
