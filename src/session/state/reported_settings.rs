//! Settings that the server reports (ParameterStatus), so that changes inside functions are known, too.
//!
//! Without the report, a read on another node would use the old value after a function has changed it. Other settings
//! pin the session (`code_state`).

use std::borrow::Cow;

use super::server_state::ServerState;
use crate::pool::ServerParameters;
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::requests::{Finished, PendingEffect};
use crate::sql::{Kind, SetConfig, Statement};
use crate::types::NodeId;
use crate::wire::backend::{self, TxStatus};
use crate::wire::encoding::ClientEncoding;

/// Reported settings that change results, in lower case.
const TRACKED: [&str; 7] = [
    "application_name",
    "search_path",
    "timezone",
    "datestyle",
    "intervalstyle",
    "standard_conforming_strings",
    "client_encoding",
];

/// Reports that no tracked statement explains.
#[derive(Debug, Default)]
pub(crate) struct ReportedSettings {
    /// Settings reported since the last ReadyForQuery.
    changed: Vec<&'static str>,
    /// Settings that a function has changed in the open transaction: its end may restore them.
    hidden: Vec<&'static str>,
    /// Parameters at the last ReadyForQuery, if one has changed since.
    before_request: Option<ServerParameters>,
    /// Parameters at the begin of the open transaction, if an earlier request of it has changed one.
    at_begin: Option<ServerParameters>,
}

impl ServerState {
    /// Records a ParameterStatus of a server; returns whether the value has changed.
    pub(crate) fn report_parameter(&mut self, name: &[u8], value: &[u8]) -> bool {
        let before = self.parameters.clone();
        let has_changed = self.set_parameter(name, value);
        if has_changed {
            self.reported.before_request.get_or_insert(before);
        }
        has_changed
    }

    fn set_parameter(&mut self, name: &[u8], value: &[u8]) -> bool {
        if name == b"client_encoding" {
            self.gucs.encoding = ClientEncoding::named(value);
        }
        self.parameters.set(name, value)
    }

    /// Records that the write node has reported a new value.
    pub(crate) fn note_reported_setting(&mut self, name: &[u8]) {
        let known = TRACKED.iter().find(|known| name.eq_ignore_ascii_case(known.as_bytes()));
        if let Some(known) = known.filter(|known| !self.reported.changed.contains(known)) {
            self.reported.changed.push(known);
        }
    }

    /// Returns the current value of a setting, if it is tracked and the server reports it.
    pub(crate) fn reported_value(&self, name: &str) -> Option<String> {
        let is_tracked = TRACKED.iter().any(|known| name.eq_ignore_ascii_case(known));
        let value = self.parameters.get(name).filter(|_| is_tracked)?;
        let encoding = self.gucs.encoding.of_text(value);
        encoding.decode(value).map(Cow::into_owned)
    }
}

impl Session {
    /// Records the parameters that a rollback would restore after a request that has ended with `status`.
    ///
    /// Servers report only the values at the end of a request. If it has ended a transaction and begun another one,
    /// a setting belongs to the new transaction if a statement after that end names it.
    pub(crate) fn note_initial_parameters(&mut self, status: TxStatus, request: &Finished) {
        let Some(reported) = self.state.reported.used_mut() else { return };
        let (at_begin, before) = (reported.at_begin.take(), reported.before_request.take());
        if status == TxStatus::Idle || (at_begin.is_none() && before.is_none()) {
            return;
        }
        let before = before.unwrap_or_else(|| self.state.parameters.clone());
        let has_committed = request.has_commit_tag();
        let restored = at_begin.filter(|_| !has_committed).unwrap_or(before);
        let done = request.succeeded_statements();
        let statements: Vec<&Statement> =
            request.effects().iter().flat_map(|effect| effect.statements_among_first(done)).collect();
        let mut transactions = statements.rsplit(|statement| statement.kind.ends_transaction());
        let (Some(open), Some(_ended)) = (transactions.next(), transactions.next()) else {
            reported.at_begin = Some(restored);
            return;
        };
        let at_begin = reported.at_begin.insert(self.state.parameters.clone());
        for (name, value) in restored.iter() {
            if open.iter().any(|statement| sets(statement, name)) {
                at_begin.set(name, value);
            }
        }
    }

    /// Tells the client which parameters have their former values again after a rollback. No server does: the
    /// connection was lost, or pgbalancer itself has rolled back.
    pub(crate) fn restore_parameters(&mut self, ctx: &mut Ctx<'_>) {
        let Some(reported) = self.state.reported.used_mut() else { return };
        let Some(parameters) = reported.at_begin.take().or(reported.before_request.take()) else { return };
        for (name, value) in parameters.iter() {
            if self.state.set_parameter(name, value) {
                self.send_to_client(ctx, |out| backend::put_parameter_status(out, name, value));
            }
        }
    }

    /// Returns the reported settings that the statements of this request do not explain.
    pub(crate) fn take_unexplained_settings(&mut self, request: &Finished) -> Vec<&'static str> {
        let Some(reported) = self.state.reported.used_mut() else { return Vec::new() };
        let mut changed = std::mem::take(&mut reported.changed);
        if !changed.is_empty() {
            let (effects, hidden) = (request.effects(), &self.state.reported.hidden);
            changed
                .retain(|name| !effects.iter().any(|effect| explains(effect, name, hidden.contains(name))));
        }
        changed
    }

    /// Repeats unexplained settings on other nodes, with the reported values.
    pub(crate) fn track_reported_settings(&mut self, node: NodeId, names: &[&'static str]) {
        for name in names {
            if let Some(value) = self.state.reported_value(name) {
                self.change_settings(node, |settings| settings.note_config(name, &value, false));
            }
            if self.transaction.is_some() && !self.state.reported.hidden.contains(name) {
                self.state.reported.hidden.push(name);
            }
        }
        if self.transaction.is_none() {
            self.state.reported.used_mut().into_iter().for_each(|reported| reported.hidden.clear());
        }
    }
}

/// True if a statement sets or restores the setting. `is_hidden`: a function has changed it before, which the
/// end of the transaction does not restore here.
fn explains(effect: &PendingEffect, name: &str, is_hidden: bool) -> bool {
    effect.query.statements.iter().any(|statement| match statement.kind {
        Kind::Commit { .. } | Kind::Rollback { .. } | Kind::RollbackTo(_) => !is_hidden,
        _ => sets(statement, name.as_bytes()),
    })
}

/// True if a statement sets or resets the setting.
fn sets(statement: &Statement, name: &[u8]) -> bool {
    let is_it = |other: &str| {
        name.eq_ignore_ascii_case(other.as_bytes())
            || (name == b"is_superuser" && matches!(other, "role" | "session_authorization"))
    };
    match &statement.kind {
        Kind::Set { name, .. } | Kind::Reset { name } => is_it(name),
        Kind::ResetAll | Kind::DiscardAll => true,
        _ => {
            let known = |config: &SetConfig| matches!(config, SetConfig::Known { name, .. } if is_it(name));
            statement.set_config.iter().any(known)
        }
    }
}
