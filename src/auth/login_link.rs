//! The link with which `pgbalancer URL` logs its user in to the dashboard.
//!
//! The link is `http://localhost:8080/#login=SECRET`. A browser sends no fragment, so neither a proxy nor a preview of the
//! page sees or spends the secret. The dashboard removes it from the address, and exchanges it for an ordinary token.
//!
//! A terminal keeps its text, and may be shared. So the link works once, for five minutes, and only from this host.
//! The secret is in no file. The mark of its use is in shared memory, so a restarted REST process also refuses a used link.
//! After an upgrade there is no link.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use base::sys::{pipe, random};

/// Time in which a link must be used.
pub const LIFETIME: Duration = Duration::from_secs(5 * 60);

/// A secret for one login. All copies share that login, also in forked processes.
#[derive(Clone)]
pub struct LoginLink {
    user: String,
    secret: Zeroizing<String>,
    /// By both clocks: the monotonic clock stops while a laptop sleeps, and the system clock can be set back.
    created: (Instant, SystemTime),
    uses: &'static AtomicU64,
}

/// Why a link does not log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub enum LinkRefusal {
    #[strum(to_string = "the link works only on the host of pgbalancer")]
    OtherHost,
    #[strum(to_string = "the link is incomplete, or belongs to an earlier start")]
    Unknown,
    #[strum(to_string = "the link has expired")]
    Expired,
    #[strum(to_string = "the link has been used already")]
    Used,
}

impl LoginLink {
    /// Creates a link for a user of pcp.conf.
    ///
    /// # Errors
    /// There is no shared memory.
    pub fn new(user: &str) -> io::Result<LoginLink> {
        let mut bytes = Zeroizing::new([0; 16]);
        random::fill(&mut *bytes);
        Ok(LoginLink {
            user: user.to_owned(),
            secret: URL_SAFE_NO_PAD.encode(bytes.as_slice()).into(),
            created: (Instant::now(), SystemTime::now()),
            uses: pipe::shared_counter()?,
        })
    }

    /// Returns the text that follows the URL of the dashboard.
    pub fn fragment(&self) -> String {
        format!("#login={}", *self.secret)
    }

    /// Spends the link, and returns its user. `is_local`: the client is on this host.
    ///
    /// # Errors
    /// The limit that applies. A refused attempt does not spend the link.
    pub fn redeem(
        &self,
        secret: &str,
        is_local: bool,
        now: (Instant, SystemTime),
    ) -> Result<&str, LinkRefusal> {
        let age = now
            .0
            .duration_since(self.created.0)
            .max(now.1.duration_since(self.created.1).unwrap_or_default());
        if !is_local {
            // First, so that other hosts cannot test secrets.
            Err(LinkRefusal::OtherHost)
        } else if !bool::from(secret.as_bytes().ct_eq(self.secret.as_bytes())) {
            Err(LinkRefusal::Unknown)
        } else if age >= LIFETIME {
            Err(LinkRefusal::Expired)
        } else if self.uses.swap(1, Ordering::Relaxed) != 0 {
            Err(LinkRefusal::Used)
        } else {
            Ok(&self.user)
        }
    }
}

impl fmt::Debug for LoginLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginLink").finish_non_exhaustive()
    }
}

#[test]
fn link_expires_after_five_minutes_by_either_clock() {
    let link = LoginLink::new("ann").unwrap();
    let (monotonic, system) = link.created;
    let seconds = Duration::from_secs;
    let redeem = |now| link.redeem(&link.secret, true, now);
    assert_eq!(redeem((monotonic, system + seconds(300))), Err(LinkRefusal::Expired));
    assert_eq!(redeem((monotonic + seconds(300), system - seconds(1))), Err(LinkRefusal::Expired));
    assert_eq!(redeem((monotonic + seconds(299), system + seconds(299))), Ok("ann"));
}
