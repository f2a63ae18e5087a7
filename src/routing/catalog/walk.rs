//! Follows a statement through views, policies, triggers, cascades, defaults and functions. Pure.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use foldhash::HashSet;

use super::default_paths::MAX_PATH;
use super::effects::{Call, Declarations, Effects, UsedRelation, Via};
use super::function_versions::FunctionVersions;
use super::known_functions;
use super::node_functions::{fails_on_standby, is_node_specific};
use super::process_tables::{self, Reached};
use super::row_choice::{ANY_OPERATOR, RowChoice, TableKeys, has_no_ties};
use super::schema_cache::{
    Body, Class, FIRST_USER_OID, Function, Key, Oid, Relation, RelationKind, SchemaCache, Summary, Type,
    Volatility,
};
use super::scope::{GLOBAL_TEMPORARY_SCHEMA, NameScope, SearchPath, is_system_schema};
use sql::{
    Access, COMPUTED_NAME, Choice, Code, DdlCode, Events, Kind, Name, OrderedJoin, ParsedQuery,
    SettingGroups, StateChange, Statement,
};
use state::config::FunctionState;
use state::shm::{NameMask, TableId};

/// Lookups for one text, which take about 20 ms together. Code beyond them is unknown.
const MAX_STEPS: usize = 50_000;

/// Number of listed relations above which only those are added that keep a read from a standby.
const MAX_RELATIONS: usize = 1000;

/// A search path, and the schemas that the server really searches; `None`: any.
#[derive(Default, PartialEq, Eq, Hash)]
struct Path {
    settings: SearchPath,
    schemas: Option<Vec<String>>,
}

/// The chain of references from the statement to an object.
#[derive(Clone, Default)]
struct Origin {
    path: Rc<Path>,
    via: Via,
    /// The first function on the way.
    function: Option<Rc<Name>>,
    /// The way leads through a write.
    is_triggered: bool,
    /// The operator has declared that a function on the way leaves no state.
    is_stateless: bool,
    /// The operator has declared which tables an object on the way writes.
    has_known_writes: bool,
    /// A function on the way is declared IMMUTABLE, which also stands for the functions that it calls.
    is_immutable: bool,
}

impl Origin {
    fn in_code(&self) -> Origin {
        Origin { via: Via::Code, ..self.clone() }
    }

    /// Returns a name as the server would print it.
    fn shorten(&self, name: &Name) -> Name {
        let has_it = |schemas: &Vec<String>| schemas.iter().any(|it| Some(&**it) == name.schema.as_deref());
        if self.path.schemas.as_ref().is_none_or(has_it) { Name::new(None, &name.name) } else { name.clone() }
    }
}

/// An object that is still to be visited.
struct Step {
    class: Class,
    access: Access,
    oid: Oid,
    origin: Origin,
    /// Its name in the text of the statement.
    written_as: Option<Name>,
}

/// An object, and the parts of its origin that change its effects.
type Visit = (Class, Access, Oid, Rc<Path>, [bool; 5]);

pub(super) struct Walk<'a> {
    schema_cache: SchemaCache<'a>,
    scope: &'a NameScope,
    declared: &'a Declarations,
    effects: Effects,
    /// Breadth first, so that the objects of the text come first in the result.
    todo: VecDeque<Step>,
    seen: HashSet<Visit>,
    steps: usize,
    /// The text has FOR UPDATE or similar.
    locks_rows: bool,
    /// The text calls a function that returns a set, and so may repeat a key.
    repeats_rows: bool,
    /// A view, a policy or a function uses a relation.
    has_hidden_scan: bool,
    /// Some code may call any function of the database.
    may_call_any: bool,
    /// One of [`Effects::compared_functions`] is VOLATILE.
    has_volatile_code: bool,
    inexact: InexactScans,
}

/// Finds out whether a statement can reach an index or a storage that may miss rows.
#[derive(Default)]
struct InexactScans {
    /// [`Relation::inexact_operators`] of all its relations.
    of_relations: BTreeSet<Box<str>>,
    /// The statement uses one of these relations for more than inserting.
    is_scanned: bool,
    /// The operators that its texts name.
    operators: BTreeSet<Box<str>>,
    /// A stored tree has an operator of users. The tree does not have its name.
    has_unnamed_operator: bool,
}

impl InexactScans {
    fn add_relation(&mut self, relation: &Relation, access: Access) {
        self.of_relations.extend(relation.inexact_operators.iter().cloned());
        self.is_scanned |= !relation.inexact_operators.is_empty() && access != Access::Write(Events::INSERT);
    }

    fn is_possible(&self) -> bool {
        !self.of_relations.is_disjoint(&self.operators)
            || (self.is_scanned && (self.has_unnamed_operator || self.of_relations.contains(ANY_OPERATOR)))
    }
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        schema_cache: SchemaCache<'a>,
        scope: &'a NameScope,
        declared: &'a Declarations,
    ) -> Walk<'a> {
        let (todo, seen) = Default::default();
        Walk {
            schema_cache,
            scope,
            declared,
            effects: Effects::default(),
            todo,
            seen,
            steps: 0,
            locks_rows: false,
            repeats_rows: false,
            has_hidden_scan: false,
            may_call_any: false,
            has_volatile_code: false,
            inexact: InexactScans::default(),
        }
    }

    pub(super) fn run(mut self, query: &ParsedQuery) -> Effects {
        let origin = Origin { path: self.path(self.scope.path.clone()), ..Origin::default() };
        for statement in &query.statements {
            self.visit_statement(statement.run_statement(), &origin);
        }

        // Visit all that the statements reach. A visit may queue further objects.
        while let Some(step) = self.todo.pop_front() {
            let is_known = match step.class {
                Class::Relation => self.visit_relation(step),
                Class::Function | Class::Operator => self.visit_function(step),
                Class::Type => self.visit_type(&step).or(Some(())),
            };
            if is_known.is_none() {
                // For example a temporary function that a trigger calls.
                self.add_unknown_code(String::new());
            }
        }

        // Find out whether another plan could return other rows.
        let summary: Option<Summary> = self.schema_cache.get(Key::Summary);
        self.effects.comparisons = summary.unwrap_or_default().comparisons;
        for choice in query.statements.iter().flat_map(|it| &it.choices) {
            let found = self.examine_choice(choice, &origin.path);
            self.add_row_choice(found);
        }
        self.effects.is_key_lookup = self.is_key_lookup(query, &origin.path);
        if self.inexact.is_possible() {
            self.add_row_choice(RowChoice::ByExtension);
        }
        if self.steps > MAX_STEPS {
            self.add_row_choice(RowChoice::ByPlan);
            self.add_unknown_code("too many objects".to_owned());
        }

        // Add what follows from all objects together.
        let mut effects = self.effects;
        let reached = self.seen.iter().map(|&(_, access, oid, _, [_, is_triggered, is_stateless, ..])| {
            Reached { access, oid, is_triggered, is_stateless }
        });
        process_tables::add_effects(&mut effects, self.schema_cache, &reached);
        if self.may_call_any {
            add_any_function(&mut effects, summary);
        }
        effects.changed_settings |= effects.settings_left_by_code;
        if effects.depends_on != NameMask::NONE && summary.is_some_and(|it| it.has_event_triggers) {
            effects.depends_on = NameMask::ALL;
        }
        effects.may_leave_database |= summary.is_none_or(|it| it.has_links);
        if !self.has_volatile_code && effects.relations.iter().any(|it| it.via == Via::Text) {
            effects.compared_functions = FunctionVersions::default();
        }
        // The functions of a cursor run with the search path of each FETCH.
        effects.writes_any |= effects.writing_function.is_some()
            && query.statements.iter().any(|it| matches!(it.kind, Kind::Declare { .. }));
        effects.uses_time = query.reads_transaction_time || effects.time_reader.is_some();

        // Find out what happens to sequences.
        let is_update =
            |it: &Statement| it.kind == Kind::Update && it.events == Events::UPDATE && !it.sets_default;
        let only_updates = query.statements.iter().all(is_update)
            && effects.written.len() <= 1
            && !effects.calls.iter().any(|it| it.via == Via::Text && it.volatility.may_write());
        effects.sequences.generates = effects.sequences.may_advance && !only_updates;
        effects.sequences.may_advance |= effects.writes_any
            || effects.sequences.is_opaque
            || query.statements.iter().any(Statement::changes_definitions);

        effects.written.sort_unstable();
        effects.written.dedup();
        if effects.has_unread_code { effects.without_facts() } else { effects }
    }

    fn path(&mut self, settings: SearchPath) -> Rc<Path> {
        let role = settings.role.as_deref().unwrap_or_default();
        let may_be_former = settings
            .setting
            .as_ref()
            .is_some_and(|it| it.len() > MAX_PATH || self.schema_cache.is_former_path(role, it));
        if may_be_former {
            return Rc::new(Path { settings, schemas: None });
        }
        let schemas = settings.schemas().and_then(|listed| {
            let mut schemas = Vec::new();
            for schema in listed.into_iter().chain([GLOBAL_TEMPORARY_SCHEMA.to_owned()]) {
                if self.take_step() && self.schema_cache.may_use(role, &schema)? {
                    schemas.push(schema);
                }
            }
            if schemas.iter().all(|schema| schema != "pg_catalog") {
                schemas.insert(0, "pg_catalog".to_owned());
            }
            Some(schemas)
        });
        Rc::new(Path { settings, schemas })
    }

    /// Counts a lookup; returns whether it is within the limit.
    fn take_step(&mut self) -> bool {
        self.steps += 1;
        self.steps <= MAX_STEPS
    }

    /// Returns the objects that a name may mean. The first schema decides, except among overloads.
    fn resolve(&mut self, class: Class, name: &Name, path: &Path) -> Vec<Oid> {
        self.effects.depends_on |= NameMask::OTHER_OBJECTS;
        let schemas: Vec<Option<&str>> = match (&name.schema, &path.schemas) {
            (None, Some(schemas)) => schemas.iter().map(|schema| Some(&**schema)).collect(),
            (schema, _) => vec![schema.as_deref()],
        };
        let mut found = Vec::new();
        for schema in schemas {
            if (!found.is_empty() && matches!(class, Class::Relation | Class::Type)) || !self.take_step() {
                break;
            }
            if class == Class::Relation && schema != Some("pg_catalog") {
                self.effects.depends_on |=
                    schema.map_or(NameMask::ALL, |it| NameMask::of_relation(it, &name.name));
            }
            found.extend(self.schema_cache.named(class, schema, &name.name));
        }
        found
    }

    /// Queues the objects that a name may mean; returns whether there are any.
    fn push_name(&mut self, access: Access, name: &Name, origin: &Origin) -> bool {
        if access == Access::Operator {
            self.inexact.operators.insert(name.name.clone());
        }
        let found = self.resolve(class_of(access), name, &origin.path);
        for oid in &found {
            self.push(class_of(access), access, *oid, origin, (origin.via == Via::Text).then_some(name));
        }
        !found.is_empty()
    }

    fn push(&mut self, class: Class, access: Access, oid: Oid, origin: &Origin, written_as: Option<&Name>) {
        let ways = [
            origin.via == Via::Code,
            origin.is_triggered,
            origin.is_stateless,
            origin.has_known_writes,
            origin.is_immutable,
        ];
        if self.take_step() && self.seen.insert((class, access, oid, Rc::clone(&origin.path), ways)) {
            self.todo.push_back(Step {
                class,
                access,
                oid,
                origin: origin.clone(),
                written_as: written_as.cloned(),
            });
        }
    }

    fn visit_statement(&mut self, statement: &Statement, origin: &Origin) {
        self.locks_rows |= statement.row_locks;
        self.effects.server_inputs.add_statement(statement);
        for assignment in statement.assignments() {
            self.effects.changed_settings |= assignment.groups;
        }
        if may_run_any_code(statement) {
            self.may_call_any = true;
        }

        match &statement.kind {
            Kind::Lock { .. } => return,
            Kind::Declare { inner, .. } => self.visit_statement(inner, origin),
            Kind::Do | Kind::Other | Kind::Unknown => {
                self.effects.writes_any = true;
                self.effects.sequences.is_opaque = true;
            }
            // A FunctionCall message.
            Kind::Call if statement.functions.is_empty() => self.effects.sequences.is_opaque = true,
            _ => {}
        }

        for name in &statement.relations {
            // CREATE TABLE AS may read another table of the same name.
            let is_written = statement.events != Events::NONE && statement.written.contains(name);
            self.push_relation(
                if is_written { Access::Write(statement.events) } else { Access::Read },
                name,
                origin,
            );
        }

        for name in &statement.functions {
            // `date(x)` is a cast. An older server lacks the function that the grammar puts in the place of EXTRACT.
            let exists = self.push_name(Access::Call, name, origin)
                || self.push_name(Access::Type, name, origin)
                || (name.schema.as_deref() == Some("pg_catalog") && !self.schema_cache.own.is_empty());
            if !exists {
                if !name.in_temp_schema() {
                    self.effects.has_missing_name = true;
                    self.effects.missing_functions.push(name.clone());
                }
                self.add_call(name.clone(), Via::Text, Volatility::Volatile);
                self.add_unknown_code(format!("function {name}"));
            }
        }

        for (access, name) in &statement.mentions {
            self.push_name(*access, name, origin);
        }
        if let Some(code) = &statement.code {
            if code.reads_time || (statement.kind == Kind::Do && code.changes.contains(&StateChange::Unknown))
            {
                self.note_time(&Name::default(), origin);
            }
            self.note_unnamed_settings(code, || "DO block".to_owned());
            self.visit_code(code, &origin.in_code());
        }
        if statement.changes_definitions() && statement.creates_temp.is_empty() {
            statement.written.iter().for_each(|name| self.add_defined_table(name));
        }
    }

    fn examine_choice(&mut self, choice: &Choice, path: &Path) -> RowChoice {
        if !self.repeats_rows && choice.source.as_ref().is_some_and(|join| !join.tables.is_empty()) {
            self.effects.depends_on |= NameMask::KEYS;
        }
        if !self.repeats_rows && choice.source.as_ref().is_some_and(|join| self.is_unique(join, path)) {
            RowChoice::ByKey
        } else if choice.sorts_by_positions {
            RowChoice::ByPositions
        } else if choice.is_final_limit {
            RowChoice::AtLimit
        } else {
            RowChoice::ByPlan
        }
    }

    /// Returns [`Effects::is_key_lookup`]. Without an order, the proof that no rows tie shows that there is at most one row.
    ///
    /// Keys bound the rows of a join, but not its work. A plan that was made while the tables were empty is a nested loop over
    /// sequential scans, and takes quadratic time after an import. A subquery can be repeated in the same way. So only one table
    /// may be scanned, and only once.
    ///
    /// The result does not depend on [`NameMask::KEYS`], or each DROP INDEX would make all reads by key wait for a new
    /// schema cache. An outdated result cannot change an answer.
    fn is_key_lookup(&mut self, query: &ParsedQuery, path: &Path) -> bool {
        let Some(statement) = query.single().filter(|it| it.kind == Kind::Select) else { return false };
        // The scans of views, policies and functions are not in the text, so nothing is known about their conditions.
        !self.has_hidden_scan
            && !self.effects.reads_any
            && !self.repeats_rows
            && statement.scans.iter().flatten().map(|join| join.tables.len()).sum::<usize>() <= 1
            && statement.scans.iter().all(|scan| scan.as_ref().is_some_and(|join| self.is_unique(join, path)))
    }

    /// True if keys prove that no two rows of a join are equal in its order.
    fn is_unique(&mut self, join: &OrderedJoin, path: &Path) -> bool {
        let tables: Option<Vec<_>> = join.tables.iter().map(|name| self.keys_of(name, path)).collect();
        tables.is_some_and(|tables| has_no_ties(join, &tables, self.effects.comparisons))
    }

    fn add_row_choice(&mut self, choice: RowChoice) {
        self.effects.row_choice = self.effects.row_choice.max(choice);
    }

    /// Returns the keys of the one permanent table that a name in the text means.
    fn keys_of(&mut self, name: &Name, path: &Path) -> Option<TableKeys> {
        let [oid] = self.resolve(Class::Relation, name, path)[..] else { return None };
        let relation: Relation = self.schema_cache.object(Class::Relation, oid)?;
        let is_hidden = self.scope.temporary.binary_search(name).is_ok();
        if is_hidden {
            return None;
        }
        self.schema_cache.get(Key::TableKeys(relation.keys?))
    }

    /// Queues a relation that the text names.
    fn push_relation(&mut self, access: Access, name: &Name, origin: &Origin) {
        let is_write = access != Access::Read;
        let kind = if name.in_temp_schema() || self.scope.temporary.binary_search(name).is_ok() {
            self.effects.sequences.may_advance |= is_write;
            if self.scope.has_temporary_code {
                self.effects.sequences.is_opaque = true;
                self.effects.writes_any = true;
                self.effects.writing_function.get_or_insert_with(|| name.clone());
                self.may_call_any = true;
            }
            // The session also lists the permanent parents of its temporary tables. A path may put them last.
            let may_be_hidden =
                origin.path.settings.schemas().is_none_or(|all| all.iter().skip(1).any(|it| it == "pg_temp"));
            for oid in self.resolve(Class::Relation, name, &origin.path) {
                if may_be_hidden
                    || self
                        .schema_cache
                        .object(Class::Relation, oid)
                        .is_some_and(|it: Relation| it.has_children)
                {
                    self.push(Class::Relation, access, oid, origin, Some(name));
                }
            }
            RelationKind::Temporary
        } else if !is_write && name.schema.as_deref().is_some_and(is_system_schema) {
            RelationKind::Catalog
        } else if self.push_name(access, name, origin) {
            return;
        } else {
            self.effects.has_missing_name = true;
            self.effects.reads_any = true;
            self.effects.writes_any |= is_write;
            self.effects.sequences.may_advance |= is_write;
            RelationKind::Missing
        };

        self.effects.relations.push(UsedRelation { name: name.clone(), kind, ..UsedRelation::default() });
    }

    /// Counts a relation of DDL as written. A new one may hide those with the same name in other schemas.
    fn add_defined_table(&mut self, name: &Name) {
        if self.scope.temporary.binary_search(name).is_ok() {
            return;
        }
        let schemas = self.scope.path.schemas_of(name).unwrap_or_default();
        self.effects.written.extend(schemas.iter().map(|schema| TableId::new(schema, &name.name)));
        for oid in self.resolve(Class::Relation, &Name::new(None, &name.name), &Path::default()) {
            if self.take_step() {
                self.effects
                    .written
                    .extend(self.schema_cache.object(Class::Relation, oid).map(|it: Relation| it.table));
            }
        }
    }

    fn visit_relation(&mut self, Step { access, oid, origin, written_as, .. }: Step) -> Option<()> {
        let relation: Relation = self.schema_cache.object(Class::Relation, oid)?;
        let Relation { kind, table, is_unlogged, has_row_security, .. } = relation;
        let name = written_as.unwrap_or_else(|| origin.shorten(&relation.name));

        // The effects of the relation itself.
        if kind != RelationKind::Catalog {
            self.effects.depends_on |= relation.names;
        }
        self.effects.reads_any |= matches!(kind, RelationKind::Foreign | RelationKind::Catalog);
        if kind == RelationKind::Foreign {
            self.effects.foreign_source.get_or_insert_with(|| format!("table {name}").into());
        }
        self.effects.sequences.is_opaque |= &*relation.name.name == "pg_sequences";
        self.effects.shows_calls |= origin.function.is_some();
        self.has_hidden_scan |= origin.via != Via::Text;
        self.inexact.add_relation(&relation, access);
        self.effects.has_descendants |= relation.has_descendants;
        // A plan has several copies of the definition of a view.
        let column_bytes = if kind == RelationKind::View { 4096 } else { 512 };
        self.effects.plan_bytes += 16_384 + usize::from(relation.columns) * column_bytes;

        // The code that runs when it is read, locked or written.
        let is_visible_view = kind == RelationKind::View && origin.via != Via::Code;
        let inner = Origin {
            via: if is_visible_view { Via::View(name.clone()) } else { Via::Code },
            ..origin.clone()
        };
        self.visit_body(&relation.on_read, ("relation", &name), true, &inner);
        if self.locks_rows || self.effects.row_locks.is_some() || origin.function.is_some() {
            self.visit_body(&relation.on_lock, ("relation", &name), true, &inner);
        }
        if let Some(row_type) = relation.row_type {
            self.push(Class::Type, access, row_type, &origin.in_code(), None);
        }
        if let Access::Write(events) = access {
            self.effects.written_oids.push(oid);
            self.visit_write(&relation, events, &origin);
        }

        let is_plain = kind == RelationKind::Table && !is_unlogged && !has_row_security;
        if is_plain && self.effects.relations.len() >= MAX_RELATIONS {
            self.effects.reads_any = true;
        } else {
            self.effects.relations.push(UsedRelation {
                name,
                via: origin.via,
                kind,
                columns: relation.columns,
                table,
                is_unlogged,
                has_row_security,
            });
        }
        Some(())
    }

    fn visit_write(&mut self, relation: &Relation, events: Events, origin: &Origin) {
        self.effects.written.push(relation.table);
        self.note_writing_function(origin);
        let mut inner = Origin { is_triggered: true, ..origin.in_code() };
        self.push_dependents(&relation.name, false, &mut inner);
        for (_, body) in relation.on_write.iter().filter(|(of, _)| of.intersects(events)) {
            let path = if body.is_deferred { Rc::default() } else { Rc::clone(&inner.path) };
            self.visit_body(body, ("relation", &relation.name), true, &Origin { path, ..inner.clone() });
        }

        match relation.kind {
            RelationKind::View if relation.replaced | events != relation.replaced => {
                for (_, base) in relation.on_read.objects.iter().filter(|(access, _)| *access == Access::Read)
                {
                    self.push(Class::Relation, Access::Write(events), *base, &inner, None);
                }
            }
            RelationKind::Catalog if &*relation.name.name == "pg_settings" => {
                self.effects.add_state(StateChange::AnySetting, || "relation pg_settings".to_owned());
            }
            RelationKind::Foreign | RelationKind::Catalog => {
                self.effects.writes_any |= !inner.has_known_writes
            }
            _ => {}
        }
    }

    /// Queues the tables that the operator has declared as written by an object.
    fn push_dependents(&mut self, object: &Name, is_function: bool, origin: &mut Origin) {
        for dependent in self.declared.dependents(object, is_function) {
            origin.has_known_writes = true;
            let anywhere = Origin { path: Rc::default(), function: None, ..origin.clone() };
            self.push_name(Access::Write(Events::NONE), dependent, &anywhere);
        }
    }

    fn visit_function(&mut self, Step { access, oid, origin, written_as, .. }: Step) -> Option<()> {
        let function: Function = self.schema_cache.object(Class::Function, oid)?;
        if access == Access::Field && !function.takes_row {
            return Some(());
        }

        let name = match written_as {
            Some(name) if access == Access::Call => name,
            _ => origin.shorten(&function.name),
        };
        let via = if access == Access::Operator { Via::Code } else { origin.via.clone() };
        let is_builtin = function.name.schema.as_deref() == Some("pg_catalog");

        // The effects of the call itself.
        self.repeats_rows |= function.returns_set && origin.via == Via::Text;
        if is_builtin && &*name.name == "any_value" {
            self.add_row_choice(RowChoice::ByPlan);
        }
        if function.is_in_unknown_library && via != Via::Code && !function.volatility.may_write() {
            self.add_row_choice(RowChoice::ByExtension);
        }
        self.effects.reads_settings |= is_builtin && &*name.name == "current_setting";
        if is_builtin {
            self.effects.server_inputs.add_builtin_call(&name.name);
        }
        self.effects.built_in_settings |= function.built_in_settings;
        self.effects.changed_settings |= function.own_settings;
        self.note_unreplicated_data(&function, &name, &via, &origin);

        // Work out the origin of all that the function uses.
        let mut inner = origin.in_code();
        if !is_builtin {
            inner.function.get_or_insert_with(|| Rc::new(name.clone()));
        } else if known_functions::needs_primary(&name.name) {
            self.note_sequence_function(&name.name, &via, &origin);
            self.note_writing_function(&origin);
        } else if function.body.code.reads_time {
            return self.visit_clock(name, function.volatility, &origin);
        }
        // The session counts the advisory locks of the text itself.
        inner.is_stateless |= (is_builtin && via == Via::Text && name.name.contains("_advisory_"))
            || self.declared.has_state(&function.name, FunctionState::Stateless);
        if !origin.is_stateless && self.declared.has_state(&function.name, FunctionState::Stateful) {
            self.effects.add_state(StateChange::Process, || format!("function {}", name.name));
            inner.is_stateless = true;
        }
        if function.search_path.is_some() || function.role.is_some() {
            let SearchPath { setting, role } = origin.path.settings.clone();
            inner.path = self.path(SearchPath {
                setting: function.search_path.map(Rc::from).or(setting),
                role: function.role.map(Rc::from).or(role),
            });
        }

        self.push_dependents(&function.name, true, &mut inner);
        let may_write = function.volatility.may_write();
        inner.is_immutable |= function.volatility == Volatility::Immutable;
        self.effects.has_immutable_code |=
            function.volatility == Volatility::Immutable && !function.is_compiled;
        self.effects.shows_calls |= function.volatility == Volatility::StableUserDefined
            && (function.is_compiled || function.body.code.shows_calls);

        if function.version != 0 && !inner.is_stateless {
            self.effects.compared_functions.add(oid, function.version);
            self.has_volatile_code |= may_write;
        }

        // Follow its body.
        if function.is_opaque {
            self.add_unknown_tables(may_write, &inner);
        }
        self.visit_body(&function.body, ("function", &name), may_write, &inner);
        if !origin.is_immutable {
            self.add_call(name, via, function.volatility);
        }
        Some(())
    }

    /// Records a call whose result may not follow from the WAL, so that a standby could give another one.
    fn note_unreplicated_data(&mut self, function: &Function, name: &Name, via: &Via, origin: &Origin) {
        // What an audit trigger calls does not matter to the result of a read.
        if origin.is_triggered {
            return;
        }
        if *via == Via::Code && (is_node_specific(name) || fails_on_standby(name)) {
            self.effects.hidden_node_function.get_or_insert_with(|| name.clone());
        }
        // Dynamic SQL can name any table. A library counts as unknown code, too, but hardly reads the foreign tables of users.
        if function.body.code.changes.contains(&StateChange::Unknown)
            && !function.is_in_unknown_library
            && self.schema_cache.get(Key::Summary).is_some_and(|it: Summary| it.has_foreign_tables)
        {
            self.effects.foreign_source.get_or_insert_with(|| format!("function {name}").into());
        }
    }

    /// Visits `now()` or a similar function, which counts for the view or the function that calls it.
    fn visit_clock(&mut self, name: Name, volatility: Volatility, origin: &Origin) -> Option<()> {
        if origin.via != Via::Text {
            self.note_time(&name, origin);
        }
        self.add_call(name, origin.via.clone(), volatility);
        Some(())
    }

    /// Visits a type; `None` if it has no code. Values that are only read are not checked.
    fn visit_type(&mut self, step: &Step) -> Option<()> {
        let found: Type = self.schema_cache.object(Class::Type, step.oid)?;
        let origin = step.origin.in_code();
        if step.access != Access::Read {
            self.visit_body(
                &found.checks,
                ("domain", &Name::new(None, &step.oid.to_string())),
                true,
                &origin,
            );
        }
        found
            .casts
            .iter()
            .for_each(|cast| self.push(Class::Function, Access::Operator, *cast, &origin, None));
        found.parts.iter().for_each(|part| self.push(Class::Type, step.access, *part, &origin, None));
        Some(())
    }

    /// Visits the code of an object with this kind and name. `may_write`: the server would let it.
    fn visit_body(&mut self, body: &Body, (kind, name): (&str, &Name), may_write: bool, origin: &Origin) {
        let code = &body.code;
        if !origin.is_stateless {
            for change in code.changes.iter() {
                self.effects.add_state(change.clone(), || format!("{kind} {}", name.name));
            }
            self.note_unnamed_settings(code, || format!("{kind} {}", name.name));
        }
        if code.changes.contains(&StateChange::Unknown) || code.changes_definitions {
            self.add_unknown_tables(may_write, origin);
        }
        let is_temporary = |all: Vec<String>| all.first().is_some_and(|it| it == "pg_temp");
        if code.changes_definitions && origin.path.settings.schemas().is_some_and(is_temporary) {
            self.effects.add_state(StateChange::Objects, || format!("{kind} {}", name.name));
        }

        // Frequent code has DDL in a rare branch, for example for the partition of a new month. If each call counted, all
        // statements would keep waiting for checks that find nothing. A partition counts as its parent, and DDL next to
        // temporary objects is mostly about them. Checks find the rest.
        if !origin.is_triggered && !code.changes.contains(&StateChange::Objects) {
            self.effects.has_ddl |= code.changes_definitions;
            self.effects.changes_definitions |=
                code.changes_others || (code.changes_tables && !code.adds_partition);
        }

        if code.reads_time || code.changes.contains(&StateChange::Unknown) {
            self.note_time(name, origin);
        }
        if body.chooses_rows {
            self.add_row_choice(RowChoice::ByPlan);
        }
        if body.locks_rows {
            self.effects.row_locks.get_or_insert_with(|| origin.via.clone());
        }
        if body.reads_role_setting && origin.via != Via::Code {
            self.effects.role_setting.get_or_insert_with(|| origin.via.clone());
        }
        self.effects.has_unread_code |= body.is_unread;
        self.effects.may_leave_database |= body.changes_shared_objects;
        self.effects.has_login_command |= body.has_login_command;
        self.effects.is_time_dependent |= body.is_time_dependent;

        self.visit_code(code, origin);
        for (access, oid) in &body.objects {
            self.inexact.has_unnamed_operator |= *access == Access::Operator && *oid >= FIRST_USER_OID;
            self.push(class_of(*access), *access, *oid, origin, None);
        }
    }

    /// Pins the session if dynamic SQL may set a custom setting that matters, and that the query after unknown code would miss. That
    /// query tries the names that the database mentions, and those that the arguments suggest. They are not enough if the database
    /// also reads computed names, or has no name with the known beginning, so that the setting must be meant for the clients.
    fn note_unnamed_settings(&mut self, code: &Code, source: impl FnOnce() -> String) {
        if code.unnamed_settings.is_empty() {
            return;
        }
        self.effects.depends_on |= NameMask::OTHER_OBJECTS | NameMask::TABLE_CODE;
        let Some(known) = self.schema_cache.get::<Vec<String>>(Key::CustomSettings) else { return };
        let is_new = |prefix: &str| !prefix.is_empty() && !known.iter().any(|name| name.starts_with(prefix));
        if known.iter().any(|name| name == COMPUTED_NAME) || code.unnamed_settings.iter().any(|it| is_new(it))
        {
            self.effects.add_state(StateChange::Setting("".into()), source);
        } else {
            let prefixes = code.unnamed_settings.iter().filter(|prefix| !prefix.is_empty());
            self.effects.computed_prefixes.extend(prefixes.cloned());
        }
    }

    /// Follows the words of a source. Those that name no object are variables, columns or temporary tables.
    fn visit_code(&mut self, code: &Code, origin: &Origin) {
        self.effects.sets_locally |= code.sets_locally;
        self.effects.add_custom_settings(code);
        self.effects.server_inputs.add_code(code);
        self.effects.has_unstable_literal |= code.has_unstable_literal;
        self.effects.settings_left_by_code |= code.changed_settings;
        self.may_call_any |= code.changes.contains(&StateChange::Unknown);
        self.effects.changes_path |= code.changes_path;
        self.effects.changes_commits |= code.changes_commits || code.changes.contains(&StateChange::Unknown);
        for (access, name) in &code.objects {
            self.effects.writes_any |= self.scope.has_temporary_code && matches!(access, Access::Write(_));
            self.push_name(*access, name, origin);
        }
    }

    fn add_call(&mut self, name: Name, via: Via, volatility: Volatility) {
        if via == Via::Code && volatility == Volatility::Immutable {
            return;
        }
        // The overloads of a name are visited one after the other.
        match self.effects.calls.last_mut().filter(|call| call.name == name && call.via == via) {
            Some(call) => call.volatility = call.volatility.max(volatility),
            None => self.effects.calls.push(Call { name, via, volatility }),
        }
    }

    fn note_sequence_function(&mut self, name: &str, via: &Via, origin: &Origin) {
        let sequences = &mut self.effects.sequences;
        match name {
            "nextval" => {
                sequences.may_advance = true;
                sequences.names_sequence |= !origin.is_triggered || origin.function.is_some();
            }
            "lastval" | "currval" => {
                sequences.reads = true;
                sequences.is_opaque |= *via != Via::Text;
            }
            // They lock a sequence without taking a value, which would mislead `InfoQuery::OwnSequences`.
            "setval" => {
                sequences.may_advance = true;
                sequences.is_opaque = true;
            }
            "pg_sequence_last_value" | "pg_get_sequence_data" => sequences.is_opaque = true,
            _ => {}
        }
    }

    fn note_time(&mut self, object: &Name, origin: &Origin) {
        let reader = origin.function.as_deref().unwrap_or(object);
        self.effects.time_reader.get_or_insert_with(|| (origin.via.clone(), reader.clone()));
    }

    fn note_writing_function(&mut self, origin: &Origin) {
        if self.effects.writing_function.is_none() {
            self.effects.writing_function = origin.function.as_deref().cloned();
        }
    }

    fn add_unknown_tables(&mut self, may_write: bool, origin: &Origin) {
        self.effects.reads_any = true;
        self.effects.sequences.is_opaque = true;
        if may_write {
            self.effects.writes_any |= !origin.has_known_writes;
            self.note_writing_function(origin);
        }
    }

    fn add_unknown_code(&mut self, source: String) {
        self.may_call_any = true;
        self.effects.sequences.is_opaque = true;
        self.effects.reads_any = true;
        self.effects.writes_any = true;
        self.effects.add_state(StateChange::Unknown, || source);
    }
}

/// Adds the settings that matter for code that may call any function, and change settings.
fn add_any_function(effects: &mut Effects, summary: Option<Summary>) {
    // A statement that depends on no name does not wait for a current schema cache.
    let is_current = effects.depends_on.intersects(NameMask::OTHER_OBJECTS);
    let (built_in, has_time_literals) = match summary {
        Some(summary) if is_current => (summary.built_in_settings, summary.has_time_literals),
        _ => (SettingGroups::ALL, true),
    };
    effects.built_in_settings |= built_in;
    effects.settings_left_by_code |= SettingGroups::OTHER;
    if has_time_literals {
        effects.settings_left_by_code |= SettingGroups::TIMES;
    }
}

/// True if a statement may run code that its parse tree does not name.
fn may_run_any_code(statement: &Statement) -> bool {
    match statement.kind {
        Kind::Ddl => statement.ddl_code == DdlCode::Any,
        // A FunctionCall message has no name.
        Kind::Call => statement.functions.is_empty(),
        Kind::Do => statement.code.as_ref().is_some_and(|code| code.changes_definitions),
        Kind::Other | Kind::Unknown => true,
        _ => false,
    }
}

fn class_of(access: Access) -> Class {
    match access {
        Access::Call | Access::Field => Class::Function,
        Access::Read | Access::Write(_) => Class::Relation,
        Access::Operator => Class::Operator,
        Access::Type => Class::Type,
    }
}
