//! Follows the settings that servers report with ParameterStatus.
//!
//! The client must get one consistent series of reports, although they come from several connections. The reports also
//! reveal changes that no command shows: if a function sets `TimeZone`, a later read on another node needs that value,
//! too. Settings that servers do not report are read with an internal query instead (`settings/read_back.rs`).

use std::borrow::Cow;

use super::SessionSettings;
use crate::pool::ServerParameters;
use crate::session::client::Ctx;
use crate::session::core::requests::{Finished, PendingEffect};
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::encoding::ClientEncoding;
use base::wire::sqlstate;
use sql::{Kind, READ_ONLY_SETTING, SetConfig, Statement};

/// Reported settings that change results, in lower case. If a function changes one of them, the reported value is *tracked*:
/// it is stored like a SET of the client, so that the session's other connections get it, too.
const TRACKED: [&str; 7] = [
    "application_name",
    "search_path",
    "timezone",
    "datestyle",
    "intervalstyle",
    "standard_conforming_strings",
    "client_encoding",
];

/// What has been reported during the current request and transaction. A request is what the client sends for one
/// ReadyForQuery.
#[derive(Debug, Default)]
pub(super) struct ReportedSettings {
    /// Settings reported since the last ReadyForQuery.
    changed: Vec<&'static str>,
    /// Settings that a function has changed in the open transaction: its end may restore them.
    hidden: Vec<&'static str>,
    /// Parameters at the last ReadyForQuery, if one has changed since.
    before_request: Option<ServerParameters>,
    /// Parameters at the begin of the open transaction, if an earlier request of it has changed one.
    at_begin: Option<ServerParameters>,
}

share_default!(ReportedSettings);

impl SessionSettings {
    /// Records a value that the client gets in the response to a request, and returns whether it has changed. The
    /// earlier values are kept, in case the request is rolled back.
    pub(crate) fn report_parameter(&mut self, name: &[u8], value: &[u8]) -> bool {
        let before = self.parameters.clone();
        let has_changed = self.set_parameter(name, value);
        if has_changed {
            self.reported.before_request.get_or_insert(before);
        }
        has_changed
    }

    /// Records a value that the client gets outside of a server's response; returns whether it has changed.
    pub(crate) fn set_parameter(&mut self, name: &[u8], value: &[u8]) -> bool {
        if name == b"client_encoding" {
            self.gucs.encoding = ClientEncoding::named(value);
        }
        self.parameters.set(name, value)
    }

    /// Records that the primary has reported a new value, so that `take_unexplained_settings` can find out whether a function
    /// has set it.
    fn note_reported_setting(&mut self, name: &[u8]) {
        let known = TRACKED.iter().find(|known| name.eq_ignore_ascii_case(known.as_bytes()));
        if let Some(known) = known.filter(|known| !self.reported.changed.contains(known)) {
            self.reported.changed.push(known);
        }
    }

    /// Returns the current value of a setting, if it is tracked and the server reports it.
    pub(crate) fn reported_value(&self, name: &str) -> Option<String> {
        let is_tracked = TRACKED.iter().any(|known| name.eq_ignore_ascii_case(known));
        if !is_tracked {
            return None;
        }
        let value = self.parameters.get(name)?;
        let encoding = self.gucs.encoding.of_text(value);
        encoding.decode(value).map(Cow::into_owned)
    }

    /// Called when a request has ended with `status`. If a transaction is open now, keeps the values from before its first change
    /// for `restore_parameters`.
    pub(crate) fn note_initial_parameters(&mut self, status: TxStatus) {
        let Some(reported) = self.reported.used_mut() else { return };
        let earliest = reported.at_begin.take().or(reported.before_request.take());
        reported.before_request = None;
        reported.at_begin = earliest.filter(|_| status != TxStatus::Idle);
    }

    /// Tells the client which parameters have their former values again after a rollback that no server reports,
    /// because the transaction has failed before the primary knew of it.
    pub(crate) fn restore_parameters(&mut self, ctx: &mut Ctx<'_>) {
        let Some(reported) = self.reported.used_mut() else { return };
        let Some(parameters) = reported.at_begin.take().or(reported.before_request.take()) else { return };
        for (name, value) in parameters.iter() {
            if self.set_parameter(name, value) {
                ctx.send_to_client(|out| backend::put_parameter_status(out, name, value));
            }
        }
    }

    /// Returns the settings that the primary has reported during this request although none of its statements sets
    /// them. A function must have changed them, so the caller has to track them by their reported values.
    pub(crate) fn take_unexplained_settings(&mut self, request: &Finished) -> Vec<&'static str> {
        let Some(reported) = self.reported.used_mut() else { return Vec::new() };
        let mut changed = std::mem::take(&mut reported.changed);
        if !changed.is_empty() {
            let effects = request.effects();
            let hidden = &self.reported.hidden;
            changed
                .retain(|name| !effects.iter().any(|effect| explains(effect, name, hidden.contains(name))));
        }
        changed
    }

    /// Returns the settings for which repeating the tracked command would not lead to the reported value, so that other
    /// connections would get a wrong one. Call this only outside of a transaction, because inside one a reported value may be
    /// local.
    ///
    /// `has_earlier_set` is true if an earlier request of the transaction that has just ended had a SET.
    pub(crate) fn misstated_settings(&self, request: &Finished, has_earlier_set: bool) -> Vec<&'static str> {
        let assignments = request
            .effects()
            .iter()
            .flat_map(|effect| &effect.query().statements)
            .filter(|it| matches!(it.kind, Kind::Set { .. } | Kind::Reset { .. }));
        // A function may have changed the value again after a SET. If nothing but SET commands has run, a difference is
        // only one of spelling. `DateStyle` is always compared, because a SET may name only a part of it.
        let has_run_more =
            has_earlier_set || (1..request.completed_statements()).contains(&assignments.count());
        let is_misstated = |name: &&str| {
            let Some(tracked) = self.gucs.value(name) else { return false };
            let Some(reported) = self.reported_value(name) else { return false };
            if *name == "datestyle" {
                self.gucs.source_of(name).is_some_and(|sql| !sql.contains(&reported))
            } else {
                has_run_more && !tracked.eq_ignore_ascii_case(&reported)
            }
        };
        TRACKED.into_iter().filter(is_misstated).collect()
    }

    /// Handles a ParameterStatus from `node`, and returns whether the client gets it. `is_internal` is true if it
    /// belongs to the response to an internal query.
    pub(crate) fn on_parameter(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        body: &[u8],
        is_internal: bool,
    ) -> bool {
        let Ok((name, value)) = backend::parameter_status(body) else { return false };
        if ctx.client.is_read_only()
            && !is_internal
            && name == READ_ONLY_SETTING.as_bytes()
            && value == b"off"
        {
            // The sessions of a read-only endpoint (a port or database name) must never write, so this one is ended. That
            // happens even on a standby, which may be promoted. Settings also follow the session to the primary.
            ctx.fatal(
                sqlstate::READ_ONLY_SQL_TRANSACTION,
                &format!("cannot turn off {READ_ONLY_SETTING} on a read-only endpoint"),
            );
            return false;
        }
        // The client gets only real changes that its own statements have caused. It must not learn that some of its
        // reads run on a standby, so the two parameters that would show this are taken from the primary only.
        let is_primary = ctx.view.primary_or_home().is_none_or(|primary| primary == node);
        let roles: [&[u8]; 2] = [b"in_hot_standby", b"default_transaction_read_only"];
        if is_internal || (!is_primary && roles.contains(&name)) {
            return false;
        }
        if !self.report_parameter(name, value) {
            return false;
        }
        if is_primary && !self.is_reloaded_value(ctx, name, value) {
            self.note_reported_setting(name);
        }
        true
    }

    /// True if a known reload of the primary accounts for a report. The pool gives that value to the session's other connections.
    /// Tracking it like a SET would keep the session from following the next reload.
    fn is_reloaded_value(&self, ctx: &Ctx<'_>, name: &[u8], value: &[u8]) -> bool {
        let defaults = &ctx.pool.logins.server_defaults;
        defaults.has_reloads() && {
            let name = String::from_utf8_lossy(name).to_ascii_lowercase();
            self.gucs.resets_to_login()
                && self.gucs.value(&name).is_none()
                && defaults.current(ctx.client.key()).get(&name).is_some_and(|it| it.as_bytes() == value)
        }
    }

    /// Records that a function has changed these settings. The end of an open transaction may change them back, and
    /// `explains` must not attribute that report to the COMMIT or ROLLBACK.
    pub(crate) fn note_hidden_settings(&mut self, names: &[&'static str], is_in_transaction: bool) {
        let hidden = &mut self.reported.hidden;
        hidden.retain(|known| !names.contains(known));
        if is_in_transaction {
            hidden.extend(names);
        } else {
            hidden.clear();
        }
    }
}

/// True if a statement of the query accounts for a report of this setting. COMMIT and ROLLBACK do, because the tracker
/// follows them, unless the setting `is_hidden`: a function has changed it earlier in the transaction.
fn explains(effect: &PendingEffect, name: &str, is_hidden: bool) -> bool {
    effect.query().statements.iter().any(|statement| match statement.kind {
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
