//! The catalog process: checks the databases that other processes ask for, and writes their schema caches to shared memory.
//!
//! It has no schedule of its own, so unused databases cause no work. One check serves all requests that came before it.
//! Differences between the tables of two schema caches are reported as a migration. If code has begun to leave session state, the
//! workers replace their connections.

mod check;
mod pooled;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::DerefMut;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use super::service::background_tasks::BackgroundTasks;
use super::service::check_login;
use crate::service::{self, Flow, Service};
use admin::incident::{MigrationDetector, Now};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::Request;
use admin::ipc::service_command::CatalogCommand;
use auth::pool_passwd::PoolPasswd;
use base::log::{Level, Line};
use base::sys::{clock, memory, poll, process, signals};
use base::types::NodeId;
use check::{Check, CheckState, Checked};
use pooled::PooledCheck;
use routing::catalog::freshness::{CHECK_INTERVAL, Moment};
use routing::catalog::loader::ChangedNames;
use routing::catalog::named_ddl::DdlReports;
use routing::catalog::request::{CatalogMessage, CheckRequest};
use routing::catalog::server_inputs::settings_of_schema_cache;
use routing::catalog::stateful_code::Facts;
use routing::catalog::store::{MAX_DATABASES, SchemaCacheWriter, TooLarge, find_row, read_schema_cache};
use routing::catalog::table_changes::{NewTables, Tables};
use state::config::{Backend, is_template};
use state::shm::{NameMask, SchemaCacheRow, Segment, Written, catalog_place, database_id};
use state::view::ClusterView;

/// Checks that run at once, and databases that keep their connection and their rows between checks. This limits the
/// share of `max_connections` and the memory, whatever the number of databases.
const MAX_CONNECTIONS: usize = 8;

/// Microseconds between two checks of any of the further databases, up to `MAX_INTERVAL` for each database.
const SHARED_INTERVAL: u64 = 100_000;

/// Longest time between two checks of a database that is in use.
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// Idle time after which a connection is closed, unless the pool has one to its database, too. DROP DATABASE waits longer.
const LINGER: Duration = Duration::from_millis(1500);

/// Age at which a connection is closed, since the host name may have another address.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

/// Pause after a failed check. It doubles with each further one, up to 1.6 s.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which waiting workers are woken, so that their statements give up in time.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which connections are examined.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// Checks after DDL, each within `CHECK_INTERVAL` of the last one, that make a burst.
const BURST_CHECKS: u32 = 8;

/// Serves requests until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    service::run("could not run the catalog process", || Ok(Catalog::new(context)))
}

#[derive(Default)]
struct Database {
    /// Its check has it while it runs.
    state: CheckState,
    running: Option<Running>,
    pooled: PooledCheck,
    /// Checks after DDL that have followed each other closely, and the start of the last one.
    ddl_checks: u32,
    last_ddl_check: u64,
    /// The last request, with the latest moment of all that are not served yet.
    request: Option<CheckRequest>,
    /// The last request that the pool has served, while its login may stand in for a connection of this process.
    confirmed_request: Option<CheckRequest>,
    /// Workers that wait for a check.
    workers: BTreeSet<usize>,
    /// End of the last check.
    finished_at: Option<Instant>,
    /// Failed checks in a row.
    failures: u32,
    /// The database is one of those that keep their connection and their rows.
    is_resident: bool,
    /// The tables at the last check of the default node.
    tables: Option<Tables>,
    /// The code that leaves session state, according to the last schema cache.
    stateful_code: Option<Facts>,
    /// No last check has followed the other ones yet; see `Running::is_last`.
    needs_last_check: bool,
}

impl Database {
    fn is_idle_for(&self, time: Duration) -> bool {
        self.running.is_none() && self.finished_at.is_none_or(|at| at.elapsed() >= time)
    }

    /// True if a check can run without a new request. Otherwise it may need the login of a client.
    fn is_reachable(&self) -> bool {
        self.state.connection.is_some() || self.confirmed_request.is_some()
    }

    fn is_due(&self) -> bool {
        self.request.is_some()
            && self.pooled.waits_until.is_none()
            && self.is_idle_for(RETRY_INTERVAL * ((1 << self.failures.min(5)) / 2))
    }

    /// Counts a check if DDL has preceded it. Returns whether it belongs to a burst.
    fn count_ddl_check(&mut self, start: Moment, former: &SchemaCacheRow) -> bool {
        if start.epoch == former.epoch {
            return false;
        }
        let is_close = start.time < self.last_ddl_check + CHECK_INTERVAL;
        self.ddl_checks = if is_close { self.ddl_checks.saturating_add(1) } else { 1 };
        self.last_ddl_check = start.time;
        self.ddl_checks >= BURST_CHECKS
    }
}

/// A check that a thread runs.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Running {
    /// Read before its snapshot.
    start: Moment,
    first_choice: Option<NodeId>,
    is_for_standbys: bool,
    /// Statements may use a schema cache for a second without requesting a check. This check follows when they have ceased, in case
    /// they have run changed code. It does not renew the schema cache, or yet another check would have to follow.
    is_last: bool,
}

struct Finished {
    dbname: String,
    running: Running,
    state: CheckState,
    result: Result<Checked, String>,
}

struct Catalog {
    context: ChildContext,
    passwords: PoolPasswd,
    tasks: BackgroundTasks<Finished>,
    writer: SchemaCacheWriter,
    databases: BTreeMap<String, Database>,
    ddl_reports: DdlReports,
    /// The usable servers, the best one first.
    servers: Vec<Backend>,
    /// The node with the current catalog: usually the primary.
    default_node: Option<NodeId>,
    /// When another postmaster was last found at the address of the first choice.
    server_changed_at: u64,
    /// When the waiting workers were last woken.
    woken_at: Instant,
    cleaned_at: Instant,
    /// When a full server has last refused a session that cannot wait for a shared connection.
    gave_way_at: Option<Instant>,
    migrations: MigrationDetector,
    /// Bytes of this process before its first check.
    memory_at_start: u64,
}

impl Service for Catalog {
    type Command = CatalogCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        self.follow_cluster();
        while let Some(message) = self.context.catalog.receive() {
            match message {
                CatalogMessage::Check(request) => self.on_request(request),
                CatalogMessage::Answer(answer) => self.on_pool_answer(answer, now),
                CatalogMessage::Ddl(report) => self.ddl_reports.add(report),
            }
        }
        while let Some(finished) = self.tasks.next_result() {
            let is_assembled = matches!(finished.result, Ok(Checked { tables: Some(NewTables::All(_)), .. }));
            let has_schema_cache =
                finished.result.as_ref().is_ok_and(|checked| checked.schema_cache.is_some());
            self.on_finished(finished);
            if is_assembled {
                // An assembly needs several times the memory of its result.
                memory::release_freed();
            }
            if has_schema_cache {
                self.limit_memory();
            }
        }
        self.query_pools(now);
        self.start_checks()?;
        if self.woken_at.elapsed() >= WAKE_INTERVAL {
            self.woken_at = now;
            self.wake(self.databases.values().flat_map(|it| it.workers.iter().copied()).collect());
        }
        if self.cleaned_at.elapsed() >= CLEANUP_INTERVAL {
            self.cleaned_at = now;
            self.check_after_ddl();
            self.clean_up();
            for note in self.migrations.notes(Now::read()) {
                // The next turn repeats a lost note.
                let _ = self.context.supervisor.send(&Request::NoteIncident(note));
            }
        }
        Ok(self.sleep_time())
    }

    fn on_reload(&mut self) -> Flow {
        self.passwords = self.context.load_passwords();
        // A running check would keep its connection to a former address.
        self.restart_checks();
        Ok(())
    }

    fn on_command(&mut self, CatalogCommand::CloseIdle(filter): CatalogCommand) -> Flow {
        self.close_connections(|dbname| filter.may_match_database(dbname));
        if !filter.ignores_idle_time() {
            self.gave_way_at = Some(Instant::now());
        }
        Ok(())
    }

    fn sleep(&mut self, limit: Option<Duration>) -> io::Result<()> {
        let [first, second] = service::descriptors(&self.context)?;
        poll::readable([first, second, self.context.catalog.as_fd()], limit).map(drop)
    }
}

impl Catalog {
    fn new(context: ChildContext) -> Catalog {
        Catalog {
            passwords: context.load_passwords(),
            tasks: BackgroundTasks::new(),
            // No writer makes more than one version in a microsecond.
            writer: SchemaCacheWriter::new(context.segment, clock::monotonic_micros()),
            databases: BTreeMap::new(),
            ddl_reports: DdlReports::default(),
            servers: Vec::new(),
            default_node: None,
            server_changed_at: 0,
            woken_at: Instant::now(),
            cleaned_at: Instant::now(),
            gave_way_at: None,
            migrations: MigrationDetector::default(),
            memory_at_start: memory::of_process().unwrap_or(0),
            context,
        }
    }

    fn sleep_time(&self) -> Option<Duration> {
        if self.databases.values().any(|it| it.request.is_some()) {
            let ends = self.databases.values().filter_map(|it| it.pooled.waits_until);
            return Some(
                ends.map(|end| end.saturating_duration_since(Instant::now()))
                    .fold(WAKE_INTERVAL, Duration::min),
            );
        }
        let is_watching = self.databases.values().any(Database::is_reachable);
        (is_watching || !self.migrations.is_idle()).then_some(CLEANUP_INTERVAL)
    }

    fn close_connections(&mut self, is_meant: impl Fn(&str) -> bool) {
        for (_, database) in self.databases.iter_mut().filter(|(dbname, _)| is_meant(dbname)) {
            database.confirmed_request = None;
            database.state.connection = None;
        }
    }

    /// Orders the servers. Checks that may hang on a former first choice are given up, and start again.
    fn follow_cluster(&mut self) {
        let cluster = ClusterView::snapshot(&self.context.segment, &self.context.config);
        let former_choice = self.first_choice();
        self.default_node = cluster.default_node();
        self.servers = self.context.config.backends();
        self.servers.retain(|server| cluster.is_usable(server.id));
        self.servers.sort_by_key(|server| {
            let is_spare = cluster.node(server.id).is_some_and(|node| !node.shares_reads());
            (cluster.is_suspect(server.id), Some(server.id) != self.default_node, is_spare)
        });
        // After a failover behind a single address, the node is the same, but its former host may be silent.
        let change = self.first_choice().map(|node| self.context.segment.nodes.get(node).probe.server_change);
        let changed_at = change.map_or(0, |change| change.found_at);
        let has_new_server = std::mem::replace(&mut self.server_changed_at, changed_at) != changed_at;
        if self.first_choice() != former_choice || has_new_server {
            self.restart_checks();
        }
    }

    /// Closes all connections, and drops the results of the running checks.
    fn restart_checks(&mut self) {
        for database in self.databases.values_mut() {
            database.running = None;
            database.pooled.end();
            database.failures = 0;
            database.state.connection = None;
        }
    }

    fn first_choice(&self) -> Option<NodeId> {
        self.servers.first().map(|server| server.id)
    }

    fn on_request(&mut self, mut request: CheckRequest) {
        if request.moment.is_covered_by(&find_row(&self.context.segment, &request.dbname)) {
            return self.wake(request.worker.into_iter().collect());
        }
        let database = self.databases.entry(request.dbname.clone()).or_default();
        if let Some(CheckRequest { moment, is_read_only, .. }) = &database.request {
            request.is_read_only &= is_read_only;
            request.moment.epoch = request.moment.epoch.max(moment.epoch);
            request.moment.time = request.moment.time.max(moment.time);
        }
        database.workers.extend(request.worker);
        database.request = Some(request);
    }

    /// Starts the checks that are due, first those of the databases that were checked longest ago.
    fn start_checks(&mut self) -> io::Result<()> {
        let segment = &self.context.segment;
        let first_choice = self.first_choice();
        let running = self.databases.values().filter(|it| it.running.is_some()).count();
        let mut due: Vec<&mut Database> = self.databases.values_mut().filter(|it| it.is_due()).collect();
        due.sort_by_key(|database| database.finished_at);
        for database in due.into_iter().take(MAX_CONNECTIONS.saturating_sub(running)) {
            let Some(request) = &database.request else { continue };
            let CheckRequest { dbname, moment, user, secret, is_read_only, .. } = request;
            let row = find_row(segment, dbname);
            let start = start_of(segment, request);
            self.passwords.refresh();
            let mut users = check_login::check_users(&self.context.config, &self.passwords);
            if !user.is_empty() && !users.iter().any(|known| (&known.0, &known.1) == (user, secret)) {
                users.push((user.clone(), secret.clone()));
            }
            let is_for_standbys = *is_read_only && (row.version == 0 || row.is_for_standbys);
            let mut servers = self.servers.clone();
            servers.sort_by_key(|server| is_for_standbys && Some(server.id) == self.default_node);
            let names = segment.catalog.changed_since(catalog_place(dbname), row.epoch);
            let is_regular_due =
                moment.time > row.checked_at || start.time >= row.checked_at.saturating_add(row.interval);
            // With DDL, the regular check of a large catalog would end its pause. So it follows the partial one.
            let needs_regular_check =
                is_regular_due && !(start.epoch != row.epoch && database.state.loader.is_pausing());
            let may_be_partial = !(needs_regular_check
                || names.contains(NameMask::ALL_BUT_EVENT_TRIGGERS)
                || row.is_from_standby
                || row.is_for_standbys);
            let reported = self.ddl_reports.relations(catalog_place(dbname), row.epoch + 1..=start.epoch);
            let names = reported.map_or(ChangedNames::Marked(names), ChangedNames::Reported);
            let check = Check {
                dbname: dbname.clone(),
                servers,
                users,
                expects_change: start.epoch != row.epoch || database.pooled.is_given_up,
                changed_names: may_be_partial.then_some(names),
                known_versions: self.writer.major_versions(),
            };
            let mut state = std::mem::take(&mut database.state);
            if row.version == 0 || (row.is_from_standby && !is_for_standbys) {
                state.loader.forget_schema_cache();
            }
            if database.tables.is_none() {
                state.loader.forget_tables();
            }
            database.pooled.end();
            let is_last = *moment == Moment::default();
            let running = *database.running.insert(Running { start, first_choice, is_for_standbys, is_last });
            self.tasks.start("catalog".to_owned(), move || {
                let dbname = check.dbname.clone();
                let result = check.run(&mut state);
                Finished { dbname, running, state, result }
            })?;
        }
        Ok(())
    }

    fn on_finished(&mut self, Finished { dbname, running, state, result }: Finished) {
        if self.databases.get(&dbname).is_none_or(|database| database.running != Some(running)) {
            return;
        }
        let old = self.databases.remove(&dbname).unwrap_or_default();
        let mut database = Database { state, running: None, finished_at: Some(Instant::now()), ..old };
        database.is_resident = database.is_resident || self.find_room();
        if !database.is_resident {
            evict(&mut database);
        }
        if is_template(&dbname)
            || self.gave_way_at.is_some_and(|at| at.elapsed() < check_login::GIVE_WAY_TIME)
        {
            database.state.connection = None;
        }
        let interval =
            if database.state.connection.is_some() { CHECK_INTERVAL } else { self.shared_interval() };
        let is_burst = database.count_ddl_check(running.start, &find_row(&self.context.segment, &dbname));
        let published = result.and_then(|mut checked| {
            self.find_migration(&dbname, &mut database, running, &mut checked);
            let has_new_state = self.compare_code(&dbname, &mut database, running, &mut checked);
            let published = self.publish(&dbname, running, interval, &checked);
            // Only now do statements get the new effects, so that later connections are safe.
            if has_new_state {
                self.replace_connections(&dbname);
            }
            published.map_err(|it| it.to_string())
        });
        database.needs_last_check = !running.is_last;
        let row = find_row(&self.context.segment, &dbname);
        match published {
            Ok(()) => {
                if is_burst && database.state.connection.is_some() {
                    // `check_after_ddl` follows then.
                    let burst_until = clock::monotonic_micros() + clock::micros(CLEANUP_INTERVAL);
                    self.writer.put_row(&SchemaCacheRow { burst_until, ..row });
                }
                database.failures = 0;
                database.request.take_if(|request| request.moment.is_covered_by(&row));
            }
            Err(reason) => {
                self.writer.put_row(&SchemaCacheRow {
                    failed_at: clock::monotonic_micros().max(running.start.time),
                    ..row
                });
                if database.failures == 0 {
                    log_failure(&dbname, &reason);
                }
                database.failures = database.failures.saturating_add(1);
                database.request = None;
                database.state.loader.forget_schema_cache();
            }
        }
        // A worker that needs a later check asks again.
        self.wake(std::mem::take(&mut database.workers));
        self.databases.insert(dbname, database);
    }

    /// Compares the tables of a new schema cache with the former ones. Must run before the schema cache is published.
    fn find_migration(
        &mut self,
        dbname: &str,
        database: &mut Database,
        running: Running,
        checked: &mut Checked,
    ) {
        // A standby that lags would seem to undo the last migration.
        if Some(checked.node) != self.default_node {
            return database.state.loader.forget_tables();
        }
        if let Some(changes) = checked.tables.take().and_then(|tables| tables.apply_to(&mut database.tables))
        {
            let checked_at = find_row(&self.context.segment, dbname).checked_at;
            let gap = if checked_at == 0 { 0 } else { running.start.time.saturating_sub(checked_at) / 1000 };
            self.migrations.add(dbname, changes, gap, Now::read());
        }
    }

    /// True if statements may have left session state that the former schema cache did not show. Must run before the new schema
    /// cache is published.
    fn compare_code(
        &self,
        dbname: &str,
        database: &mut Database,
        running: Running,
        checked: &mut Checked,
    ) -> bool {
        let Some(code) = checked.stateful_code.take() else { return false };
        let segment = &self.context.segment;
        let is_announced = running.start.epoch != find_row(segment, dbname).epoch;
        let has_new_state = database.stateful_code.as_ref().is_some_and(|known| {
            read_schema_cache(segment, dbname, |old| code.exceeds(known, old, is_announced)).0
        });
        database.stateful_code = Some(code.into_facts());
        has_new_state
    }

    fn replace_connections(&self, dbname: &str) {
        base::log!(
            Log,
            "replacing the server connections to database \"{dbname}\": code that may leave session state has changed"
        );
        let segment = &self.context.segment;
        segment.catalog.note_code_change(catalog_place(dbname));
        self.wake((0..segment.sizes().workers).collect());
    }

    /// Checks the databases in which no statement has followed the last DDL, so that their migration gets the right time. Also
    /// begins the last check of a database whose statements have ceased (`Running::is_last`).
    fn check_after_ddl(&mut self) {
        let segment = &self.context.segment;
        for (dbname, database) in &mut self.databases {
            if !database.is_reachable()
                || database.request.is_some()
                || database.failures > 0
                || !database.is_idle_for(CLEANUP_INTERVAL)
            {
                continue;
            }
            let row = find_row(segment, dbname);
            let epoch = segment.catalog.epoch(catalog_place(dbname));
            let is_last_due = database.needs_last_check
                && database.state.connection.is_some()
                && database.is_idle_for(LINGER)
                && !database.state.loader.is_pausing()
                && pooled_databases(segment).contains(&database_id(dbname));
            if row.version == 0 || (row.epoch == epoch && !is_last_due) {
                continue;
            }
            let (user, secret) =
                database.confirmed_request.take().map(|it| (it.user, it.secret)).unwrap_or_default();
            database.request = Some(CheckRequest {
                dbname: dbname.clone(),
                moment: if row.epoch == epoch { Moment::default() } else { Moment { epoch, time: 0 } },
                worker: None,
                is_read_only: row.is_for_standbys,
                user,
                secret,
            });
        }
    }

    /// Returns whether one more database may keep its connection, if necessary in the place of an idle one.
    fn find_room(&mut self) -> bool {
        let residents: Vec<&mut Database> = self.databases.values_mut().filter(|it| it.is_resident).collect();
        residents.len() < MAX_CONNECTIONS
            || residents
                .into_iter()
                .filter(|it| it.is_idle_for(2 * LINGER))
                .min_by_key(|it| it.finished_at)
                .map(evict)
                .is_some()
    }

    /// Frees rows, first those of the database that was checked longest ago, while they take more memory than the schema
    /// caches may.
    fn limit_memory(&mut self) {
        let limit = self.memory_at_start + self.context.config.memory_for_schema_caches();
        let mut residents: Vec<_> = self.databases.iter_mut().filter(|(_, it)| it.is_resident).collect();
        residents.sort_by_key(|(_, database)| database.finished_at);
        for (dbname, database) in residents {
            if memory::of_process().is_none_or(|used| used <= limit) {
                return;
            }
            base::log!(Debug1, "freeing the catalog rows of database \"{dbname}\" (total_memory_limit)");
            database.state.loader.forget_rows();
            memory::release_freed();
        }
    }

    /// Returns the microseconds between the checks of a database that keeps no connection.
    fn shared_interval(&self) -> u64 {
        let others =
            self.databases.values().filter(|it| !it.is_resident && !it.is_idle_for(2 * MAX_INTERVAL));
        (others.count() as u64 * SHARED_INTERVAL).clamp(CHECK_INTERVAL, clock::micros(MAX_INTERVAL))
    }

    /// Writes the result of a check.
    fn publish(
        &mut self,
        dbname: &str,
        Running { start, is_for_standbys, is_last, .. }: Running,
        interval: u64,
        checked: &Checked,
    ) -> Result<(), TooLarge> {
        if let Some(builtins) = &checked.builtins {
            self.writer.put_builtins(checked.major_version, builtins)?;
        }
        let segment = self.context.segment;
        let old = find_row(&segment, dbname);
        let has_changed =
            checked.schema_cache.as_ref().is_some_and(|schema_cache| schema_cache.digest != old.digest);
        debug_assert!(start.epoch >= old.epoch, "the epoch of a schema cache never goes back");
        let is_announced = start.epoch != old.epoch;
        // A standby can confirm a schema cache of the primary, but it may lack DDL that has passed through pgbalancer.
        let is_from_standby =
            Some(checked.node) != self.default_node && (old.is_from_standby || has_changed || is_announced);
        // After a slow check, for example one that has waited for a frozen primary, the schema cache must not be overdue at once.
        let duration = clock::monotonic_micros().saturating_sub(start.time);
        let (checked_at, interval) = if checked.is_partial || is_last {
            (old.checked_at, old.interval)
        } else {
            (start.time, interval.max(duration))
        };
        let mut row = SchemaCacheRow {
            epoch: start.epoch,
            checked_at,
            interval,
            is_from_standby,
            is_for_standbys,
            ..old
        };
        if has_changed && old.version != 0 {
            // Statements on the connections are renewed. Writes since unannounced DDL may have reached other tables.
            let names = if is_announced { NameMask::NONE } else { NameMask::ALL };
            if !is_announced && !is_from_standby {
                segment.commit_log.note_commit(&[Written::Database(dbname)]);
            }
            if segment.catalog.raise_epoch(catalog_place(dbname), names) == start.epoch + 1 {
                row.epoch += 1;
            }
        }
        match &checked.schema_cache {
            Some(schema_cache) => {
                let size = schema_cache.words.len() / 128;
                base::log!(
                    Debug1,
                    "loaded the catalog of database \"{dbname}\" from backend {}: {size} kB",
                    checked.node
                );
                // Reads with a new name stay on the primary until the servers have been compared, so that is done at once.
                if segment.differences.add_names(settings_of_schema_cache(schema_cache))
                    && self.context.config.backends().len() > 1
                {
                    // If the request is lost, the next regular round does it.
                    let _ = self.context.supervisor.send(&Request::CheckRoles);
                }
                self.writer.put_schema_cache(row, checked.major_version, schema_cache)?;
            }
            None => self.writer.put_row(&row),
        }
        Ok(())
    }

    fn wake(&self, workers: BTreeSet<usize>) {
        for pid in workers
            .into_iter()
            .map(|worker| self.context.segment.workers.get(worker).pid)
            .filter(|pid| *pid > 0)
        {
            // Fails if the worker has exited, which does not matter.
            let _ = process::send_signal(pid, signals::WAKE);
        }
    }

    /// Closes old connections and those that alone keep a database in use, and forgets databases without a schema cache.
    fn clean_up(&mut self) {
        let segment = &self.context.segment;
        let mut pooled = None;
        for (dbname, database) in &mut self.databases {
            // A check that is due needs the connection.
            if database.is_due() {
                continue;
            }
            if database.is_idle_for(CONNECTION_LIFETIME) {
                database.confirmed_request = None;
            }
            let is_idle = database.is_idle_for(LINGER);
            database.state.connection.take_if(|(_, opened_at)| {
                opened_at.elapsed() > CONNECTION_LIFETIME
                    || (is_idle
                        && !pooled
                            .get_or_insert_with(|| pooled_databases(segment))
                            .contains(&database_id(dbname)))
            });
        }
        if self.databases.len() > MAX_DATABASES {
            self.databases
                .retain(|dbname, it| it.request.is_some() || find_row(segment, dbname).version != 0);
        }
    }
}

/// Takes the connection and the rows from a database.
fn evict(database: &mut Database) {
    database.is_resident = false;
    database.state.connection = None;
    database.state.loader.forget_rows();
}

/// Returns the moment that a check covers if it begins now.
fn start_of(segment: &Segment, request: &CheckRequest) -> Moment {
    let epoch = segment.catalog.epoch(catalog_place(&request.dbname));
    // The clock of a worker may be a little ahead.
    Moment { epoch, time: clock::monotonic_micros().max(request.moment.time) }
}

/// Returns the IDs of the databases to which workers have connections.
fn pooled_databases(segment: &Segment) -> BTreeSet<u64> {
    let mut found = BTreeSet::new();
    for worker in 0..segment.sizes().workers {
        for node in 0..segment.sizes().nodes {
            let rows = (0..segment.connections.used(worker, node))
                .map(|pool| segment.connections.get(worker, pool, node));
            found.extend(rows.filter(|row| row.backend_pid != 0).map(|row| row.database_id));
        }
    }
    found
}

fn log_failure(dbname: &str, reason: &str) {
    Line::new(Level::Warning, format!("could not read the catalog of database {dbname:?}: {reason}"))
        .detail("Without it, the statements of this database run on the primary as unknown code.")
        .hint("sr_check_user or the user of the client needs a free connection, and SELECT on the system catalogs.")
        .emit();
}
