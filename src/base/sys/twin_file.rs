//! A file that is updated without new disk space, and survives a torn write.
//!
//! It has two lines of equal length. Each is a copy of the content: its SHA-256, a space, the content, and padding.
//! An update overwrites and flushes one line after the other, so a crash damages at most one. A reader takes the first sound
//! line. After a complete update both are equal, so later damage to one never brings old content back.
#![forbid(unsafe_code)]

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use sha2::{Digest, Sha256};

use super::{file, state_file};

/// The length of a line is a multiple of this, so that the lines share no block of the disk.
const LINE_UNIT: usize = 8192;
const MAX_BYTES: u64 = 1 << 20;
const CHECKSUM_BYTES: usize = 64;

/// The result of [`read`].
#[derive(Debug, PartialEq, Eq)]
pub struct Content {
    pub bytes: Vec<u8>,
    /// See [`mark_outdated`].
    pub is_outdated: bool,
}

/// Reads the file.
///
/// # Errors
/// The file is missing, cannot be read, or has no sound line.
pub fn read(path: &Path) -> io::Result<Content> {
    let file = state_file::open(path, OpenOptions::new().read(true))?;
    let all = read_all(&file)?;
    let (first, second) = all.split_at(all.len() / 2);
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
    let bytes = decode(first).or_else(|| decode(second)).ok_or_else(damaged)?.to_vec();
    Ok(Content { bytes, is_outdated: file.metadata()?.permissions().readonly() })
}

/// Writes a text that does not end in white space, and returns when it is on the disk.
///
/// # Errors
/// The file can be neither overwritten nor replaced.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let line = [checksum(content).as_bytes(), b" ", content].concat();
    // The file grows when it is half full, so a full disk finds a reserve.
    let roomy = (2 * line.len()).next_multiple_of(LINE_UNIT);
    let replace = || file::replace_durably(path, &pad(&line, roomy).repeat(2), 0o644);
    match overwrite(path, &line) {
        Ok(length) if length >= roomy => Ok(()),
        Ok(_) => replace().or_else(|_| overwrite(path, &line).map(drop)),
        Err(_) => replace(),
    }
}

/// Tells later readers that an update has failed. The mark is the lack of write permission, which needs no disk space.
/// The next successful [`write()`] removes it.
///
/// # Errors
/// The file is missing, or the file system accepts no change at all.
pub fn mark_outdated(path: &Path) -> io::Result<()> {
    let file = open_own(path, false)?;
    file.set_permissions(Permissions::from_mode(0o444))?;
    file.sync_all()
}

/// Opens the file for a change in place. Refuses an outdated file, and one with a second name, such as that of a backup.
fn open_own(path: &Path, writes: bool) -> io::Result<File> {
    let file = state_file::open(path, OpenOptions::new().read(true).write(writes))?;
    let about = file.metadata()?;
    if about.nlink() == 1 && !about.permissions().readonly() {
        Ok(file)
    } else {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

/// Returns the length of the lines.
fn overwrite(path: &Path, line: &[u8]) -> io::Result<usize> {
    let file = open_own(path, true)?;
    let all = read_all(&file)?;
    let length = all.len() / 2;
    if length <= line.len() || !all.len().is_multiple_of(2 * LINE_UNIT) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    // The only sound line must be the last one to change.
    let offsets = if decode(all.split_at(length).1).is_some() { [0, length] } else { [length, 0] };
    for offset in offsets {
        file.write_all_at(&pad(line, length), offset as u64)?;
        file.sync_data()?;
    }
    Ok(length)
}

fn read_all(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes).map(|_| bytes)
}

fn pad(line: &[u8], length: usize) -> Vec<u8> {
    let mut padded = line.to_vec();
    padded.resize(length - 1, b' ');
    padded.push(b'\n');
    padded
}

fn checksum(content: &[u8]) -> String {
    Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode(line: &[u8]) -> Option<&[u8]> {
    let (sum, rest) = line.split_at_checked(CHECKSUM_BYTES)?;
    let content = rest.strip_prefix(b" ")?.trim_ascii_end();
    (sum == checksum(content).as_bytes()).then_some(content)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn torn_write_leaves_the_old_or_the_new_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let contents = [vec![b'a'; 3000], vec![b'b'; 2000]];
        let [old, new] = contents.each_ref().map(|content| {
            write(&path, content).unwrap();
            (fs::read(&path).unwrap(), path.metadata().unwrap().ino())
        });
        assert_eq!(old.1, new.1, "written in place");
        for end in (0..old.0.len()).step_by(512) {
            fs::write(&path, [&new.0[..end], &old.0[end..]].concat()).unwrap();
            assert_eq!(read(&path).unwrap().bytes, contents[usize::from(end > 3065)], "{end}");
        }
    }

    #[test]
    fn damaged_outdated_and_linked_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let link = dir.path().join("link");
        fs::write(&path, "{}").unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
        write(&path, b"{}").unwrap();
        mark_outdated(&path).unwrap();
        assert_eq!(read(&path).unwrap(), Content { bytes: b"{}".to_vec(), is_outdated: true });
        for length in [1, 5000, 50_000, 2] {
            write(&path, &vec![b'a'; length]).unwrap();
            assert_eq!(read(&path).unwrap(), Content { bytes: vec![b'a'; length], is_outdated: false });
        }
        std::os::unix::fs::symlink(&path, &link).unwrap();
        write(&link, b"b").unwrap();
        assert_eq!(read(&path).unwrap().bytes, b"aa");
    }
}
