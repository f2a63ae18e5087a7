//! Finds what logical replication does not take to the new cluster. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::Outcome;
use super::findings::Findings;
use super::servers::{Clusters, MAIN, MoveServer};
use admin::Difference;
use cluster::server_control::constant;

pub(super) const SYSTEM_ID: &str = "SELECT system_identifier FROM pg_control_system()";

pub(super) const DATABASES: &str =
    "SELECT datname FROM pg_database WHERE datallowconn AND datname <> 'template1' ORDER BY 1";

const SUBSCRIPTIONS: &str = "SELECT s.oid, quote_ident(subname), subslotname, subpublications FROM pg_subscription s \
    JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database() AND subenabled ORDER BY 1";

const SLOTS: &str = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()";

/// Row types of tables differ almost always, and count only in prepared statements.
const TYPES: &str = "SELECT t.oid::regtype, (t.oid, typarray) FROM pg_type t LEFT JOIN pg_class c ON c.oid = typrelid \
    WHERE t.oid >= 16384 AND coalesce(relkind, 'c') = 'c' AND NOT (typtype = 'b' AND typinput = 'array_in'::regproc) \
    AND NOT pg_is_other_temp_schema(typnamespace)";

/// Roles with which the standbys of a server log in. In the new cluster they keep their passwords.
pub(super) const STANDBY_ROLES: &str =
    "SELECT usesysid::regrole FROM pg_stat_replication WHERE usename <> session_user";

pub(super) const LARGE_OBJECTS: &str = "SELECT 'large objects' FROM pg_largeobject_metadata LIMIT 1";

/// Tables that can be replicated, and whether each has a replica identity.
pub(super) const TABLES: &str = "SELECT oid::regclass, relreplident = 'f' OR EXISTS (SELECT FROM pg_index \
    WHERE indrelid = c.oid AND (indisreplident OR indisprimary AND indimmediate AND relreplident = 'd')) \
    FROM pg_class c WHERE oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' ORDER BY oid";

/// Fails unless the servers are two clusters with the expected roles.
pub(super) fn check_servers(Clusters { old, new, standbys }: &mut Clusters) -> Outcome {
    for server in [&mut *old, &mut *new] {
        if !server.is_true("current_setting('is_superuser')::bool")? {
            return Err(format!("recovery_user must be a superuser on {}", server.name));
        }
        if server.is_true("pg_is_in_recovery()")? || server.is_read_only()? {
            return Err(format!("{} is a standby, or has default_transaction_read_only = on", server.name));
        }
    }
    for standby in standbys {
        if !standby.is_true("pg_is_in_recovery()")? || standby.value(SYSTEM_ID)? != new.value(SYSTEM_ID)? {
            return Err(format!("{} is not a standby of {}", standby.name, new.name));
        }
    }
    if old.value(SYSTEM_ID)? == new.value(SYSTEM_ID)? {
        Err(format!("{} has the system identifier of the old cluster", new.name))
    } else {
        Ok(())
    }
}

/// Result of a comparison. It does not change with the rows of the tables.
#[derive(Default, PartialEq)]
pub(super) struct Comparison {
    pub(super) findings: Findings,
    /// Databases that both clusters have.
    pub(super) databases: Vec<String>,
    pub(super) subscriptions: Vec<(String, String)>,
    /// Slots of the subscriptions.
    pub(super) slots: Vec<String>,
    /// For each database, the tables that its subscriptions keep equal.
    pub(super) replicated: BTreeMap<String, BTreeSet<String>>,
    /// Database and name of the materialized views that have data, in the order for a refresh.
    pub(super) views: Vec<(String, String)>,
    pub(super) changed_types: Vec<String>,
}

impl Comparison {
    pub(super) fn of(clusters: &mut Clusters) -> Outcome<Comparison> {
        let mut comparison = Comparison::default();
        let standby_roles = clusters.new.column(MAIN, STANDBY_ROLES)?;
        for text in differing(clusters, MAIN, include_str!("roles.sql"))? {
            if !standby_roles.iter().any(|role| text == format!("password of {role} differs")) {
                comparison.findings.add(Difference::Roles, text);
            }
        }
        find_closed_databases(&mut clusters.old, &mut comparison.findings)?;
        let existing = clusters.new.column(MAIN, DATABASES)?;
        for database in clusters.old.column(MAIN, DATABASES)? {
            if existing.contains(&database) {
                comparison.compare_database(clusters, &database)?;
                comparison.databases.push(database);
            } else {
                comparison.findings.add(Difference::Databases, format!("database {database} is missing"));
            }
        }
        Ok(comparison)
    }

    fn compare_database(&mut self, clusters: &mut Clusters, database: &str) -> Outcome {
        let replicated = self.find_replicated(clusters, database)?;
        let tables = clusters.old.rows(database, TABLES)?;
        find_unreplicated(&mut clusters.old, database, &mut self.findings)?;
        let views = clusters.old.column(database, include_str!("views.sql"))?;
        self.views.extend(views.into_iter().map(|name| (database.to_owned(), name)));
        let mut add = |kind, text: &str| self.findings.add_in(kind, database, text);
        if let Some(replicated) = replicated {
            for [name, has_identity] in tables {
                if !replicated.contains(&name) {
                    add(Difference::Tables, &format!("table {name} is not completely published and copied"));
                } else if has_identity != "t" {
                    add(Difference::Identities, &format!("table {name} has no replica identity"));
                }
            }
            self.replicated.insert(database.to_owned(), replicated);
        } else if !tables.is_empty() {
            add(
                Difference::Databases,
                "there is no enabled subscription to the old cluster; --prepare sets the copy up",
            );
        }
        differing(clusters, database, include_str!("schema.sql"))?
            .iter()
            .for_each(|text| add(Difference::Schema, text));
        if !differing(clusters, database, TYPES)?.is_empty() {
            self.changed_types.push(database.to_owned());
        }
        Ok(())
    }

    /// Records the subscriptions of a database, and returns the tables that they keep equal; `None` if there is none.
    fn find_replicated(
        &mut self,
        clusters: &mut Clusters,
        database: &str,
    ) -> Outcome<Option<BTreeSet<String>>> {
        let slots = clusters.old.column(database, SLOTS)?;
        let mut tables = None::<BTreeSet<String>>;
        let subscriptions = clusters.new.rows(database, SUBSCRIPTIONS)?;
        for [oid, name, slot, publications] in
            subscriptions.into_iter().filter(|[_, _, slot, _]| slots.contains(slot))
        {
            let ready = format!(
                "SELECT srrelid::regclass FROM pg_subscription_rel WHERE srsubid = {oid} AND srsubstate = 'r'"
            );
            let ready = BTreeSet::from_iter(clusters.new.column(database, &ready)?);
            let published = include_str!("published.sql").replace("$1", &constant(&publications));
            let published = clusters.old.rows(database, &published)?.into_iter();
            tables
                .get_or_insert_default()
                .extend(published.filter(|[root, _]| ready.contains(root)).map(|[_, leaf]| leaf));
            self.subscriptions.push((database.to_owned(), name));
            self.slots.push(slot);
        }
        Ok(tables)
    }
}

/// Names the databases that can be neither copied nor compared.
pub(super) fn find_closed_databases(old: &mut MoveServer, findings: &mut Findings) -> Outcome {
    let sql =
        "SELECT datname FROM pg_database WHERE NOT datallowconn AND datname !~ '^template[01]$' ORDER BY 1";
    for name in old.column(MAIN, sql)? {
        findings.add(
            Difference::Databases,
            format!("database {name} allows no connections, so it is not copied"),
        );
    }
    Ok(())
}

/// Names the data of a database that no subscription can copy.
pub(super) fn find_unreplicated(old: &mut MoveServer, database: &str, findings: &mut Findings) -> Outcome {
    let sql = "SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 1";
    for name in old.column(database, sql)? {
        let text = format!("the rows of unlogged table {name} are not copied, unless it is SET LOGGED");
        findings.add_in(Difference::Unlogged, database, &text);
    }
    if !old.column(database, LARGE_OBJECTS)?.is_empty() {
        findings.add_in(Difference::LargeObjects, database, "large objects are not copied");
    }
    Ok(())
}

/// Describes the old objects that the new cluster lacks or defines differently. The query returns names and definitions.
fn differing(clusters: &mut Clusters, database: &str, sql: &str) -> Outcome<Vec<String>> {
    let [old, new] = [clusters.old.rows::<2>(database, sql)?, clusters.new.rows(database, sql)?]
        .map(|rows| rows.into_iter().map(Into::into).collect::<BTreeMap<String, String>>());
    let describe = |(name, definition): (String, String)| match new.get(&name) {
        None => Some(format!("{name} is missing")),
        Some(other) => (*other != definition).then(|| format!("{name} differs")),
    };
    Ok(old.into_iter().filter_map(describe).collect())
}
