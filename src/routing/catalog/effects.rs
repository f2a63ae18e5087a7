//! What a statement does, including all code that it reaches. Every decision about a statement starts from this result.

use std::collections::BTreeSet;

use regex::Regex;

use super::function_versions::FunctionVersions;
use super::known_functions;
use super::row_choice::{Comparisons, RowChoice};
use super::schema_cache::{Oid, RelationKind, SchemaCache, Volatility};
use super::scope::{NameScope, SearchPath};
use super::server_inputs::ServerInputs;
use super::walk::Walk;
use sql::{
    Code, Kind, Name, ParsedQuery, SettingGroups, SettingReset, StateChange, StatementEffect,
    computes_with_parameter, is_placeholder, may_pass_parameter,
};
use state::config::{self, Config, FunctionState, Relationship};
use state::shm::{CommitLog, NameMask, Segment, TableId};

/// How a statement reaches an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Via {
    /// Its text names it.
    #[default]
    Text,
    /// The definition of this view names it, and the statement reads the view directly or through other views.
    View(Name),
    /// Through the body of a function, a policy, a trigger, a default, an operator or a cast.
    Code,
}

/// A relation that a statement reads or writes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UsedRelation {
    /// As in the text, or else with a schema only if `search_path` lacks that.
    pub name: Name,
    pub via: Via,
    pub kind: RelationKind,
    pub columns: u16,
    /// Its key in the commit log.
    pub table: TableId,
    /// True if the relation, or one of its partitions or children, is unlogged.
    pub is_unlogged: bool,
    pub has_row_security: bool,
}

/// A function that a statement calls. Immutable ones that only code calls are not listed.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    /// As in the text, or else with a schema only if `search_path` lacks that.
    pub name: Name,
    pub via: Via,
    /// The strictest one of the overloads that the name may mean.
    pub volatility: Volatility,
}

/// A change of the session state, and the code that makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftState {
    pub change: StateChange,
    /// For example "function f" or "relation v".
    pub source: Box<str>,
}

/// How a text uses the values that a connection keeps for `lastval()` and `currval()`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SequenceUse {
    /// The text may change these values.
    pub may_advance: bool,
    /// The text is meant to take a value, as an INSERT is. An UPDATE needs the keyword DEFAULT for that.
    pub generates: bool,
    /// The text calls `nextval` outside of the defaults of tables.
    pub names_sequence: bool,
    /// The text calls `lastval()` or `currval()`.
    pub reads: bool,
    /// The statements may use these values in a way that their text does not show.
    pub is_opaque: bool,
}

/// The effects of the statements of one text. Every branch of the code counts, whether it runs or not.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effects {
    /// The names that were looked up. Without any, the effects need no schema cache.
    pub depends_on: NameMask,
    /// No current schema cache was available, or `has_unread_code` is set. The other fields may be incomplete.
    pub lacks_facts: bool,
    /// The text reaches code that is too long for the schema cache.
    pub has_unread_code: bool,
    /// The text names an object that the schema cache lacks.
    pub has_missing_name: bool,
    /// The functions among these objects. They are also in `calls`, as volatile ones.
    pub missing_functions: Vec<Name>,
    pub relations: Vec<UsedRelation>,
    pub calls: Vec<Call>,
    /// The text may read tables other than `relations`.
    pub reads_any: bool,
    /// Tables in which it may change rows or definitions.
    pub written: Vec<TableId>,
    /// The relations whose rows it may change, so that their defaults may run.
    pub written_oids: Vec<Oid>,
    /// The text may write tables other than `written`.
    pub writes_any: bool,
    /// If it writes unknown tables, they may be in other databases.
    pub may_leave_database: bool,
    /// Its code may change what a login finds.
    pub has_login_command: bool,
    /// The first function that writes, locks rows, or uses a sequence or a large object.
    pub writing_function: Option<Name>,
    /// State that the code leaves on the connection, each change once. That of the text itself is not listed.
    pub states: Vec<LeftState>,
    /// The functions that a session compares with its server after the transaction, in case they were replaced directly there.
    /// Empty for a statement that names a relation and reaches no VOLATILE function: those are the frequent and cheap ones,
    /// which may be batched or prepared automatically.
    pub compared_functions: FunctionVersions,
    /// The code changes a setting until the end of the transaction.
    pub sets_locally: bool,
    /// The code may change `search_path` or the role.
    pub changes_path: bool,
    /// The code may change `synchronous_commit`.
    pub changes_commits: bool,
    /// A function that the text calls has DDL.
    pub has_ddl: bool,
    /// That DDL must count for all sessions before the call is confirmed.
    pub changes_definitions: bool,
    /// The first view (`Via::View`) or other object that uses the start time of the transaction.
    pub time_reader: Option<(Via, Name)>,
    /// The text or any code uses that time.
    pub uses_time: bool,
    pub server_inputs: ServerInputs,
    pub sequences: SequenceUse,
    /// A view or a policy locks rows.
    pub row_locks: Option<Via>,
    /// A view reads a setting that differs on a standby.
    pub role_setting: Option<Via>,
    /// The first function that needs the primary ([`super::node_functions`]), among those that functions and policies call.
    pub hidden_node_function: Option<Name>,
    /// The first object that may read a foreign table, for example "table far" or "function f".
    pub foreign_source: Option<Box<str>>,
    /// A view depends on the time, on the user or on random values.
    pub is_time_dependent: bool,
    /// The text calls a function in SQL or a procedural language that is declared IMMUTABLE. A kept plan would
    /// contain its result, and
    /// many such functions do read tables or settings.
    pub has_immutable_code: bool,
    /// A client could notice how often a plan calls one of its functions. The planner calls a stable function for its estimates,
    /// and a kept plan does not. That is harmless only if the function can be read, and depends on nothing but its arguments,
    /// the settings and the time.
    pub shows_calls: bool,
    /// For any of its texts and parameters; see [`Effects::row_choice_with`].
    pub row_choice: RowChoice,
    pub comparisons: Comparisons,
    /// The settings that its code can build into the plans that a server keeps.
    pub built_in_settings: SettingGroups,
    /// The settings that may have other values while it runs than at its start.
    pub changed_settings: SettingGroups,
    /// The settings that its code may change for later statements.
    pub settings_left_by_code: SettingGroups,
    /// The text or its code may ask for the value of a setting.
    pub reads_settings: bool,
    /// The custom settings that its code may set, even if only locally. An empty name stands for those that are computed.
    pub defined_settings: Vec<Box<str>>,
    /// Those of them that the same function also reads in a way that shows whether they exist.
    pub probed_settings: Vec<Box<str>>,
    /// [`Code::strict_reads`] of all its code.
    pub strict_reads: BTreeSet<Box<str>>,
    /// The settings that its code may reset.
    pub resets: BTreeSet<SettingReset>,
    /// The beginnings of the names of the custom settings that its dynamic SQL sets, unless `states` pins the session for them.
    pub computed_prefixes: BTreeSet<Box<str>>,
    /// One of its relations has partitions or children.
    pub has_descendants: bool,
    /// The text reads one row of a single table by a unique key. Whatever its values are, no plan does more than scan that table once.
    pub is_key_lookup: bool,
    /// Its code has a literal such as `'now'`. The planner reads that literal when it inlines the function.
    pub has_unstable_literal: bool,
    /// Estimate of the memory that its relations take in a plan on the server.
    pub plan_bytes: usize,
}

impl Effects {
    /// Returns the effects of a text. Pure.
    pub fn of(
        query: &ParsedQuery,
        scope: &NameScope,
        schema_cache: SchemaCache<'_>,
        declared: &Declarations,
    ) -> Effects {
        let effects = Walk::new(schema_cache, scope, declared).run(query);
        if !effects.changes_path || scope.path.schemas().is_none() {
            return effects;
        }
        // It is unknown which of the names are resolved after the change.
        let anywhere = NameScope { path: SearchPath::default(), ..scope.clone() };
        Walk::new(schema_cache, &anywhere, declared).run(query)
    }

    /// Returns the effects of unknown code, together with these.
    pub fn without_facts(mut self) -> Effects {
        self.lacks_facts = true;
        self.server_inputs = ServerInputs::ANY;
        self.compared_functions = FunctionVersions::default();
        self.row_choice = self.row_choice.max(RowChoice::ByPlan);
        self.built_in_settings = SettingGroups::ALL;
        self.changed_settings = SettingGroups::ALL;
        self.settings_left_by_code = SettingGroups::ALL;
        self.sequences = SequenceUse { may_advance: true, is_opaque: true, ..self.sequences };
        self.reads_any = true;
        self.writes_any = true;
        self.add_state(StateChange::Unknown, String::new);
        self
    }

    pub(super) fn add_state(&mut self, change: StateChange, source: impl FnOnce() -> String) {
        /// Number of states above which settings are not told apart.
        const MAX_STATES: usize = 32;
        let is_too_many = self.states.len() >= MAX_STATES && matches!(change, StateChange::Setting(_));
        let change = if is_too_many { StateChange::AnySetting } else { change };
        if self.states.iter().all(|known| known.change != change) {
            self.states.push(LeftState { change, source: source().into() });
        }
    }

    /// Adds the custom settings that a piece of code reads, defines and resets.
    pub(super) fn add_custom_settings(&mut self, code: &Code) {
        self.reads_settings |= code.reads_settings;
        self.strict_reads.extend(code.strict_reads.iter().cloned());
        self.resets.extend(code.resets.iter().cloned());
        let unnamed = (!code.unnamed_settings.is_empty()).then_some(StateChange::AnySetting);
        for change in code.changes.iter().chain(&code.local_changes).chain(&unnamed) {
            let name: Box<str> = match change {
                StateChange::Setting(name) if name.is_empty() || is_placeholder(name) => name.clone(),
                StateChange::AnySetting => "".into(),
                _ => continue,
            };
            if code.strict_reads.contains(&name) && !self.probed_settings.contains(&name) {
                self.probed_settings.push(name.clone());
            }
            if !self.defined_settings.contains(&name) {
                self.defined_settings.push(name);
            }
        }
    }

    /// Returns how the rows of one text depend on the plan. `types`: of its parameters, in the format of a Parse message.
    pub fn row_choice_with(&self, text: &[u8], types: &[u8]) -> RowChoice {
        self.row_choice.for_statement(text, types, self.comparisons)
    }

    /// True if a plan may contain the time at which it was built, or a custom setting of that time.
    #[inline]
    pub fn has_aging_plan(&self) -> bool {
        self.has_unstable_literal
            || (self.has_immutable_code && self.built_in_settings.intersects(SettingGroups::OTHER))
    }

    /// Returns the slots in the commit log with the commits that a read must see.
    pub fn commit_places(&self, segment: &Segment, dbname: &str) -> Vec<u64> {
        if self.reads_any {
            return CommitLog::places_of_unknown_read(dbname);
        }
        segment.commit_log.places_of_read(dbname, self.relations.iter().map(|relation| relation.table))
    }

    /// True if the text uses no table, no function and no time, as `SELECT 1`.
    pub fn is_constant(&self) -> bool {
        self.relations.is_empty() && self.calls.is_empty() && !self.reads_any && !self.uses_time
    }

    /// True if the text with these effects changes nothing that outlasts its session. Function lists do not count as a proof.
    pub(crate) fn proves_read(&self, query: &ParsedQuery) -> bool {
        let is_harmless = |call: &Call| match call.volatility {
            Volatility::VolatileBuiltin => known_functions::changes_nothing(&call.name.name),
            volatility => !volatility.may_write(),
        };
        query.effect <= StatementEffect::Reads
            // The prepared statement of such an EXECUTE is unknown.
            && !query.statements.iter().any(|it| matches!(it.kind, Kind::Execute(_)))
            && !(self.lacks_facts || self.has_missing_name || self.writes_any)
            && self.written.is_empty()
            && self.writing_function.is_none()
            && self.calls.iter().all(is_harmless)
    }

    /// True if the text with these effects only releases advisory locks and resets its session, as the pools of drivers do.
    pub fn only_unlocks(&self, query: &ParsedQuery) -> bool {
        let is_harmless = |call: &Call| match call.volatility {
            Volatility::VolatileBuiltin => known_functions::is_unlock(&call.name.name),
            volatility => volatility == Volatility::Immutable,
        };
        let is_reset = |kind: &Kind| {
            matches!(
                kind,
                Kind::CloseCursor(_)
                    | Kind::Unlisten(_)
                    | Kind::Discard
                    | Kind::Set { .. }
                    | Kind::Reset { .. }
                    | Kind::ResetAll
            )
        };
        query.statements.iter().all(|it| (it.is_lone_lock_call && !it.modifies) || is_reset(&it.kind))
            && !(self.lacks_facts || self.has_missing_name || self.reads_any || self.writes_any)
            && self.relations.is_empty()
            && self.writing_function.is_none()
            && self.calls.iter().all(is_harmless)
    }

    /// Returns the first state that the code is known to leave.
    pub(crate) fn expected_state(&self) -> Option<&LeftState> {
        self.states.iter().find(|state| state.change.is_expected())
    }

    /// Returns the first function of users that is not immutable.
    pub fn user_function(&self) -> Option<&Call> {
        self.calls
            .iter()
            .find(|call| matches!(call.volatility, Volatility::StableUserDefined | Volatility::Volatile))
    }

    /// True if a SELECT is known to leave nothing that could be committed, although it may call a function such as `random()`.
    pub fn only_computes(&self) -> bool {
        let is_harmless = |call: &Call| match (&*call.name.name, call.volatility) {
            ("nextval", _) => false,
            (name, Volatility::VolatileBuiltin) => {
                name == "pg_sleep" || known_functions::VALUE_GENERATORS.contains(&name)
            }
            (_, volatility) => !volatility.may_write(),
        };
        !self.lacks_facts
            && !self.writes_any
            && self.writing_function.is_none()
            && self.calls.iter().all(is_harmless)
    }

    /// True if it uses a relation of `pg_catalog` or `information_schema`.
    pub(crate) fn reads_catalog(&self) -> bool {
        self.relations.iter().any(|it| it.kind == RelationKind::Catalog)
    }

    /// True if the plan for the values of the client's parameters may have an error that a kept plan has only if a row gets there.
    /// `types`: the parameter types, in the format of a Parse message.
    pub fn may_skip_error(&self, text: &str, types: &[u8]) -> bool {
        let calls = |name: &str, least: Volatility| {
            self.calls.iter().any(|it| it.volatility >= least && it.name.name.eq_ignore_ascii_case(name))
        };
        computes_with_parameter(text, types, |name| calls(name, Volatility::Immutable))
            || (self.user_function().is_some()
                && may_pass_parameter(text, |name| calls(name, Volatility::StableUserDefined)))
    }

    /// Estimates its memory in bytes.
    pub fn memory(&self) -> usize {
        let items = self.relations.len() + self.calls.len() + self.states.len();
        items * (size_of::<UsedRelation>() + Name::MEMORY)
            + size_of_val(self.written.as_slice())
            + self.compared_functions.len() * size_of::<[u64; 2]>()
    }
}

/// What the operator has declared about code.
#[derive(Clone, Debug, Default)]
pub struct Declarations {
    /// `function_state_list`, as patterns for `schema.name`.
    states: Vec<(Regex, FunctionState)>,
    /// `dml_adaptive_object_relationship_list`: an object, whether it is a function, and a table that it writes.
    dependents: Vec<(Name, bool, Name)>,
}

impl Declarations {
    /// Reads the values of `function_state_list` and `dml_adaptive_object_relationship_list`, which were checked.
    pub fn new(states: &str, relationships: &str) -> Declarations {
        let pattern = |(name, state): (&str, FunctionState)| {
            let name = name.replace('.', "[.]").replace('*', ".*");
            Some((Regex::new(&format!("(^|[.]){name}$")).ok()?, state))
        };
        let name = |text: &str| match text.to_lowercase().rsplit_once('.') {
            Some((schema, name)) => Name::new(Some(schema.trim()), name.trim()),
            None => Name::new(None, &text.to_lowercase()),
        };
        let dependent = |item: Relationship| (name(&item.object), item.is_function, name(&item.dependent));
        Declarations {
            states: config::parse_function_states(states).into_iter().flatten().filter_map(pattern).collect(),
            dependents: config::parse_relationships(relationships)
                .into_iter()
                .flatten()
                .map(dependent)
                .collect(),
        }
    }

    /// Returns the declarations of a configuration.
    pub fn of(config: &Config) -> Declarations {
        Declarations::new(&config.function_state_list, &config.dml_adaptive_object_relationship_list)
    }

    /// True if `function_state_list` says this about the function.
    pub(super) fn has_state(&self, function: &Name, state: FunctionState) -> bool {
        self.states.iter().any(|(pattern, it)| *it == state && pattern.is_match(&function.to_string()))
    }

    /// Returns the tables that are written along with a table, or by a function.
    pub(super) fn dependents(&self, object: &Name, is_function: bool) -> impl Iterator<Item = &Name> {
        let is_meant =
            |it: &Name| it.name == object.name && (it.schema.is_none() || it.schema == object.schema);
        self.dependents
            .iter()
            .filter(move |(name, names_function, _)| *names_function == is_function && is_meant(name))
            .map(|(.., table)| table)
    }
}
