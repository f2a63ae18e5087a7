//! Tests of the parts that need no server. `tests/cases/schema_cache` has those with real catalogs.

use std::rc::Rc;

use super::effects::Declarations;
use super::event_triggers::EventTriggers;
use super::fixtures::lookup;
use super::freshness::{CHECK_INTERVAL, Freshness, Moment, PendingChecks};
use super::schema_cache::{Class, Image};
use super::scope::{NameScope, SearchPath};
use super::sketch::Sketch;
use super::store::{SchemaCacheWriter, find_row, read_schema_cache};
use super::{Effects, NameMask, node_tree};
use crate::statement::route_cache::RouteCache;
use sql::{Access, Events, SettingGroups, StateChange, parse_query};
use state::shm::{SchemaCacheRow, Segment, Sizes, TableId};

const SECOND: u64 = 1_000_000;

fn segment(catalog_entries: usize, catalog_words: usize) -> Segment {
    Segment::create(Sizes { catalog_entries, catalog_words, ..Sizes::default() }).unwrap()
}

fn path(setting: &str) -> SearchPath {
    SearchPath { setting: Some(setting.into()), role: Some("ann".into()) }
}

fn effects(catalog: &Sketch, search_path: &str, text: &str) -> Effects {
    catalog.effects_with_path(&parse_query(text), search_path, &Declarations::default())
}

fn tables(names: &str) -> Vec<TableId> {
    let parts = names.split_whitespace().map(|name| name.split_once('.').unwrap_or(("public", name)));
    let mut tables: Vec<TableId> = parts.map(|(schema, name)| TableId::new(schema, name)).collect();
    tables.sort_unstable();
    tables
}

#[test]
fn name_means_the_first_table_in_the_search_path() {
    let catalog = Sketch::default().tables("t a.t ann.t B.t x,y.t");
    for (search_path, expected) in [
        ("a, public", "a.t"),
        ("missing,public,a", "t"),
        ("\"$user\", public", "ann.t"),
        ("A", "a.t"),
        ("\"B\", a", "B.t"),
        ("\"x,y\"", "x,y.t"),
    ] {
        assert_eq!(
            effects(&catalog, search_path, "DELETE FROM t").written,
            tables(expected),
            "{search_path}"
        );
    }
    assert!(effects(&catalog, "\"\"", "DELETE FROM t").writes_any);
}

#[test]
fn source_of_a_function_tells_its_writes() {
    let catalog =
        Sketch::default().tables("log u s.t t").trigger(Events::UPDATE, "INSERT INTO log VALUES (1)");
    for (source, expected) in [
        ("INSERT INTO t (a) SELECT a FROM u", "t"),
        ("INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET a = 1", "t log"),
        ("UPDATE ONLY (t) SET a = 1", "t log"),
        ("WITH x AS (DELETE FROM ONLY \"s\".T USING u RETURNING 1) SELECT 1", "s.t"),
        ("TRUNCATE TABLE t, ONLY s.t, u", "t s.t u"),
        ("MERGE INTO t USING u ON true WHEN MATCHED THEN DELETE", "t log"),
        ("REFRESH MATERIALIZED VIEW CONCURRENTLY u", "u"),
        ("SELECT a INTO t FROM u; RAISE NOTICE 'DELETE FROM t'", ""),
        ("SET LOCAL search_path = s; DELETE FROM t", "t s.t"),
    ] {
        let found = effects(&catalog.clone().functions("f", 'v', source), "public", "SELECT f()");
        assert_eq!((found.written, found.writes_any), (tables(expected), false), "{source}");
    }
}

#[test]
fn source_of_a_function_tells_its_reads() {
    let catalog = Sketch::default().tables("t u v s.t").functions("g", 's', "TABLE v");
    for (source, expected) in [
        ("SELECT v FROM t, s.t", "t s.t"),
        ("SELECT 1 FROM (t JOIN ONLY u USING (a))", "t u"),
        ("SELECT t.g FROM t", "t v"),
        ("RETURN (SELECT (x).g)", "v"),
        ("SELECT public.g(1), f()", "v"),
    ] {
        let found = effects(&catalog.clone().functions("f", 's', source), "public", "SELECT f()");
        let mut read: Vec<TableId> = found.relations.iter().map(|it| it.table).collect();
        read.sort_unstable();
        assert_eq!((read, found.reads_any), (tables(expected), false), "{source}");
    }
    let dynamic = effects(&catalog.functions("f", 's', "EXECUTE q"), "public", "SELECT f()");
    assert!(dynamic.reads_any && !dynamic.writes_any);
}

#[test]
fn declared_dependents_replace_unknown_writes() {
    let catalog = Sketch::default().tables("u v t").trigger(Events::ROWS, "EXECUTE q");
    let found = catalog.effects(&parse_query("DELETE FROM t"), &Declarations::new("", "T:u,public.u:v,v:t"));
    assert_eq!((found.written, found.writes_any), (tables("t u v"), false));
}

#[test]
fn ddl_marks_the_names_that_it_may_change() {
    let changed = |text: &str| path("a").changed_by(parse_query(text).single().unwrap());
    for (text, names) in [
        ("ALTER TABLE t ADD n int", "t"),
        ("ALTER TABLE t ADD n int REFERENCES u ON DELETE CASCADE", "t u"),
        ("ALTER TABLE t ATTACH PARTITION u DEFAULT", "t u"),
        ("ALTER TABLE t INHERIT u", "t u"),
        ("CREATE TABLE t (n int, FOREIGN KEY (n) REFERENCES u) INHERITS (v)", "t u v"),
        ("CREATE TRIGGER x AFTER INSERT ON t EXECUTE FUNCTION f()", "t"),
        ("SELECT 1 INTO t", "t"),
        ("DROP VIEW t, u", "t u"),
        ("CREATE INDEX ON t (n)", ""),
        ("CREATE TYPE e AS ENUM ('a')", ""),
        ("ALTER TABLE t RENAME n TO m", "t"),
        ("ALTER SEQUENCE t OWNED BY u.n", "t"),
    ] {
        let masks = names.split_whitespace().map(|name| NameMask::of_relation("a", name));
        let expected = masks.fold(NameMask::ANY_DDL, |all, one| all | one);
        assert_eq!(changed(text) | NameMask::TABLE_CODE, expected | NameMask::TABLE_CODE, "{text}");
    }
    for (text, may_add_code) in [
        ("ALTER TABLE t ADD n int", false),
        ("ALTER TABLE t ADD n int DEFAULT f()", true),
        ("ALTER TABLE t ATTACH PARTITION u DEFAULT", true),
        ("CREATE TRIGGER x AFTER INSERT ON t EXECUTE FUNCTION f()", true),
    ] {
        assert_eq!(changed(text).intersects(NameMask::TABLE_CODE), may_add_code, "{text}");
    }
    for text in [
        "DROP TABLE t CASCADE",
        "ALTER TABLE t RENAME TO u",
        "DROP FUNCTION f CASCADE",
        "ALTER TABLE t DROP n CASCADE",
    ] {
        assert_eq!(changed(text), NameMask::ALL_BUT_EVENT_TRIGGERS, "{text}");
    }
    for text in [
        "ALTER TABLE t ADD n int, ALTER CONSTRAINT c DEFERRABLE",
        "ALTER TYPE t ADD ATTRIBUTE n d",
        "ALTER EVENT TRIGGER e ENABLE",
        "CREATE EXTENSION e",
        "CREATE ROLE r",
    ] {
        assert_eq!(changed(text), NameMask::ALL, "{text}");
    }
}

#[test]
fn stored_tree_names_objects_and_settings() {
    let body = node_tree::scan(
        "({QUERY :hasForUpdate true :rtable ({RANGETBLENTRY :alias {ALIAS :aliasname a\\ :relid\\ 9\\} :colnames <>} \
         :relid 20000 :rellockmode 1} {RTE :relid 20001 :rellockmode 3}) :expr {FUNCEXPR :funcid 2078 :funcformat 0 :args (\
         {CONST :constvalue 7 [ 28 0 0 0 97 46 66 ]} {OPEXPR :opfuncid 65} {CONST :constvalue 1 [ 0 0 0 0 0 0 0 0 ]})}})",
    );
    let objects = [
        (Access::Call, 2078),
        (Access::Read, 20000),
        (Access::Write(Events::ROWS), 20001),
        (Access::Operator, 65),
    ];
    assert_eq!(body.objects, objects.into());
    assert_eq!(body.code.changes, [StateChange::Setting("a.b".into())]);
    assert!(body.locks_rows);
    assert_eq!(node_tree::scan("{QUERY :rtable (").code.changes, [StateChange::Unknown]);
}

#[test]
fn thousand_databases_stay_within_the_memory() {
    let segment = segment(64, 1000);
    let mut writer = SchemaCacheWriter::new(segment, 0);
    let has_table = |number: u64| {
        let name = number.to_string();
        read_schema_cache(&segment, &name, |schema_cache| {
            schema_cache.named(Class::Relation, None, &name).len() == 1
        })
        .0
    };
    for number in 1..=1000 {
        let name = number.to_string();
        let row = SchemaCacheRow { checked_at: number, ..find_row(&segment, &name) };
        writer.put_schema_cache(row, 0, &Sketch::default().tables(&name).image()).unwrap();
        assert!((number.saturating_sub(5).max(1)..=number).all(has_table), "{number}");
    }
    assert!(!has_table(1));
    assert!(
        writer
            .put_schema_cache(find_row(&segment, "huge"), 0, &Image { words: vec![0; 501], digest: 0 })
            .is_err()
    );
    assert!(has_table(1000));
}

#[test]
fn schema_cache_that_is_replaced_during_a_read_is_read_again() {
    let segment = segment(1, 1000);
    Sketch::default().tables("old").install(segment, "d", 0);
    let (is_old, _) = read_schema_cache(&segment, "d", |schema_cache| {
        let is_old = !schema_cache.named(Class::Relation, None, "old").is_empty();
        if is_old {
            Sketch::default().tables("new").install(segment, "d", 0);
        }
        is_old
    });
    assert!(!is_old);
}

#[test]
fn ddl_drops_only_the_routes_that_it_changes() {
    let segment = segment(1, 1000);
    let mut route_cache = RouteCache::default();
    let query = parse_query("TABLE t");
    let declared = Declarations::default();
    let scopes = ["a", "b"].map(|schema| NameScope { path: path(schema), ..NameScope::default() });
    let mut look_up =
        || scopes.each_ref().map(|scope| route_cache.look_up(&segment, &lookup(&query, scope, &declared)));
    Sketch::default().tables("a.t b.t").install(segment, "d", 0);
    let [a, b] = look_up().map(|it| it.0);
    segment.catalog.invalidate("d", NameMask::of_relation("a", "t"));
    assert!(matches!(look_up().map(|it| it.1), [Freshness::Outdated(_), Freshness::Current]));
    Sketch::default().unlogged_tables("a.t").tables("b.t").install(segment, "d", 1);
    let [new_a, new_b] = look_up().map(|it| it.0);
    assert!(!Rc::ptr_eq(&a, &new_a) && Rc::ptr_eq(&b, &new_b));
}

#[test]
fn schema_cache_ages_from_current_to_outdated() {
    let row = SchemaCacheRow {
        version: 1,
        checked_at: SECOND,
        interval: CHECK_INTERVAL,
        ..SchemaCacheRow::default()
    };
    let effects = Effects { depends_on: NameMask::ALL, ..Effects::default() };
    let at_age = |age: u64| {
        Freshness::of(&row, &effects, false, Moment { epoch: 0, time: SECOND + age }, SECOND + age)
    };
    assert_eq!(at_age(SECOND - 1), Freshness::Current);
    assert!(matches!(at_age(2 * SECOND), Freshness::Due(_)));
    assert!(matches!(at_age(2 * SECOND + 1), Freshness::Doubtful(_)));
    assert!(matches!(at_age(12 * SECOND + 1), Freshness::Outdated(_)));
}

#[test]
fn answer_on_event_triggers_ends_with_time_or_ddl() {
    let segment = segment(1, 1000);
    let mut triggers = EventTriggers::default();
    assert!(triggers.may_exist(&segment, "d", 0));
    triggers.note_none("d", Moment::default());
    segment.catalog.invalidate("d", NameMask::ALL_BUT_EVENT_TRIGGERS);
    assert!(!triggers.may_exist(&segment, "d", SECOND));
    assert!(triggers.may_exist(&segment, "d", 2 * SECOND) && triggers.may_exist(&segment, "other", SECOND));
    segment.catalog.invalidate("d", NameMask::ALL);
    assert!(triggers.may_exist(&segment, "d", SECOND));
}

#[test]
fn wait_after_a_partial_check_starts_anew() {
    let mut checks = PendingChecks::default();
    let row = SchemaCacheRow::default();
    let moment = Moment::default();
    checks.demand(&row, moment, 10);
    assert_eq!(checks.demand(&SchemaCacheRow { epoch: 1, ..row }, moment, 20).since, Some(20));
}

#[test]
fn one_request_serves_all_statements_until_it_fails() {
    let mut checks = PendingChecks::default();
    let row = SchemaCacheRow::default();
    let moment = Moment::default();
    assert!(checks.demand(&row, moment, 10).must_send);
    let second = checks.demand(&row, moment, 20);
    assert_eq!((second.must_send, second.since), (false, Some(10)));
    assert_eq!(checks.demand(&SchemaCacheRow { failed_at: 25, ..row }, moment, 30).since, None);
}

#[test]
fn code_tells_the_settings_that_plans_can_build_in() {
    let of_source = SettingGroups::CONSTANTS | SettingGroups::ROLE;
    let all_but_other = SettingGroups::ALL.without(SettingGroups::OTHER);
    let catalog = Sketch::default().tables("t").view("v", "TABLE t").guarded_table("guarded", "true");
    let catalog = catalog.functions("asks", 's', "SELECT current_setting('app.tenant')");
    for (volatility, source, expected) in [
        ('s', "SELECT current_setting('app.tenant') = 'a'", of_source),
        ('v', "RETURN timestamptz '2026-01-01'", of_source | SettingGroups::TIMES),
        ('i', "SELECT a FROM t", all_but_other),
        ('i', "SELECT current_setting('app.tenant')", SettingGroups::ALL),
        ('i', "SELECT asks()", SettingGroups::ALL),
        ('i', "SELECT current_user", SettingGroups::ALL),
        ('i', "SELECT setting FROM pg_settings", SettingGroups::ALL),
        ('i', "SELECT a FROM v", SettingGroups::ALL),
        ('i', "SELECT a FROM guarded", SettingGroups::ALL),
        ('i', "BEGIN EXECUTE name; END", SettingGroups::ALL),
    ] {
        let catalog = catalog.clone().functions("f", volatility, source);
        let catalog = catalog.functions("dynamic", 'v', "BEGIN EXECUTE name; END");
        for text in ["SELECT f()", "SELECT dynamic()"] {
            assert_eq!(effects(&catalog, "public", text).built_in_settings, expected, "{source} in {text}");
        }
        assert_eq!(effects(&catalog, "public", "TABLE t").built_in_settings, SettingGroups::NONE);
    }
}
