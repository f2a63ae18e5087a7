//! Tracks the temporary relations of a session, as far as its statements show them.
//!
//! Functions, DO and CALL may create others unseen: the list is then uncertain, and with `check_temp_table =
//! catalog` the session queries the catalog before its next read.

use std::rc::Rc;

use super::name_set::NameSet;
use routing::catalog::scope::SearchPath;
use routing::catalog::{Effects, NameMask};
use sql::{AffectedResults, Kind, Name, ParsedQuery, Statement};

/// Maximum product of the number of names and the length of a text. Beyond it, the text is assumed to contain one.
const MAX_SEARCHED_BYTES: usize = 16 << 20;

/// Temporary relations of a session.
#[derive(Clone, Debug, Default)]
pub(crate) struct TempTables {
    names: NameSet,
    /// There may be others.
    is_uncertain: bool,
    /// The session has created a view, a trigger or a rule while it had one.
    has_code: bool,
    /// Relations with ON COMMIT DROP.
    dropped_at_commit: NameSet,
}

share_default!(TempTables);

impl TempTables {
    /// True if the name certainly means a temporary relation.
    pub(super) fn is_temporary(&self, name: &Name) -> bool {
        name.in_temp_schema() || (name.schema.is_none() && self.has(name) == Some(true))
    }

    /// Returns the names that the DDL of a text may change for other sessions, too.
    pub(super) fn changed_names(&self, query: &ParsedQuery, path: &SearchPath) -> NameMask {
        self.shared_ddl(query).fold(NameMask::NONE, |names, statement| names | path.changed_by(statement))
    }

    /// Returns the DDL of a text, except that for temporary relations.
    pub(super) fn shared_ddl<'a>(&'a self, query: &'a ParsedQuery) -> impl Iterator<Item = &'a Statement> {
        let is_private = move |it: &Statement| {
            !it.creates_temp.is_empty()
                || (!it.written.is_empty() && it.written.iter().all(|name| self.is_temporary(name)))
        };
        let statements = query.statements.iter().map(Statement::run_statement);
        statements.filter(move |it| it.changes_definitions() && !is_private(it))
    }

    /// Returns whether a temporary relation has this name; `None`: unknown.
    pub(super) fn has(&self, name: &Name) -> Option<bool> {
        let is_one = self.is_listed(name);
        if is_one || !self.is_uncertain { Some(is_one) } else { None }
    }

    fn is_listed(&self, name: &Name) -> bool {
        self.names.contains(&name.name)
    }

    pub(super) fn count(&self) -> usize {
        self.names.count()
    }

    /// Returns whether the text contains the name of one, even in a literal or as a type; `None`: unknown.
    fn is_mentioned(&self, text: &[u8]) -> Option<bool> {
        let mentioned = || {
            let text = text.to_ascii_lowercase();
            let within =
                |name: &Rc<str>| memchr::memmem::find(&text, name.to_ascii_lowercase().as_bytes()).is_some();
            self.names.names().any(within)
        };
        if self.is_any() && (self.count() * text.len() > MAX_SEARCHED_BYTES || mentioned()) {
            Some(true)
        } else if self.is_uncertain {
            None
        } else {
            Some(false)
        }
    }

    /// Returns whether a statement names one, or reaches one by a view or by code; `None`: unknown.
    pub(crate) fn is_used(&self, text: &[u8], effects: &Effects) -> Option<bool> {
        let is_reached = self.is_any() && effects.relations.iter().any(|it| self.is_listed(&it.name));
        if is_reached { Some(true) } else { self.is_mentioned(text) }
    }

    /// True if there is certainly at least one.
    pub(crate) fn is_any(&self) -> bool {
        self.count() > 0
    }

    /// True if a write to one of the listed names may reach a permanent table.
    pub(super) fn may_have_code(&self) -> bool {
        self.has_code || self.is_uncertain
    }

    /// True if there may be a view or a trigger, which a function could use, too.
    pub(super) fn has_code(&self) -> bool {
        self.has_code && self.is_any()
    }

    /// True if there is certainly none.
    pub(super) fn is_certainly_empty(&self) -> bool {
        !self.is_any() && !self.is_uncertain
    }

    /// Records a successful statement.
    pub(crate) fn note(&mut self, statement: &Statement) {
        for name in &statement.creates_temp {
            self.names.insert(&name.name);
            if statement.drops_at_commit {
                self.dropped_at_commit.insert(&name.name);
            }
        }
        self.has_code |= statement.attaches_code && self.is_any();
        // It may have a permanent parent, which the catalog query lists, too.
        self.is_uncertain |= statement.attaches_code && !statement.creates_temp.is_empty();
        // An index on a temporary table is temporary, too, and its name may not be part of the statement.
        let makes_another = statement.creates_temp.is_empty() && statement.drops.is_empty();
        // So is a view that reads one.
        let may_be_view = self.is_any() && statement.affects == AffectedResults::OfNamed;
        self.is_uncertain |= makes_another
            && statement.kind == Kind::Ddl
            && (may_be_view || statement.written.iter().any(|name| self.is_listed(name)));
        let is_temporary = |drop: &&Name| drop.schema.is_none() || drop.in_temp_schema();
        for drop in statement.drops.iter().filter(is_temporary) {
            self.names.remove(&drop.name);
        }
    }

    /// Marks the list as uncertain: a statement may have created or dropped relations.
    pub(crate) fn mark_uncertain(&mut self) {
        self.is_uncertain = true;
    }

    /// Records the end of the transaction, after a rollback was applied.
    pub(super) fn end(&mut self) {
        let gone = std::mem::take(&mut self.dropped_at_commit);
        for name in gone.names() {
            self.names.remove(name);
        }
    }

    /// Replaces the list with the result of a catalog query.
    pub(crate) fn set(&mut self, names: Vec<Name>) {
        self.names = NameSet::default();
        self.is_uncertain = false;
        for name in names {
            self.names.insert(&name.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::parse_query;

    fn note(temporary: &mut TempTables, text: &str) {
        temporary.note(parse_query(text).single().unwrap());
    }

    fn has(temporary: &TempTables, name: &str) -> Option<bool> {
        temporary.has(&Name::new(None, name))
    }

    #[test]
    fn view_of_a_temporary_table_may_be_temporary() {
        let mut temporary = TempTables::default();
        note(&mut temporary, "CREATE TEMP TABLE a (x int)");
        note(&mut temporary, "CREATE VIEW v AS SELECT x FROM a");
        assert_eq!(temporary.is_mentioned(b"SELECT 'v'::oid"), None);
    }

    #[test]
    fn created_and_dropped_tables_are_tracked() {
        let mut temporary = TempTables::default();
        note(&mut temporary, "CREATE TEMP TABLE a (x int)");
        note(&mut temporary, "CREATE TEMP TABLE a (x int)");
        note(&mut temporary, "SELECT 1 INTO TEMP b");
        assert_eq!((has(&temporary, "a"), has(&temporary, "c")), (Some(true), Some(false)));
        let mentioned = |text: &str| temporary.is_mentioned(text.as_bytes());
        assert_eq!((mentioned("SELECT 'B'::regclass"), mentioned("SELECT x")), (Some(true), Some(false)));
        note(&mut temporary, "CREATE INDEX ON a (x)");
        assert_eq!(has(&temporary, "c"), None, "the name of the index is unknown");
        temporary.set(vec![Name::new(None, "a"), Name::new(None, "b")]);
        note(&mut temporary, "DROP TABLE public.a");
        assert_eq!(has(&temporary, "a"), Some(true), "another table");
        note(&mut temporary, "DROP TABLE a, c");
        assert_eq!((has(&temporary, "a"), has(&temporary, "b")), (Some(false), Some(true)));
        assert!(temporary.is_any());
        temporary.mark_uncertain();
        assert_eq!(has(&temporary, "a"), None);
    }

    #[test]
    fn on_commit_drop_tables_end_with_transaction() {
        let mut temporary = TempTables::default();
        note(&mut temporary, "CREATE TEMP TABLE a (x int) ON COMMIT DROP");
        assert_eq!(has(&temporary, "a"), Some(true));
        temporary.end();
        assert_eq!(has(&temporary, "a"), Some(false));
    }
}
