//! Readiness by epoll. rustix makes the system calls without the C library.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::sys::eventfd::{EfdFlags, EventFd};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;

use crate::sys::poller::{Interest, MAX_EVENTS, Readiness};

/// A set of watched descriptors. Create it after the fork.
pub struct Poller {
    epoll: OwnedFd,
    events: Vec<epoll::Event>,
}

impl Poller {
    /// Creates an empty set.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn new() -> io::Result<Poller> {
        Ok(Poller {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            events: Vec::with_capacity(MAX_EVENTS),
        })
    }

    /// Watches a descriptor.
    ///
    /// # Errors
    /// The kernel lacks memory, or cannot watch this kind of file.
    pub fn add(&self, fd: impl AsFd, token: usize, interest: Interest) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, fd, EventData::new_u64(token as u64), flags(interest))?)
    }

    /// Changes what a descriptor is watched for.
    ///
    /// # Errors
    /// It is not watched.
    pub(crate) fn modify(&self, fd: impl AsFd, token: usize, interest: Interest) -> io::Result<()> {
        Ok(epoll::modify(&self.epoll, fd, EventData::new_u64(token as u64), flags(interest))?)
    }

    /// Stops watching a descriptor or a listener.
    ///
    /// # Errors
    /// It is not watched.
    pub fn delete(&mut self, fd: impl AsFd) -> io::Result<()> {
        Ok(epoll::delete(&self.epoll, fd)?)
    }

    /// Watches a listening socket, which each wait reports as long as a client waits. A client wakes only one process.
    ///
    /// # Errors
    /// The kernel lacks memory.
    pub(crate) fn add_listener(&mut self, fd: impl AsFd, token: usize) -> io::Result<()> {
        Ok(epoll::add(
            &self.epoll,
            fd,
            EventData::new_u64(token as u64),
            EventFlags::IN | EventFlags::EXCLUSIVE,
        )?)
    }

    /// Waits for events, at most for `timeout`.
    ///
    /// # Errors
    /// The kernel refuses the wait. A signal only ends it.
    #[inline]
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<impl Iterator<Item = Readiness>> {
        // A timeout too long for the kernel means no timeout.
        let timeout = timeout.and_then(|timeout| timeout.try_into().ok());
        self.events.clear();
        match epoll::wait(&self.epoll, spare_capacity(&mut self.events), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(self.events.iter().map(|event| {
            let flags = event.flags;
            Readiness {
                token: event.data.u64() as usize,
                is_readable: flags.contains(EventFlags::IN),
                is_read_closed: flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR),
                is_writable: flags.intersects(EventFlags::OUT | EventFlags::ERR),
            }
        }))
    }
}

#[inline]
fn flags(interest: Interest) -> EventFlags {
    let readable = EventFlags::ET | EventFlags::IN | EventFlags::RDHUP;
    if interest == Interest::Readable { readable } else { readable | EventFlags::OUT }
}

/// A descriptor that any thread can make readable. Each `wake` is a new event, even without a `reset`.
#[derive(Debug)]
pub struct Wakeup(EventFd);

impl Wakeup {
    /// Creates one that is not readable.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn new() -> io::Result<Wakeup> {
        Ok(Wakeup(EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)?))
    }

    /// Makes it readable. That fails only if the counter is full, and then it is readable anyway.
    pub fn wake(&self) {
        let _ = self.0.write(1);
    }

    /// Makes it unreadable.
    pub fn reset(&self) {
        let _ = self.0.read();
    }
}

impl AsFd for Wakeup {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
