//! Checks OAuth access tokens: signed ones with the keys of the provider, others by introspection (RFC 7662).
//!
//! No text that is returned or logged contains the token, or claims that the provider has not confirmed.

mod claims;
mod jwt;
mod key_cache;
mod provider;
pub mod sasl;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use super::hba::OAuth;
use super::password::Password;
use crate::shm::{Segment, throttled_address};
use crate::sys::clock::{monotonic_micros, unix_seconds};
use claims::Source;
use jwt::Jwt;
use key_cache::KeyCache;

pub use claims::MAX_CLOCK_SKEW;
pub use provider::Provider;

/// Average microseconds between failed introspections that one client address may cause.
const ADDRESS_INTERVAL: u64 = 1_000_000;
/// As above, for all clients of a provider.
const PROVIDER_INTERVAL: u64 = 20_000;
/// Microseconds for which an introspection may wait for a thread. Lets the queue behind a hung provider fail at once.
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
    /// The provider has refused too many tokens from the client's address.
    Throttled,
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
        TokenCheck { options, user: user.to_owned(), token, from, received_at: monotonic_micros(), segment }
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
        if monotonic_micros() > self.received_at + MAX_QUEUE_TIME {
            return Err(Refusal::Unavailable("earlier introspections have taken too long".to_owned()));
        }
        let (provider, segment) = (&self.options.provider, self.segment);
        let endpoint =
            self.cache().search(self.received_at, |metadata| metadata.introspection_endpoint.clone());
        let endpoint = endpoint.and_then(|found| found.ok_or_else(|| provider::NO_INTROSPECTION.to_owned()));
        let endpoint = endpoint.map_err(Refusal::Unavailable)?;
        let address = self.from.map(throttled_address);
        if !segment.may_introspect(address, monotonic_micros()) {
            return Err(Refusal::Throttled);
        }
        if !segment.may_introspect(provider.issuer(), monotonic_micros()) {
            return Err(Refusal::Unavailable("too many introspections have failed".to_owned()));
        }
        let claims = provider.introspect(&endpoint, &self.token).map_err(Refusal::Unavailable);
        let verdict = claims.and_then(|claims| self.judge(&claims, Source::Introspection));
        if verdict.is_err() {
            segment.record_failed_introspection(provider.issuer(), PROVIDER_INTERVAL, monotonic_micros());
        }
        if matches!(verdict, Err(Refusal::Invalid(_))) {
            segment.record_failed_introspection(address, ADDRESS_INTERVAL, monotonic_micros());
        }
        verdict
    }

    fn judge(&self, claims: &serde_json::Value, source: Source) -> Verdict {
        claims::check(&self.options, claims, source, &self.user, unix_seconds()).map_err(Refusal::Invalid)
    }

    fn cache(&self) -> KeyCache {
        KeyCache::new(Arc::clone(&self.options), self.segment)
    }
}
