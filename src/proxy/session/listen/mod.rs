//! LISTEN for sessions that share their server connections (`pool_mode`).
//!
//! In PostgreSQL, LISTEN belongs to a server process, so each listening session would have to keep its connection. Instead, a
//! worker has one *listening connection* for each user and database, which listens for all its sessions. For example, a
//! thousand clients that run `LISTEN jobs` and then wait need only that one connection.
//!
//! 1. Before a LISTEN is sent to a server, the listening connection listens on the channel. So no notification after the commit
//!    is lost.
//! 2. The LISTEN itself then runs on the session's own connection, so that transactions, savepoints and errors behave as on a
//!    direct connection. That connection gets an UNLISTEN after the transaction, and the notifications that it delivers are
//!    dropped.
//! 3. A client of PostgreSQL gets the notifications of its own transaction before ReadyForQuery. To imitate that, the session
//!    holds ReadyForQuery back, and sends an empty query on the listening connection. The response to this *sync query* follows
//!    all notifications that were committed before.
//!
//! The feature has two layers, because the state of a worker, the process that serves many sessions, must not depend on that of a
//! session:
//!
//! | Type | Belongs to | Task |
//! |---|---|---|
//! | [`connections::Listeners`] | the worker | opens, replaces and closes the listening connections, and tells which sessions must get which event |
//! | [`Channels`] | a session | subscribes to channels, and queues notifications until its client may get them |
//!
//! `SessionTable` only carries the events from the one to the other (`proxy/session/table/listeners.rs`). It spreads a flood of
//! them over several turns of the event loop (`proxy/session/listen/connections/backlog.rs`).

pub(super) mod channels;
pub(super) mod connections;

pub(super) use channels::{Channels, calls_listening_channels, is_on_shared_channel};
