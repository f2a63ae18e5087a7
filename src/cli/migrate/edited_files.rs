//! Replaces the operator's own files by edited versions, with the same owner, group, mode and ACL.
//!
//! This often runs as root, in directories that the user of the service can change. That user could replace a directory by a link
//! to /etc at any moment. So each directory is opened once without following links, and all further steps use that descriptor.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use base::sys::command_user;
use nix::unistd::{Group, User};
use rustix::fs::{self, AtFlags, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use state::config::ProfileSwitch;

const ACL: &str = "system.posix_acl_access";
/// Linux's limit for an extended attribute.
const MAX_ACL_SIZE: usize = 65536;

/// Replaces the files, and keeps each old one as `NAME.old.N`. `main` includes the others.
pub(super) fn write(switch: &ProfileSwitch, main: &Path) -> Result<(), String> {
    let failure = |path: &Path, error: io::Error| format!("could not write {}: {error}", path.display());
    let main = main.canonicalize().map_err(|error| failure(main, error))?;
    // A missing permission or a full disk shows here, before any file has changed.
    let mut replacements = Vec::new();
    for (path, content) in &switch.files {
        let replacement = Replacement::create(path, &switch.originals[path], content)
            .map_err(|error| failure(path, error) + "\nnothing was written")?;
        replacements.push((path, replacement));
    }
    // The main file has the new profile. It comes last, so that an interruption does not leave the profile with the old lines.
    replacements.sort_by_key(|(path, _)| **path == main);
    for (path, replacement) in replacements {
        let copy = replacement.install().map_err(|error| failure(path, error))?;
        eprintln!("kept the old {} as {}", path.display(), path.with_file_name(copy).display());
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// A complete new file under a temporary name. That name is not `NAME.new`, which may be a file of the operator.
struct Replacement {
    directory: OwnedFd,
    name: PathBuf,
    temporary: PathBuf,
}

impl Replacement {
    /// `path` is absolute, and had no symbolic links when `original` was read from it.
    fn create(path: &Path, original: &[u8], content: &[u8]) -> io::Result<Replacement> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::IsADirectory.into());
        };
        let mut directory = fs::open("/", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        for part in parent.iter().skip(1) {
            directory = open_no_link(&directory, part, OFlags::DIRECTORY)?;
        }
        command_user::check_may_edit(path)?;
        let mut old = File::from(open_no_link(&directory, name, OFlags::NONBLOCK)?);
        let mut current = Vec::new();
        old.read_to_end(&mut current)?;
        // Otherwise an edit would be lost, or this file would get the content of another one.
        if current.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&current) != original {
            return Err(io::Error::other("the file has changed since it was read"));
        }

        let name = PathBuf::from(name);
        let temporary = name.with_added_extension(format!("{}.tmp", std::process::id()));
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(fs::openat(&directory, &temporary, flags, Mode::RUSR | Mode::WUSR)?);
        let replacement = Replacement { directory, name, temporary };
        file.write_all(content)?;
        copy_access(&old, &file)?;
        file.sync_all()?;
        Ok(replacement)
    }

    /// Puts the new file in the place of the old one, and returns the name under which that is kept. Earlier copies stay.
    fn install(&self) -> io::Result<OsString> {
        let Replacement { directory, name, temporary } = self;
        let mut number = 1;
        let copy = loop {
            let copy = name.with_added_extension(format!("old.{number}"));
            match fs::linkat(directory, name, directory, &copy, AtFlags::empty()) {
                Err(Errno::EXIST) => number += 1,
                linked => break linked.map(|()| copy)?,
            }
        };
        fs::renameat(directory, temporary, directory, name)?;
        Ok(copy.into())
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // After a successful rename, there is no such file.
        let _ = fs::unlinkat(&self.directory, &self.temporary, AtFlags::empty());
    }
}

fn open_no_link(directory: &OwnedFd, name: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
    Ok(fs::openat(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

/// Gives `new` the owner, group, ACL and mode of `old`. With an ACL, the group's bits of the mode are its mask, so the mode alone
/// could open the file to the group.
fn copy_access(old: &File, new: &File) -> io::Result<()> {
    let about = old.metadata()?;
    let refusal = |what: String, who: &str, error: io::Error| {
        let text = format!("could not keep its {what}: {error}; run this command as root or as {who}");
        io::Error::new(error.kind(), text)
    };
    fchown(new, Some(about.uid()), None).map_err(|error| {
        let name = User::from_uid(about.uid().into()).ok().flatten().map(|user| user.name);
        refusal(format!("owner {}", name.unwrap_or_else(|| about.uid().to_string())), "that user", error)
    })?;
    fchown(new, None, Some(about.gid())).map_err(|error| {
        let name = Group::from_gid(about.gid().into()).ok().flatten().map(|group| group.name);
        let group = format!("group {}", name.unwrap_or_else(|| about.gid().to_string()));
        refusal(group, "a member of that group", error)
    })?;
    let mut acl = vec![0; MAX_ACL_SIZE];
    match fs::fgetxattr(old, ACL, &mut acl[..]) {
        Ok(length) => fs::fsetxattr(new, ACL, &acl[..length], XattrFlags::empty())?,
        // The old file has none, but the new one may have inherited that of the directory.
        Err(_) => _ = fs::fremovexattr(new, ACL),
    }
    new.set_permissions(about.permissions())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn file_that_was_changed_or_became_a_link_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        std::fs::create_dir(root.join("real")).unwrap();
        std::fs::write(root.join("real/p.conf"), "old").unwrap();
        symlink("real", root.join("link")).unwrap();
        symlink("p.conf", root.join("real/link.conf")).unwrap();
        let replace = |path: &str, original: &str| {
            Replacement::create(&root.join(path), original.as_bytes(), b"new").and_then(|it| it.install())
        };
        assert!(replace("link/p.conf", "old").is_err());
        assert!(replace("real/link.conf", "old").is_err());
        assert!(replace("real/p.conf", "older").is_err());
        assert_eq!(replace("real/p.conf", "old").unwrap(), "p.conf.old.1");
        assert_eq!(replace("real/p.conf", "new").unwrap(), "p.conf.old.2");
        assert_eq!(std::fs::read(root.join("real/p.conf.old.1")).unwrap(), b"old");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn new_file_gets_the_acl() {
        // Version 2, then tag, rights and ID of: the owner, user 1234, the group, the mask, others.
        let entries: [(u16, u16, i32); 5] = [(1, 6, -1), (2, 4, 1234), (4, 0, -1), (16, 4, -1), (32, 0, -1)];
        let mut acl = 2u32.to_le_bytes().to_vec();
        for (tag, rights, id) in entries {
            acl.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
        }
        let [old, new] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        if fs::fsetxattr(&old, ACL, &acl, XattrFlags::empty()) == Err(Errno::NOTSUP) {
            return eprintln!("this file system has no ACLs");
        }
        copy_access(&old, &new).unwrap();
        let mut found = [0; 100];
        let length = fs::fgetxattr(&new, ACL, &mut found[..]).unwrap();
        assert_eq!(found[..length], acl);
    }
}
