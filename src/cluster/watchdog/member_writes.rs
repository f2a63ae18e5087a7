//! `read_after_write = members`: a read sees the writes that any *member* has confirmed to its clients. The members are
//! the pgbalancer instances that share the same servers. This module has no sockets and no clock; the *channel
//! process*, which talks to the other members, drives it.
//!
//! # Problem
//!
//! The commit log (`state/shm/commit_log.rs`) tells which tables a standby has up to date, but only for the writes of
//! one instance. It gives each commit a rising *commit number*, and notes the last one for each table.
//! `read_after_write = strict` needs no such knowledge, but then a standby needs all WAL, and rarely has it under load.
//!
//! # Requests for changes
//!
//! A read that is to run on a standby waits until each other member has answered a [`ChangesRequest`] that was sent
//! after the read arrived. An earlier answer is not enough, because a write could have committed between that answer
//! and the read. The answer names the tables that were written since the last one, and these get a commit number here.
//! The read is then routed again, as with `read_after_write = global`, which considers all writes in the commit log.
//! All waiting reads share one request. If an answer is late or incomplete, the read is routed as with `strict`. Writes
//! wait for no message.
//!
//! | Time | Event |
//! |---|---|
//! | 0 ms | Member B marks `orders`, and confirms a write to it. |
//! | 1 ms | Reads of `orders` and `items` arrive at member A, whose last commit number is 7. Both wait for number 8. |
//! | 1.1 ms | A takes number 8, and sends its request to B. |
//! | 1.4 ms | B names `orders`, which gets commit 9. The read of `items` runs on the standby. The other one needs commit 9. |
//!
//! # Who must answer
//!
//! Without a store (etcd or Kubernetes), the configuration lists all members. With a store, the list can change, and
//! the *term* is its version. A member then confirms writes only with a *lease*, a permission that expires unless it is
//! renewed (`lease/participant.rs`). A reader relies on its list only while that is *complete*, so that no member
//! outside it has a lease:
//!
//! | Event | Rule for the writer | Rule for the readers |
//! |---|---|---|
//! | join | no lease until all others know it, or for `EXPIRY_TIME` | a list is complete for `LEASE_TIME` after a request to the store |
//! | departure | ends its lease first | as in the last row |
//! | removal after silence | a lease from the store ends before the earliest removal | |
//! | the store is down | all members of a term renew their leases for `LEASE_TIME` | a new term is complete `EXPIRY_TIME` after all earlier ones are closed |
//!
//! # Why it is safe
//!
//! 1. A member marks the tables before it confirms a write. So the answer to any later request has them, or
//!    an earlier one had.
//! 2. They get their number after the commit, so a position of the primary that covers this number covers the
//!    write.
//! 3. A worker takes the number of the last answered request between the steps of its sessions. So the route
//!    of a read and the commit that it requires are looked up after the answer was applied.
//! 4. After any gap, all tables count as written, so a standby must reach the present position of the primary. Gaps are a new
//!    connection, an incomplete answer, another term, and an online upgrade, in which a second program confirms writes.
//! 5. A member finds the written tables with its schema cache, which may lack DDL of another member, such as
//!    a new trigger. So for `DDL_TIME` after DDL, a write of another member counts for all tables. By then
//!    that member has heard of the DDL, or its answers are incomplete.
//!
//! `tests/simulation/member_writes.rs` checks this with joins, departures, restarts, upgrades and silent members.
//!
//! # Assumptions and limits
//!
//! * All members have this value. Reads are strict next to one that lacks it, but such a member does not wait when it joins.
//! * A member that uses this mode only by default (`Config::follows_instances`) takes no lease for it, so it does not wait when
//!   it joins either, and keeps writing after its removal. The replication check notices it within a second
//!   (`daemon/checks/other_instances.rs`).
//! * The assumptions of the leases hold. The store keeps its data, and no two running instances have the same name.
//! * If all members of a term vanish without a trace, they may still renew their leases among themselves. Later members then stay
//!   strict, until the list was empty once.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use base::sys::clock::Monotonic;
use state::shm::Segment;

/// If a member has answered no request for this long, reads stop waiting for it, and are strict.
const WAIT_TIME: Duration = Duration::from_millis(500);

/// If a member has answered no request for this long, we may have missed its DDL.
const SILENCE: Duration = Duration::from_secs(2);

/// Time after DDL for which other members may not know of it. Must exceed `SILENCE`.
const DDL_TIME: Duration = Duration::from_secs(3);

/// Tables and catalogs that have changed since the last call on this connection.
#[derive(Serialize, Deserialize)]
pub struct Changes {
    /// Equal on members whose markers mean the same.
    format: u32,
    /// The numbers of the *markers* that have changed. Each marker is a counter in shared memory that stands for the
    /// writes to a group of tables, or for DDL.
    pub markers: Vec<usize>,
    /// The markers cover all writes that the member has confirmed.
    #[serde(default)]
    is_complete: bool,
}

/// Identifies a request for [`Changes`] by the moment just before it was sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChangesRequest {
    /// A new commit number. The answer counts for reads that have arrived before it.
    pub number: u64,
    /// The time just after `number` was taken.
    pub asked_at: Monotonic,
}

/// The last answer of a member; the default if its connection has failed.
#[derive(Clone, Copy, Default)]
struct Answer {
    request: ChangesRequest,
    is_complete: bool,
}

/// Why reads cannot rely on the members' answers, and are routed as with `read_after_write = strict`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StrictReason {
    #[error("read_after_write is not members")]
    Configuration,
    #[error("an upgrade is in progress")]
    Upgrade,
    #[error("the list of members is new, the store does not answer, or all earlier members were lost")]
    List,
    #[error("member {0:?} does not answer")]
    Silent(String),
    #[error("member {0:?} does not report all its writes")]
    Incomplete(String),
}

/// What the channel process knows of the writes of the other members.
#[derive(Default)]
pub struct WriteExchange {
    /// True if the reads of this member follow the writes of the others (`Config::shares_writes`).
    pub takes_part: bool,
    /// By the name of the member. An entry ends when the member is no longer polled.
    answers: BTreeMap<String, Answer>,
    /// Version of the list of members.
    term: u64,
    /// The term and the sum of the catalog epochs when `publish` last let reads go on. DDL raises a catalog epoch, so a
    /// different sum shows that there was DDL.
    answered_in: (u64, u64),
    /// When DDL was last noticed.
    ddl_at: Monotonic,
}

impl WriteExchange {
    /// Sets the members that must answer, and keeps the last answers of those that stay. `term` is the version of the
    /// list, and must have been read before the list itself.
    pub fn set_members(&mut self, term: u64, names: impl Iterator<Item = String>) {
        let answer = |name| self.answers.remove_entry(&name).unwrap_or((name, Answer::default()));
        self.answers = names.map(answer).collect();
        self.term = term;
    }

    /// Returns our own changes, as the answer to another member's request. `seen` has the state of the markers at the
    /// last answer on that connection, and is updated, so that each change is reported once.
    pub fn answer(&self, segment: &Segment, seen: &mut Vec<u64>, now: Monotonic) -> Changes {
        // This is checked before the markers are read. The end of an upgrade sets a marker, and an answer that claims
        // to be complete must include it.
        let is_complete = self.check_own_knowledge(segment, now).is_ok();
        Changes {
            format: segment.peers.marker_format(),
            markers: segment.peers.take_changes(seen),
            is_complete,
        }
    }

    /// Enters the changes of a member into the commit log and the catalog epochs, so that reads here treat its writes
    /// and its DDL like our own.
    pub fn on_answer(&mut self, segment: &Segment, name: &str, request: ChangesRequest, changes: &Changes) {
        let Changes { format, markers, is_complete } = changes;
        let Some(answer) = self.answers.get_mut(name) else { return };
        let before = std::mem::replace(answer, Answer { request, is_complete: *is_complete });
        let is_unreadable = !markers.is_empty() && *format != segment.peers.marker_format();
        // The first marker stands for changes that affect all databases, such as those of roles, after which a login
        // may get other defaults.
        if markers.contains(&0) {
            segment.logins.note_change();
        }

        // If we cannot read the markers, or this is the first complete answer after a gap, we may have missed
        // any write. So all tables count as written.
        if is_unreadable || (*is_complete && !before.is_complete) {
            return segment.peers.apply_unknown_changes();
        }
        segment.peers.apply_changes(markers);

        // Shortly after DDL, the other member may not know of it yet, and may have missed a table that its
        // write has changed, for example through a new trigger.
        if self.takes_part && !markers.is_empty() && before.request.asked_at < self.ddl_at + DDL_TIME {
            segment.peers.apply_unknown_writes();
        }
    }

    /// Forgets the last answer of a member, because its connection has ended. Reads are strict until it answers again.
    pub fn on_failure(&mut self, name: &str) {
        self.answers.get_mut(name).map(std::mem::take);
    }

    /// True if a read waits for the next answer of this member.
    pub fn is_awaited(&self, segment: &Segment, name: &str) -> bool {
        self.answers.get(name).is_some_and(|it| segment.member_writes.has_read_after(it.request.number))
    }

    /// Tells the workers which waiting reads may go on, and for how long later reads should wait for answers.
    /// A read may go on once all members have answered a request that was sent after its arrival.
    ///
    /// # Errors
    /// The members' answers are not sufficient, so reads are strict.
    pub fn publish(&mut self, segment: &Segment, now: ChangesRequest) -> Result<(), StrictReason> {
        let shared = &segment.member_writes;
        let incomplete = self.answers.iter().find(|(_, answer)| !answer.is_complete);
        self.check_own_knowledge(segment, now.asked_at)
            .and_then(|()| incomplete.map_or(Ok(()), |(name, _)| Err(StrictReason::Incomplete(name.clone()))))
            .inspect_err(|_| shared.expect_answers_until(0))?;

        // The list of members has changed, and one that has left may have made writes that it never reported.
        if self.term != self.answered_in.0 {
            segment.peers.apply_unknown_changes();
        }
        let state = (self.term, segment.catalog.sum_of_epochs());
        if std::mem::replace(&mut self.answered_in, state) != state {
            // The writes that are entered already may have been made without knowledge of this DDL.
            segment.peers.apply_unknown_writes();
            self.ddl_at = now.asked_at;
        }
        let requests = self.answers.values().map(|answer| answer.request);
        let oldest = requests.min_by_key(|request| request.number).unwrap_or(now);
        shared.set_answered(oldest.number);
        shared.expect_answers_until((oldest.asked_at + WAIT_TIME).as_micros());
        Ok(())
    }

    /// Checks that this member knows all its own writes, the complete list of members, and their recent DDL. Otherwise
    /// its reads are strict, and its answers are marked as incomplete.
    fn check_own_knowledge(&self, segment: &Segment, now: Monotonic) -> Result<(), StrictReason> {
        let silent = self.answers.iter().find(|(_, answer)| now >= answer.request.asked_at + SILENCE);
        match silent {
            _ if !self.takes_part => Err(StrictReason::Configuration),
            _ if !segment.member_writes.is_only_program() => Err(StrictReason::Upgrade),
            _ if now.as_micros() >= segment.member_writes.complete_until(self.term) => {
                Err(StrictReason::List)
            }
            Some((name, _)) => Err(StrictReason::Silent(name.clone())),
            None => Ok(()),
        }
    }
}
