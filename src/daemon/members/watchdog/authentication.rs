//! Authentication of members by TLS with `wd_authkey`, and the log of failed attempts.

use std::io;
use std::time::{Duration, Instant};

use openssl::ssl::Ssl;

use base::log::{Level, Line};
use base::tls::{SharedKey, reasons};
use state::config::Config;

/// Minimum time between two warnings, as any host can connect.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Requirements for connections with members.
pub(super) struct Authentication {
    /// `None` if `wd_authkey` is empty.
    key: Option<SharedKey>,
    own: usize,
    /// True if connections without TLS are rejected.
    pub(super) needs_tls: bool,
    last_warning: Option<Instant>,
}

impl Authentication {
    /// Derives the key, and warns if members need not prove it by TLS.
    pub(super) fn configured(config: &Config) -> io::Result<Authentication> {
        if let Some(warning) = config.watchdog_warning() {
            base::log!(Warning, "{warning}");
        }
        let secret = &config.wd_authkey;
        let key = (!secret.is_empty()).then(|| SharedKey::derive(secret)).transpose()?;
        Ok(Authentication {
            key,
            own: config.own_member,
            needs_tls: config.members_need_tls(),
            last_warning: None,
        })
    }

    /// Creates the TLS state of a connection to a member, or of an incoming one.
    pub(super) fn start_tls(&self, dialled: Option<usize>) -> Result<Ssl, String> {
        let key = self.key.as_ref().ok_or("it asks for TLS, but wd_authkey is empty")?;
        let receiver = format!("watchdog member {}", dialled.unwrap_or(self.own));
        let ssl = if dialled.is_some() { key.connect(&receiver) } else { key.accept(&receiver) };
        ssl.map_err(|errors| reasons(&errors))
    }

    /// Logs why the connection with `peer` was not usable.
    pub(super) fn log_failure(&mut self, peer: &str, why: &str, now: Instant) {
        let is_due = self.last_warning.is_none_or(|last| now >= last + WARNING_INTERVAL);
        if is_due {
            self.last_warning = Some(now);
        }
        let level = if is_due { Level::Warning } else { Level::Debug1 };
        Line::new(level, format!("watchdog: closed a connection with {peer}: {why}"))
            .hint("All members need the same wd_authkey. With pgpool-II, set wd_auth_method = pgpool.")
            .emit();
    }
}
