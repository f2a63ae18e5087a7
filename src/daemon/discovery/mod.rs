//! Node discovery (`backend_discovery`): keeps the node list and the leader up to date, and watches the addresses of host
//! names.
//!
//! Sends requests in threads; `cluster::discovery` interprets the answers. Writes the nodes to a file that belongs to the
//! configuration, and has all processes reload it. While the source is unavailable, the nodes stay, but its last word on
//! the leader expires.

mod addresses;
mod patroni_api;
mod source;

use std::ops::DerefMut;
use std::time::{Duration, Instant};

use super::service::background_tasks::BackgroundTasks;
use crate::service::{self, Flow, NoCommand, Service};
use addresses::AddressWatch;
pub(super) use addresses::is_name;
use admin::Command;
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Answer, Request, RequestId};
use auth::pool_passwd::PoolPasswd;
use base::log::{Level, Line};
use base::types::MAX_NODES;
use cluster::discovery::{Leader, LockWatch, Member, NodeTable};
use patroni_api::Memory;
use source::{Report, Source};
use state::config::{self, Config, DiscoveredNode, WorkFile};
use state::shm::{Leadership, QueryHold};

/// Interval between queries of the source.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between queries of the source while clients wait for a new primary.
const URGENT_QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for checking the lifetime of the leader's lock while no answer confirms it.
const TICK: Duration = Duration::from_millis(200);

/// True if there is a source to query, or a host name to watch.
pub fn is_needed(config: &Config) -> bool {
    config.has_external_manager() || config.backends().iter().any(|backend| is_name(&backend.hostname))
}

/// Runs the discovery until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    service::run("discovery", || Ok(Discovery::new(context)))
}

/// Asks the source once, and returns the nodes that a first start would use. Blocks.
///
/// # Errors
/// The source gives no usable answer.
pub(crate) fn find_nodes(config: &Config, passwords: &PoolPasswd) -> Result<Vec<DiscoveredNode>, String> {
    let report = Source::configured(config, passwords)?.ask(&mut Memory::default())?;
    let mut table = NodeTable::new(Vec::new(), MAX_NODES);
    table.update(&report.topology.members, Instant::now());
    Ok(table.nodes().to_vec())
}

struct Discovery {
    context: ChildContext,
    passwords: PoolPasswd,
    queries: BackgroundTasks<(Memory, Result<Report, String>)>,
    is_querying: bool,
    next_query: Instant,
    memory: Memory,
    /// True if the source has answered since the start of the process.
    has_answered: bool,
    /// The last error, until the source answers again.
    last_error: Option<String>,
    nodes: NodeTable,
    /// True if the file lacks the last change of the nodes.
    is_unsaved: bool,
    lock: LockWatch,
    addresses: AddressWatch,
}

impl Service for Discovery {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        for node in self.addresses.advance(&self.context.config.backends(), now) {
            self.request(&Request::AddressChanged(node));
        }
        let source_due = self.context.config.has_external_manager().then(|| self.follow_source(now));
        let due = source_due.into_iter().chain(self.addresses.next_lookup()).min();
        Ok(due.map(|due| due.saturating_duration_since(now)))
    }

    fn on_reload(&mut self) -> Flow {
        self.passwords = self.context.load_passwords();
        Ok(())
    }

    fn on_answer(&mut self, _: RequestId, answer: Answer) {
        if let Answer::Refused(why) = answer {
            base::log!(Warning, "could not apply the discovered nodes: {why}");
        }
    }
}

impl Discovery {
    fn new(context: ChildContext) -> Discovery {
        let config = &context.config;
        let now = Instant::now();
        let discovery = Discovery {
            passwords: context.load_passwords(),
            queries: BackgroundTasks::new(),
            is_querying: false,
            next_query: now,
            memory: Memory::default(),
            has_answered: false,
            last_error: None,
            nodes: NodeTable::new(known_nodes(config), context.segment.sizes().nodes),
            is_unsaved: false,
            lock: LockWatch::new(now),
            addresses: AddressWatch::new(),
            context,
        };
        base::log!(Log, "process started");
        discovery
    }

    /// Takes the answer of the source, and asks again if that is due. Returns the time of the next action.
    fn follow_source(&mut self, now: Instant) -> Instant {
        while let Some((memory, answer)) = self.queries.next_result() {
            self.is_querying = false;
            self.memory = memory;
            match answer {
                Ok(report) => self.apply(report, now),
                Err(error) => self.log_error_once(error),
            }
        }
        self.publish_leader(now);
        if !self.is_querying && now >= self.next_query {
            self.start_query(now);
        }
        let may_expire = self.is_querying || self.last_error.is_some() || self.lock.is_silent();
        if may_expire { now + TICK } else { self.next_query }
    }

    fn start_query(&mut self, now: Instant) {
        let is_urgent = self.context.segment.pause.hold().0 == QueryHold::Writes;
        self.next_query = now + if is_urgent { URGENT_QUERY_INTERVAL } else { QUERY_INTERVAL };
        self.passwords.refresh();
        let source = Source::configured(&self.context.config, &self.passwords);
        let started = source.and_then(|source| {
            let mut memory = self.memory.clone();
            let ask = move || {
                let answer = source.ask(&mut memory);
                (memory, answer)
            };
            self.queries.start("source".to_owned(), ask).map_err(|error| error.to_string())
        });
        match started {
            Ok(()) => self.is_querying = true,
            Err(error) => self.log_error_once(error),
        }
    }

    fn apply(&mut self, mut report: Report, now: Instant) {
        if self.last_error.take().is_some() {
            base::log!(Log, "{} answers again", self.source_name());
        }
        self.has_answered = true;
        self.nodes.add_unlisted_leader(&mut report.topology);
        self.is_unsaved |= self.nodes.update(&report.topology.members, now);
        if self.is_unsaved {
            self.publish_nodes();
        }
        self.lock.update(report.topology.leader, report.is_confirmed, self.memory.timing(), report.asked_at);
    }

    /// Writes the nodes to their file, and has all processes read it.
    fn publish_nodes(&mut self) {
        let path = self.context.config.work_file(WorkFile::DiscoveredNodes);
        let error = config::write_nodes(&path, self.nodes.nodes()).err().map(|error| error.to_string());
        self.context.supervisor.report_write(&path, error.clone());
        if let Some(error) = error {
            return self.log_error_once(format!("could not write {}: {error}", path.display()));
        }
        self.is_unsaved = false;
        let used = self.nodes.nodes().iter().filter(|node| !node.is_gone);
        let list: Vec<String> =
            used.map(|node| format!("{} {} at {}:{}", node.id, node.name, node.host, node.port)).collect();
        Line::new(Level::Log, format!("the nodes have changed according to {}", self.source_name()))
            .detail(list.join(", "))
            .emit();
        self.request(&Request::Operator(Command::Reload));
    }

    /// Publishes the member that may get writes now.
    fn publish_leader(&self, now: Instant) {
        let leadership = match self.lock.leader(now) {
            Leader::Unmanaged => Leadership::Unmanaged,
            Leader::None => Leadership::Managed(None),
            Leader::Member(name) => Leadership::Managed(self.nodes.id_of(name)),
        };
        let segment = self.context.segment;
        // Before the first answer the nodes report their roles themselves.
        if self.has_answered && segment.nodes.leadership() != leadership {
            segment.nodes.set_leadership(leadership);
            self.request(&Request::CheckRoles);
            let text = match leadership {
                Leadership::Unmanaged => {
                    "does not name the leader: the roles that the servers report count".to_owned()
                }
                Leadership::Managed(None) => "names no leader, so no node gets writes".to_owned(),
                Leadership::Managed(Some(id)) => format!("names node {id} as the leader"),
            };
            base::log!(Log, "{} {text}", self.source_name());
        }
    }

    fn source_name(&self) -> &'static str {
        self.context.config.backend_discovery.word()
    }

    fn log_error_once(&mut self, error: String) {
        if self.last_error.is_none() {
            Line::new(Level::Warning, format!("could not get the nodes from {}", self.source_name()))
                .detail(format!("{error}; the known nodes stay in use"))
                .emit();
        }
        self.last_error = Some(error);
    }

    fn request(&self, request: &Request) {
        if let Err(error) = self.context.supervisor.ask(request) {
            base::log!(Warning, "discovery: could not send a request to the supervisor: {error}");
        }
    }
}

/// Returns the nodes found before, or else the configured ones, so that these keep their IDs.
fn known_nodes(config: &Config) -> Vec<DiscoveredNode> {
    let found = config::read_nodes(&config.work_file(WorkFile::DiscoveredNodes)).unwrap_or_default();
    if !found.is_empty() {
        return found;
    }
    let backends = config.backends().into_iter();
    let node = |backend: config::Backend| {
        let Member { name, host, port, .. } = Member::at(&backend.hostname, backend.port);
        let name = if backend.application_name.is_empty() { name } else { backend.application_name };
        DiscoveredNode { id: backend.id, name, host, port, takes_reads: true, is_gone: false }
    };
    backends.map(node).collect()
}
