//! HTTP responses: a complete text, or a stream that ends with its sender.

use std::convert::Infallible;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderName, HeaderValue,
    REFERRER_POLICY, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Response, StatusCode};
use tokio::sync::mpsc::Receiver;

use super::connection_limit::{ActiveRequest, MAX_SHORT_BODY};
use crate::rest::{self, ApiError, Asset};
use crate::service::json;

/// Content type of JSON bodies.
pub(super) const JSON: &str = "application/json";

/// Body of a response.
pub(super) struct ResponseBody {
    data: BodyData,
    /// Marks the connection as busy until the body has been sent.
    active_request: Option<ActiveRequest>,
}

enum BodyData {
    Whole(Bytes),
    /// The range of the connection's buffer that is still to be sent.
    Buffered(Range<usize>),
    Stream(Receiver<Bytes>),
}

impl ResponseBody {
    fn whole(bytes: impl Into<Bytes>) -> ResponseBody {
        ResponseBody { data: BodyData::Whole(bytes.into()), active_request: None }
    }

    /// Keeps the connection busy until the end of the body. A long body moves to the connection's buffer, where its memory is counted,
    /// unless all clients share that memory, as with the files of the dashboard.
    pub(super) fn set_active_request(&mut self, busy: ActiveRequest) {
        if let BodyData::Whole(bytes) = &mut self.data
            && bytes.len() > MAX_SHORT_BODY
            && bytes.is_unique()
        {
            let mut buffer = Vec::from(std::mem::take(bytes));
            buffer.shrink_to_fit();
            self.data = BodyData::Buffered(0..buffer.len());
            busy.connection().buffer.replace(buffer);
        }
        self.active_request = Some(busy);
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let ResponseBody { data, active_request } = &mut *self;
        let next = match data {
            BodyData::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            BodyData::Whole(bytes) => Poll::Ready(Some(std::mem::take(bytes))),
            BodyData::Buffered(rest) => {
                Poll::Ready(active_request.as_ref().and_then(|request| next_part(request, rest)))
            }
            BodyData::Stream(receiver) => receiver.poll_recv(cx),
        };
        if let Poll::Ready(None) = next {
            self.active_request = None;
        }
        next.map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.data {
            BodyData::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            BodyData::Buffered(rest) => SizeHint::with_exact(rest.len() as u64),
            BodyData::Stream(_) => SizeHint::new(),
        }
    }
}

/// Copies the start of `rest` from the connection's buffer. A slice would keep the whole body in memory while hyper holds it.
fn next_part(request: &ActiveRequest, rest: &mut Range<usize>) -> Option<Bytes> {
    let part = rest.start..rest.end.min(rest.start + MAX_SHORT_BODY);
    if part.is_empty() {
        return None;
    }
    rest.start = part.end;
    request.connection().buffer.borrow().get(part).map(Bytes::copy_from_slice)
}

/// Response that must not be cached.
pub(super) fn uncached(status: u16, kind: &'static str, bytes: impl Into<Bytes>) -> Response<ResponseBody> {
    build_response(status, kind, "no-store", ResponseBody::whole(bytes))
}

/// Response with an ETag; 304 without a body if the client already has it.
pub(super) fn with_etag(bytes: &Bytes, tag: &str, known: Option<&str>) -> Response<ResponseBody> {
    let has = |known: &str| {
        known.split(',').any(|one| one.trim().trim_start_matches("W/") == tag || one.trim() == "*")
    };
    let (status, bytes) = if known.is_some_and(has) { (304, Bytes::new()) } else { (200, bytes.clone()) };
    let mut response = build_response(status, JSON, "no-cache", ResponseBody::whole(bytes));
    set_header(&mut response, ETAG, tag);
    response
}

/// Response with a file of the dashboard.
pub(super) fn asset(asset: &'static Asset, known: Option<&str>) -> Response<ResponseBody> {
    let tag = format!("\"{:016x}\"", super::tag(asset.bytes));
    let mut response = with_etag(&Bytes::from_static(asset.bytes), &tag, known);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(asset.content_type));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(rest::CONTENT_SECURITY_POLICY));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    response
}

/// Response with an event stream.
pub(super) fn events(receiver: Receiver<Bytes>) -> Response<ResponseBody> {
    build_response(
        200,
        "text/event-stream",
        "no-store",
        ResponseBody { data: BodyData::Stream(receiver), active_request: None },
    )
}

/// Error response.
pub(super) fn error_response(refusal: &ApiError) -> Response<ResponseBody> {
    let mut response = uncached(refusal.status, JSON, json::text(&refusal.body()));
    if let Some(allow) = refusal.allow {
        set_header(&mut response, ALLOW, allow);
    }
    if let Some(seconds) = refusal.retry_after {
        set_header(&mut response, RETRY_AFTER, &seconds.to_string());
    }
    if refusal.status == 401 {
        set_header(&mut response, WWW_AUTHENTICATE, "Bearer realm=\"pgbalancer\"");
    }
    response
}

fn build_response(
    status: u16,
    kind: &'static str,
    cache: &'static str,
    reply: ResponseBody,
) -> Response<ResponseBody> {
    let mut response = Response::new(reply);
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    for (name, value) in [(CONTENT_TYPE, kind), (CACHE_CONTROL, cache), (X_CONTENT_TYPE_OPTIONS, "nosniff")] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn set_header(response: &mut Response<ResponseBody>, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}
