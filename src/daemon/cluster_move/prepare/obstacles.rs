//! Finds the reasons why a copy would fail, or would harm one of the clusters. Changes nothing.

use super::{Database, PREFIX};
use crate::cluster_move::compare::{
    DATABASES, LARGE_OBJECTS, TABLES, find_closed_databases, find_unreplicated,
};
use crate::cluster_move::findings::{Findings, list};
use crate::cluster_move::servers::{Clusters, MAIN, MoveServer};
use crate::cluster_move::{Mover, Outcome};
use admin::Difference;
use auth::pgclient::client::ClientError;

const LOCALE: &str = "SELECT concat_ws(', ', pg_encoding_to_char(encoding), datcollate, datctype) FROM pg_database \
    WHERE datname = current_database()";

/// Tables in which a subscriber finds a row by comparing all its columns.
const WITHOUT_KEY: &str = "SELECT oid::regclass FROM pg_class c WHERE relkind = 'r' AND relpersistence = 'p' AND relreplident = 'f' \
    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)";

/// From PostgreSQL 18 on, a published table rejects UPDATE if its replica identity has a generated column.
const GENERATED_IDENTITY: &str = "SELECT DISTINCT c.oid::regclass FROM pg_class c JOIN pg_attribute ON attrelid = c.oid \
    WHERE current_setting('server_version_num')::int >= 180000 AND relkind = 'r' AND relpersistence = 'p' AND attgenerated <> '' \
    AND (relreplident = 'f' OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey) \
    AND (indisreplident OR indisprimary AND relreplident = 'd')))";

/// SQLSTATE for a type without an equality operator.
const UNDEFINED_FUNCTION: &str = "42883";

/// Reasons for a refusal that the operator cannot accept.
#[derive(Default)]
struct Obstacles(Vec<String>);

impl Mover {
    /// Returns the databases to copy. Fails after it has reported all obstacles.
    pub(super) fn find_obstacles(
        &mut self,
        clusters: &mut Clusters,
        accepted: &[Difference],
    ) -> Outcome<Vec<Database>> {
        let mut obstacles = Obstacles::default();
        let mut findings = Findings::default();
        let existing = clusters.new.column(MAIN, DATABASES)?;
        for name in &existing {
            obstacles.check_empty(&mut clusters.new, name)?;
        }
        find_closed_databases(&mut clusters.old, &mut findings)?;
        let mut databases = Vec::new();
        for name in clusters.old.column(MAIN, DATABASES)? {
            self.check_interrupt()?;
            let tables = obstacles.check_tables(&mut clusters.old, &name)?;
            let available = clusters.new.column(MAIN, "SELECT name FROM pg_available_extensions")?;
            let mut missing = clusters.old.column(&name, "SELECT extname FROM pg_extension")?;
            missing.retain(|extension| !available.contains(extension));
            obstacles.add(
                &format!("database {name}: the new primary lacks extensions"),
                &missing,
                "install them on its host",
            );
            find_unreplicated(&mut clusters.old, &name, &mut findings)?;
            let existed = existing.contains(&name);
            if existed {
                let old = clusters.old.column(&name, LOCALE)?.concat();
                let new = clusters.new.column(&name, LOCALE)?.concat();
                if old != new {
                    findings.add_in(
                        Difference::Schema,
                        &name,
                        &format!("encoding and locale are {new}, but were {old}"),
                    );
                }
            }
            databases.push(Database { name, existed, tables });
        }
        obstacles.check_servers(clusters, databases.iter().filter(|it| !it.tables.is_empty()).count())?;
        let judged = self.judge(&findings, accepted);
        for text in &obstacles.0 {
            self.say(format!("refused: {text}"));
        }
        if !obstacles.0.is_empty() {
            return Err("the cluster cannot be copied yet; nothing was changed".to_owned());
        }
        judged.map_err(|why| format!("{why}; nothing was changed"))?;
        if clusters.old.value("SHOW synchronous_standby_names")?.contains('*') {
            self.say("warning: synchronous_standby_names has *, so the new cluster may confirm commits instead of a standby");
        }
        Ok(databases)
    }
}

impl Obstacles {
    /// Adds an obstacle if there are names.
    fn add(&mut self, what: &str, names: &[String], remedy: &str) {
        if !names.is_empty() {
            self.0.push(format!("{what}: {}; {remedy}", list(names)));
        }
    }

    fn check_empty(&mut self, new: &mut MoveServer, database: &str) -> Outcome {
        let objects = new.rows::<2>(database, include_str!("contents.sql"))?;
        let mut names: Vec<String> = objects.iter().map(|object| object.join(" ")).collect();
        names.extend(new.column(database, LARGE_OBJECTS)?);
        self.add(
            &format!("database {database} on {} is not empty", new.name),
            &names,
            "use an empty cluster",
        );
        Ok(())
    }

    /// Returns the tables to publish.
    fn check_tables(&mut self, old: &mut MoveServer, database: &str) -> Outcome<Vec<String>> {
        let tables = old.rows::<2>(database, TABLES)?;
        let lacking = tables.iter().filter(|[_, has_identity]| has_identity != "t");
        self.add(
            &format!("database {database}: tables without a replica identity would reject UPDATE and DELETE"),
            &lacking.map(|[name, _]| name.clone()).collect::<Vec<_>>(),
            "add a primary key, or run ALTER TABLE ... REPLICA IDENTITY FULL",
        );
        let mut unusable = old.column(database, GENERATED_IDENTITY)?;
        for name in old.column(database, WITHOUT_KEY)? {
            match old.try_rows::<1>(database, &format!("SELECT DISTINCT 1, * FROM ONLY {name} LIMIT 0")) {
                Ok(_) => {}
                Err(ClientError::Server { code, .. }) if code == UNDEFINED_FUNCTION => unusable.push(name),
                Err(error) => return Err(old.describe_error(&error)),
            }
        }
        self.add(
            &format!(
                "database {database}: a replica identity has a column that is generated or cannot be compared"
            ),
            &unusable,
            "use a primary key without it",
        );
        Ok(tables.into_iter().map(|[name, _]| name).collect())
    }

    fn check_servers(&mut self, Clusters { old, new, .. }: &mut Clusters, subscriptions: usize) -> Outcome {
        let earlier =
            format!("SELECT slot_name FROM pg_replication_slots WHERE starts_with(slot_name, '{PREFIX}')");
        self.add(
            "a copy is prepared already",
            &old.column(MAIN, &earlier)?,
            "move, or give it up with --abandon",
        );
        let tablespaces = "SELECT spcname FROM pg_tablespace";
        let existing = new.column(MAIN, tablespaces)?;
        let mut missing = old.column(MAIN, tablespaces)?;
        missing.retain(|name| !existing.contains(name));
        self.add("the new cluster lacks tablespaces", &missing, "create them there");
        // PostgreSQL 19 raises the level by itself.
        if old.value("SHOW wal_level")? != "logical" && old.major_version()? < 19 {
            self.0.push(format!("server {} needs wal_level = logical, and a restart", old.name));
        }
        // Each table that is being copied needs a slot, a sender and an origin of its own.
        let streams = subscriptions + new.number("SHOW max_sync_workers_per_subscription")?;
        let slots = old.number("SELECT count(*) FROM pg_replication_slots")?;
        let senders = old.number("SELECT count(*) FROM pg_stat_replication")?;
        self.require(old, "max_replication_slots", slots + streams)?;
        self.require(old, "max_wal_senders", senders + streams)?;
        let origins = if new.major_version()? < 18 {
            "max_replication_slots"
        } else {
            "max_active_replication_origins"
        };
        self.require(new, origins, streams)?;
        // One worker copies tables, and the launcher is a worker process, too.
        self.require(new, "max_logical_replication_workers", subscriptions + 1)?;
        self.require(new, "max_worker_processes", subscriptions + 2)
    }

    fn require(&mut self, server: &mut MoveServer, parameter: &str, minimum: usize) -> Outcome {
        if server.number(&format!("SHOW {parameter}"))? < minimum {
            self.0
                .push(format!("server {} needs {parameter} = {minimum} or more, and a restart", server.name));
        }
        Ok(())
    }
}
