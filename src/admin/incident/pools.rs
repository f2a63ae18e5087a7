//! Finds pools in which clients wait long for a server connection, and tells what holds the connections.

use std::collections::BTreeMap;

use super::episodes::Episodes;
use super::lock_chain::{LockChain, client_text};
use super::{Now, duration_text, plural};
use crate::{LockReport, SessionReport};
use state::shm::{EventKind, IncidentNote, MAX_EVENT_REASON, Segment, SessionStatus};

/// Wait in milliseconds that counts. Shorter waits are the normal work of a pool.
const LONG_WAIT: u64 = 1000;

/// Probes with a long wait that make an incident. One longer limit would miss clients that give up early.
const MIN_PROBES: u32 = 4;

#[derive(Default)]
struct Blockage {
    probes: u32,
    clients: usize,
    longest_wait: u64,
}

/// Detector for blocked pools. Its notes have no cause; [`explain_blocked_pool`] finds it.
#[derive(Default)]
pub struct PoolDetector {
    episodes: Episodes<String, Blockage>,
}

impl PoolDetector {
    /// True if no client has waited long lately.
    pub fn is_idle(&self) -> bool {
        self.episodes.is_empty()
    }

    /// Looks at the waiting sessions of all workers.
    pub fn update(&mut self, segment: &Segment, now: Now) -> Vec<IncidentNote> {
        for (pool, (clients, longest_wait)) in long_waits(segment, now) {
            let blockage = self.episodes.observe(pool, longest_wait, now);
            blockage.probes = blockage.probes.saturating_add(1);
            blockage.clients = blockage.clients.max(clients);
            blockage.longest_wait = blockage.longest_wait.max(longest_wait);
        }
        self.episodes.notes(now, |pool, blockage| {
            let clients = plural(blockage.clients, "client");
            let wait = duration_text(blockage.longest_wait);
            (blockage.probes >= MIN_PROBES).then(|| IncidentNote {
                kind: EventKind::BlockedPool,
                subject: pool.clone(),
                summary: format!("pool {pool} blocked: {clients} waited up to {wait}"),
                ..IncidentNote::default()
            })
        })
    }
}

fn pool_name(user: &str, database: &str) -> String {
    format!("{user}@{database}")
}

/// Returns the number of long waits and the longest one, by pool.
fn long_waits(segment: &Segment, now: Now) -> BTreeMap<String, (usize, u64)> {
    let sessions = &segment.sessions;
    let mut pools = BTreeMap::<String, (usize, u64)>::new();
    for (worker, _) in crate::workers(segment) {
        let is_waiting = |slot: &usize| sessions.status(worker, *slot) == SessionStatus::AwaitingConnection;
        for slot in (0..sessions.used(worker)).filter(is_waiting) {
            // 0: the wait has ended meanwhile.
            let since = sessions.wait(worker, slot).since_millis;
            let wait = now.unix.saturating_sub(since);
            if since != 0 && wait >= LONG_WAIT {
                let row = sessions.get(worker, slot);
                let pool = pools.entry(pool_name(row.user.as_str(), row.database.as_str())).or_default();
                *pool = (pool.0 + 1, pool.1.max(wait));
            }
        }
    }
    pools
}

/// Why a pool is blocked.
pub struct PoolCause {
    pub text: String,
    /// If the sessions wait for a lock: the number of processes that block them while they wait themselves.
    pub middle_of_chain: Option<usize>,
}

/// Tells what most of the sessions do that hold the connections of a pool; `None` if no session holds one.
pub fn explain_blocked_pool(
    pool: &str,
    sessions: &[SessionReport],
    locks: &[LockReport],
) -> Option<PoolCause> {
    let mut holders: Vec<&SessionReport> =
        sessions.iter().filter(|it| !it.servers.is_empty() && it.wait != Some("connection")).collect();
    let is_own = |session: &&SessionReport| pool_name(&session.user, &session.database) == pool;
    // Otherwise other pools have used up a common limit.
    if holders.iter().any(is_own) {
        holders.retain(is_own);
    }
    let mut groups: BTreeMap<String, Vec<&SessionReport>> = BTreeMap::new();
    for holder in &holders {
        groups.entry(occupation(holder)).or_default().push(holder);
    }
    let (occupation, group) = groups.into_iter().max_by_key(|(_, group)| group.len())?;
    let held =
        format!("Sessions {occupation} held {} of {}.", group.len(), plural(holders.len(), "connection"));
    let chain = LockChain::find(&group, locks);
    let culprit = match &chain {
        Some(chain) => chain.describe(MAX_EVENT_REASON.saturating_sub(held.len() + 1)),
        None => {
            let SessionReport { user, application, client, .. } = group.first()?;
            format!("One of them: {}.", client_text(user, application, client))
        }
    };
    Some(PoolCause { text: format!("{held} {culprit}"), middle_of_chain: chain.map(|it| it.middle()) })
}

/// Returns what a session does, worded to follow "Sessions".
fn occupation(session: &SessionReport) -> String {
    match (session.wait, session.state, &session.fingerprint) {
        (Some("lock"), ..) => "waiting for a lock".to_owned(),
        (_, "idle in transaction", _) => "idle in transaction".to_owned(),
        (_, "idle", _) => "that keep their connection while idle".to_owned(),
        (.., Some(fingerprint)) => format!("running statement {fingerprint}"),
        (.., None) => "running a statement".to_owned(),
    }
}
