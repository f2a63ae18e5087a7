//! Finds what logical replication does not take to the new cluster. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;

use super::Outcome;
use super::servers::{Clusters, MAIN};
use crate::admin::Difference;
use crate::server_control::constant;

/// Differences of one kind that the report names.
const MAX_LINES: usize = 100;

const SYSTEM_ID: &str = "SELECT system_identifier FROM pg_control_system()";

const DATABASES: &str =
    "SELECT datname FROM pg_database WHERE datallowconn AND datname <> 'template1' ORDER BY 1";

const SUBSCRIPTIONS: &str = "SELECT s.oid, quote_ident(subname), subslotname, subpublications FROM pg_subscription s \
    JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database() AND subenabled ORDER BY 1";

const SLOTS: &str = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()";

/// Row types of tables differ almost always, and count only in prepared statements.
const TYPES: &str = "SELECT t.oid::regtype, (t.oid, typarray) FROM pg_type t LEFT JOIN pg_class c ON c.oid = typrelid \
    WHERE t.oid >= 16384 AND coalesce(relkind, 'c') = 'c' AND NOT (typtype = 'b' AND typinput = 'array_in'::regproc) \
    AND NOT pg_is_other_temp_schema(typnamespace)";

const RELATIONS: &str = "SELECT oid::regclass, relkind, relpersistence, relreplident = 'f' OR EXISTS (SELECT FROM pg_index \
    WHERE indrelid = c.oid AND (indisreplident OR indisprimary AND indimmediate AND relreplident = 'd')) \
    FROM pg_class c WHERE oid >= 16384 AND relkind IN ('r', 'm') AND relpersistence <> 't' ORDER BY oid";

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
    match old.value(SYSTEM_ID)? == new.value(SYSTEM_ID)? {
        true => Err(format!("{} has the system identifier of the old cluster", new.name)),
        false => Ok(()),
    }
}

/// Result of a comparison. It does not change with the rows of the tables.
#[derive(Default, PartialEq)]
pub(super) struct Comparison {
    differences: Vec<(Difference, String)>,
    /// Databases that both clusters have.
    pub(super) databases: Vec<String>,
    pub(super) subscriptions: Vec<(String, String)>,
    pub(super) changed_types: Vec<String>,
}

impl Comparison {
    pub(super) fn of(clusters: &mut Clusters) -> Outcome<Comparison> {
        let roles = differing(clusters, MAIN, include_str!("roles.sql"))?;
        let differences = roles.into_iter().map(|text| (Difference::Roles, text)).collect();
        let mut comparison = Comparison { differences, ..Comparison::default() };
        let existing = clusters.new.column(MAIN, DATABASES)?;
        for database in clusters.old.column(MAIN, DATABASES)? {
            if existing.contains(&database) {
                comparison.compare_database(clusters, &database)?;
                comparison.databases.push(database);
            } else {
                comparison
                    .differences
                    .push((Difference::Databases, format!("database {database} is missing")));
            }
        }
        Ok(comparison)
    }

    fn compare_database(&mut self, clusters: &mut Clusters, database: &str) -> Outcome {
        let replicated = self.find_replicated(clusters, database)?;
        let relations = clusters.old.rows(database, RELATIONS)?;
        let mut add =
            |kind, text: &str| self.differences.push((kind, format!("database {database}: {text}")));
        if let Some(replicated) = replicated {
            for [name, kind, persistence, has_identity] in relations {
                match () {
                    () if kind == "m" => {
                        add(Difference::Views, &format!("materialized view {name} needs a refresh"))
                    }
                    () if persistence == "u" => {
                        add(Difference::Unlogged, &format!("unlogged table {name} is not copied"))
                    }
                    () if !replicated.contains(&name) => {
                        add(
                            Difference::Tables,
                            &format!("table {name} is not completely published and copied"),
                        );
                    }
                    () if has_identity != "t" => {
                        add(Difference::Identities, &format!("table {name} has no replica identity"))
                    }
                    () => {}
                }
            }
        } else if !relations.is_empty() {
            add(Difference::Databases, "there is no enabled subscription to the old cluster");
        }
        if !clusters.old.column(database, "SELECT 1 FROM pg_largeobject_metadata LIMIT 1")?.is_empty() {
            add(Difference::LargeObjects, "large objects are not copied");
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
        let (slots, mut tables) = (clusters.old.column(database, SLOTS)?, None::<BTreeSet<String>>);
        let subscriptions = clusters.new.rows(database, SUBSCRIPTIONS)?;
        for [oid, name, _, publications] in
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
        }
        Ok(tables)
    }

    /// Returns the lines for the operator.
    pub(super) fn lines(&self, accepted: &[Difference]) -> Vec<String> {
        let mut lines = Vec::new();
        for kind in Difference::value_variants() {
            let label =
                format!("{}{}", option_name(kind), if accepted.contains(kind) { " (accepted)" } else { "" });
            let mut found = self.differences.iter().filter(|it| it.0 == *kind);
            lines.extend(found.by_ref().take(MAX_LINES).map(|(_, text)| format!("{label}: {text}")));
            lines.extend(
                Some(found.count()).filter(|rest| *rest > 0).map(|rest| format!("{label}: and {rest} more")),
            );
        }
        let warning =
            |name| format!("warning: database {name}: types have other OIDs, so the move ends its sessions");
        lines.extend(self.changed_types.iter().map(warning));
        lines
    }

    /// Fails if there is a difference of another kind than these.
    pub(super) fn require_accepted(&self, accepted: &[Difference]) -> Outcome {
        let is_open =
            |kind: &&Difference| !accepted.contains(kind) && self.differences.iter().any(|it| it.0 == **kind);
        let open: Vec<String> =
            Difference::value_variants().iter().filter(is_open).map(option_name).collect();
        match open.is_empty() {
            true => Ok(()),
            false => Err(format!("the clusters differ: correct that, or add --accept {}", open.join(","))),
        }
    }
}

fn option_name(kind: &Difference) -> String {
    kind.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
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
