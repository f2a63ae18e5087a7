//! Tells the supervisor when a certificate, key or authority has changed.
//!
//! This is a process of its own, because a disk that hangs must stop neither the supervisor nor a check. It polls, because
//! inotify misses changes of network file systems, and would need a watch for each link in a path.

use std::ops::DerefMut;
use std::time::{Duration, Instant};

use super::service::{self, Flow, NoCommand, Service};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::Request;
use base::tls::files_stamp;

/// Time between two looks at the files.
const INTERVAL: Duration = Duration::from_secs(2);

/// Time for which changed files must stay the same. A renewal may write several files, or one file in pieces.
const QUIET_TIME: Duration = Duration::from_millis(500);

/// Watches the files until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    service::run("certificate watch", || Ok(Watch { context, change: None }))
}

struct Watch {
    context: ChildContext,
    /// A stamp that the supervisor does not have, and when it was first seen.
    change: Option<(u64, Instant)>,
}

impl Service for Watch {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        let stamp = files_stamp(&self.context.config.tls_files());
        self.change.take_if(|(seen, _)| *seen != stamp);
        if stamp == self.context.segment.program.config_files().tls_stamp {
            return Ok(Some(INTERVAL));
        }
        let (_, since) = *self.change.get_or_insert((stamp, now));
        if now < since + QUIET_TIME {
            return Ok(Some(QUIET_TIME));
        }
        // After an error, the next turn asks again.
        let _ = self.context.supervisor.send(&Request::RenewCertificates);
        Ok(Some(INTERVAL))
    }
}
