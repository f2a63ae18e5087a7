//! Makes node 1 of a private cluster lag by exactly the commits that a test chooses.

use super::{Client, Cluster, wait};

pub(crate) struct Replay {
    primary: Client,
    standby: Client,
}

impl Replay {
    pub(crate) fn of(cluster: &Cluster) -> Replay {
        let [primary, standby] = [0, 1].map(|node| Client::connect(&cluster.target(node, "postgres")));
        Replay { primary, standby }
    }

    /// Lets the standby replay all commits.
    pub(crate) fn catch_up(&mut self) {
        self.standby.query("SELECT pg_wal_replay_resume()").succeeded();
        let written = self.primary.query_value("SELECT pg_current_wal_flush_lsn()");
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
        wait::until_true("the standby to catch up", || self.standby.query_value(&replayed) == "t");
    }

    /// Keeps all later commits from the standby, until `catch_up`.
    pub(crate) fn pause(&mut self) {
        self.standby.query("SELECT pg_wal_replay_pause()").succeeded();
    }
}
