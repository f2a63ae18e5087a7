//! The `application_name` of the startup message, on connections that other sessions have opened or used.
//!
//! A name that the session sets later is one of its settings (`guc`). Without such a setting, a connection gets the startup
//! name before the next statement.

use std::fmt::Write;

use super::ServerState;
use crate::pool::{InternalQuery, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::requests::Requests;
use base::types::PoolSlot;
use base::wire::backend::{self, TxStatus};
use sql::{Kind, SetConfig, Statement, quote_literal};

const NAME: &str = "application_name";
/// Maximum length of the name in bytes. The server shortens a longer name, with a notice.
const MAX_LENGTH: usize = 63;

impl ServerState {
    /// True if the connection needs the startup name of the session.
    #[inline(always)]
    pub(crate) fn lacks_application_name(&self, name: Option<&str>, server: &ServerConn) -> bool {
        !server.has_application_name(name) && !self.has_setting(NAME, false)
    }

    /// Appends the query that sets the startup name; returns whether it is needed. `is_inside`: the transaction is open on
    /// the connection; `follows_settings`: queries before it may reset the name.
    pub(crate) fn put_application_name(
        &self,
        name: Option<&str>,
        server: &mut ServerConn,
        is_inside: bool,
        follows_settings: bool,
        out: &mut Vec<u8>,
    ) -> bool {
        let differs = !server.has_application_name(name)
            || (follows_settings && server.login.application_name.as_deref() != name);
        let is_needed = differs && !self.has_setting(NAME, !is_inside) && server.tx != TxStatus::Failed;
        if is_needed {
            server.put_query(
                out,
                set_sql(name.unwrap_or_default(), false).as_bytes(),
                InternalQuery::ApplicationName,
            );
        }
        is_needed
    }

    /// Sets the name on the connection of a login.
    pub(crate) fn send_application_name(&self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        let mut out = Vec::new();
        // The connection may have been closed since the pool has reported it as open.
        if let Some(server) = ctx.pool.get(slot)
            && self.put_application_name(ctx.client.application_name(), server, false, false, &mut out)
        {
            ctx.wire.send(server.conn, &out);
        }
    }

    /// Records a ParameterStatus for the connection. Returns true if it reports a reset to the name with which the connection
    /// was opened: the client expects its own startup name.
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
        let statements = requests.statements_with_effects(usize::MAX);
        let is_reset = statements.filter_map(resets_name).last();
        !server.has_application_name(own) && is_reset.unwrap_or_else(|| !self.has_setting(NAME, false))
    }

    /// Tells the client that it has its startup name again.
    pub(crate) fn report_application_name(&mut self, ctx: &mut Ctx<'_>) {
        let name = ctx.client.shared_application_name().unwrap_or_default();
        let name = name.as_bytes();
        if self.report_parameter(NAME.as_bytes(), name) {
            ctx.send_to_client(|out| backend::put_parameter_status(out, NAME.as_bytes(), name));
        }
    }
}

/// Returns the SET that must follow a statement which resets the name, if another session has opened the connection.
pub(crate) fn restored_application_name<'a>(
    statement: &Statement,
    own: Option<&str>,
    server: impl FnOnce() -> Option<&'a ServerConn>,
) -> Option<String> {
    let own = own.unwrap_or_default();
    let is_needed =
        resets_name(statement)? && server()?.login.application_name.as_deref().unwrap_or_default() != own;
    is_needed.then(|| set_sql(own, matches!(statement.kind, Kind::Set { local: true, .. })))
}

/// Returns whether a statement resets the name or gives it a value; `None` if it does neither.
fn resets_name(statement: &Statement) -> Option<bool> {
    let is_name = |config: &SetConfig| matches!(config, SetConfig::Known { name, .. } if &**name == NAME);
    match &statement.kind {
        Kind::Set { name, value, .. } if &**name == NAME => Some(value.is_none()),
        Kind::Reset { name } if &**name == NAME => Some(true),
        Kind::ResetAll | Kind::DiscardAll => Some(true),
        _ => statement.set_config.iter().any(is_name).then_some(false),
    }
}

/// Returns a SET that is valid in every encoding. Non-ASCII bytes are escaped as in PostgreSQL 16.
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
