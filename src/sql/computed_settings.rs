//! Finds code that sets or reads a custom setting under a name that it computes at run time.
//!
//! PostgreSQL cannot list custom settings such as `app.tenant`, so pgbalancer finds a value only if it knows the name. This
//! setter and this policy never spell that name out:
//!
//! ```text
//! command := format('SET app.%I = %L', key, value); EXECUTE command;
//! USING (tenant = current_setting('app.' || key, true))
//! ```
//!
//! Such a setter must pin its session. But most dynamic SQL sets nothing, and an audit trigger must not pin every writer. So this
//! file looks at how each executed command begins. Like `code.rs`, it judges by the words alone.

use std::collections::{BTreeMap, BTreeSet};

use super::code::{Code, StateChange, is_name, literal};

/// Stands for a computed name among [`Code::custom_settings`].
pub const COMPUTED_NAME: &str = "";

/// True if the name of a setting equals a pattern. A `*` at the end of the pattern stands for any rest.
pub fn matches_name(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
}

/// Returns the pattern for the names that the tokens of an argument may stand for, in lower case.
pub(super) fn name_pattern(argument: &[&str]) -> Box<str> {
    let pattern = match argument {
        [name] | [name, ":", ":", _] => literal(name),
        [prefix, "|", "|", ..] => literal(prefix).map(|prefix| prefix + "*"),
        _ => None,
    };
    pattern.as_deref().unwrap_or("*").to_lowercase().into()
}

/// True if the text may ask for a setting by a name that is not one literal. The call may itself be inside a literal.
pub(super) fn reads_computed_name(text: &str) -> bool {
    let is_literal = |arguments: &str| {
        let name = arguments.trim_start().strip_prefix('\'')?.trim_start_matches('\'');
        let rest = name.trim_start_matches(is_part_of_name);
        let behind = rest.strip_prefix('\'')?.trim_start_matches('\'').trim_start();
        let behind = behind.strip_prefix("::text").unwrap_or(behind).trim_start();
        (rest.len() < name.len() && behind.starts_with([',', ')'])).then_some(())
    };
    let text = text.to_ascii_lowercase();
    let has_computed_call = text
        .split("current_setting")
        .skip(1)
        .filter_map(|rest| rest.trim_start_matches('"').trim_start().strip_prefix('('))
        .any(|arguments| is_literal(arguments).is_none());
    // A message may begin with this word, too, but it does not end within a name.
    let has_computed_show = text.split("'show ").skip(1).any(|rest| {
        let behind = rest.trim_start_matches(is_part_of_name);
        behind.starts_with('%')
            || behind.strip_prefix('\'').is_some_and(|it| it.trim_start().starts_with('|'))
    });
    has_computed_call || has_computed_show
}

/// Returns [`Code::unnamed_settings`] for the tokens of code with dynamic SQL.
pub(super) fn unnamed_settings(tokens: &[String]) -> BTreeSet<Box<str>> {
    let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
    let statements = || tokens.split(|token| *token == ";");
    let mut found: BTreeSet<Box<str>> = BTreeSet::new();
    for text in tokens.iter().filter_map(|token| literal(token)) {
        found.extend(set_anywhere(&text));
    }

    // Without a dot in the name, a literal that begins with SET is usually a part of an UPDATE, unless a command begins with it.
    // A command with an unknown beginning, such as an argument of the function, may be any SET.
    let mut variables: BTreeMap<&str, Vec<&[&str]>> = BTreeMap::new();
    for (variable, value) in statements().flat_map(assignments) {
        variables.entry(variable).or_default().push(value);
    }
    let mut todo: Vec<&[&str]> = statements().filter_map(executed_command).collect();
    let mut followed = BTreeSet::new();
    while let Some(expression) = todo.pop() {
        let head = first_operand(expression);
        if let Some(text) = literal(head) {
            let text = text.trim_start();
            found.extend(if text.starts_with('%') { Some("".into()) } else { computed_prefix(text) });
        } else if let Some(values) = variables.get(head) {
            if followed.insert(head) {
                // If a variable starts empty or as an argument, the text that is appended to it may be the beginning.
                let is_appended = |value: &&[&str]| value.starts_with(&[head, "|", "|"]);
                if values.iter().all(is_appended) {
                    found.insert("".into());
                } else if values.contains(&&["''"][..]) {
                    todo.extend(values.iter().filter_map(|value| value.strip_prefix(&[head, "|", "|"][..])));
                }
                todo.extend(values);
            }
        } else if head != "null" {
            found.insert("".into());
        }
    }
    found
}

/// Returns [`Code::unnamed_settings`] for the source of a function in another language, whose literals are not known exactly.
pub(super) fn unnamed_settings_in_strings(source: &str) -> BTreeSet<Box<str>> {
    let in_single_quotes = source.split('\'').filter_map(computed_prefix).filter(|it| !it.is_empty());
    source.split('"').flat_map(set_anywhere).chain(in_single_quotes).collect()
}

/// Returns the computed settings that a piece of SQL sets wherever it stands in a command.
fn set_anywhere(text: &str) -> Vec<Box<str>> {
    let mut found = Vec::new();
    for (number, command) in text.split(';').enumerate() {
        found.extend(computed_prefix(command).filter(|prefix| number > 0 || !prefix.is_empty()));
    }
    let is_unnamed = |change: &StateChange| {
        *change == StateChange::AnySetting || *change == StateChange::Setting("".into())
    };
    if text.to_ascii_lowercase().contains("set_config") && Code::of_piece(text).changes.iter().any(is_unnamed)
    {
        found.push("".into());
    }
    found
}

/// If the text is a SET for the session that ends within its name, or has a placeholder there, returns the known beginning of
/// that name. A beginning without a dot tells nothing, and is returned as empty.
fn computed_prefix(command: &str) -> Option<Box<str>> {
    let command = command.to_ascii_lowercase();
    let rest = after_word(&command, "set")?;
    let rest = after_word(rest, "session").unwrap_or(rest);
    let behind = rest.trim_start_matches(is_part_of_name);
    let name = rest.strip_suffix(behind)?.replace('"', "");
    let is_computed = (behind.is_empty() || behind.starts_with(['%', '{', '$'])) && name != "local";
    is_computed.then(|| if name.contains('.') { name.into() } else { "".into() })
}

fn after_word<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    Some(text.trim_start().strip_prefix(word)?.strip_prefix(char::is_whitespace)?.trim_start())
}

fn is_part_of_name(letter: char) -> bool {
    letter.is_alphanumeric() || "_.\"".contains(letter)
}

/// Returns the expression of an EXECUTE that could run a SET, which takes no parameters and returns no rows.
fn executed_command<'a>(statement: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let (before, [_, command @ ..]) = statement.split_at(statement.iter().rposition(|it| *it == "execute")?)
    else {
        return None;
    };
    let is_query = matches!(before, [.., "in" | "for" | "query"])
        || command.iter().any(|token| matches!(*token, "using" | "into"));
    let is_ddl = matches!(command, ["function" | "procedure" | "on", ..]);
    (!is_query && !is_ddl).then_some(command)
}

/// Returns the variables to which a statement or a declaration gives a value, each with the expression. That is empty if it is
/// not known.
fn assignments<'a>(statement: &'a [&'a str]) -> Vec<(&'a str, &'a [&'a str])> {
    let mut found = Vec::new();
    let mut rest = statement;
    let mut begins = true;
    let mut selected: &[&str] = &[];
    while let [token, after @ ..] = rest {
        match (*token, after) {
            ("select", _) if begins => selected = after,
            ("into", ["strict", variable, ..] | [variable, ..]) => found.push((*variable, selected)),
            ("for" | "foreach", [variable, ..]) if begins => found.push((*variable, &[][..])),
            (variable, _) if begins && is_name(variable) => {
                found.extend(assigned_value(after).map(|value| (variable, value)))
            }
            _ => {}
        }
        begins = matches!(*token, "declare" | "begin" | "then" | "else" | "loop");
        rest = after;
    }
    found
}

/// Returns the expression in the tokens after the name of a variable, if they assign or declare a text.
fn assigned_value<'a>(tokens: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let is_type = |token: &str| {
        matches!(token, "constant" | "text" | "varchar" | "character" | "varying" | "(" | ")")
            || token.bytes().all(|byte| byte.is_ascii_digit())
    };
    match tokens.get(tokens.iter().position(|token| !is_type(token))?..)? {
        [":", "=", value @ ..] | ["=" | "default", value @ ..] => Some(value),
        _ => None,
    }
}

/// Returns the token with which the value of an expression begins.
fn first_operand<'a>(expression: &[&'a str]) -> &'a str {
    let keeps_beginning =
        |token: &str| matches!(token, "(" | "pg_catalog" | "." | "format" | "concat" | "replace" | "select");
    expression.iter().copied().find(|token| !keeps_beginning(token)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_may_be_a_set_count() {
        for (body, expected) in [
            ("q := format('SET app.%I = %L', k, v); EXECUTE q", &["app."][..]),
            ("q := 'SET SESSION app.key_' || k || ' = 1'; EXECUTE q", &["app.key_"]),
            ("q = format('SET %I = %L', k, v); EXECUTE q", &[""]),
            ("q := format('SELECT set_config(%L, %L, false)', k, v); EXECUTE q", &[""]),
            ("q := 'SELECT 1'; q := q || '; SET ' || k; EXECUTE q", &[""]),
            ("EXECUTE $1", &[""]),
            ("q := q || ';'; EXECUTE q", &[""]),
            ("q := ''; q := q || format('SET %I = 1;', k); EXECUTE q", &[""]),
            ("FOR q IN SELECT command FROM jobs LOOP EXECUTE q; END LOOP", &[""]),
            ("q := format('SET LOCAL app.%I = %L', k, v); EXECUTE q", &[]),
            ("q := format('SELECT set_config(%L, %L, true)', k, v); EXECUTE q", &[]),
            ("q := 'SET app.tenant = ' || v; EXECUTE q", &[]),
            ("q := 'UPDATE t '; q := q || format('SET %I = 1', k); EXECUTE q", &[]),
            ("SELECT format('INSERT INTO %I DEFAULT VALUES', t) INTO q; EXECUTE q", &[]),
            ("DECLARE q text := 'DELETE FROM ' || t; BEGIN EXECUTE q; END", &[]),
            ("EXECUTE audit.command(TG_TABLE_NAME) USING NEW", &[]),
            ("RETURN QUERY EXECUTE $1", &[]),
        ] {
            let found = Code::scan(&format!("BEGIN {body}; END")).unnamed_settings;
            assert_eq!(Vec::from_iter(found.iter().map(|it| &**it)), expected, "{body}");
        }
    }

    #[test]
    fn name_is_computed_unless_it_is_one_literal() {
        for (text, is_computed) in [
            ("current_setting('app.a'), CURRENT_SETTING ( 'app.b'::text , true)", false),
            ("EXECUTE 'SELECT current_setting(''app.a'')'; RAISE 'show this'", false),
            ("current_setting('app.' || k, true)", true),
            ("current_setting(name)", true),
            ("EXECUTE 'SELECT current_setting(''' || k || ''')'", true),
            ("EXECUTE 'SHOW app.' || k INTO v", true),
        ] {
            assert_eq!(reads_computed_name(text), is_computed, "{text}");
        }
    }
}
