//! The rows of a result as DataRow messages.
//!
//! A report on 15,000 sessions has 400,000 values. In this form, a worker can keep, send and free them as one block.

use base::wire::{backend, frame};

/// The rows that a client has not received yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncodedRows {
    messages: Vec<u8>,
    /// Position of the next row in `messages`.
    start: usize,
    count: usize,
}

impl EncodedRows {
    /// Encodes each row with `put`, which must append one message.
    pub fn new<R>(rows: impl IntoIterator<Item = R>, put: impl Fn(R, &mut Vec<u8>)) -> EncodedRows {
        let mut encoded = EncodedRows::default();
        for row in rows {
            put(row, &mut encoded.messages);
            encoded.count += 1;
        }
        encoded
    }

    /// Encodes rows whose values have the type `text`. Its text format and its binary format are the same.
    pub fn of_texts(rows: Vec<Vec<String>>) -> EncodedRows {
        EncodedRows::new(rows, |row, out| {
            let values: Vec<Option<&[u8]>> = row.iter().map(|value| Some(value.as_bytes())).collect();
            backend::put_data_row(out, &values);
        })
    }

    /// Returns the number of the remaining rows, and their messages.
    pub fn remaining(&self) -> (usize, &[u8]) {
        (self.count, self.messages.get(self.start..).unwrap_or_default())
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the allocated bytes.
    pub fn memory(&self) -> usize {
        self.messages.capacity()
    }

    /// Moves up to `max_rows` rows to `out`, or all if it is not positive, as an Execute message does. Returns their number.
    pub fn fetch(&mut self, max_rows: i32, out: &mut Vec<u8>) -> usize {
        let (remaining, messages) = self.remaining();
        let count =
            usize::try_from(max_rows).ok().filter(|most| *most > 0).unwrap_or(remaining).min(remaining);
        let length = frame::messages(messages).take(count).map(|(header, _)| header.length).sum();
        out.extend_from_slice(messages.get(..length).unwrap_or_default());
        self.start += length;
        self.count -= count;
        if self.is_empty() {
            *self = EncodedRows::default();
        }
        count
    }
}

#[test]
fn rows_are_fetched_in_parts() {
    let mut rows = EncodedRows::of_texts(["a", "bc", "", "d"].map(|text| vec![text.to_owned()]).into());
    let whole = rows.remaining().1.to_vec();
    let mut out = Vec::new();
    assert_eq!([1, 2, 0, 5].map(|max_rows| rows.fetch(max_rows, &mut out)), [1, 2, 1, 0]);
    assert_eq!((out, rows.memory()), (whole, 0));
}
