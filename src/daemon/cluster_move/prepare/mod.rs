//! `bctl cluster move --prepare`: copies the old cluster to an empty one, and keeps the copy current.
//!
//! 1. `obstacles` finds the reasons for a refusal, before anything is changed.
//! 2. `dump` copies the roles and the schemas with PostgreSQL's programs.
//! 3. Each database with tables gets a publication, a slot and a subscription. The databases are copied one after the
//!    other, so that the copy needs few slots and workers.
//! 4. After a failure, `cleanup` removes all of that except the roles.
//!
//! A publication lists its tables. With `FOR ALL TABLES`, a table that a migration creates later would reject UPDATE until
//! it has a key, and its first row would stop the subscription. With a list, the comparison names that table instead.

mod cleanup;
mod dump;
mod obstacles;

use std::time::{Duration, Instant};

use super::findings::list;
use super::servers::{Clusters, LONG_LIMIT, MoveServer, NO_LOGGING};
use super::{Mover, Outcome};
use admin::MoveOptions;
use auth::pgclient::conninfo;
use cleanup::Attempt;
use cluster::server_control::constant;
use dump::Programs;
use state::config::{ClusterMove, RequireAuth};

/// Start of the names of all publications, slots and subscriptions that `--prepare` creates.
pub(super) const PREFIX: &str = "pgbalancer_move_";

/// Tables that one statement adds to a publication. Each takes a lock.
const TABLES_PER_STATEMENT: usize = 100;

/// Interval for asking how far the copy is.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Errors of a subscription that end the copy, unless a table is completed in between. PostgreSQL retries forever.
const MAX_ERRORS: u64 = 3;

/// Keeps triggers, also event triggers, from writing rows that only one cluster would have.
const NO_TRIGGERS: &str = "SET session_replication_role = replica";

/// `CREATE EXTENSION` may have filled these tables. The subscription brings the same rows again, with those of users.
const EXTENSION_TABLES: &str = "SELECT c.oid::regclass FROM pg_class c JOIN pg_depend ON (classid, objid) = (c.tableoid, c.oid) \
    WHERE deptype = 'e' AND relkind = 'r'";

/// From PostgreSQL 16 on, a subscription writes as the owner of each table. That fails for these tables.
const CLOSED_TO_OWNER: &str = "SELECT c.oid::regclass FROM pg_class c JOIN pg_roles r ON r.oid = relowner \
    WHERE current_setting('server_version_num')::int >= 160000 AND relkind = 'r' AND NOT rolsuper \
    AND (relrowsecurity AND relforcerowsecurity AND NOT rolbypassrls OR EXISTS ( \
    SELECT FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) p WHERE NOT has_table_privilege(r.oid, c.oid, p)))";

const SIZE: &str = "SELECT pg_size_pretty(pg_database_size(current_database()))";

/// A database of the old cluster.
struct Database {
    name: String,
    /// The new cluster had an empty database with this name.
    existed: bool,
    /// The tables and partitions that can be replicated.
    tables: Vec<String>,
}

impl Mover {
    /// Sets the copy up, and waits until it has all rows.
    pub(super) fn prepare(&mut self, record: &ClusterMove, options: &MoveOptions) -> Outcome {
        self.remove_failed_attempt()?;
        // These connections only hold the locks, which an error of another statement would end.
        let locks = &mut Clusters::of(&self.context, record)?;
        self.say(format!("Checking whether {} can be copied to {}", locks.old.name, locks.new.name));
        super::compare::check_servers(locks)?;
        self.lock(locks)?;
        let mut clusters = Clusters::of(&self.context, record)?;
        clusters.set_limit(LONG_LIMIT);
        let databases = self.find_obstacles(&mut clusters, &options.accept)?;
        let programs = Programs::find(clusters.old.major_version()?, clusters.new.major_version()?)?;
        let roles = self.dump_roles(&programs, &mut clusters)?;
        let attempt = Attempt::begin(&self.context.config, record, &mut clusters.new)?;
        let result = self
            .copy_definitions(&programs, &mut clusters, &roles, &databases)
            .and_then(|()| self.copy_tables(&mut clusters, &attempt.prefix, &databases))
            .and_then(|()| Attempt::forget(&self.context.config));
        drop(clusters);
        let Err(why) = result else { return Ok(()) };
        self.say(format!("error: {why}"));
        self.undo_attempt(locks, &attempt, &databases)?;
        Err("the copy has failed: correct the cause, and repeat the command".to_owned())
    }

    fn copy_tables(&mut self, clusters: &mut Clusters, prefix: &str, databases: &[Database]) -> Outcome {
        for (number, database) in databases.iter().filter(|it| !it.tables.is_empty()).enumerate() {
            let name = format!("{prefix}{number}");
            self.publish(&mut clusters.old, database, &name)?;
            self.subscribe(clusters, database, &name)?;
            self.await_copy(clusters, database, &name)?;
            self.say(format!("Database {}: collecting statistics", database.name));
            self.run_long(&mut clusters.new, &database.name, "ANALYZE")?;
        }
        Ok(())
    }

    fn publish(&mut self, old: &mut MoveServer, database: &Database, name: &str) -> Outcome {
        self.say(format!(
            "Database {}: publishing the tables, which waits for open transactions",
            database.name
        ));
        old.column(&database.name, &format!("{NO_TRIGGERS}; CREATE PUBLICATION {name}"))?;
        for chunk in database.tables.chunks(TABLES_PER_STATEMENT) {
            let sql =
                format!("{NO_TRIGGERS}; ALTER PUBLICATION {name} ADD TABLE ONLY {}", chunk.join(", ONLY "));
            self.run_long(old, &database.name, &sql)?;
        }
        // CREATE SUBSCRIPTION would leave its slot on another server if the address leads there from the new host.
        self.run_long(
            old,
            &database.name,
            &format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"),
        )
    }

    fn subscribe(&mut self, clusters: &mut Clusters, database: &Database, name: &str) -> Outcome {
        let source = constant(&self.source(clusters, &database.name)?);
        let new = &mut clusters.new;
        new.column(&database.name, &format!("{NO_LOGGING}; {NO_TRIGGERS}"))?;
        for table in
            new.column(&database.name, EXTENSION_TABLES)?.iter().filter(|it| database.tables.contains(it))
        {
            new.column(&database.name, &format!("DELETE FROM ONLY {table}"))?;
        }
        let closed = new.column(&database.name, CLOSED_TO_OWNER)?;
        let mut options = "create_slot = false".to_owned();
        if !closed.is_empty() {
            options += ", run_as_owner = true";
            self.say(format!("warning: database {}: the subscription writes as superuser, because the owners may not write all rows of {}", database.name, list(&closed)));
        }
        let sql =
            format!("CREATE SUBSCRIPTION {name} CONNECTION {source} PUBLICATION {name} WITH ({options})");
        let result = self.run_long(new, &database.name, &sql);
        self.check_interrupt()?;
        result.map_err(|why| {
            format!(
                "could not subscribe: {why}; pg_hba.conf of the old primary must admit the new one, and \
                 cluster_move_source can name another address or other TLS files for it"
            )
        })
    }

    /// Returns the connection string with which the new primary logs in to the old one. It may contain a password.
    fn source(&self, clusters: &mut Clusters, database: &str) -> Outcome<String> {
        let config = &self.context.config;
        let own = conninfo::options(&config.cluster_move_source).filter(|own| !own.contains_key("password"));
        let own =
            own.ok_or("cluster_move_source must be a connection string without a password: use passfile")?;
        let mut settings = clusters.old.libpq_settings(database);
        settings.insert(
            "options".to_owned(),
            "-c statement_timeout=0 -c idle_in_transaction_session_timeout=0".to_owned(),
        );
        if let Some(methods) = RequireAuth::for_libpq(&config.backend_require_auth)
            && clusters.new.major_version()? >= 16
        {
            settings.insert("require_auth".to_owned(), methods);
        }
        if !own.contains_key("user") && !own.contains_key("passfile") {
            settings.extend(
                clusters.old.password()?.map(|password| ("password".to_owned(), password.to_string())),
            );
        }
        settings.extend(own.into_iter().filter(|(name, _)| name != "dbname"));
        Ok(conninfo::text(settings.into_iter()))
    }

    /// Reports the progress until all tables are ready. Fails if the subscription only produces errors, or does nothing.
    fn await_copy(&mut self, clusters: &mut Clusters, database: &Database, subscription: &str) -> Outcome {
        let Database { name, tables, .. } = database;
        let old_size = clusters.old.column(name, SIZE).map_or_else(|_| "?".to_owned(), |size| size.concat());
        let new = &mut clusters.new;
        let errors = match new.major_version()? {
            ..15 => "0",
            _ => {
                "(SELECT sum(value::int8) FROM pg_stat_subscription_stats t, jsonb_each_text(to_jsonb(t)) \
                  WHERE subid = s.oid AND key ~ 'error_count$')"
            }
        };
        let sql = format!(
            "SELECT (SELECT count(*) FROM pg_subscription_rel WHERE srsubid = s.oid AND srsubstate = 'r'), \
             (SELECT count(relid) FROM pg_stat_subscription WHERE subid = s.oid), {errors} \
             FROM pg_subscription s WHERE subname = '{subscription}' AND subenabled"
        );
        let begun = Instant::now();
        let mut next_line = begun;
        let mut last_work = begun;
        let mut last_ready = 0;
        let mut earlier_errors = 0;
        loop {
            let mut rows = match new.rows(name, &sql) {
                // The subscription survives a restart of its server, and the loss of this connection.
                Err(_) if last_work.elapsed() < LONG_LIMIT => {
                    self.receive(PROGRESS_INTERVAL);
                    self.check_interrupt()?;
                    continue;
                }
                result => result?,
            };
            let row = rows.pop().ok_or("the subscription was disabled or dropped")?;
            let [ready, workers, errors] = row.map(|value| value.parse::<u64>().unwrap_or(0));
            let is_complete = ready >= tables.len() as u64;
            if is_complete || Instant::now() >= next_line {
                let size = new.column(name, SIZE).map_or_else(|_| "?".to_owned(), |size| size.concat());
                self.say(format!(
                    "Database {name}: {ready} of {} tables copied, {size} of about {old_size}",
                    tables.len()
                ));
                // The report keeps each line, so they become rarer in a copy that takes days.
                next_line = Instant::now()
                    + (begun.elapsed() / 20).clamp(Duration::from_secs(2), Duration::from_secs(600));
            }
            if is_complete {
                return Ok(());
            }
            if ready > last_ready || workers > 0 {
                last_work = Instant::now();
            }
            if ready > last_ready {
                last_ready = ready;
                earlier_errors = errors;
            }
            if errors >= earlier_errors + MAX_ERRORS || last_work.elapsed() > LONG_LIMIT {
                let open = new.column(
                    name,
                    "SELECT srrelid::regclass FROM pg_subscription_rel WHERE srsubstate <> 'r'",
                )?;
                let open = list(&open);
                return Err(format!(
                    "database {name}: could not copy {open}: the log of server {} has the reason",
                    new.name
                ));
            }
            self.receive(PROGRESS_INTERVAL);
            self.check_interrupt()?;
        }
    }
}
