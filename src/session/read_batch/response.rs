//! Splits the response to a batch into the answers of its members.

use crate::wire::frame;

/// What follows the complete answers.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum End {
    /// A read has failed; the server skips all others.
    Error,
    /// A notice, which may concern any read: the server parses all texts of a simple query before it runs the first one.
    Notice,
    /// The response is complete.
    Ready,
    /// More bytes are needed.
    Incomplete,
    /// Nothing that a read returns.
    Unexpected,
}

/// Splits the complete answers off a response that begins with one, and an error or notice behind them. `examined`: length
/// of the messages that an earlier call has examined. Messages between answers that concern the connection are dropped.
pub(super) fn split<'a>(response: &mut &'a [u8], examined: &mut usize) -> (Vec<&'a [u8]>, End) {
    let mut answers = Vec::new();
    let end = loop {
        let rest = response.get(*examined..).unwrap_or_default();
        let header = match frame::header(rest) {
            Ok(Some(header)) if header.length <= rest.len() => header,
            Ok(_) => break End::Incomplete,
            Err(_) => break End::Unexpected,
        };
        match header.kind {
            b'1' | b'2' | b'n' | b'T' | b'D' => *examined += header.length,
            b'C' | b'E' | b'N' => {
                let length = std::mem::take(examined) + header.length;
                let (answer, behind) = response.split_at_checked(length).unwrap_or_default();
                *response = behind;
                match header.kind {
                    b'E' => break End::Error,
                    b'N' => break End::Notice,
                    _ => answers.push(answer),
                }
            }
            b'Z' if *examined == 0 => break End::Ready,
            // A new configuration of the server, as on an idle connection.
            b'S' if *examined == 0 => *response = response.get(header.length..).unwrap_or_default(),
            _ => break End::Unexpected,
        }
    };
    (answers, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_split_at_the_end_of_each_answer() {
        let row = b"T\0\0\0\x06\0\0D\0\0\0\x06\0\0C\0\0\0\x0dSELECT 1\0";
        let setting = b"S\0\0\0\x08a\0b\0";
        let ready = b"Z\0\0\0\x05I";
        let all = [&row[..], row, setting, ready].concat();
        for cut in 0..all.len() {
            let (mut parts, mut examined) = (Vec::new(), 0);
            let mut received = Vec::new();
            let mut end = End::Incomplete;
            for bytes in [&all[..cut], &all[cut..]] {
                received.extend_from_slice(bytes);
                let mut rest = &received[..];
                let answers;
                (answers, end) = split(&mut rest, &mut examined);
                parts.extend(answers.into_iter().map(<[u8]>::to_vec));
                received = rest.to_vec();
            }
            assert_eq!((end, &received[..]), (End::Ready, &ready[..]), "{cut}");
            assert_eq!(parts, [row, row], "{cut}");
        }
    }

    #[test]
    fn other_messages_are_not_part_of_an_answer() {
        for (response, expected, left) in [
            (&b"2\0\0\0\x04E\0\0\0\x05\0"[..], End::Error, 0),
            (b"2\0\0\0\x04N\0\0\0\x05\0n\0\0\0\x04", End::Notice, 5),
            (b"2\0\0\0\x04E\0\0", End::Incomplete, 8),
            (b"G\0\0\0\x04", End::Unexpected, 5),
            (b"2\0\0\0\x04Z\0\0\0\x05I", End::Unexpected, 11),
            (b"2\0\0\0\x04S\0\0\0\x08a\0b\0", End::Unexpected, 14),
            (b"D\xff\xff\xff\xff", End::Unexpected, 5),
        ] {
            let mut rest = response;
            assert_eq!(split(&mut rest, &mut 0), (Vec::new(), expected), "{response:?}");
            assert_eq!(rest.len(), left, "{response:?}");
        }
    }
}
