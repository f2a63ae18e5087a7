//! Keeps absent standbys out of `synchronous_standby_names`, so that they do not forbid a later failover.
//!
//! With `ANY 1 (a, b)`, a commit may exist only on the primary and on `b`. If both are down, nothing may be promoted:
//! `b` could have returned for a moment that no check has seen. Only the primary can rule that out, by not accepting
//! `b`.
//!
//! The *record* is what pgbalancer saves about the primary, so that an *election* can choose a successor after the
//! primary is lost. A *round* is one run of the replication check on all servers. k is the number of standbys that must
//! confirm a commit: 1 above.
//!
//! # The setting
//!
//! The list becomes `ANY 1 (a, "absent: b")`. That entry matches no standby, so the setting itself keeps the operator's
//! list and its order. If the operator sets another list, pgbalancer has no saved copy with which it could overwrite
//! the new one. k never changes.
//!
//! # Why the order of the steps is safe
//!
//! The record has a set R of standbys, and a position `since`. The invariant is:
//!
//! > Each commit beyond `since` that the primary has acknowledged, or can acknowledge, is on k standbys of R.
//!
//! An election requires that the successor has reached `since`, and that fewer than k standbys of R are unaccounted for. So
//! each later commit is on a standby that was compared, and the successor has at least the WAL of that one. A set that is too
//! large only refuses a failover. One that is too small loses commits. Thus R grows first, and shrinks last:
//!
//! * **Addition:** `b` becomes `Joining`, which puts it in R. The record is stored. Only then the setting changes. A statement
//!   without an answer may take effect at any later time, so an addition is never given up, even if `b` disappears again.
//! * **Removal:** The setting changes. A check sees that, and `b` becomes `Leaving`, still in R. Its WAL sender may not have
//!   read the setting yet, so a check must also see it as `async`, or gone. A later check takes the position P of the
//!   primary: `b` has confirmed no commit beyond it. When k of the others have flushed P, `b` leaves R, and `since` becomes P.
//!
//! pgbalancer may be killed between any two steps, since each stored record has the invariant. Each change first ends the
//! server processes of earlier ones, so a delayed addition cannot follow a removal. A record that begins with a reduced list
//! knows nothing of earlier statements: it counts all absent standbys as `Joining`.
//!
//! `tests/simulation/failover` checks the invariant at each commit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::quorum::Quorum;
use super::record::{Record, Synchronous};
use crate::probe::{Answer, CheckedNode, Replica, streams_from_standby};
use base::log::{Level, Line};
use base::types::NodeId;
use state::position::Lsn;

/// A standby must have been missing for this long before it is removed from the list.
const ABSENCE_TIME: Duration = Duration::from_secs(10);

/// Begins the log message at the end of a removal.
const LEFT: &str = "a failover no longer needs the standby";

/// A new value of `synchronous_standby_names`. It is set only if the server still has the role `in_recovery` and the
/// value `from`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumChange {
    pub node: NodeId,
    pub in_recovery: bool,
    pub from: String,
    /// `None`: the value in `postgresql.conf`.
    pub to: Option<String>,
}

impl QuorumChange {
    /// The name of the setting.
    pub const PARAMETER: &str = "synchronous_standby_names";
}

/// Why a standby may have confirmed commits although the primary does not list it: its addition may take effect at any
/// time, or its removal is not proven to be complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Transition {
    Joining,
    Leaving,
}

impl Record {
    /// True if a standby with this name is in the set R of the invariant; `None` if no primary is recorded.
    pub fn may_confirm(&self, name: &str) -> Option<bool> {
        let Synchronous { standby_names, transitions, .. } = &self.primary.as_ref()?.synchronous;
        Some(
            transitions.contains_key(name)
                || Quorum::parse(standby_names).is_some_and(|it| it.includes(name)),
        )
    }
}

impl Synchronous {
    /// Takes over the settings that a check has seen on the primary, without forgetting a standby that may
    /// still have confirmed commits. `names` has the standby names of all nodes.
    pub(super) fn update<'a>(&mut self, seen: Synchronous, names: impl Iterator<Item = &'a String>) {
        let old = Quorum::parse(&self.standby_names);
        let new = Quorum::parse(&seen.standby_names);
        let is_same_list = old.as_ref().map(Quorum::original) == new.as_ref().map(Quorum::original);

        // Look at the standbys that are in the operator's list, but marked as absent. With a list that we
        // have not seen before, an addition may still be on its way, so they count as joining. One that was
        // listed at the last check is leaving. The others keep their state.
        let mut transitions = BTreeMap::new();
        for name in names
            .filter(|name| new.as_ref().is_some_and(|it| it.original().includes(name) && !it.includes(name)))
        {
            let transition = if !is_same_list {
                Some(Transition::Joining)
            } else if old.as_ref().is_some_and(|it| it.includes(name)) {
                Some(Transition::Leaving)
            } else {
                self.transitions.get(name).copied()
            };
            transitions.extend(transition.map(|it| (name.clone(), it)));
        }

        // If the operator's list or the meaning of a commit has changed, the invariant holds only from here
        // on.
        let is_same = is_same_list
            && (self.is_optional, self.other_standbys) == (seen.is_optional, seen.other_standbys);
        let since = if is_same { self.since } else { seen.since };
        *self = Synchronous { since, transitions, unknown: std::mem::take(&mut self.unknown), ..seen };
    }
}

/// What the rounds have shown of a standby.
#[derive(Debug, Default)]
struct Presence {
    flushed: Option<Lsn>,
    /// The first of the rounds without a sign of it: the time, and the position of the primary.
    missing_since: Option<(SystemTime, Lsn)>,
    /// The standby is `Leaving`, and its WAL senders no longer confirm commits.
    is_ignored: bool,
    /// The primary's position one round after `is_ignored` was set: P in the module documentation.
    left_at: Option<Lsn>,
}

impl Presence {
    /// Notes one round. A standby counts as present if it is up to date, or if its position has at least
    /// advanced.
    fn note(&mut self, flushed: Option<Lsn>, is_well: bool, round: (SystemTime, Lsn)) {
        let is_seen = is_well || flushed > self.flushed;
        self.missing_since = (!is_seen).then(|| self.missing_since.unwrap_or(round));
        self.flushed = flushed;
    }
}

/// Decides when standbys leave and re-enter `synchronous_standby_names`. Everything that safety depends on is
/// in the record. This state only measures times, and starts afresh with another primary, setting or process.
#[derive(Debug, Default)]
pub struct QuorumKeeper {
    /// The primary, its timeline and its `synchronous_standby_names`, for which the other fields were collected.
    key: (NodeId, Option<u32>, String),
    /// Position of the primary in the last round.
    position: Option<Lsn>,
    standbys: BTreeMap<String, Presence>,
    /// Messages of the last round, which the caller takes.
    pub lines: Vec<Line>,
}

impl QuorumKeeper {
    /// True if [`QuorumKeeper::next_change`] needs [`Answer::standby_names_origin`], which tells whether the list comes
    /// from `postgresql.conf` or from ALTER SYSTEM. That takes an extra query, so it is read only on a primary that has
    /// a list.
    pub fn needs_origin(answer: &Answer) -> bool {
        !answer.in_recovery && !answer.synchronous_standby_names.is_empty()
    }

    /// Evaluates a round that the record has already noted, and returns the next change of the setting, if
    /// any. The caller must store the record before it makes the change.
    pub fn next_change(
        &mut self,
        nodes: &[CheckedNode],
        primary: &CheckedNode,
        record: &mut Record,
        now: SystemTime,
    ) -> Option<QuorumChange> {
        self.next_change_on_primary(nodes, primary, record, now)
            .or_else(|| nodes.iter().find_map(restore_on_standby))
    }

    /// Returns the position that k listed standbys have flushed, not counting the missing ones. Commits up to that
    /// position do not depend on a standby that is to be removed.
    fn find_confirmed(&self, primary: &Answer, quorum: &Quorum) -> Option<Lsn> {
        let counts = |name: &str| {
            quorum.includes(name) && self.standbys.get(name).is_none_or(|it| it.missing_since.is_none())
        };
        let mut senders: Vec<&Replica> = primary
            .replicas
            .iter()
            .filter(|it| it.state == "streaming" && counts(&it.application_name))
            .collect();
        senders.sort_by_key(|it| Reverse(it.flushed));
        // A standby that has connected again is listed twice for a while.
        let mut counted = BTreeSet::new();
        senders.retain(|it| counted.insert((&it.application_name, &it.address)));
        senders.get(quorum.size - 1)?.flushed
    }

    /// Returns the change that the primary's list needs, and advances the additions and removals in the
    /// record, in the order that the module page explains.
    fn next_change_on_primary(
        &mut self,
        nodes: &[CheckedNode],
        primary: &CheckedNode,
        record: &mut Record,
        now: SystemTime,
    ) -> Option<QuorumChange> {
        let answer = primary.answer()?;
        let key = (primary.id(), answer.timeline, answer.synchronous_standby_names.clone());
        if self.key != key {
            *self = QuorumKeeper { key, ..QuorumKeeper::default() };
        }
        let quorum = Quorum::parse(&answer.synchronous_standby_names)?;
        let original = quorum.original();
        let position = answer.wal_end()?;
        let origin = answer.standby_names_origin.as_ref();
        let is_as_in_file =
            origin.map(|it| Quorum::parse(&it.configured).is_some_and(|it| it.original() == original));
        if quorum.overrides_file() && is_as_in_file == Some(false) {
            // The operator has edited `postgresql.conf`, and our ALTER SYSTEM would hide that edit. Remove
            // ours.
            return change(primary, None);
        }
        let synchronous =
            &mut record.primary.as_mut().filter(|it| it.address == primary.address())?.synchronous;
        let name_of = |node: &CheckedNode| {
            if node.id() == primary.id() {
                return None;
            }
            record.names.get(&node.address()).map(String::as_str)
        };
        let names: BTreeSet<&str> =
            nodes.iter().filter_map(name_of).filter(|name| original.includes(name)).collect();
        let with_name = |name| nodes.iter().filter(move |node| name_of(node) == Some(name));

        // Find out which standbys are present. Under load they always trail the primary's current position,
        // so they are compared with its position in the previous round.
        let earlier = self.position.replace(position).unwrap_or(position);
        self.standbys.retain(|name, _| names.contains(name.as_str()));
        for name in &names {
            let flushed = senders(answer, name).filter_map(|it| it.flushed).max();
            // The position alone is not enough: the WAL sender of a silent standby stays for a minute, and
            // looks up to date while nothing is written.
            let is_well = |it: &CheckedNode| {
                (it.is_running() && flushed >= Some(earlier)) || streams_from_standby(it, nodes)
            };
            let presence = self.standbys.entry((*name).to_owned()).or_default();
            presence.note(flushed, with_name(*name).any(is_well), (now, position));
        }
        let confirmed = self.find_confirmed(answer, &quorum);
        let have_others_flushed = |lsn| confirmed >= Some(lsn);

        // We may shorten the list only if we can restore it later, so it must come from ALTER SYSTEM or from
        // `postgresql.conf`. A value on the server's command line cannot be overridden anyway.
        let may_remove = origin.is_some_and(|it| it.altered.is_some()) || is_as_in_file == Some(true);
        let mut absent = Vec::new();
        for (name, presence) in &mut self.standbys {
            if quorum.includes(name) {
                // A missing standby is removed only if the others have shown that they can confirm commits
                // without it.
                let is_due =
                    |(since, lsn): (SystemTime, Lsn)| now >= since + ABSENCE_TIME && have_others_flushed(lsn);
                absent.extend(
                    (may_remove && presence.missing_since.is_some_and(is_due)).then_some(name.as_str()),
                );
                continue;
            }

            // This standby was removed from the list. Once it has caught up, it returns if it answers the
            // check, or if commits need it. It becomes `Joining` in the record before the setting changes, so
            // that an election never overlooks it.
            let is_wanted = || {
                nodes.iter().any(|node| name_of(node) == Some(name) && node.is_running())
                    || !have_others_flushed(earlier)
            };
            if presence.flushed >= Some(earlier) && is_wanted() {
                synchronous.transitions.insert(name.clone(), Transition::Joining);
            }
            match synchronous.transitions.get(name) {
                Some(Transition::Joining) => continue,
                Some(Transition::Leaving) => {
                    // `is_ignored` is read before its update, so P is taken one round after the WAL senders
                    // were seen as `async`.
                    presence.left_at = presence.left_at.or(presence.is_ignored.then_some(position));
                    presence.is_ignored = senders(answer, name).all(|it| it.sync_state == "async");
                    if let Some(left_at) = presence.left_at.filter(|lsn| have_others_flushed(*lsn)) {
                        synchronous.since = synchronous.since.max(left_at);
                        synchronous.transitions.remove(name);
                        self.lines.push(Line::new(Level::Log, format!("{LEFT} \"{name}\"")));
                    }
                }
                None => {}
            }
            absent.push(name);
        }

        // Build the list that the primary should have. If no standby is absent, that is the operator's own
        // list.
        let overrides_file = quorum.overrides_file() || origin.is_some_and(|it| it.altered.is_none());
        let connected = answer
            .replicas
            .iter()
            .map(|it| it.application_name.as_str())
            .filter(|name| quorum.includes(name));
        let wanted = quorum.without(&absent, names.iter().copied().chain(connected), overrides_file);
        if !wanted.is_reduced() {
            restore(primary)
        } else if wanted == quorum {
            None
        } else {
            change(primary, Some(&wanted))
        }
    }
}

/// Returns the rows of the primary's `pg_stat_replication` for the standby with this name.
fn senders<'a>(primary: &'a Answer, name: &'a str) -> impl Iterator<Item = &'a Replica> {
    primary.replicas.iter().filter(move |it| it.application_name.eq_ignore_ascii_case(name))
}

fn change(node: &CheckedNode, to: Option<&Quorum>) -> Option<QuorumChange> {
    let answer = node.answer()?;
    let from = answer.synchronous_standby_names.clone();
    let to = to.map(Quorum::to_string);
    Some(QuorumChange { node: node.id(), in_recovery: answer.in_recovery, from, to })
}

/// Returns the change back to the operator's list, or `None` if the server's list has no standby marked as absent.
fn restore(node: &CheckedNode) -> Option<QuorumChange> {
    let quorum = Quorum::parse(&node.answer()?.synchronous_standby_names).filter(Quorum::is_reduced)?;
    if quorum.overrides_file() { change(node, None) } else { change(node, Some(&quorum.original())) }
}

/// Restores the operator's list on a standby.
///
/// A former primary keeps its reduced list, and a base backup copies that list. After a promotion, the list
/// could lack the only standby.
fn restore_on_standby(node: &CheckedNode) -> Option<QuorumChange> {
    restore(node).filter(|change| change.in_recovery)
}
