//! The table from which the supervisor starts its children. Only `cli` knows both the workers and the services.

use admin::ipc::child_context::{ChildContext, ListenerPurpose};
use admin::ipc::service_command::{
    CatalogCommand, ChannelCommand, CheckCommand, HealthCommand, ServiceCommand, WatchdogCommand,
};
use base::log::{Level, Line};
use daemon::checks::{health_check, replication_check};
use daemon::members::{channel, watchdog};
use daemon::supervisor::Role;
use daemon::{catalog, certificate_watch, discovery, gateway, incident_watch, logger, pcp, rest};
use proxy::session::imagine_session;
use proxy::worker;
use routing::route;
use state::shm::{RecoveryOwner, Ring, Segment};

/// Child processes in starting order. A smart shutdown waits for those that serve clients.
pub(super) const CHILD_PROCESSES: &[Role] = &[
    Role {
        title: "PgpoolLogger",
        indexes: |config| (0..usize::from(config.logging_collector)).collect(),
        is_logger: true,
        outlives_supervisor: true,
        ..role("logger", "logger", logger::run)
    },
    Role {
        title: "wait for connection request",
        indexes: |config| (0..usize::try_from(config.num_init_children).unwrap_or(1)).collect(),
        listener_purpose: Some(ListenerPurpose::Clients),
        clear: |segment, index| {
            if segment.snapshot_turns.is_committing(index) {
                let text = "a worker died while committing a transaction on all nodes; the nodes may differ";
                Line::new(Level::Warning, text)
                    .hint("Compare the nodes, or recover the others from one of them.")
                    .emit();
            }
            segment.clear_worker(index);
            if let Some(model) = route::adaptive_model(segment) {
                model.forget_worker(index);
            }
        },
        ..role("child", "child", worker::run)
    },
    Role {
        indexes: |config| (0..gateway::process_count(config)).collect(),
        listener_purpose: Some(ListenerPurpose::Gateway),
        watches: |segment| segment.generation.get(),
        ..role("gateway", "gateway", gateway::run)
    },
    Role {
        title: "PCP: wait for connection request",
        indexes: |config| (0..usize::from(config.has_pcp())).collect(),
        listener_purpose: Some(ListenerPurpose::Pcp),
        clear: |segment, _| segment.recovery.end(RecoveryOwner::Pcp),
        ..role("pcp_main", "PCP", pcp::server::run)
    },
    Role {
        indexes: |config| (0..usize::from(config.rest_api_enabled || config.is_further_cluster())).collect(),
        listener_purpose: Some(ListenerPurpose::Rest),
        clear: |segment, _| segment.recovery.end(RecoveryOwner::Rest),
        // Streams get the frequent measurements at the tick of each second.
        watches: |segment| segment.events.last(Ring::Events),
        ..role("rest_api", "REST API", |context| rest::server::run(context, imagine_session))
    },
    #[cfg(feature = "mqtt")]
    Role {
        indexes: |config| (0..usize::from(config.mqtt_enabled)).collect(),
        clear: |segment, _| segment.mqtt.repair(),
        watches: count_events,
        ..role("mqtt", "MQTT", daemon::mqtt::client::run)
    },
    Role {
        indexes: |config| (0..usize::from(config.use_watchdog)).collect(),
        outlives_supervisor: true,
        // Also without a virtual IP or trusted servers: a reload may add an escalation command, and nobody would notice
        // its lack of privileges before the next change of the leader.
        keeps_network_capabilities: |_| true,
        clear: |segment, _| segment.watchdog.repair(),
        // The process must wake up when an upgrade advances, and when an operator stops or starts the watchdog. The sum
        // changes in either case.
        watches: |segment| {
            2 * segment.lease.upgrade_stage() as u64 + u64::from(segment.watchdog.is_stopped())
        },
        ..role(WatchdogCommand::PROCESS, "watchdog", watchdog::run)
    },
    Role {
        indexes: |config| (0..usize::from(config.has_channel())).collect(),
        ..role(ChannelCommand::PROCESS, "member channel", channel::run)
    },
    Role {
        indexes: |config| (0..usize::from(discovery::is_needed(config))).collect(),
        ..role("discovery", "discovery", discovery::run)
    },
    Role {
        indexes: |config| (0..usize::from(!config.tls_files().is_empty())).collect(),
        ..role("certificate_watch", "certificate watch", certificate_watch::run)
    },
    Role { saves_events: true, ..role("incident_watch", "incident watch", incident_watch::run) },
    Role {
        title: "catalog process",
        indexes: |config| (0..usize::from(!config.is_only_gateway())).collect(),
        clear: |segment, _| segment.catalog.clear_schema_caches(),
        ..role(CatalogCommand::PROCESS, "catalog", catalog::run)
    },
    Role {
        title: "worker process",
        indexes: |config| (0..usize::from(!config.is_only_gateway())).collect(),
        keeps_network_capabilities: |config| !config.replication_delay_source_cmd.is_empty(),
        clear: |segment, _| segment.nodes.repair_probes(),
        watches: |segment| segment.generation.get(),
        ..role(CheckCommand::PROCESS, "worker child", replication_check::run)
    },
    Role {
        title: "health check process",
        indexes: |config| config.backends().iter().map(|backend| backend.id).collect(),
        clear: |segment, node| segment.nodes.repair_health(node),
        watches: |segment| segment.nodes.is_asleep().into(),
        ..role(HealthCommand::PROCESS, "health check", health_check::run)
    },
];

/// Returns the defaults of a role: one process without listening sockets, with its label as its title.
const fn role(process: &'static str, label: &'static str, run: fn(ChildContext) -> !) -> Role {
    Role {
        process,
        label,
        title: label,
        indexes: |_| vec![0],
        listener_purpose: None,
        is_logger: false,
        saves_events: false,
        outlives_supervisor: false,
        keeps_network_capabilities: |_| false,
        clear: |_, _| {},
        watches: |_| 0,
        run,
    }
}

#[cfg(feature = "mqtt")]
fn count_events(segment: &Segment) -> u64 {
    Ring::ALL.into_iter().map(|ring| segment.events.last(ring)).sum()
}
