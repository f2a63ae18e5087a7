//! Wakes the event loop of the process from the threads of the MQTT client.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::Wake;

use crate::sys::pipe;

/// Sending end.
pub(super) struct Waker(PipeWriter);

impl Waker {
    pub(super) fn wake_up(&self) {
        // If the pipe is full, the loop is woken anyway.
        let _ = (&self.0).write(&[0]);
    }
}

impl Wake for Waker {
    fn wake(self: Arc<Self>) {
        self.wake_up();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.wake_up();
    }
}

/// Receiving end; its descriptor becomes readable.
pub(super) struct WakeReceiver(PipeReader);

/// Creates both ends.
pub(super) fn pair() -> io::Result<(WakeReceiver, Arc<Waker>)> {
    let (reader, writer) = pipe::pipe()?;
    Ok((WakeReceiver(reader.into()), Arc::new(Waker(writer.into()))))
}

impl WakeReceiver {
    /// Drains the descriptor.
    pub(super) fn drain(&mut self) {
        let _ = self.0.read(&mut [0; 4096]);
    }
}

impl AsFd for WakeReceiver {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
