//! Gives each client the defaults that a direct login at its time would have received.
//!
//! PostgreSQL reads `ALTER ROLE … SET`, `ALTER DATABASE … SET` and the attribute SUPERUSER once, at the login. So a new client must
//! not get an old connection, and an old client must not get the defaults of a new one. pgbalancer queries these *defaults* after
//! each login to a server, and makes them a part of the [`Key`], which must be equal for a session and its connection. After
//! `ALTER ROLE app SET app.tenant = 'b'`:
//!
//! 1. The next login for a new client finds `b`. After a change that bypasses pgbalancer, that is at most
//!    `login_cache_ttl` later. This client and later ones have a
//!    key with `b`, and so a pool of their own.
//! 2. Connected clients keep their key with `a`, and their connections.
//! 3. If they need another connection, its login finds `b`. It is repeated with the startup option `app.tenant=a`, to which RESET
//!    returns, too. Such an option is called a *correction*. It also corrects a standby that still has `a` for a client with `b`.
//!
//! The server applies the defaults when its process starts, and the query reads the catalog a moment later. A standby may replay
//! `b` in between: the connection then has `a`, and shows `b`. So if the defaults may be new on a node, a login that finds them is
//! repeated once. The login of a new client is not repeated, but its connection serves nobody else if a change was committed
//! meanwhile.
//!
//! A startup option cannot restore a right that was withdrawn, or a parameter for superusers. So a connection that has
//! differed from its key serves no new client. If the primary refuses an option, such as a revoked role, the session
//! ends: it must not continue as another role or tenant.
//!
//! The key also has the OID of the role, so that a new role with the name of a dropped one has a pool of its own. A session may
//! still log in to a server on which the role has another OID, as after a major upgrade, but only with its own password.
//!
//! The settings of the server that change results, such as its time zone, are in the key, too (`server_defaults.rs`).
//!
//! All else that a login finds goes into a fingerprint: the OID of the database, other attributes, and the settings of the server.
//! These values differ between servers, or a change of them also reaches open connections. So they are not in the key: connections
//! are replaced when a server gives another fingerprint than before. If the query fails, a fingerprint is valid for ten seconds.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::Logins;
use super::login_triggers::{self, TriggerSettings};
use super::server_defaults::{FoundValues, KeptValues, ServerFit};
use crate::pool::connections::Connections;
use crate::pool::known_values::KnownValues;
use crate::pool::limits::{ConnectionLimits, Limits};
use crate::pool::{Key, ServerConn};
use auth::pgclient::access::{Access, IDENTITY_SQL};
use auth::pgclient::same_server::SERVER_START_SQL;
use auth::pgclient::server_defaults::{EXTENSION_PARAMETERS, PARAMETERS};
use base::net::Transport;
use base::types::{NodeId, PoolSlot};
use sql::{CLIENT_CHECK_INTERVAL, quote_literal};
use state::shm::{ServerStart, stable_hash};

/// Begins the query, so that no setting of the role disturbs it. The encoding leaves the bytes as the server has them.
const OWN_SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = 0; \
    SET LOCAL client_encoding = SQL_ASCII";

/// Time for which connections with unknown defaults count as equal.
const UNKNOWN_SECONDS: u64 = 10;

/// Settings that may differ between equal connections.
const VARYING_SETTINGS: [&str; 4] =
    ["application_name", "transaction_isolation", "transaction_read_only", "transaction_deferrable"];

/// A setting of each library that records or matches literals. Unlike `shared_preload_libraries`, all users can see these,
/// and they also show a library that was loaded in another way.
const SETTINGS_OF_AUDITORS: &str =
    "pgaudit.log,pg_hint_plan.enable_hint,pg_qualstats.enabled,pg_stat_monitor.pgsm_max";

/// Returns the queries for the defaults. Their rows begin with their kind; see [`Found::add_row`].
///
/// A new server process must first load each operator and function that they use, so they have no joins, patterns or sorts.
/// The settings are read before the query sets its own search path, which would hide where the previous one has come from.
pub(in crate::pool) fn query(user: &str, with_triggers: bool) -> String {
    let triggers = if with_triggers { login_triggers::SQL } else { "" };
    // A provider may map the user to a role with another name.
    let role = format!(
        "coalesce(to_regrole(quote_ident({})), to_regrole(quote_ident(session_user)))::oid",
        quote_literal(user)
    );
    let database = "(SELECT oid FROM pg_database WHERE datname = current_database())";
    let of_extensions =
        EXTENSION_PARAMETERS.map(|(name, _)| format!("current_setting('{name}', true)")).join(", ");
    format!(
        "{OWN_SETTINGS}; SELECT 'setting', name, reset_val, context, source, boot_val FROM pg_catalog.pg_show_all_settings() \
         WHERE source OPERATOR(pg_catalog.<>) 'default' \
         OR name OPERATOR(pg_catalog.=) ANY ('{{{SETTINGS_OF_AUDITORS},{PARAMETERS}}}'); \
         SET LOCAL search_path = pg_catalog, pg_temp; \
         {triggers}SELECT 'start', {SERVER_START_SQL}, pg_is_in_recovery(), {of_extensions}; \
         SELECT 'rights', current_user, rolsuper, oid, {IDENTITY_SQL}, rolconnlimit, datconnlimit FROM pg_roles, \
         (SELECT oid AS db, datconnlimit FROM pg_database WHERE datname = current_database() OFFSET 0) own WHERE oid = {role}; \
         SELECT 'default', setrole, setdatabase, unnest(setconfig) FROM pg_db_role_setting \
         WHERE setrole IN (0, {role}) AND setdatabase IN (0, {database})"
    )
}

/// Returns [`Fit::identity`] for a value of [`IDENTITY_SQL`].
pub(in crate::pool) fn identity_hash(identity: Option<&String>) -> u64 {
    stable_hash(&identity)
}

/// What a session keeps from its login, whatever happens to its role and database.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RoleDefaults {
    /// `current_user`, and whether the user is a superuser.
    rights: (String, String),
    /// OID of the user; 0: unknown.
    role: u32,
    settings: BTreeMap<String, RoleSetting>,
    /// What a login trigger has set (`login_triggers.rs`).
    trigger: TriggerSettings,
    /// What a trigger has set with the rights of a superuser. No statement of the user can restore it.
    privileged: TriggerSettings,
    /// What the primary has given the session from its own configuration.
    server: KeptValues,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct RoleSetting {
    value: Vec<u8>,
    /// The value without any configuration, with which a correction undoes this default if the server sets no other; `None` if
    /// ordinary users cannot set the parameter.
    built_in: Option<String>,
}

impl RoleDefaults {
    /// Returns the OID of the user; 0: unknown.
    pub(in crate::pool) fn role(&self) -> u32 {
        self.role
    }

    /// Returns these defaults with `role` as the OID of the user. They stay unchanged if `role` is 0, which means unknown.
    pub(in crate::pool) fn with_role(self: &Rc<Self>, role: u32) -> Rc<RoleDefaults> {
        if role == 0 || role == self.role {
            Rc::clone(self)
        } else {
            Rc::new(RoleDefaults { role, ..RoleDefaults::clone(self) })
        }
    }

    /// Returns names and values, in the encoding of the server.
    pub fn settings(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.settings.iter().map(|(name, it)| (name.as_str(), it.value.as_slice()))
    }

    pub(super) fn kept_values(&self) -> &KeptValues {
        &self.server
    }

    /// True if the database had a login trigger.
    pub(crate) fn has_login_trigger(&self) -> bool {
        !self.trigger.0.is_empty()
    }

    /// Returns the names and values that a login trigger may have set.
    pub(crate) fn trigger_settings(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.trigger.0.iter().chain(&self.privileged.0).map(|(name, value)| (name.as_str(), value.as_slice()))
    }

    /// True if only a login trigger makes these defaults differ. The trigger may also change `current_user`.
    fn differ_only_by_trigger(&self, other: &RoleDefaults) -> bool {
        self.trigger != other.trigger
            && self.privileged == other.privileged
            && self.settings == other.settings
            && self.rights.1 == other.rights.1
    }

    /// True if a login would find these defaults. `access` is the result of the query that stands in for a login on a full server.
    pub(in crate::pool) fn agree_with(&self, access: &Access) -> bool {
        let (_, is_superuser) = &self.rights;
        let current: BTreeMap<_, _> =
            access.defaults.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        is_superuser.parse::<bool>() == Ok(access.is_superuser) && self.settings().eq(current)
    }

    /// Returns the startup options that turn `found` into these defaults. `server`: the values in the server's configuration.
    fn corrections(&self, found: &RoleDefaults, server: &BTreeMap<String, String>) -> Vec<(String, String)> {
        let (own_role, _) = &self.rights;
        if own_role.is_empty() {
            // The login of the client could not read its defaults.
            return Vec::new();
        }
        // The server ignores the default `role` if the user is not a member of that role. So equal defaults can give another
        // `current_user`, and the option must then demand the session's role.
        let has_other_role = *own_role != found.rights.0
            && self.settings.get("role").is_some_and(|it| found.settings.get("role") == Some(it));
        let role = has_other_role.then(|| ("role".to_owned(), own_role.clone()));
        let changed = self
            .settings
            .iter()
            .filter(|(name, own)| own.built_in.is_some() && found.settings.get(*name) != Some(own));
        let added = found.settings.iter().filter(|(name, _)| !self.settings.contains_key(*name));
        let own =
            changed.filter_map(|(name, it)| Some((name.clone(), String::from_utf8(it.value.clone()).ok()?)));
        own.chain(role)
            .chain(added.filter_map(|(name, it)| {
                Some((name.clone(), server.get(name).unwrap_or(it.built_in.as_ref()?).clone()))
            }))
            .collect()
    }
}

/// The result of [`query`].
#[derive(Debug, Default)]
pub(in crate::pool) struct Found {
    role: RoleDefaults,
    /// Parameters for ordinary users that the configuration of the server sets.
    server: BTreeMap<String, String>,
    /// The other settings that go into the fingerprint. The entry with the empty name has the value of `IDENTITY_SQL`.
    others: BTreeMap<String, String>,
    values: FoundValues,
    server_start: Option<ServerStart>,
    limits: ConnectionLimits,
    /// [`RoleSetting::built_in`] of the parameters that are set.
    built_in: BTreeMap<String, Option<String>>,
    /// Whether each default is for the role, and for the database. The higher pair counts.
    ranks: BTreeMap<String, (bool, bool)>,
    pub(in crate::pool) has_failed: bool,
    /// The database has a login trigger, or the query has failed before it could tell.
    pub(in crate::pool) may_have_trigger: bool,
}

impl Found {
    /// True if [`CLIENT_CHECK_INTERVAL`] is on, so that the server ends a running statement when its connection is closed.
    pub(in crate::pool) fn checks_client(&self) -> bool {
        let interval = self.server.get(CLIENT_CHECK_INTERVAL).or(self.others.get(CLIENT_CHECK_INTERVAL));
        interval.is_some_and(|millis| millis != "0")
    }

    /// True if a library may record or match the literals of statements. Automatic preparation must then not turn them into
    /// parameters.
    pub(in crate::pool) fn needs_literals(&self) -> bool {
        let is_present =
            |name: &str| self.built_in.contains_key(name) || self.role.settings.contains_key(name);
        self.has_failed || SETTINGS_OF_AUDITORS.split(',').any(is_present)
    }

    /// Cleans up the rows about login triggers after the query: drops the settings that vary anyway, and sets apart those that only
    /// a superuser can change. The query overrides two parameters with SET LOCAL, so `shown` has their values from before it.
    pub(in crate::pool) fn finish_triggers(&mut self, shown: [(&str, Option<&str>); 2]) {
        self.may_have_trigger =
            self.role.has_login_trigger() || (self.has_failed && self.server_start.is_none());
        let settings = &mut self.role.trigger.0;
        settings.retain(|name, _| name != "client_encoding" && !VARYING_SETTINGS.contains(&name.as_str()));
        (self.role.privileged.0, *settings) = std::mem::take(settings)
            .into_iter()
            .partition(|(name, _)| self.built_in.get(name) == Some(&None));
        for (name, value) in shown {
            if let (Some(_), Some(value)) = (settings.remove(name), value) {
                settings.insert(name.to_owned(), value.into());
            }
        }
    }

    /// Takes a row of the query. The `setting` rows must come before the `default` rows, which need their built-in values.
    pub(in crate::pool) fn add_row(&mut self, row: &[Option<&[u8]>]) {
        match *row {
            [Some(b"trigger"), _, None] => {}
            [Some(b"trigger"), name, Some(value)] => {
                self.role.trigger.0.insert(text(name).to_ascii_lowercase(), value.to_vec());
            }
            [Some(b"start"), time, is_standby, ref of_extensions @ ..] => {
                self.server_start = text(time).parse().ok();
                self.values.is_standby = text(is_standby) == "t";
                self.values.add_of_extensions(of_extensions);
            }
            [Some(b"rights"), name, is_superuser, oid, identity, of_role, of_database] => {
                // -1 means no limit, and superusers are exempt from both.
                let limit = |value| text(value).parse().ok().filter(|_| text(is_superuser) != "t");
                self.limits = ConnectionLimits { role: limit(of_role), database: limit(of_database) };
                self.role.rights = (text(name), (text(is_superuser) == "t").to_string());
                self.role.role = text(oid).parse().unwrap_or(0);
                self.others.insert(String::new(), text(identity));
            }
            [Some(b"setting"), name, value, Some(context), Some(source), built_in] => {
                let name = text(name).to_ascii_lowercase();
                self.built_in.insert(name.clone(), (context == b"user").then(|| text(built_in)));
                self.values.add(&name, text(value), source);
                let settings = match (context, source) {
                    _ if VARYING_SETTINGS.contains(&name.as_str()) => return,
                    (b"postmaster" | b"sighup", _) | (_, b"override") => return,
                    (b"user", b"configuration file" | b"command line" | b"environment variable") => {
                        &mut self.server
                    }
                    _ => &mut self.others,
                };
                settings.insert(name, text(value));
            }
            [Some(b"default"), Some(role), Some(database), Some(item)] => {
                self.add_default((role != b"0", database != b"0"), item);
            }
            _ => self.has_failed = true,
        }
    }

    /// Takes a `name=value` of `pg_db_role_setting`. As in PostgreSQL, an entry for both the role and the database wins over one
    /// for the role, and that over one for the database.
    fn add_default(&mut self, rank: (bool, bool), item: &[u8]) {
        let mut parts = item.splitn(2, |byte| *byte == b'=');
        let name = text(parts.next()).to_ascii_lowercase();
        if self.ranks.get(&name).is_some_and(|best| *best > rank) {
            return;
        }
        self.ranks.insert(name.clone(), rank);
        let built_in = match self.built_in.get(&name) {
            Some(known) => known.clone(),
            None if name == "role" => Some("none".to_owned()),
            None => name.contains('.').then(String::new),
        };
        self.role
            .settings
            .insert(name, RoleSetting { value: parts.next().unwrap_or_default().to_vec(), built_in });
    }
}

/// Returns a value of a row as text; NULL is empty.
pub(in crate::pool) fn text(value: Option<&[u8]>) -> String {
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}

/// How a connection relates to the defaults in its key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::pool) struct Fit {
    /// The connection is opened for a client that is logging in, which takes the defaults that it finds.
    pub(in crate::pool) is_for_new_client: bool,
    /// Hash of all that the login has found.
    pub(in crate::pool) fingerprint: u64,
    /// Hash of only the OIDs and the attributes of the role, which does not depend on startup options.
    pub(in crate::pool) identity: u64,
    /// OID of the role that the login has found; 0: unknown.
    pub(in crate::pool) role: u32,
    /// Its first login has found other defaults; these are the startup options of the next one.
    pub(in crate::pool) corrections: Option<Vec<(String, String)>>,
    pub(in crate::pool) server: ServerFit,
    /// The statements that the next login runs, because a login trigger has left other settings.
    pub(in crate::pool) trigger_correction: Option<String>,
    /// These statements remove all differences, so that new clients may use the connection.
    is_fully_corrected: bool,
    /// See [`Found::may_have_trigger`].
    pub(in crate::pool) may_have_trigger: bool,
    /// The result of `login_changes` before the login.
    pub(in crate::pool) changes: u64,
    /// The node may have had other defaults when the login began.
    #[serde(skip)]
    may_precede_defaults: bool,
    /// `ServerDefaults::epoch` when the login began.
    #[serde(skip)]
    reload_epoch: u64,
}

impl Key {
    fn has_same_role(&self, other: &Key) -> bool {
        self.user == other.user && self.dbname() == other.dbname() && self.defaults == other.defaults
    }

    /// True if a startup option of the client may set a role. Only a login shows whether the user may assume it.
    pub(crate) fn may_set_role(&self) -> bool {
        self.may_set("role") || self.may_set("session_authorization")
    }

    /// True if a startup option of the client may set this parameter, which overrides all defaults.
    fn may_set(&self, name: &str) -> bool {
        let is_it = |word: &str| {
            let pair = word.strip_prefix("--").or(word.strip_prefix("-c")).unwrap_or(word);
            pair.split_once('=').is_some_and(|(own, _)| own.replace('-', "_").eq_ignore_ascii_case(name))
        };
        let is_in = |line: &str| line.replace('\\', "").split_whitespace().any(is_it);
        self.options
            .iter()
            .any(|(own, value)| own.eq_ignore_ascii_case(name) || (own == "options" && is_in(value)))
    }

    /// True if the role, the database or the client sets this parameter, so that the value of the server does not count.
    pub(super) fn overrides(&self, name: &str) -> bool {
        self.defaults.settings.contains_key(name) || self.may_set(name)
    }

    /// Returns the key with other defaults.
    pub fn with_defaults(self: &Rc<Key>, defaults: &Rc<RoleDefaults>) -> Rc<Key> {
        if self.defaults == *defaults {
            Rc::clone(self)
        } else {
            Rc::new(Key { defaults: Rc::clone(defaults), ..Key::clone(self) })
        }
    }
}

/// What must happen to a login after its defaults have been compared with those of its session.
pub(in crate::pool) enum FitResult {
    /// The connection can be used.
    Accepted,
    /// The login must be repeated, with the corrections in [`Fit`] if there are any.
    Repeat,
    /// The password of another client has led to another role than that of the session.
    OtherRole,
    /// The connection cannot be given the server defaults of its session, for this reason.
    OtherValues(&'static str),
}

impl Logins {
    /// Records the state before a login with this key, so that `fit_defaults` can tell whether the defaults may have changed during
    /// it.
    pub(in crate::pool) fn begin_fit(
        &mut self,
        table: &Connections,
        node: NodeId,
        key: &Rc<Key>,
        is_for_new_client: bool,
    ) -> Fit {
        let changes = login_changes(table);
        // If the last login on this node has found other defaults than the session has, the node may be replaying their change
        // right now. Without a last login, any recent change of a role is suspect.
        let may_precede_defaults = !is_for_new_client
            && match self.known_login(node, key) {
                Some(last) => last.defaults.settings != key.defaults.settings,
                None => changes > 0 && !key.defaults.settings.is_empty(),
            };
        let reload_epoch = self.server_defaults.epoch();
        Fit { is_for_new_client, changes, may_precede_defaults, reload_epoch, ..Fit::default() }
    }

    /// Takes note of the server defaults that a login has found. If a server has been reloaded meanwhile, drops all corrections, and
    /// returns true: the login must begin again.
    fn restart_after_reload(&mut self, table: &mut Connections, slot: PoolSlot, found: &Found) -> bool {
        let ServerConn { node, key, login, .. } = table.held(slot);
        let (node, key) = (*node, Rc::clone(key));
        let Fit { is_for_new_client, reload_epoch, .. } = login.fit;
        let must_restart =
            !self.server_defaults.note_login(table, (node, found.server_start), &found.values, reload_epoch);
        if must_restart {
            table.held(slot).login.fit = self.begin_fit(table, node, &key, is_for_new_client);
        }
        must_restart
    }

    /// Compares the defaults that a login has found with those in the key of its connection.
    ///
    /// A new client takes the defaults as they are, so its connection gets a new key, which is shared through `keys`. A connected
    /// client must keep its old defaults, so its login is repeated with corrections.
    pub(in crate::pool) fn fit_defaults(
        &mut self,
        table: &mut Connections,
        limits: &mut Limits,
        keys: &mut KnownValues<Rc<Key>>,
        slot: PoolSlot,
        mut found: Found,
    ) -> FitResult {
        let changes = login_changes(table);
        let unix_now = table.unix_now;
        let primary = table.shm.segment().and_then(|segment| segment.nodes.primary());
        if !found.has_failed && self.restart_after_reload(table, slot, &found) {
            return FitResult::Repeat;
        }
        let connection = table.held(slot);
        let login = &mut connection.login;

        // A password that was borrowed from another client may belong to a new role that has taken the name of the session's
        // dropped role. If the OID could not be read, that cannot be ruled out.
        login.fit.role = if found.has_failed { 0 } else { found.role.role };
        if login.trial.is_borrowed() && login.fit.role != connection.key.defaults.role {
            return FitResult::OtherRole;
        }
        if login.fit.role != 0 {
            limits.note_connection_limits(connection.node, &connection.key, found.limits, unix_now);
        }
        // The start time is no part of the fingerprint: the restart of one node must not replace the connections to the others.
        login.server_start = found.server_start;
        login.fit.may_have_trigger = found.may_have_trigger;

        if login.fit.server.is_ignored(&found.values) {
            return FitResult::OtherValues("the server has ignored the startup options");
        }
        // A login is corrected only once. Replication connections, and those that must stay unused for the first statement of a
        // client, have not run the query, so there is nothing to compare.
        if login.fit.corrections.is_some() || login.stays_unused || connection.key.is_replication() {
            return FitResult::Accepted;
        }
        // Options for the server defaults hide the server's own values, so the fingerprint stays that of the first login.
        let has_server_options = !login.fit.server.options.is_empty();
        if !has_server_options {
            login.fit.fingerprint = stable_hash(&(
                &found.role,
                &found.server,
                &found.others,
                found.has_failed.then_some(unix_now / UNKNOWN_SECONDS),
            ));
        }
        login.fit.identity = identity_hash(found.others.get(""));
        if found.has_failed {
            // Nothing shows that this node has the values of the session, and reads can go elsewhere.
            let is_other_node = primary.is_some_and(|it| it != connection.node);
            if is_other_node && !login.fit.is_for_new_client && connection.key.defaults.role != 0 {
                return FitResult::OtherValues("could not read the settings of the server");
            }
            return FitResult::Accepted;
        }

        // Remember the server's own values, which a correction needs to undo a default that was added later. The query sets its own
        // timeout, which hides the source. The value is the server's unless the role or the client overrides it.
        let is_overridden =
            |name: &str| found.role.settings.contains_key(name) || connection.key.may_set(name);
        let timeout = "statement_timeout";
        if !is_overridden(timeout)
            && let Some(value) = found.others.get(timeout)
        {
            found.server.insert(timeout.to_owned(), value.clone());
        }
        let of_new_client = self.server_defaults.keep(&found.values, is_overridden);
        let server = self.server_settings.get_or_insert_mut(connection.key.user.clone(), BTreeMap::new);
        server.retain(|name, _| found.others.contains_key(name));
        server.extend(found.server);

        // A connected client may reach a server on which its role has another OID, so that difference is ignored.
        if !login.fit.is_for_new_client {
            found.role.role = connection.key.defaults.role;
        }
        let takes_values = login.fit.is_for_new_client && !has_server_options;
        found.role.server =
            if takes_values { &of_new_client } else { &connection.key.defaults.server }.clone();

        // A new client adopts what was found. If a change was committed during the login, the process may still have the values
        // from before it, so no other session gets this connection.
        if login.fit.is_for_new_client && *connection.key.defaults != found.role {
            connection.attempt.is_retired |=
                changes != login.fit.changes && connection.key.defaults.settings != found.role.settings;
            connection.key = keys.share(connection.key.with_defaults(&Rc::new(found.role.clone())));
        }
        if !has_server_options {
            login.fit.server = self.server_defaults.fit(&connection.key, &found.values, &of_new_client);
        }
        let needs_server_options = !has_server_options && !login.fit.server.options.is_empty();

        // Even if the catalog shows the right defaults, the server process may have started just before they were replayed.
        if *connection.key.defaults == found.role {
            let may_be_older = std::mem::take(&mut login.fit.may_precede_defaults);
            return if may_be_older || needs_server_options {
                FitResult::Repeat
            } else {
                FitResult::Accepted
            };
        }

        // A connected client gets its old defaults back through startup options, except where its own options override them anyway.
        let mut corrections = connection.key.defaults.corrections(&found.role, server);
        let own = &connection.key.defaults;
        corrections.retain(|(name, _)| !connection.key.may_set(name) && !own.server.has(name));
        // Without a role, the login of the client could not read its defaults.
        if own.role != 0 {
            login.fit.trigger_correction = own.trigger.correction(&found.role.trigger);
            login.fit.is_fully_corrected = own.differ_only_by_trigger(&found.role);
        }
        let needs_options = !login.fit.corrections.insert(corrections).is_empty() || needs_server_options;
        if !needs_options && login.fit.trigger_correction.is_none() {
            return FitResult::Accepted;
        }
        FitResult::Repeat
    }
}

/// Returns how often roles, databases or event triggers have been changed through pgbalancer.
fn login_changes(table: &Connections) -> u64 {
    table.shm.segment().map_or(0, |segment| segment.logins.changes())
}

/// True if the login of a new client in `new` has found something else than an open connection of the same role did, for example
/// because the database was dropped and created again. This is the fallback if no earlier login is known to compare with.
pub(in crate::pool) fn has_other_identity(table: &Connections, new: PoolSlot) -> bool {
    let Some(new) = table.peek(new).filter(|it| it.login.fit.is_for_new_client) else { return false };
    let differs = |it: &ServerConn| {
        it.login.fit.identity != new.login.fit.identity
            || (it.node == new.node
                && it.key == new.key
                && it.login.fit.fingerprint != new.login.fit.fingerprint)
    };
    table.slots().any(|(_, it)| !it.is_opening() && it.key.has_same_role(&new.key) && differs(it))
}

/// Called when the login in `new` has found a change. Retires all other connections of its role and database, on all nodes: they
/// are closed as soon as they are not in use.
///
/// Fingerprints cannot tell which of them have the change, because they also differ with the startup options.
pub(in crate::pool) fn retire_earlier(table: &mut Connections, wire: &mut dyn Transport, new: PoolSlot) {
    let Some(key) = table.peek(new).map(|it| Rc::clone(&it.key)) else { return };
    table.retire_matching(wire, |slot, it| slot != new && it.key.has_same_role(&key));
}

/// Called when a new client gets this key. Retires the connections that have been corrected to match the key, because a correction
/// cannot restore everything, and a new client must get exactly what a direct login would.
pub(in crate::pool) fn retire_corrected(table: &mut Connections, wire: &mut dyn Transport, key: &Key) {
    table.retire_matching(wire, |_, it| {
        it.login.fit.corrections.is_some() && !it.login.fit.is_fully_corrected && it.key.has_same_role(key)
    });
}
