//! The texts after which clients have called `lastval()` or `currval()`, for all workers (`proxy/session/sequences/prediction.rs`).
//!
//! Nothing is ever removed or displaced. Texts with the same cell share the highest mark, which only makes them slower.

use std::sync::atomic::Ordering::{AcqRel, Acquire};

use super::region::{Entries, Table, Word, region};

const WORDS: usize = 8192;
/// Cells of two bits in a word.
const CELLS: u64 = 32;

/// Which calls clients have made after a text. Each kind needs all that the earlier ones need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SequenceMark {
    #[default]
    Never,
    Lastval,
    Currval,
    /// In a way that only the same server connection can answer, for example in a function.
    OnConnection,
}

region! {
    /// Marks of texts. Written by any worker.
    pub struct SequenceMarks(_) {
        words: Table<Word> = [WORDS],
    }
}

impl SequenceMarks {
    /// Returns the mark of the text with this hash.
    #[inline]
    pub fn get(&self, text: u64) -> SequenceMark {
        let (index, shift) = place(text);
        match (self.words.with(index, |word| word.get()) >> shift) & 3 {
            0 => SequenceMark::Never,
            1 => SequenceMark::Lastval,
            2 => SequenceMark::Currval,
            _ => SequenceMark::OnConnection,
        }
    }

    /// Raises the mark of a text.
    pub fn raise(&self, text: u64, asked: SequenceMark) {
        let (index, shift) = place(text);
        let mark = asked as u64;
        let raise =
            |word: u64| ((word >> shift) & 3 < mark).then_some((word & !(3 << shift)) | (mark << shift));
        self.words.with(index, |word| word.try_update(AcqRel, Acquire, raise).is_ok());
    }
}

fn place(text: u64) -> (usize, u64) {
    ((text / CELLS) as usize % WORDS, text % CELLS * 2)
}
