//! Replaces the changed relations in a model, so that DDL for one table does not assemble all others again. Pure.
//!
//! The rows of these relations are assembled alone, and their entries are copied into the last model. That is exact only for a
//! relation that depends on no other object. Partitions and their parents, foreign tables, and columns of types with code
//! need a whole assembly, as do all other kinds of objects.
//!
//! The lists for the whole database may keep items of a dropped relation until then, which errs on the safe side.

use std::collections::BTreeSet;

use super::assemble::assemble;
use super::definition::Definition;
use super::loader::Rows;
use super::model::{Class, Image, ImagePatch, Key, Oid, Relation, RelationKind, Type};
use super::row_choice::TableKeys;
use super::table_code::builtin_calls;

/// The objects that have changed since the last model.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) relations: BTreeSet<Oid>,
    /// Other objects, or the parents of a table.
    pub(super) has_others: bool,
}

impl Changes {
    /// Replaces the `stale` rows of a catalog by the `fresh` ones, and records the differences.
    pub(super) fn replace(&mut self, rows: &mut Rows, stale: Vec<Oid>, fresh: Rows) {
        for key in stale.into_iter().filter(|key| !fresh.contains_key(key)) {
            if let Some((_, old)) = rows.remove(&key) {
                self.note(key, &old);
            }
        }
        for (key, new) in fresh.iter().filter(|(key, new)| rows.get(key) != Some(new)) {
            self.note(*key, &new.1);
            if let Some((_, old)) = rows.get(key) {
                self.note(*key, old);
            }
        }
        if rows.is_empty() {
            *rows = fresh;
        } else {
            rows.extend(fresh);
        }
    }

    fn note(&mut self, key: Oid, row: &Definition) {
        self.has_others |= row.relation(key).is_none() || matches!(row, Definition::Parents(_));
        self.relations.extend(row.relation(key));
    }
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

/// Returns the model after a change of these relations; `None` if it must be assembled. `rows`: see [`rows_of`].
pub(super) fn patch(model: &Image, rows: &[Rows], oids: &BTreeSet<Oid>) -> Option<Image> {
    let rows = rows.iter().flatten().map(|(key, (_, row))| (*key, row));
    let has_code = |oid: &Oid| model.get::<Type>(Key::Object(Class::Type, *oid)).is_some();
    let uses_others = rows.clone().any(|(_, row)| match row {
        Definition::Columns { types, .. } => types.iter().any(has_code),
        _ => matches!(row, Definition::Parents(_)),
    });
    let part = assemble(rows);
    let old = relations(model, oids);
    let new = relations(&part, oids);
    let affects_others =
        |it: &Relation| it.has_children || it.row_type.is_some() || it.kind == RelationKind::Foreign;
    let settings = |image: &Image| image.get::<BTreeSet<String>>(Key::CustomSettings);
    if uses_others
        || old.iter().chain(&new).any(|(_, it)| affects_others(it))
        || !settings(&part)?.is_subset(&settings(model)?)
    {
        return None;
    }
    let mut patch = ImagePatch::new(model);
    match (model.get::<BTreeSet<Oid>>(Key::TableCalls), part.get::<BTreeSet<Oid>>(Key::TableCalls)) {
        (Some(known), Some(added)) => patch.put(Key::TableCalls, &(&known | &added)),
        // The last code of users may be gone.
        (None, Some(_)) if builtin_calls(old.iter().map(|(_, it)| it)).is_none() => return None,
        _ => patch.remove(Key::TableCalls),
    }
    for (oid, relation) in &old {
        patch.remove(Key::Object(Class::Relation, *oid));
        patch.change_name(Class::Relation, &relation.name, |oids| oids.remove(oid));
    }
    for (oid, relation) in &new {
        patch.put(Key::Object(Class::Relation, *oid), relation);
        patch.change_name(Class::Relation, &relation.name, |oids| oids.insert(*oid));
        if let Some(key) = relation.keys.map(Key::TableKeys) {
            patch.put(key, &part.get::<TableKeys>(key)?);
        }
    }
    Some(patch.finish())
}

fn relations(image: &Image, oids: &BTreeSet<Oid>) -> Vec<(Oid, Relation)> {
    oids.iter().filter_map(|oid| Some((*oid, image.get(Key::Object(Class::Relation, *oid))?))).collect()
}

#[test]
fn patched_model_equals_the_assembled_one() {
    use super::definition::RelationRow;

    let schema = |name: &str| (1, Definition::Schema { name: name.to_owned(), users: Vec::new() });
    let table = |schema, name: &str| {
        (
            1,
            Definition::Relation(RelationRow {
                schema,
                name: name.to_owned(),
                kind: 'r',
                ..RelationRow::default()
            }),
        )
    };
    let whole = |all: &[Rows]| assemble(all.iter().flatten().map(|(key, (_, row))| (*key, row)));
    let mut all: [Rows; 3] = [
        [(1, schema("a")), (2, schema("b"))].into(),
        [(10, table(1, "old")), (11, table(2, "t")), (12, table(1, "dropped"))].into(),
        Rows::new(),
    ];
    let model = whole(&all);
    let mut changes = Changes::default();
    changes.replace(
        &mut all[1],
        vec![10, 11, 12],
        [(10, table(1, "t")), (11, table(2, "t")), (13, table(2, "new"))].into(),
    );
    let oids = changes.relations;
    assert_eq!(oids, [10, 12, 13].into());
    let patched = patch(&model, &rows_of(&all, &oids), &oids).unwrap();
    assert_eq!((patched.words, patched.digest), (whole(&all).words, whole(&all).digest));
    all[2].insert(13, (1, Definition::Parents(vec![11])));
    assert!(patch(&model, &rows_of(&all, &oids), &oids).is_none());
}
