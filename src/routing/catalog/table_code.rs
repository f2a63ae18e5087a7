//! Proves that a text leaves no session state, although DDL has changed its tables since the schema cache was loaded.
//!
//! A migration runs `ALTER TABLE users ADD kind text` and `UPDATE users SET kind = 'a'` in one transaction. No schema cache
//! has that table as it is now, so the UPDATE is unknown code. But in many databases no relation or type has any code of
//! users, and this ALTER TABLE adds none. Whichever tables the UPDATE reaches now, it can only run the built-in functions
//! that some relation has called before.
//!
//! The schema cache lists these functions, unless there is other code. The list holds like all of the schema cache, and
//! until DDL marks [`NameMask::TABLE_CODE`].

use std::collections::BTreeSet;

use super::effects::{Declarations, Effects};
use super::freshness::Freshness;
use super::schema_cache::{Body, Class, FIRST_USER_OID, Function, Key, Oid, Relation, SchemaCache};
use super::scope::NameScope;
use super::store::read_schema_cache;
use sql::{Access, DdlCode, ParsedQuery, Statement};
use state::config::FunctionState;
use state::shm::{NameMask, Segment};

/// A text, and the session that sends it.
pub struct Input<'a> {
    pub query: &'a ParsedQuery,
    pub dbname: &'a str,
    pub scope: &'a NameScope,
    pub declared: &'a Declarations,
    /// The present.
    pub micros: u64,
}

/// Returns the built-in functions that the relations call; `None` if they have other code, or use a system catalog.
pub(super) fn builtin_calls<'a>(relations: impl Iterator<Item = &'a Relation>) -> Option<BTreeSet<Oid>> {
    let mut calls = BTreeSet::new();
    for relation in relations {
        for Body { code, objects, .. } in
            [&relation.on_read, &relation.on_lock].into_iter().chain(relation.on_write.values())
        {
            if !code.changes.is_empty() || !code.objects.is_empty() {
                return None;
            }
            for (access, oid) in objects {
                match (access, *oid < FIRST_USER_OID) {
                    (Access::Type, _) | (Access::Read | Access::Write(_), false) => {}
                    (Access::Call | Access::Field | Access::Operator, true) => {
                        calls.insert(*oid);
                    }
                    _ => return None,
                }
            }
        }
    }
    Some(calls)
}

/// True if the objects of a text leave no state. `own_ddl`: the names that its transaction has changed, with this text.
pub fn leaves_no_state(segment: &Segment, input: &Input<'_>, own_ddl: NameMask) -> bool {
    let basis = NameMask::TABLE_CODE | NameMask::OTHER_OBJECTS;
    if own_ddl.intersects(basis) {
        return false;
    }
    let (is_proved, row) =
        read_schema_cache(segment, input.dbname, |schema_cache| is_stateless_by(schema_cache, input));
    is_proved && Freshness::holds_now(segment, input.dbname, &row, basis, input.micros)
}

fn is_stateless_by(schema_cache: SchemaCache<'_>, input: &Input<'_>) -> bool {
    let is_stateless = |oid: &Oid| {
        schema_cache.object(Class::Function, *oid).is_some_and(|it: Function| {
            it.body.code.changes.is_empty() && !input.declared.has_state(&it.name, FunctionState::Stateful)
        })
    };
    // A table that the schema cache lacks may have been created over another connection, with any code.
    let knows_table = |it: &Statement| {
        it.ddl_code != DdlCode::Any
            || it.written.iter().all(|name| !schema_cache.named(Class::Relation, None, &name.name).is_empty())
    };
    let has_plain_names = |query: &ParsedQuery| {
        let effects = Effects::of(query, input.scope, schema_cache, input.declared);
        effects.states.is_empty() && !effects.has_missing_name && !effects.has_ddl
    };
    schema_cache.get(Key::TableCalls).is_some_and(|calls: BTreeSet<Oid>| calls.iter().all(is_stateless))
        && input.query.statements.iter().all(knows_table)
        && has_plain_names(input.query)
}
