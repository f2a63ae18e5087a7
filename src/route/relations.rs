//! Finds relations and functions, also inside views, that forbid running a statement on a standby.

use std::rc::Rc;

use super::config::CheckTemp;
use super::input::RoutingInput;
use super::{OnWrite, Question, ReadAfterWrite, Reason, Volatility, WriteKind};
use crate::sql::{Kind, Name, ParseOutcome, ParsedQuery, Statement};

/// Functions that fail on a standby although they are not volatile. Volatile functions need no list.
const PRIMARY_FUNCTIONS: [&str; 4] =
    ["txid_current", "pg_current_xact_id", "pg_walfile_name", "pg_walfile_name_offset"];

/// Functions that report on their session or node: they must run on the primary, whatever their volatility.
///
/// Functions that begin with `pg_stat_` are treated the same way.
const NODE_FUNCTIONS: [&str; 4] =
    ["pg_backend_pid", "pg_export_snapshot", "pg_listening_channels", "pg_my_temp_schema"];

/// Obstacles to load balancing a statement, as far as the catalog is known.
#[derive(Default)]
pub(super) struct StatementChecks {
    /// First relation that forbids reading from a standby.
    pub(super) relation_reason: Option<Reason>,
    /// First function that writes.
    pub(super) writing_function: Option<(Reason, WriteKind)>,
    pub(super) relations_to_ask: Vec<Question>,
    pub(super) functions_to_ask: Vec<Question>,
    /// Newest commit that a standby must have replayed.
    pub(super) required_commit: u64,
    /// A view reads the start time of the transaction, or a function may do so.
    pub(super) may_read_time: bool,
}

/// Maximum number of views that are checked for one statement.
pub(super) const MAX_VIEWS: usize = 100;

impl RoutingInput<'_> {
    /// Checks everything that the statement names, and the views that it reads.
    pub(super) fn check_statement(&self, statement: &Statement) -> StatementChecks {
        let mut checks = StatementChecks::default();
        if self.config.quirks {
            // Views and the query of COPY are not checked then: they may read any table.
            self.require_newest_commit(&mut checks);
            if matches!(statement.kind, Kind::CopyTo { .. }) {
                return checks;
            }
        }
        if self.config.read_after_write == ReadAfterWrite::Global && !matches!(statement.kind, Kind::Show(_))
        {
            // Types, functions and names in literals depend on definitions, also without a table.
            checks.required_commit = checks.required_commit.max(self.commits().last_unnamed_commit());
        }
        let mut views = Vec::new();
        self.check_relations(statement, None, &mut checks, &mut views);
        self.check_functions(statement, None, &mut checks);
        // A view may read other views; each is checked once.
        let mut at = if self.config.quirks { views.len() } else { 0 };
        while let Some((name, query)) = views.get(at).cloned() {
            at += 1;
            if query.parse != ParseOutcome::Ok || at > MAX_VIEWS {
                checks.forbid(|| Reason::View(name.clone(), Box::new(Reason::NotParsed)));
                break;
            }
            for inner in &query.statements {
                if inner.row_locks {
                    checks.forbid(|| Reason::View(name.clone(), Box::new(Reason::RowLocks)));
                }
                if inner.reads_transaction_time {
                    self.note_time(&mut checks, || {
                        Reason::View(name.clone(), Box::new(Reason::TransactionTime))
                    });
                }
                self.check_relations(inner, Some(&name), &mut checks, &mut views);
                self.check_functions(inner, Some(&name), &mut checks);
            }
        }
        if checks.relation_reason.is_none()
            && self.config.check_temp == CheckTemp::Catalog
            && !self.config.quirks
        {
            match self.mentions_temp() {
                Some(true) => checks.forbid(|| Reason::MentionsTemp),
                Some(false) => {}
                None => checks.ask_temporary(),
            }
        }
        checks
    }

    /// True if a read fails on a standby, or concerns the state of the session or of the primary.
    ///
    /// Other reads can follow the snapshot of a READ ONLY transaction to a standby: they cannot write anyway. If
    /// the standby rejects one nevertheless, it is repeated on the primary, unless it needs the snapshot for a
    /// table.
    pub(super) fn needs_primary(&self, statement: &Statement) -> bool {
        let is_session_function = |name: &Name| {
            is_node_specific(name)
                || name.name.contains("advisory")
                || (statement.relations.iter().all(|relation| relation.name.starts_with("pg_"))
                    && (fails_on_standby(name) || &*name.name == "pg_is_in_recovery"))
        };
        statement.modifies
            || statement.row_locks
            || statement.reads_role_setting
            || !statement.set_config.is_empty()
            || self.session().history.unknown_setting
            || statement.functions.iter().any(is_session_function)
            || self.state_reason(statement, &mut Vec::new()).is_some()
    }

    /// Returns the reason if the statement runs code that leaves session state. Adds what the catalog must be asked.
    pub(super) fn state_reason(
        &self,
        statement: &Statement,
        questions: &mut Vec<Question>,
    ) -> Option<Reason> {
        statement.used_objects().filter(|_| self.config.follows_state).find_map(|(access, name)| {
            let Some(states) = self.catalog.left_state(access, name) else {
                let question = Question::about(access, name);
                if !questions.contains(&question) {
                    questions.push(question);
                }
                return None;
            };
            Some(Reason::LeavesState(states.into_iter().find(|state| state.change.is_expected())?.source))
        })
    }

    /// Checks the relations of a statement, or of the view `within`. Views are added to `views`.
    fn check_relations(
        &self,
        statement: &Statement,
        within: Option<&Name>,
        checks: &mut StatementChecks,
        views: &mut Vec<(Name, Rc<ParsedQuery>)>,
    ) {
        let quirks = self.config.quirks;
        if statement.reads_role_setting && !quirks {
            checks.forbid(|| with_view(within, Reason::RoleSetting));
        }
        for name in &statement.relations {
            if is_catalog(name, quirks) {
                checks.forbid(|| with_view(within, Reason::SystemCatalog(name.clone())));
                continue;
            }
            match self.is_temp(name) {
                Some(true) => {
                    checks.forbid(|| with_view(within, Reason::TempTable(name.clone())));
                    continue;
                }
                Some(false) => {}
                None => checks.ask_temporary(),
            }
            self.check_recent_writes(name, checks);
            let Some(known) = self.catalog.relation(name) else {
                checks.relations_to_ask.push(Question::Relation(name.clone()));
                continue;
            };
            if known.catalog && !(quirks && name.schema.as_deref() == Some("information_schema")) {
                checks.forbid(|| with_view(within, Reason::SystemCatalog(name.clone())));
            }
            if known.unlogged && self.config.check_unlogged {
                checks.forbid(|| with_view(within, Reason::UnloggedTable(name.clone())));
            }
            if known.sequence && !quirks {
                checks.forbid(|| with_view(within, Reason::Sequence(name.clone())));
            }
            if let Some(query) = known.views
                && !views.iter().any(|(view, _)| view == name)
            {
                views.push((name.clone(), query));
            }
        }
    }

    /// Records that the statement may read the start time of the transaction.
    fn note_time(&self, checks: &mut StatementChecks, reason: impl FnOnce() -> Reason) {
        checks.may_read_time = true;
        if self.needs_time_from_write_node() {
            checks.forbid(reason);
        }
    }

    /// Checks whether a standby may miss recent writes to the table.
    fn check_recent_writes(&self, name: &Name, checks: &mut StatementChecks) {
        if matches!(self.config.on_write, OnWrite::DmlAdaptive | OnWrite::DmlAdaptiveGlobal) {
            if self.has_transaction_written(name) {
                checks.forbid(|| Reason::TableWritten(name.clone()));
            }
            if self.config.on_write == OnWrite::DmlAdaptiveGlobal
                && self.session().recent_writes.written_recently(Some(name))
            {
                checks.forbid(|| Reason::TableWrittenLately(name.clone()));
            }
        }
        if self.config.read_after_write == ReadAfterWrite::Global {
            checks.required_commit = checks.required_commit.max(self.commits().last_commit(name));
        }
    }

    /// Requires the newest commit, because the statement may read any table.
    fn require_newest_commit(&self, checks: &mut StatementChecks) {
        if self.config.read_after_write == ReadAfterWrite::Global {
            checks.required_commit = self.commits().newest_commit();
        }
    }

    fn is_temp(&self, name: &Name) -> Option<bool> {
        if name.in_temp_schema() {
            Some(true)
        } else if self.config.check_temp == CheckTemp::None {
            Some(false)
        } else {
            match self.has_temp(name) {
                None if self.config.check_temp == CheckTemp::Trace => Some(false),
                known => known,
            }
        }
    }

    /// Checks the functions of a statement, or of the view `within`.
    pub(super) fn check_functions(
        &self,
        statement: &Statement,
        within: Option<&Name>,
        checks: &mut StatementChecks,
    ) {
        let lists = &self.config.functions;
        for name in &statement.functions {
            let writes = if fails_on_standby(name) && !self.config.quirks {
                Some((Reason::PrimaryFunction(name.clone()), WriteKind::NamedTables))
            } else if is_node_specific(name) && !self.config.quirks {
                checks.forbid(|| with_view(within, Reason::NodeFunction(name.clone())));
                None
            } else if !lists.read_only.is_empty() {
                // The lists say what a function writes, not what it reads.
                self.require_newest_commit(checks);
                let written = match self.config.relationships.has_function(name) {
                    true => WriteKind::NamedTables,
                    false => WriteKind::AnyTable,
                };
                let reason = || (Reason::NotReadOnlyFunction(name.clone()), written);
                (!is_listed(&lists.read_only, name)).then(reason)
            } else if !lists.write.is_empty() {
                self.require_newest_commit(checks);
                let written = match self.config.relationships.has_function(name) {
                    true => WriteKind::NamedTables,
                    false => WriteKind::AnyTable,
                };
                is_listed(&lists.write, name).then(|| (Reason::WriteFunction(name.clone()), written))
            } else {
                match self.catalog.function(name) {
                    Some(Volatility::StableBuiltin) if reads_named_tables(name) => {
                        self.require_newest_commit(checks);
                        None
                    }
                    Some(Volatility::Immutable | Volatility::StableBuiltin) => None,
                    Some(known @ (Volatility::StableUserDefined | Volatility::StableWithoutTime)) => {
                        if known == Volatility::StableUserDefined {
                            let reason = || with_view(within, Reason::MayReadTime(name.clone()));
                            self.note_time(checks, reason);
                        }
                        if self.has_any_temp() && self.config.check_temp == CheckTemp::Catalog {
                            checks.forbid(|| with_view(within, Reason::MayReadTemp(name.clone())));
                        }
                        self.require_newest_commit(checks);
                        None
                    }
                    Some(volatile) => {
                        let is_known = volatile == Volatility::VolatileBuiltin
                            || self.config.relationships.has_function(name);
                        let write = if is_known { WriteKind::NamedTables } else { WriteKind::AnyTable };
                        Some((Reason::VolatileFunction(name.clone()), write))
                    }
                    None => {
                        checks.functions_to_ask.push(Question::Function(name.clone()));
                        None
                    }
                }
            };
            match (&mut checks.writing_function, writes) {
                (_, None) => {}
                (Some((_, before)), Some((_, write))) => *before = write.max(*before),
                (none, Some((reason, write))) => *none = Some((with_view(within, reason), write)),
            }
        }
    }
}

impl StatementChecks {
    /// Keeps the first reason only.
    fn forbid(&mut self, reason: impl FnOnce() -> Reason) {
        self.relation_reason.get_or_insert_with(reason);
    }

    /// Asks about temporary relations, once and before all other questions.
    fn ask_temporary(&mut self) {
        if self.relations_to_ask.first() != Some(&Question::Temporary) {
            self.relations_to_ask.insert(0, Question::Temporary);
        }
    }
}

/// Adds the view, if any, in which the reason was found.
fn with_view(view: Option<&Name>, reason: Reason) -> Reason {
    match view {
        Some(view) => Reason::View(view.clone(), Box::new(reason)),
        None => reason,
    }
}

/// True for the schemas of PostgreSQL; for other names the catalog knows system relations.
fn is_catalog(name: &Name, quirks: bool) -> bool {
    match name.schema.as_deref() {
        Some("pg_catalog") => true,
        Some("information_schema") => !quirks,
        _ => false,
    }
}

/// True for `table_to_xml` and its relatives: they read the tables that their arguments name.
fn reads_named_tables(name: &Name) -> bool {
    name.name.contains("_to_xml")
}

fn fails_on_standby(name: &Name) -> bool {
    may_be_builtin(name) && PRIMARY_FUNCTIONS.contains(&&*name.name)
}

fn is_node_specific(name: &Name) -> bool {
    may_be_builtin(name) && (NODE_FUNCTIONS.contains(&&*name.name) || name.name.starts_with("pg_stat_"))
}

fn may_be_builtin(name: &Name) -> bool {
    name.schema.as_deref().is_none_or(|schema| schema == "pg_catalog")
}

/// True if a pattern matches the name, alone or with the schema given in the query.
fn is_listed(list: &super::PatternList, name: &Name) -> bool {
    list.matches(&name.name) || (name.schema.is_some() && list.matches(&name.to_string()))
}
