//! Loses the record of the primary, or brings an old one back, while pgbalancer is stopped.

use pgbalancer::cluster::probe::succession::Record;

use super::World;

impl World {
    /// Draws the file that the next start finds. `earlier`: the record at an earlier time.
    pub(super) fn draw_record_fault(&mut self, earlier: &[u8]) {
        if !self.can_servers_tell() || !self.dice.chance(30) {
            return;
        }
        // Only the record knows which primaries were seen.
        self.judge.rivals.clear();
        match Record::parse(earlier).ok().filter(|_| self.dice.chance(60)) {
            Some(mut record) => {
                self.count("the record is old");
                record.distrust();
                self.record_file = record.to_bytes();
            }
            None => {
                self.count("the record is lost");
                (self.record_file, self.status_file) = Default::default();
            }
        }
    }

    /// True if all standbys have the timeline of the last primary. Otherwise only an operator can decide.
    fn can_servers_tell(&self) -> bool {
        let servers = &self.cluster.servers;
        let timeline = servers[self.last_primary()].timeline();
        servers.iter().all(|server| !server.is_standby || server.timeline() == timeline)
    }
}
