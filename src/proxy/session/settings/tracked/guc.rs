//! Tracks SET commands, so that every connection that the session uses later gets the same settings.
//!
//! The tracker has one entry for each setting, with the SQL that sets it. Entries are numbered in the order of their
//! commands, and each connection remembers the highest number that it has received ([`GucVersion`]). Before a
//! statement, it gets the entries above that number. A rollback restores the entries as it restores the settings in the
//! server.
//!
//! Only the last role is kept, but a setting may need the privileges of an earlier one. So the entry for such a setting
//! repeats the roles of its time. After `SET ROLE loader; SET session_replication_role = replica; RESET ROLE` the
//! entries are:
//!
//! ```text
//! session_replication_role    SET ROLE loader; SET session_replication_role = replica
//! role                        RESET ROLE
//! ```

use std::rc::Rc;

use thin_vec::ThinVec;

use crate::pool::{DISCARD_SQL, Setting};
use crate::session::core::requests::Encodings;
use base::sys::random::secret_hash;
use base::wire::encoding::ClientEncoding;
use routing::catalog::scope::{LoginDefaults, SearchPath, SessionPath};
use sql::{
    BeginOptions, CLIENT_CHECK_INTERVAL, Isolation, Kind, READ_ONLY_SETTING, SettingGroups, Statement,
    TRANSACTION_LIMITS, is_path_setting, may_need_privilege, milliseconds, quote_literal,
};
use state::config::Timeout;

/// The number of entries above which further custom settings are not tracked, because each change searches all entries.
const MAX_ENTRIES: usize = 200;

/// A setting to repeat on other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    /// Increases with every setting; a node is up to date up to some number.
    number: u64,
    name: Rc<str>,
    sql: Rc<str>,
    /// SET LOCAL: ends with the transaction.
    local: bool,
    /// Standbys reject it, so only the primary gets it, and a new primary after a failover.
    primary_only: bool,
    /// `sql` begins with the statements for the roles that the session had at the time.
    repeats_roles: bool,
    /// The new value, or `None` if the command resets the setting.
    value: Option<Rc<str>>,
    /// The groups of settings in which this entry makes the session differ from others (`plan_settings.rs`). A cached plan
    /// that depends on such a group may only be shared between sessions with equal values in it.
    groups: SettingGroups,
}

impl Entry {
    fn is_role(&self) -> bool {
        matches!(&*self.name, "role" | "session_authorization")
    }
}

/// The settings as they were at BEGIN or at a savepoint.
#[derive(Clone)]
pub(crate) struct SavedSettings(ThinVec<Entry>);

/// The numbers of the newest entries that a connection has received. There are two, because a standby skips the entries
/// for the primary, and needs them after all if it is promoted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GucVersion {
    /// Of the settings for all nodes.
    all: u64,
    /// Of the settings for the primary only.
    primary_only: u64,
}

impl GucVersion {
    /// Raises both numbers to at least `number`.
    fn at_least(self, number: u64) -> GucVersion {
        GucVersion { all: self.all.max(number), primary_only: self.primary_only.max(number) }
    }

    /// Returns the version of a node that has received all settings up to `newest`.
    pub(crate) fn updated(self, newest: u64, is_primary: bool) -> GucVersion {
        GucVersion { all: newest, primary_only: if is_primary { newest } else { self.primary_only } }
    }

    /// Returns the version of a connection that has just run the client's command `newest` itself. If the connection
    /// lacked the `previous` entry, its version stays, so that it gets both later in the right order.
    pub(crate) fn advanced(self, previous: u64, newest: u64) -> GucVersion {
        let advance = |applied| if applied >= previous { newest } else { applied };
        GucVersion { all: advance(self.all), primary_only: advance(self.primary_only) }
    }
}

/// The settings of a session, oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct GucTracker {
    /// `client_encoding`, as the server has reported it.
    pub(super) encoding: ClientEncoding,
    /// `client_encoding` at BEGIN; `None` outside of a transaction.
    encoding_at_begin: Option<ClientEncoding>,
    entries: ThinVec<Entry>,
    /// The search path that follows from the login and the entries.
    path: Rc<SessionPath>,
    /// The number of the entry that was added last, even if a rollback has removed it.
    last: u64,
    /// `last` at BEGIN: later entries belong to the transaction.
    begin: u64,
}

impl GucTracker {
    pub(crate) fn encoding(&self) -> ClientEncoding {
        self.encoding
    }

    /// Starts from the search path of the login. The client's startup options count as its first settings.
    pub(super) fn start(&mut self, path: &Rc<SessionPath>) {
        self.path = Rc::clone(path);
        for (name, value) in &path.login.startup_settings {
            self.note_config(name, value, false);
        }
    }

    /// Records a successful SET, RESET, SET SESSION CHARACTERISTICS or DISCARD ALL.
    ///
    /// `sql` is the text of the command. It must be ASCII, so that it stays valid after a change of the encoding.
    /// Without a text, an equivalent one is generated.
    pub(crate) fn note(&mut self, statement: &Statement, sql: Option<&str>) {
        // The meaning of a backslash depends on `standard_conforming_strings`, which may change later.
        let has_backslash = matches!(&statement.kind, Kind::Set { value: Some(value), local: false, .. } if value.contains('\\'));
        let sql = match sql {
            Some(sql) if !has_backslash => sql.to_owned(),
            _ => rebuild(&statement.kind, self.encoding),
        };
        let (name, local) = match &statement.kind {
            Kind::Set { name, local, value } => {
                return self.add_value(name, value.as_deref(), *local, &sql);
            }
            Kind::SetTransaction { session: true, options } => return self.add_defaults(*options),
            Kind::Reset { name } => (&**name, false),
            Kind::ResetAll => {
                // RESET ALL keeps the role, and other nodes may still need an earlier DISCARD ALL.
                let stays = |name: &str| matches!(name, "role" | "session_authorization" | "discard all");
                self.entries.retain(|entry| stays(&entry.name));
                ("reset all", false)
            }
            Kind::DiscardAll => {
                self.entries.clear();
                // `put_settings` recognizes DISCARD ALL by this exact text, however the client has spelled it.
                return self.add_value("discard all", None, false, DISCARD_SQL);
            }
            _ => return,
        };
        self.add_value(name, None, local, &sql);
    }

    /// True if the setting can be tracked. The limit applies only to new custom settings, which have a dot in their name,
    /// because a client can invent any number of those.
    pub(crate) fn has_room_for(&self, name: &str) -> bool {
        self.entries.len() < MAX_ENTRIES
            || !name.contains('.')
            || self.entries.iter().any(|entry| *entry.name == *name)
    }

    /// True if this many further settings can be tracked, whatever their names are.
    pub(crate) fn has_room_for_more(&self, count: usize) -> bool {
        self.entries.len() + count <= MAX_ENTRIES
    }

    /// Returns the statement that repeats a call of `set_config` for the session.
    pub(crate) fn config_sql(&self, name: &str, value: &str) -> String {
        set_config(name, value, false, self.encoding)
    }

    /// Returns a statement that gives a setting this value until the end of the transaction.
    pub(crate) fn local_config_sql(&self, name: &str, value: &str) -> String {
        set_config(name, value, true, self.encoding)
    }

    /// Estimates the memory of the entries in bytes. Those that are also in `saved` share their texts with it, so these
    /// texts are not counted again.
    pub(crate) fn memory(&self, saved: Option<&SavedSettings>) -> usize {
        let shared = saved.and_then(|saved| saved.0.last()).map_or(0, |entry| entry.number);
        let own = self.entries.iter().rev().take_while(|entry| entry.number > shared);
        size_of_val(self.entries.as_slice())
            + own.map(|entry| entry.name.len() + 2 * entry.sql.len()).sum::<usize>()
    }

    /// Records a successful call of `set_config`.
    pub(crate) fn note_config(&mut self, name: &str, value: &str, local: bool) {
        self.add_value(name, Some(value), local, &set_config(name, value, local, self.encoding));
    }

    /// Adds the entry for a setting, and decides which nodes get it. `value` is `None` for a reset.
    fn add_value(&mut self, name: &str, value: Option<&str>, local: bool, sql: &str) {
        // Parameters of the current transaction end with it, and are not repeated on other nodes.
        if matches!(name, "transaction_read_only" | "transaction_isolation" | "transaction_deferrable") {
            return;
        }
        // A hot standby rejects serializable transactions, so it must not get that default.
        let serializable = || value.and_then(Isolation::parse) == Some(Isolation::Serializable);
        let primary_only = name == "default_transaction_isolation" && serializable();
        self.add(name, local, primary_only, value, sql);
    }

    /// Records SET SESSION CHARACTERISTICS.
    fn add_defaults(&mut self, options: BeginOptions) {
        let switch = |on: bool| if on { "on" } else { "off" };
        let values = [
            ("default_transaction_isolation", options.isolation.map(Isolation::name)),
            ("default_transaction_read_only", options.read_only.map(switch)),
            ("default_transaction_deferrable", options.deferrable.map(switch)),
        ];
        for (name, value) in values {
            if let Some(value) = value {
                self.add_value(name, Some(value), false, &format!("SET {name} TO '{value}'"));
            }
        }
    }

    /// Appends an entry with the next number, and removes the entries that it makes obsolete. If the setting may need
    /// privileges, the SQL of the entry first repeats the session's current roles.
    fn add(&mut self, name: &str, local: bool, primary_only: bool, value: Option<&str>, sql: &str) {
        // A new session user ends SET ROLE.
        let is_replaced = |other: &str| other == name || (name, other) == ("session_authorization", "role");
        // SET LOCAL hides the previous value, but does not replace it.
        self.entries.retain(|entry| !is_replaced(&entry.name) || (local && !entry.local));
        // A local value may hide one of the session, so it counts whatever its value is.
        let groups = if local { SettingGroups::of(name) } else { SettingGroups::of_value(name, value) };
        let mut texts = Vec::new();
        if may_need_privilege(name) {
            texts.extend(self.entries.iter().filter(|entry| entry.is_role()).map(|entry| &*entry.sql));
        }
        let repeats_roles = !texts.is_empty();
        texts.push(sql);
        // The line break ends a `--` comment at the end of a text.
        let sql = texts.join("\n;");
        self.last += 1;
        self.entries.push(Entry {
            number: self.last,
            name: name.into(),
            sql: sql.into(),
            local,
            primary_only,
            repeats_roles,
            value: value.map(Rc::from),
            groups,
        });
        self.update_path();
    }

    /// True if a reset or the end of a transaction may change the search path.
    pub(crate) fn may_restore_path(&self) -> bool {
        self.path.login.has_run_code
            || self.entries.iter().any(|entry| is_path_setting(&entry.name) || &*entry.name == "reset all")
    }

    /// Returns a hash of the search path and the role that is the same in all workers.
    #[inline]
    pub(crate) fn path_id(&self) -> u64 {
        self.path.id
    }

    /// Returns the search path and the role with which the server resolves the names in the next statement.
    pub(crate) fn search_path(&self) -> &SearchPath {
        &self.path.path
    }

    /// Derives the search path and the role by applying the entries to those of the login. A value is `None` if it is
    /// unknown.
    fn update_path(&mut self) {
        let login = &self.path.login;
        // If code such as a login trigger has run at the login, a RESET may lead to another value than the login has
        // ended with.
        let after_reset = |value: &Option<Rc<str>>| if login.has_run_code { None } else { value.clone() };
        // The versions of PostgreSQL differ in whether a default role returns with the session user.
        let has_default_role = login.path.role != login.user;
        let SearchPath { mut setting, mut role } = login.path.clone();
        let mut user = login.user.clone();
        for Entry { name, value, .. } in &self.entries {
            if matches!(&**name, "search_path" | "reset all" | "discard all") {
                setting = value.clone().or_else(|| after_reset(&login.path.setting));
            }
            match (&**name, value.as_deref()) {
                ("role", None) if has_default_role => role = after_reset(&login.path.role),
                ("role", None | Some("none")) => role = user.clone(),
                ("role", _) => role = value.clone(),
                ("session_authorization" | "discard all", _) => {
                    user = value.clone().or_else(|| after_reset(&login.user));
                    role = if has_default_role { None } else { user.clone() };
                }
                _ => {}
            }
        }
        let path = SearchPath { setting, role };
        if path != self.path.path {
            self.path = SessionPath::new(Rc::clone(login), path);
        }
    }

    pub(super) fn encodings(&self) -> Encodings {
        Encodings::new(self.encoding, self.encoding_at_begin.unwrap_or(self.encoding))
    }

    /// Returns the highest number that any entry has had. A connection with this number is up to date.
    pub(crate) fn newest(&self) -> u64 {
        self.last
    }

    /// Returns the number of the newest setting at BEGIN.
    pub(crate) fn at_begin(&self) -> u64 {
        self.begin
    }

    /// Returns the value that the session has given a setting.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.entries.iter().rfind(|entry| *entry.name == *name)?.value.as_deref()
    }

    /// Returns the SQL that has changed a setting last, or `None` if the setting has the value of a new session.
    pub(crate) fn source_of(&self, name: &str) -> Option<&str> {
        let last =
            self.entries.iter().rfind(|entry| [name, "reset all", "discard all"].contains(&&*entry.name))?;
        self.is_distinctive(last).then_some(&last.sql)
    }

    /// Returns the settings to which the session has given a value. Those that standbys lack are included only if
    /// `is_primary`.
    pub(crate) fn names(&self, is_primary: bool) -> impl Iterator<Item = &str> {
        self.entries
            .iter()
            .filter(move |it| it.value.is_some() && (is_primary || !it.primary_only))
            .map(|it| &*it.name)
    }

    /// Returns `session_user` as the server has reported it at the login.
    pub(crate) fn login_role(&self) -> Option<&str> {
        self.path.login.user.as_deref()
    }

    /// Returns the value that a server must show for `search_path` or the session user, or the current user for `role`.
    pub(crate) fn path_value(&self, name: &str) -> Option<&str> {
        match name {
            "search_path" => self.path.path.setting.as_deref(),
            "role" => self.path.path.role.as_deref(),
            _ => self.value(name).or(self.login_role()),
        }
    }

    /// Returns the session's `idle_in_transaction_session_timeout` and `transaction_timeout`, in this order. A value that
    /// cannot be parsed counts as no limit.
    pub(crate) fn transaction_limits(&self) -> [Timeout; 2] {
        [0, 1].map(|at| {
            Timeout::from_millis(
                self.value(TRANSACTION_LIMITS[at])
                    .map_or(self.path.login.transaction_limits[at], |it| milliseconds(it).unwrap_or(0)),
            )
        })
    }

    /// Returns `statement_timeout` on a connection with these defaults. A value that cannot be parsed counts as 1 ms, the
    /// shortest timeout.
    pub(crate) fn statement_timeout(&self, login: &LoginDefaults) -> Timeout {
        let own = self.value("statement_timeout");
        Timeout::from_millis(own.map_or(login.statement_timeout, |it| milliseconds(it).unwrap_or(1)))
    }

    /// Returns the `statement_timeout` of the session, if it has one whose value can be parsed.
    pub(crate) fn known_statement_timeout(&self) -> Option<Timeout> {
        let millis =
            self.value("statement_timeout").map_or(Some(self.path.login.statement_timeout), milliseconds)?;
        (millis > 0).then(|| Timeout::from_millis(millis))
    }

    /// True if a library of the server may record or match the literals of statements, as found at the login.
    pub(crate) fn needs_literals(&self) -> bool {
        self.path.login.needs_literals
    }

    /// True if `client_connection_check_interval` is on, so that the server ends a running statement when its connection is
    /// closed.
    pub(crate) fn checks_client(&self) -> bool {
        match self.value(CLIENT_CHECK_INTERVAL) {
            Some(interval) => milliseconds(interval) != Some(0),
            None => self.path.login.checks_client,
        }
    }

    /// Returns the client's startup options that are tracked as settings.
    pub(crate) fn startup_settings(&self) -> &[(String, String)] {
        &self.path.login.startup_settings
    }

    /// Returns the settings that must be set again after this command, each with its value and whether it is local.
    ///
    /// On a direct connection, RESET returns to the client's startup options. A shared connection was opened without
    /// these, so they must be set again.
    ///
    /// `is_read_only` is true if the client has connected to a read-only endpoint: a port or database name whose
    /// sessions must never write (`doc/read-routing.md`). The login adds `default_transaction_read_only = on` to their
    /// startup options, so a RESET restores it with the others. A SET that turns it off resets nothing else, so only
    /// that one setting is returned for it.
    pub(crate) fn restored_after(&self, kind: &Kind, is_read_only: bool) -> Vec<(String, String, bool)> {
        let (reset, local) = match kind {
            _ if is_read_only && kind.ends_read_only_default() => {
                return vec![(READ_ONLY_SETTING.into(), "on".into(), false)];
            }
            Kind::Set { name, local, value: None } => (Some(name), *local),
            Kind::Reset { name } => (Some(name), false),
            Kind::ResetAll | Kind::DiscardAll => (None, false),
            _ => return Vec::new(),
        };
        let restored =
            self.startup_settings().iter().filter(|(name, _)| reset.is_none_or(|it| **it == **name));
        restored.map(|(name, value)| (name.clone(), value.clone(), local)).collect()
    }

    /// Returns the version of a connection whose settings have just been reset. It need not run the session's leading
    /// RESET ALL or DISCARD ALL, and another DISCARD ALL would drop its prepared statements.
    pub(crate) fn version_after_reset(&self) -> GucVersion {
        let resets =
            self.entries.iter().take_while(|entry| matches!(&*entry.name, "discard all" | "reset all"));
        GucVersion::default().at_least(resets.last().map_or(0, |entry| entry.number))
    }

    /// True if the entry distinguishes the session from a new one. A reset does not, unless it leads to values
    /// other than the login's.
    fn is_distinctive(&self, entry: &Entry) -> bool {
        entry.value.is_some() || entry.local || !self.resets_to_login()
    }

    /// True if a reset leads to the values of a new session. That is uncertain if code such as a login trigger has run at the
    /// login, or if the user has a default role.
    pub(crate) fn resets_to_login(&self) -> bool {
        let login = &self.path.login;
        !login.has_run_code && login.path.role == login.user
    }

    /// Returns a hash that is equal for sessions with equal settings in this group.
    #[inline]
    pub(super) fn hash_of(&self, group: SettingGroups) -> u64 {
        let entries =
            self.entries.iter().filter(|entry| entry.groups.intersects(group) && self.is_distinctive(entry));
        entries.fold(0, |hash, entry| secret_hash(&(hash, &entry.sql)))
    }

    /// Returns the settings that distinguish the session from a new one. Sessions with equal lists can share
    /// connections.
    ///
    /// A role is known only by its name, which may belong to another role after DDL. So its entry includes the
    /// `catalog_epoch`, a number that rises with DDL in the database.
    pub(crate) fn all(&self, catalog_epoch: u64) -> Vec<Setting> {
        let mut has_repeated_roles = false;
        let kept = self.entries.iter().filter(|entry| {
            // A reset of the role must undo what an earlier entry has repeated.
            let is_kept = self.is_distinctive(entry) || (has_repeated_roles && entry.is_role());
            has_repeated_roles |= is_kept && entry.repeats_roles;
            is_kept
        });
        kept.map(|it| Setting {
            name: Rc::clone(&it.name),
            sql: Rc::clone(&it.sql),
            is_primary_only: it.primary_only,
            epoch: if it.is_role() { catalog_epoch } else { 0 },
        })
        .collect()
    }

    /// Returns the version of a connection that has received all entries up to `newest`, if it is unknown whether its
    /// node was the primary at the time. It may then lack the entries for the primary.
    pub(crate) fn applied_by(&self, newest: u64) -> GucVersion {
        let primary_only = if self.entries.iter().any(|entry| entry.primary_only) { 0 } else { newest };
        GucVersion { all: newest, primary_only }
    }

    /// Returns the number of the newest setting that no rollback has reverted.
    pub(crate) fn newest_valid(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.number)
    }

    /// Returns the SQL of the entries that were added after the one with this number, and that no rollback has removed.
    #[inline]
    pub(crate) fn statements_after(&self, number: u64) -> Vec<&str> {
        self.entries.iter().filter(|entry| entry.number > number).map(|entry| &*entry.sql).collect()
    }

    /// True if a connection with the version `applied` may lack some entries. `is_primary` tells whether its node is
    /// the primary.
    pub(crate) fn has_newer_than(&self, applied: GucVersion, is_primary: bool) -> bool {
        let newest = self.newest_valid();
        newest > applied.all || (is_primary && newest > applied.primary_only)
    }

    /// Returns the SQL of the entries that a connection with the version `applied` lacks: first what must run before
    /// its BEGIN, then what must run inside the transaction. The texts are separate, because DISCARD ALL is not allowed
    /// among other commands.
    ///
    /// `at_begin` has the settings from the start of the transaction. Without it, everything is in the first list.
    pub(crate) fn missing(
        &self,
        applied: GucVersion,
        is_primary: bool,
        at_begin: Option<&SavedSettings>,
    ) -> (Vec<Rc<str>>, Vec<Rc<str>>) {
        let texts = |entries: &[Entry], above: GucVersion| {
            let lacking = entries.iter().filter(|entry| {
                if entry.primary_only {
                    is_primary && entry.number > above.primary_only
                } else {
                    entry.number > above.all
                }
            });
            lacking.map(|entry| Rc::clone(&entry.sql)).collect()
        };
        match at_begin {
            // Includes values that the transaction has overwritten, since ROLLBACK restores them.
            Some(at_begin) => {
                (texts(&at_begin.0, applied), texts(&self.entries, applied.at_least(self.begin)))
            }
            None => (texts(&self.entries, applied), Vec::new()),
        }
    }

    /// Records the start of a transaction.
    pub(crate) fn begin(&mut self) {
        self.begin = self.last;
        self.encoding_at_begin = Some(self.encoding);
    }

    /// Returns a copy of the settings, for a later rollback.
    pub(crate) fn save(&self) -> SavedSettings {
        SavedSettings(self.entries.clone())
    }

    /// Applies a rollback. Numbers are never reused, so `newest` stays as it is.
    pub(crate) fn restore(&mut self, saved: &SavedSettings) {
        self.entries.clone_from(&saved.0);
        self.update_path();
    }

    /// True if the session has given the setting a value: in `saved` if that is given, and otherwise now.
    pub(super) fn has_value(&self, name: &str, saved: Option<&SavedSettings>) -> bool {
        let entries = saved.map_or(&self.entries, |saved| &saved.0);
        entries.iter().rfind(|entry| &*entry.name == name).is_some_and(|entry| entry.value.is_some())
    }

    /// True between `begin` and `end`.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.encoding_at_begin.is_some()
    }

    /// True if the open transaction has changed a setting without LOCAL, so that the change outlasts a commit.
    pub(crate) fn is_changed_by_transaction(&self) -> bool {
        self.entries.iter().any(|entry| entry.number > self.begin && !entry.local)
    }

    /// Records the end of the transaction, which removes the local settings. After a rollback, `restore` must be called
    /// first.
    pub(crate) fn end(&mut self) {
        self.encoding_at_begin = None;
        if self.entries.iter().any(|entry| entry.local) {
            self.entries.retain(|entry| !entry.local);
            self.update_path();
        }
    }
}

/// Returns a statement in ASCII with the same effect as this SET, RESET or DISCARD ALL, for use if the client's own text
/// cannot be repeated.
fn rebuild(kind: &Kind, encoding: ClientEncoding) -> String {
    match kind {
        Kind::Set { name, local, value: Some(value) } => set_config(name, value, *local, encoding),
        Kind::Set { name, local, value: None } => set_to_default(name, *local, encoding),
        Kind::Reset { name } => set_to_default(name, false, encoding),
        Kind::ResetAll => "RESET ALL".to_string(),
        _ => DISCARD_SQL.to_string(),
    }
}

/// Returns a statement in ASCII that resets a setting, for the session or only for the transaction (`local`).
fn set_to_default(name: &str, local: bool, encoding: ClientEncoding) -> String {
    if !name.is_ascii() {
        // SET takes no expression as the name. `set_config` does, and treats a NULL value as a reset.
        return format!("SELECT pg_catalog.set_config({}, NULL, {local})", encoding.sql_expression(name));
    }
    let scope = if local { "LOCAL" } else { "SESSION" };
    format!("SET {scope} \"{}\" TO DEFAULT", name.replace('"', "\"\""))
}

/// Returns a call of `set_config` that consists of ASCII characters only, so that it means the same in every client
/// encoding.
fn set_config(name: &str, value: &str, local: bool, encoding: ClientEncoding) -> String {
    let quoted =
        |text: &str| if text.is_ascii() { quote_literal(text) } else { encoding.sql_expression(text) };
    format!("SELECT pg_catalog.set_config({}, {}, {local})", quoted(name), quoted(value))
}
