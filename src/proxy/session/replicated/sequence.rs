//! Keeps sequences of replicated nodes equal: finds the sequences that a statement uses and copies their
//! state. Pure.
//!
//! A failed statement does not return the values it has taken, so the order of statements alone does not keep
//! sequences equal. The main node is queried for their state, under an advisory lock that blocks other sessions
//! which need values. The other nodes are set to this state before they run the same statement.

use sql::{Kind, Name, Statement, quote_literal};

/// Origin of sequence values in a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SequenceSource {
    /// The sequences of this table.
    Table(Name),
    /// A sequence named in the text.
    Sequence(String),
    /// A sequence that cannot be determined from the text.
    Any,
}

/// Functions that change a sequence.
const SEQUENCE_FUNCTIONS: [&str; 2] = ["nextval", "setval"];

/// Returns the sequence sources of these statements. `text`: their common text.
pub(super) fn sequence_sources<'a>(
    statements: impl Iterator<Item = &'a Statement>,
    text: &str,
) -> Vec<SequenceSource> {
    let mut found = Vec::new();
    for statement in statements {
        if matches!(statement.kind, Kind::Insert | Kind::CopyFrom | Kind::Merge) || statement.modifies {
            found.extend(statement.written.iter().cloned().map(SequenceSource::Table));
        }
        if statement.functions.iter().any(|name| SEQUENCE_FUNCTIONS.contains(&&*name.name)) {
            found.extend(named_sequences(text));
        }
    }
    found
}

/// Finds the sequences named in calls of `nextval` and `setval`.
fn named_sequences(text: &str) -> Vec<SequenceSource> {
    let lower = text.to_ascii_lowercase();
    let calls = SEQUENCE_FUNCTIONS.iter().flat_map(|function| lower.match_indices(function));
    let name = |(at, function): (usize, &str)| {
        let rest = text.get(at + function.len()..)?.trim_start().strip_prefix('(')?.trim_start();
        let (name, _) = rest.strip_prefix('\'')?.split_once('\'')?;
        Some(SequenceSource::Sequence(name.to_owned()))
    };
    calls.map(|call| name(call).unwrap_or(SequenceSource::Any)).collect()
}

/// Builds the query for the main node. Its result is a statement that sets the sequences of the other nodes
/// to the same state, NULL if there is no sequence, or an empty text if the user may not change any.
pub(super) fn sequence_state_query(sources: &[SequenceSource]) -> String {
    let parts: Vec<String> = sources.iter().map(source_query).collect();
    format!(
        "SELECT CASE WHEN pg_catalog.count(*) > 0 THEN coalesce('SELECT ' || pg_catalog.string_agg(pg_catalog.format(\
         'pg_catalog.setval(%L, %s, %L)', name, coalesce(last, start), last IS NOT NULL), ', ') FILTER (WHERE may), '') END \
         FROM (SELECT name, start, may, CASE WHEN may THEN pg_catalog.pg_sequence_last_value(id) END AS last \
         FROM (SELECT id, id::pg_catalog.regclass::pg_catalog.text AS name, start, \
         pg_catalog.has_sequence_privilege(id, 'UPDATE') AND pg_catalog.has_sequence_privilege(id, 'SELECT') AS may, \
         pg_catalog.pg_advisory_xact_lock({LOCK} + id::pg_catalog.int8) \
         FROM (SELECT seqrelid AS id, seqstart AS start FROM pg_catalog.pg_sequence WHERE seqrelid IN ({}) \
         ORDER BY 1 OFFSET 0) ids OFFSET 0) locked OFFSET 0) states",
        parts.join(" UNION ALL ")
    )
}

/// Base of the advisory lock keys: "pgba" in the upper half, the sequence's OID in the lower half.
const LOCK: i64 = 0x7067_6261 << 32;

fn source_query(source: &SequenceSource) -> String {
    match source {
        SequenceSource::Any => "SELECT seqrelid FROM pg_catalog.pg_sequence".to_owned(),
        SequenceSource::Sequence(name) => {
            format!("SELECT pg_catalog.to_regclass({})::pg_catalog.oid", quote_literal(name))
        }
        SequenceSource::Table(name) => {
            let table = format!("pg_catalog.to_regclass({})", quote_literal(&name.quoted()));
            format!(
                "SELECT objid FROM pg_catalog.pg_depend WHERE classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND \
                 refclassid = classid AND refobjid = {table} AND deptype IN ('a', 'i') UNION ALL SELECT refobjid FROM \
                 pg_catalog.pg_depend WHERE classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass AND refclassid = \
                 'pg_catalog.pg_class'::pg_catalog.regclass AND objid IN (SELECT oid FROM pg_catalog.pg_attrdef WHERE adrelid = {table})"
            )
        }
    }
}

/// Locks a table on the main node against other writers, because COPY data goes to all nodes at once.
pub(super) fn lock_table_statement(name: &Name) -> String {
    format!("LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE", name.quoted())
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::parse_query;

    #[test]
    fn sequence_sources_are_found_in_statements() {
        let table = |name: &str| SequenceSource::Table(Name::new(None, name));
        let sequence = |name: &str| SequenceSource::Sequence(name.to_owned());
        for (text, expected) in [
            ("INSERT INTO t VALUES (1)", vec![table("t")]),
            ("COPY t FROM STDIN", vec![table("t")]),
            ("SELECT nextval('a'), NEXTVAL ( 'b.c' )", vec![sequence("a"), sequence("b.c")]),
            ("SELECT setval(x, 1) FROM y", vec![SequenceSource::Any]),
            ("CREATE TABLE t (n int)", vec![]),
            ("SELECT 'nextval'", vec![]),
        ] {
            assert_eq!(sequence_sources(parse_query(text).statements.iter(), text), expected, "{text}");
        }
    }

    #[test]
    fn names_are_quoted() {
        let name = Name::new(Some("a b"), "c\"d");
        assert_eq!(lock_table_statement(&name), "LOCK TABLE \"a b\".\"c\"\"d\" IN SHARE ROW EXCLUSIVE MODE");
    }
}
