//! Protocol of the log pipe: splits records into atomic writes (chunks) and joins them again.
//!
//! Data outside of chunks is text written directly to standard output or standard error. A record stays
//! incomplete if the pipe was full or its writer died. It is then written as far as it came, once its process
//! starts another record or has exited.

use crate::sys::pipe::MAX_ATOMIC_WRITE;
use crate::sys::process::ProcessId;

const MAGIC: [u8; 4] = [0, b'L', b'G', 0];

/// Length of the header of a chunk. At most `PIPE_BUF - 12` bytes of a record follow.
///
/// | bytes | |
/// |---|---|
/// | 4 | NUL `L` `G` NUL, which no text contains |
/// | 2 | length of the data behind the header |
/// | 1 | flags: 1 first chunk of a record, 2 last chunk |
/// | 1 | zero |
/// | 4 | process id of the writer |
///
/// Numbers are in native byte order, because both ends are the same program.
const HEADER: usize = 12;
const FIRST: u8 = 1;
const LAST: u8 = 2;

/// Largest part of a record in a chunk, in bytes.
const MAX_CHUNK_DATA: usize = MAX_ATOMIC_WRITE - HEADER;

/// Longest incomplete line of raw text that is kept, in bytes.
const MAX_RAW: usize = 64 * 1024;

/// Limit for the incomplete records of all processes together, in bytes.
const MAX_OPEN: usize = 64 << 20;

/// Splits a record into chunks. Each must be written with a single call.
pub(super) fn chunks(pid: ProcessId, record: &[u8]) -> impl Iterator<Item = Vec<u8>> + '_ {
    let count = record.len().div_ceil(MAX_CHUNK_DATA);
    record.chunks(MAX_CHUNK_DATA).enumerate().map(move |(at, part)| {
        let flags = if at == 0 { FIRST } else { 0 } | if at + 1 == count { LAST } else { 0 };
        let mut chunk = Vec::with_capacity(HEADER + part.len());
        chunk.extend_from_slice(&MAGIC);
        chunk.extend_from_slice(&u16::try_from(part.len()).unwrap_or(0).to_ne_bytes());
        chunk.extend_from_slice(&[flags, 0]);
        chunk.extend_from_slice(&pid.to_ne_bytes());
        chunk.extend_from_slice(part);
        chunk
    })
}

/// Joins the chunks from the pipe to records.
#[derive(Default)]
pub struct Assembler {
    /// Input that is not a complete chunk yet.
    input: Vec<u8>,
    /// Raw text without its newline.
    raw: Vec<u8>,
    incomplete: Vec<IncompleteRecord>,
}

/// A record without its last chunk.
struct IncompleteRecord {
    pid: ProcessId,
    record: Vec<u8>,
}

/// Start of the input.
enum Head {
    Chunk {
        pid: ProcessId,
        flags: u8,
        length: usize,
    },
    /// Raw text of this length.
    Raw(usize),
    /// Possibly a chunk; more input is needed.
    Unclear,
}

impl Assembler {
    /// Adds input from the pipe. Appends complete records and complete lines of raw text to `out`.
    pub fn feed(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut at = 0;
        loop {
            let rest = input.get(at..).unwrap_or_default();
            match head(rest) {
                Head::Chunk { pid, flags, length } => {
                    let part = rest.get(HEADER..HEADER + length).unwrap_or_default();
                    self.take(pid, flags, part, out);
                    at += HEADER + length;
                }
                Head::Raw(length) => {
                    self.take_raw(rest.get(..length).unwrap_or_default(), out);
                    at += length;
                }
                Head::Unclear => break,
            }
        }
        input.drain(..at);
        self.input = input;
    }

    /// Emits raw text without a newline, and incomplete records of dead processes.
    ///
    /// Call it when no input has come for a while.
    pub fn flush_stale(&mut self, is_alive: impl Fn(ProcessId) -> bool, out: &mut Vec<u8>) {
        line(&std::mem::take(&mut self.raw), out);
        self.incomplete.retain(|open| {
            let lives = is_alive(open.pid);
            if !lives {
                line(&open.record, out);
            }
            lives
        });
    }

    /// True if `rest` may have something to emit.
    pub fn is_waiting(&self) -> bool {
        !self.raw.is_empty() || !self.incomplete.is_empty()
    }

    /// Emits everything that is left at the end of the input.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        let input = std::mem::take(&mut self.input);
        self.take_raw(&input, out);
        self.flush_stale(|_| false, out);
    }

    fn take(&mut self, pid: ProcessId, flags: u8, part: &[u8], out: &mut Vec<u8>) {
        let open = self.incomplete.iter().position(|open| open.pid == pid);
        let mut record = open.map(|at| self.incomplete.swap_remove(at).record).unwrap_or_default();
        if flags & FIRST != 0 {
            // The writer has given up the previous record.
            line(&record, out);
            record.clear();
        }
        if flags & LAST != 0 {
            if record.is_empty() {
                line(part, out);
            } else {
                record.extend_from_slice(part);
                line(&record, out);
            }
            return;
        }
        record.extend_from_slice(part);
        self.incomplete.push(IncompleteRecord { pid, record });
        if self.incomplete.iter().map(|open| open.record.len()).sum::<usize>() > MAX_OPEN {
            // Only forged chunks reach this limit.
            self.incomplete.drain(..).for_each(|open| line(&open.record, out));
        }
    }

    fn take_raw(&mut self, text: &[u8], out: &mut Vec<u8>) {
        self.raw.extend_from_slice(text);
        let whole = self.raw.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let whole = if self.raw.len() - whole > MAX_RAW { self.raw.len() } else { whole };
        line(self.raw.get(..whole).unwrap_or_default(), out);
        self.raw.drain(..whole);
    }
}

/// Appends text and a newline if it has none, so that the next record starts on a new line.
fn line(text: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(text);
    if text.last().is_some_and(|byte| *byte != b'\n') {
        out.push(b'\n');
    }
}

fn head(input: &[u8]) -> Head {
    let Some(nul) = input.iter().position(|byte| *byte == 0) else {
        return if input.is_empty() { Head::Unclear } else { Head::Raw(input.len()) };
    };
    if nul > 0 {
        return Head::Raw(nul);
    }
    let Some((header, rest)) = input.split_first_chunk::<HEADER>() else {
        let known = input.len().min(MAGIC.len());
        return if input.get(..known) == MAGIC.get(..known) { Head::Unclear } else { Head::Raw(1) };
    };
    let [a, b, c, d, low, high, flags, zero, pid @ ..] = *header;
    let length = usize::from(u16::from_ne_bytes([low, high]));
    let pid = ProcessId::from_ne_bytes(pid);
    let sound = [a, b, c, d] == MAGIC
        && (1..=MAX_CHUNK_DATA).contains(&length)
        && flags <= FIRST | LAST
        && zero == 0
        && pid > 0;
    if !sound {
        Head::Raw(1)
    } else if rest.len() < length {
        Head::Unclear
    } else {
        Head::Chunk { pid, flags, length }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fed(pieces: &[&[u8]]) -> (Assembler, String) {
        let mut assembler = Assembler::default();
        let mut out = Vec::new();
        pieces.iter().for_each(|piece| assembler.feed(piece, &mut out));
        (assembler, String::from_utf8(out).unwrap())
    }

    fn cut(pid: ProcessId, record: &str) -> Vec<Vec<u8>> {
        chunks(pid, record.as_bytes()).collect()
    }

    #[test]
    fn interleaved_chunks_and_raw_text_are_separated() {
        let long = "a".repeat(2 * MAX_CHUNK_DATA + 5) + "\n";
        let other = "b".repeat(MAX_CHUNK_DATA + 1) + "\n";
        let a = cut(1, &long);
        let b = cut(2, &other);
        assert_eq!((a.len(), b.len()), (3, 2));
        assert!(a.iter().all(|chunk| chunk.len() <= MAX_ATOMIC_WRITE));
        let (assembler, out) = fed(&[&a[0], b"raw ", &b[0], b"text\n", &a[1], &b[1], &a[2]]);
        assert_eq!(out, format!("raw text\n{other}{long}"));
        assert!(!assembler.is_waiting());
    }

    #[test]
    fn incomplete_record_is_written_after_next_one_or_exit() {
        let a = cut(1, &"a".repeat(3 * MAX_CHUNK_DATA));
        let (mut assembler, out) = fed(&[&a[0], &a[1], &cut(1, "next\n")[0]]);
        assert_eq!(out, format!("{}\nnext\n", "a".repeat(2 * MAX_CHUNK_DATA)));
        let mut out = Vec::new();
        assembler.feed(&a[0], &mut out);
        assembler.flush_stale(|_| true, &mut out);
        assert!(out.is_empty() && assembler.is_waiting(), "its process is running");
        assembler.flush_stale(|_| false, &mut out);
        assert_eq!(out.len(), MAX_CHUNK_DATA + 1);
        assert!(!assembler.is_waiting());
    }

    #[test]
    fn incomplete_raw_text_is_kept_apart_from_records() {
        let (mut assembler, out) = fed(&[b"Password: ", &cut(7, "record\n")[0]]);
        assert_eq!(out, "record\n");
        let mut out = Vec::new();
        assembler.flush_stale(|_| true, &mut out);
        assert_eq!(out, b"Password: \n");
        let (_, out) = fed(&[&[b'x'; MAX_RAW + 1]]);
        assert_eq!(out.len(), MAX_RAW + 2, "the kept text is limited");
    }

    #[test]
    fn invalid_chunks_are_raw_text() {
        let mut forged = cut(1, "x\n").remove(0);
        for (at, byte) in [(4, 0), (5, 0xff), (6, 4), (7, 1), (1, b'x'), (11, 0xff)] {
            let mut bad = forged.clone();
            bad[at] = byte;
            if at == 4 {
                bad[5] = byte;
            }
            let mut assembler = Assembler::default();
            let mut out = Vec::new();
            assembler.feed(&bad, &mut out);
            assembler.finish(&mut out);
            assert_eq!(out, bad, "{at}");
        }
        forged.truncate(HEADER + 1);
        let (mut assembler, out) = fed(&[&forged]);
        assert_eq!(out, "");
        let mut out = Vec::new();
        assembler.finish(&mut out);
        assert_eq!(out, [&forged[..], b"\n"].concat());
    }

    #[test]
    fn incomplete_forged_records_are_limited() {
        let mut assembler = Assembler::default();
        let mut out = Vec::new();
        for pid in 1..=(MAX_OPEN / MAX_CHUNK_DATA + 2) {
            let part = cut(i32::try_from(pid).unwrap(), &"x".repeat(MAX_CHUNK_DATA + 1)).remove(0);
            assembler.feed(&part, &mut out);
        }
        assert!(!out.is_empty());
    }

    proptest! {
            #[test]
            fn lines_do_not_depend_on_how_the_stream_is_split(
                records in prop::collection::vec(("[a-z]{1,9000}", 1..4_i32), 1..4),
                step in 100..5000_usize,
            ) {
                let mut stream = Vec::new();
                let mut expected = String::new();
                for (record, pid) in &records {
                    let record = format!("{record}\n");
                    chunks(*pid, record.as_bytes()).for_each(|chunk| stream.extend(chunk));
                    expected.push_str(&record);
                }
                let pieces: Vec<&[u8]> = stream.chunks(step).collect();
                prop_assert_eq!(fed(&pieces).1, expected);
            }

            #[test]
            fn arbitrary_bytes_are_not_lost(bytes in prop::collection::vec(prop_oneof![Just(0_u8), Just(b'L'), Just(b'G'), any::<u8>()], 0..300)) {
    let mut assembler = Assembler::default();
    let mut out = Vec::new();
                assembler.feed(&bytes, &mut out);
                assembler.finish(&mut out);
                prop_assert!(out.len() + HEADER >= bytes.len());
            }
        }
}
