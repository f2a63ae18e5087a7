//! Finds and reads the files that users write: the configuration, access rules, passwords and certificates.
//!
//! Editors on Windows begin a file with a byte order mark, which would otherwise become a part of the first name. Nothing else is
//! changed, and UTF-16 is refused, not decoded. Line ends, blanks and comments are a matter of each format.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::{fs, io};

use zeroize::Zeroizing;

/// The byte order mark of UTF-8.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Characters that word processors and web pages put in the place of quotes.
pub const FALSE_QUOTES: [char; 10] = ['‘', '’', '‚', '“', '”', '„', '«', '»', '´', '`'];

/// Returns the bytes of a file, without a byte order mark.
///
/// # Errors
/// The file cannot be read, or is UTF-16.
pub fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(fs::read(path)?);
    refuse_utf16(&bytes)?;
    if bytes.starts_with(BYTE_ORDER_MARK.as_bytes()) {
        bytes.drain(..BYTE_ORDER_MARK.len());
    }
    Ok(bytes)
}

/// Checks the first bytes of a file. `>` in Windows PowerShell writes UTF-16, and so does Notepad for "Unicode".
///
/// # Errors
/// `InvalidData`: they are the byte order mark of UTF-16, or two of its ASCII characters.
pub fn refuse_utf16(start: &[u8]) -> io::Result<()> {
    match start {
        [0xff, 0xfe, ..]
        | [0xfe, 0xff, ..]
        | [1..=0x7f, 0, 1..=0x7f, 0, ..]
        | [0, 1..=0x7f, 0, 1..=0x7f, ..] => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "the file is UTF-16; save it as UTF-8"))
        }
        _ => Ok(()),
    }
}

/// Reads a file whose comments may have any encoding. The parser must refuse a name or value for which [`is_garbled`] is true.
///
/// # Errors
/// The file cannot be read.
pub fn read_text(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&read(path)?).into_owned())
}

/// True if this part of the result of [`read_text`] was not UTF-8, or has a zero byte.
pub fn is_garbled(text: &str) -> bool {
    text.contains(['\0', char::REPLACEMENT_CHARACTER])
}

/// Reads a file in which every byte counts, such as one with a password.
///
/// # Errors
/// The file cannot be read, or is not UTF-8.
pub fn read_exact_text(path: &Path) -> io::Result<Zeroizing<String>> {
    let bytes = read(path)?;
    match str::from_utf8(&bytes) {
        Ok(text) => Ok(text.to_owned().into()),
        Err(error) => {
            let line = bytes.split_at(error.valid_up_to()).0.split(|byte| *byte == b'\n').count();
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is not UTF-8")))
        }
    }
}

/// The place of a file that pgpool-II would also look for in another directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchedFile {
    own: PathBuf,
    /// Set only if `own` was missing at the search. So a file that is deleted later does not bring that of another directory into force.
    fallback: Option<PathBuf>,
}

impl SearchedFile {
    /// Takes the first existing path of `others` as the fallback, if there is no file at `own`.
    pub fn find(own: PathBuf, others: impl IntoIterator<Item = PathBuf>) -> SearchedFile {
        let fallback = others.into_iter().find(|other| is_missing(&own) && other.exists());
        SearchedFile { own, fallback }
    }

    /// Returns the path to read now. The file's own place wins as soon as a file is there.
    pub fn path(&self) -> &Path {
        self.fallback.as_ref().filter(|_| is_missing(&self.own)).unwrap_or(&self.own)
    }

    /// Returns the place where the file belongs, whether it exists or not.
    pub fn own_path(&self) -> &Path {
        &self.own
    }

    /// True if the file of another directory stands in for a missing one.
    pub fn uses_fallback(&self) -> bool {
        self.path() != self.own
    }
}

impl From<PathBuf> for SearchedFile {
    fn from(own: PathBuf) -> SearchedFile {
        SearchedFile { own, fallback: None }
    }
}

/// A broken link or a closed directory is not a missing file, but a mistake that the reader must report.
fn is_missing(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_file_wins_and_is_never_replaced_later() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "").unwrap();
        let find = || SearchedFile::find(own.clone(), [dir.path().join("none"), other.clone()]);
        let found_without_own = find();
        assert_eq!(found_without_own.path(), other);
        std::os::unix::fs::symlink("nowhere", &own).unwrap();
        assert_eq!(found_without_own.path(), own);
        let found_with_own = find();
        fs::remove_file(&own).unwrap();
        assert_eq!(found_with_own.path(), own);
    }
}
