//! Removes what `--prepare` has created. A forgotten slot would fill the disk of the old primary.
//!
//! An attempt is stored in a file before its first change, so that its slots are also removed after a crash. Tables are
//! dropped only by the command that has seen the new cluster empty, and only if no move has switched to it since. After a
//! crash they stay: days may have passed, and the cluster may be in use.

use std::path::PathBuf;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::dump::identifier;
use super::{Database, NO_TRIGGERS, PREFIX};
use crate::cluster_move::compare::{DATABASES, SYSTEM_ID};
use crate::cluster_move::servers::{Clusters, LIMIT, LONG_LIMIT, MAIN, MoveServer};
use crate::cluster_move::{Mover, Outcome, POLL_INTERVAL};
use base::sys::file;
use cluster::server_control::constant;
use state::config::{ClusterMove, Config, WorkFile, read_move_file};

/// A run of `--prepare` that has not succeeded yet.
#[derive(Serialize, Deserialize)]
pub(super) struct Attempt {
    record: ClusterMove,
    /// Start of the names of its publications, slots and subscriptions.
    pub(super) prefix: String,
    /// System identifier of the new cluster. PostgreSQL ends the names of the slots for single tables with it.
    subscriber: String,
}

impl Attempt {
    fn path(config: &Config) -> PathBuf {
        config.work_file(WorkFile::MoveAttempt)
    }

    pub(super) fn begin(config: &Config, record: &ClusterMove, new: &mut MoveServer) -> Outcome<Attempt> {
        let attempt = Attempt {
            record: record.clone(),
            prefix: format!("{PREFIX}{}_", record.id),
            subscriber: new.value(SYSTEM_ID)?,
        };
        let path = Attempt::path(config);
        let write = || file::replace_durably(&path, &serde_json::to_vec(&attempt)?, 0o600);
        write().map_err(|error| format!("could not write {}: {error}", path.display()))?;
        Ok(attempt)
    }

    pub(super) fn forget(config: &Config) -> Outcome {
        let path = Attempt::path(config);
        std::fs::remove_file(&path).map_err(|error| format!("could not remove {}: {error}", path.display()))
    }
}

impl Mover {
    /// Removes the replication that a failed attempt has left: after a crash, or if the old primary was unreachable.
    pub(in crate::cluster_move) fn remove_failed_attempt(&mut self) -> Outcome {
        let path = Attempt::path(&self.context.config);
        let Some(attempt) = read_move_file::<Option<Attempt>>(&path)? else { return Ok(()) };
        let explain = |why: String| {
            format!(
                "could not remove the slots and publications {}* of a failed copy: {why}; \
                 if that server is lost, delete {}",
                attempt.prefix,
                path.display()
            )
        };
        let _lock = self.lock_old_primary(&attempt.record).map_err(explain)?;
        // The process that had the lock may have completed that copy.
        if !path.exists() {
            return Ok(());
        }
        self.remove_replication(&attempt).map_err(explain)?;
        self.say("That copy was not completed. The next one needs an empty cluster again");
        Attempt::forget(&self.context.config)
    }

    /// Gives a prepared copy up. The new cluster keeps its data, and need not be reachable.
    pub(in crate::cluster_move) fn abandon(&mut self, record: &ClusterMove) -> Outcome {
        let _lock = self.lock_old_primary(record)?;
        self.remove_all_replication(record)
    }

    /// Removes the replication of all runs of `--prepare`.
    pub(in crate::cluster_move) fn remove_all_replication(&mut self, record: &ClusterMove) -> Outcome {
        // `remove_replication` reports a new primary that does not answer.
        let subscriber = Clusters::of(&self.context, record)?.new.value(SYSTEM_ID).unwrap_or_default();
        self.remove_replication(&Attempt { record: record.clone(), prefix: PREFIX.to_owned(), subscriber })
    }

    fn lock_old_primary(&mut self, record: &ClusterMove) -> Outcome<MoveServer> {
        let mut old = Clusters::of(&self.context, record)?.old;
        let until = Instant::now() + LIMIT;
        while !old.try_lock()? {
            if Instant::now() >= until {
                return Err("another move is in progress".to_owned());
            }
            self.receive(POLL_INTERVAL);
        }
        Ok(old)
    }

    /// Removes the replication of the running attempt, and empties the new cluster, so that the command can be repeated.
    pub(super) fn undo_attempt(
        &mut self,
        locks: &mut Clusters,
        attempt: &Attempt,
        databases: &[Database],
    ) -> Outcome {
        let removed = self.remove_replication(attempt).and_then(|()| Attempt::forget(&self.context.config));
        match empty_new_cluster(&mut locks.new, &attempt.record, databases) {
            Ok(()) => self.say("The new cluster is empty again, apart from the roles"),
            Err(why) => self.say(format!("warning: could not empty the new cluster: {why}")),
        }
        removed.map_err(|why| format!("could not remove the slots and publications, which is retried: {why}"))
    }

    /// Fails only if something remains in the old cluster.
    fn remove_replication(&mut self, Attempt { record, prefix, subscriber }: &Attempt) -> Outcome {
        let Clusters { mut old, mut new, .. } = Clusters::of(&self.context, record)?;
        old.limit = LONG_LIMIT;
        new.limit = LONG_LIMIT;
        let prefix = constant(prefix);
        if let Err(why) = drop_subscriptions(&mut new, &prefix) {
            self.say(format!("warning: could not drop the subscriptions {PREFIX}*: {why}"));
        }
        let slots = format!(
            "FROM pg_replication_slots WHERE (starts_with(slot_name, {prefix}) OR slot_name ~ {})",
            constant(&format!("^pg_[0-9]+_sync_[0-9]+_{subscriber}$"))
        );
        let remove = format!(
            "SELECT pg_terminate_backend(active_pid) {slots}; SELECT pg_drop_replication_slot(slot_name) {slots} AND NOT active"
        );
        let until = Instant::now() + 4 * LIMIT;
        while old.number(&format!("SELECT count(*) {slots}"))? > 0 {
            // A slot may become active or vanish during the statement.
            let result = old.value(&remove);
            if Instant::now() >= until {
                return Err(result.err().unwrap_or_else(|| format!("a slot on {} stays in use", old.name)));
            }
            self.receive(POLL_INTERVAL);
        }
        // After a failover, only the present primary can drop the publications.
        if old.is_true("pg_is_in_recovery()")? {
            let primary = self.context.segment.nodes.primary();
            let node =
                record.old.iter().find(|node| Some(node.id) == primary).ok_or("there is no primary")?;
            old = MoveServer::new(&self.context, node)?;
        }
        let publications =
            format!("SELECT quote_ident(pubname) FROM pg_publication WHERE starts_with(pubname, {prefix})");
        for database in old.column(MAIN, DATABASES)? {
            for name in old.column(&database, &publications)? {
                old.column(&database, &format!("{NO_TRIGGERS}; DROP PUBLICATION {name}"))?;
            }
        }
        self.say("The slots and publications of the copy are removed");
        Ok(())
    }
}

/// Detaches each subscription from its slot first, so that it can be dropped without the old primary.
fn drop_subscriptions(new: &mut MoveServer, prefix: &str) -> Outcome {
    let sql = format!(
        "SELECT datname, quote_ident(subname) FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
         WHERE starts_with(subname, {prefix})"
    );
    for [database, name] in new.rows(MAIN, &sql)? {
        let alter = format!("ALTER SUBSCRIPTION {name}");
        new.column(
            &database,
            &format!("{NO_TRIGGERS}; SET lock_timeout = 0; {alter} DISABLE; {alter} SET (slot_name = NONE)"),
        )?;
        new.column(&database, &format!("DROP SUBSCRIPTION {name}"))?;
    }
    Ok(())
}

/// `new` has held the lock of moves since the cluster was empty. If it has lost that connection, its first query fails.
fn empty_new_cluster(new: &mut MoveServer, record: &ClusterMove, databases: &[Database]) -> Outcome {
    new.limit = LONG_LIMIT;
    if new.has_switch(record.earlier_switch.saturating_add(1))? {
        return Err("a move has switched to it".to_owned());
    }
    let present = new.column(MAIN, DATABASES)?;
    for Database { name, existed, .. } in databases.iter().filter(|it| present.contains(&it.name)) {
        if *existed {
            for [kind, object] in new.rows(name, include_str!("contents.sql"))? {
                new.column(name, &format!("{NO_TRIGGERS}; DROP {kind} IF EXISTS {object} CASCADE"))?;
            }
        } else {
            new.value(&format!("ALTER DATABASE {} IS_TEMPLATE false", identifier(name)))?;
            new.value(&format!("DROP DATABASE {} WITH (FORCE)", identifier(name)))?;
        }
    }
    Ok(())
}
