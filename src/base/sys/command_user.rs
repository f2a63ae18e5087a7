//! Decides as which user a tool runs the commands of a configuration file, such as `ssl_passphrase_command`.
//!
//! Operators run `bctl doctor`, `pgbalancer -t` and `pgbalancer reload` as root, while the configuration usually belongs to the
//! user of the service. If root ran a command from that file, anyone who has taken over the service could become root by editing
//! it. So a process of root records who can change the configuration files that it reads, and runs their commands accordingly:
//!
//! | Who besides root can change a file, or a directory or link on the way to it | The command runs |
//! |---|---|
//! | nobody | as root |
//! | one user | as that user |
//! | several users | not at all |
//!
//! The record belongs to the whole process, so that no tool can forget to pass it on. The service itself is exempt, because a site
//! that starts it as root expects its scripts to run as root, as they do with pgpool-II.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use nix::unistd::{Group, Uid, User};

use super::state_file::{ALL_WRITE, GROUP_WRITES};
use super::user_file;

const STICKY: u32 = 0o1000;

/// Limit for the symbolic links that are followed for one file. It ends a loop of links.
const MAX_LINKS: usize = 100;

/// Somebody other than root who can change a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Writer {
    User(u32),
    /// All users, the members of a shared group, or somebody who could not be determined.
    Unknown,
}

/// Each writer, with a path that this writer can change.
type Writers = BTreeMap<Writer, PathBuf>;

static WRITERS: Mutex<Writers> = Mutex::new(BTreeMap::new());
static IS_SERVICE: AtomicBool = AtomicBool::new(false);

/// Declares that this process is the service. It and its children run all commands as their own user.
pub fn exempt_service() {
    IS_SERVICE.store(true, Ordering::Relaxed);
}

fn is_tool_of_root() -> bool {
    !IS_SERVICE.load(Ordering::Relaxed) && Uid::effective().is_root()
}

/// Reads a file that may contain commands, and records who can change it.
///
/// # Errors
/// The file cannot be read.
pub fn read_config(path: &Path) -> io::Result<String> {
    if !is_tool_of_root() {
        return user_file::read_text(path);
    }
    // The check comes first. Otherwise a user could have a file in /tmp read, and replace it by one of root before the check.
    let writers = find_writers(path).unwrap_or_else(|_| Writers::from([(Writer::Unknown, path.to_owned())]));
    let content = user_file::read_text(path)?;
    WRITERS.lock().unwrap_or_else(PoisonError::into_inner).extend(writers);
    Ok(content)
}

/// Returns the user that must run the commands, or `None` if that is the user of this process.
///
/// # Errors
/// No single user is responsible for the files that were read.
pub(super) fn find() -> io::Result<Option<User>> {
    if !is_tool_of_root() {
        return Ok(None);
    }
    let writers = WRITERS.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let user = match Vec::from_iter(writers.keys())[..] {
        [] => return Ok(None),
        [Writer::User(id)] => User::from_uid(Uid::from_raw(*id))?,
        _ => None,
    };
    if user.is_some() {
        return Ok(user);
    }
    let paths: Vec<String> = writers.values().map(|path| path.display().to_string()).collect();
    Err(io::Error::other(format!(
        "several users, or a user without an account, can change the configuration (see the owner and permissions of {}): \
         run this as the user of the service instead of root",
        paths.join(" and ")
    )))
}

/// Checks that this process may edit a file to which the configuration has led it. `path` has no symbolic links.
///
/// # Errors
/// This is a tool of root, and another user can change the configuration, but not this file. With a link or an `include`, that
/// user could make root edit any file.
pub fn check_may_edit(path: &Path) -> io::Result<()> {
    let of_file = find_writers(path)?;
    let of_config = WRITERS.lock().unwrap_or_else(PoisonError::into_inner);
    match of_config.iter().find(|(writer, _)| !of_file.contains_key(writer)) {
        None => Ok(()),
        Some((_, part)) => Err(io::Error::other(format!(
            "another user can change {}, but not this file, so root does not edit it: make the changes by hand",
            part.display()
        ))),
    }
}

/// Returns who can change the content that `path` leads to.
fn find_writers(path: &Path) -> io::Result<Writers> {
    let mut writers = Writers::new();
    let mut unchecked = vec![std::path::absolute(path)?];
    for _ in 0..MAX_LINKS {
        let Some(path) = unchecked.pop() else { return Ok(writers) };
        // Going down from `/`, a user who could replace a part of the path is recorded before we look at that part.
        for part in Vec::from_iter(path.ancestors()).into_iter().rev() {
            let about = fs::symlink_metadata(part)?;
            if about.uid() != 0 {
                writers.insert(Writer::User(about.uid()), part.to_owned());
            }
            if about.is_symlink() {
                unchecked.push(part.with_file_name(fs::read_link(part)?));
            } else if let Some(writer) = writer_by_mode(&about) {
                writers.insert(writer, part.to_owned());
            }
        }
    }
    Err(io::Error::other("too many symbolic links"))
}

/// Returns who may write a file or directory in addition to its owner.
fn writer_by_mode(about: &Metadata) -> Option<Writer> {
    // In a sticky directory such as /tmp, nobody can replace the files of others.
    let is_sticky = about.is_dir() && about.mode() & STICKY != 0;
    if is_sticky || about.mode() & (GROUP_WRITES | ALL_WRITE) == 0 {
        return None;
    }
    if about.mode() & ALL_WRITE != 0 {
        return Some(Writer::Unknown);
    }
    Some(user_of_group(about.gid()).map_or(Writer::Unknown, Writer::User))
}

/// Returns the user whose own group this is, as `postgres` for a file of `root:postgres`.
///
/// The group of root does not count: it has members in some containers, and its mode also shows the rights that an ACL gives.
fn user_of_group(id: u32) -> Option<u32> {
    let group = Group::from_gid(id.into()).ok()??;
    let user = User::from_name(&group.name).ok()??;
    (user.gid == group.gid && !user.uid.is_root()).then_some(user.uid.as_raw())
}
