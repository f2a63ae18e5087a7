//! The primary that the server is to follow, and the two logins there: one for pg_rewind, one for replication.

use std::io::{self, IsTerminal};

use serde::Deserialize;
use zeroize::Zeroizing;

use super::login::{Login, rewind_settings};
use super::server::LocalServer;
use super::{Address, Result, say};
use auth::pgclient::conninfo::{self, Fence};
use base::sys::terminal;
use cluster::promotion::{Branch, Quorum, parse_history};
use cluster::server_control::constant;

/// Returns [`State`]. The control file has a new timeline only after a checkpoint, so the names of the WAL files tell it.
const STATE: &str = "SELECT json_build_object('system_id', system_identifier, 'timeline', ('x' || name)::bit(32)::int8, \
    'history', CASE name WHEN '00000001' THEN '' ELSE encode(pg_read_binary_file('pg_wal/' || name || '.history'), 'escape') END, \
    'checkpoint_timeline', (pg_control_checkpoint()).timeline_id, 'is_standby', pg_is_in_recovery(), \
    'conninfo', current_setting('primary_conninfo'), 'slot', current_setting('primary_slot_name')) \
    FROM pg_control_system(), left(CASE WHEN pg_is_in_recovery() \
        THEN (SELECT max(file COLLATE \"C\") FROM pg_ls_dir('pg_wal', true, false) file WHERE file ~ '^[0-9A-F]{24}$') \
        ELSE pg_walfile_name(pg_current_wal_lsn()) END, 8) AS name";

/// Result of [`STATE`].
#[derive(Deserialize)]
struct State {
    system_id: i64,
    timeline: u32,
    history: String,
    checkpoint_timeline: u32,
    is_standby: bool,
    /// The settings from its time as a standby.
    conninfo: String,
    slot: String,
}

/// A server that has answered as a primary. Only for the copy of an incomplete server, it may be a standby.
pub(super) struct Primary {
    pub(super) address: Address,
    pub(super) system_id: u64,
    pub(super) branch: Branch,
    /// The login for pg_rewind. It is never stored.
    pub(super) login: Login,
    state: State,
}

/// How the server will stream.
pub(super) struct Replication {
    /// `primary_conninfo` and `primary_slot_name`.
    pub(super) conninfo: String,
    pub(super) slot: String,
    pub(super) login: Login,
    is_slot_new: bool,
}

impl Replication {
    /// Drops the slot after a failure if this run has added it. It would keep WAL on the primary for a server that stays away.
    pub(super) fn drop_new_slot(&self, server: &LocalServer) {
        if self.is_slot_new {
            let slot = &self.slot;
            say(&match self.login.run(server, &[&format!("DROP_REPLICATION_SLOT \"{slot}\"")]) {
                Ok(_) => format!("dropped replication slot \"{slot}\" again"),
                Err(why) => format!("warning: could not drop replication slot \"{slot}\": {why}"),
            });
        }
    }
}

impl Primary {
    /// `options`: the connection string of `--login`.
    pub(super) fn connect(
        server: &LocalServer,
        address: Address,
        options: &str,
        may_be_standby: bool,
    ) -> Result<Primary> {
        let mut login = Login::checked(rewind_settings(server, options)?, &address)?;
        let mut answer = login.query(server, STATE);
        if answer.as_ref().is_err_and(|why| is_missing_password(why)) && io::stdin().is_terminal() {
            let typed = terminal::read_hidden(&format!("Password for pg_rewind on {address}: "));
            login.password =
                Some(Zeroizing::new(typed.map_err(|error| format!("could not read the password: {error}"))?));
            answer = login.query(server, STATE);
        }
        let state =
            answer.and_then(|text| serde_json::from_str::<State>(&text).map_err(|error| error.to_string()));
        let state =
            state.map_err(|why| format!("could not query {address} as the primary (see --login): {why}"))?;
        if state.is_standby && !may_be_standby {
            return Err(format!("{address} is a standby"));
        }
        if Fence::split(&state.conninfo).0 == Some(Fence::Writes) {
            return Err(format!("{address} is a former primary"));
        }
        let history = parse_history(&state.history)
            .ok_or_else(|| format!("{address} has an invalid timeline history"))?;
        let branch = Branch { timeline: state.timeline, history: Some(history) };
        Ok(Primary { address, system_id: state.system_id.cast_unsigned(), branch, login, state })
    }

    /// True if the server still answers.
    pub(super) fn answers(&self, server: &LocalServer) -> bool {
        self.login.query(server, "SELECT").is_ok()
    }

    /// Tests the login for replication, and lets the slot of the server keep WAL from now on.
    ///
    /// A server that has never been a standby gets the settings that the primary had as one, with its own `name`.
    pub(super) fn prepare_replication(&self, server: &LocalServer, name: &str) -> Result<Replication> {
        let Address { host, port } = &self.address;
        let mut slot = server.setting("primary_slot_name")?;
        let quorum = Quorum::parse(&self.login.query(server, "SHOW synchronous_standby_names")?);
        let present_name = conninfo::Source::parse(&server.conninfo, &server.setting("cluster_name")?).name;
        let is_listed = quorum.is_none_or(|it| it.original().includes(&present_name));
        let conninfo = match (Fence::split(&server.conninfo).1, Fence::split(&self.state.conninfo).1) {
            ("", "") => None,
            ("", other) => {
                let needs_slot = slot.is_empty() && !self.state.slot.is_empty();

                if name.is_empty() && (needs_slot || !is_listed) {
                    return Err(
                        "the server needs a name as a standby: set backend_application_name, or add --name"
                            .to_owned(),
                    );
                }
                if needs_slot {
                    slot = conninfo::default_slot_name(name);
                }
                let other = conninfo::settings(other).map(|settings| conninfo::text(settings.into_iter()));
                other.and_then(|other| conninfo::of_other_standby(&other, name, host, *port))
            }
            (own, _) => {
                let own = conninfo::with_address(own, host, *port).unwrap_or_else(|| own.to_owned());
                let keeps_name = is_listed || conninfo::application_name(&own).is_some();
                if keeps_name { Some(own) } else { conninfo::with_name(&own, name) }
            }
        };
        let conninfo =
            conninfo.ok_or("the user for replication is unknown: set primary_conninfo on this server")?;
        let mut settings = conninfo::settings(&conninfo).ok_or("primary_conninfo is invalid")?;
        settings.extend(
            [("dbname", "replication"), ("replication", "true")]
                .map(|(key, value)| (key.to_owned(), value.to_owned())),
        );
        let mut replication =
            Replication { is_slot_new: false, login: Login::new(settings, &self.address)?, conninfo, slot };
        let tested = replication.login.run(server, &["IDENTIFY_SYSTEM"]);
        tested.map_err(|why| format!("could not log in to {} with primary_conninfo: {why}", self.address))?;
        if !replication.slot.is_empty() {
            replication.is_slot_new = self.reserve_slot(server, &replication)?;
        }
        // Otherwise pg_rewind reports success and does nothing. A login that may not do this waits for the server.
        if server.version < 16
            && !self.state.is_standby
            && self.state.checkpoint_timeline != self.state.timeline
        {
            let done = self.login.query(server, "CHECKPOINT");
            done.map_err(|why| format!("{} has had no checkpoint since its promotion: {why}", self.address))?;
        }
        Ok(replication)
    }

    /// Returns true if the slot had to be created.
    fn reserve_slot(
        &self,
        server: &LocalServer,
        Replication { slot, login, .. }: &Replication,
    ) -> Result<bool> {
        let sql = format!(
            "SELECT CASE WHEN active OR slot_type <> 'physical' THEN 'used' \
             WHEN restart_lsn IS NULL OR wal_status = 'lost' THEN 'empty' ELSE 'ready' END \
             FROM pg_replication_slots WHERE slot_name = {}",
            constant(slot)
        );
        let create = format!("CREATE_REPLICATION_SLOT \"{slot}\" PHYSICAL RESERVE_WAL");
        let created = match self.login.query(server, &sql)?.as_str() {
            "ready" => return Ok(false),
            "used" => return Err(format!("replication slot \"{slot}\" is in use on {}", self.address)),
            "empty" => login.run(server, &[&format!("DROP_REPLICATION_SLOT \"{slot}\""), &create]),
            _ => login.run(server, &[&create]),
        };
        // Shortly after a failover, pgbalancer creates the same slot on the new primary. If it was faster, we use its slot.
        if created.is_err() && self.login.query(server, &sql).is_ok_and(|state| state == "ready") {
            return Ok(false);
        }
        created?;
        say(&format!("created replication slot \"{slot}\" on {}", self.address));
        Ok(true)
    }
}

/// True if psql has failed because the server asks for a password and none was given. libpq has no codes for failed
/// connections, so only its message (`PQnoPasswordSupplied`) shows this.
fn is_missing_password(psql_error: &str) -> bool {
    psql_error.contains("no password supplied")
}
