//! Works out the search path and the role that a statement will have in the middle of a multi-statement query.
//!
//! The copy of a prepared statement is made before the query is sent. For `SET search_path = other; EXECUTE q`, that copy must
//! already use the tables of `other`. Otherwise it could fail, or have result types that the server rejects at the EXECUTE.

use super::ServerState;
use super::guc::set_config;
use crate::session::client::Ctx;
use sql::{Kind, ParseOutcome, ParsedQuery, SetConfig, Statement, is_path_setting};

impl ServerState {
    /// Returns SQL that applies, until the end of the transaction, the search path and the role that these statements leave.
    ///
    /// Returns `None` if they change neither. It also does so if only the server can tell the outcome, or if the statements may
    /// create objects, because the new path could then lead to tables that do not exist yet.
    pub(crate) fn path_sql_after(&mut self, ctx: &mut Ctx<'_>, statements: &[&Statement]) -> Option<String> {
        let mut trial = ServerState {
            gucs: self.gucs.clone(),
            savepoints: self.savepoints.clone(),
            ..ServerState::default()
        };
        if self.transaction.is_none() {
            trial.begin();
        }
        let mut is_changed = false;
        for (at, statement) in statements.iter().enumerate() {
            trial.assume_success(statement.run_statement(), at == 0 && self.failed_on().is_some())?;
            is_changed |= trial.gucs.path.path != self.gucs.path.path;
        }
        // Another session user may have roles that the current one cannot set.
        let user = "session_authorization";
        if !is_changed || trial.gucs.path_value(user) != self.gucs.path_value(user) {
            return None;
        }
        let query = ParsedQuery::new(ParseOutcome::Ok, statements.iter().copied().cloned().collect());
        let entry = self.route_entry(ctx, &query);
        if entry.effects.has_ddl || entry.effects.changes_path {
            return None;
        }
        let apply = |name| Some(set_config(name, trial.gucs.path_value(name)?, true, self.gucs.encoding));
        Some(format!("SELECT ({}), ({})", apply("role")?, apply("search_path")?))
    }

    /// Changes the settings as the statement will. Returns `None` if its effect on the meaning of names is unknown.
    fn assume_success(&mut self, statement: &Statement, has_transaction_failed: bool) -> Option<()> {
        for call in &statement.set_config {
            match call {
                SetConfig::Known { name, value, local } => self.gucs.note_config(name, value, *local),
                SetConfig::Unknown { name: Some(name), .. } if !is_path_setting(name) => {}
                SetConfig::Unknown { .. } => return None,
            }
        }
        match &statement.kind {
            Kind::Ddl | Kind::PrepareTransaction | Kind::Unknown => return None,
            Kind::Savepoint(name) => self.savepoint(name),
            Kind::Release(name) => self.release(name),
            Kind::RollbackTo(name) => self.roll_back_to(name),
            kind @ (Kind::Commit { .. } | Kind::Rollback { .. }) => {
                self.end(matches!(kind, Kind::Commit { .. }) && !has_transaction_failed);
                self.begin();
            }
            kind => {
                self.gucs.note(statement, None);
                for (name, value, local) in self.gucs.restored_after(kind, false) {
                    self.gucs.note_config(&name, &value, local);
                }
            }
        }
        Some(())
    }
}
