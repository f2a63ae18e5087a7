//! Reads all parameters of a Bind message, and adds further ones without a copy of the client's values, which may be large.

use std::ops::Range;

use super::frame::HEADER_LENGTH;
use super::read::Reader;
use super::{ParseError, frontend, write};

/// The parameters of a Bind message.
pub struct BoundValues<'a> {
    portal: &'a [u8],
    statement: &'a [u8],
    /// No format (all values are text), one for all values, or one for each.
    formats: Vec<u16>,
    values: Vec<Option<&'a [u8]>>,
    /// Position of the values in the message.
    position: Range<usize>,
    message_length: usize,
}

/// Bytes that replace a part of a message.
pub struct Edit {
    pub range: Range<usize>,
    pub bytes: Vec<u8>,
}

impl<'a> BoundValues<'a> {
    /// Parses the body of a Bind message.
    ///
    /// # Errors
    /// The body is malformed, or ends within its values.
    pub fn parse(body: &'a [u8]) -> Result<BoundValues<'a>, ParseError> {
        let mut reader = Reader::new("Bind", body);
        let portal = reader.string()?;
        let statement = reader.string()?;
        let formats = (0..reader.u16()?).map(|_| reader.u16()).collect::<Result<Vec<u16>, _>>()?;
        let values = (0..reader.u16()?).map(|_| reader.value()).collect::<Result<Vec<_>, _>>()?;
        if formats.len() > 1 && formats.len() != values.len() {
            return Err(reader.invalid("its formats do not match its values"));
        }
        let message_length = HEADER_LENGTH + body.len();
        let end = message_length - reader.rest().len();
        let length: usize = values.iter().map(|value| 4 + value.map_or(0, <[u8]>::len)).sum();
        Ok(BoundValues { portal, statement, formats, values, position: end - length..end, message_length })
    }

    /// Returns the parameter with this number, from 1, and whether it is binary. `None`: it is NULL or missing.
    pub fn get(&self, number: u16) -> Option<(&'a [u8], bool)> {
        let at = usize::from(number).checked_sub(1)?;
        let value = (*self.values.get(at)?)?;
        Some((value, self.format(at) == 1))
    }

    fn format(&self, at: usize) -> u16 {
        let format = if self.formats.len() == 1 { self.formats.first() } else { self.formats.get(at) };
        format.copied().unwrap_or(0)
    }

    /// Returns the edits that append parameters in text format, if the message begins at `start` in its buffer.
    pub fn additions(&self, start: usize, more: &[Option<&str>]) -> [Edit; 2] {
        let mut added = Vec::new();
        for value in more {
            write::value(&mut added, value.map(str::as_bytes));
        }

        let count = self.values.len() + more.len();
        let mut head = vec![frontend::BIND, 0, 0, 0, 0];
        write::string(&mut head, self.portal);
        write::string(&mut head, self.statement);
        write::count(&mut head, count);
        for at in 0..count {
            let format = if at < self.values.len() { self.format(at) } else { 0 };
            head.extend_from_slice(&format.to_be_bytes());
        }
        write::count(&mut head, count);
        // The length word does not count the type byte.
        let length = head.len() + (self.message_length - self.position.start) + added.len() - 1;
        head[1..HEADER_LENGTH].copy_from_slice(&i32::try_from(length).unwrap_or(i32::MAX).to_be_bytes());

        let end = start + self.position.end;
        [
            Edit { range: start..start + self.position.start, bytes: head },
            Edit { range: end..end, bytes: added },
        ]
    }
}

/// Applies edits in place, and moves each byte at most once. The edits must be in order, and none may shorten the buffer.
pub fn apply_edits(buffer: &mut Vec<u8>, edits: &[Edit]) {
    let mut growth: usize = edits.iter().map(|edit| edit.bytes.len() - edit.range.len()).sum();
    let mut end = buffer.len();
    buffer.resize(end + growth, 0);
    for Edit { range, bytes } in edits.iter().rev() {
        let new_end = range.end + growth;
        buffer.copy_within(range.end..end, new_end);
        buffer[new_end - bytes.len()..new_end].copy_from_slice(bytes);
        growth -= bytes.len() - range.len();
        end = range.start;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(parameters: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        frontend::put_bind_raw(&mut out, b"s", parameters);
        out
    }

    #[test]
    fn parameters_are_added_to_each_message_of_a_buffer() {
        // One format for two values, of which one is NULL; and no values. The last bytes are the formats of the result.
        let binary = bind(b"\0\x01\0\x01\0\x02\0\0\0\x01a\xff\xff\xff\xff\0\x01\0\x01");
        let empty = bind(b"\0\0\0\0\0\0");
        let first = BoundValues::parse(&binary[HEADER_LENGTH..]).unwrap();
        assert_eq!([0, 1, 2, 3].map(|number| first.get(number)), [None, Some((&b"a"[..], true)), None, None]);

        let mut edits = Vec::from(first.additions(1, &[Some("bc")]));
        edits.extend(
            BoundValues::parse(&empty[HEADER_LENGTH..]).unwrap().additions(1 + binary.len(), &[None]),
        );
        let mut buffer = [&b"<"[..], &binary, &empty, b">"].concat();
        apply_edits(&mut buffer, &edits);
        let binary = bind(b"\0\x03\0\x01\0\x01\0\0\0\x03\0\0\0\x01a\xff\xff\xff\xff\0\0\0\x02bc\0\x01\0\x01");
        let empty = bind(b"\0\x01\0\0\0\x01\xff\xff\xff\xff\0\0");
        assert_eq!(buffer, [&b"<"[..], &binary, &empty, b">"].concat());

        let surplus_formats = bind(b"\0\x02\0\0\0\0\0\0\0\0");
        assert!(BoundValues::parse(&surplus_formats[HEADER_LENGTH..]).is_err());
    }
}
