//! The members of the election, as the member channel and its reports need them.

use crate::config::{Config, WdLeaderElection};
use crate::shm::{FixedStr, Segment};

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
    let (members, election) = (segment.members(), segment.watchdog());
    let all = members.into_iter().map(|(number, row)| {
        let (name, port, own) = match config.wd_leader_election {
            WdLeaderElection::Members => {
                (number.to_string().as_str().into(), config.channel_port(number), config.own_member)
            }
            _ => (row.node_name, row.channel_port, election.own as usize),
        };
        let is_leader = election.leader() == Some(number);
        Instance {
            number,
            name,
            host: row.host,
            port,
            is_live: row.is_live(),
            is_own: number == own,
            is_leader,
        }
    });
    all.collect()
}

/// Returns the name of this member, if it has a member channel.
pub fn own_member_name(segment: &Segment, config: &Config) -> Option<String> {
    let all = segment.has_channel().then(|| instances(segment, config))?;
    all.iter().find(|member| member.is_own).map(|member| member.name.to_string())
}
