//! Polls descriptors other than connections: listening sockets, signals, the supervisor.
//!
//! Poll requests are single-shot and repeated before the next wait. The kernel wakes one of the processes
//! that poll a listening socket, and that process accepts the client itself; so no client is accepted before
//! there is a slot for it.

use super::*;

/// First request numbers of listening sockets and other descriptors. Lower numbers are connections.
const FIRST_LISTENER: u32 = 1 << 30;
const FIRST_WATCHED: u32 = 1 << 31;

pub(super) struct PolledListener {
    listener: Listener,
    is_polling: bool,
}

impl PolledListener {
    pub(super) fn new(listener: Listener) -> PolledListener {
        PolledListener { listener, is_polling: false }
    }
}

pub(super) struct PolledFd {
    fd: RawFd,
    number: usize,
    waker: Option<Waker>,
    is_polling: bool,
}

impl Uring {
    pub(in crate::base::net) fn watch(&mut self, fd: RawFd, number: usize) {
        self.poll_fds.push(PolledFd { fd, number, waker: None, is_polling: false });
    }

    pub(in crate::base::net) fn watch_waker(&mut self, waker: Waker, number: usize) {
        let fd = waker.as_fd().as_raw_fd();
        self.poll_fds.push(PolledFd { fd, number, waker: Some(waker), is_polling: false });
    }

    pub(in crate::base::net) fn listen(&mut self, on: bool) -> io::Result<()> {
        if on != self.listening {
            self.listening = on;
            if !on {
                for (number, polled) in self.listeners.iter().enumerate() {
                    if polled.is_polling {
                        self.ring.cancel(Kind::Ready, FIRST_LISTENER + number as u32)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Closes the listening sockets. Their poll requests are cancelled first, since they would keep them
    /// open.
    pub(in crate::base::net) fn stop_listening(&mut self) {
        if let Err(e) = self.listen(false).and_then(|()| self.ring.enter(Some(Duration::ZERO))) {
            crate::log!(Warning, "could not stop waiting for clients: {}", e);
        }
        self.listeners.clear();
    }

    pub(in crate::base::net) fn has_waiting_client(&self) -> bool {
        self.listeners.iter().any(|polled| polled.listener.has_waiting_client())
    }

    pub(in crate::base::net) fn accept(&mut self, listener: usize) -> io::Result<Option<(Socket, Peer)>> {
        let Some(polled) = self.listeners.get(listener) else { return Ok(None) };
        polled.listener.accept()
    }

    /// Repeats the poll requests that have completed.
    pub(super) fn repeat_polls(&mut self) -> io::Result<()> {
        if self.listening {
            for (number, polled) in
                self.listeners.iter_mut().enumerate().filter(|(_, polled)| !polled.is_polling)
            {
                self.ring.poll_ready(
                    polled.listener.as_fd().as_raw_fd(),
                    FIRST_LISTENER + number as u32,
                    false,
                    true,
                )?;
                polled.is_polling = true;
            }
        }
        for (at, watch) in self.poll_fds.iter_mut().enumerate().filter(|(_, watch)| !watch.is_polling) {
            self.ring.poll_ready(watch.fd, FIRST_WATCHED + at as u32, false, false)?;
            watch.is_polling = true;
        }
        Ok(())
    }

    pub(in crate::base::net) fn check_listeners(&mut self) {
        self.pending.extend((0..self.listeners.len()).map(Event::Incoming));
    }

    pub(super) fn on_poll_completed(&mut self, number: u32, result: io::Result<()>) -> Option<Event> {
        if let Some(watch) =
            number.checked_sub(FIRST_WATCHED).and_then(|at| self.poll_fds.get_mut(at as usize))
        {
            watch.is_polling = false;
            if let Some(waker) = &watch.waker {
                waker.reset();
            }
            return result.is_ok().then_some(Event::Watched(watch.number));
        }
        if (FIRST_LISTENER..FIRST_WATCHED).contains(&number) {
            let at = (number - FIRST_LISTENER) as usize;
            let polled = self.listeners.get_mut(at)?;
            polled.is_polling = false;
            // Reported even if this process no longer accepts clients, because the kernel has told no other
            // process of this client. A cancelled poll may have swallowed the notification, so the listener
            // is checked.
            let must_report = result.is_ok() || (!self.listening && polled.listener.has_waiting_client());
            return must_report.then_some(Event::Incoming(at));
        }
        self.on_connected(number)
    }
}
