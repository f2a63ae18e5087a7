//! Finds the names of functions and tables in a query, with their positions. Needs no grammar, so any thread may call it.

use super::code::identifier;
use super::tokens::token_end;

/// Keywords that often precede a parenthesis.
const KEYWORDS: [&str; 14] = [
    "and", "any", "as", "cast", "coalesce", "exists", "from", "in", "join", "not", "nullif", "or", "select",
    "where",
];

/// A name that may refer to a function or table.
#[derive(Debug, PartialEq, Eq)]
pub struct ObjectName {
    /// Position of the name without its schema.
    pub start: usize,
    pub schema: Option<String>,
    pub name: String,
    /// False if it may be a column.
    pub is_object: bool,
}

/// Returns all names after a dot, before a parenthesis, and after FROM or JOIN. Some may be columns or aliases.
pub fn object_names(text: &str) -> Vec<ObjectName> {
    let mut at = 0;
    let mut depth = 0;
    let mut marks = Vec::new();
    let mut tokens = vec![(0, ""); 3];
    while let Some(token) = token_end(text, at, &mut depth, &mut marks).and_then(|end| text.get(at..end)) {
        if !(token.trim().is_empty() || token.starts_with("--") || token.starts_with("/*")) {
            tokens.push((at, token));
        }
        at += token.len();
    }
    tokens.push((at, ""));
    let is_any = |token: &str, words: &[&str]| words.iter().any(|word| token.eq_ignore_ascii_case(word));
    // After WITH, the name of a table may refer to a subquery.
    let has_with = tokens.iter().any(|(_, token)| is_any(token, &["with"]));
    let find = |window: &[(usize, &str)]| {
        let &[(_, first), (_, schema), (_, before), (start, name), (_, after)] = window else { return None };
        let is_name =
            name.starts_with(|c: char| c.is_ascii_alphabetic() || "_\"".contains(c) || !c.is_ascii());
        let is_call = after == "(" && !is_any(name, &KEYWORDS);
        let is_table = is_any(before, &["from", "join"]) && after != "." && !has_with;
        let is_object = before != "." || after == "(" || (after != "." && is_any(first, &["from", "join"]));
        let schema = (before == ".").then(|| identifier(schema));
        (is_name && (schema.is_some() || is_call || is_table)).then(|| ObjectName {
            start,
            schema,
            name: identifier(name),
            is_object,
        })
    };
    tokens.windows(5).filter_map(find).collect()
}

#[test]
fn names_are_found_outside_of_literals_and_comments() {
    let found = object_names("SELECT coalesce(F($1), 'g()') FROM \"S\" /* h() */ . t JOIN u ON 1.5 > x");
    let found: Vec<_> = found.iter().map(|it| (it.schema.as_deref(), it.name.as_str())).collect();
    assert_eq!(found, [(None, "f"), (Some("S"), "t"), (None, "u")]);
}
