//! Session state that a function or a relation may leave on its server connection, according to the catalog.
//!
//! One query follows calls, triggers, cascades, partitions, views, rules, policies, defaults and constraints. Its result
//! has the code that it has reached. Only the changes of state in that code are kept.

use serde::{Deserialize, Serialize};

use super::known_functions;
use crate::config::{FunctionState, parse_function_states};
use crate::sql::{Access, Code, StateChange, quote_literal};

/// Precedes the reached code in an answer of a server.
pub const SEPARATOR: char = '#';

/// A change of state, and the code that makes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftState {
    pub change: StateChange,
    /// For example "function f" or "relation v".
    pub source: Box<str>,
}

/// State that a function or a relation may leave, each change once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftStates {
    /// By a call or a read.
    read: Vec<LeftState>,
    write: Vec<LeftState>,
}

impl LeftStates {
    /// Returns the states after this use.
    pub fn after(&self, access: Access) -> &[LeftState] {
        if access == Access::Write { &self.write } else { &self.read }
    }

    /// Returns this change for every use.
    pub(super) fn always(change: StateChange, source: &str) -> LeftStates {
        let states = vec![LeftState { change, source: source.into() }];
        LeftStates { read: states.clone(), write: states }
    }

    /// Reads the result of [`reached_code_sql`]; `None` if it is malformed.
    pub(super) fn of_reached_code(rows: &str) -> Option<LeftStates> {
        let mut found = LeftStates::default();
        for row in rows.split_ascii_whitespace() {
            let mut fields = row.split(',');
            let (by_write, kind, text) = (fields.next()? == "t", fields.next()?, decode_hex(fields.next()?)?);
            let text = String::from_utf8_lossy(&text);
            let (name, body) = text.split_once('\x01')?;
            let changes = match kind {
                "source" | "expression" => Code::scan(body).changes,
                "builtin" => Vec::from_iter(known_functions::by_name(name)),
                "c" | "immutable" => Vec::from_iter(known_functions::in_library(name, body, kind != "c")),
                "stateless" => Vec::new(),
                "stateful" => vec![StateChange::Process],
                _ => vec![StateChange::Unknown],
            };
            let states = if by_write { &mut found.write } else { &mut found.read };
            let object = if kind == "expression" { "relation" } else { "function" };
            for change in changes {
                let is_too_many = states.len() >= MAX_STATES && matches!(change, StateChange::Setting(_));
                let change = if is_too_many { StateChange::AnySetting } else { change };
                if states.iter().all(|known| known.change != change) {
                    states.push(LeftState { change, source: format!("{object} {name}").into() });
                }
            }
        }
        Some(found)
    }
}

/// Number of states of one object above which settings are not told apart.
const MAX_STATES: usize = 32;

/// Returns an expression for the code that the objects may run.
///
/// `roots`: query with rows of 'call', 'read' or 'write', and an OID. `declared`: value of `function_state_list`.
pub(super) fn reached_code_sql(roots: &str, declared: &str) -> String {
    let declared = parse_function_states(declared).unwrap_or_default();
    let pattern = |state: FunctionState| {
        let names = declared.iter().filter(|(_, it)| *it == state);
        let names: Vec<String> =
            names.map(|(name, _)| name.replace('.', "\"?[.]").replace('*', ".*")).collect();
        quote_literal(&format!("(^\"?|[.])({})$", names.join("|")))
    };
    // The roots come last, since they contain a name from the client.
    let sql = qualified(include_str!("reached_code.sql"))
        .replace("{stateless}", &pattern(FunctionState::Stateless))
        .replace("{stateful}", &pattern(FunctionState::Stateful))
        .replace("{roots}", roots);
    format!("pg_catalog.concat('{SEPARATOR}', ({sql}))")
}

/// Returns SQL in one line, without comments and with operators that do not depend on `search_path`.
pub(super) fn qualified(sql: &str) -> String {
    let lines = sql.lines().map(str::trim).filter(|line| !line.starts_with("--"));
    let qualify = |word: &str| match word {
        "=" | "<>" | "<" | "~" | "&&" => format!("OPERATOR(pg_catalog.{word})"),
        _ => word.to_owned(),
    };
    lines.flat_map(|line| line.split(' ')).map(qualify).collect::<Vec<_>>().join(" ")
}

/// Decodes the result of `encode(…, 'hex')`.
pub(super) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let byte = |digits: &[u8]| match digits {
        [high, low] => Some((digit(*high)? << 4) | digit(*low)?),
        _ => None,
    };
    text.as_bytes().chunks(2).map(byte).collect()
}
