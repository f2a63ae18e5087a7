//! Finds the session state that code may leave: the body of an SQL or PL/pgSQL function, or a DO block.
//!
//! The grammar of PL/pgSQL is not available, so the words decide. Every branch counts, whether it runs or not. Calls are
//! not followed here (`catalog::left_state`).

use serde::{Deserialize, Serialize};

use super::statement::{Kind, Name, SetConfig, Statement, is_false};
use super::tokens::token_end;

/// Maximum number of states, and of names, in one piece of code. Each name may cost a catalog query.
const MAX_ITEMS: usize = 64;

/// Maximum depth of `set_config` calls in each other; the arguments of each are searched.
const MAX_NESTED_CALLS: usize = 8;

/// Words after which a statement begins.
const BEFORE_STATEMENT: [&str; 7] = ["", ";", "begin", "then", "else", "loop", "atomic"];

/// Keywords that often precede a parenthesis. Others only cost a catalog query.
const NO_FUNCTIONS: [&str; 22] = [
    "all", "and", "any", "array", "as", "cast", "check", "coalesce", "conflict", "enum", "exists", "from",
    "if", "in", "key", "not", "on", "or", "select", "using", "values", "where",
];

/// How code may change the state of its server connection beyond the transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StateChange {
    /// Removes state: unlock, DROP, CLOSE, UNLISTEN.
    Removal,
    /// Dynamic SQL, or a language that cannot be read. Most such code leaves nothing.
    Unknown,
    /// Temporary objects, LISTEN channels, cursors WITH HOLD or prepared statements.
    Objects,
    /// An advisory lock.
    Lock,
    /// The setting with this name in lower case. Empty: the name is unknown, but it is not the role.
    Setting(Box<str>),
    /// Any setting, also the role.
    AnySetting,
    /// State that DISCARD ALL does not remove, such as a loaded library.
    Process,
    /// The catalog could not be read.
    Unreadable,
}

impl StateChange {
    /// True if the state must be expected, so that the code belongs on the primary.
    pub fn is_expected(&self) -> bool {
        *self > StateChange::Unknown
    }

    /// Returns the change by a call of `set_config`; `None` if it ends with the transaction.
    pub fn of_call(call: &SetConfig) -> Option<StateChange> {
        match call {
            SetConfig::Known { local: true, .. } | SetConfig::Unknown { local: true, .. } => None,
            SetConfig::Known { name, .. } | SetConfig::Unknown { name: Some(name), .. } => {
                Some(StateChange::Setting(name.clone()))
            }
            SetConfig::Unknown { may_set_role: true, .. } => Some(StateChange::AnySetting),
            SetConfig::Unknown { .. } => Some(StateChange::Setting("".into())),
        }
    }
}

/// How a statement uses a function or a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    Call,
    Read,
    Write,
}

/// What a statement runs besides the functions and relations of its parse tree.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Code {
    /// Changes by the code itself, each once.
    pub changes: Vec<StateChange>,
    /// Functions and relations that it seems to use, without their schemas.
    pub objects: Vec<(Access, Name)>,
    /// It has CREATE, ALTER or DROP.
    pub changes_definitions: bool,
}

impl Code {
    /// Reads SQL or PL/pgSQL.
    pub fn scan(text: &str) -> Code {
        let mut code = Code::default();
        let tokens = code.read(text);
        if code.changes.contains(&StateChange::Unknown) {
            code.read_literals(&tokens);
        }
        code
    }

    /// Returns code with only this change.
    pub(super) fn with_change(change: StateChange) -> Code {
        Code { changes: vec![change], ..Code::default() }
    }

    /// Returns the code of a query or of expressions inside another command.
    pub(super) fn of_inner(inner: &Statement) -> Code {
        let settings = inner.set_config.iter().filter_map(StateChange::of_call);
        let lock = (inner.advisory.acquired > 0).then_some(StateChange::Lock);
        Code {
            changes: inner.state_changes().chain(settings).chain(lock).collect(),
            objects: inner.used_objects().map(|(access, name)| (access, name.clone())).collect(),
            changes_definitions: false,
        }
    }

    pub(super) fn add(&mut self, change: StateChange) {
        let is_too_many = self.changes.len() >= MAX_ITEMS && matches!(change, StateChange::Setting(_));
        let change = if is_too_many { StateChange::AnySetting } else { change };
        if !self.changes.contains(&change) {
            self.changes.push(change);
        }
    }

    fn add_object(&mut self, access: Access, token: &str) {
        if self.objects.len() < MAX_ITEMS && is_name(token) {
            let object = (access, Name::new(None, token.trim_matches('"')));
            if !self.objects.contains(&object) {
                self.objects.push(object);
            }
        }
    }

    /// Adds what the text does outside of its literals, and returns its tokens.
    fn read(&mut self, text: &str) -> Vec<String> {
        let (owned, is_complete) = tokenize(text);
        if !is_complete {
            self.add(StateChange::Unknown);
        }
        let tokens: Vec<&str> = owned.iter().map(String::as_str).collect();
        let (mut previous, mut rest) = ("", tokens.as_slice());
        let mut searched = 0;
        while let [token, after @ ..] = rest {
            let begins = BEFORE_STATEMENT.contains(&previous);
            self.changes_definitions |= begins && matches!(*token, "create" | "alter" | "drop");
            let change = match (token.trim_matches('"'), after) {
                ("set_config", _) if searched > MAX_NESTED_CALLS * tokens.len() => {
                    Some(StateChange::AnySetting)
                }
                ("set_config", ["(", arguments @ ..]) => {
                    let arguments = split_arguments(arguments);
                    searched += arguments.iter().map(|argument| argument.len() + 1).sum::<usize>();
                    change_of_set_config(&arguments)
                }
                _ => change_of_words(rest).or_else(|| change_of_command(rest).filter(|_| begins)),
            };
            change.into_iter().for_each(|change| self.add(change));
            self.note_objects(token, after);
            (previous, rest) = (token, after);
        }
        owned
    }

    fn note_objects(&mut self, token: &str, after: &[&str]) {
        let (access, name) = match (token, after) {
            (_, ["(", ..]) if !NO_FUNCTIONS.contains(&token) => return self.add_object(Access::Call, token),
            ("insert" | "merge" | "delete" | "truncate", ["into" | "from" | "table", name @ ..])
            | ("update" | "truncate" | "copy", name) => (Access::Write, name),
            ("from" | "join", name) => (Access::Read, name),
            _ => return,
        };
        if let [_, ".", name, ..] | [name, ..] = name.strip_prefix(&["only"]).unwrap_or(name) {
            self.add_object(access, name);
        }
    }

    /// Adds what the literals do if they are run as dynamic SQL.
    fn read_literals(&mut self, tokens: &[String]) {
        let mut is_executed = false;
        for token in tokens {
            if let Some(text) = literal(token) {
                let mut inner = Code::default();
                inner.read(&text);
                // Another literal that begins with SET is usually a part of an UPDATE.
                let is_meant = |change: &StateChange| match change {
                    StateChange::Setting(name) => is_executed || name.contains('.'),
                    StateChange::AnySetting => is_executed,
                    _ => true,
                };
                inner.changes.into_iter().filter(is_meant).for_each(|change| self.add(change));
                inner.objects.iter().for_each(|(access, name)| self.add_object(*access, &name.name));
                self.changes_definitions |= inner.changes_definitions;
            }
            is_executed =
                token == "execute" || (is_executed && matches!(&**token, "format" | "concat" | "("));
        }
    }
}

impl Statement {
    /// True for a DO block that has CREATE, ALTER or DROP.
    pub fn has_code_with_ddl(&self) -> bool {
        self.code.as_ref().is_some_and(|code| code.changes_definitions)
    }

    /// Returns the changes of state that the session cannot track exactly, without those of `used_objects`.
    pub fn state_changes(&self) -> impl Iterator<Item = StateChange> {
        let statement = self.run_statement();
        let unlocks = statement.advisory.released > 0 || statement.advisory.releases_all;
        let own = match statement.kind {
            // A CALL without a name is a FunctionCall message.
            Kind::Call if statement.functions.is_empty() => Some(StateChange::Unknown),
            // DDL runs event triggers, the scripts of extensions, and expressions of all kinds.
            Kind::Do | Kind::Ddl | Kind::Other | Kind::Unknown => Some(StateChange::Unknown),
            Kind::Set { local: false, .. } | Kind::Reset { .. } | Kind::ResetAll => {
                Some(StateChange::Removal)
            }
            Kind::Discard | Kind::DiscardAll | Kind::Deallocate(_) => Some(StateChange::Removal),
            Kind::CloseCursor(_) | Kind::Unlisten(_) => Some(StateChange::Removal),
            _ => unlocks.then_some(StateChange::Removal),
        };
        own.into_iter().chain(statement.code.iter().flat_map(|code| code.changes.iter().cloned()))
    }

    /// Returns the functions and relations that may run code of which only the catalog knows.
    pub fn used_objects(&self) -> impl Iterator<Item = (Access, &Name)> {
        let statement = self.run_statement();
        // The parse tree tells what these calls do.
        let is_tracked = |name: &Name| {
            name.schema.as_deref().is_none_or(|schema| schema == "pg_catalog")
                && (&*name.name == "set_config"
                    || name.name.starts_with("pg_") && name.name.contains("_advisory_"))
        };
        let calls = statement.functions.iter().filter(move |name| !is_tracked(name));
        let relations = statement.relations.iter().filter_map(|name| match name.schema.as_deref() {
            _ if matches!(statement.kind, Kind::Lock { .. }) => None,
            _ if statement.written.contains(name) => Some((Access::Write, name)),
            Some("pg_catalog" | "information_schema") => None,
            _ => Some((Access::Read, name)),
        });
        let of_code =
            statement.code.iter().flat_map(|code| &code.objects).map(|(access, name)| (*access, name));
        calls.map(|name| (Access::Call, name)).chain(relations).chain(of_code)
    }
}

/// Returns the tokens without comments, with words in lower case, and whether the whole text could be read.
fn tokenize(text: &str) -> (Vec<String>, bool) {
    let (mut tokens, mut at, mut marks) = (Vec::new(), 0, Vec::new());
    while at < text.len() {
        // A piece of dynamic SQL may close more parentheses than it opens.
        let Some(token) = token_end(text, at, &mut 1, &mut marks).and_then(|end| text.get(at..end)) else {
            return (tokens, false);
        };
        at += token.len();
        if marks.pop().is_some() {
            tokens.push(token.to_ascii_lowercase());
        } else if !token.trim().is_empty() && !token.starts_with("--") && !token.starts_with("/*") {
            tokens.push(token.to_owned());
        }
    }
    (tokens, true)
}

fn is_name(token: &str) -> bool {
    token.starts_with(|first: char| first.is_alphabetic() || first == '_' || first == '"')
        && !token.ends_with('\'')
}

/// Returns the content of a string literal.
fn literal(token: &str) -> Option<String> {
    match token.strip_prefix('$') {
        Some(rest) => {
            let (tag, rest) = rest.split_once('$')?;
            Some(rest.strip_suffix(&format!("${tag}$"))?.to_owned())
        }
        None => {
            let quoted = token.strip_prefix(['e', 'E']).unwrap_or(token);
            Some(quoted.strip_prefix('\'')?.strip_suffix('\'')?.replace("''", "'"))
        }
    }
}

/// Splits the tokens after an opening parenthesis at its commas.
fn split_arguments<'a>(tokens: &'a [&'a str]) -> Vec<&'a [&'a str]> {
    let (mut arguments, mut from, mut depth) = (Vec::new(), 0, 0_usize);
    for (at, token) in tokens.iter().enumerate() {
        match *token {
            "(" | "[" => depth += 1,
            ")" | "]" if depth > 0 => depth -= 1,
            "," | ")" if depth == 0 => {
                arguments.extend(tokens.get(from..at));
                from = at + 1;
                if *token == ")" {
                    return arguments;
                }
            }
            _ => {}
        }
    }
    arguments.extend(tokens.get(from..));
    arguments
}

fn change_of_set_config(arguments: &[&[&str]]) -> Option<StateChange> {
    let is_true = |token: &str| token == "true" || literal(token).is_some_and(|text| !is_false(&text));
    if matches!(arguments.get(2), Some([local] | [local, ":", ":", _]) if is_true(local)) {
        return None;
    }
    let name = match arguments.first() {
        Some([name] | [name, ":", ":", _]) => literal(name),
        Some([prefix, "|", "|", ..]) => literal(prefix).filter(|it| it.contains('.')).map(|_| String::new()),
        _ => None,
    };
    Some(name.map_or(StateChange::AnySetting, |name| StateChange::Setting(name.to_lowercase().into())))
}

/// Returns the change by the words at the start of `tokens`, anywhere in a statement.
fn change_of_words(tokens: &[&str]) -> Option<StateChange> {
    match tokens {
        ["execute", "function" | "procedure" | "on", ..] => None,
        ["execute", ..] => Some(StateChange::Unknown),
        ["create" | "replace" | "global" | "local" | "into", "temp" | "temporary", next, ..]
            if !matches!(*next, "from" | ";" | "," | "(") =>
        {
            Some(StateChange::Objects)
        }
        ["pg_temp", ".", ..] | ["with", "hold", ..] => Some(StateChange::Objects),
        _ => None,
    }
}

/// Returns the change by the statement at the start of `tokens`.
fn change_of_command(tokens: &[&str]) -> Option<StateChange> {
    match tokens {
        // A variable or a column with the name of a command.
        [_, ":" | "=" | "." | "[" | "end" | "else" | "when", ..] => None,
        ["set", "local" | "transaction" | "constraints" | "null" | "default", ..] => None,
        ["set" | "reset", "session", name @ ..] | ["set" | "reset", name @ ..] => Some(setting(name)),
        ["listen" | "prepare", ..] => Some(StateChange::Objects),
        ["unlisten" | "deallocate" | "drop" | "close" | "discard", ..] => Some(StateChange::Removal),
        ["load", library, ..] if *library == "%" || literal(library).is_some() => Some(StateChange::Process),
        _ => None,
    }
}

/// Returns the change by SET or RESET with these further tokens.
fn setting(tokens: &[&str]) -> StateChange {
    let name = match tokens {
        [prefix, ".", name, ";" | "=" | "to", ..] | [prefix, ".", name] if is_name(name) => {
            format!("{prefix}.{name}")
        }
        [_, ".", ..] | ["all" | "characteristics" | "xml", ..] => String::new(),
        ["authorization", ..] => "session_authorization".to_owned(),
        ["time", "zone", ..] => "timezone".to_owned(),
        ["schema", ..] => "search_path".to_owned(),
        ["names", ..] => "client_encoding".to_owned(),
        [name, ..] if is_name(name) => (*name).to_owned(),
        _ => return StateChange::AnySetting,
    };
    StateChange::Setting(name.replace('"', "").to_lowercase().into())
}

#[cfg(test)]
mod tests {
    use super::StateChange::{AnySetting, Objects, Process, Removal, Setting, Unknown};
    use super::*;

    #[test]
    fn changes_of_state_are_found_by_their_words() {
        let setting = |name: &str| Setting(name.into());
        for (text, expected) in [
            ("BEGIN NEW.updated_at = now(); RETURN NEW; END", vec![]),
            ("UPDATE t SET a = 1; INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET a = 2", vec![]),
            ("BEGIN SET LOCAL a.b = 1; PERFORM set_config('a.b', f(1, 2), TRUE); END", vec![]),
            ("-- SET a = 1;\nBEGIN RAISE 'set a.b = 1'; reset := 1; SELECT 1 INTO temp FROM t; END", vec![]),
            (
                "SELECT set_config('a.b', 'x', true), set_config('A.c'::text, 'x', false)",
                vec![setting("a.c")],
            ),
            ("SELECT set_config('a.b', 'x', $1), f(1, true)", vec![setting("a.b")]),
            ("SELECT set_config('app.' || name, 'x', false)", vec![setting("")]),
            ("SELECT set_config(name, 'x', false)", vec![AnySetting]),
            (
                "BEGIN IF a THEN SET SESSION a.b TO 1; ELSE RESET ROLE; END IF; END",
                vec![setting("a.b"), setting("role")],
            ),
            ("BEGIN EXECUTE 'UPDATE t ' || 'SET a = 1'; END", vec![Unknown]),
            ("BEGIN EXECUTE format('SET ROLE %I', name); END", vec![Unknown, setting("role")]),
            ("BEGIN q := $q$SET a.b = $q$ || v; EXECUTE q; END", vec![Unknown, setting("a.b")]),
            ("BEGIN EXECUTE 'SET ' || name || ' = 1'; END", vec![Unknown, AnySetting]),
            ("BEGIN CREATE TEMP TABLE t (); DROP TABLE t; END", vec![Objects, Removal]),
            ("BEGIN LOAD 'auto_explain'; END", vec![Process]),
            ("SELECT 'not closed", vec![Unknown]),
        ] {
            assert_eq!(Code::scan(text).changes, expected, "{text}");
        }
    }

    #[test]
    fn block_names_its_functions_and_relations() {
        let code =
            Code::scan("BEGIN IF (a) THEN PERFORM s.F(1) FROM v; UPDATE ONLY s.\"T\" SET a = 1; END IF; END");
        let expected = [(Access::Call, "f"), (Access::Read, "v"), (Access::Write, "T")];
        assert_eq!(code.objects, expected.map(|(access, name)| (access, Name::new(None, name))));
    }
}
