//! Format of `pgpool_status`, which records the state of the nodes across restarts.
//! The supervisor does the file I/O.
//!
//! One line per node, in order of node ID: `up`, `down` or `unused` (`read_status_file` in pgpool-II's
//! pgpool_main.c). `down op`: an operator has detached the node. `down pr`: it was the last primary and has
//! failed. pgpool-II ignores the rest of a line, but reads only 8 bytes of it. Versions before 3.4 wrote 128
//! integers of 4 bytes in native byte order: 0 unused, 1 waiting, 2 up, 3 down.

use base::log::Level;
use base::types::{MAX_NODES, NodeId};
use state::shm::{NodeStatus, Renumbering, StatusReason};

/// Maximum file size in bytes; the rest has no meaning.
pub const MAX_BYTES: u64 = (MAX_NODES * 16) as u64;

const WORD: usize = 4;

/// Line of a node that an operator has detached.
const DETACHED_LINE: &str = "down op";

/// Line of the last primary if it has failed.
const FAILED_PRIMARY_LINE: &str = "down pr";

/// Contents of a status file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SavedStatus {
    /// Nodes that were down. All other configured nodes start as waiting, including those marked `unused`.
    pub down: Vec<NodeId>,
    /// Nodes that were down because an operator had detached them.
    pub detached: Vec<NodeId>,
    /// The last primary, if it had failed.
    pub failed_primary: Option<NodeId>,
    /// Messages for the log.
    pub lines: Vec<(Level, String)>,
}

/// Parses a status file.
/// Ignores its `down` entries if no node is up, because such a cluster could serve no client.
pub fn read(bytes: &[u8]) -> SavedStatus {
    let mut remembered = SavedStatus::default();
    let words = if bytes.contains(&0) { binary(bytes) } else { text(bytes) };
    let mut is_any_up = false;
    for (id, word) in words.into_iter().take(MAX_NODES).enumerate() {
        match word.as_str() {
            "up" => is_any_up = true,
            "down" | DETACHED_LINE | FAILED_PRIMARY_LINE => {
                if word == DETACHED_LINE {
                    remembered.detached.push(id);
                }
                remembered.failed_primary =
                    remembered.failed_primary.or((word == FAILED_PRIMARY_LINE).then_some(id));
                let line = format!("reading status file: {id} th backend is set to down status");
                remembered.lines.push((Level::Log, line));
                remembered.down.push(id);
            }
            "unused" => {}
            other => {
                let line =
                    format!("invalid data in status file, ignoring: status of backend {id} is \"{other}\"");
                remembered.lines.push((Level::Warning, line));
            }
        }
    }
    if !is_any_up && !remembered.down.is_empty() {
        remembered.down.clear();
        remembered.detached.clear();
        remembered.failed_primary = None;
        let line = "no backend is up in status file, ignoring it";
        remembered.lines.push((Level::Log, line.to_owned()));
    }
    remembered
}

/// Returns the text of a status file with its lines in the order of the new node numbers. New nodes get `unused`.
pub fn renumber(text: &str, renumbering: &Renumbering) -> String {
    let line = |id| renumbering.old_id(id).and_then(|old| text.lines().nth(old)).unwrap_or("unused");
    (0..MAX_NODES).flat_map(|id| [line(id), "\n"]).collect()
}

fn text(bytes: &[u8]) -> Vec<String> {
    String::from_utf8_lossy(bytes).lines().map(|line| line.trim().to_ascii_lowercase()).collect()
}

fn binary(bytes: &[u8]) -> Vec<String> {
    let word = |bytes: &[u8]| {
        let number = <[u8; WORD]>::try_from(bytes).map_or(-1, i32::from_ne_bytes);
        match number {
            0 => "unused".to_owned(),
            1 | 2 => "up".to_owned(),
            3 => "down".to_owned(),
            other => other.to_string(),
        }
    };
    bytes.chunks(WORD).map(word).collect()
}

/// Returns the file contents for these nodes, which must be in order of node ID.
///
/// A node in quarantine counts as up: only this member has detached it, and the next start checks it again. If this
/// member became the leader then, all others would detach the node, too.
pub fn write(nodes: impl IntoIterator<Item = (NodeId, NodeStatus, StatusReason)>) -> String {
    let mut text = String::new();
    let mut next = 0;
    for (id, status, reason) in nodes {
        for _ in next..id {
            text.push_str("unused\n");
        }
        next = id + 1;
        text.push_str(match status {
            NodeStatus::Up | NodeStatus::Waiting | NodeStatus::Quarantine => "up",
            NodeStatus::Down if reason == StatusReason::Detached => DETACHED_LINE,
            NodeStatus::Down if reason == StatusReason::FailedPrimary => FAILED_PRIMARY_LINE,
            NodeStatus::Down => "down",
            NodeStatus::Unused => "unused",
        });
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_status_is_read_back() {
        use NodeStatus::{Down, Quarantine, Unused, Up, Waiting};
        let nodes = [(0, Up), (1, Waiting), (3, Down), (4, Unused), (5, Quarantine)];
        let text = write(nodes.map(|(id, status)| (id, status, "".into())));
        assert_eq!(text, "up\nup\nunused\ndown\nunused\nup\n");
        assert_eq!(read(text.as_bytes()).down, [3]);
        let down = [
            (1, Down, StatusReason::Detached),
            (2, Down, "gone".into()),
            (3, Down, StatusReason::FailedPrimary),
        ];
        let nodes = [(0, Up, "".into())].into_iter().chain(down);
        let text = write(nodes);
        assert_eq!(text, "up\ndown op\ndown\ndown pr\n");
        let saved = read(text.as_bytes());
        assert_eq!((saved.down, saved.detached, saved.failed_primary), (vec![1, 2, 3], vec![1], Some(3)));
        assert_eq!(write([]), "");
    }

    #[test]
    fn text_format_is_parsed() {
        let cases: [(&str, &[NodeId], usize); 8] = [
            ("up\ndown\nup\n", &[1], 1),
            ("DOWN\nUp\nunused", &[0], 1),
            ("down\r\n up \r\n", &[0], 1),
            ("down\ndown\n", &[], 3),
            ("unused\nunused\n", &[], 0),
            ("garbage\nup\ndown\n", &[2], 2),
            ("", &[], 0),
            ("up", &[], 0),
        ];
        for (text, down, lines) in cases {
            let remembered = read(text.as_bytes());
            assert_eq!((remembered.down.as_slice(), remembered.lines.len()), (down, lines), "{text:?}");
        }
    }

    #[test]
    fn binary_format_before_3_4_is_parsed() {
        let mut bytes = Vec::new();
        for number in [2, 3, 1, 0].into_iter().chain([0; 124]) {
            bytes.extend(i32::to_ne_bytes(number));
        }
        assert_eq!(read(&bytes).down, [1]);
        let wrong: Vec<u8> = [3, 9, 2].into_iter().flat_map(i32::to_ne_bytes).chain([0, 0]).collect();
        let remembered = read(&wrong);
        assert_eq!((remembered.down.as_slice(), remembered.lines.len()), (&[0][..], 3));
    }

    #[test]
    fn entries_beyond_the_last_node_are_ignored() {
        let text = "down\n".repeat(MAX_NODES + 5) + "up\n";
        assert!(read(text.as_bytes()).down.is_empty(), "entries of impossible node IDs do not count");
    }

    #[test]
    fn random_bytes_do_not_panic() {
        proptest::proptest!(|(bytes in proptest::collection::vec(0u8..=255, 0..600))| { read(&bytes); });
    }
}
