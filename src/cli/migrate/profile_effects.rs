//! Says in words what the recommended profile changes for one configuration.

use std::fmt::Write;
use std::time::Duration;

use base::escape::escape_control;
use state::config::{Config, ProfileSwitch, ReadAfterWrite};

/// A part of the behaviour, and the parameters that decide about it.
struct Topic {
    title: &'static str,
    parameters: &'static [&'static str],
    describe: fn(&Config) -> String,
}

const TOPICS: &[Topic] = &[
    Topic { title: "Clients", parameters: &["num_init_children", "sessions_per_child"], describe: clients },
    Topic {
        title: "Server connections",
        parameters: &["pool_mode", "default_pool_size", "connection_cache"],
        describe: pooling,
    },
    Topic {
        title: "Load balancing",
        parameters: &[
            "statement_level_load_balance",
            "load_balance_algorithm",
            "balance_writable_transactions",
        ],
        describe: balancing,
    },
    Topic { title: "Reads on standbys", parameters: &["read_after_write"], describe: freshness },
    Topic {
        title: "Health checks",
        parameters: &[
            "health_check_period",
            "health_check_timeout",
            "health_check_user",
            "health_check_password",
        ],
        describe: health_checks,
    },
    Topic { title: "Failback", parameters: &["auto_failback"], describe: failback },
    Topic { title: "Watchdog", parameters: &["wd_write_leases"], describe: write_leases },
];

/// Returns the topics that change, and then the old and new value of each other parameter that changes.
pub(super) fn describe(switch: &ProfileSwitch) -> String {
    let mut out = String::new();
    let mut values = switch.changed_values();
    values.retain(|value| value.name != "profile");
    for topic in TOPICS {
        let own = values.extract_if(.., |value| topic.parameters.contains(&value.name));
        let names: Vec<_> = own.map(|value| value.name).collect();
        let before = (topic.describe)(&switch.before);
        let after = (topic.describe)(&switch.after);
        if before != after {
            let _ = writeln!(out, "{} ({})", topic.title, names.join(", "));
            let _ =
                writeln!(out, "  before: {}\n  after:  {}", escape_control(&before), escape_control(&after));
        }
    }
    if !values.is_empty() {
        out.push_str("Other parameters\n");
    }
    for value in values {
        let _ = writeln!(
            out,
            "  {}: {} -> {}",
            value.name,
            escape_control(&value.before),
            escape_control(&value.after)
        );
    }
    out
}

fn clients(config: &Config) -> String {
    let workers = config.num_init_children;
    match config.sessions_per_child {
        1 => format!("up to {workers}, each in a process of its own"),
        each => format!("up to {}, in {workers} worker processes", workers.saturating_mul(each)),
    }
}

fn pooling(config: &Config) -> String {
    let size = config.default_pool_size;
    let shares = config.shares_connections();
    let holder =
        if shares { "shared between transactions" } else { "one for each client, until it disconnects" };
    match size {
        0 => holder.to_owned(),
        _ if shares => {
            format!("{holder}; up to {size} per user, database and server, then transactions wait")
        }
        _ => format!(
            "{holder}; so ONLY {size} CLIENTS per user and database, unless you raise default_pool_size"
        ),
    }
}

fn balancing(config: &Config) -> String {
    if !config.load_balance_mode {
        return "off".to_owned();
    }
    let choice = if config.is_adaptive() {
        "each read goes to a server chosen by load and latency"
    } else if config.statement_level_load_balance {
        "each read goes to a server chosen by weight"
    } else {
        "each session reads from one server chosen by weight"
    };
    if config.balance_writable_transactions {
        choice.to_owned()
    } else {
        format!("{choice}; transactions without READ ONLY stay on the primary")
    }
}

fn freshness(config: &Config) -> String {
    match config.read_after_write {
        _ if !config.load_balance_mode => "none",
        ReadAfterWrite::Off => "may miss recent commits",
        ReadAfterWrite::Session => "see the commits of their own session",
        _ => "see the commits of all clients; a standby that lacks them is passed over",
    }
    .to_owned()
}

fn health_checks(config: &Config) -> String {
    let Some(period) = config.health_check_period.get(0) else { return "off".to_owned() };
    let timeout = config.health_check_timeout.get(0).unwrap_or(Duration::from_mins(1));
    let script = if config.failover_command.is_empty() { "" } else { ", and failover_command runs" };
    format!(
        "every {} s as \"{}\"; a server is detached after {} s without an answer and {} retries{script}",
        period.as_secs(),
        config.health_check_user.get(0),
        timeout.as_secs(),
        config.health_check_max_retries.get(0)
    )
}

fn failback(config: &Config) -> String {
    if config.auto_failback {
        "a failed standby is attached as soon as it streams again".to_owned()
    } else {
        "a failed standby stays detached until you attach it".to_owned()
    }
}

fn write_leases(config: &Config) -> String {
    if config.needs_write_lease() {
        "a member refuses writes while it cannot reach a majority on wd_channel_port".to_owned()
    } else {
        "a member that is cut off keeps writing".to_owned()
    }
}
