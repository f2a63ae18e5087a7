//! Keeps the rows of one database's catalogs up to date, over a connection of its own. Blocks, so it runs in a thread.
//!
//! A check takes up to four steps, and ends as soon as one finds no change:
//!
//! 1. For a small catalog: the statement of `watch`. For a large one: the statistics counters, which lag by up to 10 s.
//! 2. A fingerprint of each catalog: the sum of the `xmin` of its rows.
//! 3. For each catalog with another fingerprint: the rows with higher keys, and if needed the `xmin` of all rows.
//! 4. The rows that are new or have another `xmin`.
//!
//! Steps 2 to 4 share one snapshot. Planning costs more than most of these queries, so they are prepared, except through a pooler.
//!
//! After DDL for named relations, a *partial check* compares the `xmin` only in `pg_class` and `pg_index`. From the other
//! catalogs it reads only the rows of the changed relations. It finds no other DDL, so it does not replace a regular check.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::assemble::assemble;
use super::built_in_settings;
use super::changed_relations::{self, ChangedRelations};
use super::default_paths::{self, DefaultPaths, Defaults};
use super::definition::Definition;
use super::model::{Image, Oid};
use super::sources::{BUILTINS, Fields, Keys, MAX_TEXT, Partial, ROLE_CATALOGS, SOURCES, Source, row_count};
use super::table_changes::Tables;
use super::watch::Watch;
use crate::auth::pgclient::client::{Client, ClientError, Target};
use crate::auth::pool_passwd::Secret;
use crate::sql::quote_literal;
use crate::state::shm::NameMask;

/// `application_name` of the connections.
const APPLICATION_NAME: &str = "pgbalancer catalog";

/// Time limit for the login, and for a query that reads no catalog.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for reading catalogs.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two comparisons of the fingerprints, for each row. A row takes a server less than 1 µs, so they need less
/// than 0.5% of a processor.
const PAUSE_PER_ROW: Duration = Duration::from_micros(200);

/// Rows up to which each check compares the fingerprints.
const SMALL_CATALOG: u64 = 5000;

/// Longest time for which the counters may show a change before the fingerprints are compared.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Rows above which a catalog is not read: its model would not fit into the shared memory.
const MAX_ROWS: u64 = 20_000_000;

/// Changed rows of a catalog above which it is read again as a whole.
const MAX_KEYS: usize = 2000;

/// Rows of a catalog up to which reading all of them costs less than finding the changed ones.
pub(super) const FEW_ROWS: usize = 20;

const HAS_LIMIT_SQL: &str = "SELECT NOT rolsuper AND (rolconnlimit >= 0 OR datconnlimit >= 0) \
    FROM pg_roles, pg_database WHERE rolname = session_user AND datname = current_database()";

/// Returns [`Definition::LiteralInput`]. It follows the fingerprints of the sources, and stands for no rows.
const LITERAL_INPUT_SQL: &str = "hashtext(concat((SELECT sum(hashtext(concat(oid, enumlabel))) FROM pg_enum), \
    (SELECT sum(xmin::text::int8) FROM (SELECT xmin FROM pg_ts_config UNION ALL SELECT xmin FROM pg_ts_config_map \
    UNION ALL SELECT xmin FROM pg_ts_dict) search), \
    (SELECT string_agg(current_setting(name), ',') FROM unnest('{TimeZone,timezone_abbreviations,DateStyle,IntervalStyle,\
    bytea_output,extra_float_digits,lc_monetary,xmloption,array_nulls,transform_null_equals}'::text[]) name))) & 2147483647";

const MALFORMED: ClientError = ClientError::Answer("a query for the catalog");

/// The rows of a catalog by key, each with its version.
pub(super) type Rows = BTreeMap<Oid, (u128, Definition)>;

/// A connection for checks.
pub struct Connection {
    client: Client,
    pub target: Target,
    /// Its role or its database has a connection limit, so it may take the place of a client.
    pub is_limited: bool,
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
        let login = Target { application_name: APPLICATION_NAME, ..target.clone() };
        // A row has up to two texts, with up to four bytes for a character.
        let mut client = Client::connect(&login, secret, ANSWER_TIMEOUT)?.with_message_limit(9 * MAX_TEXT);
        // Only VACUUM FULL and the like lock a catalog.
        let limits = format!(
            "SET LOCAL statement_timeout = {timeout}; SET LOCAL idle_in_transaction_session_timeout = {timeout}; \
             SET LOCAL lock_timeout = 1000; SET LOCAL max_parallel_workers_per_gather = 0",
            timeout = SCAN_TIMEOUT.as_millis(),
        );
        client.extend_preamble(&limits, ANSWER_TIMEOUT)?;
        let may_prepare = client.major_version() >= 13 && client.has_announced_process(ANSWER_TIMEOUT)?;
        if may_prepare {
            client.extend_preamble("SET LOCAL plan_cache_mode = force_generic_plan", ANSWER_TIMEOUT)?;
        }
        let privileges = ROLE_CATALOGS.map(|catalog| format!("has_table_privilege('{catalog}', 'SELECT')"));
        let sql = format!("SELECT {}, getdatabaseencoding() = 'SQL_ASCII'", privileges.join(" AND "));
        let row = client.rows(&sql, ANSWER_TIMEOUT)?.concat();
        let mut fields = Fields(row.iter());
        let (has_roles, is_sql_ascii) = fields.flag().zip(fields.flag()).ok_or(MALFORMED)?;
        if is_sql_ascii {
            // Its texts need not be valid UTF-8.
            client.extend_preamble("SET LOCAL client_encoding = SQL_ASCII", ANSWER_TIMEOUT)?;
        }
        let is_limited = has_roles
            && Fields(client.rows(HAS_LIMIT_SQL, ANSWER_TIMEOUT)?.concat().iter()).flag().ok_or(MALFORMED)?;
        Ok(Connection {
            client,
            target: target.clone(),
            is_limited,
            has_roles,
            prepared: may_prepare.then(Vec::new),
            watch: None,
        })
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
        let relations: Vec<Oid> = changed_relations::versions(all).into_keys().collect();
        let mut preparation = String::new();
        if watch.relations.as_ref() != Some(&relations) {
            let others = SOURCES.iter().filter(|source| !source.describes_relations());
            let mut fingerprints: Vec<String> = others.map(|source| self.fingerprint_sql(source)).collect();
            fingerprints.push(LITERAL_INPUT_SQL.to_owned());
            fingerprints.extend(self.has_roles.then(|| default_paths::ROLES_FINGERPRINT_SQL.to_owned()));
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

    fn origin(&self) -> (String, u16) {
        (self.target.host.clone(), self.target.port)
    }

    /// Returns the model of PostgreSQL's own objects.
    ///
    /// # Errors
    /// A query has failed.
    pub fn load_builtins(&mut self) -> Result<Image, ClientError> {
        let all: Vec<Rows> =
            BUILTINS.iter().map(|source| self.read(source, Keys::All)).collect::<Result<_, _>>()?;
        Ok(assemble_rows(&all, &[]))
    }

    /// Returns the IMMUTABLE functions of users that can build the settings of one session into a plan, as `schema.name`.
    ///
    /// # Errors
    /// A query has failed.
    pub fn misdeclared_functions(&mut self) -> Result<BTreeSet<String>, ClientError> {
        let mut all = Vec::new();
        for source in SOURCES.iter().filter(|source| built_in_settings::CATALOGS.contains(&source.catalog)) {
            all.push(self.read(source, Keys::All)?);
        }
        let rows: Vec<_> = all.iter().flatten().map(|(key, (_, row))| (*key, row)).collect();
        Ok(built_in_settings::misdeclared_functions(&rows))
    }

    /// Returns the number of changed rows of all catalogs; `None` if the server does not count them.
    fn counter(&mut self) -> Result<Option<u128>, ClientError> {
        let catalogs: Vec<&str> = SOURCES.iter().map(|source| source.catalog).collect();
        let sql = format!(
            "SELECT sum(pg_stat_get_tuples_inserted(c) + pg_stat_get_tuples_updated(c) + pg_stat_get_tuples_deleted(c)) \
             FROM unnest('{{pg_authid,pg_enum,pg_ts_config_map,pg_ts_dict,{}}}'::regclass[]) c WHERE current_setting('track_counts')::bool AND NOT pg_is_in_recovery()",
            catalogs.join(",")
        );
        let sql = self.execution(&sql, None);
        Ok(Fields(self.client.rows(&sql, ANSWER_TIMEOUT)?.concat().iter()).number())
    }

    /// Begins the transaction of a check. It is a query of its own, so that a silent server is given up soon.
    fn begin(&mut self) -> Result<(), ClientError> {
        self.client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", ANSWER_TIMEOUT).map(drop)
    }

    /// Returns the fingerprint of each source.
    fn fingerprints(&mut self) -> Result<Vec<u128>, ClientError> {
        let fingerprints = SOURCES.map(|source| self.fingerprint_sql(&source));
        let sql = self.execution(&format!("SELECT {}, {LITERAL_INPUT_SQL}", fingerprints.join(", ")), None);
        let row = self.client.rows(&sql, SCAN_TIMEOUT)?.concat();
        let mut fields = Fields(row.iter());
        (0..=SOURCES.len()).map(|_| fields.number().ok_or(MALFORMED)).collect()
    }

    /// Returns the defaults of `search_path`.
    fn default_paths(&mut self) -> Result<Defaults, ClientError> {
        let mut defaults = Defaults::new();
        let of_roles =
            if self.has_roles { self.execution(default_paths::ROLES_SQL, None) } else { String::new() };
        self.client.for_each_row(
            &format!("{of_roles}; {}", default_paths::SERVER_SQL),
            SCAN_TIMEOUT,
            &mut |row| {
                let mut fields = Fields(row.iter());
                defaults.insert(fields.string().zip(fields.string()).ok_or(MALFORMED)?);
                Ok(())
            },
        )?;
        Ok(defaults)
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
        let mut rows = BTreeMap::new();
        let sql = self.execution(sql, argument);
        self.client.for_each_row(&sql, SCAN_TIMEOUT, &mut |row| {
            let mut fields = Fields(row.iter());
            rows.insert(fields.number().ok_or(MALFORMED)?, read(&mut fields).ok_or(MALFORMED)?);
            Ok(())
        })?;
        Ok(rows)
    }

    /// Removes the rows that have changed or are gone, and reads the missing ones.
    fn update(&mut self, source: &Source, rows: &mut Rows, fingerprint: u128) -> Result<(), ClientError> {
        let Some(last) = rows.keys().next_back().copied().filter(|_| rows.len() > FEW_ROWS) else {
            return self.read(source, Keys::All).map(|all| *rows = all);
        };
        if row_count(fingerprint) > row_count(sum_of_versions(rows)) {
            // New objects usually have the highest OIDs, and an index finds them.
            rows.extend(self.read(source, Keys::Above(last))?);
            if sum_of_versions(rows) == fingerprint {
                return Ok(());
            }
        }
        self.update_by_versions(source, rows)
    }

    /// Like `update`, by comparing the version of each row.
    fn update_by_versions(&mut self, source: &Source, rows: &mut Rows) -> Result<(), ClientError> {
        let versions = self.collect(&source.versions_sql(), None, |row| row.number::<u128>())?;
        rows.retain(|key, (version, _)| versions.get(key) == Some(version));
        let missing: Vec<Oid> = versions.into_keys().filter(|key| !rows.contains_key(key)).collect();
        match missing.len() {
            0 => {}
            1..=MAX_KEYS => rows.extend(self.read(source, Keys::These(&missing))?),
            _ => *rows = self.read(source, Keys::All)?,
        }
        Ok(())
    }

    /// Updates the rows of the relations that DDL has changed. Returns false if a complete check is needed.
    fn update_relations(&mut self, all: &mut [Rows], names: NameMask) -> Result<bool, ClientError> {
        let former = changed_relations::versions(all);
        for (source, rows) in SOURCES.iter().zip(&mut *all).filter(|it| it.0.partial == Partial::Compare) {
            self.update_by_versions(source, rows)?;
        }
        let Some(changed) = ChangedRelations::find(all, former, names) else { return Ok(false) };
        let oids = Vec::from_iter(changed.oids.iter().copied());
        for (source, rows) in SOURCES.iter().zip(&mut *all) {
            let (Partial::Read(column) | Partial::ReadCode(column)) = source.partial else { continue };
            let before = rows.len();
            rows.retain(|key, (_, row)| !changed.contains(*key, row));
            // A policy stays although row security is off.
            if changed.has_code || rows.len() < before || source.partial == Partial::Read(column) {
                rows.extend(self.read(source, Keys::Among(column, &oids))?);
            }
        }
        Ok(!changed.lacks_object(all))
    }
}

/// What is known of the catalogs of one database.
#[derive(Default)]
pub struct Loader {
    /// By source. Empty after `forget_rows`.
    rows: Vec<Rows>,
    /// Host and port of the server that the rows are from.
    origin: (String, u16),
    last_scan: Option<Scan>,
    default_paths: DefaultPaths,
}

/// A comparison of the fingerprints, after which the model was current.
struct Scan {
    at: Instant,
    /// Those of the rows in the last model. A partial check changes them.
    fingerprints: Vec<u128>,
    /// The counter before it, if that was read.
    counter: Option<u128>,
}

impl Loader {
    /// Returns the new model, if the catalogs have changed since the last call. `is_expected`: DDL is known to have run.
    ///
    /// # Errors
    /// A query has failed; the connection cannot be used any more.
    pub fn check(
        &mut self,
        connection: &mut Connection,
        is_expected: bool,
    ) -> Result<Option<Image>, ClientError> {
        let mut counter = None;
        if let Some(last) =
            self.last_scan.as_ref().filter(|last| total_rows(&last.fingerprints) > SMALL_CATALOG)
        {
            counter = connection.counter()?;
            let pause = PAUSE_PER_ROW
                .saturating_mul(u32::try_from(total_rows(&last.fingerprints)).unwrap_or(u32::MAX));
            let is_quiet = counter.is_some() && counter == last.counter;
            let pause = if is_quiet { (2 * pause).max(MAX_PAUSE) } else { pause.min(MAX_PAUSE) };
            if !is_expected && last.at.elapsed() < pause {
                return Ok(None);
            }
        } else if !is_expected && self.has_rows_of(connection) && connection.is_unchanged(&self.rows)? {
            return Ok(None);
        }
        let at = Instant::now();
        connection.begin()?;
        let scan = Scan { at, fingerprints: connection.fingerprints()?, counter };
        if self.default_paths.update(connection.default_paths()?) {
            self.forget_model();
        }
        let has_changed = self.last_scan.as_ref().is_none_or(|last| last.fingerprints != scan.fingerprints);
        if has_changed {
            self.update(connection, &scan.fingerprints)?;
        }
        connection.client.rows("COMMIT", ANSWER_TIMEOUT)?;
        connection.note_check(has_changed);
        self.last_scan = Some(scan);
        Ok(has_changed.then(|| self.model()))
    }

    /// Returns the model after DDL that has marked only these names of relations; `None` if a complete check is needed.
    ///
    /// # Errors
    /// A query has failed; the connection cannot be used any more.
    pub fn check_partially(
        &mut self,
        connection: &mut Connection,
        names: NameMask,
    ) -> Result<Option<Image>, ClientError> {
        let has_rows = self.has_rows_of(connection);
        let Some(last) = &mut self.last_scan else { return Ok(None) };
        // An event trigger may run any other DDL.
        let has_event_triggers =
            self.rows.iter().flatten().any(|(_, (_, row))| matches!(row, Definition::EventTrigger));
        if !has_rows || has_event_triggers {
            return Ok(None);
        }
        connection.note_check(true);
        connection.begin()?;
        let is_enough = connection.update_relations(&mut self.rows, names)?;
        connection.client.rows("COMMIT", ANSWER_TIMEOUT)?;
        if !is_enough {
            return Ok(None);
        }
        for (fingerprint, rows) in last.fingerprints.iter_mut().zip(&self.rows) {
            *fingerprint = sum_of_versions(rows);
        }
        Ok(Some(self.model()))
    }

    /// True if the rows are those of the last model, and from this server. They may be forgotten, or a failed check may have
    /// changed some of them.
    fn has_rows_of(&self, connection: &Connection) -> bool {
        let is_complete = |last: &Scan| {
            self.rows.iter().map(sum_of_versions).eq(last.fingerprints.iter().copied().take(SOURCES.len()))
        };
        self.last_scan.as_ref().is_some_and(is_complete) && self.origin == connection.origin()
    }

    /// Returns the tables of the model that the last check has returned.
    pub fn tables(&self) -> Tables {
        Tables::of(&self.rows)
    }

    fn model(&self) -> Image {
        let hash = self.last_scan.as_ref().and_then(|scan| scan.fingerprints.last());
        let input = Definition::LiteralInput(hash.map_or(0, |hash| *hash as u32));
        assemble_rows(&self.rows, &[self.default_paths.rows(), vec![input]].concat())
    }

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
                rows.clear();
            } else if sum_of_versions(rows) != *fingerprint {
                connection.update(source, rows, *fingerprint)?;
            }
            debug_assert_eq!(
                sum_of_versions(rows),
                *fingerprint,
                "rows of {} differ within a snapshot",
                source.catalog
            );
        }
        Ok(())
    }

    /// Frees the memory of the rows. Checks stay cheap, but the next change needs all rows again.
    pub fn forget_rows(&mut self) {
        self.rows.clear();
    }

    /// Lets the next check return a model in any case.
    pub fn forget_model(&mut self) {
        self.last_scan = None;
    }
}

fn sum_of_versions(rows: &Rows) -> u128 {
    rows.values().map(|(version, _)| version).sum()
}

fn total_rows(fingerprints: &[u128]) -> u64 {
    fingerprints.iter().map(|fingerprint| row_count(*fingerprint)).fold(0, u64::saturating_add)
}

fn assemble_rows(all: &[Rows], without_key: &[Definition]) -> Image {
    assemble(
        all.iter().flatten().map(|(key, (_, row))| (*key, row)).chain(without_key.iter().map(|row| (0, row))),
    )
}
