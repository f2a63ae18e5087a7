//! Finds the tables that keep session state under the ID of the server process, and the statements that depend on that. Pure.
//!
//! # Problem
//!
//! ```text
//! CREATE POLICY own ON notes USING (owner = (SELECT name FROM logins WHERE pid = pg_backend_pid()));
//! INSERT INTO logins VALUES (pg_backend_pid(), 'bob');
//! ```
//!
//! The row belongs to the server process, and no reset removes it. Whoever gets that connection next is Bob. So the INSERT counts
//! as [`StateChange::Process`]: Bob keeps the connection, and it is closed when he leaves. The reads of `notes` run on the
//! primary, like all that call `pg_backend_pid()` (`node_functions.rs`).
//!
//! # Which statements pin
//!
//! Far more code only records the ID, and a pin for that would turn pooling off. A *process table* is therefore a relation of users
//! that a stored function, view or policy reads with a condition `column = ID`. The ID is `pg_backend_pid()`, or a function that
//! calls it and uses no relation of users. A statement pins if it writes the ID into such a table:
//!
//! | The statement | Pins |
//! |---|---|
//! | inserts or updates, also in a function or through a view, and calls `pg_backend_pid()` | yes |
//! | inserts, and a default or a trigger of the process table fills in the ID | yes |
//! | writes another table, whose trigger inserts the ID | only if a policy looks it up; otherwise this is an audit trail |
//! | deletes, or writes a table that is searched by the ID of the transaction, too | no |

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::assemble::{Graph, reachable};
use super::definition::{Attachment, Attribute, Definition, FunctionRow, RelationRow};
use super::effects::Effects;
use super::schema_cache::{Body, Class, FIRST_USER_OID, Key, Oid, Relation, RelationKind, SchemaCache};
use super::tree_searches::Column;
use sql::{Access, CallUse, Events, Name, StateChange};
use state::shm::{NameMask, stable_hash};

/// The built-in function that returns the ID, and its OID.
const BACKEND_PID: &str = "pg_backend_pid";
const BACKEND_PID_OID: Oid = 2026;

/// Stands for all policies in a graph of objects.
const POLICIES: Oid = 0;

/// The value of [`Key::ProcessTables`].
pub(super) type ProcessTables = BTreeMap<Oid, ProcessTable>;

#[derive(Debug, PartialEq, Hash, Serialize, Deserialize)]
pub(super) struct ProcessTable {
    pub(super) name: Name,
    /// A default or a trigger puts the ID into new rows.
    is_filled: bool,
    /// A policy depends on a lookup in this table.
    guards_rows: bool,
}

/// An object that the walk over a statement has reached.
#[derive(Clone, Copy)]
pub(super) struct Reached {
    pub(super) access: Access,
    pub(super) oid: Oid,
    /// The way leads through a write.
    pub(super) is_triggered: bool,
    /// The operator has declared that a function on the way leaves no state.
    pub(super) is_stateless: bool,
}

/// Adds the effects that a statement with these objects has through process tables.
pub(super) fn add_effects(
    effects: &mut Effects,
    schema_cache: SchemaCache<'_>,
    objects: &(impl Iterator<Item = Reached> + Clone),
) {
    let calls = || objects.clone().filter(|it| it.oid == BACKEND_PID_OID && it.access == Access::Call);
    if calls().next().is_none() {
        return;
    }
    let has_own_call = calls().any(|it| !it.is_triggered);
    if has_own_call && !effects.written.is_empty() {
        // A new policy of any other table can turn one of these tables into a process table.
        effects.depends_on |= NameMask::OTHER_OBJECTS | NameMask::TABLE_CODE;
    }
    let Some(tables) = schema_cache.get::<ProcessTables>(Key::ProcessTables) else { return };

    // The write to the table behind a view is triggered, too, but it is no side effect.
    let is_table = |oid: &Oid| {
        schema_cache.object(Class::Relation, *oid).is_some_and(|it: Relation| it.kind != RelationKind::View)
    };
    let written_tables: BTreeSet<Oid> = effects.written_oids.iter().copied().filter(is_table).collect();
    let writes_id = |object: &Reached| {
        let (Access::Write(events), Some(table)) = (object.access, tables.get(&object.oid)) else {
            return false;
        };
        let inserts = events.intersects(Events::INSERT);
        match object.is_triggered {
            true if written_tables.len() > 1 => inserts && table.guards_rows,
            true if inserts => true,
            _ => {
                (inserts && table.is_filled)
                    || (has_own_call && events.intersects(Events::INSERT | Events::UPDATE))
            }
        }
    };
    let written = objects.clone().filter(|it| !it.is_stateless && writes_id(it)).map(|it| it.oid).min();
    if let Some(table) = written.and_then(|oid| tables.get(&oid)) {
        effects.add_state(StateChange::Process, || format!("process ID in {}", table.name.name));
    }
}

/// Returns the process tables among the rows of the catalogs; `None` if there are none.
pub(super) fn find<'a>(rows: impl Iterator<Item = (Oid, &'a Definition)> + Clone) -> Option<ProcessTables> {
    let builtin = IdFunctions { oids: [BACKEND_PID_OID].into(), names: [BACKEND_PID].into() };
    let has_call = |(_, row): (Oid, &Definition)| match row {
        Definition::Function(function) => builtin.are_called_by(&function.body),
        Definition::Attached { body, .. } => builtin.are_called_by(body),
        _ => false,
    };
    if !rows.clone().any(has_call) {
        return None;
    }
    let catalog = Catalog::of(rows);
    let ids = catalog.with_wrappers(builtin);

    // A search in a view is also one in the relations behind it that have a column with that name.
    let mut todo = catalog.searches(&ids);
    let mut seen = BTreeSet::new();
    let mut tables = ProcessTables::new();
    while let Some(search @ Search { relation, column, guards_rows }) = todo.pop() {
        if catalog.columns(relation).any(|it| it.name == column)
            && seen.insert(search)
            && let Some(row) = catalog.relations.get(&relation)
            && let Some(schema) = catalog.schemas.get(&row.schema)
        {
            let name = Name::new(Some(schema), &row.name);
            let table =
                tables.entry(relation).or_insert(ProcessTable { name, is_filled: false, guards_rows });
            table.guards_rows |= guards_rows;
            table.is_filled |= catalog.fills(relation, column, &ids);
            let behind =
                catalog.code_of(relation).filter(|it| it.is_view()).flat_map(|it| read_oids(it.body));
            todo.extend(behind.map(|relation| Search { relation, ..search }));
        }
    }
    (!tables.is_empty()).then_some(tables)
}

/// The functions that return the ID.
struct IdFunctions<'a> {
    oids: BTreeSet<Oid>,
    names: BTreeSet<&'a str>,
}

impl IdFunctions<'_> {
    fn are_called_by(&self, body: &Body) -> bool {
        // Calls are the first items of both sets.
        let oids = body.objects.iter().take_while(|(access, _)| *access == Access::Call);
        let names = body.code.objects.iter().take_while(|(access, _)| *access == Access::Call);
        oids.map(|(_, oid)| oid).any(|oid| self.oids.contains(oid))
            || names.map(|(_, name)| &*name.name).any(|name| self.names.contains(name))
    }
}

/// A relation that is searched by the ID, if it has a column with this hash of the name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Search {
    relation: Oid,
    column: u64,
    guards_rows: bool,
}

/// The code of a [`Definition::Attached`].
#[derive(Clone, Copy)]
struct Attached<'a> {
    kind: Attachment,
    events: Events,
    body: &'a Body,
}

impl Attached<'_> {
    fn is_view(&self) -> bool {
        self.kind == Attachment::Trigger && self.events == Events::NONE
    }
}

/// The rows of the catalogs, by OID and by name. A name stands for its objects in all schemas.
#[derive(Default)]
struct Catalog<'a> {
    schemas: BTreeMap<Oid, &'a str>,
    relations: BTreeMap<Oid, &'a RelationRow>,
    attributes: BTreeMap<Oid, &'a [Attribute]>,
    attached: BTreeMap<Oid, Vec<Attached<'a>>>,
    functions: BTreeMap<Oid, &'a FunctionRow>,
    /// Relations and functions.
    named: BTreeMap<&'a str, Vec<Oid>>,
}

impl<'a> Catalog<'a> {
    fn of(rows: impl Iterator<Item = (Oid, &'a Definition)>) -> Catalog<'a> {
        let mut catalog = Catalog::default();
        for (key, row) in rows {
            match row {
                Definition::Schema { name, .. } => _ = catalog.schemas.insert(key, name),
                Definition::Columns { attributes, .. } => _ = catalog.attributes.insert(key, attributes),
                Definition::Attached { relation, kind, events, body } => {
                    let code = Attached { kind: *kind, events: *events, body };
                    catalog.attached.entry(*relation).or_default().push(code);
                }
                Definition::Relation(relation) => {
                    catalog.relations.insert(key, relation);
                    catalog.named.entry(&relation.name).or_default().push(key);
                }
                Definition::Function(function) => {
                    catalog.functions.insert(key, function);
                    catalog.named.entry(&function.name).or_default().push(key);
                }
                _ => {}
            }
        }
        catalog
    }

    fn columns(&self, relation: Oid) -> impl Iterator<Item = &'a Attribute> + use<'a> {
        self.attributes.get(&relation).copied().unwrap_or_default().iter()
    }

    fn code_of(&self, relation: Oid) -> impl Iterator<Item = Attached<'a>> {
        self.attached.get(&relation).into_iter().flatten().copied()
    }

    fn named(&self, name: &str) -> &[Oid] {
        self.named.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns all code with the OID of its function or relation, and with its kind if it belongs to a relation.
    fn bodies(&self) -> impl Iterator<Item = (Oid, Option<Attached<'a>>, &'a Body)> {
        let attached =
            self.attached.iter().flat_map(|(oid, all)| all.iter().map(|it| (*oid, Some(*it), it.body)));
        self.functions.iter().map(|(oid, function)| (*oid, None, &function.body)).chain(attached)
    }

    /// Adds the functions that call `pg_backend_pid()`, and use no relation of users.
    fn with_wrappers(&self, builtin: IdFunctions<'a>) -> IdFunctions<'a> {
        let is_relation = |oid: &Oid| self.relations.contains_key(oid);
        let uses_relation = |body: &Body| {
            let names = body
                .code
                .objects
                .iter()
                .filter(|(access, _)| matches!(access, Access::Read | Access::Write(_)));
            body.objects.iter().any(|(_, oid)| is_relation(oid))
                || names.flat_map(|(_, name)| self.named(&name.name)).any(is_relation)
        };
        let is_wrapper = |it: &FunctionRow| builtin.are_called_by(&it.body) && !uses_relation(&it.body);
        let wrappers: Vec<_> = self.functions.iter().filter(|(_, function)| is_wrapper(function)).collect();
        let mut ids = builtin;
        for (oid, function) in wrappers {
            ids.oids.insert(*oid);
            ids.names.insert(&function.name);
        }
        ids
    }

    fn searches(&self, ids: &IdFunctions<'_>) -> Vec<Search> {
        let mut behind_policies = None;
        let mut searches = Vec::new();
        // Each tenant may have a copy of the same function, so a name is resolved only once.
        let mut by_name = BTreeSet::new();
        for (owner, attached, body) in self.bodies().filter(|(.., body)| ids.are_called_by(body)) {
            let is_policy = attached.is_some_and(|it| it.kind == Attachment::Policy);
            let mut guards_rows = || {
                is_policy || behind_policies.get_or_insert_with(|| self.behind_policies()).contains(&owner)
            };
            for found in &body.call_uses {
                if let CallUse::Search { column, function, tables } = found
                    && ids.names.contains(&**function)
                {
                    by_name.extend(
                        tables.iter().map(|it| (&**it, stable_hash(&column.as_str()), guards_rows())),
                    );
                }
            }
            for found in body.tree_searches.iter().filter(|it| ids.oids.contains(&it.function)) {
                let search = |relation: Oid, number: u32, guards_rows: bool| {
                    let column = self.columns(relation).find(|it| it.number == number)?.name;
                    Some(Search { relation, column, guards_rows })
                };
                match found.column {
                    Column::Own(number)
                        if is_policy && attached.is_some_and(|it| it.events == Events::NONE) =>
                    {
                        searches.extend(search(owner, number, false));
                    }
                    Column::Of(relation, number) if body.objects.contains(&(Access::Read, relation)) => {
                        searches.extend(search(relation, number, guards_rows()));
                    }
                    // Careful code joins its table with `pg_stat_activity`, because a later process may get the same ID.
                    Column::Other => {
                        let (column, guards_rows) = (stable_hash(&"pid"), guards_rows());
                        searches.extend(read_oids(body).map(|relation| Search {
                            relation,
                            column,
                            guards_rows,
                        }));
                    }
                    Column::Own(_) | Column::Of(..) => {}
                }
            }
        }
        for (name, column, guards_rows) in by_name {
            searches.extend(self.named(name).iter().map(|&relation| Search {
                relation,
                column,
                guards_rows,
            }));
        }
        searches
    }

    /// Returns the functions and views that any policy may reach.
    fn behind_policies(&self) -> BTreeSet<Oid> {
        let mut uses = Graph::new();
        for (owner, attached, body) in self.bodies() {
            let user = match attached {
                Some(Attached { kind: Attachment::Policy, .. }) => POLICIES,
                Some(code) if !code.is_view() => continue,
                _ => owner,
            };
            // The first object with a name stands for all of them, which keeps the graph small if there are many tenants.
            let named = body.code.objects.iter().filter_map(|(_, name)| self.named(&name.name).first());
            uses.entry(user).or_default().extend(named.chain(body.objects.iter().map(|(_, oid)| oid)));
        }
        for (first, others) in self.named.values().filter_map(|all| all.split_first()) {
            uses.entry(*first).or_default().extend(others);
        }
        let mut reached = reachable(&uses, [POLICIES]);
        reached.retain(|oid| self.functions.contains_key(oid) || self.code_of(*oid).any(|it| it.is_view()));
        reached
    }

    /// True if a default of the relation has the ID, or if one of its triggers assigns the ID to the column.
    fn fills(&self, relation: Oid, column: u64, ids: &IdFunctions<'_>) -> bool {
        let is_assignment = |found: &CallUse| {
            matches!(found, CallUse::Fill { column: name, function }
                if stable_hash(&name.as_str()) == column && ids.names.contains(&**function))
        };
        self.code_of(relation).filter(|it| it.events.intersects(Events::INSERT)).any(|code| match code.kind {
            Attachment::Expression => ids.are_called_by(code.body),
            Attachment::Policy | Attachment::ForeignKey => false,
            Attachment::Trigger | Attachment::InsteadTrigger => {
                let functions = code.body.objects.iter().filter_map(|(_, oid)| self.functions.get(oid));
                functions.flat_map(|function| &function.body.call_uses).any(is_assignment)
            }
        })
    }
}

/// Returns the relations of users that a stored tree reads.
fn read_oids(body: &Body) -> impl Iterator<Item = Oid> {
    body.objects
        .iter()
        .filter(|(access, oid)| *access == Access::Read && *oid >= FIRST_USER_OID)
        .map(|(_, oid)| *oid)
}
