//! Loses the record of the primary, or brings an old one back, while pgbalancer is stopped.

use cluster::promotion::Record;

use super::super::schedule::SECOND;
use super::World;

impl World {
    /// Draws the file that the next start finds. `earlier`: the record at an earlier time.
    pub(super) fn draw_record_fault(&mut self, earlier: &[u8]) {
        // Only the record knows of a rollback.
        let has_restored = self.cluster.servers.iter().any(|it| it.is_restored);
        if has_restored || !self.can_servers_tell() || !self.dice.chance(30) {
            return;
        }
        // Only the record knows which primaries were seen.
        self.judge.rivals.clear();
        match Record::parse(earlier).ok().filter(|_| self.dice.chance(60)) {
            // The record of a spare instance looks sound. It has not run since the first seconds.
            _ if !self.cluster.scenario.is_only_instance
                && self.schedule.now > 15 * SECOND
                && self.dice.chance(40) =>
            {
                self.count("the record is that of a spare");
                // The limit in bytes counts from the last observation by the instance that decides.
                self.judge.observed = self.judge.observed_by_spare.clone();
                (self.record_file, self.status_file) = (self.spare_record.clone(), String::new());
            }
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

    /// True if a start has found another record than the last one.
    pub(super) fn was_record_replaced(&self) -> bool {
        self.counts.keys().any(|event| event.starts_with("the record is "))
    }

    /// True if all standbys have the timeline of the last primary. Otherwise only an operator can decide.
    fn can_servers_tell(&self) -> bool {
        let servers = &self.cluster.servers;
        let timeline = servers[self.last_primary()].timeline();
        servers
            .iter()
            .all(|server| !server.is_standby || server.is_former_primary() || server.timeline() == timeline)
    }
}
