//! Reads the stored form of views, rules, policies and expressions (`pg_node_tree`).
//!
//! A node is `{NAME :field value …}`, and a backslash escapes the next character. The format is internal to PostgreSQL,
//! but the fields used here are the same from version 12 to 19. It is the only source that needs no lock on the table
//! and also names the built-in functions, which `pg_depend` omits.

use super::schema_cache::{Body, Oid};
use super::tree_searches;
use sql::{Access, COMPUTED_NAME, Events, SettingReset, StateChange, UnsetValues, is_role_setting};

/// OID of `set_config`.
const SET_CONFIG: Oid = 2078;

/// OIDs of `current_setting`.
const CURRENT_SETTING: [Oid; 2] = [2077, 3294];

/// OIDs of the functions behind `=` and `<>` for texts.
const TEXT_EQUAL: Oid = 67;
const TEXT_NOT_EQUAL: Oid = 157;

/// The nodes whose constant arguments matter.
const CALLS: [&str; 5] = ["FUNCEXPR", "OPEXPR", "DISTINCTEXPR", "NULLIFEXPR", "COALESCEEXPR"];

/// OIDs of the types that accept the input `now` or `today`.
const TIME_TYPES: [Oid; 5] = [1082, 1083, 1114, 1184, 1266];

/// `SQLValueFunctionOp` of LOCALTIMESTAMP(n). The lower ones are times, too; the higher ones are names.
const LAST_TIME_VALUE: u32 = 8;

/// `RowExclusiveLock`, which the target of a write gets.
const WRITE_LOCK: u32 = 3;

/// A node that is still open.
#[derive(Default)]
struct Node<'a> {
    name: &'a str,
    /// The function or relation of the node.
    object: Option<(Access, Oid)>,
    /// The bytes of a constant.
    value: Option<Vec<u8>>,
    /// The values of the arguments of a function; `None` for those that are no constants.
    arguments: Vec<Option<Vec<u8>>>,
    /// A custom setting on which one of its arguments depends, and the values of that argument if the setting is not set.
    read: Option<(Box<str>, UnsetValues)>,
}

impl Node<'_> {
    /// Returns an argument that is a constant text, which begins with its length in four bytes.
    fn text(&self, at: usize) -> Option<&str> {
        std::str::from_utf8(self.arguments.get(at)?.as_ref()?.get(4..)?).ok()
    }

    fn is_true(&self, at: usize) -> bool {
        self.arguments.get(at).and_then(Option::as_ref).is_some_and(|bytes| bytes.iter().any(|it| *it != 0))
    }
}

/// Returns what a stored tree does. If it is malformed, it is unknown code.
pub(super) fn scan(mut text: &str) -> Body {
    let mut body = Body { tree_searches: tree_searches::scan(text), ..Body::default() };
    let mut open: Vec<Node<'_>> = Vec::new();
    let mut previous = "";
    while let Some(token) = next_token(&mut text) {
        match (token, open.last_mut()) {
            ("{", _) => {
                body.chooses_rows |= matches!(previous, ":limitCount" | ":limitOffset");
                open.push(Node { name: next_token(&mut text).unwrap_or_default(), ..Node::default() })
            }
            ("}", _) => {
                let node = open.pop().unwrap_or_default();
                end_node(&node, &mut body);
                follow_read(&node, open.last_mut(), &mut body);
                if let Some(call) = open.last_mut().filter(|parent| CALLS.contains(&parent.name)) {
                    call.arguments.push(node.value);
                }
            }
            ("[", Some(node)) if node.name == "CONST" => {
                // The server prints bytes with or without a sign, as its `char` is.
                let byte = || next_token(&mut text)?.parse::<i16>().ok().map(|byte| byte as u8);
                node.value = Some(std::iter::from_fn(byte).collect());
            }
            ("true", _) if previous == ":hasForUpdate" => body.locks_rows = true,
            ("true", _) if matches!(previous, ":hasDistinctOn" | ":hasWindowFuncs") => {
                body.chooses_rows = true
            }
            (_, Some(node)) if let Ok(number) = token.parse() => {
                read_number(node, previous, number, &mut body)
            }
            _ => {}
        }
        previous = token;
    }
    if !open.is_empty() {
        body.code.add(StateChange::Unknown);
    }
    body
}

fn read_number(node: &mut Node<'_>, field: &str, number: u32, body: &mut Body) {
    match (field, node.name, &mut node.object) {
        (":op", "SQLVALUEFUNCTION", _) => {
            body.is_time_dependent = true;
            body.code.reads_time |= number <= LAST_TIME_VALUE;
            body.code.reads_settings |= number > LAST_TIME_VALUE;
        }
        _ if number == 0 => {}
        (":funcid" | ":aggfnoid" | ":winfnoid", _, object) => *object = Some((Access::Call, number)),
        (":opfuncid", _, object) => *object = Some((Access::Operator, number)),
        // An explicit or an implicit cast.
        (":funcformat", _, Some((access, _))) if number <= 2 => *access = Access::Operator,
        (":relid", "RTE" | "RANGETBLENTRY", object) => *object = Some((Access::Read, number)),
        (":rellockmode", _, Some((access, _))) if number == WRITE_LOCK => {
            *access = Access::Write(Events::ROWS)
        }
        (":resulttype", "COERCETODOMAIN", object) => *object = Some((Access::Type, number)),
        (":resulttype", "COERCEVIAIO", _) => body.is_time_dependent |= TIME_TYPES.contains(&number),
        (":tsmhandler", ..) => body.is_time_dependent = true,
        _ => {}
    }
}

fn end_node(node: &Node<'_>, body: &mut Body) {
    let setting = || node.text(0).map(str::to_lowercase);
    match node.object {
        Some((Access::Call, SET_CONFIG)) => {
            let is_local = node.is_true(2);
            if node.text(1).is_none() {
                let pattern = setting().as_deref().unwrap_or("*").into();
                body.code.resets.insert(SettingReset::of_value(pattern, false, is_local));
            }
            let change = setting().map_or(StateChange::AnySetting, |name| StateChange::Setting(name.into()));
            if is_local { body.code.add_local(&change) } else { body.code.add(change) }
        }
        Some((Access::Call, oid)) if CURRENT_SETTING.contains(&oid) => {
            let name = setting()
                .map_or(Some(COMPUTED_NAME.into()), |it| sql::is_placeholder(&it).then(|| it.into()));
            body.code.custom_settings.extend(name);
            body.code.reads_settings = true;
            body.reads_role_setting |= setting().is_none_or(|name| is_role_setting(name.as_bytes()));
        }
        _ => {}
    }
    body.objects.extend(node.object);
}

/// Passes the value of a custom setting from a node that has ended to its parent, until it is clear whether the tree treats NULL
/// and an empty value alike.
fn follow_read(node: &Node<'_>, parent: Option<&mut Node<'_>>, body: &mut Body) {
    let (name, values) = match (node.object, node.read.clone()) {
        (Some((Access::Call, oid)), inner) if CURRENT_SETTING.contains(&oid) => {
            if let Some((name, _)) = inner {
                body.code.add_read(name, false);
            }
            let name = node.text(0).unwrap_or("*").to_lowercase().into();
            (name, node.is_true(1).then_some(UnsetValues::OF_SETTING))
        }
        (_, Some((name, values))) => (name, apply(node, values)),
        _ => return,
    };
    match (values, parent) {
        (Some(values), _) if values.are_alike() => body.code.add_read(name, true),
        (Some(values), Some(parent)) if parent.read.is_none() => parent.read = Some((name, values)),
        _ => body.code.add_read(name, false),
    }
}

/// Evaluates a node whose first argument has these values, if its second one is a constant.
fn apply(node: &Node<'_>, values: UnsetValues) -> Option<UnsetValues> {
    let other = node.text(1).filter(|_| node.arguments.len() == 2)?;
    match (node.name, node.object.map(|(_, function)| function)) {
        ("COALESCEEXPR", _) => Some(values.coalesce(other)),
        ("NULLIFEXPR", Some(TEXT_EQUAL)) => Some(values.nullif(other)),
        ("DISTINCTEXPR", Some(TEXT_EQUAL)) => Some(values.compare_with_null(other, false)),
        ("OPEXPR", Some(oid @ (TEXT_EQUAL | TEXT_NOT_EQUAL))) => {
            Some(values.compare(&[other.to_owned()], oid == TEXT_EQUAL))
        }
        _ => None,
    }
}

/// Removes the next token from the text: a bracket, or a word up to a blank or a bracket.
pub(super) fn next_token<'a>(text: &mut &'a str) -> Option<&'a str> {
    let rest = text.trim_ascii_start();
    let mut is_escaped = false;
    let end = rest.bytes().position(|byte| {
        let ends = !is_escaped && matches!(byte, b' ' | b'{' | b'}' | b'(' | b')');
        is_escaped = !is_escaped && byte == b'\\';
        ends
    });
    let (token, rest) = rest.split_at_checked(end.unwrap_or(rest.len()).max(1))?;
    *text = rest;
    Some(token)
}
