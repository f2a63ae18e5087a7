//! Timelines with their histories. Two promotions can give the same number, so the number alone is no identity.

use serde::{Deserialize, Serialize};

use state::position::{Lsn, parse_lsn};

/// A line of a timeline history file: an earlier timeline, and the position at which the next one began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    pub timeline: u32,
    pub end: Lsn,
}

/// Parses `pg_wal/NNNNNNNN.history`: lines of timeline, position and reason. `None` if a line is invalid.
pub fn parse_history(text: &str) -> Option<Vec<Fork>> {
    let fork = |line: &str| {
        let mut words = line.split_whitespace();
        Some(Fork { timeline: words.next()?.parse().ok()?, end: parse_lsn(words.next()?)? })
    };
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).map(fork).collect()
}

/// The timeline of a server, with its ancestors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    pub timeline: u32,
    /// Oldest first; `None` if the login may not read the history file. Then only the numbers are compared.
    pub history: Option<Vec<Fork>>,
}

impl Branch {
    /// Returns the position of the promotion that has started the timeline, if there was one and it is known.
    pub fn start(&self) -> Option<Lsn> {
        Some(self.history.as_ref()?.last()?.end)
    }

    /// True if this branch is `ancestor`, or has resulted from it by promotions.
    pub fn continues(&self, ancestor: &Branch) -> bool {
        let Some(own) = &self.history else { return self.timeline >= ancestor.timeline };
        let before = own.iter().take_while(|fork| fork.timeline < ancestor.timeline).count();
        let (earlier, later) = own.split_at(before);
        later.first().map_or(self.timeline, |fork| fork.timeline) == ancestor.timeline
            && ancestor.history.as_ref().is_none_or(|history| history == earlier)
    }

    /// Returns the position up to which both branches have the same WAL: `Lsn::MAX` if they are equal, `None` if it
    /// is unknown.
    pub fn shared_with(&self, other: &Branch) -> Option<Lsn> {
        let (older, newer) = if self.timeline <= other.timeline { (self, other) } else { (other, self) };
        if newer.continues(older) {
            let fork = || newer.history.iter().flatten().find(|fork| fork.timeline == older.timeline);
            return if newer.timeline == older.timeline { Some(Lsn::MAX) } else { Some(fork()?.end) };
        }
        let mut shared = 0;
        for (one, other) in older.history.as_ref()?.iter().zip(newer.history.as_ref()?) {
            if one.timeline == other.timeline {
                shared = one.end.min(other.end);
            }
            if one != other {
                break;
            }
        }
        Some(shared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn branch(timeline: u32, history: &[(u32, Lsn)]) -> Branch {
        let history = history.iter().map(|&(timeline, end)| Fork { timeline, end }).collect();
        Branch { timeline, history: Some(history) }
    }

    #[test]
    fn history_files_are_parsed() {
        let text = "1\t0/30\tno recovery target specified\n\n# by hand\n3\t1/0\tbefore 2026-01-01\n";
        assert_eq!(parse_history(text), branch(4, &[(1, 0x30), (3, 1 << 32)]).history);
        assert_eq!(parse_history("1\tx"), None);
    }

    #[test]
    fn branches_are_compared_by_their_histories() {
        let second = branch(2, &[(1, 100)]);
        let unknown = |timeline| Branch { timeline, history: None };
        let cases = [
            (second.clone(), true, Some(Lsn::MAX)),
            (branch(1, &[]), false, Some(100)),
            (branch(2, &[(1, 90)]), false, Some(90)),
            (branch(3, &[(1, 100), (2, 200)]), true, Some(200)),
            (branch(3, &[(1, 110), (2, 200)]), false, Some(100)),
            (branch(3, &[(1, 100)]), false, Some(100)),
            (unknown(1), false, Some(100)),
            (unknown(2), true, Some(Lsn::MAX)),
            (unknown(3), true, None),
        ];
        for (other, continues, shared) in cases {
            assert_eq!(
                (other.continues(&second), other.shared_with(&second)),
                (continues, shared),
                "{other:?}"
            );
            assert_eq!(second.shared_with(&other), shared);
        }
    }
}
