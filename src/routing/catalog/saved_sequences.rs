//! A session's values for `lastval()` and `currval()` away from their connection: the query that reads them, and their use in texts.

use std::fmt::Write;

use super::effects::Effects;
use super::found_state::qualified;
use super::schema_cache::Oid;
use super::table_sequences::{OnlySequence, version_sql};
use sql::SequenceCall;

/// Sequences of a session with a saved value. The oldest one is dropped.
const MAX_SAVED: usize = 64;

/// Sequences that are tried if the tables do not tell which ones were used. Those in `search_path` come first.
const MAX_SEARCHED: usize = 1000;

/// The objects of the defaults and identity columns of the tables, and others. 1259 is `pg_class`, and 2604 `pg_attrdef`.
const OF_TABLES_SQL: &str = "SELECT refobjid FROM pg_catalog.pg_attrdef a JOIN pg_catalog.pg_depend ON classid = '2604' AND objid = a.oid
    WHERE adrelid = ANY ('{{tables}}')
    UNION ALL SELECT objid FROM pg_catalog.pg_depend WHERE classid = '1259' AND refclassid = '1259' AND refobjid = ANY ('{{tables}}')";

/// [`SavedValue::users`] of the sequence `candidate`. In PostgreSQL 13 each sequence has a row type, which depends on it
/// internally (`i`) but takes no values.
const USERS_SQL: &str = "pg_catalog.array_to_string(ARRAY(
    SELECT COALESCE(adrelid, '0') FROM pg_catalog.pg_depend LEFT JOIN pg_catalog.pg_attrdef a ON classid = '2604' AND objid = a.oid
    WHERE refclassid = '1259' AND refobjid = candidate AND deptype <> 'i'
    UNION ALL SELECT refobjid FROM pg_catalog.pg_depend WHERE classid = '1259' AND objid = candidate AND refclassid = '1259'), ',')";

/// No function lists the values of a connection, so each candidate is tried. A block catches the errors, which the server would
/// log, and a cursor returns its result.
const SAVE_SQL: &str = "SET LOCAL lock_timeout TO 500; DO $$DECLARE
    result pg_catalog.refcursor := 'pgbalancer_sequences'; answer pg_catalog.text; candidate pg_catalog.oid; number pg_catalog.int8;
    BEGIN
    BEGIN answer := pg_catalog.lastval();
    EXCEPTION WHEN SQLSTATE '55000' THEN answer := 'none'; WHEN SQLSTATE '42501' THEN answer := 'denied'; END;
    FOR candidate IN SELECT seqrelid FROM pg_catalog.pg_sequence WHERE seqrelid = ANY (ARRAY(
        SELECT pg_catalog.unnest('{{saved}}'::pg_catalog.oid[]) UNION ALL {of_tables} {search})) LOOP
        BEGIN number := pg_catalog.currval(candidate);
            answer := pg_catalog.concat(answer, ' ', candidate, ':', number, ':', {users});
        EXCEPTION WHEN SQLSTATE '55000' THEN NULL; WHEN SQLSTATE '42501' THEN answer := pg_catalog.concat(answer, ' ', candidate); END;
    END LOOP;
    OPEN result FOR SELECT answer; END$$; FETCH pgbalancer_sequences";

/// Gives the same answer without a block. It has no row unless the table has exactly one sequence.
/// The version at its end is for `table_sequences`. 1079 is the cast in `nextval('name'::text)`, which records no dependency.
const SAVE_SINGLE_SQL: &str = "SELECT pg_catalog.concat(pg_catalog.lastval(), ' ', candidate, ':', pg_catalog.currval(candidate), ':', {users},
    ':', {version}) FROM pg_catalog.set_config('lock_timeout', '500', true), (SELECT pg_catalog.min(seqrelid) FROM pg_catalog.pg_sequence
        WHERE seqrelid = ANY (ARRAY({of_tables})) HAVING pg_catalog.count(*) = 1) pgbalancer_sequences (candidate)
    WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_attrdef WHERE adrelid = ANY ('{{tables}}') AND pg_catalog.strpos(adbin, ':funcid 1079 ') <> 0)";

const SEARCH_SQL: &str =
    "UNION ALL (SELECT c.oid FROM pg_catalog.pg_sequence JOIN pg_catalog.pg_class c ON c.oid = seqrelid
    WHERE relpersistence <> 't' ORDER BY pg_catalog.pg_table_is_visible(c.oid) DESC LIMIT";

/// The sequences that may have a new value on a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SequenceCandidates {
    /// Those of the defaults of these tables.
    pub tables: Vec<Oid>,
    /// Those with a saved value, which must not become outdated.
    pub saved: Vec<Oid>,
    /// Any other one.
    pub has_others: bool,
    /// Only the defaults of one table have run, and the client reads their value. The query fails or has no row if it was not so.
    pub is_single: bool,
    /// With `is_single`: what an earlier query has found for that table.
    pub known: Option<OnlySequence>,
}

impl SequenceCandidates {
    /// Returns the query for the values.
    pub(super) fn sql(&self) -> String {
        if let Some(known) = &self.known {
            return known.sql();
        }
        let version = version_sql("pg_catalog.array_append('{{tables}}'::pg_catalog.oid[], candidate)");
        let list = |all: &[Oid]| all.iter().map(Oid::to_string).collect::<Vec<_>>().join(",");
        let search = if self.has_others { format!("{SEARCH_SQL} {MAX_SEARCHED})") } else { String::new() };
        let sql = if self.is_single { SAVE_SINGLE_SQL } else { SAVE_SQL };
        qualified(
            &sql.replace("{of_tables}", OF_TABLES_SQL)
                .replace("{users}", USERS_SQL)
                .replace("{version}", &version)
                .replace("{search}", &search),
        )
        .replace("{saved}", &list(&self.saved))
        .replace("{tables}", &list(&self.tables))
    }
}

/// The result of `currval()` for one sequence.
#[derive(Debug)]
struct SavedValue {
    sequence: Oid,
    value: i64,
    /// The tables whose defaults use the sequence; 0 for an object of another kind.
    users: Vec<Oid>,
}

impl SavedValue {
    /// Returns the condition under which the server lets the current role see the value. It is null after `DROP SEQUENCE`.
    fn privilege_test(&self) -> String {
        format!("pg_catalog.has_sequence_privilege('{}'::pg_catalog.oid, 'SELECT, USAGE')", self.sequence)
    }
}

/// The values that a session has taken on its earlier connections.
#[derive(Debug, Default)]
pub struct SavedSequences {
    last: Option<i64>,
    /// The newest one last.
    current: Vec<SavedValue>,
}

impl SavedSequences {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.last.is_none() && self.current.is_empty()
    }

    /// Returns the sequences with a value.
    pub fn sequences(&self) -> Vec<Oid> {
        self.current.iter().map(|it| it.sequence).collect()
    }

    /// True if a saved sequence is used by something other than the default of a table, such as a domain or a rule.
    pub fn has_other_users(&self) -> bool {
        self.current.iter().any(|it| it.users.contains(&0))
    }

    /// Forgets the result of `lastval()`.
    pub fn forget_last(&mut self) {
        self.last = None;
    }

    /// Adds the answer of the server; `None` if it is malformed.
    pub fn add(&mut self, answer: &[u8]) -> Option<()> {
        let mut items = std::str::from_utf8(answer).ok()?.split(' ');
        match items.next()? {
            "none" => {}
            "denied" => self.last = None,
            value => self.last = Some(value.parse().ok()?),
        }
        for item in items {
            let mut parts = item.split(':');
            let sequence = parts.next()?.parse().ok()?;
            self.current.retain(|it| it.sequence != sequence);
            // The current role may not read the sequence, so a newer value is unknown.
            let Some(value) = parts.next() else { continue };
            let users =
                parts.next()?.split_terminator(',').map(|it| it.parse().ok()).collect::<Option<_>>()?;
            self.current.push(SavedValue { sequence, value: value.parse().ok()?, users });
        }
        self.current.drain(..self.current.len().saturating_sub(MAX_SAVED));
        Some(())
    }

    /// Returns the text with the saved values; `None` if it needs none. `writer`: its effects, if it may take values itself.
    ///
    /// Each call stays as the last branch of a CASE. So its column keeps its name, and the server reports a sequence that has no
    /// value, or that the present role may not read. With a CAST around it, a CASE may also stand in FROM.
    pub fn put_into(
        &self,
        text: &[u8],
        calls: &[SequenceCall<'_>],
        writer: Option<&Effects>,
    ) -> Option<Vec<u8>> {
        let is_unchanged = |saved: &&SavedValue| {
            writer
                .is_none_or(|it| !saved.users.iter().any(|user| *user == 0 || it.written_oids.contains(user)))
        };
        let mut branches = String::new();
        for saved @ SavedValue { sequence, value, .. } in self.current.iter().filter(is_unchanged) {
            let may_read = saved.privilege_test();
            _ = write!(
                branches,
                " WHEN CASE WHEN {may_read} THEN '{sequence}'::pg_catalog.oid END THEN '{value}'"
            );
        }
        let mut out = Vec::new();
        let mut at = 0;
        for call in calls {
            let head = match (call.argument, self.last) {
                (Some(name), _) if !branches.is_empty() => {
                    format!("({name})::pg_catalog.regclass::pg_catalog.oid{branches}")
                }
                (None, Some(value)) if writer.is_none() => {
                    // The server does not tell the sequence of `lastval()`. It is one with that value, if it was tried.
                    let tests: Vec<_> = self
                        .current
                        .iter()
                        .filter(|it| it.value == value)
                        .map(SavedValue::privilege_test)
                        .collect();
                    let may_read = if tests.is_empty() { "true".to_owned() } else { tests.join(" OR ") };
                    format!("WHEN {may_read} THEN '{value}'")
                }
                _ => continue,
            };
            let before = text.get(at..call.range.start)?;
            let original = text.get(call.range.clone())?;
            out.extend(
                [before, b"CAST(CASE ", head.as_bytes(), b" ELSE ", original, b" END AS bigint)"].concat(),
            );
            at = call.range.end;
        }
        out.extend(text.get(at..)?);
        (at > 0).then_some(out)
    }
}
