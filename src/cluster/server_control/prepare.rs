//! Checks everything that could make a switchover fail or hang, before clients are held back and the primary is
//! stopped. In a switchover, the primary `old` restarts as a standby (`demote`), and the standby `new` is promoted.

use std::thread;
use std::time::{Duration, Instant};

use super::demote::{CHECKPOINT_LIMIT, Restart};
use super::link_check::{Link, options_towards, test_link};
use super::slots::read_slots;
use super::sql_servers::{CONNINFO, RELOAD};
use super::{LIMIT, MIN_VERSION, POLL_INTERVAL, ServerControl, TaskError, constant, recovery_targets, value};
use crate::probe::query::query_node;
use crate::promotion::Quorum;
use auth::pgclient::client::{Client, ClientError};
use auth::pgclient::conninfo::Fence;
use base::types::NodeId;

/// Time limit for each wait: for the standby to connect, for its replay, and for the archiver of the primary.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(15);

pub(super) const IS_SUPERUSER: &str = "SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user";
const IS_STREAMING: &str =
    "SELECT count(*) > 0 FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'";
/// Returns why clients would wait for the replay, even if the standby has all WAL now.
const REPLAY_PROBLEM: &str = "SELECT CASE WHEN pg_catalog.pg_is_wal_replay_paused() THEN 'its replay is paused' \
    WHEN pg_catalog.current_setting('recovery_min_apply_delay')::interval > '3 s' \
    THEN 'recovery_min_apply_delay delays its replay' END";
/// Returns the first reason why the server would not start as a standby that accepts connections.
const START_PROBLEM: &str = "SELECT pg_catalog.concat_ws(': ', sourcefile, name, error) \
    FROM pg_catalog.pg_file_settings f WHERE error IS NOT NULL AND NOT EXISTS \
    (SELECT FROM pg_catalog.pg_settings s WHERE pg_catalog.lower(f.name) = s.name AND context = 'postmaster') \
    UNION ALL SELECT 'hot_standby is off' FROM pg_catalog.pg_settings \
    WHERE name = 'hot_standby' AND setting = 'off' AND NOT pending_restart \
    UNION ALL SELECT 'pg_hba.conf: ' || error FROM pg_catalog.pg_hba_file_rules WHERE type IS NULL";
/// Returns true if the archiver would not delay a stop. A server that stops waits for an archiver that is slow or
/// hangs, but not for one that fails.
const IS_ARCHIVED: &str = "SELECT coalesce(last_failed_time > pg_catalog.now() - interval '2 min', false) \
    OR pg_catalog.current_setting('archive_command') || coalesce(pg_catalog.current_setting('archive_library', true), '') \
        IN ('', '(disabled)') \
    OR NOT EXISTS (SELECT FROM pg_catalog.pg_ls_archive_statusdir() WHERE name LIKE '%.ready') \
    FROM pg_catalog.pg_stat_archiver";

/// A connection whose errors name the node.
struct NodeConnection {
    id: NodeId,
    client: Client,
}

impl NodeConnection {
    fn run<T>(&mut self, work: impl FnOnce(&mut Client) -> Result<T, ClientError>) -> Result<T, String> {
        work(&mut self.client).map_err(|error| format!("node {}: {error}", self.id))
    }

    fn value(&mut self, query: &str) -> Result<String, String> {
        self.run(|client| value(client, query))
    }

    /// Fails with the text that the query returns, if there is one.
    fn refuse(&mut self, query: &str, consequence: &str) -> Result<(), String> {
        match self.value(query)?.as_str() {
            "" => Ok(()),
            why => Err(format!("node {} {consequence}: {why}", self.id)),
        }
    }

    /// Waits until the query returns true, or fails with `problem`.
    fn wait(&mut self, query: &str, problem: &str) -> Result<(), String> {
        let until = Instant::now() + CATCH_UP_LIMIT;
        while self.value(query)? != "t" {
            if Instant::now() >= until {
                return Err(format!("node {}: {problem}", self.id));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl ServerControl {
    /// Checks that `demote` can succeed, and runs a checkpoint on both servers, so that the real switchover
    /// is short.
    pub(super) fn prepare(&self, old: NodeId, new: NodeId, accepts_slot_loss: bool) -> Result<(), TaskError> {
        let primary = &mut NodeConnection { id: old, client: self.connect(old)? };
        let unable = |why: String| Err(TaskError::Unable(why));

        // If we cannot restart the primary by SQL at all, the result is `Unable` and not a failure, because
        // `failover_command` may still make the switchover.
        if primary.client.major_version() < MIN_VERSION {
            return unable(format!("the server of node {old} is older than PostgreSQL {MIN_VERSION}"));
        }
        if primary.value(IS_SUPERUSER)? != "t" {
            return unable(format!("user \"{}\" is not a superuser: set recovery_user", self.login.user));
        }

        // The standby must stream and replay without delay. Otherwise it would not get the last WAL in time,
        // and we would find that out only with the primary stopped.
        let standby = &mut NodeConnection { id: new, client: self.connect(new)? };
        if standby.value(IS_STREAMING)? != "t" {
            // It may just have lost the connection.
            standby.value(RELOAD)?;
            standby.wait(IS_STREAMING, "it does not stream; its log has the reason")?;
        }
        standby.refuse(REPLAY_PROBLEM, "would not catch up")?;

        // The old primary must come back as a working standby, and the switchover must not silently lose
        // logical slots.
        primary.refuse(START_PROBLEM, "would not start again")?;
        primary.refuse(&recovery_targets::problem_sql(), "would not stay a standby")?;
        self.check_logical_slots(primary, standby, accepts_slot_loss)?;
        self.check_return(primary, standby)?;
        // Warn of physical slots that other programs, such as `pg_receivewal`, use on the old primary. Losing them is
        // no reason to refuse, since such a program may well create its slot again by itself.
        for warning in self.record.slots.receivers.describe_at_risk(&primary.run(read_slots)?) {
            self.say(&warning);
        }

        // Write the dirty pages now, while clients still work, so that the shutdown checkpoint has little to
        // do. The standby must replay this checkpoint first, because a restartpoint needs a new checkpoint
        // record.
        primary.run(|client| client.rows("CHECKPOINT", CHECKPOINT_LIMIT))?;
        let written =
            constant(&primary.value("SELECT checkpoint_lsn FROM pg_catalog.pg_control_checkpoint()")?);
        let has_all = format!("SELECT pg_catalog.pg_last_wal_replay_lsn() > {written}");
        standby
            .wait(&has_all, "it has not replayed the WAL of the primary in time; a query may block that")?;
        Ok(standby.run(|client| client.rows("CHECKPOINT", CHECKPOINT_LIMIT)).map(drop)?)
    }

    /// Fails if the primary has logical slots of which the standby has no valid copy, unless the operator
    /// `accepts` their loss. Their consumers could not continue after the switchover.
    fn check_logical_slots(
        &self,
        primary: &mut NodeConnection,
        standby: &mut NodeConnection,
        accepts: bool,
    ) -> Result<(), String> {
        let copies = standby.run(read_slots)?;
        let originals = primary.run(read_slots)?;
        let new = standby.id;
        let lost = originals.logical().filter(|slot| !slot.is_invalid && !copies.has_copy_of(slot));
        let names: Vec<String> = lost.map(|slot| format!("\"{}\"", slot.name)).collect();
        let text = format!("node {new} has no valid copy of the logical slots {}", names.join(", "));
        match (names.is_empty(), accepts) {
            (true, _) => {}
            (false, true) => self.say(&format!("{text}: an operator accepts their loss")),
            (false, false) => {
                return Err(format!(
                    "{text}; to lose them, run: {} nodes promote {new} --accept-slot-loss",
                    base::net::inbox::bctl_command()
                ));
            }
        }
        Ok(())
    }

    /// Checks that the old primary can become a standby, and that the new one will have its synchronous standbys.
    fn check_return(&self, primary: &mut NodeConnection, standby: &mut NodeConnection) -> Result<(), String> {
        let old = primary.id;
        let new = standby.id;
        let settings =
            self.standby_settings(&mut primary.client, old, new).map_err(|failure| failure.text)?;
        let answer = standby.run(|client| query_node(client, LIMIT))?;
        let slots = standby.run(read_slots)?;
        if !settings.slot.is_empty()
            && slots.get(&settings.slot).is_none()
            && slots.list.len() >= slots.capacity
        {
            return Err(format!("max_replication_slots of node {new} is too low for a slot of node {old}"));
        }
        // `starts` is false if the old primary could stop itself but not start again, as under systemd.
        let starts = self.has_restart_command || {
            let restart = primary.run(Restart::read)?;
            restart.test(&mut primary.client).map_err(|why| format!("node {old}: {why}"))?
        };
        // Test the login only if pgbalancer itself points the standbys at the new primary. `follow_primary_command` may
        // give them other settings than those that we would test.
        if self.policy.repoints {
            self.test_login(primary, &settings.conninfo, new)?;
        }

        // Count the synchronous standbys that the new primary would lack, because its commits would hang
        // without them. The old primary can fill one gap, if its name is listed and it starts again.
        let quorum = if self.policy.repoints && !answer.commits_locally {
            Quorum::parse(&answer.synchronous_standby_names)
        } else {
            None
        };
        let lacking =
            quorum.as_ref().map_or(0, |it| it.size.saturating_sub(self.count_members(it, old, new)));
        let is_member = quorum.is_some_and(|quorum| quorum.includes(&settings.name));
        if lacking > usize::from(is_member && starts) {
            let remedy = if starts {
                format!("node {old} would stream as \"{}\"", settings.name)
            } else {
                format!("node {old} would only stop without server_restart_command")
            };
            let names = &answer.synchronous_standby_names;
            return Err(format!("node {new} would lack synchronous standbys for '{names}': {remedy}"));
        }

        // A stopping server waits for its archiver. That delays clients if their commits need the old primary
        // as a standby, or if we wait for `server_restart_command` to end.
        if lacking > 0 || self.has_restart_command {
            primary.wait(IS_ARCHIVED, "its archiver is behind, and would delay the restart")?;
        }
        Ok(())
    }

    /// Counts the other attached standbys that could confirm the commits of the new primary: `quorum`, its
    /// `synchronous_standby_names`, lists them, and they are not known to be unable to log in to it.
    fn count_members(&self, quorum: &Quorum, old: NodeId, new: NodeId) -> usize {
        let others: Vec<NodeId> = self.usable.iter().copied().filter(|id| ![old, new].contains(id)).collect();
        let is_member = |id| -> Result<bool, String> {
            let server = &mut NodeConnection { id, client: self.connect(id)? };
            let answer = server.run(|client| query_node(client, LIMIT))?;
            let conninfo = server.value(CONNINFO)?;
            self.test_login(server, Fence::split(&conninfo).1, new)?;
            Ok(answer.in_recovery && answer.source.is_some_and(|source| quorum.includes(&source.name)))
        };
        let results = self.on_each(&others, |id| is_member(id).inspect_err(|why| self.say(why)));
        results.iter().filter(|(_, result)| *result == Ok(true)).count()
    }

    /// Lets `server` try a replication login to the new primary, and fails if that is proven not to work. A test
    /// without a clear result is only logged.
    fn test_login(&self, server: &mut NodeConnection, conninfo: &str, new: NodeId) -> Result<(), String> {
        let id = server.id;
        let source_client = &mut self.connect(new)?;
        let link = match options_towards(conninfo, self.backend(new)?) {
            Some(options) => server.run(|client| match test_link(client, source_client, &options) {
                // For example, a full disk has no room for the message.
                Err(error) if error.is_connection_usable() => Ok(Link::Unknown(error.to_string())),
                result => result,
            })?,
            None => Link::Unknown("primary_conninfo lists only hosts with other names".to_owned()),
        };
        match link {
            Link::Works => {}
            Link::Unknown(why) => {
                self.say(&format!("could not test whether node {id} can stream from node {new}: {why}"))
            }
            Link::Fails(why) => {
                return Err(format!("node {id} could not log in to node {new} for replication: {why}"));
            }
        }
        Ok(())
    }
}
