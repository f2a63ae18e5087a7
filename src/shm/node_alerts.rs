//! Troubles of a node that leave its status unchanged: a silent host, and a full disk.
#![forbid(unsafe_code)]

use super::segment::Segment;
use crate::sys::clock;
use crate::types::NodeId;

/// Time after the last error 53100 for which a disk counts as full, in microseconds.
const FULL_DISK_MICROS: u64 = 60_000_000;

impl Segment {
    /// True if the node is in use, but its host acknowledges no packets.
    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.load(self.layout.suspect(node)) != 0
    }

    /// Marks a node as suspect, or ends that. Only for the health check of that node.
    pub fn set_suspect(&self, node: NodeId, is_suspect: bool) {
        self.store(self.layout.suspect(node), u64::from(is_suspect));
        self.increment_generation();
    }

    /// True if a session has got the error 53100 (`disk_full`) from the node within the last minute.
    pub fn has_full_disk(&self, node: NodeId) -> bool {
        self.has_full_disk_at(node, clock::monotonic_micros())
    }

    fn has_full_disk_at(&self, node: NodeId, micros: u64) -> bool {
        micros < self.load(self.layout.full_disk_until(node))
    }

    /// Records an error 53100 of the node.
    pub fn note_full_disk(&self, node: NodeId) {
        self.store(self.layout.full_disk_until(node), clock::monotonic_micros() + FULL_DISK_MICROS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn full_disk_expires_without_further_errors() {
        let segment = Segment::create(Sizes { nodes: 2, ..Sizes::default() }).unwrap();
        segment.note_full_disk(0);
        assert!(segment.has_full_disk(0) && !segment.has_full_disk(1) && !segment.is_suspect(0));
        assert!(!segment.has_full_disk_at(0, clock::monotonic_micros() + FULL_DISK_MICROS));
    }
}
