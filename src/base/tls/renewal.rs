//! Renewal of certificates, keys and authorities while the program runs.
//!
//! | Files of | Are read | While they are invalid |
//! |---|---|---|
//! | clients, the REST API and the pools | after [`files_stamp`] has changed (`daemon/certificate_watch.rs`) | the contexts stay |
//! | blocking clients: checks, etcd, Patroni, Kubernetes, OAuth | for each connection or request | [`LastValid`] has the content |

use std::collections::BTreeSet;
use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use crate::sys::file;

/// Maximum number of values in a [`LastValid`].
const MAX_VALUES: usize = 16;

/// Returns a number that changes if one of these files, or a file in one of these directories, is written or replaced.
///
/// Links are followed: Kubernetes replaces only the link to the directory of a volume.
pub fn files_stamp(paths: &BTreeSet<PathBuf>) -> u64 {
    let entries = paths.iter().flat_map(std::fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let files = paths.iter().cloned().chain(entries);
    let versions: BTreeSet<_> = files.map(|path| (file::identity(&path), path)).collect();
    BuildHasherDefault::<DefaultHasher>::new().hash_one(versions)
}

/// The last valid content of files. A renewal may write a certificate and its key one after the other.
///
/// The key has the paths. A value comes from the last successful read in this process, or in the supervisor before the fork.
/// The next such read replaces it. A full list drops the oldest value. Without a value, the error of the read counts.
pub(crate) struct LastValid<K, T>(Mutex<Vec<Entry<K, T>>>);

struct Entry<K, T> {
    key: K,
    value: T,
    /// An error since the last successful read is in the log.
    has_warned: bool,
}

impl<K: PartialEq, T: Clone> LastValid<K, T> {
    pub(crate) const fn new() -> Self {
        LastValid(Mutex::new(Vec::new()))
    }

    /// Stores the result of a successful read.
    pub(super) fn store(&self, key: K, value: T) {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|entry| entry.key != key);
        entries.truncate(MAX_VALUES - 1);
        entries.insert(0, Entry { key, value, has_warned: false });
    }

    /// Returns the result of a read, or after an error the last valid one.
    pub(crate) fn update<E: Display>(&self, key: K, result: Result<T, E>) -> Result<T, E> {
        let error = match result {
            Ok(value) => {
                self.store(key, value.clone());
                return Ok(value);
            }
            Err(error) => error,
        };
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(entry) = entries.iter_mut().find(|entry| entry.key == key) else { return Err(error) };
        if !std::mem::replace(&mut entry.has_warned, true) {
            crate::log!(Warning, "the old certificates stay in force: {error}");
        }
        Ok(entry.value.clone())
    }
}
