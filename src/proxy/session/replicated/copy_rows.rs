//! Appends the values of added columns to the rows of a COPY. Pure: data of the client in, data for all nodes
//! out.

use std::fmt::Write;

use base::sys::random;
use sql::{AddedValue, CopyAdditions, RowFormat};

/// Rows of a COPY in progress.
pub(super) struct CopyRows {
    format: RowFormat,
    /// Values to append; `None`: a new UUID for each row.
    values: Vec<Option<String>>,
    /// Names to append to the header, until it has passed.
    header: Option<Vec<String>>,
    /// Bytes of the current row so far, and its first ones.
    length: usize,
    start: [u8; 2],
    /// The next byte is escaped.
    is_escaped: bool,
    /// The position is inside of a quoted CSV value.
    is_quoted: bool,
    /// A carriage return was received, which may belong to a line end.
    has_return: bool,
}

impl CopyRows {
    /// `answers`: the values of the expressions.
    pub(super) fn new(copy: &CopyAdditions, answers: &[&str]) -> CopyRows {
        let mut answers = answers.iter();
        let value = |(_, value): &(String, AddedValue)| match value {
            AddedValue::Expression(_) => answers.next().map(|answer| (*answer).to_owned()),
            AddedValue::Uuid => None,
        };
        let values = copy.columns.iter().map(value).collect();
        let names = copy.columns.iter().map(|(name, _)| name.clone()).collect();
        CopyRows {
            format: copy.format,
            values,
            header: copy.format.has_header.then_some(names),
            length: 0,
            start: [0; 2],
            is_escaped: false,
            is_quoted: false,
            has_return: false,
        }
    }

    /// Returns this data with the values at the end of each row.
    pub(super) fn extend(&mut self, data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len() * 2);
        for byte in data {
            self.add(*byte, &mut out);
        }
        out
    }

    /// Returns the end of the last row, if it has no line end.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        if self.length > 0 || self.has_return {
            self.end_row(&mut out);
        }
        out
    }

    fn add(&mut self, byte: u8, out: &mut Vec<u8>) {
        let is_data = std::mem::take(&mut self.is_escaped) || self.is_quoted;
        if std::mem::take(&mut self.has_return) {
            self.end_row(out);
            out.push(b'\r');
            if byte == b'\n' {
                return out.push(byte);
            }
        }
        match byte {
            b'\n' if !is_data => {
                self.end_row(out);
                return out.push(byte);
            }
            b'\r' if !is_data => {
                self.has_return = true;
                return;
            }
            b'\\' if !is_data && !self.format.is_csv => self.is_escaped = true,
            b'"' if self.format.is_csv => self.is_quoted = !self.is_quoted,
            _ => {}
        }
        if let Some(start) = self.start.get_mut(self.length) {
            *start = byte;
        }
        self.length += 1;
        out.push(byte);
    }

    fn end_row(&mut self, out: &mut Vec<u8>) {
        let is_end_marker = self.length == 2 && self.start == *b"\\.";
        self.length = 0;
        if is_end_marker {
            return;
        }
        if let Some(names) = self.header.take() {
            for name in names.iter() {
                self.put(name, out);
            }
            return;
        }
        for value in &self.values {
            match value {
                Some(value) => self.put(value, out),
                None => self.put(&random_uuid(), out),
            }
        }
    }

    /// Appends the delimiter and a value.
    fn put(&self, value: &str, out: &mut Vec<u8>) {
        out.push(self.format.delimiter);
        if self.format.is_csv {
            out.extend_from_slice(format!("\"{}\"", value.replace('"', "\"\"")).as_bytes());
            return;
        }
        for byte in value.bytes() {
            match byte {
                b'\n' => out.extend_from_slice(b"\\n"),
                b'\r' => out.extend_from_slice(b"\\r"),
                byte => {
                    if byte == b'\\' || byte == self.format.delimiter {
                        out.push(b'\\');
                    }
                    out.push(byte);
                }
            }
        }
    }
}

/// Returns a random UUID (version 4).
fn random_uuid() -> String {
    let mut bytes = [0; 16];
    random::fill(&mut bytes);
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(is_csv: bool, has_header: bool) -> CopyRows {
        let format = RowFormat { is_csv, delimiter: if is_csv { b',' } else { b'\t' }, has_header };
        let columns = vec![("at".to_owned(), AddedValue::Expression("now()".to_owned()))];
        CopyRows::new(&CopyAdditions { text: String::new(), format, columns }, &["a\tb"])
    }

    #[test]
    fn values_are_appended_to_each_row() {
        for (is_csv, has_header, data, expected) in [
            (false, false, "1\n\\\n2\r\n3", "1\ta\\\tb\n\\\n2\ta\\\tb\r\n3\ta\\\tb"),
            (false, false, "1\n\\.\n", "1\ta\\\tb\n\\.\n"),
            (false, false, "", ""),
            (true, true, "n\n1\n\"x\n\"\"\"\n", "n,\"at\"\n1,\"a\tb\"\n\"x\n\"\"\",\"a\tb\"\n"),
        ] {
            for size in 1..=data.len().max(1) {
                let mut rows = rows(is_csv, has_header);
                let mut out: Vec<u8> =
                    data.as_bytes().chunks(size).flat_map(|part| rows.extend(part)).collect();
                out.extend(rows.finish());
                assert_eq!(String::from_utf8(out).unwrap(), expected, "{size}");
            }
        }
        let uuid = random_uuid();
        assert!(uuid.len() == 32 && uuid.as_bytes()[12] == b'4' && uuid != random_uuid());
    }
}
