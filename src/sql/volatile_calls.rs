//! Finds calls with a different result on each server (time, random values) and replaces them.
//!
//! Provides the expressions that one server evaluates for all, and the text with their values. Uses the
//! positions in the parse tree. Called by `session::replicated`, which must write the same data on all
//! servers.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::classify::constant;
use super::collect::qualified_name;
use super::newer_syntax::with_statements;
use super::tokens::first_close;
use crate::pg_parse::{Node, children, kinds, nodes};
use base::sys::random;

/// The most parameters that a Bind message can have.
const MAX_PARAMETERS: usize = u16::MAX as usize;

/// Functions without arguments: name, type of the result, and true if it differs for each row.
const FUNCTIONS: [(&str, &str, bool); 13] = [
    ("now", "timestamptz", false),
    ("transaction_timestamp", "timestamptz", false),
    ("statement_timestamp", "timestamptz", false),
    ("clock_timestamp", "timestamptz", true),
    ("timeofday", "text", true),
    ("random", "float8", true),
    ("gen_random_uuid", "uuid", true),
    ("uuid_generate_v1", "uuid", true),
    ("uuid_generate_v1mc", "uuid", true),
    ("uuid_generate_v4", "uuid", true),
    ("uuidv4", "uuid", true),
    ("uuidv7", "uuid", true),
    ("pg_backend_pid", "int4", false),
];

/// Random functions with arguments, and the type of their result.
const FUNCTIONS_WITH_ARGUMENTS: [(&str, &str); 4] =
    [("gen_salt", "text"), ("gen_random_bytes", "bytea"), ("random", ""), ("random_normal", "float8")];

/// Functions that create a large object, each server with another OID.
const LARGE_OBJECT_FUNCTIONS: [&str; 4] = ["lo_creat", "lo_create", "lo_from_bytea", "lo_import"];

/// Random UUID that depends only on random(), so that all servers generate the same ones after setseed().
const SEEDED_UUID: &str = "(pg_catalog.overlay(pg_catalog.overlay(pg_catalog.md5(pg_catalog.concat(pg_catalog.random(), \
    pg_catalog.random())), '4', 13, 1), 'a', 17, 1)::pg_catalog.uuid)";

/// Volatile calls of a text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolatileCalls {
    /// Calls that one server can evaluate for all.
    calls: Vec<Call>,
    /// For each value, the position in `calls` of the first call that needs it.
    values: Vec<usize>,
    /// Positions of texts to replace, so that all servers have the same result.
    replaced: Vec<(Range<usize>, Replacement)>,
    /// random() is called for each row.
    uses_random: bool,
    /// Highest parameter number in the text.
    parameters: usize,
}

/// Text with the same result on all servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Replacement {
    /// Another UUID for each row, which depends only on setseed().
    Uuid,
    /// Creation of a large object with a given OID.
    LargeObject,
    /// OID of a new large object.
    LargeObjectOid,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Call {
    at: Range<usize>,
    kind: Box<str>,
    /// All calls with this text have the same result within a statement, as `now()` has.
    is_stable: bool,
    /// Number of its value, from 0.
    value: usize,
}

/// Error: the call has a different result on each server. Holds the name of the function.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotReplicable(pub String);

impl fmt::Display for NotReplicable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.0;
        write!(f, "{name} returns another value on each node")
    }
}

/// Finds the volatile calls in the statements of the text that write.
///
/// # Errors
/// The text may contain calls, and cannot be parsed.
pub(super) fn find_volatile_calls(text: &str) -> Result<VolatileCalls, NotReplicable> {
    if !may_call(text) {
        return Ok(VolatileCalls::default());
    }
    with_statements(text, |statements| {
        let mut found = VolatileCalls::default();
        for statement in statements {
            found.collect(*statement, text)?;
        }
        found.calls.sort_by_key(|call| call.at.start);
        found.number_values(text);
        if found.parameters > 0 && !found.fit_into_parameters(0) {
            found.use_seed();
            found.number_values(text);
        }
        found.replaced.sort_by_key(|(at, _)| at.start);
        Ok(found)
    })
    .unwrap_or_else(|_| Err(NotReplicable("a call in a text that cannot be parsed as a whole".to_owned())))
}

/// Returns the text with equal random values on all servers, if it has any, and the calls that one server must evaluate.
///
/// # Errors
/// The text may contain calls, and cannot be parsed.
pub fn replace_volatile_calls(text: &str) -> Result<(Option<String>, VolatileCalls), NotReplicable> {
    let calls = find_volatile_calls(text)?;
    let Some(replaced) = calls.with_replacements(text, &mut random_oid) else { return Ok((None, calls)) };
    let calls = find_volatile_calls(&replaced)?;
    Ok((Some(replaced), calls))
}

/// Returns an OID for a new large object. Servers assign lower ones themselves.
pub fn random_oid() -> u32 {
    let mut bytes = [0; 4];
    random::fill(&mut bytes);
    u32::from_ne_bytes(bytes) | (1 << 31)
}

/// Cheap check before parsing: most texts contain none of the names.
fn may_call(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let of_grammar = ["current_", "localtime"];
    let functions = FUNCTIONS.iter().map(|(name, ..)| *name);
    let with_arguments = FUNCTIONS_WITH_ARGUMENTS.iter().map(|(name, _)| *name);
    let all = of_grammar.into_iter().chain(functions).chain(with_arguments).chain(LARGE_OBJECT_FUNCTIONS);
    all.into_iter().any(|name| text.contains(name))
}

impl VolatileCalls {
    /// True if there are no such calls.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// True if the servers must call setseed() with the same value first.
    pub fn uses_random(&self) -> bool {
        self.uses_random
    }

    /// True if the text returns another UUID for each row.
    pub(crate) fn has_uuids_per_row(&self) -> bool {
        self.replaced.iter().any(|(_, replacement)| *replacement == Replacement::Uuid)
    }

    /// Returns the text with UUIDs that depend only on setseed(), and with given OIDs of new large objects;
    /// `None` if it has neither.
    pub(crate) fn with_replacements(&self, text: &str, new_oid: &mut dyn FnMut() -> u32) -> Option<String> {
        let mut out = String::new();
        let mut from = 0;
        for (at, replacement) in &self.replaced {
            out.push_str(text.get(from..at.start)?);
            match replacement {
                Replacement::Uuid => out.push_str(SEEDED_UUID),
                Replacement::LargeObject => {
                    out.push_str(&format!("pg_catalog.lo_create('{}'::pg_catalog.oid)", new_oid()));
                }
                Replacement::LargeObjectOid => out.push_str(&format!("'{}'::pg_catalog.oid", new_oid())),
            }
            from = at.end;
        }
        out.push_str(text.get(from..)?);
        if from > 0 { Some(out) } else { None }
    }

    /// Returns the text of a call for each value that one server evaluates.
    pub fn texts(&self, text: &str) -> Vec<String> {
        self.first_calls().map(|call| call.text(text).to_owned()).collect()
    }

    /// Returns the number of values that one server evaluates.
    pub fn count(&self) -> usize {
        self.values.len()
    }

    /// Returns an expression of type text for each of these values.
    pub fn expressions(&self, text: &str) -> Vec<String> {
        let expression = |call: &Call| {
            let call_text = call.text(text);
            match &*call.kind {
                // Independent of DateStyle and TimeZone.
                "timestamptz" => format!(
                    "pg_catalog.to_char({call_text} AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US\"+00\"')"
                ),
                _ => format!("({call_text})::pg_catalog.text"),
            }
        };
        self.first_calls().map(expression).collect()
    }

    fn first_calls(&self) -> impl Iterator<Item = &Call> {
        self.values.iter().filter_map(|at| self.calls.get(*at))
    }

    /// True if a Bind message has room for the values, behind the parameters in the text and the `declared` ones.
    pub fn fit_into_parameters(&self, declared: usize) -> bool {
        self.is_empty() || self.parameters.max(declared) + self.count() <= MAX_PARAMETERS
    }

    /// Gives each call its value. Equal stable calls share one, so that `DEFAULT now()` needs a single parameter for any number
    /// of rows.
    fn number_values(&mut self, text: &str) {
        self.values.clear();
        let mut stable = HashMap::new();
        for (at, call) in self.calls.iter_mut().enumerate() {
            let next = self.values.len();
            call.value = if call.is_stable { *stable.entry(call.text(text)).or_insert(next) } else { next };
            if call.value == next {
                self.values.push(at);
            }
        }
    }

    /// Treats the calls like those of an `INSERT ... SELECT`, which need no value for each row. Drivers put as many rows into
    /// an INSERT as the protocol allows parameters, so there may be no room for a further one in each row.
    fn use_seed(&mut self) {
        for call in std::mem::take(&mut self.calls) {
            match &*call.kind {
                "uuid" => self.replaced.push((call.at, Replacement::Uuid)),
                "float8" => self.uses_random = true,
                "timestamptz" => self.calls.push(Call { is_stable: true, ..call }),
                // Salts and random bytes must stay unpredictable.
                _ => self.calls.push(call),
            }
        }
    }

    /// Returns the text with the calls replaced by the results of [`Self::expressions`].
    pub fn with_values(&self, text: &str, answers: &[Option<&str>]) -> String {
        self.replace(text, |at, kind| {
            let answer = answers.get(at).copied().flatten().unwrap_or_default();
            format!("({}::pg_catalog.{kind})", super::quote_literal(answer))
        })
    }

    /// Returns the text with the calls replaced by additional parameters.
    ///
    /// Their numbers follow those in the text, and the `declared` parameters for which the client gives
    /// types.
    pub fn with_parameters(&self, text: &str, declared: usize) -> String {
        let first = self.parameters.max(declared) + 1;
        self.replace(text, |at, kind| format!("(${}::pg_catalog.{kind})", first + at))
    }

    fn replace(&self, text: &str, by: impl Fn(usize, &str) -> String) -> String {
        let mut out = String::with_capacity(text.len() + 64 * self.calls.len());
        let mut from = 0;
        for call in &self.calls {
            out.push_str(text.get(from..call.at.start).unwrap_or_default());
            out.push_str(&by(call.value, &call.kind));
            from = call.at.end;
        }
        out.push_str(text.get(from..).unwrap_or_default());
        out
    }

    fn collect(&mut self, statement: Node<'_>, text: &str) -> Result<(), NotReplicable> {
        let (root, is_evaluated_once) = match statement {
            // Its arguments are evaluated by each server.
            Node::ExecuteStmt(execute) => {
                for argument in execute.params().iter() {
                    self.collect_calls(vec![argument], true, true, text)?;
                }
                return Ok(());
            }
            Node::InsertStmt(insert) => {
                let rows = match insert.select_stmt() {
                    Node::SelectStmt(select) => !select.values_lists().is_empty(),
                    _ => true,
                };
                (statement, rows)
            }
            Node::UpdateStmt(_) | Node::DeleteStmt(_) | Node::MergeStmt(_) | Node::SelectStmt(_) => {
                (statement, false)
            }
            Node::CreateTableAsStmt(create) => (create.query(), false),
            _ => return Ok(()),
        };
        let writes = !matches!(statement, Node::SelectStmt(_));
        self.collect_calls(vec![root], writes, is_evaluated_once, text)
    }

    fn collect_calls(
        &mut self,
        mut todo: Vec<Node<'_>>,
        mut writes: bool,
        is_evaluated_once: bool,
        text: &str,
    ) -> Result<(), NotReplicable> {
        let before = (self.calls.len(), self.replaced.len(), self.uses_random);
        let mut per_node = None;
        while let Some(node) = todo.pop() {
            match node {
                Node::InsertStmt(_) | Node::UpdateStmt(_) | Node::DeleteStmt(_) | Node::MergeStmt(_) => {
                    writes = true
                }
                Node::ParamRef(parameter) => {
                    self.parameters = self.parameters.max(usize::try_from(parameter.number).unwrap_or(0));
                }
                Node::SQLValueFunction(value) => {
                    if let Some(kind) = kinds::moment(value.op) {
                        self.calls.push(Call::stable(position(text, value.location, false)?, kind));
                    }
                }
                Node::FuncCall(call) => {
                    per_node = self.function_call(text, call, is_evaluated_once)?.or(per_node)
                }
                _ => {}
            }
            children(node, |child| match child {
                Node::WithClause(with) => todo.extend(with.ctes().iter().map(|cte| cte.ctequery())),
                Node::LockingClause(_) | Node::IntoClause(_) | Node::Alias(_) => {}
                child => todo.push(child),
            });
        }
        let created = self.replaced.get(before.1..).unwrap_or_default().iter();
        writes |= created.into_iter().any(|(_, replacement)| *replacement != Replacement::Uuid);
        if !writes {
            // A statement that writes nothing needs no replacement.
            self.calls.truncate(before.0);
            self.replaced.truncate(before.1);
            self.uses_random = before.2;
        }
        per_node.filter(|_| writes).map_or(Ok(()), Err)
    }

    /// Records a call. Returns the error for a statement that writes, if each server would have to evaluate the call by itself.
    fn function_call(
        &mut self,
        text: &str,
        call: &nodes::FuncCall,
        is_evaluated_once: bool,
    ) -> Result<Option<NotReplicable>, NotReplicable> {
        let name = qualified_name(call.funcname()).map(|name| name.name).unwrap_or_default();
        if LARGE_OBJECT_FUNCTIONS.contains(&&*name) {
            return self.large_object_call(text, call, &name).map(|()| None);
        }
        if !call.args().is_empty() {
            let known = FUNCTIONS_WITH_ARGUMENTS.iter().find(|(known, _)| *known == &*name);
            let Some((_, kind)) = known else { return Ok(None) };
            let are_constant = call.args().iter().all(|argument| constant(argument).is_some());
            if name.starts_with("random") {
                self.uses_random = true;
            } else if is_evaluated_once && are_constant {
                self.calls.push(Call::volatile(position(text, call.location, true)?, kind));
            } else {
                // Salts and random bytes can neither come from a seed, nor be the same for several rows.
                return Ok(Some(NotReplicable(format!(
                    "{name} outside of INSERT ... VALUES, or with a computed argument,"
                ))));
            }
            return Ok(None);
        }
        let Some((_, kind, each_row)) = FUNCTIONS.iter().find(|(known, ..)| *known == &*name) else {
            return Ok(None);
        };
        match *kind {
            "float8" if *each_row && !is_evaluated_once => self.uses_random = true,
            "uuid" if !is_evaluated_once => {
                self.replaced.push((position(text, call.location, true)?, Replacement::Uuid));
            }
            // One time for all rows is a possible result of clock_timestamp(), too.
            kind if *each_row => self.calls.push(Call::volatile(position(text, call.location, true)?, kind)),
            kind => self.calls.push(Call::stable(position(text, call.location, true)?, kind)),
        }
        Ok(None)
    }

    fn large_object_call(
        &mut self,
        text: &str,
        call: &nodes::FuncCall,
        name: &str,
    ) -> Result<(), NotReplicable> {
        // With OID 0, the server chooses one.
        let oid = call.args().iter().next().filter(|oid| constant(*oid).as_deref() == Some("0"));
        match (name, oid) {
            ("lo_import", _) => return Err(NotReplicable(name.to_owned())),
            ("lo_creat", _) | ("lo_create", Some(_)) => {
                self.replaced.push((position(text, call.location, true)?, Replacement::LargeObject));
            }
            (_, Some(Node::A_Const(oid))) => {
                let start = usize::try_from(oid.location).unwrap_or(text.len());
                self.replaced.push((start..start + 1, Replacement::LargeObjectOid));
            }
            _ => {}
        }
        Ok(())
    }
}

impl Call {
    fn volatile(at: Range<usize>, kind: &str) -> Call {
        Call { at, kind: kind.into(), is_stable: false, value: 0 }
    }

    fn stable(at: Range<usize>, kind: &str) -> Call {
        Call { is_stable: true, ..Call::volatile(at, kind) }
    }

    fn text<'a>(&self, text: &'a str) -> &'a str {
        text.get(self.at.clone()).unwrap_or_default()
    }
}

fn position(text: &str, location: i32, is_function: bool) -> Result<Range<usize>, NotReplicable> {
    let start = usize::try_from(location).ok();
    let at = start.and_then(|start| Some(start..start + length(text.get(start..)?, is_function)?));
    at.ok_or_else(|| NotReplicable("a call with a comment in it".to_owned()))
}

/// Returns the length of the call at the start: `now ()`, `CURRENT_TIMESTAMP`, `LOCALTIME (3)`.
fn length(text: &str, is_function: bool) -> Option<usize> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_' || (is_function && (c == '.' || c == '"'));
    let name = text.find(|c: char| !is_name(c)).unwrap_or(text.len());
    let rest = text.get(name..)?;
    let open = rest.len() - rest.trim_start().len();
    let Some(inner) = rest.get(open..)?.strip_prefix('(') else {
        return (!is_function).then_some(name);
    };
    if is_function {
        return first_close(rest).map(|mark| name + mark.end);
    }
    let close = inner.find(')')?;
    let is_precision = inner.get(..close)?.trim().bytes().all(|byte| byte.is_ascii_digit());
    is_precision.then_some(name + open + 1 + close + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokens::READ_TOKENS;

    fn replaced(text: &str) -> String {
        let found = find_volatile_calls(text).unwrap();
        let answers: Vec<String> = (0..found.count()).map(|at| at.to_string()).collect();
        found.with_values(text, &answers.iter().map(|it| Some(it.as_str())).collect::<Vec<_>>())
    }

    #[test]
    fn volatile_calls_are_replaced_in_writes() {
        let ts = |at: u32| format!("('{at}'::pg_catalog.timestamptz)");
        for (text, expected) in [
            ("INSERT INTO t VALUES (now(), 'now()')", format!("INSERT INTO t VALUES ({}, 'now()')", ts(0))),
            ("update t set a = CURRENT_TIMESTAMP", format!("update t set a = {}", ts(0))),
            (
                "DELETE FROM t WHERE a < pg_catalog.now ( ) - '1d'::interval",
                format!("DELETE FROM t WHERE a < {} - '1d'::interval", ts(0)),
            ),
            (
                "INSERT INTO t SELECT localtimestamp(3), CURRENT_DATE",
                "INSERT INTO t SELECT ('0'::pg_catalog.timestamp), ('1'::pg_catalog.date)".to_owned(),
            ),
            (
                "INSERT INTO t VALUES (random()), (random())",
                "INSERT INTO t VALUES (('0'::pg_catalog.float8)), (('1'::pg_catalog.float8))".to_owned(),
            ),
            (
                "WITH w AS (INSERT INTO t VALUES (now()) RETURNING 1) SELECT 1",
                format!("WITH w AS (INSERT INTO t VALUES ({}) RETURNING 1) SELECT 1", ts(0)),
            ),
            (
                "INSERT INTO t VALUES (crypt('a)', gen_salt('bf', 8)))",
                "INSERT INTO t VALUES (crypt('a)', ('0'::pg_catalog.text)))".to_owned(),
            ),
            ("UPDATE t SET a = clock_timestamp()", format!("UPDATE t SET a = {}", ts(0))),
            ("EXECUTE p(1, now())", format!("EXECUTE p(1, {})", ts(0))),
            ("CREATE TABLE a AS SELECT now() AS n", format!("CREATE TABLE a AS SELECT {} AS n", ts(0))),
            (
                "INSERT INTO t SELECT lag(a) IGNORE NULLS OVER (), now() FROM s",
                format!("INSERT INTO t SELECT lag(a) IGNORE NULLS OVER (), {} FROM s", ts(0)),
            ),
        ] {
            assert_eq!(replaced(text), expected);
        }
        for same in [
            "SELECT now(), random()",
            "INSERT INTO t VALUES (current_user)",
            "CREATE TABLE t (a date DEFAULT now())",
        ] {
            assert_eq!(replaced(same), same);
        }
    }

    #[test]
    fn values_per_row_depend_only_on_the_seed() {
        let seeded = |text: &str| {
            let found = find_volatile_calls(text).unwrap();
            let replaced = found.with_replacements(text, &mut || 7);
            assert_eq!(found.count(), 0, "{text}");
            let last = replaced.as_deref().map_or(found, |text| find_volatile_calls(text).unwrap());
            (last.uses_random(), replaced.map(|text| text.replace(SEEDED_UUID, "UUID")))
        };
        for (text, uses_random, replaced) in [
            ("UPDATE t SET a = random()", true, None),
            ("INSERT INTO t SELECT random(1, 6) FROM s", true, None),
            (
                "INSERT INTO t SELECT gen_random_uuid ( ) FROM s",
                true,
                Some("INSERT INTO t SELECT UUID FROM s"),
            ),
            ("SELECT random(), gen_random_uuid()", false, None),
            ("SELECT lo_creat(-1)", false, Some("SELECT pg_catalog.lo_create('7'::pg_catalog.oid)")),
            (
                "SELECT lo_create(5), lo_from_bytea(0, 'x')",
                false,
                Some("SELECT lo_create(5), lo_from_bytea('7'::pg_catalog.oid, 'x')"),
            ),
            ("UPDATE t SET a = a + 1", false, None),
        ] {
            assert_eq!(seeded(text), (uses_random, replaced.map(str::to_owned)), "{text}");
        }
        let error = find_volatile_calls("not now() SQL").err().unwrap().0;
        assert!(error.contains("cannot be parsed as a whole"), "{error}");
    }

    #[test]
    fn salts_and_random_bytes_are_evaluated_once_or_refused() {
        let count = |text| find_volatile_calls(text).ok().map(|calls| calls.count());
        assert_eq!(count("INSERT INTO t VALUES (gen_salt('bf'::text))"), Some(1));
        assert_eq!(count("SELECT gen_random_bytes(8) FROM t"), Some(0));
        for text in [
            "UPDATE t SET a = gen_random_bytes(8)",
            "INSERT INTO t SELECT gen_salt('bf') FROM s",
            "INSERT INTO t VALUES (gen_random_bytes($1))",
        ] {
            assert_eq!(count(text), None, "{text}");
        }
    }

    #[test]
    fn added_parameters_follow_those_of_the_client() {
        let text = "INSERT INTO t VALUES ($1, now(), random()), ($2, now(), random())";
        let found = find_volatile_calls(text).unwrap();
        let expected = |now, first, second| {
            format!(
                "INSERT INTO t VALUES ($1, (${now}::pg_catalog.timestamptz), (${first}::pg_catalog.float8)), \
                 ($2, (${now}::pg_catalog.timestamptz), (${second}::pg_catalog.float8))"
            )
        };
        assert_eq!(found.with_parameters(text, 0), expected(3, 4, 5));
        assert_eq!(found.with_parameters(text, 5), expected(6, 7, 8));
        assert_eq!(found.texts(text), ["now()", "random()", "random()"]);
    }

    #[test]
    fn text_is_not_read_again_for_each_call() {
        crate::allow_long_texts();
        let text = format!("INSERT INTO t VALUES {}", ["(now())"; 1000].join(", "));
        assert_eq!(find_volatile_calls(&text).unwrap().calls.len(), 1000);
        assert!(READ_TOKENS.get() < text.len(), "{}", READ_TOKENS.get());
    }

    #[test]
    fn values_that_exceed_the_parameters_come_from_the_seed() {
        let row = "now(), clock_timestamp(), random(), gen_random_uuid()";
        let replace =
            |last| replace_volatile_calls(&format!("INSERT INTO t VALUES (${last}, {row}), (1, {row})"));
        let (text, calls) = replace(65_528).unwrap();
        assert_eq!((text, calls.count(), calls.uses_random()), (None, 7, false));
        let (text, calls) = replace(65_529).unwrap();
        assert_eq!(calls.texts(&text.unwrap()), ["now()", "clock_timestamp()"]);
        assert!(
            calls.uses_random() && calls.fit_into_parameters(65_533) && !calls.fit_into_parameters(65_534)
        );
    }
}
