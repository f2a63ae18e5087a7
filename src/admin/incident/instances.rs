//! Finds the times in which a default `read_after_write = global` works as `strict`, because the writes through another instance
//! are unknown. Reads stay correct, but under load the primary serves most of them, and nobody has chosen that.

use super::Now;
use super::episodes::Episodes;
use state::config::{Config, ReadAfterWrite};
use state::shm::{EventKind, IncidentNote, Segment};
use state::view::ClusterView;

/// Milliseconds for which the reads of members must be strict. They are so for some seconds whenever one of them starts.
const MEMBER_TIME: u64 = 10_000;

/// Why the writes through another instance are unknown.
#[derive(Clone, Copy, Default)]
enum Cause {
    #[default]
    NoMember,
    NoReport,
}

/// Detector for reads that are strict because of another instance.
#[derive(Default)]
pub struct InstanceDetector {
    strict_since: Option<u64>,
    episodes: Episodes<(), Cause>,
}

impl InstanceDetector {
    /// Returns the current state of the incident.
    pub fn update(&mut self, segment: &Segment, config: &Config, now: Now) -> Vec<IncidentNote> {
        match find_cause(segment, config, now) {
            Some(cause) => {
                let age = now.since(*self.strict_since.get_or_insert(now.monotonic));
                if age >= MEMBER_TIME || !segment.peers.has_channel() {
                    *self.episodes.observe((), age, now) = cause;
                }
            }
            None => self.strict_since = None,
        }
        self.episodes.notes(now, |(), cause| {
            let cause = match cause {
                Cause::NoMember => {
                    "Another instance uses the same primary. To give the standbys their share back, set use_watchdog and \
                     wd_authkey on all instances. If reads may miss its writes, set read_after_write = global."
                }
                Cause::NoReport => {
                    "A member does not report its writes; the log tells why. To give the standbys their share back, start \
                     it, open wd_channel_port, and use one read_after_write. If reads may miss its writes, set that to global."
                }
            };
            Some(IncidentNote {
                kind: EventKind::OtherInstance,
                summary: "reads move to the primary, because the writes through another instance are unknown".to_owned(),
                cause: cause.to_owned(),
                ..IncidentNote::default()
            })
        })
    }
}

fn find_cause(segment: &Segment, config: &Config, now: Now) -> Option<Cause> {
    if !config.follows_instances || !config.load_balance_mode {
        return None;
    }
    let view = ClusterView::snapshot(segment, config);
    // Without a standby that takes reads, no read moves. During an upgrade, `global` is strict in any case.
    if view.has_other_program || !view.nodes.iter().any(|node| !node.is_primary && node.shares_reads()) {
        return None;
    }
    match view.mode_for_instances? {
        ReadAfterWrite::Strict => Some(Cause::NoMember),
        _ => (!segment.member_writes.expects_answers(now.monotonic * 1000)).then_some(Cause::NoReport),
    }
}
