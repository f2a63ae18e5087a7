//! Writes configuration files, and keeps a copy of those that it replaces.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use base::identity::SERVICE_USER;
use base::sys::file;
use state::config::{SERVICE_CONFIG_DIR, SERVICE_STATE_DIR};

/// Only the owner may read the files: they contain passwords and hashes.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// True also for a link without a target.
fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// True if the file exists with another content.
pub(super) fn is_replaced_by(path: &Path, text: &str) -> bool {
    exists(path) && !fs::read(path).is_ok_and(|old| old == text.as_bytes())
}

/// Checks that none of the files exists.
pub(super) fn check_absent<'a>(paths: impl Iterator<Item = &'a PathBuf>) -> Result<(), String> {
    let existing: Vec<String> =
        paths.filter(|path| exists(path)).map(|path| path.display().to_string()).collect();
    if existing.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "{} exists already\nChoose another directory with -f DIRECTORY/pgbalancer.conf, or replace the files with \
             --force, which keeps copies.",
            existing.join(", ")
        ))
    }
}

/// Writes new files beside the configuration file, and that file itself, which has no name here.
pub(crate) fn write_files(config: &Path, files: &[(&str, &str)]) -> Result<(), String> {
    let path = |name: &str| if name.is_empty() { config.to_owned() } else { config.with_file_name(name) };
    let existing = files.iter().map(|(name, _)| path(name)).find(|path| fs::symlink_metadata(path).is_ok());
    if let Some(path) = existing {
        return Err(format!("{} exists already: choose another directory with -f FILE", path.display()));
    }
    write_all(config, files.iter().map(|(name, text)| (path(name), *text)))
}

fn describe_failure(path: &Path, error: io::Error) -> String {
    format!("could not write {}: {error}", path.display())
}

/// Writes a file that only this user may read.
pub(super) fn write_private(path: &Path, text: &str) -> Result<(), String> {
    file::replace(path, text.as_bytes(), FILE_MODE).map_err(|error| describe_failure(path, error))
}

/// Writes files to the directory of the configuration file. As root, gives them to the user of the service.
pub(super) fn write_all<'a>(
    config: &Path,
    files: impl Iterator<Item = (PathBuf, &'a str)>,
) -> Result<(), String> {
    write_to(config.parent().unwrap_or(Path::new("/")), &files.collect::<Vec<_>>())
        .map_err(|text| text + "\nChoose another place with -f FILE.")
}

fn write_to(directory: &Path, files: &[(PathBuf, &str)]) -> Result<(), String> {
    let owner = owner(directory);
    let give = |path: &Path| match owner {
        Some((user, group)) => {
            lchown(path, Some(user), Some(group)).map_err(|error| describe_failure(path, error))
        }
        None => Ok(()),
    };
    let mut missing: Vec<&Path> = directory.ancestors().collect();
    missing.extend(files.iter().flat_map(|(path, _)| path.ancestors().skip(1)));
    // systemd creates it only at the first start, and the service may not write to its configuration directory.
    if directory == Path::new(SERVICE_CONFIG_DIR) && owner.is_some() {
        missing.push(Path::new(SERVICE_STATE_DIR));
    }
    for path in missing.into_iter().rev().filter(|path| !path.exists()) {
        DirBuilder::new().mode(DIRECTORY_MODE).create(path).map_err(|error| describe_failure(path, error))?;
        give(path)?;
    }
    for (path, _) in files.iter().filter(|(path, text)| is_replaced_by(path, text)) {
        keep_copy(path)?;
    }
    for (path, text) in files {
        write_private(path, text)?;
        give(path)?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// Keeps a file as `NAME.old.N`, with its owner and mode. Earlier copies stay.
fn keep_copy(path: &Path) -> Result<(), String> {
    let mut names = (1..u32::MAX).map(|number| path.with_added_extension(format!("old.{number}")));
    let copy = names.find(|copy| !exists(copy)).unwrap_or_default();
    // Some file systems have no links, and Linux allows none to the files of other users.
    fs::hard_link(path, &copy)
        .or_else(|_| fs::rename(path, &copy))
        .map_err(|error| describe_failure(&copy, error))?;
    eprintln!("kept the old {} as {}", path.display(), copy.display());
    Ok(())
}

/// Owner of the files if this process is root: the directory's owner, or else the user of the service if it has access.
fn owner(directory: &Path) -> Option<(u32, u32)> {
    if !Uid::effective().is_root() {
        return None;
    }
    let of_directory = fs::metadata(directory).ok().map(|file| (file.uid(), file.gid()));
    let has_access = |(user, group): &(u32, u32)| {
        let mut parents = directory.ancestors().skip(1).flat_map(fs::metadata);
        parents.all(|it| it.uid() == *user || it.mode() & if it.gid() == *group { 0o010 } else { 0o001 } != 0)
    };
    let service = || User::from_name(SERVICE_USER).ok().flatten();
    of_directory
        .filter(|(user, _)| *user != 0)
        .or_else(|| service().map(|user| (user.uid.as_raw(), user.gid.as_raw())).filter(has_access))
}
