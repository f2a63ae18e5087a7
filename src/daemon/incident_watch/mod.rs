//! Runs the detectors for nodes, logins and pools once a second, saves the events, and keeps the window of recent reads.
//!
//! It reads shared memory, and the report on a silent gateway. The servers are queried when an incident begins, for its cause.
//! This process also learns the cache placement, which needs the same clock and the same logins.

mod causes;
mod event_file;
mod gateway;
mod placement;

use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::time::{Duration, Instant};

use super::service::{self, Flow, NoCommand, Service};
use admin::incident::{
    ConflictDetector, CustomSettingDetector, HostIdentityDetector, InstanceDetector, LagDetector,
    LoginDetector, Now, PoolDetector, SecondPrimaryDetector, SlowNodeDetector,
};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Request, StopMode};
use base::log::{Level, Line};
use base::sys::{clock, host};
use causes::Causes;
use event_file::EventFile;
use gateway::GatewayWatch;
use placement::PlacementWatch;
use routing::route::{self, adaptive::AdaptiveSettings};

/// Time between two probes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Time without a read or a waiting client after which every second probe is left out.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Watches until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    service::run("incident watch", || {
        Ok(Watch {
            next_probe: Instant::now(),
            reads: 0,
            active_at: Instant::now(),
            gateway: GatewayWatch::default(),
            host_identity: HostIdentityDetector::default(),
            instances: InstanceDetector::default(),
            lag: LagDetector::default(),
            conflicts: ConflictDetector::default(),
            logins: LoginDetector::default(),
            custom_settings: CustomSettingDetector::default(),
            pools: PoolDetector::default(),
            primaries: SecondPrimaryDetector::default(),
            slow_nodes: SlowNodeDetector::default(),
            causes: Causes::new(),
            placement: PlacementWatch::new(&context),
            file: EventFile::new(&context),
            context,
        })
    })
}

struct Watch {
    context: ChildContext,
    next_probe: Instant,
    /// Reads of all nodes until the last probe.
    reads: u64,
    /// The last probe that has found new reads, or waiting clients.
    active_at: Instant,
    gateway: GatewayWatch,
    host_identity: HostIdentityDetector,
    instances: InstanceDetector,
    lag: LagDetector,
    conflicts: ConflictDetector,
    logins: LoginDetector,
    custom_settings: CustomSettingDetector,
    pools: PoolDetector,
    primaries: SecondPrimaryDetector,
    slow_nodes: SlowNodeDetector,
    causes: Causes,
    placement: PlacementWatch,
    file: EventFile,
}

impl Service for Watch {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        if now >= self.next_probe {
            self.file.save_if_due(now, &self.context.supervisor);
            self.probe();
            self.next_probe = now + self.choose_interval(now);
        }
        self.placement.advance(&self.context, now);
        Ok(Some(self.next_probe - now))
    }

    fn on_stop(&mut self, mode: StopMode) -> Flow {
        // An upgrade also uses the immediate mode, because the file then belongs to the new program.
        if mode != StopMode::Immediate {
            self.file.finish();
        }
        Err(service::Exit::Stopped)
    }
}

impl Watch {
    fn choose_interval(&mut self, now: Instant) -> Duration {
        let ChildContext { segment, config, .. } = &self.context;
        let reads: u64 = config.backends().iter().map(|it| segment.counters.node_totals(it.id).select).sum();
        if reads != self.reads || !self.pools.is_idle() {
            self.reads = reads;
            self.active_at = now;
        }
        if now < self.active_at + IDLE_TIME { INTERVAL } else { 2 * INTERVAL }
    }

    fn probe(&mut self) {
        let ChildContext { segment, config, supervisor, .. } = &self.context;
        let now = Now::read();
        segment.recent_reads.advance(clock::monotonic_micros());
        let nodes: Vec<_> = config.backends().iter().map(|it| (it.id, segment.nodes.get(it.id))).collect();
        let mut notes = [self.lag.update(&nodes, now), self.pools.update(segment, now)].concat();
        self.causes.explain(&self.context, &mut notes);
        if config.is_further_cluster() {
            notes.extend(self.gateway.update(segment, now));
        }
        notes.extend(self.instances.update(segment, config, now));
        notes.extend(self.logins.update(&segment.refused_logins, now));
        notes.extend(self.custom_settings.update(&segment.spoiled_connections, now));
        notes.extend(self.conflicts.update(
            &segment.recovery_conflicts,
            nodes.iter().map(|(id, _)| *id),
            now,
        ));
        if config.defers_to_site() {
            notes.extend(self.primaries.update(&nodes, now));
        }
        if let Some(model) = route::adaptive_model(segment) {
            let used = nodes.iter().filter(|(_, row)| row.status.is_used());
            let reads: BTreeMap<_, _> =
                used.map(|(id, _)| (*id, segment.counters.node_totals(*id).select)).collect();
            notes.extend(self.slow_nodes.update(&model, &AdaptiveSettings::from(config), &reads, now));
        }
        let other_identity = (!config.only_instance.is_empty() && !config.use_watchdog)
            .then(host::identity)
            .filter(|identity| *identity != config.only_instance);
        let was_open = self.host_identity.is_open();
        for note in self.host_identity.update(other_identity, now) {
            // Incidents are logged at LOG, but this one lasts until an operator acts.
            if !was_open {
                Line::new(Level::Warning, note.summary.clone()).hint(note.cause.as_str()).emit();
            }
            notes.push(note);
        }
        for note in notes {
            // The next probe repeats a lost note. Without its last note, an incident expires.
            let _ = supervisor.send(&Request::NoteIncident(note));
        }
    }
}
