//! Chooses the relations that a partial check reads again. Pure.
//!
//! The marks of DDL are hashes, so they select more relations than it has named, unless it has reported the exact names.

use std::collections::{BTreeMap, BTreeSet};

use super::definition::{Definition, RelationRow};
use super::loader::{ChangedNames, FEW_ROWS, Rows};
use super::patch::families;
use super::schema_cache::{FIRST_USER_OID, Oid};
use sql::Access;

/// If more than one in this many relations has changed, comparing all catalogs costs less.
const MAX_SHARE: usize = 8;

/// The relations that DDL may have changed or dropped.
pub(super) struct ChangedRelations {
    pub(super) oids: BTreeSet<Oid>,
    /// [`RelationRow::has_code`] of any of them.
    pub(super) has_code: bool,
}

/// Returns the OIDs of all relations.
pub(super) fn relations(all: &[Rows]) -> Vec<Oid> {
    let relations = all.iter().flatten().filter(|(_, (_, row))| matches!(row, Definition::Relation(_)));
    relations.map(|(oid, _)| *oid).collect()
}

impl ChangedRelations {
    /// Adds the relations with one of these names to those that are known to have changed. In `all`, only `pg_class` must be
    /// current. `None`: a complete check is needed.
    pub(super) fn find(
        all: &[Rows],
        mut oids: BTreeSet<Oid>,
        names: &ChangedNames,
    ) -> Option<ChangedRelations> {
        let mut schemas = BTreeMap::new();
        let mut relations: Vec<(Oid, &RelationRow)> = Vec::new();
        let mut attached = Vec::new();
        for (key, (_, row)) in all.iter().flatten() {
            match row {
                Definition::Schema { name, .. } => {
                    schemas.insert(*key, name);
                }
                Definition::Relation(relation) => {
                    if names.contains(schemas.get(&relation.schema)?, &relation.name) {
                        oids.insert(*key);
                    }
                    relations.push((*key, relation));
                }
                Definition::Attached { relation, body, .. } => attached.push((*relation, body)),
                _ => {}
            }
        }

        // DDL for a table also changes its partitions and children. A detached partition gets the foreign keys of all its ancestors.
        let parents = relations.iter().filter(|(oid, row)| row.has_children && oids.contains(oid));
        oids.extend(families(all, parents.map(|(oid, _)| *oid)));

        // A foreign key belongs to the table that it refers to, and DDL that drops the key does not name that table.
        let writes_one =
            |(access, oid): &(Access, Oid)| matches!(access, Access::Write(_)) && oids.contains(oid);
        attached.retain(|(_, body)| body.objects.iter().any(writes_one));
        oids.extend(attached.iter().map(|(relation, _)| relation));
        if oids.len() > FEW_ROWS + relations.len() / MAX_SHARE {
            return None;
        }
        let has_code = relations.iter().any(|(oid, row)| row.has_code && oids.contains(oid));
        Some(ChangedRelations { oids, has_code })
    }

    /// True if the row is a part of one of the relations.
    pub(super) fn contains(&self, key: Oid, row: &Definition) -> bool {
        row.relation(key).is_some_and(|oid| self.oids.contains(&oid))
    }

    /// True if code of one of the relations, such as a policy, uses a relation that `all` lacks.
    pub(super) fn lacks_relation(&self, all: &[Rows]) -> bool {
        let is_relation =
            |oid: &Oid| all.iter().any(|rows| matches!(rows.get(oid), Some((_, Definition::Relation(_)))));
        let is_missing = |(access, oid): &(Access, Oid)| {
            matches!(access, Access::Read | Access::Write(_)) && *oid >= FIRST_USER_OID && !is_relation(oid)
        };
        all.iter().flatten().any(|(key, (_, row))| match row {
            Definition::Attached { body, .. } => {
                self.contains(*key, row) && body.objects.iter().any(is_missing)
            }
            _ => false,
        })
    }

    /// True if one of the relations or of the changed `functions` uses an object that `all` lacks, for example because it was
    /// created over another connection.
    pub(super) fn lacks_object(&self, all: &[Rows], functions: &BTreeSet<Oid>) -> bool {
        let is_function =
            |oid: &Oid| all.iter().any(|rows| matches!(rows.get(oid), Some((_, Definition::Function(_)))));
        let is_type = |oid: &Oid| {
            all.iter().flatten().any(|(key, (_, row))| match row {
                Definition::Type { array, .. } => oid == key || oid == array,
                Definition::Relation(relation) => *oid == relation.row_type,
                _ => false,
            })
        };
        let lacks_type = |oid: &Oid| *oid >= FIRST_USER_OID && !is_type(oid);
        let is_missing = |(access, oid): &(Access, Oid)| match access {
            Access::Call | Access::Operator => *oid >= FIRST_USER_OID && !is_function(oid),
            Access::Type => lacks_type(oid),
            _ => false,
        };
        all.iter().flatten().any(|(key, (_, row))| match row {
            Definition::Function(function) => {
                functions.contains(key) && function.body.objects.iter().any(is_missing)
            }
            Definition::Columns { types, .. } => self.contains(*key, row) && types.iter().any(lacks_type),
            Definition::Attached { body, .. } => {
                self.contains(*key, row) && body.objects.iter().any(is_missing)
            }
            _ => false,
        })
    }
}

#[test]
fn dropped_table_selects_the_table_that_it_referred_to() {
    use super::{definition::Attachment, schema_cache::Body};
    use sql::Events;
    use state::shm::NameMask;
    let table = || (1, Definition::Relation(RelationRow::default()));
    let body = Box::new(Body { objects: [(Access::Write(Events::DELETE), 30)].into(), ..Body::default() });
    let cascade =
        Definition::Attached { relation: 10, kind: Attachment::Expression, events: Events::DELETE, body };
    let schema = Definition::Schema { name: "a".to_owned(), users: Vec::new() };
    let all = [[(0, (1, schema))].into(), [(10, table()), (20, table())].into(), [(40, (1, cascade))].into()];
    let changed =
        ChangedRelations::find(&all, [30].into(), &ChangedNames::Marked(NameMask::ANY_DDL)).unwrap();
    assert_eq!(changed.oids, [10, 30].into());
}
