//! Finds the places at which code may reset a setting: RESET, `SET … TO DEFAULT`, and `set_config` with the value NULL.
//!
//! A reset leads to the value with which the server connection has logged in. For a client's startup option, that is another value
//! than on a direct connection. Like `code.rs`, this file judges by the words alone.

use serde::{Deserialize, Serialize};

use super::code::{BEFORE_STATEMENT, Code, StateChange, is_local_call, literal, setting, split_arguments};
use super::computed_settings::name_pattern;
use super::settings::Argument;
use super::statement::SetConfig;

/// Number of calls of `set_config` that are examined in one piece of code. Further ones may reset any setting.
const MAX_CALLS: usize = 64;

/// A possible reset of settings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingReset {
    /// See [`super::matches_name`].
    pub pattern: Box<str>,
    /// The text shows both the reset and the settings. Otherwise a name or a value is computed, and is usually harmless.
    pub is_visible: bool,
    /// It ends with the transaction.
    pub is_local: bool,
}

impl SettingReset {
    /// Returns the reset by a call of `set_config` whose value is no constant. `is_null`: the value is written as NULL.
    pub fn of_value(pattern: Box<str>, is_null: bool, is_local: bool) -> SettingReset {
        SettingReset { is_visible: is_null && !pattern.ends_with('*'), pattern, is_local }
    }

    /// Returns the reset by a call in the text of a query.
    pub fn of_call(call: &SetConfig) -> Option<SettingReset> {
        let SetConfig::Unknown { name, local, arguments, .. } = call else { return None };
        let is_null = arguments[1] == Argument::Null;
        (is_null || arguments[1] == Argument::Other)
            .then(|| SettingReset::of_value(name.as_deref().unwrap_or("*").into(), is_null, *local))
    }
}

impl Code {
    /// Adds the resets among these tokens.
    pub(super) fn note_resets(&mut self, tokens: &[&str]) {
        let mut calls = 0;
        for at in 0..tokens.len() {
            let begins = at == 0 || BEFORE_STATEMENT.contains(&tokens[at - 1]);
            let reset = match (tokens[at].trim_matches('"'), &tokens[at + 1..]) {
                ("set_config", ["(", ..]) if calls >= MAX_CALLS => Some(of_any_name(false)),
                ("set_config", ["(", rest @ ..]) => {
                    calls += 1;
                    of_arguments(&split_arguments(rest))
                }
                ("reset", rest) if begins => of_reset(rest),
                ("set", ["local", rest @ ..]) if begins => of_set(rest, true),
                ("set", ["session", rest @ ..]) if begins => of_set(rest, false),
                ("set", rest) if begins => of_set(rest, false),
                _ => None,
            };
            self.resets.extend(reset);
        }
    }
}

fn of_any_name(is_local: bool) -> SettingReset {
    SettingReset { pattern: "*".into(), is_visible: false, is_local }
}

/// Returns the reset of the setting whose name begins these tokens. In dynamic SQL, a part of the name may be missing.
fn of_name(tokens: &[&str], is_local: bool) -> SettingReset {
    match setting(tokens) {
        StateChange::Setting(pattern) if !pattern.is_empty() => {
            SettingReset { pattern, is_visible: true, is_local }
        }
        _ => of_any_name(is_local),
    }
}

fn of_reset(tokens: &[&str]) -> Option<SettingReset> {
    match tokens {
        ["all"] | ["all", ";", ..] => Some(SettingReset { is_visible: true, ..of_any_name(false) }),
        // A variable with this name, or a message that begins with this word.
        [":" | "=" | "." | "[" | "all", ..] => None,
        _ => Some(of_name(tokens, false)),
    }
}

fn of_set(tokens: &[&str], is_local: bool) -> Option<SettingReset> {
    // A name has only a few parts.
    let assigns = tokens.iter().take(8).position(|token| matches!(*token, "to" | "=" | ";"))?;
    matches!(tokens[assigns..], ["to" | "=", "default", ..]).then(|| of_name(tokens, is_local))
}

fn of_arguments(arguments: &[&[&str]]) -> Option<SettingReset> {
    let [name, value, ..] = arguments else { return None };
    match value {
        [text] | [text, ":", ":", _] | ["coalesce", "(", .., ",", text, ")"] if literal(text).is_some() => {
            None
        }
        _ => {
            let is_null = matches!(value, ["null" | "nullif", ..])
                || value.windows(2).any(|words| matches!(words, ["then" | "else", "null"]));
            Some(SettingReset::of_value(name_pattern(name), is_null, is_local_call(arguments)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resets_are_found_by_their_words() {
        for (body, expected) in [
            ("SET a.b = 1; RESET \"A\".b", Some(("a.b", true, false))),
            ("RESET ALL", Some(("*", true, false))),
            ("SET LOCAL search_path TO DEFAULT", Some(("search_path", true, true))),
            ("EXECUTE 'SET SESSION a.b = DEFAULT'", Some(("a.b", true, false))),
            ("EXECUTE format('RESET %I', k)", Some(("*", false, false))),
            ("PERFORM set_config('a.b', NULL, false)", Some(("a.b", true, false))),
            ("PERFORM set_config('a.b', nullif(v, ''), true)", Some(("a.b", true, true))),
            ("PERFORM set_config('a.' || k, v, true)", Some(("a.*", false, true))),
            ("PERFORM set_config('a.b', '', false), set_config('a.b', coalesce(v, ''), false)", None),
            ("UPDATE t SET a = DEFAULT; reset := 1; RAISE 'reset all'", None),
        ] {
            let resets = Code::scan(&format!("BEGIN {body}; END")).resets;
            let found = Vec::from_iter(resets.iter().map(|it| (&*it.pattern, it.is_visible, it.is_local)));
            assert_eq!(found, Vec::from_iter(expected), "{body}");
        }
    }
}
