//! Resumes sessions in a later turn of the event loop: after a job of a parser process or a thread, or after their time slice.
//! The delivery of many notifications continues in the same way.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, Sender, channel};

use super::Worker;
use crate::session::SessionEvent;
use base::net::Waker;
use base::types::SessionSlot;

/// Slots and numbers of the sessions that can continue.
pub(super) struct Resumptions {
    waker: Waker,
    sender: Sender<(SessionSlot, u64)>,
    receiver: Receiver<(SessionSlot, u64)>,
}

impl Resumptions {
    pub(super) fn new(waker: Waker) -> Resumptions {
        let (sender, receiver) = channel();
        Resumptions { waker, sender, receiver }
    }

    /// Has `resume_sessions` called in the next turn.
    pub(super) fn wake(&self) {
        self.waker.wake();
    }

    /// Returns a function with which any thread can resume the session.
    pub(super) fn callback(&self, slot: SessionSlot, number: u64) -> impl FnOnce() + Send + use<> {
        let sender = self.sender.clone();
        let waker = self.waker.clone();
        move || {
            // Fails only at the end of the process.
            let _ = sender.send((slot, number));
            waker.wake();
        }
    }
}

impl Worker {
    /// Resumes each of the sessions once, and the delivery of notifications.
    pub(super) fn resume_sessions(&mut self) {
        self.sessions.resume_notifications(&mut self.net);
        for (slot, number) in self.resumptions.receiver.try_iter().collect::<BTreeSet<_>>() {
            if self.sessions.has_session(slot, number) {
                self.with_session(slot, |session, ctx| session.on_event(ctx, SessionEvent::Resumed));
            }
        }
    }
}
