//! Finds custom settings because of which one session after the other needs a new server connection.

use super::Now;
use super::episodes::Episodes;
use sql::quote_ident;
use state::shm::{EventKind, IncidentNote, SpoiledConnections};

/// This many logins in one episode are an incident. A few are normal when the first sessions of an application start.
const MANY: u64 = 10;

/// Detector for logins that custom settings cause.
#[derive(Default)]
pub struct CustomSettingDetector {
    /// The number of logins by database and setting.
    episodes: Episodes<(String, String), u64>,
}

impl CustomSettingDetector {
    /// Takes the new logins.
    pub fn update(&mut self, connections: &SpoiledConnections, now: Now) -> Vec<IncidentNote> {
        for (setting, count) in connections.take() {
            *self.episodes.observe((setting.database.to_string(), setting.name.to_string()), 0, now) += count;
        }
        self.episodes.notes(now, |(database, name), count| {
            let setting = if name.is_empty() { "with a computed name" } else { name };
            let name = if name.is_empty() { "NAME" } else { name };
            (*count >= MANY).then(|| IncidentNote {
                kind: EventKind::SettingLogins,
                subject: format!("{database} {name}"),
                summary: format!("{count} server logins for the setting {setting} in database {database}"),
                cause: format!(
                    "A session that has not set it yet must see NULL, which only a new connection shows. \
                     Run ALTER DATABASE {} SET {name} = '', or let all code read it as nullif(current_setting(…, true), '').",
                    quote_ident(database)
                ),
                ..IncidentNote::default()
            })
        })
    }
}
