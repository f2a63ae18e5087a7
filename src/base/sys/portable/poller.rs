//! Readiness by mio, which uses kqueue on macOS.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Poll, Token};

use crate::sys::poller::{Interest, MAX_EVENTS, Readiness};

/// A set of watched descriptors. Create it after the fork.
pub struct Poller {
    poll: Poll,
    events: Events,
    listeners: Vec<(RawFd, Token)>,
}

impl Poller {
    /// Creates an empty set.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn new() -> io::Result<Poller> {
        Ok(Poller { poll: Poll::new()?, events: Events::with_capacity(MAX_EVENTS), listeners: Vec::new() })
    }

    /// Watches a descriptor.
    ///
    /// # Errors
    /// The kernel lacks memory, or cannot watch this kind of file.
    pub fn add(&self, fd: impl AsFd, token: usize, interest: Interest) -> io::Result<()> {
        self.poll.registry().register(&mut SourceFd(&fd.as_fd().as_raw_fd()), Token(token), convert(interest))
    }

    /// Changes what a descriptor is watched for.
    ///
    /// # Errors
    /// It is not watched.
    pub(crate) fn modify(&self, fd: impl AsFd, token: usize, interest: Interest) -> io::Result<()> {
        self.poll.registry().reregister(
            &mut SourceFd(&fd.as_fd().as_raw_fd()),
            Token(token),
            convert(interest),
        )
    }

    /// Stops watching a descriptor or a listener.
    ///
    /// # Errors
    /// It is not watched.
    pub fn delete(&mut self, fd: impl AsFd) -> io::Result<()> {
        let fd = fd.as_fd().as_raw_fd();
        self.listeners.retain(|(listener, _)| *listener != fd);
        self.poll.registry().deregister(&mut SourceFd(&fd))
    }

    /// Watches a listening socket, which each wait reports as long as a client waits. A client wakes all processes.
    ///
    /// # Errors
    /// The kernel lacks memory.
    pub(crate) fn add_listener(&mut self, fd: impl AsFd, token: usize) -> io::Result<()> {
        self.add(&fd, token, Interest::Readable)?;
        self.listeners.push((fd.as_fd().as_raw_fd(), Token(token)));
        Ok(())
    }

    /// Waits for events, at most for `timeout`.
    ///
    /// # Errors
    /// The kernel refuses the wait. A signal only ends it.
    #[inline]
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<impl Iterator<Item = Readiness>> {
        // mio reports only changes. A new registration reports the clients that were left after the last event.
        for (fd, token) in &self.listeners {
            if self.events.iter().any(|event| event.token() == *token) {
                self.poll.registry().reregister(&mut SourceFd(fd), *token, mio::Interest::READABLE)?;
            }
        }
        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() == ErrorKind::Interrupted => self.events.clear(),
            other => other?,
        }
        Ok(self.events.iter().map(|event| Readiness {
            token: event.token().0,
            is_readable: event.is_readable(),
            is_read_closed: event.is_read_closed() || event.is_error(),
            is_writable: event.is_writable() || event.is_error(),
        }))
    }
}

fn convert(interest: Interest) -> mio::Interest {
    match interest {
        Interest::Readable => mio::Interest::READABLE,
        Interest::ReadableOrWritable => mio::Interest::READABLE | mio::Interest::WRITABLE,
    }
}

/// A pair of sockets that any thread, and a signal handler, can make readable. Each `wake` is a new event.
#[derive(Debug)]
pub struct Wakeup {
    reader: UnixStream,
    writer: UnixStream,
}

impl Wakeup {
    /// Creates an empty pair.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn new() -> io::Result<Wakeup> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Wakeup { reader, writer })
    }

    /// Writes a byte. A full socket is emptied first, because only a write causes an event.
    pub fn wake(&self) {
        while (&self.writer).write(&[0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            self.reset();
        }
    }

    /// Reads all bytes.
    pub fn reset(&self) {
        while matches!((&self.reader).read(&mut [0; 256]), Ok(256)) {}
    }
}

impl AsFd for Wakeup {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.as_fd()
    }
}
