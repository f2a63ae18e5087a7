//! Pauses, closes and clears single databases, for the console database `pgbouncer`.

use super::event_loop::Supervisor;
use crate::admin::DatabaseChange;
use crate::ipc::message::{Answer, ChildCommand};
use crate::shm::DatabaseHold;

impl Supervisor {
    pub(super) fn change_database(&mut self, database: &str, change: DatabaseChange) -> Answer {
        let known = self.segment.database_holds.all().find(|hold| hold.database.as_str() == database);
        let mut hold = known.unwrap_or(DatabaseHold { database: database.into(), ..DatabaseHold::default() });
        match change {
            DatabaseChange::Pause | DatabaseChange::Kill => hold.is_paused = true,
            DatabaseChange::Resume => hold.is_paused = false,
            DatabaseChange::Disable => hold.is_disabled = true,
            DatabaseChange::Enable => hold.is_disabled = false,
            DatabaseChange::Reconnect => {
                let name = Some(database.to_owned()).filter(|name| !name.is_empty());
                self.send_to_workers(&ChildCommand::ReplaceServers(name));
                return Answer::Done;
            }
        }
        let mut last_generation = self.segment.generation.get();
        if !self.segment.database_holds.set(&hold) {
            return Answer::Refused("too many databases are paused or disabled".to_owned());
        }
        self.announce_cluster_changes(&mut last_generation);
        if change == DatabaseChange::Kill {
            self.send_to_workers(&ChildCommand::EndDatabaseSessions(database.to_owned()));
        }
        if hold.is_paused {
            self.send_to_workers(&ChildCommand::ReplaceServers(Some(database.to_owned())));
        }
        Answer::Done
    }
}
