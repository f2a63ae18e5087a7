//! The primary that the server is to follow, and the two logins there: one for pg_rewind, one for replication.

use std::io::{self, IsTerminal};
use std::process::Command;

use serde::Deserialize;
use zeroize::Zeroizing;

use super::server::{Server, output};
use super::{Address, Result, say};
use crate::cluster::probe::succession::Quorum;
use crate::cluster::probe::succession::{Branch, parse_history};
use crate::pgclient::conninfo::{self, Fence};
use crate::server_control::constant;
use crate::sys::terminal;

/// Without these, a silent host would block the start of the server for hours.
const TIME_LIMITS: &str = "connect_timeout=5 keepalives_idle=10 keepalives_interval=5 tcp_user_timeout=30000";
/// The settings of `primary_conninfo` that prove the identity of the primary.
const TRUST_SETTINGS: [&str; 4] = ["sslmode", "sslrootcert", "sslcrl", "sslcrldir"];

/// Fails on a standby. The control file has the new timeline only after a checkpoint.
const STATE: &str = "SELECT json_build_object('system_id', system_identifier, 'timeline', ('x' || name)::bit(32)::int8, \
    'history', CASE name WHEN '00000001' THEN '' ELSE encode(pg_read_binary_file('pg_wal/' || name || '.history'), 'escape') END, \
    'checkpoint_timeline', (pg_control_checkpoint()).timeline_id, \
    'conninfo', current_setting('primary_conninfo'), 'slot', current_setting('primary_slot_name')) \
    FROM pg_control_system(), left(pg_walfile_name(pg_current_wal_lsn()), 8) AS name";

/// Result of [`STATE`].
#[derive(Deserialize)]
struct State {
    system_id: i64,
    timeline: u32,
    history: String,
    checkpoint_timeline: u32,
    /// The settings from its time as a standby.
    conninfo: String,
    slot: String,
}

/// A connection string. Its password is passed in the environment, because all users can read command lines.
pub(super) struct Login {
    conninfo: String,
    password: Option<Zeroizing<String>>,
}

impl Login {
    /// Later settings replace earlier ones.
    fn new(mut settings: Vec<(String, String)>, address: &Address) -> Login {
        let password =
            settings.iter().rfind(|(key, _)| key == "password").map(|it| Zeroizing::new(it.1.clone()));
        settings.retain(|(key, _)| !["password", "host", "hostaddr", "port"].contains(&key.as_str()));
        settings.extend([
            ("host".to_owned(), address.host.clone()),
            ("port".to_owned(), address.port.to_string()),
        ]);
        // Under the name of the standby, pg_basebackup would count as a synchronous standby.
        let conninfo = format!(
            "{TIME_LIMITS} {} application_name=pgbalancer_rejoin",
            conninfo::text(settings.into_iter())
        );
        Login { conninfo, password }
    }

    /// Returns a program with the connection string as the value of this option.
    pub(super) fn command(&self, server: &Server, program: &str, option: &str) -> Command {
        let mut command = server.program(program);
        command.args([option, &self.conninfo]).env_remove("PGUSER").env_remove("PGPASSWORD");
        command.envs(self.password.iter().map(|password| ("PGPASSWORD", password.as_str())));
        command
    }

    fn run(&self, server: &Server, statements: &[&str]) -> Result<String> {
        let mut psql = self.command(server, "psql", "--dbname");
        psql.env("LC_ALL", "C").args(["-XAtqw", "--set=ON_ERROR_STOP=1"]);
        output(psql.args(statements.iter().flat_map(|statement| ["--command", statement])))
    }

    pub(super) fn query(&self, server: &Server, sql: &str) -> Result<String> {
        self.run(server, &["SET search_path = pg_catalog", sql])
    }
}

/// A server that has answered as a primary.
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
    pub(super) fn drop_new_slot(&self, server: &Server) {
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
    pub(super) fn connect(server: &Server, address: Address, options: &str) -> Result<Primary> {
        let mut settings = conninfo::settings(Fence::split(&server.conninfo).1).unwrap_or_default();
        settings.retain(|(key, _)| TRUST_SETTINGS.contains(&key.as_str()));
        for (key, variable, default) in [
            ("user", "PGUSER", Some("postgres")),
            ("dbname", "PGDATABASE", Some("postgres")),
            ("password", "PGPASSWORD", None),
        ] {
            let value = std::env::var(variable).ok().or(default.map(str::to_owned));
            settings.extend(value.map(|value| (key.to_owned(), value)));
        }
        settings.extend(conninfo::settings(options).ok_or("--login is no connection string")?);
        let mut login = Login::new(settings, &address);
        let mut answer = login.query(server, STATE);
        if answer.as_ref().is_err_and(|why| why.contains("no password supplied")) && io::stdin().is_terminal()
        {
            let typed = terminal::read_hidden(&format!("Password for pg_rewind on {address}: "));
            login.password =
                Some(Zeroizing::new(typed.map_err(|error| format!("could not read the password: {error}"))?));
            answer = login.query(server, STATE);
        }
        let state =
            answer.and_then(|text| serde_json::from_str::<State>(&text).map_err(|error| error.to_string()));
        let state =
            state.map_err(|why| format!("could not query {address} as the primary (see --login): {why}"))?;
        if Fence::split(&state.conninfo).0 == Some(Fence::Writes) {
            return Err(format!("{address} is a former primary"));
        }
        let history = parse_history(&state.history)
            .ok_or_else(|| format!("{address} has an invalid timeline history"))?;
        let branch = Branch { timeline: state.timeline, history: Some(history) };
        Ok(Primary { address, system_id: state.system_id.cast_unsigned(), branch, login, state })
    }

    /// Tests the login for replication, and lets the slot of the server keep WAL from now on.
    ///
    /// A server that has never been a standby gets the settings that the primary had as one, with its own `name`.
    pub(super) fn prepare_replication(&self, server: &Server, name: &str) -> Result<Replication> {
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
            [("dbname", "replication"), ("replication", "true")].map(|it| (it.0.to_owned(), it.1.to_owned())),
        );
        let mut replication =
            Replication { is_slot_new: false, login: Login::new(settings, &self.address), conninfo, slot };
        let tested = replication.login.run(server, &["IDENTIFY_SYSTEM"]);
        tested.map_err(|why| format!("could not log in to {} with primary_conninfo: {why}", self.address))?;
        if !replication.slot.is_empty() {
            replication.is_slot_new = self.reserve_slot(server, &replication)?;
        }
        // Otherwise pg_rewind reports success and does nothing. A login that may not do this waits for the server.
        if server.version < 16 && self.state.checkpoint_timeline != self.state.timeline {
            let done = self.login.query(server, "CHECKPOINT");
            done.map_err(|why| format!("{} has had no checkpoint since its promotion: {why}", self.address))?;
        }
        Ok(replication)
    }

    /// Returns true if the slot had to be created.
    fn reserve_slot(&self, server: &Server, Replication { slot, login, .. }: &Replication) -> Result<bool> {
        let sql = format!(
            "SELECT CASE WHEN active OR slot_type <> 'physical' THEN 'used' \
             WHEN restart_lsn IS NULL OR wal_status = 'lost' THEN 'empty' ELSE 'ready' END \
             FROM pg_replication_slots WHERE slot_name = {}",
            constant(slot)
        );
        let create = format!("CREATE_REPLICATION_SLOT \"{slot}\" PHYSICAL RESERVE_WAL");
        match self.login.query(server, &sql)?.as_str() {
            "ready" => return Ok(false),
            "used" => return Err(format!("replication slot \"{slot}\" is in use on {}", self.address)),
            "empty" => login.run(server, &[&format!("DROP_REPLICATION_SLOT \"{slot}\""), &create])?,
            _ => login.run(server, &[&create])?,
        };
        say(&format!("created replication slot \"{slot}\" on {}", self.address));
        Ok(true)
    }
}
