//! Forecasts which consumers of WAL stop: those of logical slots, and receivers that are no nodes. Uses no socket or clock.

use super::successor::slot_name;
use super::survey::SurveyedServer;
use super::{Cluster, Forecast};
use auth::pgclient::conninfo;
use cluster::slots::Slot;

/// First version of PostgreSQL that copies logical slots to standbys.
const FAILOVER_SLOTS_VERSION: u32 = 17;

impl Cluster<'_> {
    /// Checks that the consumers of the primary's logical slots can continue on a successor.
    pub(super) fn check_consumers(&self, successor: &SurveyedServer, forecast: &mut Forecast) {
        let slots: Vec<&Slot> = self.primary.slots.logical().filter(|slot| !slot.is_invalid).collect();
        for slot in slots.iter().filter(|slot| !successor.slots.has_copy_of(slot)) {
            let text = format!("the consumer of the logical slot \"{}\" would stop", slot.name);
            if slot.is_failover {
                let fix = find_sync_remedy(successor).unwrap_or(
                    "let the consumer advance; if no copy appears, the log of that server has the reason",
                );
                forecast.add_problem(successor, format!("{text}: this server has no valid copy"), fix);
            } else if successor.version >= FAILOVER_SLOTS_VERSION {
                let fix = "create the slot or its subscription with failover = true";
                forecast.add_problem(self.primary, format!("{text}: it is no failover slot"), fix);
            } else if !forecast.effects.contains(&text) {
                // No setting helps.
                forecast.effects.push(text);
            }
        }
        if !slots.is_empty()
            && self.primary.setting("wal_level") == "logical"
            && successor.setting("wal_level") != "logical"
        {
            let text = "as the primary, it would have a lower wal_level than the logical slots have now";
            forecast.add_problem(successor, text, "set wal_level = logical there, and restart it");
        }
        if slots.iter().any(|slot| slot.is_failover) {
            self.check_awaited(successor, forecast);
        }
    }

    /// pgbalancer corrects the names of nodes in `synchronized_standby_slots`, but no others.
    fn check_awaited(&self, successor: &SurveyedServer, forecast: &mut Forecast) {
        if self.primary.slots.awaited.is_empty() {
            let text = "the consumers of failover slots can get rows that a failover loses";
            forecast.add_problem(
                self.primary,
                text,
                "list the slots of the standbys in synchronized_standby_slots there",
            );
        }
        // The name may belong to a node without an answer, which the forecast shows as unknown.
        if self.nodes.iter().any(|node| node.answer().is_none()) {
            return;
        }
        let servers = self.standbys.iter().chain([&self.primary]);
        let known: Vec<String> = servers.filter_map(|server| slot_name(server, successor)).collect();
        let is_used = |name: &str| successor.slots.get(name).is_some_and(|slot| slot.is_active);
        for name in
            successor.slots.awaited_names().iter().filter(|name| !known.contains(name) && !is_used(name))
        {
            let text = format!(
                "as the primary, it would let the consumers of failover slots wait for the slot \"{name}\""
            );
            forecast.add_problem(successor, text, "remove that name from synchronized_standby_slots there");
        }
    }

    pub(super) fn note_standby_consumers(&self, standby: &SurveyedServer, forecast: &mut Forecast) {
        for slot in standby.slots.logical().filter(|slot| !slot.is_synced && !slot.is_invalid) {
            forecast.effects.push(format!("the consumer of the logical slot \"{}\" would stop", slot.name));
        }
        let slots = &self.primary.slots;
        if slots.logical().any(|slot| slot.is_failover)
            && slots.awaited_names().contains(&standby.slots.own_name)
        {
            let has_other = self
                .other_standbys(standby)
                .any(|it| slots.get(&it.slots.own_name).is_some_and(|it| it.is_active));
            let end = if has_other { "it has left synchronized_standby_slots" } else { "it returns" };
            forecast.effects.push(format!("the consumers of failover slots wait until {end}"));
        }
        self.note_other_receivers(standby, forecast);
    }

    pub(super) fn note_other_receivers(&self, server: &SurveyedServer, forecast: &mut Forecast) {
        let effect = |name| format!("the receiver \"{name}\" stops until it connects to another server");
        forecast.effects.extend(self.other_receivers(server).map(effect));
    }

    /// Returns the names of the receivers that stream from a server and are no known standbys.
    pub(super) fn other_receivers<'a>(&'a self, server: &'a SurveyedServer) -> impl Iterator<Item = &'a str> {
        let names = server.setup.receivers.iter().map(String::as_str);
        names.filter(|name| self.standbys.iter().all(|standby| standby.name() != *name))
    }
}

/// Returns the first condition of PostgreSQL's slot synchronisation that a standby lacks.
fn find_sync_remedy(standby: &SurveyedServer) -> Option<&'static str> {
    let has_database = conninfo::options(standby.conninfo()).is_some_and(|it| it.contains_key("dbname"));
    let conditions = [
        (standby.slots.synchronises, "set sync_replication_slots = on there"),
        (standby.is_on("hot_standby_feedback"), "set hot_standby_feedback = on there"),
        (!standby.slots.own_name.is_empty(), "set primary_slot_name there"),
        (has_database, "add dbname to primary_conninfo there"),
    ];
    conditions.into_iter().find(|(is_met, _)| !is_met).map(|(_, remedy)| remedy)
}
