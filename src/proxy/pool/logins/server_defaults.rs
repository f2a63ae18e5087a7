//! Gives a session the same time zone, date style and other *server defaults* on every node. Does no I/O.
//!
//! `postgresql.conf` and `ALTER SYSTEM` are not replicated. So the values that the primary has given a new client are a part of its
//! [`Key`], like the defaults of its role (`defaults.rs`). If the primary has `timezone = 'Asia/Tokyo'`, and a standby has `UTC`:
//!
//! 1. A login to the standby finds `UTC`. It is repeated with the startup option `timezone=Asia/Tokyo`, to which RESET returns, too.
//!    The connection then serves all sessions with this key, and moves between workers like any other. Equal servers need no options.
//! 2. If the standby refuses the value, for example a locale that its host lacks, the login fails, and the session reads elsewhere.
//! 3. After a failover, the session keeps `Asia/Tokyo` in the same way. New clients get `UTC` from the new primary, and with it
//!    another key.
//!
//! A reload of a server also changes its open connections, just as it changes direct ones. We learn of it from the next login, or
//! from the replication check, and then treat it by the role of the server:
//!
//! | Reloaded | Sessions | Connections that are replaced |
//! |---|---|---|
//! | a standby | keep their values | those to this standby |
//! | the primary | take the new values, as direct clients do | all, except those to the primary that have no options |
//!
//! A reload does not change the key of a session. Instead, the worker keeps a list of the primary's reloads, and applies it to the values in a key.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::{Duration, Instant};

use lru::LruCache;
use serde::{Deserialize, Serialize};

use super::RoleDefaults;
use crate::pool::connections::Connections;
use crate::pool::{Failure, FailureKind, Key, ServerConn};
use auth::pgclient::server_defaults::{
    EXTENSION_PARAMETERS, ServerValues, is_only_for_primary, is_parameter,
};
use base::types::NodeId;
use state::shm::{NodeDefaults, ServerStart, stable_hash};

/// Maximum number of servers whose values are remembered. Each restart makes another server.
const MAX_SERVERS: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// Time for which no further login is tried on a standby that has refused the values of a session.
const REFUSAL_SECONDS: u64 = 30;

/// Minimum time between two checks that ParameterStatus messages cause. A function that changes a setting causes such messages, too.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(10);

/// A client or a role may give only the format, as JDBC does with `ISO`. The order of day and month then still comes from the server.
const PARTIAL_PARAMETER: &str = "datestyle";

/// The server defaults in a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct KeptValues {
    /// The values at the login, without those that the role, the database or the client has set.
    values: ServerValues,
    /// The first entry of `ServerDefaults::reloads` that applies. It is 0, unless a later primary has given the client a value that an
    /// earlier one had replaced.
    first_reload: usize,
}

impl KeptValues {
    pub(super) fn has(&self, name: &str) -> bool {
        self.values.get(name).is_some()
    }
}

/// The server defaults that a login has found.
#[derive(Debug, Default)]
pub(super) struct FoundValues {
    pub(super) is_standby: bool,
    /// Each value, and whether it is known to come from the configuration of the server. A user can choose the others, so they must
    /// not affect the sessions of other users.
    values: BTreeMap<String, (String, bool)>,
}

impl FoundValues {
    /// Takes a row of `pg_settings`, if it has a server default.
    pub(super) fn add(&mut self, name: &str, value: String, source: &[u8]) {
        if is_parameter(name.as_bytes()) {
            // Without a configured value, `client_encoding` follows the database.
            let is_of_server = name != "client_encoding"
                && matches!(
                    source,
                    b"default"
                        | b"override"
                        | b"configuration file"
                        | b"command line"
                        | b"environment variable"
                );
            self.values.insert(name.to_owned(), (value, is_of_server));
        }
    }

    /// Takes the values of [`EXTENSION_PARAMETERS`], whose source the server does not show.
    pub(super) fn add_of_extensions(&mut self, values: &[Option<&[u8]>]) {
        for ((name, built_in), value) in EXTENSION_PARAMETERS.into_iter().zip(values) {
            let value = value.map_or(built_in.into(), String::from_utf8_lossy);
            self.values.insert(name.to_owned(), (value.into_owned(), false));
        }
    }

    fn of_server(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values
            .iter()
            .filter(|(_, (_, is_of_server))| *is_of_server)
            .map(|(name, (value, _))| (&**name, &**value))
    }
}

/// How a connection has got the server defaults of its sessions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::pool) struct ServerFit {
    /// The startup options that replace values of its server.
    pub(in crate::pool) options: Vec<(String, String)>,
    /// A new client would get another key on this server, so the login must not stand in for that of a new client.
    pub(super) is_unlike_new_login: bool,
    /// Its server is a standby that cannot have one of the values, so the connection must not outlast a promotion.
    lacks_value: bool,
    /// Hash of the values that its key stood for in the worker that has opened it.
    values_hash: u64,
}

impl ServerFit {
    /// True if the options have had no effect. A pooler in front of the server may drop them.
    pub(super) fn is_ignored(&self, found: &FoundValues) -> bool {
        self.options.iter().any(|(name, _)| found.of_server().any(|(it, _)| it == name))
    }
}

/// Identifies a server: by its start time, or by its node if the login may not read that.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ServerId {
    Started(ServerStart),
    Node(NodeId),
}

impl ServerId {
    fn new(node: NodeId, start: Option<ServerStart>) -> ServerId {
        start.map_or(ServerId::Node(node), ServerId::Started)
    }
}

/// A value that a reload of the primary has replaced.
struct Reload {
    name: String,
    old: String,
    new: String,
}

/// An event after which some connections no longer have the values of their sessions.
#[derive(Clone, Copy)]
pub(in crate::pool) struct Change(ChangeKind, ServerId);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeKind {
    PrimaryReloaded,
    StandbyReloaded,
    Promoted,
}

impl Change {
    /// True if the connection must be replaced.
    pub(in crate::pool) fn outdates(self, connection: &ServerConn) -> bool {
        let Change(kind, server) = self;
        let fit = &connection.login.fit.server;
        // A running login is repeated instead (`ServerDefaults::note_login`), and replication connections are never corrected.
        if connection.is_opening() || connection.key.is_replication() {
            return false;
        }
        let is_on_server = ServerId::new(connection.node, connection.login.server_start) == server;
        match kind {
            ChangeKind::PrimaryReloaded => !is_on_server || !fit.options.is_empty(),
            ChangeKind::StandbyReloaded => is_on_server,
            ChangeKind::Promoted => is_on_server && fit.lacks_value,
        }
    }

    /// True if a new client would get other values than before.
    pub(in crate::pool) fn affects_new_clients(self) -> bool {
        self.0 == ChangeKind::PrimaryReloaded
    }
}

/// What one worker knows about the defaults of the servers.
pub(crate) struct ServerDefaults {
    /// The last known values of each server, and whether it was a standby.
    servers: LruCache<ServerId, (ServerValues, bool)>,
    /// The server that was last seen as the primary.
    primary: Option<ServerId>,
    /// In their order. Only an operator adds to this list, so it needs no limit.
    reloads: Vec<Reload>,
    /// How often any server was found with other values than before.
    epoch: u64,
    /// The changes on which the pool has not acted yet.
    changes: Vec<Change>,
    /// Connections were outdated, and the sessions that hold them have not been told.
    pub(in crate::pool) has_outdated: bool,
    /// `CheckedDefaults::changes` at the last look, and what the replication check had read then.
    checked: (u64, BTreeMap<NodeId, NodeDefaults>),
    /// Standbys that have refused the values of a key, with the Unix time of that.
    refusals: Vec<(NodeId, Rc<RoleDefaults>, u64)>,
    suspected_at: Option<Instant>,
}

impl ServerDefaults {
    pub(super) fn new() -> ServerDefaults {
        ServerDefaults {
            servers: LruCache::sparse(MAX_SERVERS),
            primary: None,
            reloads: Vec::new(),
            epoch: 0,
            changes: Vec::new(),
            has_outdated: false,
            checked: Default::default(),
            refusals: Vec::new(),
            suspected_at: None,
        }
    }

    /// Takes note of what the replication check has read since the last call.
    pub(in crate::pool) fn follow_check(&mut self, table: &Connections) {
        let Some(segment) = table.shm.segment() else { return };
        let changes = segment.checked_defaults.changes();
        if std::mem::replace(&mut self.checked.0, changes) == changes {
            return;
        }
        for node in table.settings.node_addresses.iter().map(|it| it.node) {
            // An entry that has not changed may be older than what a login has found since.
            let is_new = |it: &NodeDefaults| self.checked.1.get(&node) != Some(it);
            let Some(read) = segment.checked_defaults.get(node).filter(is_new) else { continue };
            let values = ServerValues(read.values.clone());
            self.note_values(table, (node, read.server), read.is_standby, &values);
            self.checked.1.insert(node, read);
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Takes note of what a login has found on this node and server. `epoch` is that from the start of the login.
    ///
    /// Returns false if a reload has become known during the login, which must then be repeated. Its options may be outdated, and
    /// its result may be from before the reload, and would look like another reload back to the old values.
    pub(super) fn note_login(
        &mut self,
        table: &Connections,
        place: (NodeId, Option<ServerStart>),
        found: &FoundValues,
        epoch: u64,
    ) -> bool {
        if found.values.is_empty() {
            return true;
        }
        self.follow_check(table);
        if self.epoch == epoch {
            self.note_values(table, place, found.is_standby, &found.of_server().collect());
        }
        self.epoch == epoch
    }

    /// Compares values of a server with those that it had before. `values` need not be complete.
    fn note_values(
        &mut self,
        table: &Connections,
        (node, start): (NodeId, Option<ServerStart>),
        is_standby: bool,
        values: &ServerValues,
    ) {
        let server = ServerId::new(node, start);
        let is_primary = !is_standby && may_be_primary(table, node);
        if is_primary {
            self.primary = Some(server);
        }
        let (before, was_standby) =
            self.servers.pop(&server).unwrap_or((ServerValues::default(), is_standby));
        self.servers.put(server, (before.iter().chain(values.iter()).collect(), is_standby));
        if was_standby && !is_standby {
            self.changes.push(Change(ChangeKind::Promoted, server));
        }

        let changed = values.iter().filter_map(|(name, new)| {
            let old = before.get(name).filter(|old| *old != new)?;
            Some(Reload { name: name.to_owned(), old: old.to_owned(), new: new.to_owned() })
        });
        let changed: Vec<Reload> = changed.collect();
        if changed.is_empty() {
            return;
        }
        self.epoch += 1;
        self.refusals.clear();
        // Values that have changed together with a promotion are those of a new primary, which old sessions do not take. If all
        // nodes are standbys, the sessions have their values from one of them.
        if (is_primary && !was_standby) || self.primary.is_none() {
            self.reloads.extend(changed);
            self.changes.push(Change(ChangeKind::PrimaryReloaded, server));
        } else {
            self.changes.push(Change(ChangeKind::StandbyReloaded, server));
        }
    }

    pub(in crate::pool) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Returns what a new client keeps after a login that has found these values. `is_overridden` tells whether its role, its
    /// database or its startup options set a parameter.
    ///
    /// On a standby, the values of the primary count as far as they are known. Otherwise a client that connects during a restart
    /// of the primary would write with the standby's time zone for the rest of its life.
    pub(super) fn keep(&self, found: &FoundValues, is_overridden: impl Fn(&str) -> bool) -> KeptValues {
        let primary = self.primary.filter(|_| found.is_standby).and_then(|it| self.servers.peek(&it));
        let kept = found.values.iter().filter_map(|(name, (own, _))| {
            let value = if is_overridden(name) {
                (name == PARTIAL_PARAMETER).then_some(&**own)?
            } else {
                let of_primary = primary.and_then(|(values, _)| values.get(name));
                of_primary.filter(|value| !is_only_for_primary(name, value)).unwrap_or(own)
            };
            Some((&**name, value))
        });
        let values: ServerValues = kept.collect();
        let is_replaced = values.iter().any(|(name, value)| self.after_reloads(0, name, value) != value);
        KeptValues { values, first_reload: if is_replaced { self.reloads.len() } else { 0 } }
    }

    /// Returns what has become of a value through the reloads of the primary, from the one with the index `first` on.
    fn after_reloads<'a>(&'a self, first: usize, name: &str, value: &'a str) -> &'a str {
        let reloads = self.reloads.iter().skip(first).filter(|it| it.name == name);
        reloads.fold(value, |value, it| if it.old == value { &it.new } else { value })
    }

    /// True if a reload of the primary has ever changed a value.
    pub(crate) fn has_reloads(&self) -> bool {
        !self.reloads.is_empty()
    }

    /// Returns the values that the sessions with this key have now. As in PostgreSQL, a reload does not change a value that the
    /// role, the database or the client has set.
    pub(crate) fn current(&self, key: &Key) -> ServerValues {
        let KeptValues { values, first_reload } = key.defaults.kept_values();
        let current = values.iter().map(|(name, value)| {
            let reloaded = self.after_reloads(*first_reload, name, value);
            (name, if reloaded == value || key.overrides(name) { value } else { reloaded })
        });
        current.collect()
    }

    /// Works out the startup options that a connection with this key needs, after its login has found these values. `of_new_client`
    /// is the result of `keep` for that login.
    pub(super) fn fit(&self, key: &Key, found: &FoundValues, of_new_client: &KeptValues) -> ServerFit {
        let current = self.current(key);
        // A server of another major version may lack a parameter.
        let differing =
            current.iter().filter(|(name, value)| found.values.get(*name).is_some_and(|it| it.0 != *value));
        // A startup option may have returned to the key after the login of its session (`session/settings/resets.rs`).
        let differing = differing.filter(|(name, _)| *name == PARTIAL_PARAMETER || !key.overrides(name));
        let (lacking, options): (Vec<_>, Vec<_>) =
            differing.partition(|(name, value)| found.is_standby && is_only_for_primary(name, value));
        ServerFit {
            options: options.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            is_unlike_new_login: key.defaults.kept_values() != of_new_client,
            lacks_value: !lacking.is_empty(),
            values_hash: stable_hash(&current),
        }
    }

    /// True if a connection from another worker has the values that its key stands for here. The two workers may have seen different
    /// reloads. A hash of 0 means that the login could not read any values.
    pub(super) fn accepts_arrived(&self, connection: &ServerConn) -> bool {
        let (key, hash) = (&connection.key, connection.login.fit.server.values_hash);
        let own = if self.has_reloads() {
            stable_hash(&self.current(key))
        } else {
            stable_hash(&key.defaults.kept_values().values)
        };
        hash == 0 || hash == own
    }

    /// Remembers a login that has failed because of its options for the server defaults.
    pub(super) fn note_failure(&mut self, connection: &ServerConn, failure: &Failure, unix_now: u64) {
        let options = &connection.login.fit.server.options;
        if options.is_empty() || failure.kind != FailureKind::Permanent {
            return;
        }
        self.refusals.retain(|(.., at)| unix_now < at + REFUSAL_SECONDS);
        if self.recent_refusal(connection.node, &connection.key, unix_now).is_none() {
            self.refusals.push((connection.node, Rc::clone(&connection.key.defaults), unix_now));
            let names: Vec<&str> = options.iter().map(|(name, _)| &**name).collect();
            let text = format!(
                "could not give backend {} the session's value of {}: {}",
                connection.node,
                names.join(", "),
                failure.text
            );
            let hint = "Give all servers the same values. \"bctl doctor\" lists the differences.";
            base::log::Line::new(base::log::Level::Log, text).hint(hint).emit();
        }
    }

    /// Returns the failure that another login with this key would have. Without this, each session would log in to the standby twice
    /// every few seconds, only to be refused.
    pub(in crate::pool) fn recent_refusal(&self, node: NodeId, key: &Key, unix_now: u64) -> Option<Failure> {
        let mut recent = self.refusals.iter().filter(|(.., at)| unix_now < at + REFUSAL_SECONDS);
        let is_refused = recent.any(|(refusing, defaults, _)| *refusing == node && *defaults == key.defaults);
        is_refused
            .then(|| Failure::permanent("the server has refused the settings of the session".to_owned()))
    }

    /// Called for a ParameterStatus that no statement explains. Returns true if the replication check should look for a reload
    /// now, instead of in its next round.
    pub(crate) fn suspects_reload(&mut self, name: &[u8], now: Instant) -> bool {
        let is_due = is_parameter(name) && self.suspected_at.is_none_or(|at| now >= at + SUSPICION_INTERVAL);
        if is_due {
            self.suspected_at = Some(now);
        }
        is_due
    }
}

/// False if another node is known to be the primary. In the modes without roles, each node may be the one that new clients use.
fn may_be_primary(table: &Connections, node: NodeId) -> bool {
    table.shm.segment().and_then(|segment| segment.nodes.primary()).is_none_or(|primary| primary == node)
}
