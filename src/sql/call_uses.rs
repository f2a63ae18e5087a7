//! Finds where SQL or PL/pgSQL code connects a column with the result of a function that has no arguments, as in
//! `WHERE pid = pg_backend_pid()`.
//!
//! Any such function is reported, because only the catalog knows whether it returns the process ID
//! (`routing/catalog/process_tables.rs`). As in `code.rs`, the words decide.

use std::collections::{BTreeMap, BTreeSet};

use super::code::{Access, Code, identifier, is_name, literal, tokenize};

/// Maximum number of searches in one statement. Each has its own copy of the names of the tables.
const MAX_SEARCHES: usize = 16;

const TRANSACTION_IDS: [&str; 4] =
    ["pg_current_xact_id", "pg_current_xact_id_if_assigned", "txid_current", "txid_current_if_assigned"];

/// What code does with the result of `function`. All names are without their schemas.
#[derive(Clone, Debug, PartialEq)]
pub enum CallUse {
    /// A statement that reads these tables looks for the result in a column.
    Search { column: String, function: String, tables: Vec<Box<str>> },
    /// A trigger function assigns the result to a column of `NEW`.
    Fill { column: String, function: String },
}

/// A token, or an operand without its qualifier, its casts and its parentheses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Term<'a> {
    Word(&'a str),
    Call(&'a str),
    /// A column of `NEW`.
    New(&'a str),
}

use Term::{Call, New, Word};

/// Returns the uses in a source, and in the literals of its dynamic SQL.
///
/// A statement that also searches by the ID of the transaction is left out, because it finds no row of an earlier transaction.
pub fn call_uses(source: &str) -> Vec<CallUse> {
    if !source.contains("()") {
        return Vec::new();
    }
    let (mut owned, _) = tokenize(source);
    if owned.iter().any(|token| token == "execute") {
        for text in owned.iter().filter_map(|token| literal(token)).collect::<Vec<_>>() {
            owned.push(";".to_owned());
            owned.extend(tokenize(&text).0);
        }
    }
    let tokens: Vec<&str> = owned.iter().map(String::as_str).collect();

    let mut uses = Vec::new();
    let mut variables = BTreeMap::new();
    for statement in tokens.split(|token| *token == ";") {
        let terms = terms(statement);
        let searches = searches(&terms, &variables);
        if !searches.is_empty() && !searches.iter().any(|(_, function)| TRANSACTION_IDS.contains(function)) {
            let mut code = Code::default();
            code.note_objects(statement);
            let read = code.objects.into_iter().filter(|(access, _)| *access == Access::Read);
            let tables: Vec<Box<str>> = read.map(|(_, name)| name.name).collect();
            uses.extend(searches.into_iter().take(MAX_SEARCHES).map(|(column, function)| CallUse::Search {
                column: identifier(column),
                function: identifier(function),
                tables: tables.clone(),
            }));
        }
        if let Some((target, function)) = assignment(&terms) {
            variables.insert(target, function);
            if let New(column) = target {
                uses.push(CallUse::Fill { column: identifier(column), function: identifier(function) });
            }
        }
    }
    uses
}

fn terms<'a>(mut rest: &[&'a str]) -> Vec<Term<'a>> {
    let mut terms = Vec::new();
    loop {
        let (term, after) = match rest {
            [] => return terms,
            ["new", ".", column, after @ ..] => (Some(New(column)), after),
            [":", ":", _, ".", _, after @ ..] | [":", ":", _, after @ ..] | [_, ".", after @ ..] => {
                (None, after)
            }
            [name, "(", ")", after @ ..] if is_name(name) => (Some(Call(name)), after),
            [token, after @ ..] => (Some(Word(token)), after),
        };
        terms.extend(term);
        rest = after;
        if let [before @ .., Word("cast"), Word("("), call @ Call(_), Word("as"), _, Word(")")]
        | [before @ .., Word("("), Word("select"), call @ Call(_), Word(")")]
        | [before @ .., Word("("), call @ Call(_), Word(")")] = terms.as_slice()
        {
            let (length, call) = (before.len(), *call);
            terms.truncate(length);
            terms.push(call);
        }
    }
}

/// Returns the columns that the conditions of a statement compare with a call, each with its function. `variables`: those that
/// have the result of a call.
fn searches<'a>(terms: &[Term<'a>], variables: &BTreeMap<Term<'a>, &'a str>) -> BTreeSet<(&'a str, &'a str)> {
    let search = |column: Term<'a>, value: Term<'a>| match (column, value) {
        (Word(column), Call(function)) => Some((column, function)),
        (Word(column), _) => Some((column, *variables.get(&value)?)),
        _ => None,
    };
    let mut found = BTreeSet::new();
    for at in 0..terms.len() {
        // The word before the comparison tells it from an assignment in an UPDATE.
        let [Word("where" | "and" | "or" | "on" | "("), left, Word("=" | "in"), rest @ ..] = &terms[at..]
        else {
            continue;
        };
        match rest {
            [Word("("), Word("select"), column, Word("from"), ..] => found.extend(search(*column, *left)),
            // `shard = pg_backend_pid() % 8` only spreads the load.
            [_, Word("%" | "&" | "+" | "-" | "*" | "/"), ..] | [] => {}
            [right, ..] => found.extend(search(*left, *right).into_iter().chain(search(*right, *left))),
        }
    }
    found
}

/// Returns the variable and the function if a statement or a declaration assigns the result of a call.
fn assignment<'a>(terms: &[Term<'a>]) -> Option<(Term<'a>, &'a str)> {
    let ends_header = |term: &Term<'_>| matches!(term, Word("declare" | "begin" | "then" | "else" | "loop"));
    match terms.rsplit(ends_header).next()? {
        [Word("select"), Call(function), Word("into"), .., target]
        | [target, .., Word("=" | "default"), Call(function)] => Some((*target, function)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_found_behind_casts_and_variables() {
        let describe = |it: CallUse| match it {
            CallUse::Search { column, function, mut tables } => {
                // Any word after a parenthesis counts as a possible table.
                tables.retain(|name| &**name != "select");
                format!("{} {column} {function}", tables.join(","))
            }
            CallUse::Fill { column, function } => format!("new {column} {function}"),
        };
        for (source, expected) in [
            ("SELECT a FROM s.t WHERE t.pid = pg_catalog.f()", "t pid f"),
            ("SELECT a FROM t JOIN u ON (SELECT f())::text = \"Pid\"::text", "t,u Pid f"),
            ("SELECT a FROM t WHERE a AND pid IN (CAST(f() AS bigint))", "t pid f"),
            ("SELECT a FROM t WHERE f() IN (SELECT pid FROM t)", "t pid f"),
            ("DECLARE v CONSTANT int := f(); BEGIN PERFORM FROM t WHERE pid = v; END", "t pid f"),
            ("BEGIN SELECT f() INTO v; PERFORM FROM t WHERE pid = v; END", "t pid f"),
            ("BEGIN EXECUTE 'SELECT a FROM t WHERE pid = f()' INTO v; END", "t pid f"),
            ("BEGIN NEW.pid = f(); audit.pid := f(); END", "new pid f"),
            ("SELECT a FROM t WHERE pid = f() AND xact = txid_current()", ""),
            ("SELECT a FROM t WHERE pid <> f() AND pid >= f() AND shard = f() % 8", ""),
            ("UPDATE u SET a = 1, pid = f() FROM t", ""),
        ] {
            let found: Vec<String> = call_uses(source).into_iter().map(describe).collect();
            assert_eq!(found.join("; "), expected, "{source}");
        }
    }
}
