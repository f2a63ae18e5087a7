//! Judges one standby as the next primary: can it commit, and can all others follow it? Uses no socket or clock.

use std::collections::BTreeSet;

use super::survey::SurveyedServer;
use super::{Cluster, Forecast};
use auth::pgclient::conninfo::{self, Source};
use cluster::promotion::Quorum;
use cluster::server_control::choose_name;
use cluster::slots::default_name;

impl Cluster<'_> {
    pub(super) fn check_successor(&self, successor: &SurveyedServer, forecast: &mut Forecast) {
        for follower in self.other_standbys(successor).chain([self.primary]) {
            self.check_follower(follower, successor, forecast);
        }
        match successor.quorum() {
            Some(quorum) => self.check_quorum(successor, &quorum, forecast),
            None if self.primary.quorum().is_some() => forecast.add_problem(
                successor,
                "as the primary, it would replicate asynchronously",
                "set synchronous_standby_names and synchronous_commit there as on the primary",
            ),
            None => {}
        }
        self.check_capacity(successor, forecast);
        let is_read_only =
            |it: &SurveyedServer| it.is_on("default_transaction_read_only") && it.answer.fence().is_none();
        if is_read_only(successor) && !is_read_only(self.primary) {
            let fix = "remove default_transaction_read_only there";
            forecast.add_problem(successor, "as the primary, it would refuse writes", fix);
        }
        if is_archiving(self.primary) && !is_archiving(successor) {
            let fix = "set archive_mode and archive_command there as on the primary";
            forecast.add_problem(successor, "as the primary, it would not archive its WAL", fix);
        }
    }

    /// Checks the connection to a new source, and that the source has the WAL.
    pub(super) fn check_follower(
        &self,
        follower: &SurveyedServer,
        source: &SurveyedServer,
        forecast: &mut Forecast,
    ) {
        self.check_link(follower, source, forecast);
        let id = source.id();
        let has_archive = !follower.setting("restore_command").is_empty();
        let is_kept = slot_name(follower, source).is_some() || source.setting("wal_keep_size") != "0";
        let is_removed = follower.answer.wal_end().is_some_and(|end| end < source.setup.oldest_wal);
        match (is_removed, has_archive) {
            (true, true) => forecast.add_unknown(format!(
                "whether the archive has the WAL that node {} lacks and node {id} has removed",
                follower.id()
            )),
            (true, false) => {
                let text = format!("it could not follow node {id}, which has removed WAL that it lacks");
                forecast.add_problem(follower, text, "let it catch up, or rebuild it");
            }
            (false, false) if !is_kept => forecast.add_problem(
                source,
                "as the primary, it keeps no WAL for a server that returns later",
                "set primary_slot_name on all standbys, or wal_keep_size or restore_command on all servers",
            ),
            (false, _) => {}
        }
    }

    fn check_quorum(&self, successor: &SurveyedServer, quorum: &Quorum, forecast: &mut Forecast) {
        let names = &successor.answer.synchronous_standby_names;
        let followers: Vec<&str> = self
            .other_standbys(successor)
            .filter(|it| !it.is_held_back())
            .map(SurveyedServer::name)
            .collect();
        if followers.iter().filter(|name| quorum.includes(name)).count() < quorum.size {
            let present = if followers.is_empty() { "none".to_owned() } else { followers.join(", ") };
            forecast.add_problem(
                successor,
                format!("as the primary, it could not commit with '{names}'; standbys without a pause or delay: {present}"),
                "list all servers in synchronous_standby_names there, or add a standby",
            );
        }
        let id = self.primary.id();
        let cluster_name = self.primary.setting("cluster_name");
        let taken: Vec<&str> = self.standbys.iter().map(|it| it.name()).collect();
        let chosen =
            choose_name(cluster_name, &self.primary.backend.application_name, quorum.listed(), &taken);
        let name = conninfo::application_name(self.primary.conninfo())
            .unwrap_or_else(|| Source::parse("", if chosen.is_empty() { cluster_name } else { chosen }).name);
        if !quorum.includes(&name) {
            forecast.add_problem(
                successor,
                format!("node {id} would return as \"{name}\", which synchronous_standby_names lacks here"),
                format!("add that name there, or correct backend_application_name{id}"),
            );
        }
    }

    fn check_capacity(&self, successor: &SurveyedServer, forecast: &mut Forecast) {
        let mut slots = BTreeSet::new();
        for follower in self.other_standbys(successor).chain([self.primary]) {
            if let Some(name) = slot_name(follower, successor).and_then(|name| slots.replace(name)) {
                let text = format!("after a failover it would share the slot \"{name}\" with another server");
                forecast.add_problem(follower, text, "give each server a primary_slot_name of its own");
            }
        }
        let logical = || self.primary.slots.logical().filter(|slot| slot.is_failover);
        let present = successor.slots.list.iter().filter(|slot| slot.name != successor.slots.own_name);
        slots.extend(present.chain(logical()).map(|slot| slot.name.clone()));
        let senders = self.standbys.len() + logical().count();
        for (name, needed) in [("max_replication_slots", slots.len()), ("max_wal_senders", senders)] {
            if successor.setting(name).parse().is_ok_and(|limit: usize| limit < needed) {
                let fix = format!("set {name} to at least {needed} there, and restart it");
                forecast.add_problem(successor, format!("{name} is too low for a primary"), fix);
            }
        }
    }
}

/// Returns the slot through which a server would stream from a source.
pub(super) fn slot_name(follower: &SurveyedServer, source: &SurveyedServer) -> Option<String> {
    match follower.slots.own_name.as_str() {
        "" if follower.answer.in_recovery || source.slots.own_name.is_empty() => None,
        "" => Some(default_name(&follower.backend)),
        name => Some(name.to_owned()),
    }
}

fn is_archiving(server: &SurveyedServer) -> bool {
    server.setting("archive_mode") != "off"
        && ["archive_command", "archive_library"].iter().any(|name| !server.setting(name).is_empty())
}
