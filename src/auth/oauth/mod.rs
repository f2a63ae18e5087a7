//! Checks OAuth access tokens: signed ones with the keys of the provider, others by introspection (RFC 7662).
//!
//! No text that is returned or logged contains the token, or claims that the provider has not confirmed.
//!
//! # Failed introspections
//!
//! Any client can cause a request to the provider, and only the answer tells a valid token from an invalid one. A limit
//! that refuses tokens would thus lock out all clients behind the address of one faulty application. So the limits only
//! choose the [`Queue`]. Example: an application repeats a revoked token. After 20 failures, the tokens from its address
//! take turns, 50 per second. A new valid token from there waits for its turn. Other addresses do not wait.
//!
//! A token that was accepted before does not wait either. Shared memory has a hash of provider, user and token, until
//! the token is refused or later logins need the place. The entry never replaces the introspection.

mod claims;
mod jwt;
mod key_cache;
mod provider;
pub mod sasl;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

use super::hba::OAuth;
use super::password::Password;
use base::sys::clock::{monotonic_micros, unix_seconds};
use key_cache::KeyCache;
use state::shm::{LoginId, Segment, throttled_address};

pub use claims::{MAX_CLOCK_SKEW, Source, check as check_claims};
pub use jwt::{Jwt, Key};
pub use key_cache::{export_keys, import_keys};
pub use provider::Provider;

/// Average microseconds between failed introspections that one client address may cause without a delay.
const ADDRESS_INTERVAL: u64 = 1_000_000;
/// Average microseconds between failed introspections that all clients of a provider may cause without a delay. Also the
/// time between two delayed introspections.
const PROVIDER_INTERVAL: u64 = 20_000;
/// Microseconds for which an introspection may wait. Lets the queue behind a hung provider fail at once.
const MAX_QUEUE_TIME: u64 = 10_000_000;

/// Owner of an accepted token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bearer {
    pub identity: String,
    /// Time at which the session must end (Unix seconds).
    pub session_expiry: Option<u64>,
}

/// Why a token is not accepted. The texts are only for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    Invalid(String),
    /// The provider gives no usable answer; the token may be valid.
    Unavailable(String),
}

/// Queue for the requests to a provider. Each has its own threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// Signed tokens that wait for keys.
    Keys,
    Introspection,
    /// Introspections that take turns, because too many have failed.
    Delayed,
}

/// Result of a check.
pub type Verdict = Result<Bearer, Refusal>;

/// A token with which a client wants to log in as `user`.
pub struct TokenCheck {
    options: Arc<OAuth>,
    user: String,
    token: Password,
    from: Option<IpAddr>,
    /// Microseconds of CLOCK_MONOTONIC.
    received_at: u64,
    queue: Queue,
    segment: Segment,
}

impl fmt::Debug for TokenCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenCheck").field("user", &self.user).finish_non_exhaustive()
    }
}

impl TokenCheck {
    /// Prepares the check of a token that has just arrived from this address.
    pub fn new(
        options: Arc<OAuth>,
        user: &str,
        token: Password,
        from: Option<IpAddr>,
        segment: Segment,
    ) -> Self {
        let user = user.to_owned();
        let received_at = monotonic_micros();
        let check = TokenCheck { options, user, token, from, received_at, queue: Queue::Keys, segment };
        TokenCheck { queue: check.choose_queue(), ..check }
    }

    /// Returns the queue in which [`Self::run`] must wait.
    pub fn queue(&self) -> Queue {
        self.queue
    }

    fn choose_queue(&self) -> Queue {
        if !self.options.provider.can_introspect() || Jwt::parse(&self.token).is_some() {
            return Queue::Keys;
        }
        let segment = self.segment;
        let now = self.received_at;
        let is_within_limits = segment.logins.may_introspect(self.from.map(throttled_address), now)
            && segment.logins.may_introspect(self.issuer(), now);
        if is_within_limits || segment.logins.accepted_at(self.login_id()).is_some() {
            Queue::Introspection
        } else {
            Queue::Delayed
        }
    }

    fn login_id(&self) -> LoginId {
        self.segment.logins.id(("token", self.options.provider.id, &self.user, self.token.as_bytes()))
    }

    /// Returns the issuer that the token must have.
    pub fn issuer(&self) -> &str {
        self.options.provider.issuer()
    }

    /// Checks the token without blocking; `None` if that needs the provider.
    pub fn run_cached(&self) -> Option<Verdict> {
        match self.parse() {
            Ok(jwt) => {
                let claims = jwt?.verify(&self.cache().find_recent(self.received_at)?.keys)?;
                Some(self.judge(&claims, Source::Signature))
            }
            Err(refusal) => Some(Err(refusal)),
        }
    }

    /// Checks the token; blocks while the provider is asked.
    ///
    /// # Errors
    /// The token is not accepted.
    pub fn run(&self) -> Verdict {
        let Some(jwt) = self.parse()? else { return self.introspect() };
        let claims = self.cache().search(self.received_at, |metadata| jwt.verify(&metadata.keys));
        let unknown = || Refusal::Invalid("the token is not signed with a key of the provider".to_owned());
        self.judge(&claims.map_err(Refusal::Unavailable)?.ok_or_else(unknown)?, Source::Signature)
    }

    /// Returns `None` for a token that needs introspection.
    fn parse(&self) -> Result<Option<Jwt<'_>>, Refusal> {
        match Jwt::parse(&self.token) {
            Some(parsed) => parsed.map(Some).map_err(|why| Refusal::Invalid(why.to_owned())),
            None if self.options.provider.can_introspect() => Ok(None),
            None => {
                Err(Refusal::Invalid("the token is not a JWT, and introspection needs client_id".to_owned()))
            }
        }
    }

    /// Asks the provider. Failures are counted here, because the client need not wait for the result.
    fn introspect(&self) -> Verdict {
        self.wait_for_turn()?;
        let provider = &self.options.provider;
        let endpoint =
            self.cache().search(self.received_at, |metadata| metadata.introspection_endpoint.clone());
        let endpoint = endpoint.and_then(|found| found.ok_or_else(|| provider::NO_INTROSPECTION.to_owned()));
        let endpoint = endpoint.map_err(Refusal::Unavailable)?;
        let claims = provider.introspect(&endpoint, &self.token).map_err(Refusal::Unavailable);
        let verdict = claims.and_then(|claims| self.judge(&claims, Source::Introspection));
        self.record(&verdict, monotonic_micros());
        verdict
    }

    fn wait_for_turn(&self) -> Result<(), Refusal> {
        let now = monotonic_micros();
        thread::sleep(Duration::from_micros(self.take_turn(now)? - now));
        Ok(())
    }

    /// Returns the time at which the provider may be asked.
    fn take_turn(&self, now: u64) -> Result<u64, Refusal> {
        let deadline = self.received_at + MAX_QUEUE_TIME;
        let turn = match self.queue {
            Queue::Delayed => {
                self.segment.logins.reserve_introspection(self.issuer(), PROVIDER_INTERVAL, now, deadline)
            }
            _ => (now <= deadline).then_some(now),
        };
        turn.ok_or_else(|| Refusal::Unavailable("earlier introspections have taken too long".to_owned()))
    }

    fn record(&self, verdict: &Verdict, now: u64) {
        let segment = self.segment;
        let Err(refusal) = verdict else { return segment.logins.record_accepted(self.login_id(), now) };
        // Otherwise one address could use up the limit of the provider.
        if self.queue == Queue::Delayed {
            return;
        }
        segment.logins.record_failed_introspection(self.issuer(), PROVIDER_INTERVAL, now);
        if matches!(refusal, Refusal::Invalid(_)) {
            segment.logins.forget_accepted(self.login_id());
            segment.logins.record_failed_introspection(
                self.from.map(throttled_address),
                ADDRESS_INTERVAL,
                now,
            );
        }
    }

    fn judge(&self, claims: &serde_json::Value, source: Source) -> Verdict {
        claims::check(&self.options, claims, source, &self.user, unix_seconds()).map_err(Refusal::Invalid)
    }

    fn cache(&self) -> KeyCache {
        KeyCache::new(Arc::clone(&self.options), self.segment)
    }
}

#[test]
fn flood_of_wrong_tokens_reaches_the_provider_at_its_rate() {
    let rule =
        "local all all oauth issuer=https://a scope=pg audience=db client_id=me client_secret_file=secret";
    let hba = super::hba::parse(rule, "hba", &mut |_| Ok("secret".to_owned())).unwrap();
    let super::hba::Method::OAuth(options) = &hba.rules()[0].method else { panic!("another method") };
    let segment = Segment::create(state::shm::Sizes::default()).unwrap();
    // Returns how long the token waits.
    let present = |token: &str, now: u64| {
        let token = Password::new(token.to_owned().into());
        let mut check = TokenCheck::new(Arc::clone(options), "ann", token, None, segment);
        check.received_at = now;
        check.queue = check.choose_queue();
        let turn = check.take_turn(now).unwrap();
        check.record(&Err(Refusal::Invalid(String::new())), turn);
        turn - now
    };
    let waits: Vec<u64> = (0..71).map(|n| present(&format!("wrong{n}"), 1_000_000)).collect();
    assert_eq!([waits[19], waits[21], waits[70]], [0, 20_000, 1_000_000], "a burst of 20, then 50 a second");
    assert_eq!([(); 2].map(|()| present("wrong", 30_000_000)), [0, 0], "failures expire");
}
