//! Finds out whether DDL has let statements leave session state that the last schema cache did not show. Pure.
//!
//! Between DDL and the check that finds it, statements run with the old effects. If a function has begun to call
//! `set_config(…, false)`, the value stays on a pooled connection, and nobody knows which one. So the workers replace the
//! connections to that database. That costs logins, so it must not follow ordinary DDL.
//!
//! An object is *stateful* if any chain of references leads from it to code that may leave state. Names count in all schemas, and
//! triggers for all events, so this includes all that `walk` would find. A *fact* is one definition on such a chain, such as the
//! body of a function or a trigger of a table. Statements can only have gained state if there is a new fact:
//!
//! | DDL | Connections are replaced |
//! |---|---|
//! | a column, an index, or a function that leads to no state | no |
//! | a stateful function or trigger is dropped, or created again as it was | no |
//! | a stateful function with a new name | no: a statement with an unknown name waits for a check |
//! | an existing function, view or table gets stateful code, or other stateful code | yes |
//! | a new stateful object may hide one with the same name in another schema | yes, unless the DDL has passed through pgbalancer, as for each new tenant |
//! | code begins to search an existing table by the process ID ([`process_tables`]) | yes |
//! | a dropped object may have hidden a stateful one | yes |

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;

use super::assemble::{Graph, reachable};
use super::definition::Definition;
use super::schema_cache::{Body, Class, Oid, SchemaCache};
use super::{known_functions, process_tables};
use sql::{Access, Name, StateChange};
use state::shm::stable_hash;

/// The facts of one database, by the hash of their object's name. That survives DROP and CREATE, unlike an OID.
#[derive(Default)]
pub struct Facts {
    hashes: BTreeSet<(u64, u64)>,
    /// The objects that are not stateful, but have the name of one that is.
    namesakes: BTreeSet<Oid>,
}

/// The facts of a function or a relation, or those of all types, casts and operators under `None`.
type ObjectFacts = (Option<(Class, Name)>, BTreeSet<u64>);

/// The stateful objects of a new schema cache.
#[derive(Default)]
pub struct StatefulCode {
    objects: Vec<ObjectFacts>,
    namesakes: BTreeSet<Oid>,
}

/// What one definition contributes to an object.
struct Part<'a> {
    owner: Oid,
    row: &'a Definition,
    body: Option<&'a Body>,
    /// Further objects whose code the owner may run.
    uses: &'a [Oid],
}

impl StatefulCode {
    /// Examines the rows of the catalogs.
    pub(super) fn of(rows: &[(Oid, &Definition)]) -> StatefulCode {
        let parts: Vec<Part<'_>> = rows.iter().flat_map(|(key, row)| parts_of(key, row)).collect();
        let mut todo: Vec<Oid> = parts.iter().filter(|part| part.leaves_state()).map(|it| it.owner).collect();
        let process_tables = process_tables::find(rows.iter().copied()).unwrap_or_default().into_values();
        let process_tables =
            process_tables.map(|it| (Some((Class::Relation, it.name.clone())), [stable_hash(&it)].into()));
        if todo.is_empty() {
            return StatefulCode { objects: process_tables.collect(), ..StatefulCode::default() };
        }

        // Follow the references backwards, from the code that leaves state to all that may run it.
        let names: HashMap<Oid, _> =
            rows.iter().filter_map(|(key, row)| Some((*key, name_of(row)?))).collect();
        let mut users_by_oid: HashMap<Oid, Vec<Oid>> = HashMap::default();
        let mut users_by_name: HashMap<&str, Vec<Oid>> = HashMap::default();
        for part in &parts {
            part.oids().for_each(|oid| users_by_oid.entry(oid).or_default().push(part.owner));
            part.names().for_each(|name| users_by_name.entry(name).or_default().push(part.owner));
        }
        let mut stateful = BTreeSet::new();
        let mut stateful_names = BTreeSet::new();
        while let Some(oid) = todo.pop() {
            stateful.insert(oid);
            todo.extend(users_by_oid.remove(&oid).into_iter().flatten());
            if let Some((.., name)) = names.get(&oid) {
                stateful_names.insert(*name);
                todo.extend(users_by_name.remove(name).into_iter().flatten());
            }
        }

        // A table has the facts of its partitions, so that one more partition with the same triggers adds none.
        let mut schemas = BTreeMap::new();
        let mut parents = Graph::new();
        for (key, row) in rows {
            match row {
                Definition::Schema { name, .. } => _ = schemas.insert(*key, name.as_str()),
                Definition::Parents(oids) => _ = parents.insert(*key, oids.clone()),
                _ => {}
            }
        }
        let mut facts: BTreeMap<Oid, BTreeSet<u64>> = BTreeMap::new();
        for part in parts.iter().filter(|part| stateful.contains(&part.owner)) {
            let used: Vec<Oid> = part.oids().filter(|oid| stateful.contains(oid)).collect();
            let is_on_chain =
                part.leaves_state() || !used.is_empty() || part.names().any(|it| stateful_names.contains(it));
            if is_on_chain && !matches!(part.row, Definition::Parents(_)) {
                let hash = part.hash(&used);
                for owner in reachable(&parents, [part.owner]) {
                    facts.entry(owner).or_default().insert(hash);
                }
            }
        }
        for (key, row) in rows {
            // Policies apply only with row security.
            if let Definition::Relation(relation) = row
                && relation.has_row_security
            {
                facts.entry(*key).and_modify(|facts| _ = facts.insert(0));
            }
        }

        // An object without a known schema is a temporary one, which only its own session uses.
        let describe = |(oid, facts): (Oid, BTreeSet<u64>)| match names.get(&oid) {
            Some((class @ (Class::Function | Class::Relation), schema, name)) => {
                Some((Some((*class, Name::new(Some(schemas.get(schema)?), name))), facts))
            }
            Some((_, schema, _)) => schemas.contains_key(schema).then_some((None, facts)),
            None => None,
        };
        let is_namesake = |(oid, (_, schema, name)): (&Oid, &(Class, Oid, &str))| {
            (stateful_names.contains(name) && !stateful.contains(oid) && schemas.contains_key(schema))
                .then_some(*oid)
        };
        StatefulCode {
            objects: facts.into_iter().filter_map(describe).chain(process_tables).collect(),
            namesakes: names.iter().filter_map(is_namesake).collect(),
        }
    }

    /// True if statements that have relied on the `old` schema cache may have left state unnoticed. `known` are the facts of that
    /// schema cache. `is_announced`: DDL has passed through pgbalancer since.
    pub fn exceeds(&self, known: &Facts, old: SchemaCache<'_>, is_announced: bool) -> bool {
        let was_reachable = |(class, name): &(Class, Name)| {
            old.own.is_empty()
                || !old.named(*class, name.schema.as_deref().filter(|_| is_announced), &name.name).is_empty()
        };
        let has_gained = |(object, facts): &ObjectFacts| {
            let owner = stable_hash(object);
            facts.iter().any(|fact| !known.hashes.contains(&(owner, *fact)))
                && object.as_ref().is_none_or(was_reachable)
        };
        self.objects.iter().any(has_gained)
            || (!self.objects.is_empty() && !known.namesakes.is_subset(&self.namesakes))
    }

    /// Returns what the comparison with the next schema cache needs.
    pub fn into_facts(self) -> Facts {
        let mut hashes = BTreeSet::new();
        for (object, facts) in &self.objects {
            let owner = stable_hash(object);
            hashes.extend(facts.iter().map(|fact| (owner, *fact)));
        }
        Facts { hashes, namesakes: self.namesakes }
    }
}

impl<'a> Part<'a> {
    fn oids(&self) -> impl Iterator<Item = Oid> {
        let of_body = self.body.into_iter().flat_map(|body| &body.objects).map(|(_, oid)| oid);
        of_body.chain(self.uses).copied()
    }

    fn names(&self) -> impl Iterator<Item = &'a str> {
        self.body.into_iter().flat_map(|body| &body.code.objects).map(|(_, name)| &*name.name)
    }

    /// True if the definition leaves state by itself, or through an object of PostgreSQL.
    fn leaves_state(&self) -> bool {
        let is_state = |change: &StateChange| *change != StateChange::Removal;
        let is_stateful_builtin = |(access, name): &(Access, Name)| match access {
            Access::Call => known_functions::by_name(&name.name).is_some_and(|it| is_state(&it)),
            Access::Write(_) => &*name.name == "pg_settings",
            _ => false,
        };
        matches!(self.row, Definition::Function(function) if function.change_by_language().is_some_and(|it| is_state(&it)))
            || self.body.is_some_and(|body| {
                body.code.changes.iter().any(is_state)
                    || body.code.objects.iter().any(is_stateful_builtin)
                    || body.objects.iter().any(|(_, oid)| known_functions::STATEFUL_OIDS.contains(oid))
            })
    }

    /// Returns a hash of all that decides which state the definition leads to. `used`: its stateful objects.
    fn hash(&self, used: &[Oid]) -> u64 {
        let body = postcard::to_vec(&self.body).unwrap_or_default();
        match self.row {
            Definition::Attached { events, .. } => stable_hash(&(body, events)),
            Definition::Function(it) => {
                stable_hash(&(body, &it.search_path, &it.role, it.definer, it.only_argument))
            }
            Definition::Operator { .. } | Definition::Cast { .. } => stable_hash(&(self.owner, used)),
            _ => stable_hash(&(body, used)),
        }
    }
}

/// Returns the class, the schema and the name of an object that has a name.
fn name_of(row: &Definition) -> Option<(Class, Oid, &str)> {
    match row {
        Definition::Relation(it) => Some((Class::Relation, it.schema, &it.name)),
        Definition::Function(it) => Some((Class::Function, it.schema, &it.name)),
        Definition::Type { schema, name, .. } => Some((Class::Type, *schema, name)),
        Definition::Operator { schema, name, .. } => Some((Class::Operator, *schema, name)),
        _ => None,
    }
}

/// Returns the objects to which the row with this key gives code.
fn parts_of<'a>(key: &'a Oid, row: &'a Definition) -> Vec<Part<'a>> {
    let part = |owner: Oid, body: Option<&'a Body>, uses: &'a [Oid]| Part { owner, row, body, uses };
    let one = std::slice::from_ref;
    match row {
        Definition::Function(function) => vec![part(*key, Some(&function.body), &[])],
        Definition::Attached { relation, body, .. } => vec![part(*relation, Some(body), &[])],
        Definition::DomainCheck { domain, body } => vec![part(*domain, Some(body), &[])],
        Definition::Columns { types, .. } => vec![part(*key, None, types)],
        Definition::Relation(relation) if relation.kind == 'c' => {
            vec![part(relation.row_type, None, one(key))]
        }
        Definition::Parents(parents) => parents.iter().map(|parent| part(*parent, None, one(key))).collect(),
        Definition::Type { base, array, default, .. } => {
            vec![part(*key, Some(default), one(base)), part(*array, None, one(key))]
        }
        Definition::Operator { function, .. } => vec![part(*key, None, one(function))],
        Definition::Cast { types, function, .. } => types.map(|it| part(it, None, one(function))).into(),
        _ => Vec::new(),
    }
}
