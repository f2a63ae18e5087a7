//! Finds out whether the new cluster can serve the clients and the other consumers of the old one. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::compare::Comparison;
use super::findings::{Findings, list};
use super::servers::{Clusters, LONG_LIMIT, MAIN, MoveServer};
use super::{Mover, Outcome};
use admin::ipc::message::{Answer, MoveRequest};
use admin::{ClientTrial, Difference, TrialResult};
use base::sys::clock;
use cluster::server_control::constant;
use state::config::ClusterMove;

/// Parameters of `postgresql.conf` that change the meaning of statements, or make them fail.
const DEFAULTS: &str = "SELECT name, regexp_replace(reset_val, '^(Etc/)?(UTC|GMT)$', 'UTC') FROM pg_settings WHERE name IN ( \
    'TimeZone', 'DateStyle', 'IntervalStyle', 'search_path', 'standard_conforming_strings', 'bytea_output', 'lc_monetary', \
    'lc_numeric', 'lc_time', 'default_text_search_config', 'default_transaction_isolation', 'transform_null_equals', \
    'array_nulls', 'statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout', \
    'max_connections', 'max_prepared_transactions', 'max_locks_per_transaction')";

/// Omits the slots that copy single tables, and the copies of slots that standbys keep.
const SLOTS: &str = "SELECT slot_name, database FROM pg_replication_slots s WHERE NOT temporary \
    AND slot_name !~ '^pg_[0-9]+_sync_' \
    AND NOT (pg_is_in_recovery() AND (database IS NULL OR to_jsonb(s) @> '{\"synced\": true}')) ORDER BY 1";

impl Mover {
    /// Tries the logins, settings and privileges of the clients of all members.
    pub(super) fn check_clients(
        &mut self,
        clusters: &mut Clusters,
        record: &ClusterMove,
        databases: &[String],
        findings: &mut Findings,
    ) -> Outcome {
        let result = self.try_clients(record)?;
        self.say(format!("Tried the logins and settings of the connected clients: {}", result.sessions));
        for (kind, text) in result.failures {
            findings.add(kind, text);
        }
        for text in result.unchecked {
            self.say(format!("not checked: {text}"));
        }
        if result.lacks_roles {
            self.say("not checked: the privileges of some clients, because they have too many roles");
        }
        for (database, role) in result.roles.iter().filter(|(database, _)| databases.contains(database)) {
            self.check_interrupt()?;
            let query = |is_granted| {
                include_str!("privileges.sql").replace("$2", is_granted).replace("$1", &constant(role))
            };
            let denied = BTreeSet::from_iter(clusters.new.column(database, &query("false"))?);
            let mut lost = clusters.old.column(database, &query("true"))?;
            lost.retain(|privilege| denied.contains(privilege));
            if !lost.is_empty() {
                findings.add_in(
                    Difference::Privileges,
                    database,
                    &format!("role {role} loses {}", list(&lost)),
                );
            }
        }
        Ok(())
    }

    /// Collects the results of the workers of this member, and then those of the other members.
    fn try_clients(&mut self, record: &ClusterMove) -> Outcome<TrialResult> {
        let trial =
            ClientTrial { id: clock::unix_millis(), primary: record.primary, nodes: record.new.clone() };
        let mut all = TrialResult::default();
        for request in [MoveRequest::TryClients(trial.clone()), MoveRequest::ShareTrial(trial)] {
            self.wait(Instant::now() + LONG_LIMIT, |mover| match mover.request(request.clone())? {
                Answer::Tried(result) => {
                    all.merge(*result);
                    Ok(None)
                }
                _ => Ok(Some("the logins of the clients to the new cluster".to_owned())),
            })?;
        }
        Ok(all)
    }

    /// Names the replication slots and subscriptions of other programs, which stay with the old cluster.
    pub(super) fn check_consumers(
        &mut self,
        record: &ClusterMove,
        comparison: &Comparison,
        findings: &mut Findings,
    ) -> Outcome {
        let mut known = comparison.slots.clone();
        let mut slots = Vec::new();
        for node in &record.old {
            let mut server = MoveServer::new(&self.context, node)?;
            match server.value("SHOW primary_slot_name").and_then(|own| Ok((own, server.rows(MAIN, SLOTS)?)))
            {
                Ok((own, rows)) => {
                    known.push(own);
                    slots.extend(rows.into_iter().map(|[name, database]| (node, name, database)));
                }
                Err(why) if node.id == record.primary => return Err(why),
                Err(why) => self.say(format!("not checked: the slots of a standby: {why}")),
            }
            if node.id == record.primary {
                for name in server.column(MAIN, "SELECT subname FROM pg_subscription WHERE subenabled")? {
                    findings.add(
                        Difference::Slots,
                        format!("subscription {name} keeps writing to the old cluster"),
                    );
                }
            }
        }
        for (node, name, database) in slots.iter().filter(|(_, name, _)| !known.contains(name)) {
            let text = format!("the consumer of slot {name} on {node} gets no changes after the move");
            if database.is_empty() {
                self.say(format!("warning: {text}"))
            } else {
                findings.add_in(Difference::Slots, database, &text)
            }
        }
        Ok(())
    }
}

/// Compares the defaults that clients get from the two primaries. A limit may be higher in the new cluster.
pub(super) fn compare_defaults(clusters: &mut Clusters, findings: &mut Findings) -> Outcome {
    let values: BTreeMap<String, String> =
        clusters.new.rows::<2>(MAIN, DEFAULTS)?.into_iter().map(Into::into).collect();
    for [name, old] in clusters.old.rows(MAIN, DEFAULTS)? {
        let Some(new) = values.get(&name) else { continue };
        let differs = if name.starts_with("max_") {
            new.parse::<u64>().ok() < old.parse().ok()
        } else {
            !new.replace("UTF-8", "utf8").eq_ignore_ascii_case(&old.replace("UTF-8", "utf8"))
        };
        if differs {
            findings.add(
                Difference::Settings,
                format!("{name} is '{new}' on {}, but was '{old}'", clusters.new.name),
            );
        }
    }
    Ok(())
}
