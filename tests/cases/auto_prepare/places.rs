//! Reads that keep their plans in less common forms.

use super::*;

#[test]
fn integers_in_conditions_become_parameters_of_their_own_type() {
    let mut pair = Pair::forced();
    for condition in ["# < n", "(#, 5) >= (n, v)", "(n, v) > (#, 5)", "n > COALESCE(v, #)"] {
        for value in ["7", "93", "3000000000", "1.5", "-4", "8"] {
            pair.compare(&format!("SELECT count(*) FROM t WHERE {}", condition.replace('#', value)));
        }
        assert!(pair.kept().contains(&condition.replace('#', "$1").replace('5', "$2")), "{condition}");
    }
    let grouped = "SELECT (7 < n) FROM t GROUP BY (7 < n) ORDER BY (7 < n)";
    assert_eq!(pair.count_prepared(|pair| pair.compare(grouped)), 8);
}

#[test]
fn only_a_short_first_page_is_prepared() {
    let mut pair = Pair::forced();
    for (end, expected) in [("LIMIT 9 OFFSET 0", 8), ("LIMIT 9 OFFSET 1", 0), ("OFFSET 0 LIMIT 2", 0)] {
        let read = format!("SELECT v FROM t WHERE n < 4 {end}");
        assert_eq!(pair.count_prepared(|pair| pair.compare(&read)), expected, "{end}");
    }
}

#[test]
fn reads_of_catalogs_are_prepared_without_object_types() {
    let mut pair = Pair::forced();
    for (read, expected) in [
        ("SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = 'public' LIMIT 1", 8),
        ("SELECT relname FROM pg_class WHERE oid = 't'::regclass", 0),
        ("SELECT name FROM pg_cursors", 0),
    ] {
        assert_eq!(pair.count_prepared(|pair| pair.compare(read)), expected, "{read}");
    }
}

#[test]
fn session_with_an_advisory_lock_keeps_its_plans() {
    let mut pair = Pair::forced();
    pair.run("SELECT pg_advisory_lock_shared(1)");
    assert_eq!(pair.count_prepared(|pair| pair.compare("SELECT v FROM t WHERE n = 1")), 8);
    assert_eq!(pair.crowd.clients[0].query_value("SELECT pg_advisory_unlock_shared(1)"), "t");
}
