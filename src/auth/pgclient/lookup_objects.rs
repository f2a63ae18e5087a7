//! Finds the functions and tables of `auth_query`, and checks their owners.
//!
//! The owner of the lookup function decides about all passwords. A user could bring its own function in two ways: in a schema
//! of the search path, or in a database of its own if the lookup runs in the database of the client. So the query keeps
//! `search_path = pg_catalog`, and gets the missing schemas here. An owner is trusted if it is `auth_user`, or may read the
//! password hashes anyway.

use super::client::Row;
use sql::{ObjectName, object_names, quote_ident, quote_literal};

/// Lists the objects called `{names}` by the default search path. The last columns change if an object is replaced.
const OBJECTS_SQL: &str = "SELECT nspname, it.name, place IS NOT NULL,
        pg_get_userbyid(owner) = current_user OR has_column_privilege(owner, 'pg_authid', 'rolpassword', 'SELECT')
            OR has_column_privilege(owner, 'pg_shadow', 'passwd', 'SELECT'),
        it.oid, space.xmin
    FROM (SELECT oid, proname, pronamespace, proowner FROM pg_proc
        UNION ALL SELECT oid, relname, relnamespace, relowner FROM pg_class
        UNION ALL SELECT oid, typname, typnamespace, typowner FROM pg_type) it (oid, name, namespace, owner)
    JOIN pg_namespace space ON space.oid = namespace
    LEFT JOIN unnest((SELECT string_to_array('pg_catalog,' || reset_val, ',') FROM pg_settings WHERE name = 'search_path'))
        WITH ORDINALITY path (entry, place) ON replace(btrim(entry, ' \"'), '$user', current_user) = nspname
    WHERE it.name IN ({names}) ORDER BY place, it.oid";

/// The condition for the objects of `auth_query`, for messages.
pub const OWNER_RULE: &str = "must belong to a superuser, to auth_user, or to a role that may read pg_authid";

/// The names in a query that need a schema or a check.
pub(super) struct LookupObjects<'a> {
    query: &'a str,
    names: Vec<ObjectName>,
}

/// A row of [`OBJECTS_SQL`].
struct Object<'a> {
    schema: &'a str,
    is_in_path: bool,
    is_trusted: bool,
}

impl<'a> LookupObjects<'a> {
    /// `is_client_database`: a client has chosen the database, so names with a schema are checked, too.
    pub(super) fn of(query: &'a str, is_client_database: bool) -> Self {
        let mut names = object_names(query);
        names.retain(|it| match &it.schema {
            Some(schema) => is_client_database && schema != "pg_catalog",
            None => !["pg_authid", "pg_shadow", "now"].contains(&it.name.as_str()),
        });
        LookupObjects { query, names }
    }

    /// Returns the query for the rows of [`Self::qualify`], if any are needed.
    pub(super) fn catalog_query(&self) -> Option<String> {
        let names: Vec<_> = self.names.iter().map(|it| quote_literal(&it.name)).collect();
        (!names.is_empty()).then(|| OBJECTS_SQL.replace("{names}", &names.join(", ")))
    }

    /// Returns the query with schemas, or the reason why it must not run. A name without a trusted object stays as it is.
    pub(super) fn qualify(&self, rows: &[Row]) -> Result<String, String> {
        let mut query = self.query.to_owned();
        for ObjectName { start, schema, name, is_object } in self.names.iter().rev() {
            let first = || objects(rows, name).find(|it| it.is_in_path && it.is_trusted).map(|it| it.schema);
            let Some(chosen) = schema.as_deref().or_else(first).filter(|it| *it != "pg_catalog") else {
                continue;
            };
            // The server may prefer a function with other argument types.
            if objects(rows, name).any(|it| it.schema == chosen && !it.is_trusted) {
                return Err(format!("all objects with the name {chosen}.{name} {OWNER_RULE}"));
            }
            // Anyone could create it before the query runs.
            if *is_object && objects(rows, name).all(|it| it.schema != chosen) {
                return Err(format!(
                    "{chosen}.{name} does not exist: create it in this database, or set auth_dbname"
                ));
            }
            if schema.is_none() {
                query.insert_str(*start, &format!("{}.", quote_ident(chosen)));
            }
        }
        Ok(query)
    }
}

fn objects<'a>(rows: &'a [Row], wanted: &'a str) -> impl Iterator<Item = Object<'a>> {
    rows.iter().filter_map(move |row| {
        let [Some(schema), Some(name), is_in_path, is_trusted, ..] = row.as_slice() else { return None };
        let [is_in_path, is_trusted] = [is_in_path, is_trusted].map(|value| value.as_deref() == Some("t"));
        (name == wanted).then_some(Object { schema, is_in_path, is_trusted })
    })
}
