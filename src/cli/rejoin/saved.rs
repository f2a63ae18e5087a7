//! Copies of the server's own files and of its WAL, outside of the data directory.
//!
//! A copy is named after system identifier and timeline, so a repeated attempt finds the WAL of the first one. A finished one is sealed,
//! since restored data may bring that timeline back. It is removed when there are copies of [`KEPT`] later timelines.
//! Without its copy, a server whose rewind was interrupted is not rebuilt.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use super::{Result, failed, say};
use base::sys::file::replace_durably;

/// Number of timelines whose copies stay.
const KEPT: usize = 3;
/// Directory in the data directory that receives a full copy.
pub(super) const INCOMING: &str = "pg_rejoin_copy";

/// A file that is being written.
pub(super) const NEW_FILE: &str = "rejoin.new";
/// A file in a copy that exists while links in the data directory are replaced.
const REPLACED: &str = "links-are-replaced";

/// A file in a copy that must not be changed any more.
const SEALED: &str = "sealed";

/// The directory of one copy, with `settings` and `pg_wal`.
pub(super) struct Saved {
    pub(super) path: PathBuf,
}

/// True for an entry of the data directory that replication does not maintain: settings, certificates, logs, scripts.
pub(super) fn is_own(name: &str) -> bool {
    const DATA: [&str; 8] = [
        "base",
        "global",
        "promote",
        "postmaster.pid",
        "standby.signal",
        "recovery.signal",
        "current_logfiles",
        "lost+found",
    ];
    let is_data = DATA.contains(&name)
        || (name.starts_with("pg_") && !name.contains('.') && name != "pg_log")
        || ["PG_VERSION", "backup_label", "backup_manifest", "tablespace_map"]
            .iter()
            .any(|it| name.starts_with(it));
    !is_data
}

/// Returns the own entries of a data directory. A tablespace or the WAL may be below an entry with any name.
fn own_entries(data: &Path) -> Result<Vec<String>> {
    let spaces = data.join("pg_tblspc");
    let links = list(&spaces)?.into_iter().map(|name| spaces.join(name)).chain([data.join("pg_wal")]);
    let targets: Vec<PathBuf> = links.filter_map(|link| link.canonicalize().ok()).collect();
    let mut names = list(data)?;
    names.retain(|name| is_own(name) && !targets.iter().any(|target| target.starts_with(data.join(name))));
    Ok(names)
}

impl Saved {
    pub(super) fn new(root: &Path, system_id: u64, timeline: u32) -> Saved {
        let name = format!("{system_id}-timeline-{timeline}");
        let mut path = root.join(&name);
        let mut number = 1;
        while path.join(SEALED).exists() {
            number += 1;
            path = root.join(format!("{name}.{number}"));
        }
        Saved { path }
    }

    /// Lets later runs use another directory, if this one exists.
    pub(super) fn seal(&self) -> Result<()> {
        if self.path.exists() { write(&self.path, SEALED, b"") } else { Ok(()) }
    }

    pub(super) fn wal(&self) -> PathBuf {
        self.path.join("pg_wal")
    }

    /// Copies the own files and these WAL files, and returns when they are on the disk.
    pub(super) fn save(&self, data: &Path, wal: &[String]) -> Result<()> {
        let settings = self.path.join("settings");
        create_directory(&self.wal())?;
        remove(&settings)?;
        fs::create_dir(&settings).map_err(failed("create", &settings))?;
        copy_entries(data, &settings, &own_entries(data)?)?;
        copy_entries(&data.join("pg_wal"), &self.wal(), wal)?;
        self.path.ancestors().take(2).try_for_each(sync)
    }

    /// Puts the own files back, and removes those that came from the primary.
    pub(super) fn restore_settings(&self, data: &Path) -> Result<()> {
        let settings = self.path.join("settings");
        settings.metadata().map_err(failed("find the saved settings in", &settings))?;
        let names = list(&settings)?;
        for name in own_entries(data)?.iter().filter(|name| !names.contains(name)) {
            remove(&data.join(name))?;
        }
        copy_entries(&settings, data, &names)?;
        remove(&self.path.join(REPLACED))
    }

    /// Replaces own files that are links or read-only by plain copies. pg_rewind fails on them, or writes through the link.
    pub(super) fn make_writable(&self, data: &Path) -> Result<()> {
        write(&self.path, REPLACED, b"")?;
        for path in find_special_files(data, &own_entries(data)?)?.iter().map(|it| data.join(it)) {
            if path.is_file() {
                let replaced = fs::read(&path).and_then(|bytes| replace_durably(&path, &bytes, 0o600));
                replaced.map_err(failed("replace", &path))?;
            }
        }
        Ok(())
    }

    /// Undoes `make_writable` of a run that was killed. Other files may have been changed since, so they stay.
    pub(super) fn restore_links(&self, data: &Path) -> Result<()> {
        let settings = self.path.join("settings");
        let mark = self.path.join(REPLACED);
        if !mark.exists() {
            return Ok(());
        }
        for name in find_special_files(&settings, &list(&settings)?)? {
            let original = settings.join(&name);
            let path = data.join(&name);
            let Ok(found) = original.symlink_metadata() else { continue };
            let Some(parent) = path.parent() else { continue };
            let Ok(copy) = fs::read(&path) else { continue };
            if path.is_symlink() {
                continue;
            }
            let new = parent.join(NEW_FILE);
            remove(&new)?;
            copy_file(&original, &new, &found).map_err(failed("write", &new))?;
            if fs::read(&new).ok().as_ref() != Some(&copy) {
                let kept = format!("{}.rejoin-copy", name.display());
                write(data, &kept, &copy)?;
                say(&format!("warning: {} differs from its original, and is now {kept}", name.display()));
            }
            fs::rename(&new, &path).map_err(failed("write", &path))?;
            sync(parent)?;
        }
        remove(&mark)
    }

    /// Removes the oldest copies of this cluster.
    pub(super) fn remove_older(&self, system_id: u64) -> Result<()> {
        let Some(root) = self.path.parent() else { return Ok(()) };
        let prefix = format!("{system_id}-timeline-");
        let names = list(root)?;
        let timeline = |name: &String| name.strip_prefix(&prefix)?.split('.').next()?.parse::<u32>().ok();
        let timelines: BTreeSet<u32> = names.iter().filter_map(timeline).collect();
        let is_old = |name: &&String| timeline(name).is_some_and(|it| timelines.range(it..).count() > KEPT);
        let older = names.iter().filter(is_old).map(|name| root.join(name));
        older.filter(|path| *path != self.path).try_for_each(|path| remove(&path))
    }
}

/// Returns the links and the read-only files among these entries of a directory, and below them. The paths are relative.
fn find_special_files(directory: &Path, names: &[String]) -> Result<Vec<PathBuf>> {
    let mut open: Vec<PathBuf> = names.iter().map(PathBuf::from).collect();
    let mut found = Vec::new();
    while let Some(name) = open.pop() {
        let path = directory.join(&name);
        let is_plain =
            !path.is_symlink() && nix::unistd::access(&path, nix::unistd::AccessFlags::W_OK).is_ok();
        if is_plain && path.is_dir() {
            open.extend(list(&path)?.iter().map(|inner| name.join(inner)));
        } else if !is_plain {
            found.push(name);
        }
    }
    Ok(found)
}

/// Creates a directory for copies. Only its owner may read it, because settings contain passwords.
pub(super) fn create_directory(path: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| format!("{}; name another place with --save-dir", failed("create", path)(error)))
}

/// Copies entries of a directory with all their content, and returns when they are on the disk.
pub(super) fn copy_entries(from: &Path, to: &Path, names: &[String]) -> Result<()> {
    for name in names {
        let source = from.join(name);
        let target = to.join(name);
        let new = to.join(NEW_FILE);
        let found = source.symlink_metadata().map_err(failed("read", &source))?;
        if found.is_dir() {
            DirBuilder::new()
                .recursive(true)
                .mode(found.mode() | 0o700)
                .create(&target)
                .map_err(failed("create", &target))?;
            let inner = list(&source)?;
            list(&target)?
                .iter()
                .filter(|it| !inner.contains(it))
                .try_for_each(|it| remove(&target.join(it)))?;
            copy_entries(&source, &target, &inner)?;
        } else if found.is_symlink() || found.is_file() {
            remove(&new)?;
            copy_file(&source, &new, &found)
                .and_then(|()| fs::rename(&new, &target))
                .map_err(failed("write", &target))?;
        }
    }
    sync(to)
}

fn copy_file(source: &Path, target: &Path, found: &fs::Metadata) -> io::Result<()> {
    if found.is_symlink() {
        return symlink(fs::read_link(source)?, target);
    }
    fs::copy(source, target)?;
    if found.uid() != nix::unistd::geteuid().as_raw() {
        // PostgreSQL accepts a key that its group can read only if root owns it.
        fs::set_permissions(target, Permissions::from_mode(found.mode() & 0o700))?;
    }
    File::open(target)?.sync_all()
}

/// Replaces a file in a directory, with the group access of that directory.
pub(super) fn write(data: &Path, name: &str, content: &[u8]) -> Result<()> {
    let path = data.join(name);
    data.metadata()
        .and_then(|it| replace_durably(&path, content, it.mode() & 0o640))
        .map_err(failed("write", &path))
}

/// Returns the names in a directory; none if it does not exist.
pub(super) fn list(directory: &Path) -> Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(directory)).map_err(failed("read", directory))?;
    let names =
        entries.into_iter().flatten().map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect::<io::Result<_>>().map_err(failed("read", directory))
}

/// Removes a file, link or directory, if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    if_exists(removed).map(drop).map_err(failed("remove", path))
}

pub(super) fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(failed("synchronise", path))
}

pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
