//! Decides whether a result may be cached and what a statement invalidates.
//! In case of doubt, nothing is cached and everything is invalidated.

use std::rc::Rc;

use crate::catalog::relcache::{Catalog, Question, Relation, Volatility};
use crate::config::{Config, PatternList};
use crate::sql::{AffectedResults, Kind, Name, ParseOutcome, ParsedQuery, Statement};

/// Comments at the start of a query: never cache, or cache despite functions, views and time dependence.
const NO_CACHE_COMMENT: &[u8] = b"/*NO QUERY CACHE*/";
const FORCE_CACHE_COMMENT: &[u8] = b"/*FORCE QUERY CACHE*/";

/// Built-in functions that depend only on settings, which are part of the cache key.
const SETTINGS_DEPENDENT_FUNCTIONS: [&str; 22] = [
    "array_to_json",
    "array_to_string",
    "concat",
    "concat_ws",
    "date_part",
    "date_trunc",
    "extract",
    "format",
    "json_agg",
    "json_build_array",
    "json_build_object",
    "json_object_agg",
    "jsonb_agg",
    "jsonb_build_array",
    "jsonb_build_object",
    "jsonb_object_agg",
    "length",
    "row_to_json",
    "timezone",
    "to_char",
    "to_json",
    "to_jsonb",
];

/// Maximum number of relations checked for one statement, including those of its views.
const MAX_RELATIONS: usize = 100;

/// `cache_safe_memqcache_table_list` and `cache_unsafe_memqcache_table_list`.
#[derive(Clone, Debug, Default)]
pub struct TableLists {
    safe_tables: PatternList,
    unsafe_tables: PatternList,
}

impl TableLists {
    /// Reads the lists from a configuration, which has checked the patterns.
    pub fn new(config: &Config) -> TableLists {
        let compile = |items: &[String]| PatternList::new(items).unwrap_or_default();
        TableLists {
            safe_tables: compile(&config.cache_safe_memqcache_table_list),
            unsafe_tables: compile(&config.cache_unsafe_memqcache_table_list),
        }
    }
}

/// Whether a result may be cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cacheability {
    /// Yes, until one of these tables is written.
    Cacheable(Vec<Name>),
    /// No, for this reason.
    NotCacheable(&'static str),
    /// Unknown until the catalog has been queried.
    NeedsCatalog(Question),
}

/// Results that a statement invalidates when it takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// Results read from these tables.
    Tables(Vec<Name>),
    /// All results.
    All,
}

/// Decides whether the result of a query may be cached.
pub fn check_cacheable(
    query: &ParsedQuery,
    text: &[u8],
    lists: &TableLists,
    catalog: &dyn Catalog,
) -> Cacheability {
    let Some(statement) = query.single().filter(|statement| statement.kind == Kind::Select) else {
        return Cacheability::NotCacheable("it is not a single SELECT");
    };
    let begins = |hint: &[u8]| {
        text.trim_ascii_start().get(..hint.len()).is_some_and(|text| text.eq_ignore_ascii_case(hint))
    };
    let forced = begins(FORCE_CACHE_COMMENT);
    if begins(NO_CACHE_COMMENT) {
        return Cacheability::NotCacheable("a comment in it forbids caching");
    }
    if statement.modifies || statement.row_locks || !statement.set_config.is_empty() {
        return Cacheability::NotCacheable("it does more than read");
    }
    if statement.time_dependent && !forced {
        return Cacheability::NotCacheable("it depends on the time, on random values or on the session");
    }
    let mut check = CacheabilityCheck { lists, catalog, forced, tables: Vec::new(), views: Vec::new() };
    match check.check_with_views(statement) {
        Ok(()) => Cacheability::Cacheable(check.tables),
        Err(other) => other,
    }
}

/// Checks the relations and functions of a statement and of its views.
struct CacheabilityCheck<'a> {
    lists: &'a TableLists,
    catalog: &'a dyn Catalog,
    forced: bool,
    tables: Vec<Name>,
    views: Vec<Rc<ParsedQuery>>,
}

impl CacheabilityCheck<'_> {
    fn check_with_views(&mut self, statement: &Statement) -> Result<(), Cacheability> {
        self.check_statement(statement)?;
        let mut at = 0;
        while let Some(view) = self.views.get(at).cloned() {
            at += 1;
            if view.parse != ParseOutcome::Ok || self.tables.len() > MAX_RELATIONS {
                return Err(Cacheability::NotCacheable("a view could not be parsed"));
            }
            for inner in &view.statements {
                if (inner.time_dependent && !self.forced) || inner.row_locks || inner.modifies {
                    return Err(Cacheability::NotCacheable("a view depends on more than tables"));
                }
                self.check_statement(inner)?;
            }
        }
        Ok(())
    }

    fn check_statement(&mut self, statement: &Statement) -> Result<(), Cacheability> {
        for name in &statement.relations {
            if !self.tables.contains(name) {
                self.check_relation(name)?;
                self.tables.push(name.clone());
            }
        }
        let functions = statement.functions.iter().filter(|_| !self.forced);
        functions.into_iter().try_for_each(|name| self.check_function(name))
    }

    fn check_relation(&mut self, name: &Name) -> Result<(), Cacheability> {
        if is_listed(&self.lists.unsafe_tables, name) {
            return Err(Cacheability::NotCacheable("a table is listed in cache_unsafe_memqcache_table_list"));
        }
        let known = self.catalog.relation(name);
        let Some(Relation { unlogged, catalog, sequence, role_dependent, views, .. }) = known else {
            return Err(Cacheability::NeedsCatalog(Question::Relation(name.clone())));
        };
        let is_safe = self.forced || is_listed(&self.lists.safe_tables, name);
        let why = match () {
            () if catalog || matches!(name.schema.as_deref(), Some("pg_catalog" | "information_schema")) => {
                "it reads a system catalog"
            }
            () if role_dependent => "a table has row-level security or is a foreign table",
            () if sequence => "it reads a sequence",
            () if name.in_temp_schema() => "it reads a temporary table",
            () if unlogged && !is_safe => "a table is unlogged",
            () if views.is_some() && !is_safe => "it reads a view",
            () => {
                self.views.extend(views);
                return Ok(());
            }
        };
        Err(Cacheability::NotCacheable(why))
    }

    fn check_function(&self, name: &Name) -> Result<(), Cacheability> {
        match self.catalog.function(name) {
            None => Err(Cacheability::NeedsCatalog(Question::Function(name.clone()))),
            Some(Volatility::Immutable) => Ok(()),
            Some(Volatility::StableBuiltin) if SETTINGS_DEPENDENT_FUNCTIONS.contains(&&*name.name) => Ok(()),
            Some(_) => Err(Cacheability::NotCacheable("a function is not immutable")),
        }
    }
}

/// True if a pattern matches the table's name, alone or with the schema written in the query.
fn is_listed(list: &PatternList, name: &Name) -> bool {
    !list.is_empty()
        && (list.matches(&name.name) || (name.schema.is_some() && list.matches(&name.to_string())))
}

/// Returns what a query invalidates, and the catalog query that could narrow it down.
pub fn find_invalidated(query: &ParsedQuery, catalog: &dyn Catalog) -> (Invalidation, Option<Question>) {
    match query.parse {
        ParseOutcome::Ok => {}
        ParseOutcome::Empty => return (Invalidation::Tables(Vec::new()), None),
        _ => return (Invalidation::All, None),
    }
    let mut tables = Vec::new();
    for statement in &query.statements {
        match written_tables(statement, catalog) {
            Ok(names) => tables.extend(names.iter().cloned()),
            Err(question) => return (Invalidation::All, question),
        }
    }
    (Invalidation::Tables(tables), None)
}

/// Returns the tables that a statement writes. Error: it may write any table, unless the answer to this
/// question rules that out.
fn written_tables<'s>(
    statement: &'s Statement,
    catalog: &dyn Catalog,
) -> Result<&'s [Name], Option<Question>> {
    use Kind::{
        Begin, Checkpoint, CloseCursor, Commit, CopyFrom, CopyTo, Ddl, Deallocate, Declare, Delete, Discard,
        DiscardAll, Explain, Fetch, Insert, Listen, Lock, Merge, Notify, Prepare, PrepareTransaction,
        Release, Reset, ResetAll, Rollback, RollbackTo, Savepoint, Select, Set, SetConstraints,
        SetTransaction, Show, Truncate, Unlisten, Update, Vacuum, WaitForLsn,
    };
    match &statement.kind {
        Select | CopyTo { .. } | Insert | Update | Delete | Merge | CopyFrom | Ddl | Truncate => {
            match statement.affects {
                AffectedResults::None => return Ok(&[]),
                AffectedResults::Any if matches!(statement.kind, Ddl | Truncate) => return Err(None),
                AffectedResults::Any | AffectedResults::OfWritten | AffectedResults::OfNamed => {}
            }
            for name in &statement.functions {
                match catalog.function(name) {
                    None => return Err(Some(Question::Function(name.clone()))),
                    Some(Volatility::Volatile | Volatility::Unreadable) => {
                        return Err(None);
                    }
                    Some(_) => {}
                }
            }
            let writes_elsewhere = statement.affects != AffectedResults::OfNamed;
            for name in statement.written.iter().filter(|_| writes_elsewhere) {
                match catalog.relation(name) {
                    None => return Err(Some(Question::Relation(name.clone()))),
                    Some(relation) if relation.writes_elsewhere => return Err(None),
                    Some(_) => {}
                }
            }
            Ok(&statement.written)
        }
        // The writes of a cursor's query are attributed to its DECLARE.
        Declare { inner, .. } | Explain { analyze: true, inner } => written_tables(inner, catalog),
        Explain { analyze: false, .. } | Prepare { .. } | Fetch(_) | CloseCursor(_) | Deallocate(_) => {
            Ok(&[])
        }
        Begin(_) | Commit { .. } | Rollback { .. } | Savepoint(_) | Release(_) | RollbackTo(_) => Ok(&[]),
        Set { .. } | Reset { .. } | ResetAll | SetTransaction { .. } | SetConstraints | Show(_) => Ok(&[]),
        DiscardAll | Discard | Listen(_) | Unlisten(_) | Notify | Lock { .. } | Vacuum => Ok(&[]),
        Checkpoint | WaitForLsn { .. } => Ok(&[]),
        // COMMIT PREPARED invalidates everything.
        PrepareTransaction => Ok(&[]),
        _ => Err(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::parse_query;

    /// Catalog that derives properties from names.
    struct Names;

    impl Catalog for Names {
        fn left_state(
            &self,
            _: crate::sql::Access,
            _: &Name,
        ) -> Option<Vec<crate::catalog::left_state::LeftState>> {
            Some(Vec::new())
        }

        fn function(&self, function: &Name) -> Option<Volatility> {
            Some(match &*function.name {
                "lower" | "count" | "sum" => Volatility::Immutable,
                "now" | "to_char" | "extract" => Volatility::StableBuiltin,
                "reader" => Volatility::StableUserDefined,
                "random" | "nextval" => Volatility::VolatileBuiltin,
                "unheard" => return None,
                _ => Volatility::Volatile,
            })
        }

        fn relation(&self, relation: &Name) -> Option<Relation> {
            let is = |name: &str| &*relation.name == name;
            (!is("unknown")).then(|| Relation {
                has_insert_code: false,
                may_hide_calls: false,
                unlogged: is("unlogged"),
                catalog: is("pg_class"),
                sequence: is("numbers"),
                writes_elsewhere: is("watched"),
                role_dependent: is("guarded"),
                views: match &*relation.name {
                    "seen" => Some(Rc::new(parse_query("SELECT a FROM t JOIN u USING (a);"))),
                    "secret" => Some(Rc::new(parse_query("SELECT a FROM guarded;"))),
                    "clock" => Some(Rc::new(parse_query("SELECT now() FROM t;"))),
                    _ => None,
                },
            })
        }
    }

    fn describe_cacheability(text: &str, lists: &TableLists) -> String {
        match check_cacheable(&parse_query(text), text.as_bytes(), lists, &Names) {
            Cacheability::Cacheable(tables) => {
                tables.iter().map(Name::to_string).collect::<Vec<_>>().join(" ")
            }
            Cacheability::NotCacheable(_) => "never".to_owned(),
            Cacheability::NeedsCatalog(question) => format!("{question:?}"),
        }
    }

    #[test]
    fn results_that_depend_only_on_tables_and_settings_are_cached() {
        let cases = [
            ("SELECT 1", ""),
            ("SELECT a FROM t", "t"),
            ("SELECT count(*) FROM s.t JOIN u ON lower(t.a) = u.a", "s.t u"),
            ("WITH x AS (SELECT a FROM t) SELECT a FROM x", "t"),
            ("TABLE t", "t"),
            ("SELECT to_char(a, 'YYYY'), extract(year FROM a) FROM t", "t"),
            ("SELECT a FROM t WHERE at > now()", "never"),
            ("SELECT a FROM t WHERE at > CURRENT_DATE", "never"),
            ("SELECT a FROM t WHERE at > 'today'", "never"),
            ("SELECT random() FROM t", "never"),
            ("SELECT reader()", "never"),
            ("SELECT a FROM t FOR UPDATE", "never"),
            ("SELECT a INTO b FROM t", "never"),
            ("WITH x AS (DELETE FROM t RETURNING a) SELECT a FROM x", "never"),
            ("SELECT a FROM guarded", "never"),
            ("SELECT a FROM unlogged", "never"),
            ("SELECT a FROM seen", "never"),
            ("SELECT relname FROM pg_class", "never"),
            ("SELECT a FROM information_schema.tables", "never"),
            ("SELECT last_value FROM numbers", "never"),
            ("SELECT a FROM pg_temp.t", "never"),
            ("SELECT 1; SELECT 2", "never"),
            ("INSERT INTO t VALUES (1)", "never"),
            ("SHOW search_path", "never"),
            ("EXECUTE t", "never"),
            ("SELEKT", "never"),
            ("/*NO QUERY CACHE*/ SELECT a FROM t", "never"),
            (" /*no query cache*/SELECT a FROM t", "never"),
            ("/*FORCE QUERY CACHE*/ SELECT now(), a FROM seen", "seen t u"),
            ("/*FORCE QUERY CACHE*/ SELECT a FROM guarded", "never"),
            ("/*FORCE QUERY CACHE*/ SELECT a FROM secret", "never"),
            ("SELECT a FROM unknown", "Relation(Name { schema: None, name: \"unknown\" })"),
            ("SELECT unheard()", "Function(Name { schema: None, name: \"unheard\" })"),
        ];
        for (text, expected) in cases {
            assert_eq!(describe_cacheability(text, &TableLists::default()), expected, "{text}");
        }
    }

    #[test]
    fn table_lists_allow_views_and_exclude_tables() {
        let config = Config {
            cache_safe_memqcache_table_list: ["seen", "s.unlogged", "secret", "clock"]
                .map(str::to_owned)
                .into(),
            cache_unsafe_memqcache_table_list: ["u2", "s[.]u2"].map(str::to_owned).into(),
            ..Config::default()
        };
        let cases = [
            ("SELECT a FROM seen", "seen t u"),
            ("SELECT a FROM secret", "never"),
            ("SELECT a FROM clock", "never"),
            ("SELECT a FROM u2", "never"),
            ("SELECT a FROM s.u2", "never"),
            ("SELECT a FROM s.unlogged", "s.unlogged"),
            ("SELECT a FROM unlogged", "never"),
            ("SELECT a FROM t", "t"),
        ];
        for (text, expected) in cases {
            assert_eq!(describe_cacheability(text, &TableLists::new(&config)), expected, "{text}");
        }
    }

    #[test]
    fn write_invalidates_its_tables_or_everything() {
        let cases = [
            ("SELECT a FROM t", Some("")),
            ("SELECT nextval('x')", Some("")),
            ("SELECT writer()", None),
            ("SELECT unheard()", None),
            ("INSERT INTO t SELECT a FROM u", Some("t")),
            ("INSERT INTO t VALUES (writer())", None),
            ("INSERT INTO unknown VALUES (1)", None),
            ("UPDATE watched SET a = 1", None),
            ("WITH x AS (DELETE FROM t RETURNING a) INSERT INTO u SELECT a FROM x", Some("t u")),
            ("WITH x AS (DELETE FROM t RETURNING a) SELECT a FROM x", Some("t")),
            ("MERGE INTO t USING u ON t.a = u.a WHEN MATCHED THEN DELETE", Some("t")),
            ("COPY t FROM STDIN", Some("t")),
            ("EXPLAIN UPDATE t SET a = 1", Some("")),
            ("EXPLAIN ANALYZE UPDATE t SET a = 1", Some("t")),
            ("TRUNCATE t", Some("t")),
            ("TRUNCATE t CASCADE", None),
            ("TRUNCATE watched", None),
            ("DROP TABLE t", Some("t")),
            ("CREATE TEMP TABLE x (a int)", Some("x")),
            ("CREATE TABLE unknown AS SELECT writer()", None),
            ("CREATE INDEX ON t (a)", Some("")),
            ("COMMENT ON TABLE t IS 'x'", Some("")),
            ("ALTER ROLE u PASSWORD 'x'", Some("")),
            ("ALTER ROLE u BYPASSRLS", None),
            ("ALTER TABLE t ADD b int", None),
            ("REVOKE SELECT ON t FROM u", None),
            ("ALTER ROLE u SET search_path = s", None),
            ("CREATE POLICY p ON t", None),
            ("REFRESH MATERIALIZED VIEW m", Some("m")),
            ("REINDEX TABLE t", Some("")),
            ("DO 'BEGIN END'", None),
            ("CALL p()", None),
            ("COMMIT PREPARED 'x'", None),
            ("EXECUTE x", None),
            ("SELEKT", None),
            ("", Some("")),
            ("BEGIN", Some("")),
            ("SET search_path = s", Some("")),
            ("BEGIN; UPDATE t SET a = 1; DELETE FROM u; COMMIT", Some("t u")),
            ("UPDATE t SET a = 1; TRUNCATE u", Some("t u")),
        ];
        for (text, expected) in cases {
            let tables = match find_invalidated(&parse_query(text), &Names).0 {
                Invalidation::Tables(tables) => {
                    let mut names: Vec<String> = tables.iter().map(Name::to_string).collect();
                    names.sort();
                    Some(names.join(" "))
                }
                Invalidation::All => None,
            };
            assert_eq!(tables.as_deref(), expected, "{text}");
        }
        let asks = |text| find_invalidated(&parse_query(text), &Names).1;
        assert_eq!(asks("DELETE FROM unknown"), Some(Question::Relation(Name::new(None, "unknown"))));
        assert_eq!(asks("SELECT unheard()"), Some(Question::Function(Name::new(None, "unheard"))));
    }
}
