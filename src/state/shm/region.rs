//! The typed parts from which each feature declares its region of the segment.
//!
//! | Part | Content |
//! |---|---|
//! | [`Word<T>`] | one number, flag or code, which is read and written atomically |
//! | [`Row<T>`] | a struct of `row!` with one writer; readers get a consistent copy |
//! | a struct of [`record!`], an array | words and rows that lie next to each other |
//! | [`Table<T>`], [`Grid<T>`], [`Cube<T>`] | any of these, with one, two or three indexes; the sizes are set at the start |
//!
//! ```text
//! region! {
//!     pub struct Alarms(sizes, generation: Generation) {     // the other regions that it uses
//!         is_muted: &'static Word<bool>,
//!         last: Grid<Row<AlarmRow>> = [sizes.workers, sizes.nodes],
//!     }
//! }
//! ```
//!
//! `Alarms::declare` takes these parts from the [`Allocator`]. The struct has only references, so its copies share the memory.
//! Each region and each table begins at a cache line: frequent writes of one feature do not slow the readers of another.
//! Parts that are never touched, such as those for nodes that a reload may add, take no physical memory.

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};

use super::encoding::{RowValue, ShmEncode, WordValue};
use super::former::Directory;
use super::segment::Sizes;
use super::seqlock;

/// Words of a CPU cache line.
const CACHE_LINE: usize = 8;

/// A type that can lie in the segment.
///
/// # Safety
/// The type consists only of `AtomicU64`s, in an order that does not depend on the compiler, and any content is valid.
#[allow(unsafe_code)]
pub(super) unsafe trait Shared: Sync + Sized + 'static {
    /// Describes the words, so that a test notices changes of a versioned region.
    #[cfg(test)]
    fn shape() -> String;
}

/// Implements [`Shared`]. Only for this file and `record!`.
macro_rules! impl_shared {
    ([$($generics:tt)*] $type:ty, $shape:expr) => {
        #[allow(unsafe_code)]
        // SAFETY: each type is `AtomicU64`, or an array or a `repr(C)` struct of `Shared` types.
        unsafe impl<$($generics)*> $crate::shm::region::Shared for $type {
            #[cfg(test)]
            fn shape() -> String {
                $shape
            }
        }
    };
}

impl_shared!([] AtomicU64, "word".into());
impl_shared!([T: Shared, const N: usize] [T; N], format!("[{}; {N}]", T::shape()));
impl_shared!([T: WordValue] Word<T>, T::shape());
impl_shared!([T: RowValue] Row<T>, format!("row {}", T::shape()));
impl_shared!([T: RowValue, const N: usize] CompactRow<T, N>, format!("{N} words of {}", T::shape()));

/// Declares a struct of words and rows that lies in the segment.
macro_rules! record {
    ($(#[$doc:meta])* struct $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[repr(C)]
        struct $name where $($type: $crate::shm::region::Shared,)* { $($(#[$field_doc])* $field: $type,)* }

        $crate::shm::region::impl_shared!([] $name, [
            $(format!("{}: {}", stringify!($field), <$type as $crate::shm::region::Shared>::shape())),*
        ].join(", "));
    };
}

/// Declares a region; the documentation of this module has an example.
macro_rules! region {
    ($(#[$doc:meta])* $vis:vis struct $name:ident($sizes:pat $(, $other:ident: $other_type:ty)*) {
        $($(#[$field_doc:meta])* $field:ident: $type:ty $(= [$($count:expr),*])?,)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Copy)]
        $vis struct $name { $($(#[$field_doc])* $field: $type,)* $($other: $other_type,)* }

        impl $name {
            pub(super) fn declare(memory: &mut $crate::shm::region::Allocator $(, $other: $other_type)*) -> $name {
                let $sizes = memory.directory.sizes;
                memory.align();
                $name { $($field: $crate::shm::region::Part::take(memory, [$($($count),*)?]),)* $($other,)* }
            }
        }
    };
}

pub(super) use {impl_shared, record, region};

/// One value in one word. A process that gets the value also sees all that its writer has stored before.
#[repr(C)]
pub(super) struct Word<T = u64>(AtomicU64, PhantomData<fn() -> T>);

impl<T: WordValue> Word<T> {
    #[inline]
    pub(super) fn get(&self) -> T {
        T::decode(self.0.load(Ordering::Acquire))
    }

    #[inline]
    pub(super) fn set(&self, value: T) {
        self.0.store(value.encode(), Ordering::Release);
    }
}

impl Word {
    /// Stores the value unless the word has a higher one.
    #[inline]
    pub(super) fn raise(&self, value: u64) {
        self.fetch_max(value, Ordering::AcqRel);
    }

    /// Adds one, and returns the new value.
    #[inline]
    pub(super) fn increment(&self) -> u64 {
        self.fetch_add(1, Ordering::AcqRel).wrapping_add(1)
    }

    /// Adds without a locked instruction. Only for a word with one writer.
    #[inline]
    pub(super) fn add_unlocked(&self, more: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
    }
}

impl Deref for Word {
    type Target = AtomicU64;

    #[inline]
    fn deref(&self) -> &AtomicU64 {
        &self.0
    }
}

/// A value of several words with one writer, in a cell of [`seqlock`].
#[repr(C)]
pub(super) struct Row<T: RowValue>(T::Cell);

impl<T: RowValue> Row<T> {
    /// Returns a consistent copy, or an empty value if the writer has died during a write.
    pub(super) fn get(&self) -> T {
        self.get_start()
    }

    /// Returns only the first fields, which must be those of `Start`.
    pub(super) fn get_start<Start: ShmEncode + Default>(&self) -> Start {
        seqlock::read(self.cell()).unwrap_or_default()
    }

    pub(super) fn set(&self, value: &T) {
        seqlock::write(self.cell(), value);
    }

    /// True if the row was ever written.
    pub(super) fn is_written(&self) -> bool {
        seqlock::version(self.cell()) != 0
    }

    /// Returns the words, for the other functions of [`seqlock`].
    #[inline]
    pub(super) fn cell(&self) -> &[AtomicU64] {
        self.0.as_ref()
    }
}

/// The first `N` words of a row that is stored without its zero words. Only long values touch the `rest`.
#[repr(C)]
pub(super) struct CompactRow<T, const N: usize>([AtomicU64; N], PhantomData<fn() -> T>);

impl<T: RowValue, const N: usize> CompactRow<T, N> {
    pub(super) fn get(&self, rest: &[AtomicU64]) -> T {
        seqlock::read_compact([&self.0, rest]).unwrap_or_default()
    }

    pub(super) fn set(&self, rest: &[AtomicU64], value: &T) {
        seqlock::write_compact([&self.0, rest], value);
    }
}

/// Entries with one index.
pub(super) type Table<T> = &'static [T];

/// Access to a table that no index can make panic.
pub(super) trait Entries<T> {
    /// Calls `access` with an entry. An entry that does not exist reads as zero or empty, and ignores writes.
    fn with<R: Default>(&self, index: usize, access: impl FnOnce(&T) -> R) -> R;

    /// Returns the first `count` entries, or all if there are fewer.
    fn up_to(&self, count: u64) -> &[T];
}

impl<T> Entries<T> for [T] {
    #[inline]
    fn with<R: Default>(&self, index: usize, access: impl FnOnce(&T) -> R) -> R {
        self.get(index).map(access).unwrap_or_default()
    }

    #[inline]
    fn up_to(&self, count: u64) -> &[T] {
        usize::try_from(count).ok().and_then(|count| self.get(..count)).unwrap_or(self)
    }
}

/// Tables of equal length, for example one for each worker.
pub(super) struct Grid<T: 'static> {
    entries: Table<T>,
    width: usize,
}

impl<T> Grid<T> {
    /// Returns one of the tables; an empty one if it does not exist.
    #[inline]
    pub(super) fn of(&self, index: usize) -> Table<T> {
        let rest = self.entries.get(index.saturating_mul(self.width)..).unwrap_or_default();
        rest.get(..self.width).unwrap_or_default()
    }
}

/// Tables of equal length that two indexes select, for example one for each worker and node.
pub(super) struct Cube<T: 'static> {
    planes: Grid<T>,
    width: usize,
}

impl<T> Cube<T> {
    /// Returns one of the tables; an empty one if it does not exist.
    #[inline]
    pub(super) fn of(&self, first: usize, second: usize) -> Table<T> {
        Grid { entries: self.planes.of(first), width: self.width }.of(second)
    }
}

// `derive` would require `T: Copy`.
impl<T> Copy for Grid<T> {}
impl<T> Copy for Cube<T> {}

impl<T> Clone for Grid<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Clone for Cube<T> {
    fn clone(&self) -> Self {
        *self
    }
}

/// A field of a region, with this number of indexes.
pub(super) trait Part<const INDEXES: usize> {
    fn take(memory: &mut Allocator, counts: [usize; INDEXES]) -> Self;
}

impl<T: Shared> Part<0> for &'static T {
    fn take(memory: &mut Allocator, _: [usize; 0]) -> Self {
        const MAX_WORDS: usize = 256;
        /// Stands for the part if the allocator has no memory for it.
        static PLACEHOLDER: [AtomicU64; MAX_WORDS] = [const { AtomicU64::new(0) }; MAX_WORDS];
        const { assert!(size_of::<T>() <= MAX_WORDS * size_of::<AtomicU64>(), "a large part must be a table") };
        memory.take::<T>(&[]).first().unwrap_or(&cast::<T>(&PLACEHOLDER)[0])
    }
}

impl<T: Shared> Part<1> for Table<T> {
    fn take(memory: &mut Allocator, counts: [usize; 1]) -> Self {
        memory.take(&counts)
    }
}

impl<T: Shared> Part<2> for Grid<T> {
    fn take(memory: &mut Allocator, counts @ [_, width]: [usize; 2]) -> Self {
        Grid { entries: memory.take(&counts), width }
    }
}

impl<T: Shared> Part<3> for Cube<T> {
    fn take(memory: &mut Allocator, counts @ [_, height, width]: [usize; 3]) -> Self {
        Cube { planes: Grid { entries: memory.take(&counts), width: height.saturating_mul(width) }, width }
    }
}

/// Hands out the words of a segment in order, each only once.
///
/// After the last word it hands out empty tables, and goes on counting. So a run without memory measures the segment.
pub(super) struct Allocator {
    words: &'static [AtomicU64],
    /// Number of the next free word; `usize::MAX` after an overflow.
    pub(super) position: usize,
    pub(super) directory: Directory,
    /// Description of all parts that were taken.
    #[cfg(test)]
    pub(super) shape: String,
}

impl Allocator {
    pub(super) fn new(words: &'static [AtomicU64], position: usize, sizes: Sizes) -> Allocator {
        Allocator {
            words,
            position,
            directory: Directory::new(sizes),
            #[cfg(test)]
            shape: String::new(),
        }
    }

    /// Skips to the next cache line.
    pub(super) fn align(&mut self) {
        self.position = self.position.checked_next_multiple_of(CACHE_LINE).unwrap_or(usize::MAX);
    }

    /// Takes a table with these ranges of its indexes, or a single entry.
    pub(super) fn take<T: Shared>(&mut self, counts: &[usize]) -> Table<T> {
        if !counts.is_empty() {
            self.align();
        }
        #[cfg(test)]
        self.shape.push_str(&format!("{counts:?} of {}\n", T::shape()));
        let words =
            counts.iter().copied().fold(size_of::<T>() / size_of::<AtomicU64>(), usize::saturating_mul);
        let start = self.position;
        self.position = start.saturating_add(words);
        cast(self.words.get(start..self.position).unwrap_or_default())
    }
}

#[allow(unsafe_code)]
fn cast<T: Shared>(words: &'static [AtomicU64]) -> Table<T> {
    const { assert!(size_of::<T>() > 0 && align_of::<T>() == align_of::<AtomicU64>()) };
    // SAFETY: the entries lie within `words` and have their alignment. A `Shared` type is only `AtomicU64`s.
    unsafe { std::slice::from_raw_parts(words.as_ptr().cast(), size_of_val(words) / size_of::<T>()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::segment::map;

    region! {
        struct Sample(_) {
            word: &'static Word,
            table: Table<Word> = [3],
            grid: Grid<Word> = [2, 3],
            cube: Cube<Word> = [2, 3, 4],
        }
    }

    #[test]
    fn each_entry_has_its_own_word_and_others_have_none() {
        let words = map(100, None, true).unwrap();
        let sample = Sample::declare(&mut Allocator::new(words, 1, Sizes::default()));
        let indexes = [0, 1, 2, 3, 4, usize::MAX];
        sample.word.increment();
        for last in indexes {
            sample.table.with(last, Word::increment);
            for first in indexes {
                sample.grid.of(first).with(last, Word::increment);
                for second in indexes {
                    sample.cube.of(first, second).with(last, Word::increment);
                }
            }
        }
        // Each part begins at a cache line.
        let parts = [8..9, 16..19, 24..30, 32..56];
        for (at, word) in words.iter().enumerate() {
            assert_eq!(
                word.load(Ordering::Relaxed),
                u64::from(parts.iter().any(|it| it.contains(&at))),
                "{at}"
            );
        }
    }
}
