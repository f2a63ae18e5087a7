//! Replaces the changed relations in a schema cache, so that DDL does not assemble all tables again. Pure.
//!
//! The entry of a relation follows from its own rows, from the rows of its parents and children, and from the name of its schema. So
//! only the changed families are assembled, and their entries are copied into the last schema cache.
//!
//! Functions, types and roles are far fewer, and depend on each other. They are assembled together, if one of them has changed or may
//! depend on a changed relation. For example, a function asks for settings as soon as its table gets row security.
//!
//! The lists for the whole database may keep items of a dropped relation until the next whole assembly, which errs on the safe side.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::assemble::{Graph, OtherObjects, Parts, reachable, undirected};
use super::definition::Definition;
use super::loader::{Rows, definitions};
use super::process_tables;
use super::schema_cache::{Class, Image, ImagePatch, Key, Oid, Relation, Type};
use super::table_code::builtin_calls;

/// The objects that have changed since the last schema cache.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) relations: BTreeSet<Oid>,
    /// Other objects, or a property of a relation that they depend on.
    has_others: bool,
    /// All relations of that schema have other names now.
    pub(super) has_renamed_schema: bool,
}

impl Changes {
    /// Replaces the `stale` rows of a catalog by the `fresh` ones, and records the differences.
    pub(super) fn replace(&mut self, rows: &mut Rows, stale: Vec<Oid>, fresh: Rows) {
        for key in stale.into_iter().filter(|key| !fresh.contains_key(key)) {
            if let Some((_, old)) = rows.remove(&key) {
                self.note(key, Some(&old), None);
            }
        }
        for (key, new) in fresh.iter().filter(|(key, new)| rows.get(key) != Some(new)) {
            self.note(*key, rows.get(key).map(|(_, old)| old), Some(&new.1));
        }
        if rows.is_empty() {
            *rows = fresh;
        } else {
            rows.extend(fresh);
        }
    }

    fn note(&mut self, key: Oid, old: Option<&Definition>, new: Option<&Definition>) {
        for row in old.into_iter().chain(new) {
            self.has_others |= row.relation(key).is_none();
            self.relations.extend(row.relation(key));
            if let Definition::Parents(parents) = row {
                self.relations.extend(parents);
            }
        }
        match (old, new) {
            (Some(Definition::Relation(old)), Some(Definition::Relation(new))) => {
                self.has_others |= !old.has_outline_of(new)
            }
            (Some(Definition::Relation(_)), _) | (_, Some(Definition::Relation(_))) => self.has_others = true,
            (Some(Definition::Schema { name: old, .. }), Some(Definition::Schema { name, .. })) => {
                self.has_renamed_schema |= old != name
            }
            _ => {}
        }
    }
}

/// Returns these tables, and those that partitioning or inheritance connects with them.
pub(super) fn families(all: &[Rows], tables: impl IntoIterator<Item = Oid>) -> BTreeSet<Oid> {
    let edge = |(child, (_, row)): (&Oid, &(u128, Definition))| match row {
        Definition::Parents(parents) => Some((*child, parents.clone())),
        _ => None,
    };
    // All rows of a catalog are of one kind.
    let parents: Graph = all.iter().flat_map(|rows| rows.iter().map_while(edge)).collect();
    reachable(&undirected(&parents), tables)
}

/// Returns the rows of these relations, behind those of all schemas.
pub(super) fn rows_of(all: &[Rows], oids: &BTreeSet<Oid>) -> Vec<Rows> {
    let is_needed = |key: Oid, row: &Definition| {
        matches!(row, Definition::Schema { .. }) || row.relation(key).is_some_and(|oid| oids.contains(&oid))
    };
    let select = |rows: &Rows| {
        rows.iter()
            .filter(|(key, (_, row))| is_needed(**key, row))
            .map(|(key, row)| (*key, row.clone()))
            .collect()
    };
    all.iter().map(select).collect()
}

/// A schema cache that later changes can patch.
pub(super) struct KeptSchemaCache {
    pub(super) image: Arc<Image>,
    others: OtherObjects,
}

impl KeptSchemaCache {
    /// Assembles all rows. `settings`: the definitions that come from no catalog.
    pub(super) fn assemble(all: &[Rows], settings: &[Definition]) -> KeptSchemaCache {
        let (image, others) = Parts::assemble(definitions(all, settings), None).encode();
        KeptSchemaCache { image: Arc::new(image), others }
    }

    /// Returns the schema cache after the changes; `None` if it must be assembled. `changed`: [`rows_of`] their relations.
    pub(super) fn patch(
        self,
        all: &[Rows],
        settings: &[Definition],
        changes: &Changes,
        changed: &[Rows],
    ) -> Option<KeptSchemaCache> {
        let oids = &changes.relations;
        let old: BTreeMap<Oid, Relation> = oids
            .iter()
            .filter_map(|oid| Some((*oid, self.image.get(Key::Object(Class::Relation, *oid))?)))
            .collect();
        let mut patch = ImagePatch::new(&self.image);
        let mut new = Parts::assemble(definitions(changed, &[]), None);
        if changes.has_others
            || self.affects_others(&old, &new, changed)
            || process_tables::find(definitions(all, &[])) != self.image.get(Key::ProcessTables)
        {
            new = Parts::assemble(definitions(all, settings), Some(oids));
            let retyped = &self.others.relations_with_type_code ^ &new.others.relations_with_type_code;
            if !retyped.is_subset(oids) || self.others.have_table_code != new.others.have_table_code {
                return None;
            }
            patch.replace_part(&self.others.image, &new.others.image);
        } else {
            new.others = self.others;
        }
        match (self.image.get::<BTreeSet<Oid>>(Key::TableCalls), builtin_calls(new.relations.values())) {
            (Some(known), Some(added)) => patch.put(Key::TableCalls, &(&known | &added)),
            // The last code of users may be gone.
            (None, Some(_)) if builtin_calls(old.values()).is_none() => return None,
            _ => patch.remove(Key::TableCalls),
        }
        for (oid, relation) in &old {
            patch.remove(Key::Object(Class::Relation, *oid));
            patch.change_name(Class::Relation, &relation.name, |oids| oids.remove(oid));
        }
        for (oid, relation) in &new.relations {
            patch.put(Key::Object(Class::Relation, *oid), relation);
            patch.change_name(Class::Relation, &relation.name, |oids| oids.insert(*oid));
        }
        for (hash, keys) in &new.table_keys {
            patch.put(Key::TableKeys(*hash), keys);
        }
        Some(KeptSchemaCache { image: Arc::new(patch.finish()), others: new.others })
    }

    /// True if the parts of the changed relations may matter to a type, or to the list of settings.
    fn affects_others(&self, old: &BTreeMap<Oid, Relation>, new: &Parts, changed: &[Rows]) -> bool {
        let has_code = |oid: &Oid| self.image.get::<Type>(Key::Object(Class::Type, *oid)).is_some();
        let settings = |image: &Image| image.get::<BTreeSet<String>>(Key::CustomSettings).unwrap_or_default();
        old.values().any(|relation| relation.row_type.is_some())
            || definitions(changed, &[]).any(
                |(_, row)| matches!(row, Definition::Columns { types, .. } if types.iter().any(has_code)),
            )
            || !settings(&new.others.image).is_subset(&settings(&self.image))
    }
}

#[cfg(test)]
mod tests {
    use super::super::definition::{FunctionRow, Language, RelationRow};
    use super::super::schema_cache::Body;
    use super::*;
    use sql::Access;

    fn table(schema: Oid, name: &str) -> RelationRow {
        RelationRow { schema, name: name.to_owned(), kind: 'r', ..RelationRow::default() }
    }

    #[test]
    fn patched_schema_cache_equals_the_assembled_one() {
        use Definition::{Function, Parents, Relation};
        const TABLE: Oid = 20_000;
        let schema = |name: &str| (1, Definition::Schema { name: name.to_owned(), users: Vec::new() });
        let reader = FunctionRow {
            schema: 1,
            volatility: 'i',
            language: Language::Readable,
            body: Body { objects: [(Access::Read, TABLE)].into(), ..Body::default() },
            ..FunctionRow::default()
        };
        let mut all: [Rows; 4] = Default::default();
        all[0] = [(1, schema("a")), (2, schema("b"))].into();
        let mut schema_cache = KeptSchemaCache::assemble(&all, &[]);
        for (catalog, key, row, assembled_relations) in [
            (1, 10, Some(Relation(table(1, "old"))), 1),
            (1, 11, Some(Relation(table(2, "t"))), 1),
            (1, TABLE, Some(Relation(table(2, "read"))), 1),
            (1, 10, Some(Relation(table(1, "t"))), 1),
            (2, 11, Some(Parents(vec![10])), 2),
            (2, TABLE, Some(Parents(vec![11])), 3),
            (1, 11, Some(Relation(RelationRow { is_unlogged: true, ..table(2, "t") })), 3),
            (2, 11, None, 3),
            (3, 30_000, Some(Function(Box::new(reader))), 0),
            (1, TABLE, Some(Relation(RelationRow { has_row_security: true, ..table(2, "read") })), 2),
            (3, 30_000, None, 0),
            (1, 10, None, 1),
        ] {
            let step = format!("{key}: {row:?}");
            let mut changes = Changes::default();
            changes.replace(
                &mut all[catalog],
                vec![key],
                row.map(|row| (key, (1, row))).into_iter().collect(),
            );
            changes.relations = families(&all, changes.relations);
            assert_eq!(changes.relations.len(), assembled_relations, "{step}");
            schema_cache =
                schema_cache.patch(&all, &[], &changes, &rows_of(&all, &changes.relations)).unwrap();
            let whole = KeptSchemaCache::assemble(&all, &[]).image;
            assert_eq!(
                (&schema_cache.image.words, schema_cache.image.digest),
                (&whole.words, whole.digest),
                "{step}"
            );
        }
    }
}
