//! When servers have last accepted each login, and when clients have last sent a wrong password, for all workers.
//!
//! An entry is a time and its XOR with the ID of the login, so that the words of two writers never form a valid entry. A
//! lost entry only causes another login. All times are microseconds of CLOCK_MONOTONIC.
#![forbid(unsafe_code)]

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::atomic::Ordering;

use super::segment::Segment;
use crate::types::NodeId;

/// Entries of a set, each of two words.
const WAYS: usize = 4;
/// Word with the time until which a session repeats a login of the set.
const CLAIM: usize = 2 * WAYS;
/// Word with the time of the last wrong password of the users that belong to the set.
const MISMATCH: usize = CLAIM + 1;
/// Word with the time until which failed introspections of tokens count.
const INTROSPECTION: usize = MISMATCH + 1;
/// Word with the time of the next delayed introspection.
const TURN: usize = INTROSPECTION + 1;
/// Size of a set in words.
pub(super) const SET_WORDS: usize = TURN + 1;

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

impl Segment {
    /// Returns the ID of a login with these properties.
    pub fn login_id(&self, login: impl Hash) -> LoginId {
        LoginId(self.keyed_hash(login))
    }

    /// Returns the ID for all logins of this user as a superuser, while this node is the primary.
    pub fn superuser_id(&self, primary: Option<NodeId>, user: &str) -> LoginId {
        self.login_id(("superuser", primary, user))
    }

    /// Returns when a server has last accepted the login.
    pub fn login_accepted_at(&self, id: LoginId) -> Option<u64> {
        (0..WAYS).map(|way| self.login_entry(id, way)).find_map(|(of, at)| (of == id).then_some(at))
    }

    /// Records that a server has accepted the login.
    pub fn record_accepted_login(&self, id: LoginId, now: u64) {
        let worth =
            |way: &usize| Some(self.login_entry(id, *way)).filter(|(of, _)| *of != id).map(|(_, at)| at);
        let way = (0..WAYS).min_by_key(worth).unwrap_or(0);
        self.store(self.layout.login_word(id.0, 2 * way), now);
        self.store(self.layout.login_word(id.0, 2 * way + 1), now ^ id.0);
    }

    /// Records that a server has refused the login.
    pub fn forget_accepted_login(&self, id: LoginId) {
        for way in (0..WAYS).filter(|way| self.login_entry(id, *way).0 == id) {
            self.store(self.layout.login_word(id.0, 2 * way + 1), 0);
        }
    }

    /// Claims the next login to the server. Returns false if another session has the claim.
    pub fn claim_login(&self, id: LoginId, now: u64) -> bool {
        let claim = |until: u64| (until <= now).then_some(now + CLAIM_MICROS);
        self.word(self.layout.login_word(id.0, CLAIM))
            .is_none_or(|word| word.fetch_update(Ordering::AcqRel, Ordering::Acquire, claim).is_ok())
    }

    /// True while a session repeats the login.
    pub fn is_login_claimed(&self, id: LoginId, now: u64) -> bool {
        now < self.load(self.layout.login_word(id.0, CLAIM))
    }

    /// Records that an attempt has ended, with any result.
    pub fn release_login_claim(&self, id: LoginId) {
        self.store(self.layout.login_word(id.0, CLAIM), 0);
    }

    /// Records that a client or a server has another password for the user than the known one.
    pub fn record_password_mismatch(&self, user: &str, now: u64) {
        // A worker reads the clock once per loop, so a later call may bring an earlier time.
        self.store_max(self.layout.login_word(self.keyed_hash(user), MISMATCH), now);
    }

    /// Returns when that has last happened, or a later time; 0: never.
    pub fn password_mismatch_at(&self, user: &str) -> u64 {
        self.load(self.layout.login_word(self.keyed_hash(user), MISMATCH))
    }

    /// Counts a failed introspection for an address or provider, which may have one per `interval` on average.
    pub fn record_failed_introspection(&self, source: impl Hash, interval: u64, now: u64) {
        if let Some(until) = self.word(self.layout.login_word(self.keyed_hash(source), INTROSPECTION)) {
            until.fetch_max(now, Ordering::AcqRel);
            until.fetch_add(interval, Ordering::AcqRel);
        }
    }

    /// True unless the address or provider has had too many failed introspections.
    pub fn may_introspect(&self, source: impl Hash, now: u64) -> bool {
        self.load(self.layout.login_word(self.keyed_hash(source), INTROSPECTION))
            < now + INTROSPECTION_BURST_MICROS
    }

    /// Reserves the next time for a delayed introspection at a provider; `None` if that is after the deadline.
    pub fn reserve_introspection(&self, issuer: &str, interval: u64, now: u64, deadline: u64) -> Option<u64> {
        let word = self.word(self.layout.login_word(self.keyed_hash(issuer), TURN))?;
        let reserve = |turn: u64| (turn.max(now) <= deadline).then(|| turn.max(now) + interval);
        word.fetch_update(Ordering::AcqRel, Ordering::Acquire, reserve).ok().map(|turn| turn.max(now))
    }

    fn login_entry(&self, set: LoginId, way: usize) -> (LoginId, u64) {
        let [at, check] = [0, 1].map(|word| self.load(self.layout.login_word(set.0, 2 * way + word)));
        (LoginId(at ^ check), at)
    }
}

#[test]
fn time_of_a_mismatch_never_goes_back() {
    let segment = Segment::create(super::Sizes::default()).unwrap();
    segment.record_password_mismatch("ann", 7);
    segment.record_password_mismatch("ann", 5);
    assert_eq!(segment.password_mismatch_at("ann"), 7);
}
