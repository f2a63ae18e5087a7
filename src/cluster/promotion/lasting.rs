//! Keeps the *record* of the primary beyond a restart of `pgbalancer URL`, whose `work_dir` is temporary.
//!
//! Such a start has no identity of its own: the next one may name other servers, in another order, and none of them need
//! answer yet. So there is a copy of the record for each server, `SYSTEM_IDENTIFIER/HOST:PORT` in a directory of the user. An
//! instance writes the copies of all its nodes when its primary changes. Without a record of its own, it reads the copy of
//! each server that answers as a primary.
//!
//! For example, `db2` replaces `db1`, and both copies then name `db2` on timeline 2. After a reboot, only `db1` answers, on
//! timeline 1. Its copy shows that it was replaced, so it is not used.
//!
//! A copy says something only about a server that was a node beside the recorded primary. A restored backup has the same
//! system identifier, but other addresses, and so is not refused. Neither is a primary whose former standby was promoted
//! and is now served on its own. Instances with the same servers share their copies, and the last change counts.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::proof::Trust;
use super::{Record, Refusal};
use crate::probe::CheckedNode;
use base::log::{Level, Line};
use base::sys::{file, random, shell, state_file};
use base::types::NodeId;
use state::config::{Config, WorkFile};

const MAX_BYTES: u64 = 1 << 20;

type NodeWarning = (NodeId, Line);

/// The directory with the copies.
#[derive(Debug, Clone)]
pub struct LastingRecords {
    directory: PathBuf,
}

/// The content of the copies, and the servers that get one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastingCopy {
    system_id: u64,
    addresses: Vec<String>,
    record: Record,
}

impl LastingRecords {
    /// The directory is created by the first write.
    pub fn new(directory: PathBuf) -> LastingRecords {
        LastingRecords { directory }
    }

    /// Names the directory in a file of `work_dir`, where a new program also finds it after an upgrade.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn announce(&self, work_dir: &Path) -> io::Result<()> {
        let path = work_dir.join(WorkFile::RecordDirectory.name());
        file::replace(&path, self.directory.as_os_str().as_bytes(), 0o600)
    }

    /// Returns the directory that was announced; `None` after a start with a configuration file.
    pub fn find(config: &Config) -> Option<LastingRecords> {
        let bytes = state_file::read(&config.work_file(WorkFile::RecordDirectory), MAX_BYTES).ok()?;
        Some(LastingRecords::new(OsString::from_vec(bytes).into()))
    }

    /// Returns the directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// True if the copy for this `HOST:PORT` shows that its primary on this timeline was replaced.
    pub fn is_replaced(&self, system_id: u64, address: &str, timeline: u32) -> bool {
        matches!(read(&self.path(system_id, address)), Ok(Some(it)) if it.shows_replaced(address, timeline))
    }

    /// Returns the record with which a replication check that has none should evaluate these answers, and a warning for
    /// each server that was replaced. A copy counts only if it shows that, or if its primary still runs on the same
    /// timeline. After any other change, such as a restore, the check begins without a record.
    ///
    /// # Errors
    /// No copy counts, and one cannot be read.
    pub fn recall(
        &self,
        nodes: &[CheckedNode],
        config: &Config,
    ) -> Result<(Option<Record>, Vec<NodeWarning>), String> {
        let (mut found, mut warnings, mut failure) = (Vec::new(), Vec::new(), None);
        for node in nodes.iter().filter(|node| node.claims_primary()) {
            let system_id = node.answer().and_then(|answer| answer.system_id);
            let Some((system_id, timeline)) = system_id.zip(node.timeline()) else { continue };
            let address = node.address();
            let path = self.path(system_id, &address);
            let copy = read(&path).map_err(|why| failure = Some(why));
            let Ok(Some(record)) = copy else { continue };
            let Some(primary) = &record.primary else { continue };
            let is_replaced = record.shows_replaced(&address, timeline);
            if is_replaced {
                warnings.push((node.id(), describe_replaced(node, &primary.address, &path, config)));
            }
            if is_replaced || (primary.address == address && primary.branch.timeline == timeline) {
                found.push(((is_replaced, primary.branch.timeline), record));
            }
        }
        match (found.into_iter().max_by_key(|(rank, _)| *rank), failure) {
            (None, Some(why)) => Err(why),
            (best, _) => Ok((best.map(|(_, record)| record), warnings)),
        }
    }

    /// Writes the copies, and returns when they are on the disk.
    ///
    /// # Errors
    /// A copy cannot be written.
    pub fn write(&self, copy: &LastingCopy) -> io::Result<()> {
        let mut paths: Vec<_> = copy.addresses.iter().map(|it| self.path(copy.system_id, it)).collect();
        // A single server has no successor, so it leaves no file. But an earlier copy must not go on refusing it.
        paths.retain(|path| copy.addresses.len() > 1 || path.exists());
        let Some(directory) = paths.first().and_then(|path| path.parent()) else { return Ok(()) };
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        // Another instance may write the same copies at this moment, so each has its own temporary name.
        let temporary = directory.join(format!("new.{:016x}", random::seed()));
        let bytes = copy.record.to_bytes();
        for path in &paths {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
            file.write_all(&bytes)
                .and_then(|()| file.sync_all())
                .and_then(|()| fs::rename(&temporary, path))
                .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        }
        File::open(directory)?.sync_all()
    }

    fn path(&self, system_id: u64, address: &str) -> PathBuf {
        // The host may be the directory of a Unix socket.
        self.directory.join(system_id.to_string()).join(address.replace('%', "%25").replace('/', "%2F"))
    }
}

fn read(path: &Path) -> Result<Option<Record>, String> {
    let record = match state_file::read(path, MAX_BYTES) {
        Ok(bytes) => Record::parse(&bytes).map(Some),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(error.to_string()),
    };
    record.map_err(|why| format!("could not read {}: {why}", path.display()))
}

fn describe_replaced(node: &CheckedNode, successor: &str, path: &Path, config: &Config) -> Line {
    let remedy = if config.rest_api_enabled {
        // Another instance on this host may have the default port.
        format!("run: {} -p {}", Refusal::command(node.id()), config.rest_api_port)
    } else {
        format!("restart pgbalancer after: rm {}", shell::quote_if_needed(path.display()))
    };
    Line::new(Level::Warning, format!("{successor} has replaced {} as the primary", node.address()))
        .detail(format!("An earlier start has recorded that in {}.", path.display()))
        .hint(format!("Use {successor}. To go on without its commits instead, {remedy}"))
}

impl Record {
    /// Returns what must outlast a restart with these nodes; `None` until this process has seen a primary.
    ///
    /// A copy is neither kept current nor owned by one instance, so it has no positions and no permits to rewind, and
    /// counts as unreliable. It can keep a replaced primary out, but never justifies a promotion.
    pub fn lasting_copy(&self, nodes: &[CheckedNode]) -> Option<LastingCopy> {
        let primary = self.primary.as_ref().filter(|_| self.trust == Trust::Current)?;
        let mut excluded = self.excluded.clone();
        excluded.retain(|_, it| it.is_former);
        let record = Record {
            primary: Some(primary.without_observations()),
            trust: Trust::Unreliable,
            excluded,
            unwatched: self.unwatched.clone(),
            ..Record::default()
        };
        let addresses = nodes.iter().map(CheckedNode::address).collect();
        Some(LastingCopy { system_id: primary.system_id?, addresses, record })
    }

    /// True if another server was the primary after this one: on a later timeline, or in its place.
    fn shows_replaced(&self, address: &str, timeline: u32) -> bool {
        let is_former = self.excluded.get(address).is_some_and(|it| it.is_former && it.timeline == timeline);
        self.primary
            .as_ref()
            .is_some_and(|it| it.address != address && (timeline < it.branch.timeline || is_former))
    }
}
