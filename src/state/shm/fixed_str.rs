//! Fixed-size strings for the rows of the segment.

use std::fmt;

use super::encoding::{ShmEncode, Source};

/// A string of up to `N` bytes; longer text is truncated at a character boundary.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct FixedStr<const N: usize> {
    length: usize,
    bytes: [u8; N],
}

impl<const N: usize> FixedStr<N> {
    /// Returns the text up to the first byte that is not UTF-8, which a torn row may contain.
    pub fn as_str(&self) -> &str {
        let bytes = self.bytes.get(..self.length).unwrap_or(&self.bytes);
        match std::str::from_utf8(bytes) {
            Ok(text) => text,
            Err(error) => {
                bytes.get(..error.valid_up_to()).map_or("", |good| std::str::from_utf8(good).unwrap_or(""))
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }
}

impl<const N: usize> Default for FixedStr<N> {
    fn default() -> Self {
        FixedStr { length: 0, bytes: [0; N] }
    }
}

impl<const N: usize> From<&str> for FixedStr<N> {
    fn from(text: &str) -> Self {
        let length = text.floor_char_boundary(N);
        let mut bytes = [0; N];
        if let Some(to) = bytes.get_mut(..length)
            && let Some(from) = text.as_bytes().get(..length)
        {
            to.copy_from_slice(from);
        }
        FixedStr { length, bytes }
    }
}

impl<const N: usize> serde::Serialize for FixedStr<N> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de, const N: usize> serde::Deserialize<'de> for FixedStr<N> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(String::deserialize(deserializer)?.as_str().into())
    }
}

impl<const N: usize> fmt::Display for FixedStr<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl<const N: usize> fmt::Debug for FixedStr<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl<const N: usize> ShmEncode for FixedStr<N> {
    const WORDS: usize = 1 + N.div_ceil(8);

    fn put(&self, out: &mut dyn FnMut(u64)) {
        out(self.length as u64);
        let (words, rest) = self.bytes.as_chunks::<8>();
        words.iter().for_each(|word| out(u64::from_le_bytes(*word)));
        if !rest.is_empty() {
            let mut word = [0; 8];
            word.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
            out(u64::from_le_bytes(word));
        }
    }

    #[inline]
    fn take(from: &mut Source<'_>) -> Self {
        let length = usize::try_from(from.next()).unwrap_or(N).min(N);
        FixedStr { length, bytes: from.bytes() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated_at_character_boundary() {
        for (text, kept) in [
            ("", ""),
            ("abc", "abc"),
            ("abcdefgh", "abcdefgh"),
            ("abcdefghi", "abcdefgh"),
            ("abcdefgé", "abcdefg"),
        ] {
            assert_eq!(FixedStr::<8>::from(text).as_str(), kept);
        }
    }

    #[test]
    fn invalid_bytes_never_panic() {
        let words = [u64::MAX, 0xff41_4141_4141_4141];
        assert_eq!(FixedStr::<8>::take(&mut Source::new(&words)).as_str(), "AAAAAAA");
        assert_eq!(FixedStr::<8>::take(&mut Source::new(&[])).as_str(), "");
    }
}
