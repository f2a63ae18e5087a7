//! Traces of statements for OpenTelemetry: sampling, and a queue to the thread that sends them.
//!
//! The event loop of a worker only copies the text of a sampled statement. If the queue is full, spans are dropped
//! and counted.

mod otlp;
mod parent;
mod sender;

use std::cell::Cell;
use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use memchr::memmem::Finder;

use base::sys::{clock, random};
use base::types::NodeId;
use sender::Exporter;
use sql::ParsedQuery;
use state::config::Config;
use state::shm::Segment;

/// Maximum number of spans that wait for the thread.
const QUEUE_LENGTH: usize = 2048;

/// Maximum length of a statement in a span, in bytes.
const MAX_TEXT: usize = 4096;

/// Time limit for sending the last spans before the process exits.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Traces the statements of a worker.
pub struct Tracer {
    sample_rate: f64,
    /// Number of statements before the next sampled one.
    skipped: Cell<u64>,
    parent_finder: Finder<'static>,
    queue: SyncSender<Box<Span>>,
    /// Disconnected when the thread has ended.
    thread: Receiver<()>,
    segment: Segment,
}

/// A traced statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Span {
    trace_id: u128,
    id: u64,
    /// Span of the client that contains this one; 0: none.
    parent_id: u64,
    /// Empty if the statement was not parsed.
    text: Vec<u8>,
    user: String,
    database: String,
    /// Number of the routing rule that has decided.
    rule: u8,
    node: NodeId,
    /// SQLSTATE of the error; empty after success.
    error_code: String,
    /// Start and end (Unix nanoseconds).
    time: (u128, u128),
}

impl Span {
    /// Records that the statement has failed.
    pub fn set_error(&mut self, code: &[u8]) {
        self.error_code = String::from_utf8_lossy(code).into_owned();
    }
}

impl Tracer {
    /// Starts the thread that sends the spans; `None` if `otlp_endpoint` is empty.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn new(config: &Config, segment: Segment) -> io::Result<Option<Tracer>> {
        if config.otlp_endpoint.is_empty() {
            return Ok(None);
        }
        let (queue, spans) = mpsc::sync_channel(QUEUE_LENGTH);
        let (running, thread) = mpsc::channel::<()>();
        let mut exporter = Exporter::new(config, segment);
        std::thread::Builder::new().name("traces".to_owned()).spawn(move || {
            exporter.run(&spans);
            drop(running);
        })?;
        let sample_rate = config.otlp_sample_rate;
        let skipped = Cell::new(draw_gap(sample_rate));
        let parent_finder = Finder::new(parent::KEY);
        Ok(Some(Tracer { sample_rate, skipped, parent_finder, queue, thread, segment }))
    }

    /// Returns a span if the statement is to be traced: if the client traces it, or at random. `query`: the parse result of
    /// `text`, if there is one.
    #[inline(never)]
    pub fn begin(
        &self,
        text: &[u8],
        query: Option<&ParsedQuery>,
        user: &str,
        database: &str,
        rule: u8,
    ) -> Option<Box<Span>> {
        let parent = if self.parent_finder.find(text).is_some() { parent::find(text) } else { None };
        let is_sampled = parent.as_ref().map_or_else(|| self.is_drawn(), |parent| parent.is_sampled);
        if !is_sampled {
            return None;
        }
        let (trace_id, parent_id) = parent.map_or_else(
            || ((u128::from(random_id()) << 64) | u128::from(random_id()), 0),
            |parent| (parent.trace_id, parent.span_id),
        );
        // Literals are recognised by their quotes. In a text that the grammar has not accepted, these may be missing or
        // misplaced, and then any word may be a secret.
        let text = if query.is_some_and(ParsedQuery::is_parsed) { text } else { &[] };
        Some(Box::new(Span {
            trace_id,
            id: random_id(),
            parent_id,
            text: text.get(..MAX_TEXT).unwrap_or(text).to_vec(),
            user: user.to_owned(),
            database: database.to_owned(),
            rule,
            ..Span::default()
        }))
    }

    /// Queues the span of a statement that has ended now.
    #[inline(never)]
    pub fn end(&self, span: &Span, node: NodeId, duration: Duration) {
        let ended_at = clock::since_epoch().as_nanos();
        let time = (ended_at.saturating_sub(duration.as_nanos()), ended_at);
        if self.queue.try_send(Box::new(Span { node, time, ..span.clone() })).is_err() {
            self.segment.failures.count_spans(0, 1);
        }
    }

    /// Sends the queued spans, up to a time limit.
    pub fn finish(self) {
        drop(self.queue);
        // An error: the thread has ended.
        let _ = self.thread.recv_timeout(FINISH_TIMEOUT);
    }

    fn is_drawn(&self) -> bool {
        match self.skipped.get() {
            0 => {
                self.skipped.set(draw_gap(self.sample_rate));
                true
            }
            left => {
                self.skipped.set(left - 1);
                false
            }
        }
    }
}

/// Returns the number of statements before the next sampled one. Drawing it once is cheaper than a random number for
/// each statement.
fn draw_gap(rate: f64) -> u64 {
    match rate {
        0.0 => u64::MAX,
        rate if rate >= 1.0 => 0,
        // Never 0, so the logarithm is finite.
        rate => {
            let uniform = 1.0 - base::sys::random::fraction(random_id());
            (uniform.ln() / (-rate).ln_1p()) as u64
        }
    }
}

/// Returns a random ID, never 0.
fn random_id() -> u64 {
    let mut bytes = [0; 8];
    random::fill(&mut bytes);
    u64::from_ne_bytes(bytes).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Sizes;

    fn tracer(sample_rate: f64) -> (Tracer, Receiver<Box<Span>>) {
        let (queue, spans) = mpsc::sync_channel(2);
        let segment = Segment::create(Sizes::default()).unwrap();
        let parent_finder = Finder::new(parent::KEY);
        let thread = mpsc::channel().1;
        let skipped = Cell::new(draw_gap(sample_rate));
        (Tracer { sample_rate, skipped, parent_finder, queue, thread, segment }, spans)
    }

    #[test]
    fn share_of_sampled_statements_is_that_of_the_configuration() {
        for (rate, expected) in [(0.0, 0..=0), (0.1, 800..=1200), (1.0, 10_000..=10_000)] {
            let (tracer, _spans) = tracer(rate);
            let mut sampled = 0;
            for _ in 0..10_000 {
                let span = tracer.begin(b"SELECT 1", None, "", "", 0);
                if span.is_some() {
                    sampled += 1;
                }
            }
            assert!(expected.contains(&sampled), "{rate}: {sampled}");
        }
    }

    #[test]
    fn client_decides_whether_its_trace_is_continued() {
        let (tracer, spans) = tracer(0.0);
        let statement = |flags: &str| {
            format!("SELECT 1 /*traceparent='00-{:032x}-{:016x}-{flags}'*/", 0xabc, 0xd).into_bytes()
        };
        assert_eq!(tracer.begin(&statement("00"), None, "ann", "db", 3), None);
        let span = tracer.begin(&statement("01"), None, "ann", "db", 3).unwrap();
        assert_eq!((span.trace_id, span.parent_id), (0xabc, 0xd));
        for _ in 0..3 {
            tracer.end(&span, 2, Duration::from_millis(5));
        }
        let sent = spans.recv().unwrap();
        assert_eq!((sent.node, sent.time.1 - sent.time.0), (2, 5_000_000));
        assert_eq!(tracer.segment.failures.spans(), (0, 1), "the queue has two places");
    }
}
