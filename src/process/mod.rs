//! The child processes, one file or folder each, and the table from which the supervisor starts them.

mod background_tasks;
mod catalog;
pub mod channel;
mod check_login;
mod cluster_move;
mod commands;
mod delay_source;
mod discovery;
mod etcd_client;
pub mod health_check;
pub mod logger;
#[cfg(feature = "mqtt")]
pub mod mqtt;
mod node_queries;
mod online_recovery;
pub mod pcp;
mod record_writer;
mod reloading_file;
pub mod replication_check;
pub mod rest;
mod silence_check;
mod slot_upkeep;
mod statistics;
pub mod watchdog;
pub mod worker;

use std::time::Duration;

use crate::log::{Level, Line};
use crate::route;
use crate::shm::RecoveryOwner;
use crate::supervisor::{ListenerPurpose, Role};

/// Exit code of a child that cannot work: it is restarted, and nothing else is stopped.
const FAILED: i32 = 4;

/// Time for which a shutdown waits for the request of an accepted PCP or REST client, so that an upgrade loses none.
const LAST_REQUEST_TIME: Duration = Duration::from_secs(3);

/// Child processes in starting order. A smart shutdown waits for those that serve clients.
pub const CHILD_PROCESSES: &[Role] = &[
    Role {
        process: "logger",
        label: "logger",
        title: "PgpoolLogger",
        indexes: |config| (0..usize::from(config.logging_collector)).collect(),
        listener_purpose: None,
        is_logger: true,
        outlives_supervisor: true,
        clear: |_, _| {},
        run: logger::run,
    },
    Role {
        process: "child",
        label: "child",
        title: "wait for connection request",
        indexes: |config| (0..usize::try_from(config.num_init_children).unwrap_or(1)).collect(),
        listener_purpose: Some(ListenerPurpose::Clients),
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, index| {
            if segment.is_committing(index) {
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
        run: worker::run,
    },
    Role {
        process: "pcp_main",
        label: "PCP",
        title: "PCP: wait for connection request",
        indexes: |config| (0..usize::from(config.has_pcp())).collect(),
        listener_purpose: Some(ListenerPurpose::Pcp),
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, _| segment.end_recovery(RecoveryOwner::Pcp),
        run: pcp::run,
    },
    Role {
        process: "rest_api",
        label: "REST API",
        title: "REST API",
        indexes: |config| (0..usize::from(config.rest_api_enabled)).collect(),
        listener_purpose: Some(ListenerPurpose::Rest),
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, _| segment.end_recovery(RecoveryOwner::Rest),
        run: rest::run,
    },
    #[cfg(feature = "mqtt")]
    Role {
        process: "mqtt",
        label: "MQTT",
        title: "MQTT",
        indexes: |config| (0..usize::from(config.mqtt_enabled)).collect(),
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, _| segment.repair_mqtt(),
        run: mqtt::run,
    },
    Role {
        process: "watchdog",
        label: "watchdog",
        title: "watchdog",
        indexes: |config| (0..usize::from(config.use_watchdog)).collect(),
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: true,
        clear: |segment, _| segment.repair_watchdog(),
        run: watchdog::run,
    },
    Role {
        process: crate::ipc::message::CHANNEL,
        label: "member channel",
        title: "member channel",
        indexes: |config| (0..usize::from(config.has_channel())).collect(),
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |_, _| {},
        run: channel::run,
    },
    Role {
        process: crate::ipc::message::MOVE_PROCESS,
        label: "cluster move",
        title: "cluster move",
        indexes: |config| {
            (0..usize::from(!config.cluster_move_target.is_empty() || config.cluster_move.is_open()))
                .collect()
        },
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, _| segment.set_move_command(false),
        run: cluster_move::run,
    },
    Role {
        process: "discovery",
        label: "discovery",
        title: "discovery",
        indexes: |config| (0..usize::from(discovery::is_needed(config))).collect(),
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |_, _| {},
        run: discovery::run,
    },
    Role {
        process: crate::ipc::message::CATALOG_PROCESS,
        label: "catalog",
        title: "catalog process",
        indexes: |_| vec![0],
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, _| segment.clear_models(),
        run: catalog::run,
    },
    Role {
        process: "sr_check_worker",
        label: "worker child",
        title: "worker process",
        indexes: |_| vec![0],
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, _| segment.repair_probes(),
        run: replication_check::run,
    },
    Role {
        process: "health_check",
        label: "health check",
        title: "health check process",
        indexes: |config| config.backends().iter().map(|backend| backend.id).collect(),
        listener_purpose: None,
        is_logger: false,
        outlives_supervisor: false,
        clear: |segment, node| segment.repair_health(node),
        run: health_check::run,
    },
];
