//! Finds the objects that code uses, and the session state that it may leave:
//! the body of an SQL or PL/pgSQL function, or a DO block.
//!
//! The grammar of PL/pgSQL is not available, so the words decide. Every branch counts, whether it runs or not. Calls are
//! not followed here (`catalog::effects`).

use std::collections::BTreeSet;
use std::ops::{BitOr, BitOrAssign};

use serde::{Deserialize, Serialize};

use super::computed_settings::{self, COMPUTED_NAME};
use super::setting_groups::{SettingGroups, may_be_time};
use super::setting_resets::SettingReset;
use super::statement::{Kind, Name, SetConfig, Statement, is_false};
use super::time_dependent::has_time_keyword;
use super::tokens::token_end;

/// Number of states in one piece of code above which settings are not told apart.
const MAX_ITEMS: usize = 64;
const SYNCHRONOUS_COMMIT: &str = "synchronous_commit";

/// Maximum number of names in one piece of code. With more, it is unknown code.
const MAX_OBJECTS: usize = 4096;

/// Words and literals that stand for the start time of the transaction.
const TIME_WORDS: [&str; 9] = [
    "current_date",
    "current_time",
    "current_timestamp",
    "localtime",
    "localtimestamp",
    "'now'",
    "'today'",
    "'tomorrow'",
    "'yesterday'",
];

/// Words by which code learns the value of a setting, or its role.
const SETTING_WORDS: [&str; 6] =
    ["current_role", "current_setting", "current_user", "pg_show_all_settings", "session_user", "show"];

/// Bytes to which the server shortens a name.
const MAX_NAME: usize = 63;

/// Maximum depth of `set_config` calls in each other; the arguments of each are searched.
const MAX_NESTED_CALLS: usize = 8;

/// Words after which a statement begins.
pub(super) const BEFORE_STATEMENT: [&str; 7] = ["", ";", "begin", "then", "else", "loop", "atomic"];

/// Keywords that often precede a parenthesis. Others only cost a lookup.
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
}

impl StateChange {
    /// True if the state must be expected, so that the code belongs on the primary.
    pub fn is_expected(&self) -> bool {
        *self > StateChange::Unknown
    }

    /// True if it may be that of `search_path` or of the role.
    pub fn may_change_path(&self) -> bool {
        match self {
            StateChange::Setting(name) => name.is_empty() || is_path_setting(name),
            change => *change == StateChange::AnySetting,
        }
    }

    /// Returns the groups of the settings that it may change.
    pub(crate) fn setting_groups(&self) -> SettingGroups {
        match self {
            StateChange::Setting(name) if !name.is_empty() => SettingGroups::of(name),
            StateChange::AnySetting => SettingGroups::ALL,
            // The literals of dynamic SQL show if it changes a setting of another group.
            StateChange::Setting(_) | StateChange::Unknown | StateChange::Process => SettingGroups::OTHER,
            StateChange::Removal | StateChange::Objects | StateChange::Lock => SettingGroups::NONE,
        }
    }

    /// True if it may be that of `synchronous_commit`.
    fn may_change_commits(&self) -> bool {
        matches!(self, StateChange::Setting(name) if &**name == SYNCHRONOUS_COMMIT)
            || *self == StateChange::AnySetting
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

/// True if a setting decides what names without a schema mean.
pub fn is_path_setting(name: &str) -> bool {
    matches!(name, "search_path" | "role" | "session_authorization")
}

/// A set of kinds of writes, with the bits of `pg_trigger.tgtype`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Events(u8);

impl Events {
    pub const NONE: Events = Events(0);
    pub const INSERT: Events = Events(4);
    pub const DELETE: Events = Events(8);
    pub const UPDATE: Events = Events(16);
    pub const TRUNCATE: Events = Events(32);
    /// INSERT, UPDATE and DELETE.
    pub const ROWS: Events = Events(4 | 8 | 16);

    /// Returns the events in a value of `tgtype`.
    pub fn of_trigger(bits: u8) -> Events {
        Events(bits & (Events::ROWS | Events::TRUNCATE).0)
    }

    pub fn intersects(self, other: Events) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for Events {
    type Output = Events;

    fn bitor(self, other: Events) -> Events {
        Events(self.0 | other.0)
    }
}

impl BitOrAssign for Events {
    fn bitor_assign(&mut self, other: Events) {
        self.0 |= other.0;
    }
}

/// How a statement uses a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    Call,
    Read,
    Write(Events),
    /// As `table.name`: a column, or a function that takes the row.
    Field,
    Operator,
    /// As the target of a cast.
    Type,
}

/// What a statement runs besides the functions and relations of its parse tree.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Code {
    /// Changes by the code itself, each once.
    pub changes: Vec<StateChange>,
    /// Words that may be names of objects.
    pub objects: BTreeSet<(Access, Name)>,
    /// The statement has DDL.
    pub changes_definitions: bool,
    /// The statement creates or alters a table, or changes privileges.
    pub changes_tables: bool,
    /// The statement has DDL other than `changes_tables` and the creation of an index or a sequence.
    pub changes_others: bool,
    /// The statement makes a table a partition or a child of another one.
    pub adds_partition: bool,
    /// The statement changes a setting until the end of the transaction.
    pub sets_locally: bool,
    /// The statement may change `search_path` or the role, at least until the end of the transaction.
    pub changes_path: bool,
    /// The statement may change `synchronous_commit`.
    pub changes_commits: bool,
    /// The statement uses the start time of the transaction without calling a function.
    pub reads_time: bool,
    /// The statement uses a cursor, or raises a notice or an error. So a client can tell how often it has run.
    pub shows_calls: bool,
    /// Custom settings that it reads or writes by name, and [`COMPUTED_NAME`] if it may read others.
    pub custom_settings: BTreeSet<Box<str>>,
    /// Its dynamic SQL may set custom settings for the session, of whose names only these beginnings are known, such as `app.`.
    /// An empty one stands for any name.
    pub unnamed_settings: BTreeSet<Box<str>>,
    /// The settings that it may change, at least until the end of the transaction.
    pub changed_settings: SettingGroups,
    /// The statement asks for the value of a setting, or for its role.
    pub reads_settings: bool,
    /// The changes of settings that end with the transaction or with the function.
    pub local_changes: BTreeSet<StateChange>,
    /// The patterns of the custom settings for which it may tell NULL from an empty value (`setting_reads.rs`).
    pub strict_reads: BTreeSet<Box<str>>,
    /// The custom settings that it reads somewhere without telling them apart.
    pub lenient_reads: BTreeSet<Box<str>>,
    pub resets: BTreeSet<SettingReset>,
    /// The statement has a literal that may be a time.
    pub has_time_literal: bool,
    /// The statement may have a literal such as `'now'`, whose value depends on when the server reads it.
    pub has_unstable_literal: bool,
}

impl Code {
    /// Reads SQL or PL/pgSQL.
    pub fn scan(text: &str) -> Code {
        let mut code = Code::default();
        let tokens = code.read(text);
        code.note_custom_settings(text);
        if code.changes.contains(&StateChange::Unknown) {
            code.read_literals(&tokens);
            code.unnamed_settings = computed_settings::unnamed_settings(&tokens);
        }
        code
    }

    /// Reads the little that the words of another procedural language tell. `source` is `None` if it is too long to be read.
    pub fn scan_other_language(language: &str, source: Option<&str>) -> Code {
        let mut code = Code::default();
        code.add(StateChange::Unknown);
        // These variables live as long as the server process, and any later session could read them.
        let has_word = |word: &str| {
            source.is_none_or(|text| {
                text.split(|it: char| !it.is_alphanumeric() && it != '_').any(|it| it == word)
            })
        };
        if (language.contains("perl") && has_word("_SHARED"))
            || (language.contains("python") && has_word("GD"))
        {
            code.add(StateChange::Process);
        }
        if let Some(source) = source {
            code.note_custom_settings(source);
            code.strict_reads.extend(code.custom_settings.iter().filter(|name| !name.is_empty()).cloned());
            code.unnamed_settings = computed_settings::unnamed_settings_in_strings(source);
        }
        code
    }

    /// Reads a piece of dynamic SQL, without its own literals.
    pub(super) fn of_piece(text: &str) -> Code {
        let mut code = Code::default();
        code.read(text);
        code
    }

    fn note_custom_settings(&mut self, text: &str) {
        let names: BTreeSet<Box<str>> = super::named_settings(text.as_bytes())
            .filter_map(|(name, is_certain)| is_certain.then_some(name))
            .collect();
        if names.len() > MAX_ITEMS || computed_settings::reads_computed_name(text) {
            self.custom_settings.insert(COMPUTED_NAME.into());
        }
        self.custom_settings.extend(names.into_iter().take(MAX_ITEMS));
    }

    /// True if a literal in the text may begin with CREATE, ALTER or DROP.
    pub fn has_ddl_literal(text: &[u8]) -> bool {
        let is_ddl =
            |word: &[u8]| [&b"create"[..], b"alter", b"drop"].iter().any(|it| word.eq_ignore_ascii_case(it));
        let parts = text.split(|byte| matches!(byte, b'\'' | b'$')).skip(1).map(<[u8]>::trim_ascii);
        parts.filter_map(|part| part.get(..part.iter().position(u8::is_ascii_whitespace)?)).any(is_ddl)
    }

    /// Returns code with only this change.
    pub(super) fn with_change(change: StateChange) -> Code {
        Code { changed_settings: change.setting_groups(), changes: vec![change], ..Code::default() }
    }

    /// Returns the code of a query or of expressions inside another command.
    pub(super) fn of_inner(inner: &Statement) -> Code {
        let settings = inner.set_config.iter().filter_map(StateChange::of_call);
        let lock = (inner.advisory.acquired > 0).then_some(StateChange::Lock);
        Code {
            changes: inner.state_changes().chain(settings).chain(lock).collect(),
            objects: inner.used_objects().map(|(access, name)| (access, name.clone())).collect(),
            reads_time: inner.reads_transaction_time,
            changes_commits: inner.allows_local_commits(),
            changed_settings: inner.assignments().fold(SettingGroups::NONE, |all, it| all | it.groups),
            ..Code::default()
        }
    }

    /// Adds all that other code does.
    pub fn merge(&mut self, other: &Code) {
        other.changes.iter().for_each(|change| self.add(change.clone()));
        other.objects.iter().for_each(|(access, name)| self.add_object(*access, name.clone()));
        self.changes_definitions |= other.changes_definitions;
        self.changes_tables |= other.changes_tables;
        self.changes_others |= other.changes_others;
        self.adds_partition |= other.adds_partition;
        self.sets_locally |= other.sets_locally;
        self.changes_path |= other.changes_path;
        self.changes_commits |= other.changes_commits;
        self.reads_time |= other.reads_time;
        self.shows_calls |= other.shows_calls;
        self.changed_settings |= other.changed_settings;
        self.reads_settings |= other.reads_settings;
        self.local_changes.extend(other.local_changes.iter().cloned());
        self.strict_reads.extend(other.strict_reads.iter().cloned());
        self.lenient_reads.extend(other.lenient_reads.iter().cloned());
        self.resets.extend(other.resets.iter().cloned());
        self.has_time_literal |= other.has_time_literal;
        self.has_unstable_literal |= other.has_unstable_literal;
        self.custom_settings.extend(other.custom_settings.iter().cloned());
        self.unnamed_settings.extend(other.unnamed_settings.iter().cloned());
    }

    /// Adds the change of a setting that ends with the transaction.
    pub fn add_local(&mut self, change: &StateChange) {
        self.sets_locally = true;
        let is_too_many = self.local_changes.len() >= MAX_ITEMS;
        self.local_changes.insert(if is_too_many { StateChange::AnySetting } else { change.clone() });
        self.changed_settings |= change.setting_groups();
        self.changes_path |= change.may_change_path();
        self.changes_commits |= change.may_change_commits();
    }

    /// Adds a change that outlasts the transaction.
    pub fn add(&mut self, change: StateChange) {
        self.changed_settings |= change.setting_groups();
        self.changes_path |= change.may_change_path();
        self.changes_commits |= change.may_change_commits();
        let is_too_many = self.changes.len() >= MAX_ITEMS && matches!(change, StateChange::Setting(_));
        let change = if is_too_many { StateChange::AnySetting } else { change };
        if !self.changes.contains(&change) {
            self.changes.push(change);
        }
    }

    fn add_object(&mut self, access: Access, name: Name) {
        if self.objects.len() < MAX_OBJECTS {
            self.objects.insert((access, name));
        } else {
            self.add(StateChange::Unknown);
        }
    }

    /// Adds what the text does outside of its literals, and returns its tokens.
    fn read(&mut self, text: &str) -> Vec<String> {
        let (owned, is_complete) = tokenize(text);
        // Names with Unicode escapes are not decoded.
        if !is_complete || text.contains("U&\"") || text.contains("u&\"") {
            self.add(StateChange::Unknown);
        }
        let tokens: Vec<&str> = owned.iter().map(String::as_str).collect();
        let mut previous = "";
        let mut rest = tokens.as_slice();
        let mut searched = 0;
        while let [token, after @ ..] = rest {
            let begins = BEFORE_STATEMENT.contains(&previous);
            if begins && matches!(*token, "create" | "alter" | "drop" | "grant" | "revoke") {
                self.changes_definitions = true;
                match rest {
                    ["create", "index" | "unique" | "sequence", ..] => {}
                    ["create" | "alter", "table" | "unlogged", ..] | ["grant" | "revoke", ..] => {
                        self.changes_tables = true
                    }
                    _ => self.changes_others = true,
                }
            }
            self.adds_partition |=
                matches!(rest, ["partition", "of", ..] | ["attach", "partition", ..] | ["inherits", "(", ..]);
            self.reads_time |= TIME_WORDS.iter().any(|word| token.eq_ignore_ascii_case(word));
            self.shows_calls |= matches!(*token, "open" | "fetch" | "move" | "raise" | "assert");
            self.reads_settings |= SETTING_WORDS.contains(&token.trim_matches('"'));
            self.has_time_literal |= literal(token).is_some_and(|text| may_be_time(&text));
            self.has_unstable_literal |=
                *token == "regrole" || literal(token).is_some_and(|text| has_time_keyword(text.as_bytes()));
            let change = match (token.trim_matches('"'), after) {
                ("set_config", _) if searched > MAX_NESTED_CALLS * tokens.len() => {
                    Some(StateChange::AnySetting)
                }
                ("set_config", ["(", arguments @ ..]) => {
                    let arguments = split_arguments(arguments);
                    searched += arguments.iter().map(|argument| argument.len() + 1).sum::<usize>();
                    let change = change_of_set_config(&arguments);
                    if is_local_call(&arguments) {
                        self.add_local(&change);
                        None
                    } else {
                        Some(change)
                    }
                }
                ("set", ["local", name @ ..]) if begins => {
                    self.add_local(&setting(name.strip_prefix(&["session"]).unwrap_or(name)));
                    None
                }
                _ if begins => change_of_words(rest).or_else(|| change_of_command(rest)),
                _ => change_of_words(rest),
            };
            if let Some(change) = change {
                self.add(change);
            }

            previous = token;
            rest = after;
        }
        tokens.split(|token| *token == ";").for_each(|statement| self.note_objects(statement));
        self.note_declarations(&tokens);
        self.note_reads(&tokens);
        self.note_resets(&tokens);
        self.note_operators(text);
        owned
    }

    /// Adds the types of variables: the checks of a domain run at each assignment.
    fn note_declarations(&mut self, tokens: &[&str]) {
        let sections = tokens
            .split(|token| *token == "declare")
            .skip(1)
            .filter_map(|block| block.split(|token| *token == "begin").next());
        for declaration in sections.flat_map(|section| section.split(|token| *token == ";")) {
            if let [_, "constant", rest @ ..] | [_, rest @ ..] = declaration
                && let Some((name, _)) = split_name(rest)
            {
                self.add_object(Access::Type, name);
            }
        }
    }

    /// Adds the names in one statement.
    pub(super) fn note_objects(&mut self, mut rest: &[&str]) {
        let is_upsert = rest.windows(2).any(|words| words == ["do", "update"]);
        let insert = if is_upsert { Events::INSERT | Events::UPDATE } else { Events::INSERT };
        // What a name after a comma or a parenthesis may be.
        let mut list = None;
        let mut before = ["", ""];
        while let [token, after @ ..] = rest {
            let access = match before {
                ["insert", "into"] | [_, "copy"] => Some(Access::Write(insert)),
                ["merge", "into"] => Some(Access::Write(Events::ROWS)),
                ["delete", "from"] => Some(Access::Write(Events::DELETE)),
                [_, "update"] => Some(Access::Write(Events::UPDATE)),
                ["materialized", "view"] => Some(Access::Write(Events::NONE)),
                ["truncate", "table"] | [_, "truncate"] => {
                    Some(*list.insert(Access::Write(Events::TRUNCATE)))
                }
                [_, "from" | "join" | "using" | "table"] => Some(*list.insert(Access::Read)),
                [_, "," | "("] => list,
                [":", ":"] | [_, "as"] => Some(Access::Type),
                [")", "."] => Some(Access::Call),
                [_, "."] => Some(Access::Field),
                _ => None,
            };
            let is_filler = matches!(*token, "only" | "concurrently")
                || (*token == "(" && matches!(access, Some(Access::Write(_))));
            if let Some((name, behind)) = split_name(rest)
                && !is_filler
            {
                let is_call = behind.first() == Some(&"(") && before[1] != "." && before[1] != "into";
                match access {
                    _ if is_call && NO_FUNCTIONS.contains(token) => {}
                    Some(access @ Access::Write(_)) => self.add_object(access, name),
                    _ if is_call => self.add_object(Access::Call, name),
                    Some(access) => self.add_object(access, name),
                    None => {}
                }
            }
            if !is_filler {
                before = [before[1], token];
            }
            rest = after;
        }
    }

    /// Adds all runs of the characters of operators, also those in literals and comments.
    fn note_operators(&mut self, text: &str) {
        let runs: BTreeSet<&str> = text.split(|letter| !"+-*/<>=~!@#%^&|`?".contains(letter)).collect();
        // A sign at the end usually belongs to the next number.
        for name in runs.into_iter().flat_map(|run| [run, run.trim_end_matches(['+', '-'])]) {
            if (1..=MAX_NAME).contains(&name.len()) {
                self.add_object(Access::Operator, Name::new(None, name));
            }
        }
    }

    /// Adds what the literals do if they are run as dynamic SQL.
    fn read_literals(&mut self, tokens: &[String]) {
        let mut is_executed = false;
        for token in tokens {
            if let Some(text) = literal(token) {
                let mut inner = Code::of_piece(&text);
                // Another literal that begins with SET is usually a part of an UPDATE.
                let is_meant = |change: &StateChange| match change {
                    StateChange::Setting(name) => is_executed || name.contains('.'),
                    StateChange::AnySetting => is_executed,
                    _ => true,
                };
                inner.changes.retain(is_meant);
                inner.changes_path &= inner.sets_locally;
                self.merge(&inner);
            }
            is_executed =
                token == "execute" || (is_executed && matches!(&**token, "format" | "concat" | "("));
        }
    }
}

impl Statement {
    /// True if it may change the catalog, by its own text.
    pub fn changes_definitions(&self) -> bool {
        let statement = self.run_statement();
        match statement.kind {
            Kind::Ddl | Kind::Unknown => true,
            // SELECT INTO; other writes in a query also list their table as a relation.
            Kind::Select => {
                statement.modifies
                    && (statement.events == Events::NONE
                        || statement.written.iter().any(|name| !statement.relations.contains(name)))
            }
            _ => statement.code.as_ref().is_some_and(|code| code.changes_definitions),
        }
    }

    /// True if its text may change `search_path` or the role, other than by a reset of all or by the end of a transaction.
    pub fn changes_path(&self) -> bool {
        let statement = self.run_statement();
        let is_meant = |call: &SetConfig| match call {
            SetConfig::Known { name, .. } | SetConfig::Unknown { name: Some(name), .. } => {
                is_path_setting(name)
            }
            SetConfig::Unknown { .. } => true,
        };
        match &statement.kind {
            Kind::Set { name, .. } | Kind::Reset { name } => is_path_setting(name),
            Kind::Unknown => true,
            _ => statement.set_config.iter().any(is_meant),
        }
    }

    /// True if its text may give `synchronous_commit` a value with which commits wait for no standby.
    pub fn allows_local_commits(&self) -> bool {
        let statement = self.run_statement();
        let is_local = |name: &str, value: &str| {
            name == SYNCHRONOUS_COMMIT && value != "on" && !value.starts_with("remote_")
        };
        let is_meant = |call: &SetConfig| match call {
            SetConfig::Known { name, value, .. } => is_local(name, value),
            SetConfig::Unknown { name, .. } => name.as_deref().is_none_or(|name| name == SYNCHRONOUS_COMMIT),
        };
        matches!(&statement.kind, Kind::Set { name, value: Some(value), .. } if is_local(name, value))
            || statement.set_config.iter().any(is_meant)
            || statement.code.as_ref().is_some_and(|code| code.changes_commits)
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

    /// Returns the names that may stand for code of which only the catalog knows.
    pub fn used_objects(&self) -> impl Iterator<Item = (Access, &Name)> {
        let statement = self.run_statement();
        // The parse tree tells what these calls do.
        let is_tracked = |name: &Name| {
            name.schema.as_deref().is_none_or(|schema| schema == "pg_catalog")
                && (&*name.name == "set_config"
                    || (name.name.starts_with("pg_") && name.name.contains("_advisory_")))
        };
        let calls = statement.functions.iter().filter(move |name| !is_tracked(name));
        let relations = statement.relations.iter().filter_map(|name| match name.schema.as_deref() {
            _ if matches!(statement.kind, Kind::Lock { .. }) => None,
            _ if statement.written.contains(name) => Some((Access::Write(statement.events), name)),
            Some("pg_catalog" | "information_schema") => None,
            _ => Some((Access::Read, name)),
        });
        let of_code = statement
            .code
            .iter()
            .flat_map(|code| &code.objects)
            .chain(&statement.mentions)
            .map(|(access, name)| (*access, name));
        calls.map(|name| (Access::Call, name)).chain(relations).chain(of_code)
    }
}

/// Returns the tokens without comments, with words in lower case, and whether the whole text could be read.
pub(super) fn tokenize(text: &str) -> (Vec<String>, bool) {
    let mut tokens = Vec::new();
    let mut at = 0;
    let mut marks = Vec::new();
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

pub(super) fn is_name(token: &str) -> bool {
    token.starts_with(|first: char| first.is_alphabetic() || first == '_' || first == '"')
        && !token.ends_with('\'')
}

/// Splits a name, with its schema if it has one, from the start of the tokens.
fn split_name<'a>(tokens: &'a [&'a str]) -> Option<(Name, &'a [&'a str])> {
    let (schema, name, rest) = match tokens {
        [_, ".", schema, ".", name, rest @ ..] | [schema, ".", name, rest @ ..] => {
            (Some(*schema), *name, rest)
        }
        [name, rest @ ..] => (None, *name, rest),
        [] => return None,
    };
    (is_name(tokens.first()?) && is_name(name))
        .then(|| (Name::new(schema.map(identifier).as_deref(), &identifier(name)), rest))
}

/// Returns an identifier as the server reads it: in lower case unless it has quotes, and shortened if it is too long.
pub fn identifier(text: &str) -> String {
    let quoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let mut name = quoted.map_or_else(|| text.to_ascii_lowercase(), |name| name.replace("\"\"", "\""));
    name.truncate(name.floor_char_boundary(MAX_NAME));
    name
}

/// Returns the content of a string literal.
pub(super) fn literal(token: &str) -> Option<String> {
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
pub(super) fn split_arguments<'a>(tokens: &'a [&'a str]) -> Vec<&'a [&'a str]> {
    let mut arguments = Vec::new();
    let mut from = 0;
    let mut depth = 0_usize;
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

/// True if `set_config` with these arguments certainly lasts only for the transaction.
pub(super) fn is_local_call(arguments: &[&[&str]]) -> bool {
    let is_true = |token: &str| token == "true" || literal(token).is_some_and(|text| !is_false(&text));
    matches!(arguments.get(2), Some([local] | [local, ":", ":", _]) if is_true(local))
}

fn change_of_set_config(arguments: &[&[&str]]) -> StateChange {
    let name = match arguments.first() {
        Some([name] | [name, ":", ":", _]) => literal(name),
        Some([prefix, "|", "|", ..]) => literal(prefix).filter(|it| it.contains('.')).map(|_| String::new()),
        _ => None,
    };
    name.map_or(StateChange::AnySetting, |name| StateChange::Setting(name.to_lowercase().into()))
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
        // DEALLOCATE may remove the statements that the connection keeps for other sessions.
        ["listen" | "prepare" | "deallocate", ..] => Some(StateChange::Objects),
        ["unlisten" | "drop" | "close" | "discard", ..] => Some(StateChange::Removal),
        ["load", library, ..] if *library == "%" || literal(library).is_some() => Some(StateChange::Process),
        _ => None,
    }
}

/// Returns the change by SET or RESET with these further tokens.
pub(super) fn setting(tokens: &[&str]) -> StateChange {
    let name = match tokens {
        [prefix, ".", name, ";" | "=" | "to", ..] | [prefix, ".", name] if is_name(name) => {
            format!("{prefix}.{name}")
        }
        [_, ".", ..] | ["all" | "characteristics", ..] => String::new(),
        ["xml", ..] => "xmloption".to_owned(),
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
        for (access, schema, name) in [
            (Access::Call, Some("s"), "f"),
            (Access::Read, None, "v"),
            (Access::Write(Events::UPDATE), Some("s"), "T"),
        ] {
            assert!(code.objects.contains(&(access, Name::new(schema, name))), "{name}: {code:?}");
        }
    }
}
