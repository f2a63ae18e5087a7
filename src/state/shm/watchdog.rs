//! State of the watchdog cluster: its members, leader and quorum. The watchdog process writes it, and the supervisor
//! repairs it after that process has died. The supervisor also records here whether an operator has stopped the watchdog.

use super::encoding::{code, row};
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, Word, region};
use base::types::MAX_NODES;

/// Maximum number of members in a watchdog cluster.
pub const MAX_MEMBERS: usize = MAX_NODES;

code! {
    /// State of a watchdog member; the numbers are pgpool-II's.
    pub enum MemberState {
        /// Not heard of yet.
        Dead = 0,
        /// Starting up, looks for the other members.
        Loading = 1,
        /// Asks the other members for their state.
        Joining = 2,
        /// Decides whether to become standby or to start an election.
        Initializing = 3,
        Leader = 4,
        /// Has voted for another member.
        Voting = 5,
        /// Candidate for leader.
        Standing = 6,
        /// Follows the leader.
        Standby = 7,
        /// Connection lost.
        Lost = 8,
        /// Has lost its own network.
        NetworkTrouble = 9,
        Shutdown = 10,
        /// Has been sent our request to join and has not answered yet.
        Greeted = 11,
        /// Sees different members than the rest of the cluster, and waits.
        Isolated = 12,
    }
}

impl MemberState {
    /// Name in pgpool-II's tools.
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Dead => "DEAD",
            MemberState::Loading => "LOADING",
            MemberState::Joining => "JOINING",
            MemberState::Initializing => "INITIALIZING",
            MemberState::Leader => "LEADER",
            MemberState::Voting => "PARTICIPATING IN ELECTION",
            MemberState::Standing => "STANDING FOR LEADER",
            MemberState::Standby => "STANDBY",
            MemberState::Lost => "LOST",
            MemberState::NetworkTrouble => "IN NETWORK TROUBLE",
            MemberState::Shutdown => "SHUTDOWN",
            MemberState::Greeted => "ADD MESSAGE SENT",
            MemberState::Isolated => "NETWORK ISOLATION",
        }
    }

    /// Converts a number sent by another member.
    pub fn of_number(number: i64) -> Option<MemberState> {
        let number = u64::try_from(number).ok()?;
        let state = MemberState::from_word(number);
        (state as u64 == number).then_some(state)
    }
}

code! {
    /// Whether a member counts for the quorum; the numbers are pgpool-II's.
    pub enum Membership {
        /// Counts.
        Member = 0,
        /// Was shut down.
        RevokedShutdown = 1,
        /// Never appeared.
        RevokedNoShow = 2,
        /// Has been lost for too long.
        RevokedLost = 3,
    }
}

impl Membership {
    /// Name in pgpool-II's tools.
    pub fn name(self) -> &'static str {
        match self {
            Membership::Member => "MEMBER",
            Membership::RevokedShutdown => "REVOKED-SHUTDOWN",
            Membership::RevokedNoShow => "REVOKED-NO-SHOW",
            Membership::RevokedLost => "REVOKED-LOST",
        }
    }
}

row! {
    /// Watchdog cluster as seen by this member.
    pub struct WatchdogRow {
        /// True if the watchdog process is running.
        pub is_running: bool,
        /// Start time (Unix seconds).
        pub started_at: u64,
        /// Number of this member.
        pub own: u32,
        /// Number of the leader plus one; 0: no known leader.
        pub leader_plus_1: u32,
        /// Quorum: 1: present; 0: exactly half of the members, which is enough; -1: absent; -2: no leader.
        pub quorum: i32,
        /// Number of other members that count for the quorum.
        pub remote_members: u32,
        /// Number of other members that the leader must see for a quorum.
        pub needed: u32,
        /// Number of other members that are alive.
        pub alive: u32,
        /// True if the leader has acquired the virtual IP address and run its commands.
        pub escalated: bool,
        /// True if the lifecheck has started.
        pub life_check_started: bool,
        /// True if this member leads, or has taken over the node statuses of the leader.
        pub knows_nodes: bool,
        /// Time of the last change of leader or quorum (Unix seconds).
        pub changed_at: u64,
    }
}

impl WatchdogRow {
    /// True if this member is the leader.
    pub fn leads(&self) -> bool {
        self.is_running && self.leader() == Some(self.own as usize)
    }

    /// Number of the leader.
    pub fn leader(&self) -> Option<usize> {
        (self.leader_plus_1 as usize).checked_sub(1)
    }
}

row! {
    /// A member of the watchdog cluster, possibly this one.
    pub struct MemberRow {
        /// True if there is a member with this number.
        pub is_used: bool,
        pub state: MemberState,
        /// Time at which the member entered this state (Unix seconds).
        pub since: u64,
        pub membership: Membership,
        /// Name that the member reports; empty if it was never heard of.
        pub node_name: FixedStr<192>,
        /// Host name from the configuration.
        pub host: FixedStr<128>,
        /// Watchdog port.
        pub wd_port: u32,
        /// Port of the member channel, if a store lists the members.
        pub channel_port: u32,
        /// Port for clients.
        pub pgpool_port: u32,
        /// The member with the highest priority becomes the leader.
        pub priority: i32,
        /// Virtual IP address that the member holds as leader; empty: none.
        pub delegate_ip: FixedStr<64>,
        /// True if its lifecheck has started.
        pub life_check_started: bool,
    }
}

impl MemberRow {
    /// True if it takes part in the election.
    pub fn is_live(&self) -> bool {
        matches!(self.state, MemberState::Leader | MemberState::Standby)
    }
}

region! {
    /// The watchdog cluster as this member sees it.
    pub struct WatchdogRegion(_) {
        state: &'static Row<WatchdogRow>,
        is_stopped: &'static Word<bool>,
        members: Table<Row<MemberRow>> = [MAX_MEMBERS],
    }
}

impl WatchdogRegion {
    /// Returns the state of the watchdog; not running if there is none.
    pub fn get(&self) -> WatchdogRow {
        self.state.get()
    }

    /// Stores the state of the watchdog. Only for the watchdog process.
    pub fn set(&self, row: &WatchdogRow) {
        self.state.set(row);
    }

    /// True if an operator has told this member to leave the cluster, and not yet to join it again.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    /// Tells the watchdog process to leave or to join the cluster. Only for the supervisor.
    ///
    /// This is a flag and not a message, because the process exits when it leaves the cluster. A message that arrived just
    /// before that exit would be lost, and no process could take one until the supervisor has started the next.
    pub fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.set(is_stopped);
    }

    /// Returns a member by number.
    pub fn member(&self, id: usize) -> MemberRow {
        // Lists of members are read often, and most rows were never written.
        self.members.get(id).filter(|row| row.is_written()).map(Row::get).unwrap_or_default()
    }

    /// Returns all members with their numbers.
    pub fn members(&self) -> Vec<(usize, MemberRow)> {
        let all = (0..MAX_MEMBERS).map(|id| (id, self.member(id)));
        all.filter(|(_, row)| row.is_used).collect()
    }

    /// Stores a member. Only for the watchdog process.
    pub fn set_member(&self, id: usize, row: &MemberRow) {
        self.members.with(id, |member| member.set(row));
    }

    /// Marks the watchdog as not running and all members as dead, after the watchdog process has died. Only for
    /// the supervisor.
    pub fn repair(&self) {
        self.set(&WatchdogRow { own: self.get().own, quorum: -2, ..WatchdogRow::default() });
        for (id, row) in self.members() {
            self.set_member(id, &MemberRow { state: MemberState::Dead, ..row });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn dead_watchdog_marks_all_members_dead() {
        let segment = Segment::create(Sizes::default()).unwrap();
        assert_eq!(
            (segment.watchdog.get(), segment.watchdog.members()),
            (WatchdogRow::default(), Vec::new())
        );
        let row = MemberRow { is_used: true, state: MemberState::Leader, ..MemberRow::default() };
        segment.watchdog.set_member(MAX_MEMBERS - 1, &row);
        segment.watchdog.set_member(MAX_MEMBERS, &row);
        let all =
            WatchdogRow { is_running: true, own: 3, leader_plus_1: 128, quorum: 1, ..WatchdogRow::default() };
        segment.watchdog.set(&all);
        assert_eq!(
            (segment.watchdog.members(), segment.watchdog.get().leader()),
            (vec![(127, row)], Some(127))
        );
        segment.watchdog.repair();
        assert_eq!(segment.watchdog.members(), [(127, MemberRow { state: MemberState::Dead, ..row })]);
        let dead = segment.watchdog.get();
        assert_eq!((dead.is_running, dead.own, dead.leader(), dead.quorum), (false, 3, None, -2));
    }

    #[test]
    fn member_states_have_the_numbers_of_pgpool() {
        assert_eq!(MemberState::of_number(7), Some(MemberState::Standby));
        assert_eq!([-1, 13].map(MemberState::of_number), [None, None]);
        assert_eq!(MemberState::of_number(0), Some(MemberState::Dead));
    }
}
