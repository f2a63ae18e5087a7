//! Lets a single server sleep while no client needs it (`server_sleep_timeout`). A part of the replication check.
//!
//! Providers suspend a server without connections, and bill only the time in which it is awake. So each process closes its
//! connections and omits its checks while the flag in shared memory is set.
//!
//! | State | Rounds | Flag | Ends |
//! |---|---|---|---|
//! | awake | run | off | when a healthy primary has had no client for the timeout |
//! | asleep | none | on | when a client logs in, a round is requested, or the node changes |
//! | waking | run | on | when the server answers, or after `failover_wait_timeout` |
//!
//! New clients wait while the flag is on, so the server is checked before it gets their passwords. The health check waits, too:
//! a server that takes ten seconds to wake up has not failed. A server with a fault stays awake, or no check would see its return.

use std::time::{Duration, Instant};

use crate::service;
use admin::ipc::message::wake_supervisor;
use admin::pgbouncer::CONSOLE;
use base::log;
use base::sys::clock;
use cluster::probe::{CheckedNode, Reply};
use state::config::Config;
use state::shm::{Admission, PgRole, QueryHold, Segment, SessionRow};

/// State of the only server.
pub(super) enum Sleep {
    Awake,
    Asleep,
    /// Since then.
    Waking(Instant),
}

impl Sleep {
    /// The flag may come from a check process that has crashed.
    pub(super) fn new(segment: &Segment) -> Sleep {
        segment.nodes.note_need(clock::monotonic_micros());
        if segment.nodes.is_asleep() { Sleep::Waking(Instant::now()) } else { Sleep::Awake }
    }

    /// Changes the state between two rounds; returns true while none may begin.
    pub(super) fn update(&mut self, segment: &Segment, config: &Config, is_round_requested: bool) -> bool {
        let may_sleep = config.sleep_timeout().is_some_and(|timeout| is_unused_for(segment, timeout))
            && is_healthy(segment)
            && !is_round_requested;
        match *self {
            Sleep::Awake if may_sleep => {
                log!(
                    Log,
                    "no client needs the server: it gets no connections and no checks until the next one"
                );
                *self = Sleep::Asleep;
                segment.nodes.set_asleep(true);
                wake_supervisor();
            }
            Sleep::Asleep if !may_sleep => *self = Sleep::Waking(Instant::now()),
            Sleep::Waking(since) if since.elapsed() >= config.failover_wait_timeout => self.end(segment),
            _ => {}
        }
        matches!(self, Sleep::Asleep)
    }

    /// Ends the waking if the server has responded in this round. Its results must be in shared memory already.
    pub(super) fn note_round(&mut self, segment: &Segment, nodes: &[CheckedNode]) {
        let is_silent = |node: &CheckedNode| matches!(node.reply, Reply::TimedOut | Reply::Failed(_));
        if matches!(self, Sleep::Waking(_)) && !nodes.iter().any(is_silent) {
            self.end(segment);
        }
    }

    fn end(&mut self, segment: &Segment) {
        log!(Log, "the server is checked again");
        *self = Sleep::Awake;
        segment.nodes.set_asleep(false);
        wake_supervisor();
        service::wake_workers(segment);
    }
}

/// Workers note each login. This notes the sessions that last.
fn is_unused_for(segment: &Segment, timeout: Duration) -> bool {
    // An exporter may stay connected to the console.
    let is_client = |row: &SessionRow| row.admission == Admission::In && row.database.as_str() != CONSOLE;
    let now = clock::monotonic_micros();
    let last = segment.nodes.last_needed_at();
    let idle = Duration::from_micros(now.saturating_sub(last));
    // With many sessions the count is not cheap.
    if idle >= timeout / 10 && segment.sessions.count(is_client) > 0 {
        segment.nodes.note_need(now);
        return false;
    }
    idle >= timeout
}

fn is_healthy(segment: &Segment) -> bool {
    let primary = segment.nodes.primary().map(|id| segment.nodes.get(id));
    primary.is_some_and(|node| node.status.is_used() && node.probe.pg_role == PgRole::Primary)
        && segment.pause.hold().0 == QueryHold::Nothing
}
