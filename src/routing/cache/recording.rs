//! Assembles a result from the messages that are forwarded to the client.

use base::wire::frame;

/// Bytes of one response up to its ReadyForQuery.
#[derive(Debug)]
pub struct Recording {
    bytes: Vec<u8>,
    /// Offset of the next message.
    next: usize,
    max_size: usize,
}

/// State of the recording.
#[derive(Debug, PartialEq, Eq)]
pub enum RecordingState {
    /// The response is incomplete.
    Incomplete,
    /// The complete response, without its ReadyForQuery.
    Complete(Vec<u8>),
    /// Not cacheable: an error, a notice or other message for this client only, or too large.
    NotCacheable,
}

impl Recording {
    /// Returns the bytes that it keeps.
    pub fn memory(&self) -> usize {
        self.bytes.len()
    }

    /// Starts a recording of at most `most` bytes.
    pub fn new(max_size: usize) -> Recording {
        Recording { bytes: Vec::new(), next: 0, max_size }
    }

    /// Adds bytes that are sent to the client.
    pub fn add(&mut self, bytes: &[u8]) -> RecordingState {
        let available = self.max_size.saturating_add(READY_LENGTH).saturating_sub(self.bytes.len());
        let is_too_large = bytes.len() > available;
        self.bytes.extend_from_slice(bytes.get(..available).unwrap_or(bytes));
        while let Ok(Some(header)) = frame::header(self.bytes.get(self.next..).unwrap_or_default()) {
            match header.kind {
                b'1' | b'2' | b'T' | b'n' | b'D' | b'C' => self.next += header.length,
                b'Z' if self.has_succeeded() => {
                    self.bytes.truncate(self.next);
                    return RecordingState::Complete(std::mem::take(&mut self.bytes));
                }
                b'Z' if self.bytes.len() < self.next + READY_LENGTH => break,
                _ => return RecordingState::NotCacheable,
            }
        }
        if is_too_large { RecordingState::NotCacheable } else { RecordingState::Incomplete }
    }

    /// True if the next message is a ReadyForQuery outside a failed transaction.
    fn has_succeeded(&self) -> bool {
        matches!(self.bytes.get(self.next + frame::HEADER_LENGTH), Some(b'I' | b'T'))
    }
}

/// Length of a ReadyForQuery message.
const READY_LENGTH: usize = 6;

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER: &[u8] = b"T\0\0\0\x06\0\0D\0\0\0\x06\0\0C\0\0\0\x0dSELECT 1\0";
    const READY_IDLE: &[u8] = b"Z\0\0\0\x05I";

    fn add(most: usize, size: usize, bytes: &[u8]) -> RecordingState {
        let mut recording = Recording::new(most);
        let seen = bytes
            .chunks(size)
            .map(|chunk| recording.add(chunk))
            .find(|seen| *seen != RecordingState::Incomplete);
        seen.unwrap_or(RecordingState::Incomplete)
    }

    #[test]
    fn response_is_complete_at_ready_for_query() {
        for size in 1..40 {
            assert_eq!(
                add(100, size, &[ANSWER, READY_IDLE].concat()),
                RecordingState::Complete(ANSWER.to_vec()),
                "{size}"
            );
            assert_eq!(add(100, size, ANSWER), RecordingState::Incomplete);
        }
        let behind = [ANSWER, READY_IDLE, b"T and more"].concat();
        assert_eq!(add(ANSWER.len(), 100, &behind), RecordingState::Complete(ANSWER.to_vec()));
    }

    #[test]
    fn uncacheable_responses_are_discarded() {
        assert_eq!(
            add(ANSWER.len() - 1, 100, &[ANSWER, READY_IDLE].concat()),
            RecordingState::NotCacheable,
            "too large"
        );
        assert_eq!(add(100, 100, b"E\0\0\0\x05\0"), RecordingState::NotCacheable, "an error");
        assert_eq!(
            add(100, 3, &[ANSWER, b"N\0\0\0\x05\0"].concat()),
            RecordingState::NotCacheable,
            "a notice"
        );
        assert_eq!(
            add(100, 3, &[ANSWER, b"Z\0\0\0\x05E"].concat()),
            RecordingState::NotCacheable,
            "in a failed transaction"
        );
    }
}
