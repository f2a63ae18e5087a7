//! Settings that the server reports (ParameterStatus), so that changes inside functions are known, too.
//!
//! Without the report, a read on another node would use the old value after a function has changed it. So reads stay
//! on the write node after functions whose source changes settings.

use std::borrow::Cow;

use crate::pool::ServerParameters;
use crate::route::{Catalog, Question, Volatility, WriteKind};
use crate::session::on_demand::OnDemand;
use crate::session::{Ctx, PendingEffect, ServerState, Session};
use crate::sql::{Kind, Name, ParsedQuery, SetConfig, Statement};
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
pub(in crate::session) struct ReportedSettings {
    /// Settings reported since the last ReadyForQuery.
    changed: Vec<&'static str>,
    /// Settings that a function has changed in the open transaction: its end may restore them.
    hidden: Vec<&'static str>,
    /// Functions that the session has called, and of which it is unknown whether they change settings.
    unchecked_functions: Vec<Name>,
    /// Parameters at the last ReadyForQuery, if one has changed since.
    before_request: Option<ServerParameters>,
    /// Parameters at the begin of the open transaction, if an earlier request of it has changed one.
    at_begin: Option<ServerParameters>,
}

impl OnDemand<ReportedSettings> {
    /// True if the session has called functions that may change settings.
    pub(in crate::session) fn has_unchecked_functions(&self) -> bool {
        self.used().is_some_and(|reported| !reported.unchecked_functions.is_empty())
    }
}

impl ServerState {
    /// Records a ParameterStatus of a server; returns whether the value has changed.
    pub(in crate::session) fn report_parameter(&mut self, name: &[u8], value: &[u8]) -> bool {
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
    pub(in crate::session) fn note_reported_setting(&mut self, name: &[u8]) {
        let known = TRACKED.iter().find(|known| name.eq_ignore_ascii_case(known.as_bytes()));
        if let Some(known) = known.filter(|known| !self.reported.changed.contains(known)) {
            self.reported.changed.push(known);
        }
    }

    /// Returns the current value of a setting, if it is tracked and the server reports it.
    pub(in crate::session) fn reported_value(&self, name: &str) -> Option<String> {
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
    pub(in crate::session) fn note_initial_parameters(
        &mut self,
        status: TxStatus,
        request: u64,
        errored: bool,
    ) {
        let Some(reported) = self.state.reported.used_mut() else { return };
        let (at_begin, before) = (reported.at_begin.take(), reported.before_request.take());
        if status == TxStatus::Idle || (at_begin.is_none() && before.is_none()) {
            return;
        }
        let before = before.unwrap_or_else(|| self.state.parameters.clone());
        let has_committed = self.pipeline.commit_tags.contains(&true);
        let restored = at_begin.filter(|_| !has_committed).unwrap_or(before);
        let done = self.pipeline.succeeded_statements(errored);
        let statements: Vec<&Statement> = self.pipeline.statements_with_effects(request, done).collect();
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
    pub(in crate::session) fn restore_parameters(&mut self, ctx: &mut Ctx<'_>) {
        let Some(reported) = self.state.reported.used_mut() else { return };
        let Some(parameters) = reported.at_begin.take().or(reported.before_request.take()) else { return };
        for (name, value) in parameters.iter() {
            if self.state.set_parameter(name, value) {
                self.send_to_client(ctx, |out| backend::put_parameter_status(out, name, value));
            }
        }
    }

    /// Returns the reported settings that the statements of this request do not explain.
    pub(in crate::session) fn take_unexplained_settings(&mut self) -> Vec<&'static str> {
        let Some(reported) = self.state.reported.used_mut() else { return Vec::new() };
        let mut changed = std::mem::take(&mut reported.changed);
        if !changed.is_empty() {
            let (effects, hidden) = (&self.pipeline.effects, &self.state.reported.hidden);
            changed
                .retain(|name| !effects.iter().any(|effect| explains(effect, name, hidden.contains(name))));
        }
        changed
    }

    /// Repeats unexplained settings on other nodes, with the reported values.
    pub(in crate::session) fn track_reported_settings(&mut self, node: NodeId, names: &[&'static str]) {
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

impl Session {
    /// Keeps reads on the write node after a function or a DO block that may have changed settings which the server
    /// does not report: their new values are unknown.
    pub(in crate::session) fn note_hidden_settings(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        write: WriteKind,
    ) {
        if self.state.has_unknown_role || !must_follow_settings(ctx) {
            return;
        }
        let has_block = query.statements.iter().any(|one| one.kind == Kind::Do);
        let mut changes_settings = has_block && may_change_settings(text);
        for one in &query.statements {
            // Routing has looked up the functions of a single read, unless the session has written before.
            let is_unchecked = write.is_write()
                || one.kind != Kind::Select
                || query.statements.len() > 1
                || self.writes.in_earlier_transaction;
            for name in &one.run_statement().functions {
                match self.may_function_change_settings(ctx, name) {
                    Some(may_change) => changes_settings |= may_change,
                    None if is_unchecked && !self.state.reported.unchecked_functions.contains(name) => {
                        self.state.reported.unchecked_functions.push(name.clone());
                    }
                    None => {}
                }
            }
        }
        if changes_settings {
            self.mark_settings_unknown();
        } else if self.state.reported.has_unchecked_functions() {
            self.balance.forget_read_node();
        }
    }

    /// True if the functions of a statement certainly leave the settings as they are, or if that does not matter.
    pub(in crate::session) fn keeps_settings(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> bool {
        let mut functions = query.statements.iter().flat_map(|one| &one.functions).peekable();
        if functions.peek().is_none() || !must_follow_settings(ctx) {
            return true;
        }
        let catalog = ctx.shared.relations.catalog(&self.identity.key.database, ctx.shared.now);
        let may_change = |it| matches!(it, Volatility::ChangesSettings | Volatility::Unreadable);
        functions.all(|name| catalog.function(name).is_some_and(|it| !may_change(it)))
    }

    /// Checks the functions that were unknown when the session called them, if the catalog knows them now.
    pub(in crate::session) fn check_called_functions(&mut self, ctx: &mut Ctx<'_>) {
        let Some(reported) = self.state.reported.used_mut() else { return };
        for name in std::mem::take(&mut reported.unchecked_functions) {
            match self.may_function_change_settings(ctx, &name) {
                Some(true) => return self.mark_settings_unknown(),
                Some(false) => {}
                None => self.state.reported.unchecked_functions.push(name),
            }
        }
    }

    /// Looks up a function in the catalog as the transaction sees it; `None` if the catalog must be queried first.
    fn may_function_change_settings(&mut self, ctx: &mut Ctx<'_>, name: &Name) -> Option<bool> {
        let relations =
            self.balance.catalog.of_transaction.as_deref_mut().unwrap_or(&mut ctx.shared.relations);
        match relations.catalog(&self.identity.key.database, ctx.shared.now).function(name)? {
            Volatility::Unreadable => None,
            volatility => Some(volatility == Volatility::ChangesSettings),
        }
    }

    /// Returns the next question about functions that the session has called: a read on another node needs the
    /// answer.
    pub(in crate::session) fn question_about_called_functions(&self) -> Option<Question> {
        let can_ask = self.pipeline.batch_node.is_none() && self.failed_on().is_none();
        self.state.reported.unchecked_functions.last().filter(|_| can_ask).cloned().map(Question::Function)
    }

    /// True if the session has called the function in question, and it may have changed settings.
    pub(in crate::session) fn has_called(&self, question: &Question) -> bool {
        matches!(question, Question::Function(name) if self.state.reported.unchecked_functions.contains(name))
    }

    /// Keeps reads on the write node, since other nodes may lack settings.
    pub(in crate::session) fn mark_settings_unknown(&mut self) {
        (self.state.has_unknown_setting, self.state.has_unknown_role) = (true, true);
        self.balance.forget_read_node();
        self.state.reported.used_mut().into_iter().for_each(|reported| reported.unchecked_functions.clear());
    }
}

/// True if reads may run on a node that lacks the settings which a function has changed.
fn must_follow_settings(ctx: &Ctx<'_>) -> bool {
    let routes = &ctx.routes;
    routes.load_balance && !routes.quirks && ctx.shared.view.nodes.len() > 1
}

/// True if a DO block may change settings: a statement in it is RESET or SET, or calls functions.
fn may_change_settings(block: &[u8]) -> bool {
    block.to_ascii_lowercase().split(|byte| *byte == b';').any(|statement| {
        let words = statement.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        let words: Vec<&[u8]> = words.collect();
        let has = |word: &&str| words.contains(&word.as_bytes());
        ["set_config", "perform", "execute", "call", "reset"].iter().any(has)
            || (has(&"set") && !has(&"update"))
    })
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
