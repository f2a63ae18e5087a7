//! Keeps sequences of replicated nodes equal: finds the sequences that a statement uses and copies their
//! state. Pure.
//!
//! A failed statement does not return the values it has taken, so the order of statements alone does not keep
//! sequences equal. The main node is queried for their state, under an advisory lock that blocks other sessions
//! which need values. The other nodes are set to this state before they run the same statement.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::LazyLock;

use regex::{Captures, Regex};

use base::wire::bound_values::BoundValues;
use base::wire::encoding::ClientEncoding;
use sql::{Kind, Name, Statement, quote_literal};

/// Origin of sequence values in a statement.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SequenceSource {
    /// The sequences of this table.
    Table(Name),
    /// A sequence named in the text, or by the value of a parameter.
    Sequence(String),
    /// The sequence that the parameter with this number will name. Without its value, it may be any.
    Parameter(u16),
    /// A sequence that cannot be determined from the text.
    Any,
}

impl SequenceSource {
    /// Returns the source for the text of a `regclass`, which may also be an OID.
    fn named(name: &str) -> SequenceSource {
        if name.len() > MAX_NAME || name.bytes().all(|byte| byte.is_ascii_digit()) || name.contains('\0') {
            SequenceSource::Any
        } else {
            SequenceSource::Sequence(name.to_owned())
        }
    }
}

/// Bytes of a database, a schema and a name, even if each consists of doubled quotes.
const MAX_NAME: usize = 400;

/// Functions that change a sequence.
const SEQUENCE_FUNCTIONS: [&str; 2] = ["nextval", "setval"];

/// Returns the distinct sequence sources of these statements. `text`: their common text.
pub(super) fn sequence_sources(statements: &[Statement], text: &[u8]) -> Rc<[SequenceSource]> {
    let mut found = BTreeSet::new();
    for statement in statements {
        if matches!(statement.kind, Kind::Insert | Kind::CopyFrom | Kind::Merge) || statement.modifies {
            found.extend(statement.written.iter().cloned().map(SequenceSource::Table));
        }
    }
    if statements.iter().flat_map(|it| &it.functions).any(|name| SEQUENCE_FUNCTIONS.contains(&&*name.name)) {
        found.extend(named_sequences(&String::from_utf8_lossy(text)));
    }
    if found.is_empty() { Rc::default() } else { found.into_iter().collect() }
}

/// Finds the sequences in calls of `nextval` and `setval`. Only a literal or a parameter that is the whole argument names one.
fn named_sequences(text: &str) -> Vec<SequenceSource> {
    static CALL: LazyLock<Regex> = LazyLock::new(|| {
        let argument = r"(?:'((?u:[^'\\])*)'|\$(\d+))(?:\s*::\s*(?:pg_catalog\.)?(?:regclass|text|varchar))*";
        let functions = SEQUENCE_FUNCTIONS.join("|");
        Regex::new(&format!(r"(?i-u)(?:{functions})(?:\s*\(\s*{argument}\s*[,)])?"))
            .expect("the pattern is valid")
    });
    let source = |call: Captures<'_>| match (call.get(1), call.get(2)) {
        (Some(name), _) => SequenceSource::named(name.as_str()),
        (_, Some(number)) => number.as_str().parse().map_or(SequenceSource::Any, SequenceSource::Parameter),
        _ => SequenceSource::Any,
    };
    CALL.captures_iter(text).map(source).collect()
}

/// Returns the sources with the names that the body of a Bind message gives to their parameters; `None` if they have no parameter,
/// or if the body is incomplete.
pub(super) fn bound_sources(
    sources: &[SequenceSource],
    bind: &[u8],
    encoding: ClientEncoding,
) -> Option<Rc<[SequenceSource]>> {
    if !sources.iter().any(|source| matches!(source, SequenceSource::Parameter(_))) {
        return None;
    }
    let values = BoundValues::parse(bind).ok()?;
    let bound = |source: &SequenceSource| {
        let SequenceSource::Parameter(number) = source else { return source.clone() };
        match values.get(*number) {
            // The binary format of a `regclass` is its OID. A longer value is a text.
            Some((value, is_binary)) if !is_binary || value.len() > size_of::<u32>() => encoding
                .of_text(value)
                .decode(value)
                .map_or(SequenceSource::Any, |name| SequenceSource::named(&name)),
            _ => SequenceSource::Any,
        }
    };
    Some(sources.iter().map(bound).collect())
}

/// Builds the query for the main node. It has a row with the state of each sequence, which is empty if the user may not change
/// the sequence. If there is no sequence, the only row is NULL. Names are hexadecimal, because the answer has the client's encoding.
pub(super) fn sequence_state_query(sources: &BTreeSet<&SequenceSource>) -> String {
    format!(
        "SELECT CASE WHEN may THEN pg_catalog.format('(%L, %L, %L)', pg_catalog.encode(pg_catalog.convert_to(name, \
         pg_catalog.getdatabaseencoding()), 'hex'), coalesce(last, start), last IS NOT NULL) \
         WHEN NOT may THEN '' END FROM (SELECT) one LEFT JOIN \
         (SELECT name, start, may, CASE WHEN may THEN pg_catalog.pg_sequence_last_value(id) END AS last \
         FROM (SELECT id, id::pg_catalog.regclass::pg_catalog.text AS name, start, \
         pg_catalog.has_sequence_privilege(id, 'UPDATE') AND pg_catalog.has_sequence_privilege(id, 'SELECT') AS may, \
         pg_catalog.pg_advisory_xact_lock({LOCK} + id::pg_catalog.int8) \
         FROM (SELECT seqrelid AS id, seqstart AS start FROM pg_catalog.pg_sequence {} \
         ORDER BY 1 OFFSET 0) ids OFFSET 0) locked OFFSET 0) states ON true",
        sequence_condition(sources)
    )
}

/// Builds the statement that gives the sequences of another node the states in the rows of [`sequence_state_query`].
pub(super) fn setval_statement(rows: &[Option<String>]) -> Option<String> {
    let states: Vec<&str> =
        rows.iter().filter_map(Option::as_deref).filter(|state| !state.is_empty()).collect();
    if states.is_empty() {
        return None;
    }
    Some(format!(
        "SELECT pg_catalog.count(pg_catalog.setval(pg_catalog.convert_from(pg_catalog.decode(name, 'hex'), \
         pg_catalog.getdatabaseencoding())::pg_catalog.regclass, last::pg_catalog.int8, \
         is_called::pg_catalog.bool)) FROM (VALUES {}) states (name, last, is_called)",
        states.join(", ")
    ))
}

/// Base of the advisory lock keys: "pgba" in the upper half, the sequence's OID in the lower half.
const LOCK: i64 = 0x7067_6261 << 32;

/// Returns the WHERE clause for the sequences of these sources in `pg_sequence`. The names are elements of arrays, because a
/// server limits the arguments of a function and the branches of a UNION.
fn sequence_condition(sources: &BTreeSet<&SequenceSource>) -> String {
    let mut tables = Vec::new();
    let mut sequences = Vec::new();
    for source in sources {
        match source {
            SequenceSource::Table(name) => tables.push(quote_literal(&name.quoted())),
            SequenceSource::Sequence(name) => sequences.push(quote_literal(name)),
            SequenceSource::Parameter(_) | SequenceSource::Any => return String::new(),
        }
    }
    let mut queries = Vec::new();
    if !sequences.is_empty() {
        queries.push(oids_query(&sequences));
    }
    if !tables.is_empty() {
        let tables = format!("ANY (ARRAY({}))", oids_query(&tables));
        queries.push(format!(
            "SELECT objid FROM pg_catalog.pg_depend WHERE classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND \
             refclassid = classid AND refobjid = {tables} AND deptype IN ('a', 'i') UNION ALL SELECT refobjid FROM \
             pg_catalog.pg_depend WHERE classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass AND refclassid = \
             'pg_catalog.pg_class'::pg_catalog.regclass AND objid = ANY (ARRAY(SELECT oid FROM pg_catalog.pg_attrdef \
             WHERE adrelid = {tables}))"
        ));
    }
    format!("WHERE seqrelid IN ({})", queries.join(" UNION ALL "))
}

/// Returns the query for the OIDs of the relations that these literals name.
fn oids_query(names: &[String]) -> String {
    format!(
        "SELECT pg_catalog.to_regclass(name)::pg_catalog.oid FROM pg_catalog.unnest(ARRAY[{}]) name",
        names.join(", ")
    )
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
            ("SELECT nextval('a' || x) FROM y", vec![SequenceSource::Any]),
            ("SELECT nextval('16384')", vec![SequenceSource::Any]),
            ("SELECT nextval('é'::regclass); SELECT setval('é', 1)", vec![sequence("é")]),
            ("SELECT nextval($2::text::regclass)", vec![SequenceSource::Parameter(2)]),
            ("CREATE TABLE t (n int)", vec![]),
            ("SELECT 'nextval'", vec![]),
        ] {
            assert_eq!(*sequence_sources(&parse_query(text).statements, text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn parameter_names_its_sequence_unless_it_may_be_an_oid() {
        let orders = SequenceSource::Sequence("orders".to_owned());
        for (format, value, expected) in [
            (0, &b"orders"[..], &orders),
            (1, b"orders", &orders),
            (0, b"16384", &SequenceSource::Any),
            (1, b"abcd", &SequenceSource::Any),
            (1, b"\0\0\0\0abcd", &SequenceSource::Any),
        ] {
            let bind =
                [&[0, 0, 0, 1, 0, format, 0, 1, 0, 0, 0, value.len() as u8][..], value, &[0, 0]].concat();
            let bound = bound_sources(&[SequenceSource::Parameter(1)], &bind, ClientEncoding::default());
            assert_eq!(&bound.unwrap()[0], expected, "{value:?}");
        }
    }

    #[test]
    fn names_are_quoted() {
        let name = Name::new(Some("a b"), "c\"d");
        assert_eq!(lock_table_statement(&name), "LOCK TABLE \"a b\".\"c\"\"d\" IN SHARE ROW EXCLUSIVE MODE");
    }
}
