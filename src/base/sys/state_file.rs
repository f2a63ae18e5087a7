//! The one check for owner and mode of the files in `work_dir`.
//!
//! These files decide which server is the primary, where passwords are sent, and which statements are rejected. The default
//! of `work_dir` is /tmp, where any user can create `pgpool_status` before the first start. So each file is opened here.
//! The check looks at the open file, not at its name, which another user could give to another file meanwhile.
//!
//! A refused file is an error, never "not found". New files are written by [`super::file::replace`], which opens no old one.
#![forbid(unsafe_code)]

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::unistd::{Uid, User};

use crate::identity::SERVICE_USER;

pub(super) const GROUP_WRITES: u32 = 0o020;
pub(super) const ALL_WRITE: u32 = 0o002;
const OTHERS_READ: u32 = 0o044;
/// Mode of a directory that was given to its group on purpose: setgid and writable. Kubernetes does that for `fsGroup`,
/// and makes all files writable for the group at each mount.
const GIVEN_TO_GROUP: u32 = 0o2020;

/// Opens a regular file that no other user can have written. Follows no link, and does not wait for a pipe.
///
/// # Errors
/// The file cannot be opened, or is refused.
pub fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    match find_fault(&file.metadata()?, &path.with_file_name(".").metadata()?) {
        Some(fault) => Err(io::Error::new(io::ErrorKind::PermissionDenied, fault)),
        None => Ok(file),
    }
}

/// Reads at most `limit` bytes of a file that [`open`] accepts.
///
/// # Errors
/// The file cannot be read, or is refused.
pub fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_start(open(path, File::options().read(true))?, limit)
}

/// Reads a text of at most `limit` bytes from a file that [`open`] accepts.
///
/// # Errors
/// The file cannot be read, is refused, or is not UTF-8.
pub fn read_text(path: &Path, limit: u64) -> io::Result<String> {
    String::from_utf8(read(path, limit)?).map_err(io::Error::other)
}

/// Reads at most `limit` bytes of a file that other users can neither write nor read.
///
/// # Errors
/// The file cannot be read, or is refused.
pub fn read_secret(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = open(path, File::options().read(true))?;
    if file.metadata()?.mode() & OTHERS_READ != 0 {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "another user can read it"));
    }
    read_start(file, limit)
}

/// True if every user of this host can create files in the directory, and so occupy the name of a state file.
pub fn is_open_to_all(directory: &Metadata) -> bool {
    directory.mode() & ALL_WRITE != 0
}

fn read_start(file: File, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes).map(|_| bytes)
}

fn find_fault(file: &Metadata, directory: &Metadata) -> Option<&'static str> {
    let trusts_group = directory.mode() & GIVEN_TO_GROUP == GIVEN_TO_GROUP && directory.gid() == file.gid();
    let forbidden = if trusts_group { ALL_WRITE } else { ALL_WRITE | GROUP_WRITES };
    if !file.is_file() {
        Some("it is not a regular file")
    } else if file.mode() & forbidden != 0 || !is_trusted_owner(file.uid(), directory) {
        Some("another user can write it")
    } else if file.nlink() > 1 && directory.mode() & forbidden != 0 {
        Some("another user can have linked it")
    } else {
        None
    }
}

/// True if a file of this owner may be believed in this directory.
///
/// Tools such as `bctl doctor` run as root, and read the files of the service. Its user owns the directory, or is that
/// of the packages.
pub fn is_trusted_owner(owner: u32, directory: &Metadata) -> bool {
    let current = Uid::effective();
    let is_service =
        || User::from_name(SERVICE_USER).ok().flatten().is_some_and(|it| it.uid.as_raw() == owner);
    [0, current.as_raw(), directory.uid()].contains(&owner) || (current.is_root() && is_service())
}
