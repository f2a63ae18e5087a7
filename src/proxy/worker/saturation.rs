//! Notices that a worker uses nearly a whole processor. `bctl doctor` reports it. Also notices that it has become idle.

use std::time::{Duration, Instant};

use super::Worker;
use base::sys::host;

/// Duration of a measurement. A shorter burst needs no further worker.
const PERIOD: Duration = Duration::from_secs(10);

/// Part of a processor above which statements wait noticeably for their worker.
const SATURATED: f64 = 0.8;

/// Part of a processor below which a worker has time to return its free memory.
const IDLE: f64 = 0.01;

/// The CPU time that this process has used until a moment.
pub(super) struct CpuSample {
    at: Instant,
    seconds: f64,
}

impl CpuSample {
    pub(super) fn take(now: Instant) -> CpuSample {
        CpuSample { at: now, seconds: host::own_cpu_seconds() }
    }

    fn is_idle_since(&self, earlier: &CpuSample) -> bool {
        self.seconds - earlier.seconds < IDLE * self.at.duration_since(earlier.at).as_secs_f64()
    }

    fn is_saturated_since(&self, earlier: &CpuSample) -> bool {
        self.seconds - earlier.seconds > SATURATED * self.at.duration_since(earlier.at).as_secs_f64()
    }
}

impl Worker {
    /// Ends a measurement if it is due. Called once a second.
    pub(super) fn measure_saturation(&mut self, now: Instant) {
        if now < self.cpu_sample.at + PERIOD {
            return;
        }
        let earlier = std::mem::replace(&mut self.cpu_sample, CpuSample::take(now));
        if self.cpu_sample.is_idle_since(&earlier) {
            self.memory.release_after_growth();
        }
        // Further workers cannot share the work of one client.
        if self.cpu_sample.is_saturated_since(&earlier) && self.sessions.client_count() > 1 {
            self.context
                .segment
                .workers
                .note_saturation(self.context.index, self.sessions.shared.clock.unix_now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saturation_depends_on_the_last_period_only() {
        let earlier = CpuSample { at: Instant::now(), seconds: 100.0 };
        let after = |seconds| CpuSample { at: earlier.at + PERIOD, seconds };
        assert!(after(109.0).is_saturated_since(&earlier) && !after(107.0).is_saturated_since(&earlier));
    }
}
