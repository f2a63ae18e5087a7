//! Bounded queue of messages for the broker.

use std::collections::VecDeque;

use super::message::Message;
use state::shm::Ring;

/// Queued message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub message: Message,
    /// Ring and number of the event that caused the message, if any.
    pub event: Option<(Ring, u64)>,
    /// True if this is the last message of the event.
    pub is_last: bool,
}

impl Entry {
    fn is_reading(&self) -> bool {
        matches!(self.event, Some((Ring::Measurements, _)))
    }
}

/// Messages in the order of their creation.
#[derive(Debug)]
pub struct Queue {
    max_len: usize,
    entries: VecDeque<Entry>,
    /// Number of entries that belong to readings.
    readings: usize,
    dropped: u64,
}

impl Queue {
    /// Creates a queue for at most `most` messages.
    pub fn new(max_len: usize) -> Queue {
        Queue { max_len, entries: VecDeque::new(), readings: 0, dropped: 0 }
    }

    /// Changes the limit and drops messages above it.
    pub(crate) fn resize(&mut self, max_len: usize) {
        self.max_len = max_len;
        self.shrink();
    }

    /// Appends a message. A full queue drops its oldest message, readings before other events.
    pub fn push(&mut self, entry: Entry) {
        self.readings += usize::from(entry.is_reading());
        self.entries.push_back(entry);
        self.shrink();
    }

    /// Inserts a message before all others.
    pub(crate) fn push_first(&mut self, entry: Entry) {
        self.readings += usize::from(entry.is_reading());
        self.entries.push_front(entry);
        self.shrink();
    }

    /// Returns unacknowledged messages to the front, in their order.
    pub(crate) fn put_back(&mut self, entries: impl DoubleEndedIterator<Item = Entry>) {
        for entry in entries.rev() {
            self.readings += usize::from(entry.is_reading());
            self.entries.push_front(entry);
        }
        self.shrink();
    }

    /// Inserts a message behind the first one.
    pub(crate) fn push_second(&mut self, entry: Entry) {
        self.readings += usize::from(entry.is_reading());
        self.entries.insert(self.entries.len().min(1), entry);
        self.shrink();
    }

    /// Removes the retained messages that belong to no event, before newer ones are queued. They do not count as dropped.
    pub(crate) fn remove_snapshots(&mut self) {
        self.entries.retain(|entry| entry.event.is_some() || !entry.message.retained);
    }

    pub fn pop(&mut self) -> Option<Entry> {
        let entry = self.entries.pop_front()?;
        self.readings -= usize::from(entry.is_reading());
        Some(entry)
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Number of messages dropped since the start.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    fn shrink(&mut self) {
        while self.entries.len() > self.max_len {
            let oldest = match self.readings {
                0 => 0,
                _ => self.entries.iter().position(Entry::is_reading).unwrap_or(0),
            };
            if self.entries.remove(oldest).is_some_and(|entry| entry.is_reading()) {
                self.readings -= 1;
            }
            self.dropped += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(ring: Ring, number: u64) -> Entry {
        let message = Message { topic: "t".to_owned(), payload: Vec::new(), retained: false };
        Entry { message, event: Some((ring, number)), is_last: true }
    }

    fn numbers(queue: &mut Queue) -> Vec<u64> {
        std::iter::from_fn(|| queue.pop()).filter_map(|entry| entry.event).map(|(_, number)| number).collect()
    }

    #[test]
    fn full_queue_drops_and_counts_the_oldest() {
        let mut queue = Queue::new(3);
        (1..=5).for_each(|number| queue.push(entry(Ring::Events, number)));
        assert_eq!((queue.len(), queue.dropped()), (3, 2));
        assert_eq!(numbers(&mut queue), [3, 4, 5]);
        assert!(queue.is_empty());
    }

    #[test]
    fn readings_are_dropped_before_other_events() {
        let mut queue = Queue::new(3);
        queue.push(entry(Ring::Events, 1));
        (2..=9).for_each(|number| queue.push(entry(Ring::Measurements, number)));
        queue.push(entry(Ring::Events, 10));
        assert_eq!(queue.dropped(), 7);
        assert_eq!(numbers(&mut queue), [1, 9, 10]);
        (1..=3).for_each(|number| queue.push(entry(Ring::Events, number)));
        queue.push(entry(Ring::Measurements, 4));
        assert_eq!(numbers(&mut queue), [1, 2, 3], "a reading does not displace other events");
    }

    #[test]
    fn returned_messages_are_sent_first_in_order() {
        let mut queue = Queue::new(9);
        (1..=4).for_each(|number| queue.push(entry(Ring::Events, number)));
        let flight: Vec<Entry> = (0..3).filter_map(|_| queue.pop()).collect();
        queue.put_back(flight.into_iter());
        queue.push_first(entry(Ring::Events, 0));
        queue.resize(4);
        assert_eq!((numbers(&mut queue), queue.dropped()), (vec![1, 2, 3, 4], 1));
    }
}
