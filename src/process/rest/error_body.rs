//! Adds a JSON body to the 4xx responses that hyper sends itself, without calling the service, when it cannot
//! parse a request head.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connection::{MAX_HEAD_LENGTH, MAX_HEADERS};
use super::reply;
use crate::api::rest::ApiError;

/// Found only in hyper's own responses; all others have a content type.
const NO_BODY: &str = "content-length: 0\r\n";

/// Upper limit for the length of these responses.
const MAX_BARE_LENGTH: usize = 1024;

/// Stream that adds a body to hyper's error responses.
pub(super) struct ErrorBodyStream<S> {
    socket: S,
    /// Replacement of the response being written, and the number of bytes already written.
    replacement: Option<(Vec<u8>, usize)>,
}

impl<S> ErrorBodyStream<S> {
    pub(super) fn new(socket: S) -> ErrorBodyStream<S> {
        ErrorBodyStream { socket, replacement: None }
    }
}

/// Returns the response with a body if `bytes` is one of hyper's error responses.
fn with_error_body(bytes: &[u8]) -> Option<Vec<u8>> {
    let text = Some(bytes).filter(|bytes| bytes.len() <= MAX_BARE_LENGTH)?;
    let text = std::str::from_utf8(text).ok()?;
    let status: u16 = text.strip_prefix("HTTP/1.")?.get(2..5)?.parse().ok()?;
    let head = text.strip_suffix("\r\n").filter(|head| head.ends_with("\r\n"))?;
    if !(400..500).contains(&status) || head.contains("\r\n\r\n") || !head.contains(NO_BODY) {
        return None;
    }
    let message = match status {
        431 => format!(
            "the request head is longer than {MAX_HEAD_LENGTH} bytes or has more than {MAX_HEADERS} fields"
        ),
        414 => "the path is too long".to_owned(),
        _ => "not a valid HTTP/1.1 request".to_owned(),
    };
    let body = reply::error_body(&ApiError::new(status, message));
    let fields: String =
        reply::fields(reply::JSON, "no-store").map(|(name, value)| format!("{name}: {value}\r\n")).concat();
    let length = format!("content-length: {}\r\n", body.len());
    let head = head.replacen(NO_BODY, &format!("{fields}{length}"), 1);
    Some([head.as_bytes(), b"\r\n", &body].concat())
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ErrorBodyStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let ErrorBodyStream { socket, replacement } = self.get_mut();
        if replacement.is_none() {
            *replacement = with_error_body(bytes).map(|text| (text, 0));
        }
        let Some((text, wrote)) = replacement else { return Pin::new(socket).poll_write(cx, bytes) };
        while let Some(rest) = text.get(*wrote..).filter(|rest| !rest.is_empty()) {
            match ready!(Pin::new(&mut *socket).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                more => *wrote += more,
            }
        }
        *replacement = None;
        Poll::Ready(Ok(bytes.len()))
    }

    /// Several pieces are a head with a body, so only a single piece can be an error response of hyper.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match pieces {
            [] => Poll::Ready(Ok(0)),
            [piece] => self.poll_write(cx, piece),
            _ => Pin::new(&mut self.socket).poll_write_vectored(cx, pieces),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ErrorBodyStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const BARE: &str = "HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\n\
                        date: Sat, 28 Nov 2026 02:02:25 GMT\r\n\r\n";

    #[test]
    fn only_errors_without_body_are_replaced() {
        let text = String::from_utf8(with_error_body(BARE.as_bytes()).unwrap()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(
            head.starts_with("HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\n"),
            "{head}"
        );
        assert!(head.contains(&format!("content-length: {}\r\n", body.len())), "{head}");
        assert!(head.contains("content-type: application/json\r\n") && head.contains("\r\ndate: "), "{head}");
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!((&body["status"], &body["error"]), (&431.into(), &"Head too large".into()));
        for other in [
            "HTTP/1.1 100 Continue\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 404 Not Found\r\ncontent-type: application/json\r\ncontent-length: 2\r\n\r\n{}",
            "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\nHTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 4",
            "x",
            "",
        ] {
            assert_eq!(with_error_body(other.as_bytes()), None, "{other}");
        }
        assert_eq!(with_error_body(&[0xff; 9]), None);
    }

    #[test]
    fn replacement_is_complete_after_partial_writes() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (ours, mut theirs) = tokio::io::duplex(7);
            let mut socket = ErrorBodyStream::new(ours);
            let write = async {
                socket.write_all(BARE.as_bytes()).await.unwrap();
                socket.write_all(b"more").await.unwrap();
                drop(socket);
            };
            let mut got = Vec::new();
            let (_, read) = tokio::join!(write, theirs.read_to_end(&mut got));
            read.unwrap();
            assert_eq!(got, [&with_error_body(BARE.as_bytes()).unwrap()[..], b"more"].concat());
        });
    }
}
