//! The members of the election, as the member channel and its reports need them.

use cluster::watchdog::{self, Member};
use state::config::{Config, WdLeaderElection};
use state::shm::{FixedStr, MemberRow, Segment};

/// A member, possibly this one.
#[derive(Clone, Copy)]
pub struct Instance {
    pub number: usize,
    /// Name that it has on all members.
    pub name: FixedStr<192>,
    pub host: FixedStr<128>,
    /// Port of its member channel.
    pub port: u32,
    /// The election sees it.
    pub is_live: bool,
    pub is_own: bool,
    pub is_leader: bool,
}

/// Returns the stored list of members.
pub fn instances(segment: &Segment, config: &Config) -> Vec<Instance> {
    let election = segment.watchdog.get();
    let listed = |(number, row): (usize, MemberRow)| Instance {
        number,
        name: row.node_name,
        host: row.host,
        port: row.channel_port,
        is_live: row.is_live(),
        is_own: number == election.own as usize,
        is_leader: election.leader() == Some(number),
    };
    // These are known also while the watchdog process does not run.
    let configured = |Member { id, host, .. }| Instance {
        name: id.to_string().as_str().into(),
        host: host.as_str().into(),
        port: config.channel_port(id),
        is_own: id == config.own_member,
        ..listed((id, segment.watchdog.member(id)))
    };
    if config.use_watchdog && config.wd_leader_election == WdLeaderElection::Members {
        watchdog::members(config).into_iter().map(configured).collect()
    } else {
        segment.watchdog.members().into_iter().map(listed).collect()
    }
}

/// Returns the name of this member, if it has a member channel.
pub fn own_member_name(segment: &Segment, config: &Config) -> Option<String> {
    let all = segment.peers.has_channel().then(|| instances(segment, config))?;
    all.iter().find(|member| member.is_own).map(|member| member.name.to_string())
}
