//! Atomic replacement of files, safe for concurrent readers and against power failures.
#![forbid(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Returns a text that differs for different files, also on different hosts.
pub fn identity(path: &Path) -> Option<String> {
    path.metadata().ok().map(|file| format!("{}:{}.{}", file.ino(), file.ctime(), file.ctime_nsec()))
}

/// Replaces the file atomically: readers find either the old or the new content.
///
/// The new file gets this mode and the user of this process, whatever was there before. No link is followed.
///
/// # Errors
/// The new file cannot be written or renamed; the old one stays.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    Draft::create(path, mode)?.publish(content)
}

/// Like `replace`, but returns only when the content is on the disk.
///
/// # Errors
/// As for `replace`; or the directory cannot be synchronized after the file was replaced.
pub fn replace_durably(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    // Before the rename: otherwise a power failure could leave an empty file.
    Draft::create(path, mode)?.put(content, File::sync_all)?;
    // The directory entry must be on the disk, too. It is no error if the directory cannot be opened for
    // this.
    File::open(directory.unwrap_or(Path::new("."))).map_or(Ok(()), |directory| directory.sync_all())
}

/// Creates an empty file that only its owner can read.
///
/// # Errors
/// The file exists, or cannot be created.
pub fn create_private_file(path: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map(drop)
}

/// An open file under a temporary name, which will replace another one. This is [`replace`] in two steps.
#[derive(Debug)]
pub struct Draft {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
}

impl Draft {
    /// Creates the empty file that will replace `path`.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create(path: &Path, mode: u32) -> io::Result<Draft> {
        let mut temporary = path.to_owned().into_os_string();
        temporary.push(".new");
        // A process that died may have left it.
        let _ = fs::remove_file(&temporary);
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        Ok(Draft { file, temporary: temporary.into(), path: path.to_owned() })
    }

    /// Returns the file, which stays open after [`Self::publish`].
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Writes the content, and gives the file its final name.
    ///
    /// # Errors
    /// The file cannot be written or renamed; the old one stays.
    pub fn publish(&self, content: &[u8]) -> io::Result<()> {
        self.put(content, |_| Ok(()))
    }

    fn put(&self, content: &[u8], finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
        let mut file = &self.file;
        let result = file
            .write_all(content)
            .and_then(|()| finish(file))
            .and_then(|()| fs::rename(&self.temporary, &self.path));
        if result.is_err() {
            // On a full disk, the partial file would take the space that smaller files need.
            let _ = fs::remove_file(&self.temporary);
        }
        result
    }
}

/// A value that changes when a file is modified or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp(u64, u64, i64, i64);

impl FileStamp {
    /// Returns the current stamp of a file.
    ///
    /// # Errors
    /// The file does not exist, or its directory cannot be searched.
    pub fn of(path: &Path) -> io::Result<FileStamp> {
        let file = fs::metadata(path)?;
        Ok(FileStamp(file.ino(), file.len(), file.mtime(), file.mtime_nsec()))
    }
}

/// Files that are watched together. One that appears or disappears counts as changed.
#[derive(Debug)]
pub struct WatchedFiles {
    paths: Vec<PathBuf>,
    stamps: Vec<Option<FileStamp>>,
}

impl WatchedFiles {
    /// Returns `None` if there is no path.
    pub fn new(paths: Vec<PathBuf>) -> Option<WatchedFiles> {
        if paths.is_empty() { None } else { Some(WatchedFiles { paths, stamps: Vec::new() }) }
    }

    /// Reads the stamps; returns whether a file has changed since the last call. The first call returns true.
    pub fn refresh(&mut self) -> bool {
        let stamps: Vec<_> = self.paths.iter().map(|path| FileStamp::of(path).ok()).collect();
        let has_changed = stamps != self.stamps;
        self.stamps = stamps;
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn link_is_replaced_and_its_target_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let other = dir.path().join("other");
        fs::write(&other, "mine").unwrap();
        symlink(&other, &path).unwrap();
        symlink(&other, dir.path().join("f.new")).unwrap();
        replace_durably(&path, b"one", 0o600).unwrap();
        replace(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read(&other).unwrap(), b"mine");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        assert_eq!(
            replace_durably(&dir.path().join("no/f"), b"", 0o600).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
