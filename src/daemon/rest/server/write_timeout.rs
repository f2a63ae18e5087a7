//! Stream with a write timeout. While its client does not read, the connection may also be displaced.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::connection_limit::{ClientWait, HttpConnection};

/// Maximum time in which a client reads nothing of a pending answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct WriteTimeout<S> {
    socket: S,
    /// Write timeout; runs only while a write is pending.
    limit: Pin<Box<Sleep>>,
    connection: Rc<HttpConnection>,
    /// Set while a write is pending.
    wait: Option<ClientWait>,
}

impl<S> WriteTimeout<S> {
    pub(super) fn new(socket: S, connection: &Rc<HttpConnection>) -> WriteTimeout<S> {
        WriteTimeout {
            socket,
            limit: Box::pin(sleep(WRITE_TIMEOUT)),
            connection: Rc::clone(connection),
            wait: None,
        }
    }

    /// Returns an error if a write has been pending for too long.
    fn check_timeout<T>(&mut self, cx: &mut Context<'_>, wrote: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.wait = None;
            return wrote;
        }
        if self.wait.is_none() {
            self.wait = Some(ClientWait::new(&self.connection));
            self.limit.as_mut().reset(Instant::now() + WRITE_TIMEOUT);
        }
        ready!(self.limit.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.check_timeout(cx, wrote)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.socket).poll_write_vectored(cx, pieces);
        self.check_timeout(cx, wrote)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        self.check_timeout(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::ConnectionLimit;
    use super::*;

    #[test]
    fn write_times_out_if_client_does_not_read() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
            let mut patient = WriteTimeout::new(ours, &ConnectionLimit::default().add(None).unwrap());
            let mut wrote = 0;
            let mut has_waited = false;
            // Fills the socket; the timeout starts only then.
            let end = std::future::poll_fn(|cx| {
                loop {
                    match Pin::new(&mut patient).poll_write(cx, &[0; 65536]) {
                        Poll::Ready(Ok(count)) => wrote += count,
                        Poll::Ready(Err(error)) => return Poll::Ready(error.kind()),
                        Poll::Pending if has_waited => return Poll::Pending,
                        Poll::Pending => {
                            assert!(patient.wait.is_some() && patient.limit.deadline() > Instant::now());
                            patient.limit.as_mut().reset(Instant::now());
                            has_waited = true;
                        }
                    }
                }
            });
            assert_eq!(end.await, io::ErrorKind::TimedOut);
            assert!(wrote > 0);
            drop(theirs);
        });
    }
}
