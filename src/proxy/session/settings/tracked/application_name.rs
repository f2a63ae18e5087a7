//! Gives each connection the `application_name` from the client's startup message.
//!
//! A shared connection was opened, or last used, by a session that may have had another name. So it gets the client's
//! startup name before the next statement. If the session has set a name with SET, that is tracked like any other
//! setting (`guc.rs`), and nothing is sent from here.

use std::fmt::Write;

use super::{SavedSettings, SessionSettings};
use crate::pool::{InternalQuery, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::requests::{Requests, resets_application_name};
use base::types::PoolSlot;
use base::wire::backend::{self, TxStatus};
use sql::{Kind, Statement, quote_literal};

const NAME: &str = "application_name";
/// Maximum length of the name in bytes. The server shortens a longer name, with a notice.
const MAX_LENGTH: usize = 63;

impl SessionSettings {
    /// True if the connection must be given `name`, the client's startup name: it has another one, and the session has not
    /// chosen a name with SET.
    #[inline(always)]
    pub(crate) fn lacks_application_name(&self, name: Option<&str>, server: &ServerConn) -> bool {
        !server.has_application_name(name) && !self.gucs.has_value(NAME, None)
    }

    /// Appends a query that sets the startup `name` if the connection needs it, and returns whether it does.
    ///
    /// A connection gets the BEGIN of the session's transaction only with its first statement there. If that BEGIN is still
    /// to come, this query runs before it, so `at_begin` has the settings from the start of the transaction.
    /// `follows_settings` is true if the queries ahead of this one may reset the name.
    pub(crate) fn put_application_name(
        &self,
        name: Option<&str>,
        server: &mut ServerConn,
        at_begin: Option<&SavedSettings>,
        follows_settings: bool,
        out: &mut Vec<u8>,
    ) -> bool {
        let differs = !server.has_application_name(name)
            || (follows_settings && server.login.application_name.as_deref() != name);
        let is_needed = differs && !self.gucs.has_value(NAME, at_begin) && server.tx != TxStatus::Failed;
        if is_needed {
            server.put_query(
                out,
                set_sql(name.unwrap_or_default(), false).as_bytes(),
                InternalQuery::ApplicationName,
            );
        }
        is_needed
    }

    /// Sets the client's name on the connection that has served its login.
    pub(crate) fn send_application_name(&self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        let mut out = Vec::new();
        // The connection may have been closed since the pool has reported it as open.
        if let Some(server) = ctx.pool.get(slot)
            && self.put_application_name(ctx.client.application_name(), server, None, false, &mut out)
        {
            ctx.wire.send(server.conn, &out);
        }
    }

    /// Records the name of the connection if this ParameterStatus reports it. `own` is the client's startup name.
    ///
    /// Returns true if the client must not get the message. That is the case after a reset, when the server reports the
    /// name with which another session has opened the connection, while the client expects its own startup name.
    pub(crate) fn note_application_name(
        &self,
        requests: &Requests,
        own: Option<&str>,
        server: &mut ServerConn,
        body: &[u8],
    ) -> bool {
        let Ok((b"application_name", value)) = backend::parameter_status(body) else { return false };
        if server.login.parameters.get(NAME) != Some(value) {
            server.application_name = Some(String::from_utf8_lossy(value).into());
            return false;
        }
        server.reset_application_name();
        let is_reset = requests.last_application_name_reset();
        !server.has_application_name(own) && is_reset.unwrap_or_else(|| !self.gucs.has_value(NAME, None))
    }

    /// Sends the client a ParameterStatus with its startup name, unless that was the last name reported to it.
    pub(crate) fn report_application_name(&mut self, ctx: &mut Ctx<'_>) {
        let name = ctx.client.shared_application_name().unwrap_or_default();
        let name = name.as_bytes();
        if self.report_parameter(NAME.as_bytes(), name) {
            ctx.send_to_client(|out| backend::put_parameter_status(out, NAME.as_bytes(), name));
        }
    }
}

/// Returns the SET that must follow a statement which resets the name. It is needed if the connection was opened with
/// another name than the client's `own`.
pub(crate) fn restored_application_name<'a>(
    statement: &Statement,
    own: Option<&str>,
    server: impl FnOnce() -> Option<&'a ServerConn>,
) -> Option<String> {
    let own = own.unwrap_or_default();
    let is_needed = resets_application_name(statement)?
        && server()?.login.application_name.as_deref().unwrap_or_default() != own;
    is_needed.then(|| set_sql(own, matches!(statement.kind, Kind::Set { local: true, .. })))
}

/// Returns a SET of `application_name` that is valid in every encoding. Non-ASCII bytes are escaped as in PostgreSQL 16.
fn set_sql(name: &str, is_local: bool) -> String {
    let mut value = String::new();
    for byte in name.bytes() {
        match byte {
            b' '..=b'~' => value.push(char::from(byte)),
            _ => _ = write!(value, "\\x{byte:02x}"),
        }
    }
    value.truncate(MAX_LENGTH);
    let scope = if is_local { "LOCAL " } else { "" };
    format!("SET {scope}{NAME} TO {}", quote_literal(&value))
}
