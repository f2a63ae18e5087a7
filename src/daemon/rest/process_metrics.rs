//! Metrics of pgbalancer itself: events, incidents, and its processes by kind.
//!
//! The kernel is asked only for a page, so nothing is measured while nobody reads the metrics. All counters exist from the
//! start, because `increase` would miss the first value of a new series.

use std::time::{Duration, Instant};

use super::prometheus_text::Page;
use admin::Context;
use base::sys::process::{self, ProcessId};
use base::sys::{limits, usage};
use state::shm::{EventKind, ProcessGroup, ProcessRegion, Severity};

/// Time for which a measurement is used. It reads three files for each process.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Seconds for which a worker counts as saturated: it measures about every ten.
const SATURATION_SECONDS: u64 = 20;

/// Resources of the processes of one kind; NaN if unknown.
struct GroupUsage {
    name: String,
    cpu_seconds: f64,
    memory: f64,
    descriptors: f64,
    /// Share of its limit that the fullest process uses.
    descriptor_ratio: f64,
}

impl GroupUsage {
    fn measure(region: &ProcessRegion, group: &ProcessGroup) -> GroupUsage {
        // The children of the supervisor count in their own kinds.
        let times = if group.name == ProcessRegion::SUPERVISOR {
            read_all(&group.pids, usage::cpu_micros)
        } else {
            read_all(&group.pids, |pid| {
                Some(usage::cpu_micros(pid)? + usage::reaped_cpu_micros(pid).unwrap_or(0))
            })
        };
        let micros = times.map(|it| region.raise_cpu_micros(group.kind, group.ended_cpu_micros + it.sum));
        let descriptors = read_all(&group.pids, usage::descriptors);
        GroupUsage {
            name: group.name.clone(),
            cpu_seconds: micros.map_or(f64::NAN, |micros| micros as f64 / 1e6),
            memory: read_all(&group.pids, usage::memory).map_or(f64::NAN, |it| it.sum as f64),
            descriptors: descriptors.map_or(f64::NAN, |it| it.sum as f64),
            // All processes inherit one limit.
            descriptor_ratio: descriptors.map_or(f64::NAN, |it| it.max as f64 / limits::open_files() as f64),
        }
    }
}

/// One quantity of several processes.
#[derive(Clone, Copy)]
struct Reading {
    sum: u64,
    max: u64,
}

/// Skips processes that have just ended. Returns `None` if the system tells nothing about the running ones.
fn read_all(pids: &[ProcessId], read: fn(ProcessId) -> Option<u64>) -> Option<Reading> {
    let values: Vec<u64> = pids.iter().copied().filter_map(read).collect();
    if values.is_empty() && pids.iter().copied().any(process::is_alive) {
        return None;
    }
    Some(Reading { sum: values.iter().sum(), max: values.iter().copied().max().unwrap_or(0) })
}

/// The last measurement of all kinds.
#[derive(Default)]
pub(super) struct RecentUsage {
    measured_at: Option<Instant>,
    groups: Vec<GroupUsage>,
}

/// Appends these metrics to the page.
pub(super) fn process_metrics(page: &mut Page, context: &Context<'_>, recent: &mut RecentUsage) {
    let region = &context.segment.processes;
    let groups = region.groups();
    if recent.measured_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
        recent.groups = groups.iter().map(|group| GroupUsage::measure(region, group)).collect();
        recent.measured_at = Some(Instant::now());
    }
    events(page, context);
    counts(page, &groups);
    resources(page, &recent.groups);
    let saturated = context.segment.workers.saturated_after(context.now.saturating_sub(SATURATION_SECONDS));
    let about = "Workers with several clients that use over 80% of a processor.";
    page.metric("saturated_workers", "gauge", about, saturated);
    let silence = context.segment.heartbeats.supervisor_silence().unwrap_or_default().as_secs();
    let about = "Time since the last sign of life of the supervisor; 0 unless it counts as silent.";
    page.metric("supervisor_silent_seconds", "gauge", about, silence);
    let about = "Start time in unix seconds, if the run before has left its pid file behind; otherwise 0.";
    page.metric("supervisor_recovery_time_seconds", "gauge", about, region.recovered_at());
}

/// Appends the sums of all kinds, with the names of the Prometheus client libraries.
pub(super) fn standard_metrics(page: &mut Page, recent: &RecentUsage) {
    let cpu: f64 = recent.groups.iter().map(|it| it.cpu_seconds).sum();
    page.metric("cpu_seconds_total", "counter", "Sum of pgbalancer_process_cpu_seconds_total.", cpu);
    let memory: f64 = recent.groups.iter().map(|it| it.memory).sum();
    page.metric("resident_memory_bytes", "gauge", "Sum of pgbalancer_process_memory_bytes.", memory);
}

fn events(page: &mut Page, context: &Context<'_>) {
    let rings = &context.segment.events;
    page.family("events_total", "counter", "Events by kind. An incident counts once, at its start.");
    for kind in EventKind::ALL {
        page.sample("events_total", &[("kind", kind.name())], rings.total(kind));
    }
    let open = rings.open_incidents();
    page.family("open_incidents", "gauge", "Incidents that have not ended.");
    for (kind, _) in EventKind::INCIDENTS {
        let count = open.iter().filter(|row| row.kind == kind).count();
        page.sample("open_incidents", &[("kind", kind.name())], count);
    }
    // A label for the severity on `open_incidents` would break rules that join it with `events_total`.
    let problems = admin::current_problems(context.segment);
    page.family("problems", "gauge", "Open incidents with the severity warning or critical.");
    for (kind, severity) in EventKind::INCIDENTS {
        if severity > Severity::Info {
            let count = problems.iter().filter(|problem| problem.kind == kind.name()).count();
            page.sample("problems", &[("kind", kind.name()), ("severity", severity.name())], count);
        }
    }
}

fn counts(page: &mut Page, groups: &[ProcessGroup]) {
    let mut metric = |name: &str, kind: &str, about: &str, value: fn(&ProcessGroup) -> u64| {
        page.family(name, kind, about);
        for group in groups {
            page.sample(name, &[("process", group.name.as_str())], value(group));
        }
    };
    metric("processes", "gauge", "Running processes.", |it| it.pids.len() as u64);
    let about = "Children that were killed, or have exited with an error.";
    metric("process_crashes_total", "counter", about, |it| it.crashes);
    let about = "Internal errors, also those that have ended only one session or request.";
    metric("process_panics_total", "counter", about, |it| it.panics);
}

fn resources(page: &mut Page, groups: &[GroupUsage]) {
    let mut metric = |name: &str, kind: &str, about: &str, value: fn(&GroupUsage) -> f64| {
        page.family(name, kind, about);
        for group in groups {
            page.sample(name, &[("process", group.name.as_str())], value(group));
        }
    };
    let about = "CPU time of running and ended processes; NaN except on Linux.";
    metric("process_cpu_seconds_total", "counter", about, |it| it.cpu_seconds);
    let about = "Resident memory, without the program file and the shared memory.";
    metric("process_memory_bytes", "gauge", about, |it| it.memory);
    metric("process_descriptors", "gauge", "Open files and sockets; NaN before Linux 6.2.", |it| {
        it.descriptors
    });
    let about = "Share of the limit of open files that the fullest process uses; NaN before Linux 6.2.";
    metric("process_descriptors_ratio", "gauge", about, |it| it.descriptor_ratio);
}
