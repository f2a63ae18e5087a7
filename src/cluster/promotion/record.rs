//! The record of the primary: its last observation, and the servers that must not replace it. The record is saved in a
//! file, so that pgbalancer does not write to a replaced primary after a restart. The replication check updates the
//! record in each *round*, in which it queries all servers. When the primary is lost, an *election* uses the record to
//! choose a successor.
//!
//! Servers are identified by address, because the numbers of the nodes can change with the configuration.
//!
//! The recorded position expires while no check runs (`expiry`). An *exclusion*, which bars a replaced or second
//! primary from being used, does not expire: it lasts until the server is seen as a standby or is accepted as the
//! primary, even while that server is not configured. Without a record, the servers must prove which one is the primary
//! (`proof`). Several pgbalancer instances can share the record through etcd or Kubernetes (`sharing`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::branch::Branch;
use super::dispute::Unwatched;
use super::expiry::MonitoringGaps;
use super::membership::Transition;
use super::proof::Trust;
use super::quorum::Quorum;
use super::rewind_permit::RewindPermit;
use super::rollback::Rollback;
use super::{Assessment, Loss, record_format};
use crate::probe::follows;
use crate::probe::{Answer, CheckedNode, Reply};
use crate::slots::SlotMemory;
use base::net::ServerAddress;
use base::stored::{self, UnknownFields};
use base::sys::{clock, twin_file};
use base::types::NodeId;
use state::config::Backend;
use state::position::Lsn;
use state::shm::TimelineState;

/// Number of stored positions. Older ones are further apart.
const MAX_SAMPLES: usize = 32;

/// Everything that pgbalancer remembers about the servers. This struct is the format of the file, so its
/// field names must stay. `record_format` decides what a missing field means.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub(super) primary: Option<RecordedPrimary>,
    /// Whether a failover may be missing in this record.
    pub(super) trust: Trust,
    /// Former primaries, and servers that were primaries next to the one in use.
    pub(super) excluded: BTreeMap<String, Excluded>,
    /// The `application_name` with which each server streams.
    pub(super) names: BTreeMap<String, String>,
    /// Nodes that did not answer at the last observation of the primary.
    pub(super) absent: BTreeSet<String>,
    /// Nodes that no check has seen as standbys since the last break in the checks, so they may have been promoted unseen.
    pub(super) unwatched: BTreeMap<String, Unwatched>,
    /// For each address, the data that `rejoin` may rewind without asking a person.
    #[serde(alias = "consents")]
    pub(super) rewind_permits: BTreeMap<String, RewindPermit>,
    /// Cascading standbys whose source was promoted while the primary kept working, as in a failover drill (`site`).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) drill_followers: BTreeSet<String>,
    /// The owners of the replication slots.
    pub slots: SlotMemory,
    /// Further addresses of the servers, each with the one that identifies its server.
    pub(super) aliases: BTreeMap<String, String>,
    /// Standbys with WAL that a restored primary lacks, each with the time of that finding (Unix seconds).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) left_behind: BTreeMap<String, u64>,
    #[serde(flatten)]
    pub(super) unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecordedPrimary {
    pub(super) address: String,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) system_id: Option<u64>,
    pub(super) branch: Branch,
    /// Flushed positions, oldest first, each with the last time at which it was seen (Unix seconds).
    samples: Vec<(Lsn, u64)>,
    /// Last time at which the server ran, even if it refused the login of the check (Unix seconds).
    pub(super) running_at: u64,
    /// The time since the last observation in which no check has watched the servers. By default, that is all of it.
    #[serde(default)]
    pub(super) watch: MonitoringGaps,
    pub(super) synchronous: Synchronous,
    /// Major version of PostgreSQL.
    pub(super) version: Option<u32>,
    /// Set if this server has returned with older data, for example from a snapshot, until one side is chosen.
    pub(super) rollback: Option<Rollback>,
    /// Number of rollbacks that have ended since this server became the primary. Only positions with the same number are comparable.
    #[serde(default)]
    pub(super) restores: u32,
    #[serde(flatten)]
    pub(super) unknown: UnknownFields,
}

/// Synchronous replication as the primary has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Synchronous {
    /// `synchronous_standby_names`; empty if commits wait for no standby.
    pub(super) standby_names: String,
    /// The default `synchronous_commit` lets commits return without waiting for these standbys.
    pub(super) is_optional: bool,
    /// Standbys that can confirm commits and are no nodes, such as `pg_receivewal`.
    pub(super) other_standbys: usize,
    /// The primary's position when these settings were first seen. They say nothing about earlier commits,
    /// which may be on other standbys, or on none.
    pub(super) since: Lsn,
    /// Standbys that the list lacks, but that may have confirmed commits after `since`, by name.
    pub(super) transitions: BTreeMap<String, Transition>,
    #[serde(flatten)]
    pub(super) unknown: UnknownFields,
}

/// A server that must not become the primary while it is on this timeline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default = "Excluded::former")]
pub(super) struct Excluded {
    /// 0 if it is unknown, which excludes the server on every timeline.
    pub(super) timeline: u32,
    /// The server was the primary in use.
    pub(super) is_former: bool,
    /// The last recorded position of a former primary; 0 if it is unknown.
    pub(super) flushed: Lsn,
    /// The server has returned with older data.
    pub(super) is_restored: bool,
    #[serde(flatten)]
    pub(super) unknown: UnknownFields,
}

impl Excluded {
    /// Returns the entry of a former primary of which nothing else is known.
    fn former() -> Excluded {
        Excluded { is_former: true, ..Excluded::default() }
    }

    /// Returns the entry of a former primary with older data. It is never rewound without a person.
    pub(super) fn restored(timeline: u32) -> Excluded {
        Excluded { timeline, is_restored: true, ..Excluded::former() }
    }
}

impl RecordedPrimary {
    /// Returns the last position that was seen.
    pub(super) fn position(&self) -> Lsn {
        self.samples.last().map_or(0, |(lsn, _)| *lsn)
    }

    /// Estimates the loss if a server that has this primary's WAL up to `shared_lsn` replaces it. The lost
    /// time runs from the last sample that the server has in full to the last moment at which the primary was
    /// seen running.
    pub(super) fn loss(&self, shared_lsn: Lsn) -> Loss {
        let complete_at = self.samples.iter().rev().find(|(lsn, _)| *lsn <= shared_lsn);
        let seconds = complete_at.map(|(_, at)| self.running_at.saturating_sub(*at));
        Loss { bytes: self.position().saturating_sub(shared_lsn), seconds }
    }

    /// Returns only the server and its timeline. Without positions, the loss of any promotion is unknown.
    pub(super) fn without_observations(&self) -> RecordedPrimary {
        RecordedPrimary {
            samples: Vec::new(),
            running_at: 0,
            watch: MonitoringGaps::default(),
            synchronous: Synchronous::default(),
            rollback: None,
            ..self.clone()
        }
    }

    /// Adds an observation of the primary, which also resets the count of unwatched time.
    fn add_sample(&mut self, lsn: Lsn, now: SystemTime) {
        self.samples.retain(|(earlier, _)| *earlier < lsn);
        let second = clock::to_unix_seconds(now);
        self.samples.push((lsn, second));
        self.running_at = second;
        self.watch = MonitoringGaps::default();
        if self.samples.len() > MAX_SAMPLES {
            // Drop the sample whose removal leaves the smallest gap relative to its age. Recent positions
            // thus stay dense, and a dropped sample can only raise the estimate of the lost time.
            let gap = |at: &usize| {
                let [before, after] =
                    [at - 1, at + 1].map(|at| self.samples.get(at).map_or(second, |(_, time)| *time));
                after.saturating_sub(before).saturating_mul(1000) / second.saturating_sub(before).max(1)
            };
            let at = (1..self.samples.len() - 1).min_by_key(gap).unwrap_or(0);
            self.samples.remove(at);
        }
    }
}

impl Record {
    /// Reads the file; the record is empty if there is none. A file that is marked as outdated gives an unreliable
    /// record, so that the servers must prove which one is the primary.
    ///
    /// # Errors
    /// The file cannot be read, or is no record.
    pub fn load(path: &Path) -> Result<Record, String> {
        let record = match twin_file::read(path) {
            Ok(content) if content.is_outdated => {
                Record::parse(&content.bytes).map(|record| Record { trust: Trust::Unreliable, ..record })
            }
            Ok(content) => Record::parse(&content.bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
            Err(error) => Err(error.to_string()),
        };
        record.map_err(|why| format!("could not read {}: {why}", path.display()))
    }

    /// Parses the content of the file. The result is never `Trust::Current`, because a failover may have happened since
    /// it was saved.
    ///
    /// # Errors
    /// It is no record.
    pub fn parse(bytes: &[u8]) -> Result<Record, String> {
        let (mut record, lost) =
            record_format::read(stored::from_json(bytes).map_err(|error| error.to_string())?);
        if !lost.is_empty() {
            base::log!(Warning, "the record of the primary is used without {}", lost.join(", "));
        }
        record.trust = record.trust.max(Trust::Restored);
        Ok(record)
    }

    /// Returns the content of the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// True if the records differ in something on which the choice of a primary or a rewind depends, other than
    /// positions and times. Such a change must be saved at once, while a new position may be saved later.
    pub fn differs_in_roles(&self, other: &Record) -> bool {
        let primary = |record: &Record| {
            let it = record.primary.as_ref()?;
            Some((
                it.address.clone(),
                it.system_id,
                it.branch.clone(),
                it.synchronous.clone(),
                it.rollback.clone(),
            ))
        };
        primary(self) != primary(other)
            || self.excluded != other.excluded
            || self.names != other.names
            || self.drill_followers != other.drill_followers
            || self.rewind_permits != other.rewind_permits
            || self.left_behind != other.left_behind
            || self.unwatched != other.unwatched
    }

    /// Returns the node that was the primary last.
    pub fn primary_node<'a>(&self, nodes: &'a [CheckedNode]) -> Option<&'a CheckedNode> {
        let primary = self.primary.as_ref()?;
        nodes.iter().find(|node| node.address() == primary.address)
    }

    /// True if the node is the recorded primary, was promoted after it, or now has the recorded primary as
    /// its standby.
    ///
    /// The last case happens with addresses that move between servers: the address for readers may lead to a
    /// new primary for a moment.
    pub fn is_latest(&self, node: &CheckedNode, nodes: &[CheckedNode]) -> bool {
        let is_fed = |it: &CheckedNode| !it.claims_primary() && follows(it, node, nodes) == Some(true);
        let timeline = node.answer().and_then(|answer| answer.timeline);
        self.primary
            .as_ref()
            .is_some_and(|it| it.address == node.address() || timeline > Some(it.branch.timeline))
            || self.primary_node(nodes).is_some_and(is_fed)
    }

    /// Returns the exclusion of a server, unless the server has moved to another timeline since. A node that
    /// does not answer stays excluded.
    pub(super) fn exclusion(&self, node: &CheckedNode) -> Option<&Excluded> {
        let timeline = node.answer().and_then(Answer::branch).map(|branch| branch.timeline);
        self.excluded
            .get(&node.address())
            .filter(|it| it.timeline == 0 || timeline.is_none_or(|own| own == it.timeline))
    }

    /// True for a standby whose `primary_conninfo` names a replaced primary. Its WAL receiver must stay stopped,
    /// because otherwise it would confirm that server's synchronous commits, which the new primary lacks.
    pub(crate) fn is_pointed_at_former(&self, answer: &Answer) -> bool {
        let address = answer.source.as_ref().and_then(|source| source.address.as_ref());
        let address = address.map(|ServerAddress { host, port }| format!("{host}:{port}"));
        let source = address.and_then(|it| self.excluded.get(self.aliases.get(&it).unwrap_or(&it)));
        answer.in_recovery && source.is_some_and(|it| it.is_former)
    }

    /// Records an observation of the primary that is in use. If this is another primary than before, the
    /// former one is excluded. `now` is in Unix seconds.
    pub fn note_primary(&mut self, nodes: &[CheckedNode], primary: NodeId, now: SystemTime) {
        let Some(node) = nodes.iter().find(|node| node.id() == primary) else { return };
        let address = node.address();

        // Without a full answer, the position stays as it was. But a server that refuses the login may still
        // commit for other clients, so we note that it runs, which raises the estimate of the lost time.
        let answer = node.answer().filter(|answer| !answer.in_recovery);
        let Some((answer, branch)) = answer.and_then(|answer| Some((answer, answer.branch()?))) else {
            let recorded = self.primary.as_mut().filter(|it| it.address == address);
            if let Some(recorded) = recorded
                && matches!(node.reply, Reply::Refused(_) | Reply::Answered(_))
            {
                recorded.running_at = clock::to_unix_seconds(now);
            }
            return;
        };
        self.note_names(nodes, answer);
        self.slots.note(nodes, node, now);
        self.absent = nodes.iter().filter(|it| it.answer().is_none()).map(CheckedNode::address).collect();

        // After a break in the checks, any other node may have been promoted unseen (see `dispute`).
        if self.may_be_outdated() {
            self.note_interruption(nodes, primary);
        }
        self.unwatched.remove(&address);
        let system_id = answer.system_id;
        let lsn = answer.wal_end().unwrap_or(0);
        let is_same = |it: &RecordedPrimary| it.address == address && it.branch.timeline == branch.timeline;
        let restores = self
            .primary
            .as_ref()
            .filter(|it| it.address == address)
            .map_or(0, |it| it.restores.saturating_add(it.rollback.is_some().into()));

        // If the server, its timeline or its cluster has changed, or a restore ends here, the old positions
        // no longer apply. Exclude the former primary, so that it gets no writes when it returns. Exclusions
        // from another cluster mean nothing, and are dropped.
        if let Some(former) =
            self.primary.take_if(|it| !is_same(it) || it.system_id != system_id || it.rollback.is_some())
        {
            let excluded = Excluded {
                timeline: former.branch.timeline,
                flushed: former.position(),
                ..Excluded::former()
            };
            self.excluded.insert(former.address.clone(), excluded);
            self.end_rollback(&former, nodes, node);
            if former.system_id != system_id {
                self.excluded.clear();
                self.left_behind.clear();
            }
        }
        self.excluded.remove(&address);
        self.left_behind.remove(&address);

        // Seeing the primary makes the record current again. If it was unreliable, changes of the synchronous
        // standbys may be missing in it, so what we know about them starts at the present position.
        let trust = std::mem::take(&mut self.trust);
        if let Trust::Unreliable = trust
            && let Some(recorded) = &mut self.primary
        {
            recorded.synchronous = Synchronous { since: lsn, ..Synchronous::default() };
        }
        let standby_names = answer.synchronous_standby_names.clone();
        let other_standbys = self.count_other_standbys(nodes, primary, answer);
        let synchronous = Synchronous {
            standby_names,
            is_optional: answer.commits_locally,
            other_standbys,
            since: lsn,
            ..Synchronous::default()
        };
        let recorded = self.primary.get_or_insert_with(|| RecordedPrimary {
            address,
            system_id,
            branch: branch.clone(),
            watch: MonitoringGaps::default(),
            samples: Vec::new(),
            running_at: clock::to_unix_seconds(now),
            synchronous: Synchronous { since: lsn, ..Synchronous::default() },
            version: None,
            rollback: None,
            restores,
            unknown: UnknownFields::new(),
        });
        recorded.version = answer.version;
        recorded.branch.history = branch.history.or(recorded.branch.history.take());
        recorded.add_sample(lsn, now);
        recorded.synchronous.update(synchronous, self.names.values());
    }

    /// Returns the `application_name` with which a server has streamed last, or else the configured one.
    pub(crate) fn streaming_name<'a>(&'a self, backend: &'a Backend) -> &'a str {
        self.names.get(&format!("{}:{}", backend.hostname, backend.port)).unwrap_or(&backend.application_name)
    }

    /// Remembers the `application_name` with which each node streams. An election needs it to tell whether a
    /// silent node is in `synchronous_standby_names`.
    fn note_names(&mut self, nodes: &[CheckedNode], primary: &Answer) {
        let quorum = Quorum::parse(&primary.synchronous_standby_names).map(|it| it.original());
        let is_listed = |name: &str| quorum.as_ref().is_some_and(|it| it.lists(name));
        let name = |node: &CheckedNode| {
            let told = node.answer().and_then(|answer| Some(answer.source.as_ref()?.name.clone()));
            let known = told.or_else(|| self.names.get(&node.address()).cloned());
            // A server that has never been a standby gets the configured name when it becomes one.
            let has_no_source = node.answer().is_some_and(Answer::has_no_source);
            let may_get_name = node.claims_primary() || (has_no_source && !node.is_receiving());
            let is_open = known.as_ref().is_none_or(|name| may_get_name && !is_listed(name));
            let configured = &node.backend.application_name;
            let configured = (is_open && is_listed(configured)).then_some(configured);
            Some((node.address(), configured.cloned().or(known)?))
        };
        self.names = nodes.iter().filter_map(name).collect();
    }

    /// Counts the receivers of the primary that can confirm commits but are no nodes, such as
    /// `pg_receivewal`. An election cannot query them, so each one counts as a standby that may have more WAL
    /// than the successor.
    fn count_other_standbys(&self, nodes: &[CheckedNode], primary: NodeId, answer: &Answer) -> usize {
        let Some(quorum) = Quorum::parse(&answer.synchronous_standby_names) else { return 0 };
        // A standby that has connected again is listed twice for a while.
        let senders = answer.replicas.iter().filter(|it| it.sync_state != "async");
        let senders: BTreeSet<_> = senders.map(|it| (&it.application_name, &it.address)).collect();
        let mut senders: Vec<_> = senders.into_iter().filter(|(name, _)| quorum.includes(name)).collect();
        let mut standbys: Vec<&CheckedNode> = nodes.iter().filter(|node| node.id() != primary).collect();
        // Strike one WAL sender off for each node; the rest belong to no node. Nodes that are known to stream go first.
        // Those without a known name go last, because they match any sender.
        standbys.sort_by_key(|node| (!self.names.contains_key(&node.address()), !node.is_receiving()));
        for node in standbys {
            let name = self.names.get(&node.address());
            if let Some(at) = senders.iter().position(|(sender, _)| name.is_none_or(|name| name == *sender)) {
                senders.remove(at);
            }
        }
        senders.len()
    }

    /// Updates the list of excluded servers after a round. A second primary must be remembered, because it
    /// would look like the right one as soon as the real primary stops answering.
    ///
    /// `kept` is the primary, if it was in use before this round and has answered.
    pub(crate) fn note_rivals(
        &mut self,
        nodes: &[CheckedNode],
        assessment: &Assessment,
        kept: Option<NodeId>,
    ) {
        // An exclusion outlasts the removal of its node from the configuration, because the server may be
        // added again. It is dropped only if the address was just another name for a server that we still
        // know.
        let timeline = self.primary.as_ref().map(|it| it.branch.timeline);
        self.excluded.retain(|address, it| {
            let is_node = nodes.iter().any(|node| node.address() == *address);
            // No promotion lies between them, so this is an earlier address of the primary itself.
            let is_renamed = it.is_former && Some(it.timeline) == timeline;
            is_node || (!is_renamed && !self.aliases.contains_key(address))
        });

        // A node that answers as a standby of the recorded primary cannot have been promoted unseen.
        self.unwatched.retain(|address, _| {
            nodes.iter().any(|node| {
                node.address() == *address && assessment.timeline_state(node.id()) != TimelineState::Standby
            })
        });
        nodes
            .iter()
            .filter(|node| assessment.disputing.contains(&node.id()))
            .for_each(|node| self.note_dispute(node));
        for node in nodes.iter().filter(|node| Some(node.id()) != kept) {
            let Some(timeline) = node.answer().and_then(Answer::branch).map(|it| it.timeline) else {
                continue;
            };
            let timeline_state = assessment.timeline_state(node.id());
            // The timelines of another cluster tell nothing, and the entry of an upgraded primary must stay.
            if timeline_state == TimelineState::Foreign && self.excluded.contains_key(&node.address()) {
                continue;
            }

            // Exclude a running primary only on lasting evidence: it runs beside the primary in use, it has
            // diverged, or a standby has a later timeline. Another primary with a later timeline is not
            // enough, because that promotion may be an accident.
            let is_later =
                |it: &Answer| it.in_recovery && it.branch().is_some_and(|it| it.timeline > timeline);
            let is_proven = nodes.iter().filter_map(CheckedNode::answer).any(is_later);
            let is_rival = kept.is_some()
                || timeline_state == TimelineState::Diverged
                || (timeline_state == TimelineState::Superseded && is_proven);

            // The exclusion ends when the server is a proper standby again. A known second primary that only
            // waits in `rejoin` is in recovery, too, but still has its own WAL.
            let is_rebuilt =
                !node.claims_primary() && (node.is_receiving() || self.exclusion(node).is_none());
            if timeline_state == TimelineState::Standby
                || (timeline_state == TimelineState::Ahead && is_rebuilt)
            {
                self.excluded.remove(&node.address());
            } else if node.claims_primary() && is_rival && self.exclusion(node).is_none() {
                self.excluded.insert(node.address(), Excluded { timeline, ..Excluded::default() });
            }
        }
    }
}
