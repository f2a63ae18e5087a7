//! Report on the watchdog cluster as seen by this member, for PCP, REST, metrics and `wd_cli`.

use serde_json::{Value, json};

use super::{AdminError, Context};
use state::shm::{MemberRow, MemberState, WatchdogRow};

/// Placeholder of pgpool-II's tools for unknown values.
const NOT_SET: &str = "Not_Set";

/// State of the watchdog cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchdogReport {
    /// State of the cluster as seen by this member.
    pub seen: WatchdogRow,
    /// All members with their node IDs, this one first.
    pub members: Vec<(usize, MemberRow)>,
}

/// Returns the current state of the watchdog.
///
/// # Errors
/// The watchdog is off.
pub fn watchdog(context: &Context<'_>) -> Result<WatchdogReport, AdminError> {
    if !context.config.use_watchdog {
        return Err(AdminError::NoWatchdog);
    }
    let seen = context.segment.watchdog.get();
    let mut members = context.segment.watchdog.members();
    members.sort_by_key(|(id, _)| (*id != seen.own as usize, *id));
    Ok(WatchdogReport { seen, members })
}

impl WatchdogReport {
    /// Returns the state of this member.
    pub fn own_state(&self) -> MemberState {
        self.members.first().map(|(_, row)| row.state).unwrap_or_default()
    }

    /// Returns the number of active members, including this one.
    pub fn active(&self) -> usize {
        self.members.iter().filter(|(_, row)| is_active(row.state)).count()
    }

    /// True if the cluster has a quorum.
    pub fn has_quorum(&self) -> bool {
        self.seen.is_running && self.seen.quorum >= 0
    }

    /// Returns one member or all in the JSON format of pgpool-II's `pcp_watchdog_info` and `wd_cli`.
    ///
    /// An unknown member is reported with all values unset.
    pub fn to_json(&self, member: Option<i64>) -> Value {
        let is_it = |id: usize| member.is_none_or(|wanted| usize::try_from(wanted) == Ok(id));
        let mut members: Vec<Value> = self
            .members
            .iter()
            .filter(|(id, _)| is_it(*id))
            .map(|(id, row)| self.member_json(*id, row))
            .collect();
        if member.is_some() && members.is_empty() {
            members.push(unknown_member());
        }
        let leader = self.seen.leader().and_then(|leader| self.members.iter().find(|(id, _)| *id == leader));
        let text = |text: fn(&MemberRow) -> String| leader.map_or("Not Set".to_owned(), |(_, row)| text(row));
        json!({
            "RemoteNodeCount": self.members.len().saturating_sub(1),
            "MemberRemoteNodeCount": self.seen.remote_members,
            "NodesRequireForQuorum": self.seen.needed + 1,
            "QuorumStatus": self.seen.quorum,
            "AliveNodeCount": self.seen.alive,
            "Escalated": u8::from(self.seen.escalated),
            "LeaderNodeName": text(|row| row.node_name.as_str().to_owned()),
            "LeaderHostName": text(|row| row.host.as_str().to_owned()),
            "NodeCount": members.len(),
            "WatchdogNodes": members,
        })
    }

    fn member_json(&self, id: usize, row: &MemberRow) -> Value {
        json!({
            "ID": id,
            "State": row.state as u64,
            "Membership": row.membership as u64,
            "MembershipString": row.membership.name(),
            "NodeName": or_not_set(row.node_name.as_str()),
            "HostName": or_not_set(row.host.as_str()),
            "StateName": row.state.name(),
            "DelegateIP": or_not_set(row.delegate_ip.as_str()),
            "WdPort": row.wd_port,
            "PgpoolPort": row.pgpool_port,
            "Priority": row.priority,
            "LifecheckStarted": u8::from(row.life_check_started),
        })
    }
}

fn unknown_member() -> Value {
    json!({
        "ID": -1,
        "State": -1,
        "Membership": -1,
        "MembershipString": NOT_SET,
        "NodeName": NOT_SET,
        "HostName": NOT_SET,
        "StateName": NOT_SET,
        "DelegateIP": NOT_SET,
        "WdPort": 0,
        "PgpoolPort": 0,
        "Priority": 0,
        "LifecheckStarted": 0,
    })
}

fn is_active(state: MemberState) -> bool {
    !matches!(
        state,
        MemberState::Dead
            | MemberState::Lost
            | MemberState::Shutdown
            | MemberState::NetworkTrouble
            | MemberState::Greeted
    )
}

fn or_not_set(text: &str) -> &str {
    if text.is_empty() { NOT_SET } else { text }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};
    use state::shm::Segment;

    /// Adds the members 0 (standby), 1 (lost) and 2 (leader).
    pub(crate) fn with_members(segment: &Segment) {
        let states = [MemberState::Standby, MemberState::Lost, MemberState::Leader];
        for (id, state) in states.into_iter().enumerate() {
            let host = format!("h{id}");
            let row = MemberRow {
                is_used: true,
                state,
                since: 7,
                node_name: format!("{host}:9999 Linux x").as_str().into(),
                host: host.as_str().into(),
                wd_port: 9000,
                pgpool_port: 9999,
                priority: 1,
                ..MemberRow::default()
            };
            segment.watchdog.set_member(id, &row);
        }
        let row = WatchdogRow {
            is_running: true,
            started_at: crate::fixtures::NOW - 60,
            leader_plus_1: 3,
            quorum: 1,
            remote_members: 2,
            needed: 1,
            alive: 1,
            escalated: true,
            ..WatchdogRow::default()
        };
        segment.watchdog.set(&row);
    }

    #[test]
    fn report_without_watchdog_is_an_error() {
        let segment = segment(1);
        let config = config("");
        assert_eq!(watchdog(&context(&segment, &config)), Err(AdminError::NoWatchdog));
    }

    #[test]
    fn members_are_listed_in_pgpool_format() {
        let segment = segment(1);
        let mut config = config("");
        config.use_watchdog = true;
        with_members(&segment);
        let report = watchdog(&context(&segment, &config)).unwrap();
        assert_eq!(
            (report.active(), report.has_quorum(), report.own_state()),
            (2, true, MemberState::Standby)
        );
        let all = report.to_json(None);
        assert_eq!(all["NodeCount"], 3);
        assert_eq!((&all["LeaderHostName"], &all["Escalated"]), (&json!("h2"), &json!(1)));
        assert_eq!(all["NodesRequireForQuorum"], 2);
        let one = report.to_json(Some(1));
        assert_eq!((&one["NodeCount"], &one["WatchdogNodes"][0]["StateName"]), (&json!(1), &json!("LOST")));
        assert_eq!(one["WatchdogNodes"][0]["DelegateIP"], "Not_Set");
        let none = report.to_json(Some(3));
        assert_eq!(
            (&none["NodeCount"], &none["WatchdogNodes"][0]["StateName"]),
            (&json!(1), &json!("Not_Set"))
        );
    }
}
