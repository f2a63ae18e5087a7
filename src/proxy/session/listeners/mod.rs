//! LISTEN with shared server connections (`pool_mode`): one connection per user and database listens for all sessions of
//! the worker.
//!
//! 1. Before a LISTEN is sent to a server, the shared connection listens on the channel. So no notification after
//!    the commit is lost.
//! 2. The LISTEN itself runs on the session's own connection, so that transactions, savepoints and errors are those
//!    of the server. That connection gets an UNLISTEN after the transaction, and what it delivers is dropped.
//! 3. If a listening session may have sent notifications, it gets ReadyForQuery after them, as from PostgreSQL. For
//!    that, an empty query is sent on the shared connection: its response follows all notifications that were
//!    committed before.
//!
//! `listener` speaks with the server, and `registry` opens and closes the connections. `session::channels` is the part of each session.

mod listener;
mod registry;

pub(super) use listener::{Connection, Event, Listener, Notification};
pub(super) use registry::{ListenerEntry, Listeners, Subscription, listener_key};
