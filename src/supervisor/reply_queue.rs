//! Queue of replies to a child.
//!
//! A child matches replies to requests by their order, so a deferred reply delays all later ones.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::cluster::failover::Ticket;
use crate::ipc::message::Answer;

/// Reply to a request, now or later.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The reply.
    Answered(Answer),
    /// The reply is deferred and will have this ticket.
    Deferred(Ticket),
}

/// Replies to one child that cannot be sent yet, in the order of its requests.
///
/// The first one is deferred, or did not fit into the child's socket.
#[derive(Debug, Default)]
pub(super) struct ReplyQueue {
    waiting: VecDeque<Outcome>,
}

impl ReplyQueue {
    /// Adds the reply to the next request. Returns the replies that can be sent now.
    pub(super) fn add(&mut self, outcome: Outcome) -> Vec<Answer> {
        self.waiting.push_back(outcome);
        self.ready()
    }

    /// Completes a deferred reply. Returns the replies that can be sent now.
    pub(super) fn complete(&mut self, ticket: Ticket, answer: &Answer) -> Vec<Answer> {
        for waiting in &mut self.waiting {
            if *waiting == Outcome::Deferred(ticket) {
                *waiting = Outcome::Answered(answer.clone());
            }
        }
        self.ready()
    }

    /// Puts replies back that the child did not take. They are sent first the next time.
    pub(super) fn put_back(&mut self, answers: Vec<Answer>) {
        answers.into_iter().rev().for_each(|answer| self.waiting.push_front(Outcome::Answered(answer)));
    }

    /// True if replies were put back.
    pub(super) fn has_unsent(&self) -> bool {
        matches!(self.waiting.front(), Some(Outcome::Answered(_)))
    }

    /// Takes the replies that can be sent now.
    pub(super) fn ready(&mut self) -> Vec<Answer> {
        let next = || match self.waiting.pop_front()? {
            Outcome::Answered(answer) => Some(answer),
            deferred => {
                self.waiting.push_front(deferred);
                None
            }
        };
        std::iter::from_fn(next).collect()
    }
}

/// Requests that are answered when something has happened, or after a time limit.
pub(super) struct DeferredRequests<T> {
    last_ticket: Ticket,
    waiting: Vec<(Ticket, T, Instant)>,
}

impl<T> DeferredRequests<T> {
    /// Creates an empty list. Its tickets are above `last_ticket`, apart from those of all other lists.
    pub(super) fn new(last_ticket: Ticket) -> DeferredRequests<T> {
        DeferredRequests { last_ticket, waiting: Vec::new() }
    }

    /// Adds a request, which waits for at most `limit`.
    pub(super) fn add(&mut self, request: T, limit: Duration) -> Outcome {
        self.last_ticket += 1;
        self.waiting.push((self.last_ticket, request, Instant::now() + limit));
        Outcome::Deferred(self.last_ticket)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Time at which the next request is given up.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.waiting.iter().map(|(.., until)| *until).min()
    }

    /// Removes the requests for which `answer` returns one. It gets the request, and whether its time is over.
    pub(super) fn take_answered(
        &mut self,
        answer: impl Fn(&T, bool) -> Option<Answer>,
    ) -> Vec<(Ticket, Answer)> {
        let now = Instant::now();
        let mut answered = Vec::new();
        self.waiting.retain(|(ticket, request, until)| {
            let answer = answer(request, *until <= now);
            let stays = answer.is_none();
            answered.extend(answer.map(|answer| (*ticket, answer)));
            stays
        });
        answered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(why: &str) -> Answer {
        Answer::Refused(why.to_owned())
    }

    #[test]
    fn answers_keep_the_order_of_the_requests() {
        let mut owed = ReplyQueue::default();
        assert_eq!(owed.add(Outcome::Answered(Answer::Done)), [Answer::Done]);
        assert!(owed.add(Outcome::Deferred(7)).is_empty());
        assert!(owed.add(Outcome::Answered(refused("a"))).is_empty());
        assert!(owed.add(Outcome::Deferred(8)).is_empty());
        assert!(owed.complete(9, &Answer::Done).is_empty(), "the ticket belongs to another child");
        assert!(owed.complete(8, &refused("b")).is_empty());
        assert_eq!(owed.complete(7, &Answer::Done), [Answer::Done, refused("a"), refused("b")]);
        assert!(owed.waiting.is_empty());
    }

    #[test]
    fn deferred_requests_are_answered_once() {
        let mut requests = DeferredRequests::new(100);
        assert_eq!(requests.add("now", Duration::from_secs(60)), Outcome::Deferred(101));
        assert_eq!(requests.add("late", Duration::ZERO), Outcome::Deferred(102));
        requests.add("later", Duration::from_secs(60));
        let mut answers = || {
            requests.take_answered(|request, is_late| match *request {
                "now" => Some(Answer::Done),
                _ => is_late.then_some(Answer::Draining),
            })
        };
        assert_eq!((answers(), answers()), (vec![(101, Answer::Done), (102, Answer::Draining)], vec![]));
        assert!(!requests.is_empty() && requests.next_timeout() > Some(Instant::now()));
    }

    #[test]
    fn replies_put_back_are_sent_first() {
        let mut owed = ReplyQueue::default();
        assert!(owed.add(Outcome::Deferred(7)).is_empty() && !owed.has_unsent());
        let both = [owed.add(Outcome::Answered(refused("a"))), owed.complete(7, &Answer::Done)].concat();
        assert_eq!(both, [Answer::Done, refused("a")]);
        owed.put_back(both);
        assert!(owed.has_unsent());
        assert_eq!(owed.add(Outcome::Answered(refused("b"))), [Answer::Done, refused("a"), refused("b")]);
        assert!(!owed.has_unsent());
    }
}
