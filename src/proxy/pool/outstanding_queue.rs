//! Stores the unanswered messages of a connection, and answers questions about all of them in constant time. `outstanding.rs` says
//! what the entries mean, and when they come and go.
//!
//! A pipeline can have 100,000 unanswered messages, and each further message asks whether one of them is, for example, a Parse of
//! its statement. Searching the queue for that would take quadratic time. So an entry that such a question is about has a
//! [`Mark`], and the queue counts its entries by mark. The messages of an ordinary query have none, and cost no lookup.

use std::cell::Cell;
use std::collections::VecDeque;

use super::{CopyUse, InternalQuery, Leftover, OutstandingRequest, REJECTED_ID, Reply, visits};
use base::sys::random::secret_hash;

/// What makes an unanswered message matter to later ones. A number is the hash of a statement's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Mark {
    /// An internal query whose result the next statement depends on.
    AwaitedQuery,
    DiscardPlans,
    /// A Describe whose result the next Bind depends on.
    TypeCheck,
    /// A client's Parse of a name that is in use.
    RejectedParse,
    HiddenParse(u64),
    HiddenPrepare(u64),
    /// The Close of a statement that the server has.
    Close(u64),
}

impl Mark {
    #[inline(always)]
    fn of(entry: &OutstandingRequest) -> Option<Mark> {
        use InternalQuery::{ApplicationName, CatalogQuery, Discard, Prepare, Settings};
        use OutstandingRequest::{Close, CopyCheck, Describe, Internal, Parse};
        Some(match entry {
            Internal(Settings | ApplicationName | CatalogQuery | Prepare) => Mark::AwaitedQuery,
            Internal(Discard(Leftover::Plans)) => Mark::DiscardPlans,
            Describe { reply: Reply::Hide, .. } => Mark::TypeCheck,
            CopyCheck(check) if check.usage == CopyUse::Waits => Mark::TypeCheck,
            Parse { id: REJECTED_ID, reply: Reply::Forward, .. } => Mark::RejectedParse,
            Parse { name, reply: Reply::Hide, .. } => Mark::HiddenParse(hash_name(name)),
            OutstandingRequest::Prepare { name, .. } => Mark::HiddenPrepare(hash_name(name)),
            Close { statement: Some((name, _)), existed: true, .. } => Mark::Close(hash_name(name)),
            _ => return None,
        })
    }
}

/// Returns the number that stands for a name in a [`Mark`].
pub(super) fn hash_name(name: &[u8]) -> u64 {
    secret_hash(&name)
}

/// The entries with one mark.
#[derive(Debug, Default)]
struct Tally {
    count: usize,
    /// The sync group of the newest one, and how many that group has had. The oldest of these may be answered already.
    group: u64,
    added_in_group: usize,
}

/// The unanswered messages of a connection, in the order of sending.
#[derive(Debug, Default)]
pub struct Outstanding {
    entries: VecDeque<OutstandingRequest>,
    tallies: foldhash::HashMap<Mark, Tally>,
    /// Number of the sync group that the next entry belongs to.
    open_group: u64,
    /// Number of entries at the front that `first_after_hidden` need not look at again.
    hidden_ahead: Cell<usize>,
}

impl Outstanding {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the message that the next reply belongs to.
    #[inline]
    pub fn front(&self) -> Option<&OutstandingRequest> {
        self.entries.front()
    }

    pub fn back(&self) -> Option<&OutstandingRequest> {
        self.entries.back()
    }

    pub fn contains(&self, request: &OutstandingRequest) -> bool {
        self.iter().any(|entry| entry == request)
    }

    /// Returns all entries. Code that runs for each message of a pipeline must not go through them; it needs a `Mark`.
    #[inline]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &OutstandingRequest> {
        visits::counted(self.entries.iter())
    }

    /// True if the next reply belongs to a speculative execution, and is therefore held back from the client.
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        matches!(self.front(), Some(OutstandingRequest::Speculation))
    }

    /// Returns its memory in bytes.
    pub fn memory(&self) -> usize {
        self.entries.capacity() * size_of::<OutstandingRequest>()
            + self.tallies.capacity() * size_of::<(Mark, Tally)>()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&OutstandingRequest> {
        self.entries.get(at)
    }

    #[inline]
    pub(super) fn has(&self, mark: Mark) -> bool {
        self.tallies.contains_key(&mark)
    }

    /// True if an entry with this mark has no Sync or query behind it.
    pub(super) fn has_in_open_group(&self, mark: Mark) -> bool {
        self.tallies.get(&mark).is_some_and(|tally| tally.group == self.open_group)
    }

    /// True if an entry with this mark has a Sync or a query behind it.
    pub(super) fn has_in_closed_group(&self, mark: Mark) -> bool {
        self.tallies
            .get(&mark)
            .is_some_and(|tally| tally.group != self.open_group || tally.count > tally.added_in_group)
    }

    /// Returns the first entry that ends with ReadyForQuery, or whose reply is not hidden.
    pub(super) fn first_after_hidden(&self) -> Option<&OutstandingRequest> {
        loop {
            visits::count();
            let entry = self.entries.get(self.hidden_ahead.get())?;
            if entry.ends_with_ready() || entry.reply() != Reply::Hide {
                return Some(entry);
            }
            self.hidden_ahead.update(|count| count + 1);
        }
    }

    #[inline(always)]
    pub(super) fn push_back(&mut self, entry: OutstandingRequest) {
        if let Some(mark) = Mark::of(&entry) {
            self.add_mark(mark);
        }
        self.open_group += u64::from(entry.ends_with_ready());
        self.entries.push_back(entry);
    }

    /// Puts a `FollowUp` ahead of all entries. It is hidden, and has no mark.
    pub(super) fn push_follow_up(&mut self) {
        self.entries.push_front(OutstandingRequest::FollowUp);
        self.hidden_ahead.update(|count| count + 1);
    }

    #[inline]
    pub(super) fn pop_front(&mut self) -> Option<OutstandingRequest> {
        let entry = self.entries.pop_front()?;
        self.note_removed(0, &entry);
        Some(entry)
    }

    #[inline]
    pub(super) fn pop_front_if(
        &mut self,
        is_wanted: impl FnOnce(&OutstandingRequest) -> bool,
    ) -> Option<OutstandingRequest> {
        if is_wanted(self.front()?) { self.pop_front() } else { None }
    }

    /// Removes an entry of the oldest sync group.
    pub(super) fn remove(&mut self, at: usize) -> Option<OutstandingRequest> {
        let entry = self.entries.remove(at)?;
        self.note_removed(at, &entry);
        Some(entry)
    }

    #[inline(always)]
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.tallies.clear();
        self.hidden_ahead.set(0);
    }

    /// Removes all entries, and returns them.
    pub(super) fn take(&mut self) -> VecDeque<OutstandingRequest> {
        std::mem::take(self).entries
    }

    #[inline(never)]
    fn add_mark(&mut self, mark: Mark) {
        let tally = self.tallies.entry(mark).or_default();
        if tally.group != self.open_group {
            tally.group = self.open_group;
            tally.added_in_group = 0;
        }
        tally.count += 1;
        tally.added_in_group += 1;
    }

    #[inline]
    fn note_removed(&mut self, at: usize, entry: &OutstandingRequest) {
        if at < self.hidden_ahead.get() {
            self.hidden_ahead.update(|count| count - 1);
        }
        if !self.tallies.is_empty() {
            self.remove_mark(entry);
        }
    }

    #[inline(never)]
    fn remove_mark(&mut self, entry: &OutstandingRequest) {
        let Some(mark) = Mark::of(entry) else { return };
        let tally = self.tallies.get_mut(&mark).expect("each entry is counted");
        tally.count -= 1;
        if tally.count == 0 {
            self.tallies.remove(&mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(kind: u8) -> OutstandingRequest {
        let parse = |name: &[u8], id, reply| OutstandingRequest::Parse { name: name.into(), id, reply };
        match kind {
            0 => parse(b"a", 1, Reply::Hide),
            1 => parse(b"b", 2, Reply::Hide),
            2 => parse(b"a", REJECTED_ID, Reply::Forward),
            3 => OutstandingRequest::Internal(InternalQuery::Settings),
            _ => OutstandingRequest::Sync { reply: Reply::Forward },
        }
    }

    proptest! {
        #[test]
        fn answers_equal_those_of_a_search(steps in prop::collection::vec(0..9u8, 0..60)) {
            let mut queue = Outstanding::default();
            for step in steps {
                match step {
                    0..5 => queue.push_back(entry(step)),
                    5 => queue.push_follow_up(),
                    _ => drop(queue.pop_front()),
                }
                let entries: Vec<_> = queue.iter().cloned().collect();
                let open = entries.iter().rposition(OutstandingRequest::ends_with_ready).map_or(0, |at| at + 1);
                for wanted in (0..3).map(entry) {
                    let mark = Mark::of(&wanted).unwrap();
                    prop_assert_eq!(queue.has(mark), entries.contains(&wanted));
                    prop_assert_eq!(queue.has_in_closed_group(mark), entries[..open].contains(&wanted));
                    prop_assert_eq!(queue.has_in_open_group(mark), entries[open..].contains(&wanted));
                }
                let first = entries.iter().find(|it| it.ends_with_ready() || it.reply() != Reply::Hide);
                prop_assert_eq!(queue.first_after_hidden(), first);
            }
        }
    }
}
