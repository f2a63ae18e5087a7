//! Marks a node as suspect while its host acknowledges no packets. A part of the health check process.
//!
//! A probe begins a TCP handshake (`sys::socket::test_port`). So it needs no login, and on Linux no process of the server.
//! The kernel answers, so a server that is busy, paused or stopped is not suspect. Suspicion only moves
//! reads (`session::failover::suspect_node`); it never changes the status of a node.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use std::{io, thread};

use crate::service;
use crate::service::background_tasks::BackgroundTasks;
use auth::pgclient::stream::resolve;
use base::log;
use base::sys::shortage;
use base::sys::socket::test_port;
use base::types::NodeId;
use state::config::{Backend, ClusteringMode, Config};
use state::shm::Segment;

/// Time between two probes.
const INTERVAL: Duration = Duration::from_millis(400);

/// Probes of an answering host that a thread makes before it wakes the process.
const CALM_PROBES: u32 = 5;

/// Time limits of the attempts of a probe. The kernel would repeat a lost packet only after a second.
const ATTEMPTS: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(500)];

/// Time after which the host name is looked up again.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(10);

/// The server that is probed.
struct Target {
    host: String,
    port: u16,
    /// The address that has answered last is the first.
    addresses: Vec<SocketAddr>,
    resolved_at: Option<Instant>,
}

/// Probes of one node.
pub(super) struct SilenceCheck {
    node: NodeId,
    /// A probe returns its target, and whether the host is silent.
    tasks: BackgroundTasks<(Target, bool)>,
    target: Option<Target>,
    /// `None` while a probe runs.
    next_probe: Option<Instant>,
}

impl SilenceCheck {
    pub(super) fn new(node: NodeId) -> SilenceCheck {
        SilenceCheck { node, tasks: BackgroundTasks::new(), target: None, next_probe: Some(Instant::now()) }
    }

    /// Processes the result of a probe, and starts the next one if it is due; returns the time until the next action.
    pub(super) fn advance(&mut self, segment: &Segment, config: &Config) -> Option<Duration> {
        let now = Instant::now();
        if let Some((target, is_silent)) = self.tasks.next_result() {
            self.target = Some(target);
            self.next_probe = Some(now + INTERVAL);
            let is_used = segment.nodes.get(self.node).status.is_used();
            if is_used && self.publish(segment, is_silent) {
                if is_silent {
                    log!(Warning, "backend {} is suspect: its host acknowledges no packets", self.node)
                } else {
                    log!(Log, "backend {} is no longer suspect", self.node)
                }
            }
        }
        let due = self.next_probe?;
        if now < due {
            return Some(due - now);
        }
        let backend = probed_backend(config, self.node);
        match &backend {
            Some(backend) if segment.nodes.get(self.node).status.is_used() => {
                if self.start_probe(backend, segment.nodes.is_suspect(self.node)).is_ok() {
                    self.next_probe = None;
                    return None;
                }
            }
            _ => {
                self.publish(segment, false);
            }
        }
        self.next_probe = Some(now + INTERVAL);
        backend.map(|_| INTERVAL)
    }

    fn start_probe(&mut self, backend: &Backend, is_suspect: bool) -> io::Result<()> {
        let known = self.target.take().filter(|it| it.host == backend.hostname && it.port == backend.port);
        let mut target = known.unwrap_or_else(|| Target {
            host: backend.hostname.clone(),
            port: backend.port,
            addresses: Vec::new(),
            resolved_at: None,
        });
        self.tasks.start(format!("probe {}", self.node), move || {
            let mut is_silent = target.probe();
            for _ in 1..CALM_PROBES {
                if is_silent || is_suspect {
                    break;
                }
                thread::sleep(INTERVAL);
                is_silent = target.probe();
            }
            (target, is_silent)
        })
    }

    /// Stores the state; returns whether it has changed.
    fn publish(&self, segment: &Segment, is_suspect: bool) -> bool {
        let has_changed = segment.nodes.is_suspect(self.node) != is_suspect;
        if has_changed {
            segment.nodes.set_suspect(self.node, is_suspect);
            service::wake_workers(segment);
        }
        has_changed
    }
}

/// Returns the node if it needs probes: it has a health check and a remote address, and other nodes can serve its reads.
fn probed_backend(config: &Config, node: NodeId) -> Option<Backend> {
    let backends = config.backends();
    let is_wanted = config.health_check_period.get(node).is_some()
        && config.backend_clustering_mode == ClusteringMode::StreamingReplication
        && backends.len() > 1;
    let is_tcp = |backend: &Backend| !backend.hostname.is_empty() && !backend.hostname.starts_with('/');
    let is_local = |backend: &Backend| backend.hostname.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    backends
        .into_iter()
        .find(|backend| is_wanted && backend.id == node && is_tcp(backend) && !is_local(backend))
}

impl Target {
    /// Returns true if no address of the host answers. Blocks.
    fn probe(&mut self) -> bool {
        if self.resolved_at.is_none_or(|at| at.elapsed() >= ADDRESS_LIFETIME) {
            self.resolve();
        }
        let Some(at) = self.addresses.iter().position(is_answering) else {
            return !self.addresses.is_empty();
        };
        self.addresses.swap(0, at);
        false
    }

    /// Looks the host name up. After any failure, the known addresses stay in use: open connections may still lead there.
    fn resolve(&mut self) {
        if let Ok(found) = resolve(&self.host, self.port, Instant::now() + ADDRESS_LIFETIME) {
            let first = self.addresses.first().copied();
            self.addresses = found;
            self.addresses.sort_by_key(|address| Some(*address) != first);
        }
        self.resolved_at = Some(Instant::now());
    }
}

/// True if the host accepts or refuses a connection. A shortage on this host does not count against it.
fn is_answering(address: &SocketAddr) -> bool {
    let answers = |limit| match test_port(*address, limit) {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::ConnectionRefused || shortage::is_shortage(&error),
    };
    address.ip().is_loopback() || ATTEMPTS.into_iter().any(answers)
}
