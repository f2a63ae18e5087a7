//! Data of a lost server connection: why it was lost, and which requests are unanswered.

use std::collections::VecDeque;

use crate::pool::{FatalError, OutstandingRequest, ServerConn};

/// SQLSTATE of `idle_in_transaction_session_timeout`.
const IDLE_IN_TRANSACTION: &str = "25P03";

/// Data of a lost server connection.
#[derive(Debug, Default)]
pub struct LostConnection {
    /// Socket error, or why pgbalancer closed the connection.
    reason: String,
    /// The server's FATAL error before it closed.
    fatal_error: Option<FatalError>,
    /// The client has received only the first part of a message.
    pub(crate) is_mid_message: bool,
    /// pgbalancer has closed the connection although the server is running.
    pub(crate) is_server_running: bool,
    /// Unanswered requests.
    pub(crate) outstanding: VecDeque<OutstandingRequest>,
}

impl LostConnection {
    /// Takes the data from a connection that is closed, or will be.
    pub fn of(backend: &mut ServerConn, reason: &str) -> LostConnection {
        LostConnection {
            reason: reason.to_owned(),
            fatal_error: backend.results.fatal_error.take(),
            is_mid_message: backend.stream.is_mid_message(),
            is_server_running: false,
            outstanding: std::mem::take(&mut backend.outstanding),
        }
    }

    /// Returns how many ReadyForQuery messages the client still expects from it.
    pub(crate) fn client_request_count(&self) -> usize {
        self.outstanding.iter().filter(|request| request.is_client_request()).count()
    }

    pub(crate) fn code(&self) -> &str {
        self.fatal_error.as_ref().map_or("", |error| &error.code)
    }

    pub(crate) fn text(&self) -> &str {
        self.fatal_error.as_ref().map_or(&self.reason, |error| &error.text)
    }

    /// Returns the SQLSTATE if the server has ended a transaction that exceeded one of its time limits.
    pub(crate) fn timeout_code(&self) -> Option<&'static str> {
        [IDLE_IN_TRANSACTION, "25P04"].into_iter().find(|code| *code == self.code())
    }

    /// True after `idle_in_transaction_session_timeout`: the server has run none of the unanswered requests.
    pub(crate) fn was_idle_in_transaction(&self) -> bool {
        self.code() == IDLE_IN_TRANSACTION
    }

    /// Returns the SQLSTATE for a session that ends with the connection.
    pub(crate) fn session_end_code(&self) -> &'static str {
        self.timeout_code().unwrap_or(if self.code() == "57P05" { "57P05" } else { "57P01" })
    }

    /// True if an administrator has terminated the connection or shuts the server down.
    pub(crate) fn is_terminated_by_admin(&self) -> bool {
        self.code() == "57P01"
    }

    /// True if the server is presumably gone, and not only this connection.
    pub(crate) fn is_server_down(&self) -> bool {
        // Other codes concern only this session, e.g. an idle timeout or a recovery conflict.
        !self.is_server_running && matches!(self.code(), "" | "57P01" | "57P02")
    }
}
