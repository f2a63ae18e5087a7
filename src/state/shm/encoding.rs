//! Encodes values as 64-bit words and decodes them; any word decodes to a valid value.

use std::slice;
use std::sync::atomic::AtomicU64;

use super::region::Shared;

/// A value that can be stored in a row.
pub(super) trait ShmEncode: Sized {
    /// Number of words.
    const WORDS: usize;
    /// Describes the words, so that a test notices changes of a versioned region.
    #[cfg(test)]
    fn shape() -> String {
        format!("{} words", Self::WORDS)
    }

    /// Passes the words to `out` in order.
    fn put(&self, out: &mut dyn FnMut(u64));
    /// Decodes a value from the next words. Invalid words give a harmless value.
    fn take(from: &mut Source<'_>) -> Self;
}

/// A struct of `row!`.
pub(super) trait RowValue: ShmEncode + Default + 'static {
    /// The words of its seqlock cell.
    type Cell: Shared + AsRef<[AtomicU64]>;
}

/// A value that fits into one word.
pub(super) trait WordValue: Copy + 'static {
    /// The name of the type, or the numbers of its variants.
    #[cfg(test)]
    const SHAPE: &str;
    fn encode(self) -> u64;
    fn decode(word: u64) -> Self;
}

/// Words to decode; yields zeros after the end.
pub(super) struct Source<'a>(slice::Iter<'a, u64>);

impl<'a> Source<'a> {
    pub(super) fn new(words: &'a [u64]) -> Source<'a> {
        Source(words.iter())
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.next().copied().unwrap_or(0)
    }

    /// Takes the words that hold `N` bytes.
    #[inline]
    pub(super) fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        // With a length that is known, the compiler copies all words at once.
        let Some((words, rest)) = self.0.as_slice().split_at_checked(N.div_ceil(8)) else { return bytes };
        self.0 = rest.iter();
        for (chunk, word) in bytes.chunks_mut(8).zip(words) {
            chunk.iter_mut().zip(word.to_le_bytes()).for_each(|(to, from)| *to = from);
        }
        bytes
    }
}

impl<T: WordValue> ShmEncode for T {
    const WORDS: usize = 1;

    #[cfg(test)]
    fn shape() -> String {
        T::SHAPE.into()
    }

    fn put(&self, out: &mut dyn FnMut(u64)) {
        out(self.encode());
    }

    fn take(from: &mut Source<'_>) -> Self {
        T::decode(from.next())
    }
}

/// Implements [`WordValue`] from an expression for each direction.
macro_rules! word_value {
    ($type:ty, $shape:expr, |$value:ident| $encode:expr, |$word:ident| $decode:expr) => {
        impl $crate::shm::encoding::WordValue for $type {
            #[cfg(test)]
            const SHAPE: &str = $shape;

            #[inline]
            fn encode(self) -> u64 {
                let $value = self;
                $encode
            }

            #[inline]
            fn decode($word: u64) -> Self {
                $decode
            }
        }
    };
}

word_value!(u64, "u64", |value| value, |word| word);
word_value!(u32, "u32", |value| value.into(), |word| word as u32);
word_value!(i32, "i32", |value| value.cast_unsigned().into(), |word| (word as u32).cast_signed());
word_value!(bool, "bool", |value| value.into(), |word| word != 0);

impl ShmEncode for Option<u64> {
    const WORDS: usize = 2;

    fn put(&self, out: &mut dyn FnMut(u64)) {
        out(u64::from(self.is_some()));
        out(self.unwrap_or(0));
    }

    fn take(from: &mut Source<'_>) -> Self {
        let some = from.next() != 0;
        let value = from.next();
        some.then_some(value)
    }
}

impl<const N: usize> ShmEncode for [u64; N] {
    const WORDS: usize = N;

    fn put(&self, out: &mut dyn FnMut(u64)) {
        self.iter().for_each(|word| out(*word));
    }

    fn take(from: &mut Source<'_>) -> Self {
        std::array::from_fn(|_| from.next())
    }
}

/// Declares a struct that is encoded field by field.
macro_rules! row {
    ($(#[$doc:meta])* $vis:vis struct $name:ident { $($(#[$field_doc:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        $vis struct $name { $($(#[$field_doc])* pub $field: $type,)* }

        impl $crate::shm::encoding::RowValue for $name {
            type Cell = [std::sync::atomic::AtomicU64; $crate::shm::seqlock::size::<$name>()];
        }

        impl $crate::shm::encoding::ShmEncode for $name {
            const WORDS: usize = 0 $(+ <$type as $crate::shm::encoding::ShmEncode>::WORDS)*;

            #[cfg(test)]
            fn shape() -> String {
                [$(format!("{}: {}", stringify!($field), <$type as $crate::shm::encoding::ShmEncode>::shape())),*].join(", ")
            }

            fn put(&self, out: &mut dyn FnMut(u64)) {
                $($crate::shm::encoding::ShmEncode::put(&self.$field, out);)*
            }

            #[inline]
            fn take(from: &mut $crate::shm::encoding::Source<'_>) -> Self {
                $(let $field = $crate::shm::encoding::ShmEncode::take(from);)*
                $name { $($field,)* }
            }
        }
    };
}

/// Declares an enum that is stored as a number; unknown numbers decode to the first variant.
macro_rules! code {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $number:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub enum $name { #[default] $($(#[$variant_doc])* $variant = $number,)* }

        impl $name {
            pub(super) fn from_word(word: u64) -> $name {
                match word { $($number => $name::$variant,)* _ => $name::default() }
            }
        }

        $crate::shm::encoding::word_value!(
            $name,
            concat!($(stringify!($variant), "=", $number, " "),*),
            |value| value as u64,
            |word| $name::from_word(word)
        );
    };
}

pub(super) use {code, row, word_value};
