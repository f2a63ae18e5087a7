//! Classifies statements by their effect, to decide whether they may be replayed after a failure.

use super::{Kind, ParseOutcome, Statement};

/// Effect of the statements of a request, judged by their text; later variants outweigh earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StatementEffect {
    /// Nothing is executed.
    #[default]
    Nothing,
    /// Reads, or SETs that are replayed on every server.
    Reads,
    /// May write.
    Writes,
    /// Ends a transaction without committing its writes.
    RollsBack,
    /// May commit writes.
    Commits,
}

impl StatementEffect {
    /// Judges all statements of a text.
    pub(super) fn of(parse: ParseOutcome, statements: &[Statement]) -> StatementEffect {
        match parse {
            ParseOutcome::Empty => StatementEffect::Reads,
            ParseOutcome::Ok => statements
                .iter()
                .map(Self::of_statement)
                .fold(StatementEffect::Nothing, StatementEffect::and_then),
            _ => StatementEffect::Commits,
        }
    }

    /// Combines the effects of successive statements; a write after ROLLBACK commits by itself.
    pub fn and_then(self, next: StatementEffect) -> StatementEffect {
        match (self, next) {
            (StatementEffect::RollsBack, StatementEffect::Writes) => StatementEffect::Commits,
            _ => self.max(next),
        }
    }

    fn of_statement(statement: &Statement) -> StatementEffect {
        match &statement.kind {
            Kind::Commit { .. } | Kind::PrepareTransaction => StatementEffect::Commits,
            Kind::CommitPrepared | Kind::RollbackPrepared => StatementEffect::Commits,
            Kind::Rollback { .. } => StatementEffect::RollsBack,
            Kind::Begin(_) | Kind::Reset { .. } | Kind::ResetAll | Kind::Set { local: false, .. } => StatementEffect::Reads,
            Kind::Select | Kind::Show(_) | Kind::Execute(_) | Kind::CopyTo { to_client: true }
                // Locks, settings and signals to server processes exist on that server only.
                if !statement.modifies
                    && !statement.row_locks
                    && statement.signaled.is_none()
                    && statement.advisory == Default::default()
                    && statement.set_config.is_empty() =>
            {
                StatementEffect::Reads
            }
            _ => StatementEffect::Writes,
        }
    }
}

/// What a statement writes, as far as the routing of later reads depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteKind {
    /// Nothing.
    #[default]
    No,
    /// Counts as a write by pgpool-II's rules, but changes no data: SET, SAVEPOINT …
    SessionState,
    /// Writes only the tables that it names.
    NamedTables,
    /// May have written or created anything.
    AnyTable,
}

impl WriteKind {
    /// True if the statement counts as a write at all.
    pub fn is_write(self) -> bool {
        self != WriteKind::No
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse_query;
    use super::*;

    #[test]
    fn effect_is_classified_conservatively() {
        for (text, does) in [
            ("", StatementEffect::Reads),
            ("SELECT f(1) FROM t", StatementEffect::Reads),
            ("SELECT 1; SHOW all", StatementEffect::Reads),
            ("BEGIN; SELECT 1", StatementEffect::Reads),
            ("SET a.x = 1", StatementEffect::Reads),
            ("COPY t TO STDOUT", StatementEffect::Reads),
            ("SET LOCAL a.x = 1", StatementEffect::Writes),
            ("SELECT pg_terminate_backend(7)", StatementEffect::Writes),
            ("SELECT pg_advisory_lock(7)", StatementEffect::Writes),
            ("SELECT set_config('a.x', '1', false)", StatementEffect::Writes),
            ("SELECT n FROM t FOR UPDATE", StatementEffect::Writes),
            ("SELECT 1 INTO t", StatementEffect::Writes),
            ("WITH w AS (DELETE FROM t RETURNING n) SELECT n FROM w", StatementEffect::Writes),
            ("SELECT 1; INSERT INTO t VALUES (1)", StatementEffect::Writes),
            ("LISTEN x", StatementEffect::Writes),
            ("INSERT INTO t VALUES (1); COMMIT", StatementEffect::Commits),
            ("PREPARE TRANSACTION 'x'", StatementEffect::Commits),
            ("INSERT INTO t VALUES (1); ROLLBACK", StatementEffect::RollsBack),
            ("ROLLBACK; SELECT 1", StatementEffect::RollsBack),
            ("ROLLBACK; INSERT INTO t VALUES (1)", StatementEffect::Commits),
            ("not SQL at all", StatementEffect::Commits),
        ] {
            assert_eq!(parse_query(text).effect, does, "{text}");
        }
    }
}
