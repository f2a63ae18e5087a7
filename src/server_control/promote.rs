//! Chooses the standby with the most WAL, and promotes it.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::thread;
use std::time::{Duration, Instant};

use super::{LIMIT, POLL_INTERVAL, ServerControl, TaskError, is_in_recovery, value};
use crate::cluster::probe::{Lsn, parse_lsn};
use crate::pgclient::client::ClientError;
use crate::types::NodeId;

/// Received WAL counts even if it is not replayed yet: a promotion replays it first. After a restart of the
/// standby, the received position may be behind the replayed one.
const RECEIVED: &str =
    "SELECT greatest(pg_catalog.pg_last_wal_receive_lsn(), pg_catalog.pg_last_wal_replay_lsn())";

/// How long the old primary may take until it accepts connections again.
const RESTART_TIME: Duration = Duration::from_secs(60);

impl ServerControl {
    /// Returns the standby with the most WAL, or a node that is promoted already.
    pub(super) fn choose(&self, nodes: &[NodeId], old: Option<NodeId>) -> Result<NodeId, TaskError> {
        let all: Vec<NodeId> = nodes.iter().copied().chain(old).collect();
        let states = self.on_each(&all, |node| {
            let mut client = self.try_connect(node)?;
            match is_in_recovery(&mut client)? {
                true => Ok(Some(parse_lsn(&value(&mut client, RECEIVED)?).unwrap_or(0))),
                false => Ok(None),
            }
        });
        let mut standbys: Vec<(Lsn, Reverse<NodeId>)> = Vec::new();
        for (node, state) in &states {
            match state {
                Ok(None) if old == Some(*node) => {
                    return Err(
                        format!("node {node} is running as the primary: promoting no other node").into()
                    );
                }
                Err(ClientError::Server { text, .. }) if old == Some(*node) => {
                    return Err(format!("the server of node {node} is running: {text}").into());
                }
                _ if old == Some(*node) => {}
                Ok(None) => return Ok(*node),
                Ok(Some(lsn)) => {
                    self.say(&format!("node {node} has WAL up to {:X}/{:X}", lsn >> 32, lsn & 0xFFFF_FFFF));
                    standbys.push((*lsn, Reverse(*node)));
                }
                Err(error) => self.say(&format!("node {node} is no candidate: {error}")),
            }
        }
        let best = standbys.into_iter().max().map(|(_, Reverse(node))| node);
        best.ok_or_else(|| TaskError::Failed("no standby answers".to_owned()))
    }

    /// Promotes a standby. `patience`: how long its server may refuse connections before that.
    ///
    /// After `pg_promote()` was sent, the server may become a primary at any time. So the task ends only when it
    /// is one, or when the server has stopped, which cancels the promotion.
    pub(super) fn promote(&self, node: NodeId, patience: Duration) -> Result<(), TaskError> {
        let until = Instant::now() + patience;
        let mut is_requested = false;
        while let Err(error) = self.try_promote(node, &mut is_requested) {
            let goes_on = if is_requested { !has_stopped(&error) } else { Instant::now() < until };
            if !goes_on {
                return Err(format!("could not promote node {node}: {error}").into());
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns when the server is a primary.
    fn try_promote(&self, node: NodeId, is_requested: &mut bool) -> Result<(), ClientError> {
        let mut client = self.try_connect(node)?;
        if !is_in_recovery(&mut client)? {
            return Ok(());
        }
        let answer = client.rows("SELECT pg_catalog.pg_promote(false)", LIMIT);
        // An error of the function means that nothing was started.
        *is_requested |= answer.as_ref().err().is_none_or(|error| !error.is_connection_usable());
        answer?;
        while is_in_recovery(&mut client)? {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Makes the old primary writable again, unless the other node was promoted after all.
    pub(super) fn restore(&self, old: NodeId, new: NodeId) -> Result<(), TaskError> {
        let role = self.try_connect(new).and_then(|mut client| is_in_recovery(&mut client));
        if let Ok(false) = role {
            return Err(format!("node {new} is the primary").into());
        }
        self.promote(old, RESTART_TIME)
    }
}

/// True if no server accepts connections.
fn has_stopped(error: &ClientError) -> bool {
    let ClientError::Connect { source, .. } = error else { return false };
    matches!(source.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound)
}
