//! The events that listening connections have received, but that their sessions have not got yet. Pure.
//!
//! One read from a socket can bring 3,000 notifications for 1,000 sessions. Passing on three million messages at once would stop
//! the worker's other clients for a second. So the events wait here, and each turn of the event loop does a limited amount of work:
//!
//! 1. The oldest events of a connection are sorted by session. That is a *round*.
//! 2. Each session gets all its events of the round in one step, and so with one write to its socket.
//! 3. When the work of a turn is used up, the worker serves its other clients first. The connections take turns, too, so that a
//!    flood in one database does not hold up the notifications in another.
//!
//! A session gets its notifications in the order of their arrival. One whose channels have no backlog gets them at once, without
//! this queue (`proxy/session/table/listeners.rs`). Nothing is dropped here: while a connection has a long backlog, the
//! worker stops reading from it, and further notifications stay in PostgreSQL's own queue.

use std::collections::VecDeque;
use std::rc::Rc;

use foldhash::HashMap;

use super::{Delivery, ListenerEvent};
use crate::pool::ListenerId;
use base::net::ConnId;
use base::types::SessionSlot;

/// Work of one turn, which takes a few milliseconds. Work is measured in the bytes of the notifications.
const WORK_PER_TURN: usize = 1 << 20;
/// Work for a step of a session and the write to its socket.
const WORK_PER_STEP: usize = 4096;
/// Work for sorting one event to one session.
const WORK_PER_RECIPIENT: usize = 8;
/// A round ends when it has this many pairs of an event and a session.
const MAX_ROUND: usize = WORK_PER_TURN / WORK_PER_RECIPIENT;
/// Bytes of a connection's events above which the worker stops reading from it.
const MAX_BYTES: usize = 1 << 20;

/// The undelivered events of all listening connections of a worker.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The connections that have events. The first one is served next.
    queues: VecDeque<Queue>,
    /// Work since the last call of `begin_turn`.
    work: usize,
    /// Connections that were paused, and whose backlog is short again.
    resumable: Vec<ConnId>,
}

/// The events of one listening connection. They outlive its socket.
struct Queue {
    listener: ListenerId,
    /// The events that are in no round yet.
    waiting: VecDeque<Rc<Pending>>,
    /// The events of the current round, and the steps that it still has to do.
    round: Vec<Rc<Pending>>,
    steps: Vec<DeliveryStep>,
    /// The number of notifications in `waiting` and `round`, by channel.
    channels: HashMap<Box<str>, usize>,
    /// One of its events has told of lost notifications, which concerns all channels.
    has_loss: bool,
    bytes: usize,
    paused: Option<ConnId>,
}

struct Pending {
    event: ListenerEvent,
    sessions: Rc<Vec<SessionSlot>>,
    /// Number of the worker's newest session when the event arrived.
    newest_session: u64,
}

/// The events of a round for one slot.
pub(crate) struct DeliveryStep {
    slot: SessionSlot,
    events: Vec<Rc<Pending>>,
}

impl DeliveryStep {
    pub(crate) fn slot(&self) -> SessionSlot {
        self.slot
    }

    /// Returns the events for the session with this number. It may have got the slot after their arrival, and must not see the
    /// notifications of its predecessor, which may have had another user and database.
    pub(crate) fn events_for(&self, session: u64) -> impl Iterator<Item = &ListenerEvent> {
        self.events.iter().filter(move |it| session <= it.newest_session).map(|it| &it.event)
    }
}

impl Backlog {
    /// Adds an event of a connection. `newest_session` is the highest number that a session of the worker has had.
    pub(crate) fn push(&mut self, listener: ListenerId, (event, sessions): Delivery, newest_session: u64) {
        let at = self.queues.iter().position(|queue| queue.listener == listener).unwrap_or_else(|| {
            self.queues.push_back(Queue::new(listener));
            self.queues.len() - 1
        });
        self.queues[at].push(Pending { event, sessions, newest_session });
    }

    /// True if a notification of this connection on one of these channels may be undelivered, or the report of its loss.
    pub(crate) fn has_notification<'a>(
        &self,
        listener: ListenerId,
        mut channels: impl Iterator<Item = &'a str>,
    ) -> bool {
        let queue = self.queues.iter().find(|queue| queue.listener == listener);
        queue.is_some_and(|queue| {
            queue.has_loss || channels.any(|channel| queue.channels.contains_key(channel))
        })
    }

    /// Returns true if the caller must stop reading from the socket of this connection, until `take_resumable` returns it.
    pub(crate) fn pause_if_long(&mut self, listener: ListenerId, socket: ConnId) -> bool {
        let is_long = |queue: &&mut Queue| queue.listener == listener && queue.bytes > MAX_BYTES;
        let Some(queue) = self.queues.iter_mut().find(is_long) else { return false };
        queue.paused = Some(socket);
        true
    }

    pub(crate) fn is_paused(&self, listener: ListenerId) -> bool {
        self.queues.iter().any(|queue| queue.listener == listener && queue.paused.is_some())
    }

    pub(crate) fn take_resumable(&mut self) -> Vec<ConnId> {
        std::mem::take(&mut self.resumable)
    }

    /// True if `next_step` returns nothing until `begin_turn` is called.
    pub(crate) fn is_turn_over(&self) -> bool {
        self.work >= WORK_PER_TURN
    }

    /// Called after the worker has served its other clients.
    pub(crate) fn begin_turn(&mut self) {
        self.work = 0;
    }

    /// Returns the next events to deliver; `None` if there are none, or if the turn is over.
    pub(crate) fn next_step(&mut self) -> Option<DeliveryStep> {
        while !self.is_turn_over() {
            let queue = self.queues.front_mut()?;
            if let Some(step) = queue.steps.pop() {
                self.work += WORK_PER_STEP + step.events.iter().map(|it| it.size()).sum::<usize>();
                self.queues.rotate_left(1);
                return Some(step);
            }
            queue.end_round();
            if queue.bytes <= MAX_BYTES {
                self.resumable.extend(queue.paused.take());
            }
            if queue.waiting.is_empty() {
                self.queues.pop_front();
            } else {
                self.work += WORK_PER_RECIPIENT * queue.begin_round();
            }
        }
        None
    }
}

impl Queue {
    fn new(listener: ListenerId) -> Queue {
        Queue {
            listener,
            waiting: VecDeque::new(),
            round: Vec::new(),
            steps: Vec::new(),
            channels: HashMap::default(),
            has_loss: false,
            bytes: 0,
            paused: None,
        }
    }

    fn push(&mut self, pending: Pending) {
        if let ListenerEvent::Notification(notification, _) = &pending.event {
            *self.channels.entry(notification.channel().into()).or_default() += 1;
        }
        self.has_loss |= matches!(pending.event, ListenerEvent::Lost);
        self.bytes += pending.size();
        self.waiting.push_back(Rc::new(pending));
    }

    /// Sorts the oldest events by session, and returns the number of pairs of an event and a session.
    fn begin_round(&mut self) -> usize {
        let mut by_slot: HashMap<u32, Vec<Rc<Pending>>> = HashMap::default();
        let mut pairs = 0;
        let mut bytes = 0;
        // The limit on the bytes keeps the step of a single session within the work of a turn.
        while pairs < MAX_ROUND
            && bytes < WORK_PER_TURN
            && let Some(pending) = self.waiting.pop_front()
        {
            for slot in pending.sessions.iter() {
                by_slot.entry(slot.0).or_default().push(Rc::clone(&pending));
            }
            pairs += pending.sessions.len();
            bytes += pending.size();
            self.round.push(pending);
        }
        self.steps.extend(
            by_slot.into_iter().map(|(slot, events)| DeliveryStep { slot: SessionSlot(slot), events }),
        );
        // A simulation must not depend on the order of a hash table.
        self.steps.sort_unstable_by_key(|step| std::cmp::Reverse(step.slot));
        pairs
    }

    fn end_round(&mut self) {
        for pending in self.round.drain(..) {
            self.bytes -= pending.size();
            if let ListenerEvent::Notification(notification, _) = &pending.event {
                let count =
                    self.channels.get_mut(notification.channel()).expect("each notification is counted");
                *count -= 1;
                if *count == 0 {
                    self.channels.remove(notification.channel());
                }
            }
        }
    }
}

impl Pending {
    fn size(&self) -> usize {
        match &self.event {
            ListenerEvent::Notification(notification, _) => notification.size(),
            _ => size_of::<Pending>(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Notification;
    use super::*;

    const FLOODED: ListenerId = ListenerId(1);
    const QUIET: ListenerId = ListenerId(2);

    fn slots(numbers: std::ops::Range<u32>) -> Rc<Vec<SessionSlot>> {
        Rc::new(numbers.map(SessionSlot).collect())
    }

    /// Adds a notification whose sender is its number.
    fn notify(backlog: &mut Backlog, id: ListenerId, number: i32, length: usize, to: &Rc<Vec<SessionSlot>>) {
        let notification = Rc::new(Notification::new(number, "jobs", &vec![b'x'; length]));
        backlog.push(id, (ListenerEvent::Notification(notification, 0), Rc::clone(to)), 7);
    }

    fn turn(backlog: &mut Backlog) -> Vec<DeliveryStep> {
        backlog.begin_turn();
        std::iter::from_fn(|| backlog.next_step()).collect()
    }

    #[test]
    fn flood_is_delivered_in_order_by_short_turns() {
        for (count, listeners) in [(3000, 1000), (1, 10_000)] {
            let mut backlog = Backlog::default();
            let all = slots(0..listeners);
            for number in 0..count {
                notify(&mut backlog, FLOODED, number, 5, &all);
            }
            let mut next = vec![0; all.len()];
            let mut step_count = 0;
            while backlog.is_turn_over() || step_count == 0 {
                let steps = turn(&mut backlog);
                let events: usize = steps.iter().map(|step| step.events.len()).sum();
                assert!(steps.len() <= 256 && events <= 30_000, "{} steps, {events} events", steps.len());
                step_count += steps.len();
                for step in steps {
                    for event in step.events_for(7) {
                        let ListenerEvent::Notification(notification, _) = event else { panic!() };
                        assert_eq!(notification.sender(), next[step.slot.index()]);
                        next[step.slot.index()] += 1;
                    }
                }
            }
            assert!(next.iter().all(|received| *received == count));
            assert!(step_count <= 30_000, "{step_count}");
            assert!(!backlog.has_notification(FLOODED, ["jobs"].into_iter()));
        }
    }

    #[test]
    fn flood_holds_up_no_other_connection_or_channel() {
        let mut backlog = Backlog::default();
        notify(&mut backlog, FLOODED, 0, 5, &slots(0..1000));
        notify(&mut backlog, QUIET, 0, 5, &slots(1000..1001));
        assert!(turn(&mut backlog).iter().any(|step| step.slot == SessionSlot(1000)));
        assert!(backlog.has_notification(FLOODED, ["mail", "jobs"].into_iter()));
        assert!(!backlog.has_notification(FLOODED, ["mail"].into_iter()));
    }

    #[test]
    fn later_session_in_the_same_slot_gets_nothing() {
        let mut backlog = Backlog::default();
        notify(&mut backlog, FLOODED, 0, 5, &slots(0..1));
        let step = backlog.next_step().unwrap();
        assert_eq!([7, 8].map(|session| step.events_for(session).count()), [1, 0]);
    }

    #[test]
    fn long_backlog_pauses_its_connection_until_it_is_short() {
        let mut backlog = Backlog::default();
        let socket = ConnId::new(3, 0);
        for number in 0..200 {
            assert!(number > 100 || !backlog.pause_if_long(FLOODED, socket));
            notify(&mut backlog, FLOODED, number, 8000, &slots(0..10));
        }
        assert!(backlog.pause_if_long(FLOODED, socket));
        turn(&mut backlog);
        assert_eq!(backlog.take_resumable(), []);
        while backlog.is_turn_over() {
            turn(&mut backlog);
        }
        assert_eq!(backlog.take_resumable(), [socket]);
    }
}
