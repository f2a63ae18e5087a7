//! Rules that a read must pass to be load balanced, in pgpool-II's order.

use super::input::RoutingInput;
use super::rules::{command_write_kind, route_to};
use super::{Decision, OnWrite, Reason, Route, Target, WriteKind};
use sql::{Kind, Statement, has_primary_hint};

impl RoutingInput<'_> {
    /// Routes a SELECT, COPY TO STDOUT or SHOW.
    pub(super) fn route_read(&self, statement: &Statement) -> Decision {
        // A READ ONLY transaction with its snapshot on a standby stays there: another node would show other data.
        if self.follows_snapshot() && !self.needs_primary(statement) {
            return route_to(Target::LoadBalanceNode, Reason::SnapshotNode, WriteKind::No);
        }

        // The text alone can rule out a standby, as FOR UPDATE does. Such a statement counts as a write.
        if let Some(reason) = self.statement_reason(statement) {
            return route_to(Target::Primary, reason, self.write_kind(statement).max(WriteKind::NamedTables));
        }
        if let Some(reason) = self.session_reason() {
            // Without load balancing no read depends on earlier writes.
            let write = if self.config.load_balance || self.config.has_commit_readers {
                self.write_kind(statement)
            } else {
                WriteKind::No
            };
            return route_to(Target::Primary, reason, write);
        }

        // The remaining rules use the catalog. If its facts are missing, `function` is `Reason::NoFacts`, which
        // sends the read to the primary.
        let function = match self.writing_function() {
            Some(function) if !self.is_unchecked(statement) => Some(function),
            _ => None,
        };
        let by_objects =
            if self.effects.lacks_facts { Ok(None) } else { self.primary_reason_of_read(statement) };
        let reads_time = statement.reads_transaction_time && self.needs_time_from_write_node();

        // Each of these reasons leads to the primary. Their order only decides which reason is reported.
        let reason = by_objects
            .clone()
            .unwrap_or_default()
            .or_else(|| self.hint_reason())
            .or_else(|| self.pattern_reason())
            .or(reads_time.then_some(Reason::TransactionTime))
            .or_else(|| Some(function?.0.clone()))
            .or_else(|| self.state_reason());

        match (reason, by_objects) {
            (Some(reason), _) => {
                // A writing function counts as a write even if another reason came first.
                route_to(Target::Primary, reason, function.map_or(WriteKind::No, |(_, write)| *write))
            }
            // The catalog query costs a round trip, so it is sent only if no other rule has decided.
            (None, Err(info_query)) => Decision::QueryCatalog(info_query),
            // A standby may serve the read, once it has replayed `required_commit`.
            (None, Ok(_)) => {
                // Foreign data comes last, because an operator's rule can still make this a load-balanced read.
                let (target, reason) = self
                    .foreign_reason()
                    .map_or((Target::LoadBalanceNode, Reason::Read), |reason| (Target::Primary, reason));
                Decision::Route(Route {
                    required_commit: self.required_commit(statement),
                    may_read_time: self.effects.time_reader.is_some(),
                    depends_on_session: self.depends_on_session(),
                    ..Route::new(target, reason, WriteKind::No)
                })
            }
        }
    }

    /// Returns what the statement may write.
    pub(super) fn write_kind(&self, statement: &Statement) -> WriteKind {
        let of_functions = || self.writing_function().map_or(WriteKind::No, |(_, write)| *write);
        // Unless written tables are tracked, it does not matter which tables the statement writes.
        let of_tables = || {
            if !self.config.must_track_tables() {
                WriteKind::NamedTables
            } else if self.effects.writes_any {
                WriteKind::AnyTable
            } else {
                of_functions().max(WriteKind::NamedTables)
            }
        };

        match &statement.kind {
            Kind::Select | Kind::CopyTo { .. } if statement.modifies || statement.row_locks => {
                of_tables().max(of_functions())
            }
            Kind::Select | Kind::CopyTo { to_client: true } | Kind::Show(_) => of_functions(),
            Kind::Declare { inner, .. } | Kind::Explain { analyze: true, inner } => {
                self.write_kind(inner).max(WriteKind::SessionState)
            }
            Kind::Call if !self.effects.writes_any => of_functions().max(WriteKind::NamedTables),
            kind if is_table_write(kind) => of_tables(),
            _ => command_write_kind(statement),
        }
    }

    /// Returns the reason if the text alone, without catalog and session, requires the primary.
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
            // SELECT or SHOW, WITH, TABLE, a query in parentheses, or a leading empty statement.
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

    /// pgpool-II ignores the hint with `allow_sql_comments = on`, which the recommended profile sets.
    fn hint_reason(&self) -> Option<Reason> {
        (!self.config.quirks && has_primary_hint(self.text)).then_some(Reason::PrimaryHint)
    }

    fn pattern_reason(&self) -> Option<Reason> {
        self.config.matches_primary_pattern(self.text).then_some(Reason::PrimaryPattern)
    }
}

/// True for commands that write the tables they name, and tables that depend on these.
fn is_table_write(kind: &Kind) -> bool {
    use Kind::{CopyFrom, Delete, Insert, Merge, Truncate, Update};
    matches!(kind, Insert | Update | Delete | Merge | CopyFrom | Truncate)
}
