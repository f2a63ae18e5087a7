//! Session state of a server process: transaction, settings, prepared statements, and pinned objects.

use std::collections::{BTreeMap, BTreeSet};

use base::wire::backend::TxStatus;

use super::super::features::ALIAS_SETTING;
use super::super::statement::{HUGE, Id, ROWS, Statement};
use super::process::SharedState;
use super::storage::Storage;

/// An error: SQLSTATE and message.
#[derive(Debug)]
pub(in crate::simulation) struct SqlError(pub(in crate::simulation) &'static str, pub(super) String);

/// Rows and command tag of a statement that succeeded.
#[derive(Debug, Default)]
pub(in crate::simulation) struct Reply {
    pub(in crate::simulation) rows: Vec<Vec<String>>,
    pub(in crate::simulation) tag: String,
}

type Settings = BTreeMap<String, String>;

struct SavepointState {
    name: String,
    ids: usize,
    settings: Settings,
    settings_after_commit: Settings,
}

/// The session of a server process.
pub(in crate::simulation) struct ServerSession {
    pub(in crate::simulation) status: TxStatus,
    read_only: bool,
    /// The transaction was begun by `Statement::BeginSnapshot`.
    pub(in crate::simulation) keeps_snapshot: bool,
    /// Number of commits that it sees, from its first read on.
    snapshot: Option<usize>,
    /// `default_transaction_read_only` of the startup message.
    pub(in crate::simulation) is_read_only_by_default: bool,
    /// Rows written by the open transaction.
    ids: Vec<Id>,
    savepoints: Vec<SavepointState>,
    settings: Settings,
    /// Values of the settings after COMMIT, and after ROLLBACK.
    settings_after_commit: Settings,
    settings_after_rollback: Settings,
    /// The custom settings that any SET or RESET has named. PostgreSQL keeps such a name for the life of the process.
    pub(in crate::simulation) custom_names: BTreeSet<String>,
    pub(in crate::simulation) prepared: BTreeMap<String, Statement>,
    temp: BTreeMap<String, u64>,
    listens: bool,
    locks: BTreeSet<u64>,
    cursors: BTreeMap<String, u64>,
    /// Length of log that must be confirmed before any more output is sent.
    pub(super) unconfirmed_commit: Option<usize>,
    /// Run time of the statements since the last message, in microseconds.
    pub(super) run_time: u64,
}

impl ServerSession {
    pub(in crate::simulation) fn new() -> ServerSession {
        ServerSession {
            status: TxStatus::Idle,
            read_only: false,
            keeps_snapshot: false,
            snapshot: None,
            is_read_only_by_default: false,
            ids: Vec::new(),
            savepoints: Vec::new(),
            settings: Settings::new(),
            settings_after_commit: Settings::new(),
            settings_after_rollback: Settings::new(),
            custom_names: BTreeSet::new(),
            prepared: BTreeMap::new(),
            temp: BTreeMap::new(),
            listens: false,
            locks: BTreeSet::new(),
            cursors: BTreeMap::new(),
            unconfirmed_commit: None,
            run_time: 0,
        }
    }

    /// Commits the implicit transaction.
    pub(in crate::simulation) fn end_implicit(
        &mut self,
        storage: &mut Storage,
        shared: &mut SharedState<'_>,
    ) {
        if self.status == TxStatus::Idle {
            self.commit(storage, shared);
        }
    }

    /// Handles an error: an explicit transaction fails, an implicit one is rolled back.
    pub(in crate::simulation) fn fail(&mut self) {
        match self.status {
            TxStatus::Idle => self.roll_back(),
            _ => self.status = TxStatus::Failed,
        }
    }

    /// True if it has state that cannot be restored on another connection.
    pub(in crate::simulation) fn is_pinned(&self) -> bool {
        !self.temp.is_empty() || self.listens || !self.locks.is_empty() || !self.cursors.is_empty()
    }

    fn commit(&mut self, storage: &mut Storage, shared: &mut SharedState<'_>) {
        let ids = std::mem::take(&mut self.ids);
        if !ids.is_empty() {
            let number = shared.number();
            let end = storage.commit(number, ids);
            self.unconfirmed_commit = Some(end).filter(|end| !storage.is_confirmed(*end));
        }
        self.settings.clone_from(&self.settings_after_commit);
        self.end();
    }

    fn roll_back(&mut self) {
        self.ids.clear();
        self.settings.clone_from(&self.settings_after_rollback);
        self.settings_after_commit.clone_from(&self.settings_after_rollback);
        self.end();
    }

    /// Returns the value of a setting, which is empty by default.
    pub(in crate::simulation) fn setting(&self, name: &str) -> &str {
        self.settings.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Returns the first column of all rows of a result. It shows the client which settings were in effect.
    fn describe_execution(&self, number: u64) -> String {
        format!("{number}/{}/{}", self.setting(ALIAS_SETTING), self.setting("sim.a"))
    }

    fn end(&mut self) {
        self.status = TxStatus::Idle;
        (self.read_only, self.keeps_snapshot, self.snapshot) = (false, false, None);
        self.savepoints.clear();
        self.settings_after_rollback.clone_from(&self.settings);
    }

    /// Returns an error if the state of the transaction forbids the statement.
    pub(in crate::simulation) fn may_run(&self, statement: &Statement) -> Result<(), SqlError> {
        match statement {
            Statement::SyntaxError => Err(SqlError("42601", "syntax error".into())),
            Statement::Commit | Statement::Rollback | Statement::RollbackTo(_) => Ok(()),
            _ if self.status == TxStatus::Failed => {
                Err(SqlError("25P02", "current transaction is aborted".into()))
            }
            _ => Ok(()),
        }
    }

    fn may_write(&self, storage: &Storage) -> Result<(), SqlError> {
        match storage.is_standby || self.read_only || self.is_read_only_by_default {
            true => Err(SqlError("25006", "cannot execute this in a read-only transaction".into())),
            false => Ok(()),
        }
    }

    fn may_read(&self, storage: &Storage) -> Result<(), SqlError> {
        match storage.is_standby && storage.wrong_state.refuses_reads {
            true => Err(SqlError("25006", "cannot execute this during recovery".into())),
            false => Ok(()),
        }
    }

    /// Writes rows to table `ledger`.
    pub(in crate::simulation) fn write(
        &mut self,
        ids: &[Id],
        storage: &Storage,
        shared: &mut SharedState<'_>,
    ) -> Result<(), SqlError> {
        self.may_write(storage)?;
        for id in ids {
            shared.executed(*id);
        }
        self.ids.extend_from_slice(ids);
        Ok(())
    }

    /// Runs a statement; `parameter` is the value of `$1`.
    pub(in crate::simulation) fn run(
        &mut self,
        statement: &Statement,
        parameter: Option<Id>,
        storage: &mut Storage,
        shared: &mut SharedState<'_>,
    ) -> Result<Reply, SqlError> {
        use Statement::*;
        self.may_run(statement)?;
        if statement.is_read() {
            self.may_read(storage)?;
        }
        if let Set { name, .. } | SetLocal { name, .. } | Reset(name) = statement
            && name.contains('.')
        {
            self.custom_names.insert(name.clone());
        }
        let execution = self.describe_execution(shared.number());
        let row = |at: u64, value: &str| vec![execution.clone(), at.to_string(), value.to_owned()];
        let mut rows = Vec::new();
        let mut tag = None;
        match statement {
            Insert(ids) => {
                self.write(ids, storage, shared)?;
                tag = Some(format!("INSERT 0 {}", ids.len()));
            }
            InsertParameter => {
                self.write(&[parameter.unwrap_or_default()], storage, shared)?;
                tag = Some("INSERT 0 1".into());
            }
            WritingFunction(id) => {
                self.write(&[*id], storage, shared)?;
                rows.push(row(0, "booked"));
            }
            SelectById(id) => {
                if storage.has(*id) || self.ids.contains(id) {
                    rows.push(row(0, &id.to_string()));
                }
            }
            CountCommits => rows.push(row(0, &self.snapshot.get_or_insert(storage.replayed).to_string())),
            Rows(count) => rows.extend((0..*count).map(|at| row(at, "."))),
            Wide(count) | Huge(count) => {
                let length = if matches!(statement, Wide(_)) { 900 } else { HUGE };
                let wide = "x".repeat(length);
                rows.extend((0..*count).map(|at| row(at, &wide)));
            }
            CopyOut => rows.extend((0..ROWS).map(|at| row(at, "."))),
            Sleep(seconds) => {
                self.run_time += seconds * 1_000_000;
                rows.push(row(0, ""));
            }
            Begin | BeginReadOnly | BeginRepeatable | BeginSnapshot => {
                if self.status == TxStatus::Idle {
                    self.status = TxStatus::InTransaction;
                    // A transaction that has begun on a standby stays read-only after a promotion.
                    self.read_only = matches!(statement, BeginReadOnly | BeginSnapshot) || storage.is_standby;
                    self.keeps_snapshot = *statement == BeginSnapshot;
                }
            }
            Commit if self.status == TxStatus::Failed => {
                self.roll_back();
                tag = Some("ROLLBACK".into());
            }
            Commit => self.commit(storage, shared),
            Rollback => self.roll_back(),
            Savepoint(name) => {
                self.in_transaction()?;
                let (settings, lasting) = (self.settings.clone(), self.settings_after_commit.clone());
                self.savepoints.push(SavepointState {
                    name: name.clone(),
                    ids: self.ids.len(),
                    settings,
                    settings_after_commit: lasting,
                });
            }
            RollbackTo(name) => {
                let at = self.find_savepoint(name)?;
                self.savepoints.truncate(at + 1);
                let mark = &self.savepoints[at];
                self.ids.truncate(mark.ids);
                self.settings.clone_from(&mark.settings);
                self.settings_after_commit.clone_from(&mark.settings_after_commit);
                self.status = TxStatus::InTransaction;
            }
            Release(name) => {
                let at = self.find_savepoint(name)?;
                self.savepoints.truncate(at);
            }
            Set { name, value } => {
                self.settings.insert(name.clone(), value.clone());
                self.settings_after_commit.insert(name.clone(), value.clone());
            }
            SetLocal { name, value } => {
                if self.status != TxStatus::Idle {
                    self.settings.insert(name.clone(), value.clone());
                }
            }
            FindLocks => {
                rows.push(vec![if self.locks.is_empty() { "found " } else { "found lock:" }.to_owned()])
            }
            Show(name) => {
                rows.push(row(0, self.setting(name)));
                tag = Some("SHOW".into());
            }
            Reset(name) if name == "ALL" => {
                self.settings.clear();
                self.settings_after_commit.clear();
            }
            Reset(name) => {
                self.settings.remove(name);
                self.settings_after_commit.remove(name);
            }
            Discard(_) => {}
            DiscardAll if self.status != TxStatus::Idle => {
                return Err(SqlError("25001", "DISCARD ALL cannot run inside a transaction block".into()));
            }
            DiscardAll => {
                *self = ServerSession {
                    run_time: self.run_time,
                    custom_names: std::mem::take(&mut self.custom_names),
                    is_read_only_by_default: self.is_read_only_by_default,
                    ..ServerSession::new()
                }
            }
            Prepare { name, inner } => {
                if self.prepared.contains_key(name) {
                    return Err(SqlError("42P05", format!("prepared statement {name} already exists")));
                }
                self.prepared.insert(name.clone(), (**inner).clone());
            }
            Execute { name, id } => {
                let Some(inner) = self.prepared.get(name).cloned() else {
                    return Err(SqlError("26000", format!("prepared statement {name} does not exist")));
                };
                return self.run(&inner, *id, storage, shared);
            }
            Deallocate(name) => {
                if self.prepared.remove(name).is_none() {
                    return Err(SqlError("26000", format!("prepared statement {name} does not exist")));
                }
            }
            CreateTemp(name) => {
                self.may_write(storage)?;
                self.temp.insert(name.clone(), 0);
            }
            InsertTemp(name) => {
                *self.temp_table(name)? += 1;
                tag = Some("INSERT 0 1".into());
            }
            ReadTemp(name) => {
                let count = *self.temp_table(name)?;
                rows.extend((0..count).map(|at| row(at, "1")));
            }
            Listen => {
                self.may_write(storage)?;
                self.listens = true;
            }
            Unlisten => self.listens = false,
            ListeningChannels => rows.extend(self.listens.then(|| row(0, "news"))),
            Lock(key) => {
                self.locks.insert(*key);
                rows.push(row(0, ""));
            }
            Unlock(key) => {
                let held = self.locks.remove(key);
                rows.push(row(0, if held { "t" } else { "f" }));
            }
            Declare(name) => {
                self.cursors.insert(name.clone(), 0);
            }
            Fetch(name) => {
                let Some(at) = self.cursors.get_mut(name) else {
                    return Err(SqlError("34000", format!("cursor {name} does not exist")));
                };
                *at += 1;
                rows.push(row(0, &at.to_string()));
                tag = Some("FETCH 1".into());
            }
            DivisionByZero => return Err(SqlError("22012", "division by zero".into())),
            CopyIn | SyntaxError | Empty => {}
        }
        let tag = tag.unwrap_or_else(|| match statement.tag() {
            "SELECT " => format!("SELECT {}", rows.len()),
            "COPY " => format!("COPY {}", rows.len()),
            tag => tag.to_owned(),
        });
        Ok(Reply { rows, tag })
    }

    fn in_transaction(&self) -> Result<(), SqlError> {
        match self.status {
            TxStatus::Idle => Err(SqlError("25P01", "there is no transaction in progress".into())),
            _ => Ok(()),
        }
    }

    fn find_savepoint(&self, name: &str) -> Result<usize, SqlError> {
        self.in_transaction()?;
        let found = self.savepoints.iter().rposition(|mark| mark.name == name);
        found.ok_or_else(|| SqlError("3B001", format!("savepoint {name} does not exist")))
    }

    fn temp_table(&mut self, name: &str) -> Result<&mut u64, SqlError> {
        self.temp.get_mut(name).ok_or_else(|| SqlError("42P01", format!("relation {name} does not exist")))
    }

    /// Answers an internal query of the program, which returns one value; `None` if it is none.
    pub(super) fn answer_internal_query(&mut self, text: &str, storage: &Storage) -> Option<String> {
        if text.contains("pg_lock_status()") {
            let kinds = [
                ("lock: ", self.locks.len()),
                ("temporary: ", self.temp.len()),
                ("cursor: ", self.cursors.len()),
            ];
            let found = kinds.iter().filter(|(_, count)| *count > 0).map(|(kind, _)| *kind);
            return Some(format!("found {}", found.collect::<String>()));
        }
        if text.starts_with("SELECT (ARRAY[current_user") {
            let asked = self.settings.iter().filter(|(name, _)| text.contains(name.as_str()));
            return Some(format!("{:?}", asked.collect::<Vec<_>>()));
        }
        if matches!(text, "RESET SESSION AUTHORIZATION" | "RESET ROLE") || text.contains("pgbalancer.jit") {
            return Some(String::new());
        }
        if text.contains("pg_my_temp_schema()") && text.starts_with("WITH RECURSIVE found") {
            let hex = |name: &String| name.bytes().map(|byte| format!("{byte:02x}")).collect::<String>();
            // The space tells an empty list from a failed query.
            return Some(format!(" {}", self.temp.keys().map(hex).collect::<Vec<_>>().join(" ")));
        }

        if text.contains("wal_insert_lsn") || text.contains("wal_replay_lsn") {
            let position = storage.position();
            return Some(format!("{:X}/{:X}", position >> 32, position & 0xffff_ffff));
        }
        let defaults = [
            ("default_transaction_isolation", "read committed"),
            ("search_path", "public"),
            ("role", "none"),
            ("idle_in_transaction_session_timeout", "0"),
            ("statement_timeout", "0"),
            ("transaction_timeout", "0"),
        ];
        if let Some((_, value)) = defaults.iter().find(|(name, _)| text.strip_prefix("SHOW ") == Some(name)) {
            return Some((*value).into());
        }
        if text == "SELECT pg_catalog.pg_is_in_recovery()" {
            return Some(
                if storage.is_standby && !storage.wrong_state.is_primary { "t" } else { "f" }.into(),
            );
        }
        let call = text.strip_prefix("SELECT pg_catalog.set_config('")?;
        let mut parts = call.split('\'');
        let (name, value) = (parts.next()?, parts.nth(1)?);
        self.settings.insert(name.to_owned(), value.to_owned());
        self.settings_after_commit.insert(name.to_owned(), value.to_owned());
        Some(value.to_owned())
    }
}
