//! Converts `tcp_user_timeout` of pgbouncer.
//!
//! pgbalancer has no parameter of that name. It ends a connection after a silence of `tcp_keepalives_idle + tcp_keepalives_interval *
//! tcp_keepalives_count`, so the conversion chooses keepalive times with that sum. The source's own number of probes is not
//! needed, because Linux ignores it on a socket with a user timeout.

use super::output::Converted;

/// Default of `tcp_keepalives_idle` in seconds.
const DEFAULT_IDLE: u64 = 60;

/// Maximum of the keepalive times in seconds.
const MAX_SECONDS: u64 = 32767;

/// Writes the keepalive parameters for a user timeout. `idle`: the seconds before the first probe, if the source sets them.
pub(super) fn convert_user_timeout(millis: u64, idle: Option<u64>, out: &mut Converted) {
    let total = millis.div_ceil(1000).clamp(2, MAX_SECONDS);
    // A short idle time may keep the entry of a NAT alive, so the first probe must not come much later than before.
    let probing_time = total - idle.filter(|idle| *idle > 0).unwrap_or(DEFAULT_IDLE).min(total / 2);
    let count = probing_time.min(3);
    let interval = probing_time / count;
    out.section(
        "In place of tcp_user_timeout: a connection to a silent server ends after idle + interval * count",
    );
    out.set("tcp_keepalives_idle", format_args!("{}s", total - interval * count));
    out.set("tcp_keepalives_interval", format_args!("{interval}s"));
    out.set("tcp_keepalives_count", count);
}
