//! Keeps the rows of one database's catalogs up to date, over a connection of its own. Blocks, so it runs in a thread.
//!
//! A check takes up to four steps, and ends as soon as one finds no change:
//!
//! 1. For a small catalog: the statement of `watch`. For a large one: whether any transaction has ended, and then a pause.
//! 2. A fingerprint of each catalog: the sum of the `xmin` of its rows.
//! 3. For each catalog with another fingerprint: the rows with higher keys, and if needed the `xmin` in the changed ranges of keys.
//! 4. The rows that are new or have another `xmin`.
//!
//! Steps 2 to 4 share one snapshot. Planning costs more than most of these queries, so they are prepared, except through a pooler.
//!
//! The first check takes three round trips after the login: the rights of the user, the fingerprints, and all rows.
//!
//! After DDL for named relations, a *partial check* compares the `xmin` only in `pg_class` and `pg_index`. From the other
//! catalogs it reads only the rows of the changed relations. After DDL for functions it also compares `pg_proc`.
//! If the sessions have reported the exact names (`named_ddl`), it compares nothing, and finds the relations by an index.
//! It finds no other DDL, so it does not replace a regular check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::assemble::assemble;
use super::built_in_settings;
use super::changed_relations::{self, ChangedRelations};
use super::confirmation::{self, Baseline};
use super::default_paths::{self, DefaultPaths, Defaults};
use super::definition::Definition;
use super::named_ddl::RelationNames;
use super::patch::{self, Changes, KeptSchemaCache};
use super::schema_cache::{Image, Oid};
use super::server_inputs;
use super::sources::{
    BUILTINS, Fields, Keys, LITERAL_CATALOGS_SQL, MAX_TREE, Partial, RANGE, ROLE_CATALOGS, SOURCES, Source,
    row_count,
};
use super::stateful_code::StatefulCode;
use super::table_changes::{NewTables, Tables};
use super::watch::Watch;
use auth::pgclient::client::{Client, ClientError, Row, Target};
use auth::pgclient::same_server::SERVER_START_SQL;
use auth::pool_passwd::Secret;
use base::net::ServerAddress;
use sql::quote_literal;
use state::shm::{NameMask, Purpose, stable_hash};

/// `application_name` of the connections.
const APPLICATION_NAME: &str = "pgbalancer catalog";

/// Time limit for the login, and for a query that reads no catalog.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for reading catalogs.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two comparisons of the fingerprints, for each row. A row takes a server less than 1 µs, so they need less
/// than 0.5% of a processor until `MAX_PAUSE` is reached.
const PAUSE_PER_ROW: Duration = Duration::from_micros(200);

/// Rows up to which each check compares the fingerprints.
const SMALL_CATALOG: u64 = 5000;

/// Longest time between two comparisons of the fingerprints, unless no transaction has ended.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Rows above which a catalog is not read: its schema cache would not fit into the shared memory.
const MAX_ROWS: u64 = 20_000_000;

/// Changed rows of a catalog above which it is read again as a whole.
const MAX_KEYS: usize = 2000;

/// Changed ranges of a catalog above which the versions of all its rows are read.
const MAX_RANGES: usize = 32;

/// Rows up to which a pooled connection may compare the fingerprints. Clients may wait for that connection.
const MAX_POOLED_ROWS: u64 = 50_000;

/// Rows of a catalog up to which reading all of them costs less than finding the changed ones.
pub(super) const FEW_ROWS: usize = 20;

const BEGIN_SQL: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

const HAS_LIMIT_SQL: &str = "SELECT NOT rolsuper AND (rolconnlimit >= 0 OR datconnlimit >= 0) \
    FROM pg_roles, pg_database WHERE rolname = session_user AND datname = current_database()";

/// The settings that decide how a literal is read.
const LITERAL_SETTINGS_SQL: &str = "(SELECT string_agg(current_setting(name), ',') FROM unnest('{TimeZone,timezone_abbreviations,\
     DateStyle,IntervalStyle,bytea_output,extra_float_digits,lc_monetary,xmloption,array_nulls,transform_null_equals}'::text[]) name)";

const MALFORMED: ClientError = ClientError::Answer("a query for the catalog");

/// The rows of a catalog by key, each with its version.
pub(super) type Rows = BTreeMap<Oid, (u128, Definition)>;

/// What is known about the DDL that a partial check follows.
pub enum ChangedNames {
    Marked(NameMask),
    Reported(RelationNames),
}

impl ChangedNames {
    /// True if the DDL may have named this relation.
    pub(super) fn contains(&self, schema: &str, name: &str) -> bool {
        match self {
            ChangedNames::Marked(marks) => marks.intersects(NameMask::of_relation(schema, name)),
            ChangedNames::Reported(names) => names.contains(&(schema.to_owned(), name.to_owned())),
        }
    }
}

/// A connection for checks.
pub struct Connection {
    client: Client,
    pub target: Target,
    /// See [`Connection::is_limited`]; `None` only during its first check.
    is_limited: Option<bool>,
    /// The user may read the catalogs of roles.
    has_roles: bool,
    /// The texts of its prepared statements, by their numbers. `None`: the address may lead to a pooler.
    prepared: Option<Vec<String>>,
    /// `None` before its first check: many connections serve only one.
    watch: Option<Watch>,
}

impl Connection {
    /// Logs in, and sets the limits of the queries.
    ///
    /// # Errors
    /// The login or a query has failed.
    pub fn open(target: &Target, secret: Option<&Secret>) -> Result<Connection, ClientError> {
        let login =
            Target { application_name: APPLICATION_NAME, purpose: Purpose::Catalog, ..target.clone() };
        // A row has up to two trees and a source. A byte may become four in UTF-8.
        let mut client = Client::connect(&login, secret, ANSWER_TIMEOUT)?.with_message_limit(9 * MAX_TREE);
        // Only VACUUM FULL and the like lock a catalog.
        let limits = format!(
            "SET LOCAL statement_timeout = {timeout}; SET LOCAL idle_in_transaction_session_timeout = {timeout}; \
             SET LOCAL lock_timeout = 1000; SET LOCAL max_parallel_workers_per_gather = 0",
            timeout = SCAN_TIMEOUT.as_millis(),
        );
        let privileges = ROLE_CATALOGS.map(|catalog| format!("has_table_privilege('{catalog}', 'SELECT')"));
        let sql = format!(
            "SELECT pg_backend_pid(), {}, getdatabaseencoding() = 'SQL_ASCII'",
            privileges.join(" AND ")
        );
        let row = client.first_rows(&limits, &sql, ANSWER_TIMEOUT)?.concat();
        let mut fields = Fields(row.iter());
        let is_direct = fields.number::<i32>() == Some(client.announced_pid());
        let (has_roles, is_sql_ascii) = fields.flag().zip(fields.flag()).ok_or(MALFORMED)?;
        let may_prepare = client.major_version() >= 13 && is_direct;
        if may_prepare {
            client.extend_preamble("SET LOCAL plan_cache_mode = force_generic_plan", ANSWER_TIMEOUT)?;
        }
        if is_sql_ascii {
            // Its texts need not be valid UTF-8.
            client.extend_preamble("SET LOCAL client_encoding = SQL_ASCII", ANSWER_TIMEOUT)?;
        }
        Ok(Connection {
            client,
            target: target.clone(),
            is_limited: None,
            has_roles,
            prepared: may_prepare.then(Vec::new),
            watch: None,
        })
    }

    /// True if its role or its database has a connection limit, so that it may take the place of a client.
    ///
    /// # Errors
    /// The first check has not asked for that, and the query has failed.
    pub fn is_limited(&mut self) -> Result<bool, ClientError> {
        if self.is_limited.is_none() {
            let sql = self.limit_sql();
            self.is_limited = first_flag(&self.client.rows(sql, ANSWER_TIMEOUT)?);
        }
        self.is_limited.ok_or(MALFORMED)
    }

    fn limit_sql(&self) -> &'static str {
        if self.has_roles { HAS_LIMIT_SQL } else { "SELECT false" }
    }

    /// Returns the text that runs a query with this value for `$1`, and prepares the query at its first use.
    fn execution(&mut self, sql: &str, argument: Option<&str>) -> String {
        let value = argument.map(quote_literal);
        let Some(prepared) = &mut self.prepared else {
            return sql.replace("$1", &value.unwrap_or_default());
        };
        let arguments = value.map(|value| format!("({value})")).unwrap_or_default();
        if let Some(number) = prepared.iter().position(|known| known == sql) {
            return format!("EXECUTE catalog_{number}{arguments}");
        }
        let number = prepared.len();
        prepared.push(sql.to_owned());
        format!("PREPARE catalog_{number} AS {sql}; EXECUTE catalog_{number}{arguments}")
    }

    /// True if the catalogs have certainly not changed since the last call. `all`: their rows at the last check.
    fn is_unchanged(&mut self, all: &[Rows]) -> Result<bool, ClientError> {
        let Some(mut watch) = self.watch.take() else { return Ok(false) };
        let relations: Vec<Oid> = changed_relations::relations(all);
        let mut preparation = String::new();
        if watch.relations.as_ref() != Some(&relations) {
            let others = SOURCES.iter().filter(|source| !source.describes_relations());
            let mut fingerprints: Vec<String> = others.map(|source| self.fingerprint_sql(source)).collect();
            fingerprints.extend([LITERAL_CATALOGS_SQL, LITERAL_SETTINGS_SQL].map(str::to_owned));
            if self.has_roles {
                fingerprints.push(default_paths::ROLES_FINGERPRINT_SQL.to_owned());
            }
            let removal = if watch.relations.is_some() { "DEALLOCATE watch; " } else { "" };
            preparation = format!("{removal}PREPARE watch AS {}; ", Watch::sql(&relations, &fingerprints));
            watch.relations = Some(relations);
            watch.forget();
        }
        let sql = format!("{preparation}EXECUTE watch({})", quote_literal(watch.argument()));
        let row = self.client.rows(&sql, ANSWER_TIMEOUT)?.concat();
        Ok(self.watch.insert(watch).observe(&row))
    }

    /// Records a check that has read the catalogs.
    fn note_check(&mut self, has_changed: bool) {
        if self.prepared.is_some() && (has_changed || self.watch.is_none()) {
            self.watch.get_or_insert_default().forget();
        }
    }

    fn fingerprint_sql(&self, source: &Source) -> String {
        if self.has_roles || !ROLE_CATALOGS.contains(&source.catalog) {
            source.fingerprint_sql()
        } else {
            "0".to_owned()
        }
    }

    /// Major version of the server.
    pub fn major_version(&self) -> u32 {
        self.client.major_version()
    }

    fn origin(&self) -> ServerAddress {
        ServerAddress::new(&self.target.host, self.target.port)
    }

    /// Returns the IMMUTABLE functions of users that can build the settings of one session into a plan, as `schema.name`.
    ///
    /// # Errors
    /// A query has failed.
    pub fn misdeclared_functions(&mut self) -> Result<BTreeSet<String>, ClientError> {
        let all = self.read_catalogs(&built_in_settings::CATALOGS)?;
        let rows: Vec<_> = definitions(&all, &[]).collect();
        Ok(built_in_settings::misdeclared_functions(&rows))
    }

    /// Returns the custom settings that functions, views and policies mention.
    ///
    /// # Errors
    /// A query has failed.
    pub fn custom_settings(&mut self) -> Result<BTreeSet<String>, ClientError> {
        let all = self.read_catalogs(&server_inputs::CATALOGS)?;
        Ok(server_inputs::settings_of_rows(definitions(&all, &[]).map(|(_, row)| row)))
    }

    fn read_catalogs(&mut self, catalogs: &[&str]) -> Result<Vec<Rows>, ClientError> {
        let sources = SOURCES.iter().filter(|source| catalogs.contains(&source.catalog));
        sources.map(|source| self.read(source, Keys::All)).collect()
    }

    /// Returns a text that changes with the end of each writing transaction, and with a reload or a restart of the server.
    /// Returns `None` for a standby, because its snapshot may stay the same across a commit.
    fn server_state(&mut self) -> Result<Option<String>, ClientError> {
        let sql = format!(
            "SELECT concat_ws(' ', {SERVER_START_SQL}, pg_conf_load_time(), txid_current_snapshot()) WHERE NOT pg_is_in_recovery()"
        );
        let sql = self.execution(&sql, None);
        Ok(Fields(self.client.rows(&sql, ANSWER_TIMEOUT)?.concat().iter()).string())
    }

    /// Begins the transaction of a check. It is a query of its own, so that a silent server is given up soon.
    fn begin(&mut self) -> Result<(), ClientError> {
        self.client.rows(BEGIN_SQL, ANSWER_TIMEOUT).map(drop)
    }

    /// Begins the transaction of a check with these queries, and returns their results.
    fn begin_with(&mut self, queries: &str) -> Result<Vec<Vec<Row>>, ClientError> {
        if self.is_limited.is_some() {
            self.begin()?;
            return self.client.results(queries, SCAN_TIMEOUT);
        }
        // The connection is new, so the server has just answered.
        let sql = format!("{BEGIN_SQL}; {queries}; {}", self.limit_sql());
        let mut results = self.client.results(&sql, SCAN_TIMEOUT)?;
        self.is_limited = results.pop().and_then(|rows| first_flag(&rows));
        Ok(results)
    }

    /// Begins the transaction of a check, and reads the fingerprints and the defaults of `search_path`.
    fn scan(&mut self) -> Result<(Scan, Defaults), ClientError> {
        let at = Instant::now();
        let sources = SOURCES.map(|source| self.fingerprint_sql(&source)).join(", ");
        let has_baseline = self.has_roles && self.prepared.is_some();
        let server = if has_baseline { confirmation::server_sql() } else { "''".to_owned() };
        let sql = format!(
            "SELECT {sources}, {LITERAL_CATALOGS_SQL}, {LITERAL_SETTINGS_SQL}, {server}, date_part('epoch', now())"
        );
        let sql = self.execution(&sql, None);
        let of_roles =
            if self.has_roles { self.execution(default_paths::ROLES_SQL, None) } else { String::new() };
        let queries = format!("{sql}; {of_roles}; {}", default_paths::SERVER_SQL);
        let mut results = self.begin_with(&queries)?.into_iter();
        let row = results.next().ok_or(MALFORMED)?.concat();
        let mut defaults = Defaults::new();
        for pair in results.flatten() {
            let mut fields = Fields(pair.iter());
            defaults.insert(fields.string().zip(fields.string()).ok_or(MALFORMED)?);
        }
        let read = |mut fields: Fields<'_>| {
            let fingerprints = SOURCES.iter().map(|_| fields.number()).collect::<Option<_>>()?;
            let literal_catalogs = fields.string()?;
            let literal_input = stable_hash(&(&literal_catalogs, fields.string()?)) as u32;
            let others = format!("{literal_catalogs} {}", fields.string()?);
            let baseline = Baseline { others, read_at: fields.number()?, snapshot: String::new() };
            Some(Scan {
                at,
                fingerprints,
                server_state: None,
                literal_input,
                baseline: has_baseline.then_some(baseline),
            })
        };
        let scan = read(Fields(row.iter())).ok_or(MALFORMED)?;
        Ok((scan, defaults))
    }

    /// Reads these rows of each source and ends the transaction, in one round trip.
    fn commit_with(&mut self, sources: &[(&Source, Keys<'_>)]) -> Result<Vec<Rows>, ClientError> {
        let mut statements = Vec::new();
        for (source, keys) in sources {
            let (sql, argument) = source.rows_sql(*keys, self.major_version());
            statements.push(self.execution(&sql, argument.as_deref()));
        }
        statements.push("COMMIT".to_owned());
        let limit = if sources.is_empty() { ANSWER_TIMEOUT } else { SCAN_TIMEOUT };
        let mut all: Vec<Vec<_>> = sources.iter().map(|_| Vec::new()).collect();
        self.client.for_each_row(&statements.join("; "), limit, &mut |index, row| {
            let (source, _) = sources.get(index).ok_or(MALFORMED)?;
            let mut fields = Fields(row.iter());
            let key: Oid = fields.number().ok_or(MALFORMED)?;
            let version: u128 = fields.number().ok_or(MALFORMED)?;
            let definition = (source.read)(&mut fields).ok_or(MALFORMED)?;
            all[index].push((key, (version, definition)));
            Ok(())
        })?;
        Ok(all.into_iter().map(Rows::from_iter).collect())
    }

    fn read(&mut self, source: &Source, keys: Keys<'_>) -> Result<Rows, ClientError> {
        let (sql, argument) = source.rows_sql(keys, self.major_version());
        self.collect(&sql, argument.as_deref(), |row| Some((row.number()?, (source.read)(row)?)))
    }

    /// Returns the rows of a query by their first column.
    fn collect<T>(
        &mut self,
        sql: &str,
        argument: Option<&str>,
        read: impl Fn(&mut Fields<'_>) -> Option<T>,
    ) -> Result<BTreeMap<Oid, T>, ClientError> {
        // A map that is built at once has full nodes.
        let mut rows = Vec::new();
        let sql = self.execution(sql, argument);
        self.client.for_each_row(&sql, SCAN_TIMEOUT, &mut |_, row| {
            let mut fields = Fields(row.iter());
            rows.push((fields.number().ok_or(MALFORMED)?, read(&mut fields).ok_or(MALFORMED)?));
            Ok(())
        })?;
        Ok(rows.into_iter().collect())
    }

    /// Removes the rows that have changed or are gone, and reads the missing ones.
    fn update(
        &mut self,
        source: &Source,
        rows: &mut Rows,
        fingerprint: u128,
        changes: &mut Changes,
    ) -> Result<(), ClientError> {
        if rows.len() <= FEW_ROWS {
            changes.replace(rows, keys(rows), self.read(source, Keys::All)?);
            return Ok(());
        }
        if row_count(fingerprint) > row_count(sum_of_versions(rows))
            && let Some(&last) = rows.keys().next_back()
        {
            // New objects usually have the highest OIDs, and an index finds them.
            changes.replace(rows, Vec::new(), self.read(source, Keys::Above(last))?);
            if sum_of_versions(rows) == fingerprint {
                return Ok(());
            }
        }
        self.update_by_versions(source, rows, changes).map(drop)
    }

    /// Like `update`, by comparing the version of each row. Returns the changed keys.
    fn update_by_versions(
        &mut self,
        source: &Source,
        rows: &mut Rows,
        changes: &mut Changes,
    ) -> Result<Vec<Oid>, ClientError> {
        let stale = self.changed_keys(source, rows)?;
        let fresh = match stale.len() {
            0 => return Ok(stale),
            1..=MAX_KEYS => self.read(source, Keys::These(&stale))?,
            _ => self.read(source, Keys::All)?,
        };
        changes.replace(rows, stale.clone(), fresh);
        Ok(stale)
    }

    /// Returns the keys of the rows that are new, changed or gone.
    fn changed_keys(&mut self, source: &Source, rows: &Rows) -> Result<Vec<Oid>, ClientError> {
        let version = |(key, (version, _)): (&Oid, &(u128, Definition))| (*key, *version);
        if rows.len() > MAX_KEYS {
            let by_range = rows.iter().map(version).map(|(key, version)| (key - key % RANGE, version));
            let ranges = self.differences(&source.ranges_sql(), None, by_range)?;
            if ranges.len() <= MAX_RANGES {
                let mut changed = Vec::new();
                for first in ranges {
                    let known = rows.range(first..=first.saturating_add(RANGE - 1)).map(version);
                    changed.extend(self.differences(
                        &source.range_versions_sql(),
                        Some(&first.to_string()),
                        known,
                    )?);
                }
                return Ok(changed);
            }
        }
        self.differences(&source.versions_sql(), None, rows.iter().map(version))
    }

    /// Returns the keys for which a query has another number than the sum of the known ones.
    fn differences(
        &mut self,
        sql: &str,
        argument: Option<&str>,
        known: impl Iterator<Item = (Oid, u128)>,
    ) -> Result<Vec<Oid>, ClientError> {
        let mut sums = self.collect(sql, argument, |row| row.number::<u128>())?;
        for (key, version) in known {
            let sum = sums.entry(key).or_default();
            *sum = sum.wrapping_sub(version);
        }
        sums.retain(|_, sum| *sum != 0);
        Ok(sums.into_keys().collect())
    }

    /// Updates the rows of the relations and functions that DDL has changed, and ends the transaction. Returns false if a complete
    /// check is needed.
    fn update_partially(
        &mut self,
        all: &mut [Rows],
        names: &ChangedNames,
        changes: &mut Changes,
    ) -> Result<bool, ClientError> {
        let sources: &[Source] = &SOURCES;
        let is_reported = matches!(names, ChangedNames::Reported(_));

        // First find the changed relations and functions, including new ones.
        let mut functions = BTreeSet::new();
        for (source, rows) in sources.iter().zip(&mut *all) {
            match (names, source.partial) {
                (ChangedNames::Reported(names), _) if source.catalog == "pg_class" => {
                    let named = self.read(source, Keys::Named(names))?;
                    let is_parent = |(_, row): &(u128, Definition)| matches!(row, Definition::Relation(it) if it.has_children);
                    let has_parent = named.values().any(is_parent);
                    changes.replace(rows, Vec::new(), named);
                    // DDL for a parent also changes its partitions, of which some may have been attached over another connection.
                    if has_parent {
                        self.update_by_versions(source, rows, changes)?;
                    }
                }
                (ChangedNames::Marked(_), Partial::Compare(_)) => {
                    self.update_by_versions(source, rows, changes)?;
                }
                (ChangedNames::Marked(marks), Partial::Functions)
                    if marks.intersects(NameMask::OTHER_OBJECTS) =>
                {
                    functions.extend(self.update_by_versions(source, rows, changes)?);
                }
                _ => {}
            }
        }
        let Some(mut changed) = ChangedRelations::find(all, changes.relations.clone(), names) else {
            self.commit_with(&[])?;
            return Ok(false);
        };

        // Then read their parts. With reported names, the rows of partitions in `pg_class` are still the old ones, so they
        // cannot tell that there is no code.
        let may_have_code = changed.has_code || is_reported;
        let oids = Vec::from_iter(changed.oids.iter().copied());
        let mut reads = Vec::new();
        let mut targets = Vec::new();
        for (source, rows) in sources.iter().zip(&mut *all) {
            let column = match source.partial {
                Partial::Read(column) | Partial::ReadCode(column) => column,
                Partial::Compare(column) if is_reported => column,
                _ => continue,
            };
            let stale: Vec<Oid> = rows
                .iter()
                .filter(|(key, (_, row))| changed.contains(**key, row))
                .map(|(key, _)| *key)
                .collect();
            // A policy stays although row security is off.
            if may_have_code || !stale.is_empty() || source.partial == Partial::Read(column) {
                reads.push((source, Keys::Among(column, &oids)));
                targets.push((rows, stale));
            }
        }
        for ((rows, stale), fresh) in targets.into_iter().zip(self.commit_with(&reads)?) {
            changes.replace(rows, stale, fresh);
        }
        changed.oids.retain(|oid| changes.relations.contains(oid));
        let is_lacking =
            changed.lacks_object(all, &functions) || (is_reported && changed.lacks_relation(all));
        Ok(!is_lacking)
    }
}

/// What is known of the catalogs of one database.
#[derive(Default)]
pub struct Loader {
    /// By source. Empty after `forget_rows`.
    rows: Vec<Rows>,
    /// Host and port of the server that the rows are from.
    origin: ServerAddress,
    last_scan: Option<Scan>,
    /// The last schema cache, while its rows are kept, and what has happened to these since.
    last_schema_cache: Option<KeptSchemaCache>,
    changes: Changes,
    default_paths: DefaultPaths,
}

/// A comparison of the fingerprints, after which the schema cache was current.
struct Scan {
    at: Instant,
    /// Those of the rows in the last schema cache. A partial check changes them.
    fingerprints: Vec<u128>,
    /// [`Connection::server_state`] before it, if that was read.
    server_state: Option<String>,
    /// [`Definition::LiteralInput`].
    literal_input: u32,
    /// `None` if a pooled connection could not run the same queries.
    baseline: Option<Baseline>,
}

impl Scan {
    /// Returns the time for which a large catalog is not compared again.
    fn pause(&self) -> Duration {
        match total_rows(&self.fingerprints) {
            ..=SMALL_CATALOG => Duration::ZERO,
            rows => PAUSE_PER_ROW.saturating_mul(u32::try_from(rows).unwrap_or(u32::MAX)).min(MAX_PAUSE),
        }
    }
}

/// The result of a check that has found changes.
pub struct NewSchemaCache {
    pub image: Arc<Image>,
    pub tables: NewTables,
    pub stateful_code: StatefulCode,
    /// The schema cache of PostgreSQL's own objects, if the check was asked for it.
    pub builtins: Option<Image>,
}

impl Loader {
    /// Returns the new schema cache, if the catalogs have changed since the last call. `is_expected`: DDL is known to have run.
    ///
    /// # Errors
    /// A query has failed; the connection cannot be used any more.
    pub fn check(
        &mut self,
        connection: &mut Connection,
        is_expected: bool,
        needs_builtins: bool,
    ) -> Result<Option<NewSchemaCache>, ClientError> {
        if needs_builtins {
            self.forget_schema_cache();
        }
        let mut server_state = None;
        if let Some(last) = self.last_scan.as_ref().filter(|last| !last.pause().is_zero()) {
            server_state = connection.server_state()?;
            let is_unchanged = server_state.is_some() && server_state == last.server_state;
            if !is_expected && (is_unchanged || self.is_pausing()) {
                return Ok(None);
            }
        } else if !is_expected && self.has_rows_of(connection) && connection.is_unchanged(&self.rows)? {
            return Ok(None);
        }
        let (mut scan, defaults) = connection.scan()?;
        scan.server_state = server_state;
        let has_other_input =
            self.last_scan.as_ref().is_some_and(|last| last.literal_input != scan.literal_input);
        if self.default_paths.update(defaults) || has_other_input {
            self.forget_schema_cache();
        }
        let has_changed = self.last_scan.as_ref().is_none_or(|last| last.fingerprints != scan.fingerprints);
        let builtins = if has_changed {
            self.update(connection, &scan.fingerprints)?;
            self.complete(connection, &scan.fingerprints, needs_builtins)?
        } else {
            connection.commit_with(&[])?;
            None
        };
        connection.note_check(has_changed);
        self.last_scan = Some(scan);
        Ok(has_changed.then(|| self.schema_cache(builtins)))
    }

    /// Returns the schema cache after DDL that has changed only these names; `None` if a complete check is needed.
    ///
    /// # Errors
    /// A query has failed; the connection cannot be used any more.
    pub fn check_partially(
        &mut self,
        connection: &mut Connection,
        names: &ChangedNames,
    ) -> Result<Option<NewSchemaCache>, ClientError> {
        let has_rows = self.has_rows_of(connection);
        let Some(last) = &mut self.last_scan else { return Ok(None) };
        // An event trigger may run any other DDL.
        let has_event_triggers =
            self.rows.iter().any(|rows| matches!(rows.values().next(), Some((_, Definition::EventTrigger))));
        if !has_rows || has_event_triggers {
            return Ok(None);
        }
        connection.note_check(true);
        connection.begin()?;
        if !connection.update_partially(&mut self.rows, names, &mut self.changes)? {
            return Ok(None);
        }
        for (fingerprint, rows) in last.fingerprints.iter_mut().zip(&self.rows) {
            *fingerprint = sum_of_versions(rows);
        }
        Ok(Some(self.schema_cache(None)))
    }

    /// True if the rows are those of the last schema cache, and from this server. They may be forgotten, or a failed check
    /// may have changed some of them.
    fn has_rows_of(&self, connection: &Connection) -> bool {
        let is_complete =
            |last: &Scan| self.rows.iter().map(sum_of_versions).eq(last.fingerprints.iter().copied());
        self.last_scan.as_ref().is_some_and(is_complete) && self.origin == connection.origin()
    }

    /// Returns the argument of [`confirmation::SQL`], if a pooled connection can confirm the last schema cache.
    pub fn confirmed_snapshot(&self) -> Option<&str> {
        let last =
            self.last_scan.as_ref().filter(|last| total_rows(&last.fingerprints) <= MAX_POOLED_ROWS)?;
        Some(&last.baseline.as_ref()?.snapshot)
    }

    /// True if a row of that query proves that the last schema cache is current.
    pub fn confirm(&mut self, row: &[String]) -> bool {
        let Some(Scan { at, fingerprints, baseline: Some(baseline), .. }) = &mut self.last_scan else {
            return false;
        };
        let is_confirmed = baseline.confirm(fingerprints, row);
        if is_confirmed {
            *at = Instant::now();
        }
        is_confirmed
    }

    /// True if the catalog is so large that a check without known DDL would not compare it yet.
    pub fn is_pausing(&self) -> bool {
        self.last_scan.as_ref().is_some_and(|last| last.at.elapsed() < last.pause())
    }

    fn schema_cache(&mut self, builtins: Option<Image>) -> NewSchemaCache {
        let mut settings = self.default_paths.rows();
        settings.push(Definition::LiteralInput(self.last_scan.as_ref().map_or(0, |scan| scan.literal_input)));
        let (schema_cache, tables) = self.patch_schema_cache(&settings).unwrap_or_else(|| {
            (KeptSchemaCache::assemble(&self.rows, &settings), NewTables::All(Tables::of(&self.rows)))
        });
        NewSchemaCache {
            image: Arc::clone(&self.last_schema_cache.insert(schema_cache).image),
            tables,
            stateful_code: StatefulCode::of(&Vec::from_iter(definitions(&self.rows, &[]))),
            builtins,
        }
    }

    fn patch_schema_cache(&mut self, settings: &[Definition]) -> Option<(KeptSchemaCache, NewTables)> {
        let mut changes = std::mem::take(&mut self.changes);
        let last = self.last_schema_cache.take()?;
        changes.relations = patch::families(&self.rows, changes.relations);
        if changes.has_renamed_schema || changes.relations.len() > MAX_KEYS {
            return None;
        }
        let changed = patch::rows_of(&self.rows, &changes.relations);
        let schema_cache = last.patch(&self.rows, settings, &changes, &changed)?;
        debug_assert_eq!(
            schema_cache.image.digest,
            assemble(definitions(&self.rows, settings)).digest,
            "a patch gives the same schema cache as an assembly"
        );
        Some((schema_cache, NewTables::Changed(changes.relations, Tables::of(&changed))))
    }

    /// Lets the next schema cache come with all its tables.
    pub fn forget_tables(&mut self) {
        self.last_schema_cache = None;
    }

    /// Updates the catalogs of which rows are known.
    fn update(&mut self, connection: &mut Connection, fingerprints: &[u128]) -> Result<(), ClientError> {
        if total_rows(fingerprints) > MAX_ROWS {
            let text = format!("the catalog has more than {MAX_ROWS} rows");
            return Err(ClientError::Server { code: "54000".to_owned(), text });
        }
        let origin = connection.origin();
        if self.origin != origin {
            // Another server may use the same OID and `xmin` for something else.
            self.origin = origin;
            self.forget_rows();
        }
        self.rows.resize_with(SOURCES.len(), Rows::new);
        for ((source, rows), fingerprint) in SOURCES.iter().zip(&mut self.rows).zip(fingerprints) {
            if *fingerprint == 0 {
                self.changes.replace(rows, keys(rows), Rows::new());
            } else if !rows.is_empty() && sum_of_versions(rows) != *fingerprint {
                connection.update(source, rows, *fingerprint, &mut self.changes)?;
            }
        }
        Ok(())
    }

    /// Reads the catalogs that `update` has left out, and ends the transaction. Returns [`NewSchemaCache::builtins`].
    fn complete(
        &mut self,
        connection: &mut Connection,
        fingerprints: &[u128],
        needs_builtins: bool,
    ) -> Result<Option<Image>, ClientError> {
        let all: &[Source] = &SOURCES;
        let builtins: &[Source] = &BUILTINS;
        let missing: Vec<usize> =
            (0..all.len()).filter(|&index| self.rows[index].is_empty() && fingerprints[index] != 0).collect();
        let mut sources: Vec<_> = missing.iter().map(|&index| (&all[index], Keys::All)).collect();
        if needs_builtins {
            sources.extend(builtins.iter().map(|source| (source, Keys::All)));
        }
        let mut fresh = connection.commit_with(&sources)?;
        let builtin_rows = fresh.split_off(missing.len());
        for (index, rows) in missing.into_iter().zip(fresh) {
            self.changes.replace(&mut self.rows[index], Vec::new(), rows);
        }
        debug_assert_eq!(
            self.rows.iter().map(sum_of_versions).collect::<Vec<u128>>(),
            fingerprints,
            "rows differ within a snapshot"
        );
        Ok(needs_builtins.then(|| assemble(definitions(&builtin_rows, &[]))))
    }

    /// Frees the memory of the rows. Checks stay cheap, but the next change needs all rows again.
    pub fn forget_rows(&mut self) {
        self.rows.clear();
        self.last_schema_cache = None;
    }

    /// Lets the next check return a schema cache in any case.
    pub fn forget_schema_cache(&mut self) {
        self.last_scan = None;
        self.last_schema_cache = None;
    }
}

fn first_flag(rows: &[Row]) -> Option<bool> {
    Fields(rows.first()?.iter()).flag()
}

fn keys(rows: &Rows) -> Vec<Oid> {
    rows.keys().copied().collect()
}

fn sum_of_versions(rows: &Rows) -> u128 {
    rows.values().map(|(version, _)| version).sum()
}

fn total_rows(fingerprints: &[u128]) -> u64 {
    fingerprints.iter().map(|fingerprint| row_count(*fingerprint)).fold(0, u64::saturating_add)
}

/// Returns the rows of all catalogs with their keys, and then further definitions.
pub(super) fn definitions<'a>(
    all: &'a [Rows],
    without_key: &'a [Definition],
) -> impl Iterator<Item = (Oid, &'a Definition)> + Clone {
    all.iter().flatten().map(|(key, (_, row))| (*key, row)).chain(without_key.iter().map(|row| (0, row)))
}
