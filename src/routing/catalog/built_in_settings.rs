//! Finds the settings that a function can build into a plan. Pure.
//!
//! | Function | Plans that a server keeps can contain | Groups |
//! |---|---|---|
//! | of PostgreSQL or of a known library | nothing | none |
//! | with a source | its constants, and the rights of the first caller | `CONSTANTS`, `ROLE` |
//! | the same, with a literal such as `'2026-01-01'` | the time zone of the first caller | also `TIMES` |
//! | any other IMMUTABLE one | its result, which may depend on a cast or a format | all but `OTHER` |
//! | the same, if it asks for settings | the tenant of the first caller | all |
//!
//! A function *asks for settings* if it has `current_setting`, SHOW or the name of the role, or reads a view, a system catalog or a
//! table with row security. So does unknown code, and each function that calls such a function. A name stands for its objects in all
//! schemas.

use std::collections::{BTreeMap, BTreeSet};

use super::assemble::{Graph, reachable};
use super::definition::{Definition, FunctionRow, Language};
use super::schema_cache::{FIRST_USER_OID, Oid};
use sql::{Access, SettingGroups, StateChange};

/// The catalogs with the rows that this module needs.
pub(super) const CATALOGS: [&str; 4] = ["pg_namespace", "pg_class", "pg_proc", "pg_operator"];

/// Returns the groups for a function. `asking`: the result of [`asking_functions`].
pub(super) fn of_function(oid: Oid, row: &FunctionRow, asking: &BTreeSet<Oid>) -> SettingGroups {
    let is_known_library = matches!(row.language, Language::C(_)) && !row.is_in_unknown_library();
    if oid < FIRST_USER_OID || is_known_library {
        return SettingGroups::NONE;
    }
    if row.volatility == 'i' {
        if asking.contains(&oid) {
            return SettingGroups::ALL;
        }
        return SettingGroups::ALL.without(SettingGroups::OTHER);
    }
    let of_source = SettingGroups::CONSTANTS | SettingGroups::ROLE;
    match row.language {
        Language::Internal | Language::C(_) => SettingGroups::NONE,
        Language::Readable if !row.body.code.has_time_literal => of_source,
        Language::Readable | Language::Other => of_source | SettingGroups::TIMES,
    }
}

/// Returns the IMMUTABLE functions that ask for settings, as `schema.name`. Those of libraries are left out.
pub(super) fn misdeclared_functions(rows: &[(Oid, &Definition)]) -> BTreeSet<String> {
    let asking = asking_functions(rows);
    let mut schemas = BTreeMap::new();
    let mut names = BTreeSet::new();
    for (oid, row) in rows {
        match row {
            Definition::Schema { name, .. } => {
                schemas.insert(*oid, name);
            }
            Definition::Function(function)
                if function.volatility == 'i'
                    && asking.contains(oid)
                    && !function.is_in_unknown_library() =>
            {
                // A temporary function has no schema here.
                if let Some(schema) = schemas.get(&function.schema) {
                    names.insert(format!("{schema}.{}", function.name));
                }
            }
            _ => {}
        }
    }
    names
}

/// Returns the functions of users that ask for settings.
pub(super) fn asking_functions(rows: &[(Oid, &Definition)]) -> BTreeSet<Oid> {
    let mut functions = Vec::new();
    let mut functions_by_name: BTreeMap<&str, Vec<Oid>> = BTreeMap::new();
    let mut plain_tables = BTreeSet::new();
    let mut other_relations = BTreeSet::new();
    for (oid, row) in rows {
        match row {
            Definition::Function(function) if *oid >= FIRST_USER_OID => {
                functions.push((*oid, &**function));
                functions_by_name.entry(&function.name).or_default().push(*oid);
            }
            Definition::Operator { name, function, .. } => {
                functions_by_name.entry(name).or_default().push(*function);
            }
            Definition::Relation(relation) if relation.kind == 'v' || relation.has_row_security => {
                other_relations.insert(&*relation.name);
            }
            Definition::Relation(_) => {
                plain_tables.insert(*oid);
            }
            _ => {}
        }
    }

    let mut asking = Vec::new();
    let mut callers = Graph::new();
    for (oid, function) in functions {
        let body = &function.body;
        let mut asks = body.code.reads_settings
            || body.code.changes.contains(&StateChange::Unknown)
            || function.language == Language::Other
            || function.is_in_unknown_library();
        for (access, name) in &body.code.objects {
            if *access == Access::Read {
                asks |= name.name.starts_with("pg_") || other_relations.contains(&*name.name);
                continue;
            }
            for callee in functions_by_name.get(&*name.name).into_iter().flatten() {
                callers.entry(*callee).or_default().push(oid);
            }
        }
        for (access, object) in &body.objects {
            match access {
                Access::Read => asks |= !plain_tables.contains(object),
                Access::Call | Access::Operator => callers.entry(*object).or_default().push(oid),
                _ => {}
            }
        }
        if asks {
            asking.push(oid);
        }
    }
    reachable(&callers, asking)
}
