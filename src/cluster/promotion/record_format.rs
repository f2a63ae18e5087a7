//! Reads a record of the primary that another version has written, by the policy of `base/stored.rs`.
//!
//! A record is never discarded for one part, because the others may be all that keeps a replaced primary out:
//!
//! | Missing or unreadable | Result |
//! |---|---|
//! | a fact about the primary, such as its positions | no primary is recorded, so the servers must prove which one it is |
//! | one of [`FACTS`] | the record is unreliable, and needs the same proof |
//! | `unwatched` | the checks count as interrupted, so any silent node may have been promoted |
//! | `rewind_permits`, also if one has an unknown condition | only a person can order a rewind |
//! | any other part | it begins empty |
//!
//! Releases 1.0 and 1.2 wrote `is_absent` and `is_undisputed` into exclusions. They are kept as unknown fields, so these names
//! must not be used again.

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::Record;
use base::stored;

/// The fields without which a record could hide a failover, or a standby that has confirmed commits.
const FACTS: [&str; 3] = ["trust", "excluded", "names"];

/// Returns the record, and a description of each part that has been lost.
pub(super) fn read(mut fields: Map<String, Value>) -> (Record, Vec<String>) {
    let mut lost = stored::remove_unreadable::<Record>(&mut fields);
    let missing: Vec<_> = FACTS.into_iter().filter(|name| !fields.contains_key(*name)).collect();
    let knows_unwatched = fields.contains_key("unwatched");
    let mut record: Record = serde_json::from_value(fields.into()).unwrap_or_else(|error| {
        lost.push(format!("all fields ({error})"));
        Record::default()
    });
    if !missing.is_empty() {
        record.distrust();
        lost.extend(missing.iter().map(|name| format!("\"{name}\"")));
    }
    if let Some(primary) = record.primary.as_mut().filter(|_| !knows_unwatched) {
        primary.watch.interrupt();
    }
    (record, lost)
}

/// Reads the record within another one, for `deserialize_with`.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Record, D::Error> {
    Map::deserialize(from).map(|fields| read(fields).0)
}

impl Record {
    /// Takes over the fields that only a newer member knows, so that they survive when this member writes the record.
    pub(super) fn copy_unknown_fields(&mut self, stored: &Record) {
        self.unknown.clone_from(&stored.unknown);
        self.slots.unknown.clone_from(&stored.slots.unknown);
        for (address, own) in &mut self.excluded {
            if let Some(other) = stored.excluded.get(address).filter(|it| it.timeline == own.timeline) {
                own.unknown.clone_from(&other.unknown);
            }
        }
        if let Some((own, other)) = self.primary.as_mut().zip(stored.primary.as_ref())
            && own.is_same(other)
        {
            own.unknown.clone_from(&other.unknown);
            own.synchronous.unknown.clone_from(&other.synchronous.unknown);
        }
    }
}
