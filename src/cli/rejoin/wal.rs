//! Examines the WAL of the server around the *fork*, the position at which the primary has left its timeline.

use std::fmt::{self, Display, Formatter};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::primary::Primary;
use super::server::{Control, LocalServer, Segment, lsn_text, output};
use super::{Result, failed};
use state::position::Lsn;

/// Most WAL that is compared: the usual size of a file. Less could consist of the zeros after `pg_switch_wal()`.
const COMPARED_BYTES: u64 = 16 << 20;

/// Tells whether the server has the same WAL before the fork as the primary; `None` if it has removed that WAL.
///
/// A replaced primary has written all of it. An older backup ends earlier, or has gone on with other WAL under the same timeline
/// number. pg_rewind notices neither.
pub(super) fn leads_to_fork(
    server: &LocalServer,
    control: &Control,
    primary: &Primary,
    fork: Lsn,
) -> Result<Option<bool>> {
    let size = control.segment_size;
    let start = fork.saturating_sub(1) / size * size;
    let last = Segment { timeline: server.branch.timeline, start };
    if !server.segments(control)?.contains(&last) {
        return Ok(if control.checkpoint < fork { Some(false) } else { None });
    }
    let length = (fork - start).min(COMPARED_BYTES);
    let offset = fork - start - length;
    let path = server.data.join("pg_wal").join(last.name(size));
    let mut own = vec![0; length as usize];
    File::open(&path).and_then(|file| file.read_exact_at(&mut own, offset)).map_err(failed("read", &path))?;

    // The first file of a timeline begins with a copy of the WAL before it.
    let earlier = primary.branch.history.iter().flatten().rev().map(|it| it.timeline);
    let reads: Vec<String> = [primary.branch.timeline]
        .into_iter()
        .chain(earlier.filter(|timeline| *timeline >= last.timeline))
        .map(|timeline| Segment { timeline, start }.name(size))
        .map(|name| format!("pg_read_binary_file('pg_wal/{name}', {offset}, {length}, true)"))
        .collect();
    let sql = format!("SELECT encode(sha256(coalesce({})), 'base64')", reads.join(", "));
    let digest = primary.login.query(server, &sql)?;
    if !digest.is_empty() {
        return Ok(Some(digest == BASE64.encode(openssl::sha::sha256(&own))));
    }
    // Only the archive may still have the file of the primary. Here, a record must at least end at the fork.
    let mut dump = server.wal_dump(start);
    Ok(Some(output(dump.args(["--quiet", "--end", &lsn_text(fork)])).is_ok()))
}

/// Number of the committed and prepared transactions that only this server has; `None` if it is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct OwnCommits(pub(super) Option<u64>);

impl OwnCommits {
    pub(super) fn count(server: &LocalServer, fork: Lsn) -> Result<OwnCommits> {
        if !server.has_record_at(fork)? {
            let ends_at_fork = server.control()?.checkpoint < fork;
            return Ok(OwnCommits(ends_at_fork.then_some(0)));
        }
        let program = Path::new("pg_waldump");
        let mut dump = server.wal_dump(fork);
        // The end of the WAL is an error for this program.
        dump.arg("--rmgr=Transaction").stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = dump.spawn().map_err(failed("run", program))?;
        let mut count = 0;
        for line in child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).split(b'\n')) {
            let line = line.map_err(failed("read the output of", program))?;
            let line = String::from_utf8_lossy(&line);
            if line.contains("desc: COMMIT") || line.contains("desc: PREPARE") {
                count += 1;
            }
        }
        let was_killed = child.wait().map_err(failed("run", program))?.code().is_none();
        Ok(OwnCommits(if was_killed { None } else { Some(count) }))
    }
}

impl Display for OwnCommits {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("an unknown number of commits"),
            Some(1) => f.write_str("1 commit"),
            Some(count) => write!(f, "{count} commits"),
        }
    }
}
