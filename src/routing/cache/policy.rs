//! Decides whether a result may be cached and what a statement invalidates.
//! In case of doubt, nothing is cached and everything is invalidated.

use crate::catalog::Effects;
use crate::catalog::effects::{Call, UsedRelation, Via};
use crate::catalog::schema_cache::{RelationKind, Volatility};
use sql::{AffectedResults, Kind, Name, ParsedQuery, Statement};
use state::config::{Config, PatternList};
use state::shm::TableId;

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
    /// Yes, until one of its tables is written.
    Cacheable,
    /// No, for this reason.
    NotCacheable(&'static str),
}

/// Results that a statement invalidates when it takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// Results read from these tables.
    Tables(Vec<TableId>),
    /// All results.
    All,
}

/// Decides whether the result of a query may be cached.
pub fn check_cacheable(
    query: &ParsedQuery,
    text: &[u8],
    lists: &TableLists,
    effects: &Effects,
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
    let mut reasons =
        effects.relations.iter().filter_map(|relation| uncacheable_reason(relation, lists, forced));
    Cacheability::NotCacheable(match reasons.next() {
        _ if effects.lacks_facts => "its tables and functions are not known now",
        Some(reason) => reason,
        None if (effects.is_time_dependent && !forced) || effects.row_locks.is_some() => {
            "a view depends on more than tables"
        }
        None if !forced && !effects.calls.iter().all(is_deterministic) => "a function is not immutable",
        None => return Cacheability::Cacheable,
    })
}

/// Returns why a result from this relation must not be cached.
fn uncacheable_reason(relation: &UsedRelation, lists: &TableLists, forced: bool) -> Option<&'static str> {
    let is_safe = forced || is_listed(&lists.safe_tables, &relation.name);
    Some(match relation.kind {
        _ if is_listed(&lists.unsafe_tables, &relation.name) => {
            "a table is listed in cache_unsafe_memqcache_table_list"
        }
        RelationKind::Catalog => "it reads a system catalog",
        kind if relation.has_row_security || kind == RelationKind::Foreign => {
            "a table has row-level security or is a foreign table"
        }
        RelationKind::Sequence => "it reads a sequence",
        RelationKind::Temporary => "it reads a temporary table",
        RelationKind::Missing => "a table does not exist",
        _ if relation.is_unlogged && !is_safe => "a table is unlogged",
        RelationKind::View if !is_safe => "it reads a view",
        _ => return None,
    })
}

/// True if the result depends only on arguments and settings. That holds for the built-in operators and casts.
fn is_deterministic(call: &Call) -> bool {
    match call.volatility {
        Volatility::StableBuiltin => {
            call.via == Via::Code || SETTINGS_DEPENDENT_FUNCTIONS.contains(&&*call.name.name)
        }
        volatility => volatility == Volatility::Immutable,
    }
}

/// True if a pattern matches the table's name, alone or with the schema written in the query.
fn is_listed(list: &PatternList, name: &Name) -> bool {
    !list.is_empty()
        && (list.matches(&name.name) || (name.schema.is_some() && list.matches(&name.to_string())))
}

/// Returns what a query invalidates.
pub fn find_invalidated(query: &ParsedQuery, effects: &Effects) -> Invalidation {
    if query.is_parsed() && query.statements.iter().all(|it| it.affects == AffectedResults::None) {
        Invalidation::Tables(Vec::new())
    } else if query.is_parsed() && !effects.writes_any && query.statements.iter().all(has_known_writes) {
        Invalidation::Tables(effects.written.clone())
    } else {
        Invalidation::All
    }
}

/// True if the effects of the statement name all tables that it may change.
fn has_known_writes(statement: &Statement) -> bool {
    let statement = statement.run_statement();
    match statement.kind {
        Kind::Ddl => statement.affects != AffectedResults::Any,
        Kind::Do
        | Kind::Execute(_)
        | Kind::CommitPrepared
        | Kind::RollbackPrepared
        | Kind::Other
        | Kind::Unknown => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::sketch::Sketch;
    use sql::{Events, parse_query};

    fn effects(query: &ParsedQuery) -> Effects {
        Sketch::default()
            .builtins("lower count sum", 'i')
            .builtins("now to_char extract", 's')
            .builtins("random nextval", 'v')
            .functions("reader", 's', "")
            .functions("writer p", 'v', "EXECUTE q")
            .tables("t u u2 m s.t s.u2 pg_catalog.pg_class")
            .tables("watched")
            .trigger(Events::ROWS | Events::TRUNCATE, "SELECT writer()")
            .tables("audited")
            .trigger(Events::UPDATE, "INSERT INTO u VALUES (1)")
            .unlogged_tables("unlogged s.unlogged")
            .sequences("numbers")
            .guarded_table("guarded", "true")
            .view("seen", "SELECT a FROM t JOIN u USING (a)")
            .view("secret", "SELECT a FROM guarded")
            .view("clock", "SELECT now() FROM t")
            .effects(query, &Default::default())
    }

    fn describe_cacheability(text: &str, lists: &TableLists) -> String {
        let query = parse_query(text);
        let effects = effects(&query);
        match check_cacheable(&query, text.as_bytes(), lists, &effects) {
            Cacheability::Cacheable => {
                effects.relations.iter().map(|it| it.name.to_string()).collect::<Vec<_>>().join(" ")
            }
            Cacheability::NotCacheable(_) => "never".to_owned(),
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
            ("SELECT a FROM unknown", "never"),
            ("SELECT unheard()", "never"),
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
            ("UPDATE audited SET a = 1", Some("audited u")),
            ("DELETE FROM audited", Some("audited")),
            ("TRUNCATE watched", None),
            ("DROP TABLE u", Some("u")),
            ("CREATE TEMP TABLE x (a int)", Some("")),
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
            let expected = expected.map_or(Invalidation::All, |names| {
                let mut tables: Vec<TableId> =
                    names.split_whitespace().map(|name| TableId::new("public", name)).collect();
                tables.sort_unstable();
                Invalidation::Tables(tables)
            });
            let query = parse_query(text);
            assert_eq!(find_invalidated(&query, &effects(&query)), expected, "{text}");
        }
    }
}
