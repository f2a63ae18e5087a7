//! When servers have last accepted each login, and when clients have last sent a wrong password, for all workers.
//!
//! An entry is a time and its XOR with the ID of the login, so that the words of two writers never form a valid entry. A
//! lost entry only causes another login. All times are microseconds of CLOCK_MONOTONIC.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::atomic::Ordering;

use super::Program;
use super::region::{Table, Word, record, region};
use base::types::NodeId;

/// Entries of a set.
const WAYS: usize = 4;
/// For some thousand pairs of user and database.
const SETS: usize = 2048;

/// Time after which other sessions no longer wait for a login.
const CLAIM_MICROS: u64 = 1_000_000;

/// The failed introspections that are allowed for this time may happen at once.
const INTROSPECTION_BURST_MICROS: u64 = 20_000_000;

/// Hash of all that a server checks at a login. Clients cannot predict it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoginId(u64);

impl LoginId {
    /// Returns the ID of this login together with a further property.
    pub fn and(self, property: impl Hash) -> LoginId {
        LoginId(BuildHasherDefault::<DefaultHasher>::new().hash_one((self.0, property)))
    }
}

record! {
    /// An accepted login.
    struct Entry {
        accepted_at: Word,
        /// XOR of that time and the ID.
        check: Word,
    }
}

impl Entry {
    fn get(&self) -> (LoginId, u64) {
        let at = self.accepted_at.get();
        (LoginId(at ^ self.check.get()), at)
    }
}

record! {
    /// State of the logins, users, addresses and providers that share a hash bucket.
    struct Set {
        entries: [Entry; WAYS],
        /// Time until which a session repeats a login.
        claimed_until: Word,
        /// Time of the last wrong password.
        mismatch_at: Word,
        /// Number of commands that have ended the sessions of a user.
        revocations: Word,
        /// Time until which failed introspections of tokens count.
        failed_until: Word,
        /// Time of the next delayed introspection.
        next_turn: Word,
    }
}

region! {
    /// Recent logins. Written by any worker.
    pub struct RecentLogins(_, program: Program) {
        changes: &'static Word,
        sets: Table<Set> = [SETS],
    }
}

impl RecentLogins {
    /// Returns the ID of a login with these properties.
    pub fn id(&self, login: impl Hash) -> LoginId {
        LoginId(self.program.keyed_hash(login))
    }

    /// Returns the ID for all logins of this user as a superuser, while this node is the primary.
    pub fn superuser_id(&self, primary: Option<NodeId>, user: &str) -> LoginId {
        self.id(("superuser", primary, user))
    }

    /// Returns when a server has last accepted the login.
    pub fn accepted_at(&self, id: LoginId) -> Option<u64> {
        self.set_of(id).entries.iter().map(Entry::get).find_map(|(of, at)| (of == id).then_some(at))
    }

    /// Records that a server has accepted the login.
    pub fn record_accepted(&self, id: LoginId, now: u64) {
        let worth = |(of, at)| (of != id).then_some(at);
        if let Some(entry) = self.set_of(id).entries.iter().min_by_key(|entry| worth(entry.get())) {
            entry.accepted_at.set(now);
            entry.check.set(now ^ id.0);
        }
    }

    /// Records a commit after which logins may find other defaults. Must be called before its client gets ReadyForQuery.
    pub fn note_change(&self) {
        self.changes.increment();
    }

    /// Returns the number of such commits. A login that has begun before the last one admits no further client.
    pub fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Records that a server has refused the login.
    pub fn forget_accepted(&self, id: LoginId) {
        for entry in self.set_of(id).entries.iter().filter(|entry| entry.get().0 == id) {
            entry.check.set(0);
        }
    }

    /// Returns a value that changes with the beginning and the end of each claim.
    pub fn last_claim(&self, id: LoginId) -> u64 {
        self.set_of(id).claimed_until.load(Ordering::Acquire)
    }

    /// Claims the next login to the server. Returns false if another session has the claim, or has had it since `last_claim`.
    pub fn claim(&self, id: LoginId, last_claim: u64, now: u64) -> bool {
        let claim = |until: u64| (until == last_claim && until <= now).then_some(now + CLAIM_MICROS);
        self.set_of(id).claimed_until.try_update(Ordering::AcqRel, Ordering::Acquire, claim).is_ok()
    }

    /// True while a session repeats the login.
    pub fn is_claimed(&self, id: LoginId, now: u64) -> bool {
        now < self.set_of(id).claimed_until.get()
    }

    /// Records that an attempt has ended, with any result.
    pub fn release_claim(&self, id: LoginId) {
        let release = |until: u64| Some(until.saturating_sub(CLAIM_MICROS + 1));
        _ = self.set_of(id).claimed_until.try_update(Ordering::AcqRel, Ordering::Acquire, release);
    }

    /// Records that a client or a server has another password for the user than the known one.
    pub fn record_password_mismatch(&self, user: &str, now: u64) {
        // A worker reads the clock once per loop, so a later call may bring an earlier time.
        self.set_of(self.id(user)).mismatch_at.raise(now);
    }

    /// Returns when that has last happened, or a later time; 0: never.
    pub fn password_mismatch_at(&self, user: &str) -> u64 {
        self.set_of(self.id(user)).mismatch_at.get()
    }

    /// Makes all workers forget the accepted logins of a user, and what `auth_query` has returned for it.
    pub fn revoke(&self, user: &str, now: u64) {
        self.set_of(self.id(user)).revocations.increment();
        self.record_password_mismatch(user, now);
    }

    /// Returns a number that changes with each `revoke` of the user. The IDs of its logins must include it.
    pub fn revocations(&self, user: &str) -> u64 {
        self.set_of(self.id(user)).revocations.get()
    }

    /// Counts a failed introspection for an address or provider, which may have one per `interval` on average.
    pub fn record_failed_introspection(&self, source: impl Hash, interval: u64, now: u64) {
        let until = &self.set_of(self.id(source)).failed_until;
        until.raise(now);
        until.fetch_add(interval, Ordering::AcqRel);
    }

    /// True unless the address or provider has had too many failed introspections.
    pub fn may_introspect(&self, source: impl Hash, now: u64) -> bool {
        self.set_of(self.id(source)).failed_until.get() < now + INTROSPECTION_BURST_MICROS
    }

    /// Reserves the next time for a delayed introspection at a provider; `None` if that is after the deadline.
    pub fn reserve_introspection(&self, issuer: &str, interval: u64, now: u64, deadline: u64) -> Option<u64> {
        let word = &self.set_of(self.id(issuer)).next_turn;
        let reserve = |turn: u64| (turn.max(now) <= deadline).then(|| turn.max(now) + interval);
        word.try_update(Ordering::AcqRel, Ordering::Acquire, reserve).ok().map(|turn| turn.max(now))
    }

    fn set_of(&self, id: LoginId) -> &Set {
        &self.sets[id.0 as usize % SETS]
    }
}

#[test]
fn time_of_a_mismatch_never_goes_back() {
    let segment = super::Segment::create(super::Sizes::default()).unwrap();
    segment.logins.record_password_mismatch("ann", 7);
    segment.logins.record_password_mismatch("ann", 5);
    assert_eq!(segment.logins.password_mismatch_at("ann"), 7);
}

#[test]
fn delayed_introspections_keep_their_interval() {
    let segment = super::Segment::create(super::Sizes::default()).unwrap();
    let reserve = |now| segment.logins.reserve_introspection("issuer", 20, now, now + 50);
    assert_eq!([100; 4].map(reserve), [Some(100), Some(120), Some(140), None]);
    assert_eq!(reserve(110), Some(160), "a refusal takes no turn");
    assert_eq!([900; 2].map(reserve), [Some(900), Some(920)], "unused turns are not saved");
}
