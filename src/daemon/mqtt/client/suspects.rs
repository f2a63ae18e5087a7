//! Finds the messages for which a broker closes the connection, so that they do not block all later ones.
//!
//! With version 3.1.1, that is how a broker rejects a message that is too large, or whose topic is forbidden. For us it looks like
//! any other lost connection, and an outage must not cost messages. So a message comes under suspicion only if the broker has
//! acknowledged another one on the same connection, and it is given up only after [`MAX_LOSSES`] connections.
//!
//! The verdict also applies to later messages of that topic that are at least as large. Otherwise a rejected snapshot, which each
//! new connection publishes again, would end one connection after another. After a [`PAUSE`], one of them is tried again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::mqtt::Message;

const MAX_LOSSES: u32 = 4;
const PAUSE: Duration = Duration::from_mins(1);

/// The connections that were lost while a message of one topic was unanswered.
struct Losses {
    count: u32,
    /// Size of the smallest of these payloads.
    size: usize,
    last_at: Instant,
}

/// The topics under suspicion.
#[derive(Default)]
pub(super) struct Suspects {
    topics: BTreeMap<String, Losses>,
    /// Topic and payload size of the message that waits for its answer.
    unanswered: Option<(String, usize)>,
    /// The broker has answered a message since the last lost connection.
    has_answer: bool,
    /// See [`Suspects::may_be_status`].
    may_be_status: bool,
}

impl Suspects {
    pub(super) fn on_sent(&mut self, message: &Message) {
        self.unanswered = Some((message.topic.clone(), message.payload.len()));
    }

    pub(super) fn on_answer(&mut self, message: &Message) {
        self.has_answer = true;
        self.unanswered = None;
        if self.topics.get(&message.topic).is_some_and(|losses| message.payload.len() >= losses.size) {
            self.topics.remove(&message.topic);
        }
    }

    /// Notes a lost connection. Returns true if its unanswered message is given up.
    pub(super) fn on_loss(&mut self, now: Instant) -> bool {
        let has_answer = std::mem::take(&mut self.has_answer);
        self.may_be_status = !has_answer && !self.may_be_status;
        let Some((topic, size)) = &self.unanswered else { return false };
        // In a persistent session, the library begins each connection with the suspect, so there is no other answer.
        if !has_answer && !self.topics.contains_key(topic) {
            return false;
        }
        let losses =
            self.topics.entry(topic.clone()).or_insert(Losses { count: 0, size: *size, last_at: now });
        *losses =
            Losses { count: losses.count.saturating_add(1), size: losses.size.min(*size), last_at: now };
        self.unanswered.take_if(|_| losses.count >= MAX_LOSSES).is_some()
    }

    /// True if the status "online", which normally comes first, may have ended the last connection. Another message must then
    /// come first, to show whether the broker answers at all.
    pub(super) fn may_be_status(&self) -> bool {
        self.may_be_status
    }

    /// Checks whether a message is worth an attempt.
    ///
    /// # Errors
    /// The reason for the log.
    pub(super) fn check(&self, message: &Message, now: Instant) -> Result<(), String> {
        match self.topics.get(&message.topic) {
            Some(losses)
                if losses.count >= MAX_LOSSES
                    && message.payload.len() >= losses.size
                    && now < losses.last_at + PAUSE =>
            {
                Err(format!(
                    "it closes the connection for a message of {} bytes for \"{}\"",
                    losses.size, message.topic
                ))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(topic: &str, size: usize) -> Message {
        Message { topic: topic.to_owned(), payload: vec![0; size], retained: false }
    }

    #[test]
    fn broker_that_answers_nothing_costs_no_message() {
        let mut suspects = Suspects::default();
        for round in 0..3 * MAX_LOSSES {
            suspects.on_sent(&message("a", 9));
            assert!(!suspects.on_loss(Instant::now()));
            assert_eq!(suspects.may_be_status(), round % 2 == 0);
        }
    }

    #[test]
    fn verdict_covers_larger_messages_of_the_topic_for_a_while() {
        let now = Instant::now();
        let mut suspects = Suspects::default();
        suspects.on_answer(&message("status", 6));
        suspects.on_sent(&message("a", 9));
        assert_eq!([(); 4].map(|()| suspects.on_loss(now)), [false, false, false, true]);
        suspects.on_answer(&message("a", 8));
        let is_sent = |topic, size, at| suspects.check(&message(topic, size), at).is_ok();
        assert!(!is_sent("a", 9, now) && !is_sent("a", 10, now));
        assert!(is_sent("a", 8, now) && is_sent("b", 9, now) && is_sent("a", 9, now + PAUSE));
        suspects.on_answer(&message("a", 9));
        assert_eq!(suspects.check(&message("a", 9), now), Ok(()));
    }
}
