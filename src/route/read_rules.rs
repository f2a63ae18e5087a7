//! Rules that a read must pass to be load balanced, in pgpool-II's order.

use super::input::RoutingInput;
use super::relations::StatementChecks;
use super::rules::{command_write_kind, route_to};
use super::{Decision, OnWrite, Question, Reason, Route, Target, WriteKind};
use crate::sql::{Kind, Name, Statement};

impl RoutingInput<'_> {
    /// Routes a SELECT, COPY TO STDOUT or SHOW.
    pub(super) fn route_read(&self, statement: &Statement) -> Decision {
        if self.follows_snapshot() && !self.needs_primary(statement) {
            return route_to(Target::LoadBalanceNode, Reason::SnapshotNode, WriteKind::No);
        }
        if let Some(reason) = self.statement_reason(statement) {
            return route_to(Target::Primary, reason, self.write_kind(statement).max(WriteKind::NamedTables));
        }
        if let Some(questions) = self.questions_for_batch(statement) {
            return Decision::QueryCatalog(questions);
        }
        if let Some(reason) = self.session_reason() {
            let questions = self.unknown_functions(statement);
            if !questions.is_empty() {
                return Decision::QueryCatalog(questions);
            }
            // Without load balancing the catalog is not queried, and no read depends on earlier writes.
            let write = if self.config.load_balance { self.write_kind(statement) } else { WriteKind::No };
            return route_to(Target::Primary, reason, write);
        }
        let mut checks = self.check_statement(statement);
        let reads_time = statement.reads_transaction_time && self.needs_time_from_write_node();
        let time = reads_time.then_some(Reason::TransactionTime);
        let relation = checks.relation_reason.take().or_else(|| self.pattern_reason()).or(time);
        match (relation, checks.writing_function) {
            (Some(reason), Some((_, write))) => route_to(Target::Primary, reason, write),
            // The target is clear, but the routing of later reads depends on whether these functions write.
            (Some(_), None)
                if !checks.functions_to_ask.is_empty() && self.config.on_write != OnWrite::Off =>
            {
                Decision::QueryCatalog(checks.functions_to_ask)
            }
            (Some(reason), None) => {
                let unknown = !checks.functions_to_ask.is_empty();
                route_to(Target::Primary, reason, if unknown { WriteKind::AnyTable } else { WriteKind::No })
            }
            (None, Some((reason, write))) => route_to(Target::Primary, reason, write),
            (None, None) => {
                let mut questions = checks.relations_to_ask;
                questions.append(&mut checks.functions_to_ask);
                if let Some(reason) = self.state_reason(statement, &mut questions) {
                    route_to(Target::Primary, reason, WriteKind::No)
                } else if questions.is_empty() {
                    let (target, reason, write) = (Target::LoadBalanceNode, Reason::Read, WriteKind::No);
                    let StatementChecks { required_commit, may_read_time, .. } = checks;
                    let depends_on_session = self.depends_on_session();
                    Decision::Route(Route {
                        target,
                        reason,
                        write,
                        required_commit,
                        may_read_time,
                        depends_on_session,
                    })
                } else {
                    Decision::QueryCatalog(questions)
                }
            }
        }
    }

    /// Returns what the statement may write, as far as known without asking the catalog.
    pub(super) fn write_kind(&self, statement: &Statement) -> WriteKind {
        match &statement.kind {
            Kind::Select | Kind::CopyTo { to_client: true } | Kind::Show(_) => {
                let checks = self.check_statement(statement);
                let functions = match checks.writing_function {
                    Some((_, write)) => write,
                    None if checks.functions_to_ask.is_empty() => WriteKind::No,
                    None => WriteKind::AnyTable,
                };
                match statement.modifies {
                    true if self.may_write_other_tables(statement).is_none_or(|further| further) => {
                        WriteKind::AnyTable
                    }
                    true => functions.max(WriteKind::NamedTables),
                    false if statement.row_locks => functions.max(WriteKind::NamedTables),
                    false => functions,
                }
            }
            Kind::Declare { inner, .. } | Kind::Explain { analyze: true, inner } => {
                self.write_kind(inner).max(WriteKind::SessionState)
            }
            _ if self.may_write_other_tables(statement).is_none_or(|further| further) => WriteKind::AnyTable,
            _ => command_write_kind(statement),
        }
    }

    /// Returns the functions for which it is unknown whether they write. Later reads depend on that.
    pub(super) fn unknown_functions(&self, statement: &Statement) -> Vec<Question> {
        let mut checks = StatementChecks::default();
        let (session, config) = (self.session(), self.config);
        let may_balance = config.load_balance && !config.quirks && !self.cluster.is_default_node_alone();
        if may_balance && !session.history.unknown_setting && !session.history.tx_failed {
            self.check_functions(statement, None, &mut checks);
        }
        checks.functions_to_ask
    }

    /// Returns what a statement other than a read writes, or the questions to ask the catalog first.
    ///
    /// If written tables are tracked, it must be known whether functions, triggers or cascades write others.
    pub(super) fn resolve_write_kind(&self, statement: &Statement) -> Result<WriteKind, Vec<Question>> {
        if self.config.must_track_tables() && is_table_write(&statement.kind) {
            let mut checks = StatementChecks::default();
            self.check_functions(statement, None, &mut checks);
            let relations = self
                .tables_without_dependents(statement)
                .filter(|name| self.catalog.relation(name).is_none());
            checks.functions_to_ask.extend(relations.cloned().map(Question::Relation));
            if !checks.functions_to_ask.is_empty() {
                return Err(checks.functions_to_ask);
            }
        }
        Ok(self.write_kind(statement))
    }

    /// True if a writing statement may also write tables that it does not name; `None` if unknown.
    ///
    /// Functions, triggers, cascades and partitions do so. Always false unless written tables are tracked.
    fn may_write_other_tables(&self, statement: &Statement) -> Option<bool> {
        let within = matches!(statement.kind, Kind::Select | Kind::CopyTo { .. });
        if !self.config.must_track_tables() || !(within || is_table_write(&statement.kind)) {
            return Some(false);
        }
        let mut checks = StatementChecks::default();
        self.check_functions(statement, None, &mut checks);
        let mut further = checks.writing_function.is_some_and(|(_, write)| write == WriteKind::AnyTable);
        let mut known = checks.functions_to_ask.is_empty();
        for name in self.tables_without_dependents(statement) {
            let relation = self.catalog.relation(name);
            further |= relation.as_ref().is_some_and(|relation| relation.writes_elsewhere);
            known &= relation.is_some();
        }
        (known || further).then_some(further)
    }

    /// Written tables for which `dml_adaptive_object_relationship_list` names no dependent tables.
    fn tables_without_dependents<'s>(&'s self, statement: &'s Statement) -> impl Iterator<Item = &'s Name> {
        statement.written.iter().filter(|name| !self.config.relationships.has_table(name))
    }

    fn statement_reason(&self, statement: &Statement) -> Option<Reason> {
        if statement.modifies {
            return Some(Reason::Modifies);
        }
        if statement.row_locks {
            return Some(Reason::RowLocks);
        }
        (!self.has_read_prefix(&statement.kind)).then_some(Reason::FirstLetter)
    }

    /// With `allow_sql_comments = off` the text must begin like a read, so that a leading comment such as
    /// `/*NO LOAD BALANCE*/` sends it to the primary.
    fn has_read_prefix(&self, kind: &Kind) -> bool {
        if self.config.allow_sql_comments {
            return true;
        }
        let blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
        let text = self.text;
        let skipped = if self.config.ignore_leading_white_space {
            text.iter().position(|byte| !blank(byte)).unwrap_or(text.len())
        } else {
            0
        };
        let Some(first) = text.get(skipped).map(u8::to_ascii_lowercase) else { return true };
        match first {
            b's' | b'w' | b't' | b'(' | b';' => true,
            // pgpool-II tests these kinds in another way, with the same result.
            b'c' => matches!(kind, Kind::CopyTo { .. }),
            // EXECUTE is routed by the text of its PREPARE; `kind` is the statement inside.
            b'p' => true,
            // VALUES, which pgpool-II does not treat as a read.
            b'v' => !self.config.quirks,
            _ => false,
        }
    }

    /// Returns the reason if earlier statements forbid load balancing, whatever this one reads.
    fn session_reason(&self) -> Option<Reason> {
        let has_written_lately = || {
            self.config.on_write == OnWrite::DmlAdaptiveGlobal
                && self.session().recent_writes.written_recently(None)
        };
        self.reason_for_primary().or_else(|| has_written_lately().then_some(Reason::WrittenLately))
    }

    fn pattern_reason(&self) -> Option<Reason> {
        let patterns = &self.config.primary_routing;
        if patterns.is_empty() {
            return None;
        }
        let matches = std::str::from_utf8(self.text).is_ok_and(|text| patterns.matches(text));
        matches.then_some(Reason::PrimaryPattern)
    }
}

/// True for commands that write the tables they name, and tables that depend on these.
fn is_table_write(kind: &Kind) -> bool {
    use Kind::{CopyFrom, Delete, Insert, Merge, Truncate, Update};
    matches!(kind, Insert | Update | Delete | Merge | CopyFrom | Truncate)
}
