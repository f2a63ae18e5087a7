//! Replication check: finds the primary and measures the replication delay of the standbys.
//!
//! One round every second, the first at once; delays are logged every `sr_check_period`. `calm_interval` has the exceptions.
//! The nodes are queried in parallel (`node_queries`); `cluster::probe` interprets the answers. Writes the results to shared memory
//! and asks the supervisor to change the primary; changes no node status itself.

use std::io;
use std::ops::DerefMut;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::comparison::Comparison;
use super::delay_source::DelaySource;
use super::lasting_record::LastingRecord;
use super::node_queries::{Job, Login, NodeQueries, Renewal};
use super::other_instances::OtherInstances;
use super::record_writer::RecordWriter;
use super::server_changes::ServerChanges;
use super::shutdown_checkpoint::PrimaryRun;
use super::sleep::Sleep;
use super::slot_upkeep::SlotUpkeep;
use super::statistics::Statistics;
use crate::service::{self, Flow, Service, check_login};
use crate::supervisor::SLOW_CHECK;
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::Request;
use admin::ipc::service_command::CheckCommand;
use auth::pgclient::client::Target;
use auth::pool_passwd::PoolPasswd;
use base::log;
use base::sys::clock::{self, Monotonic};
use base::types::NodeId;
use cluster::failover::{self, ServerLogin};
use cluster::probe::{
    Answer, CheckInterval, CheckedNode, CommitPositions, Findings, HiddenReceivers, OnlyStandbys,
    PrimaryHistory, Reply, Round, Rules, Tracker, external_delay_messages,
};
use cluster::promotion::{Policy, Record};
use state::config::{
    Backend, BackendDiscovery, ClusteringMode, Config, LogStandbyDelay, ReadAfterWrite, WorkFile, is_template,
};
use state::shm::{
    Cause, Leadership, NodeAddresses, NodeDefaults, NodeStatus, PgRole, Purpose, QueryHold, Renumbering,
    StatusReason,
};

/// Stands for an `sr_check_period` of 0 where a period is needed.
const DEFAULT_PERIOD: Duration = Duration::from_secs(10);
/// Minimum time between two rounds, however often they are requested.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// Rounds after which a change that waits for the record is logged. A member store takes a few.
const WITHHELD_ROUNDS: u32 = 15;

/// Runs the replication check until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    service::run("replication check", || Check::new(context))
}

struct Check {
    context: ChildContext,
    passwords: PoolPasswd,
    node_queries: NodeQueries,
    delays: DelaySource,
    slot_upkeep: SlotUpkeep,
    tracker: Tracker,
    record_writer: Option<RecordWriter>,
    lasting_record: Option<LastingRecord>,
    /// Has the writer instead, as long as the old program of an upgrade keeps the record.
    waiting_writer: Option<RecordWriter>,
    check_interval: CheckInterval,
    round: Option<Round>,
    /// Start of the last round.
    last_round_start: Option<Instant>,
    /// Start of the last round that also logs the delays and runs `replication_delay_source_cmd`.
    last_delay_round_start: Option<Instant>,
    /// Newest commit before the open round, and the time it was read.
    commits: (u64, Monotonic),
    /// Number of sessions that had begun before the open round.
    sessions: u64,
    positions: CommitPositions,
    only_standbys: OnlyStandbys,
    hidden_receivers: HiddenReceivers,
    /// With the number of changes of the primary at that time.
    primary_run: Option<(u64, PrimaryRun)>,
    /// True if a round must start at once.
    is_round_requested: bool,
    /// True if an extra round was already started for a slow node that is still slow.
    has_retried_slow_node: bool,
    /// Rounds in a row in which a change of the synchronous standbys has waited for the record.
    withheld_rounds: u32,
    /// See [`Findings::has_fault`].
    has_fault: bool,
    /// When a client last needed the connection slot or the database that the check occupies.
    gave_way_at: Option<Instant>,
    /// Node statuses at the start of the last round.
    statuses: Vec<NodeStatus>,
    /// The leader that an external manager had named at the start of the last round.
    leadership: Leadership,
    statistics: Statistics,
    sleep: Sleep,
    server_changes: ServerChanges,
    comparison: Comparison,
    other_instances: OtherInstances,
    /// The nodes of the configuration in force, and the number of reloads that it includes.
    addresses: NodeAddresses,
    applied_reloads: u64,
}

impl Service for Check {
    type Command = CheckCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        // Results with the former node numbers would be applied to other servers. The reload follows at once.
        if self.context.segment.nodes.is_renumbering(self.applied_reloads) {
            return Ok(Some(SLOW_CHECK));
        }
        self.follow_old_program();
        // A round has three steps: `begin` starts the queries, `take_replies` collects the replies, and
        // `close` evaluates them. The round has a deadline, so a hung node cannot hold back the results of
        // the others.
        self.take_replies(now);
        if self.round.as_ref().is_some_and(|round| round.is_over(now)) {
            self.close(now);
        }
        self.take_delays();
        if let Some(note) = self.statistics.next_event(&self.context.segment, &self.context.config, now) {
            self.request(&Request::NoteEvent(note));
        }
        if self.statuses() != self.statuses || self.context.segment.nodes.leadership() != self.leadership {
            self.is_round_requested = true;
            self.node_queries.end_pauses();
        }
        let ChildContext { segment, config, .. } = &self.context;
        if self.round.is_none() && self.sleep.update(segment, config, self.is_round_requested) {
            self.node_queries.close(|_| true);
            return Ok(Some(SLOW_CHECK));
        }
        if self.round.is_none() && self.next_round_at(now).is_some_and(|due| now >= due) {
            self.begin(now);
        }
        let round_due = self.round.as_ref().map(Round::deadline).or_else(|| self.next_round_at(now));
        let due = round_due.into_iter().chain(self.statistics.due(&self.context.config)).min();
        Ok(Some(due.map_or(SLOW_CHECK, |due| due.saturating_duration_since(Instant::now()).min(SLOW_CHECK))))
    }

    fn on_reload(&mut self) -> Flow {
        self.prepare();
        Ok(())
    }

    fn on_command(&mut self, command: CheckCommand) -> Flow {
        match command {
            CheckCommand::CheckNodes => self.is_round_requested = true,
            CheckCommand::CloseIdle(filter) => {
                let config = &self.context.config;
                if !config.needs_current_roles()
                    && filter.matches_login(&config.sr_check_user, &config.sr_check_database)
                {
                    self.node_queries.close(|node| filter.matches_node(node));
                    self.gave_way_at = Some(Instant::now());
                }
            }
            CheckCommand::StopRecording => (self.record_writer, self.lasting_record) = (None, None),
            CheckCommand::GiveUpSlots(node) => {
                if let Some(backend) = self.context.config.backends().iter().find(|it| it.id == node) {
                    self.tracker.give_up_slots(backend);
                }
            }
            CheckCommand::StoredRecord(stored) => {
                if let Some(writer) = &mut self.record_writer {
                    writer.stored = stored.map(|it| *it);
                }
            }
            CheckCommand::AcceptLoss => self.tracker.accept_loss(),
            CheckCommand::AcceptPrimary(node) => {
                self.tracker.accept(node, clock::current_second());
                self.is_round_requested = true;
            }
        }
        Ok(())
    }
}

impl Check {
    fn new(context: ChildContext) -> io::Result<Check> {
        let path = context.config.work_file(WorkFile::PrimaryRecord);
        let loaded = Record::load(&path).inspect_err(|why| log!(Warning, "{why}"));
        // A file that cannot be read stays until a primary is proven.
        let is_loaded = loaded.is_ok();
        let mut record = loaded.unwrap_or_default();
        let mut writer = RecordWriter::start(path, record.clone())?;
        if is_loaded && Policy::configured(&context.config).is_sole_promoter {
            writer.rewrite();
            if !writer.is_stored(&record) {
                // Writes may have failed before the start, too.
                record.distrust();
            }
        }
        let mut check = Check {
            record_writer: Some(writer),
            lasting_record: LastingRecord::start(&context.config)?,
            waiting_writer: None,
            passwords: PoolPasswd::default(),
            node_queries: NodeQueries::new(),
            delays: DelaySource::new(),
            slot_upkeep: SlotUpkeep::new(),
            tracker: Tracker::with_record(record),
            check_interval: CheckInterval::default(),
            round: None,
            last_round_start: None,
            last_delay_round_start: None,
            commits: Default::default(),
            sessions: 0,
            positions: CommitPositions::default(),
            only_standbys: OnlyStandbys::new(context.segment.nodes.has_only_standbys()),
            hidden_receivers: HiddenReceivers::default(),
            primary_run: None,
            is_round_requested: false,
            has_retried_slow_node: false,
            withheld_rounds: 0,
            has_fault: false,
            gave_way_at: None,
            statuses: Vec::new(),
            leadership: Leadership::Unmanaged,
            statistics: Statistics::default(),
            sleep: Sleep::new(&context.segment),
            server_changes: ServerChanges::default(),
            comparison: Comparison::default(),
            other_instances: OtherInstances::default(),
            addresses: context.config.node_addresses(),
            applied_reloads: 0,
            context,
        };
        check.find_unseen_nodes();
        log!(Log, "process started");
        check.prepare();
        Ok(check)
    }

    /// Until the new program of an upgrade takes over, reads the record of the old program instead of writing its own. If that
    /// program promotes a standby meanwhile, only its record tells this promotion from an accident.
    fn follow_old_program(&mut self) {
        let awaits_takeover = self.context.segment.upgrade.awaits_takeover();
        if awaits_takeover && self.record_writer.is_some() {
            self.waiting_writer = self.record_writer.take();
        }
        let Some(writer) = &mut self.waiting_writer else { return };
        if let Some(record) = writer.read_changed_file() {
            self.tracker = Tracker::with_record(record);
            self.find_unseen_nodes();
            // Answers that are older than the record would look like a rollback.
            self.node_queries.forget();
            self.round = None;
            self.is_round_requested = true;
        }
        if !awaits_takeover {
            self.record_writer = self.waiting_writer.take();
        }
    }

    fn find_unseen_nodes(&mut self) {
        let segment = self.context.segment;
        let is_unseen = |id: &NodeId| segment.nodes.get(*id).status_reason() == StatusReason::Unseen;
        self.tracker.unseen = (0..segment.sizes().nodes).filter(is_unseen).collect();
    }

    /// Follows a reload that may have renumbered the nodes (`supervisor/coordinator/on_reload.rs`), or changed their addresses. The record
    /// identifies servers by their addresses, so it stays valid. What the rounds have collected by node number is dropped after a
    /// renumbering, as at a start of this process.
    fn follow_node_list(&mut self) {
        let segment = self.context.segment;
        let before = std::mem::replace(&mut self.addresses, self.context.config.node_addresses());
        let renumbering = Renumbering::between(&before, &self.addresses);
        self.applied_reloads = segment.program.reloads();
        segment.nodes.renumber_probes(renumbering.as_ref(), self.applied_reloads);
        if renumbering.is_some() {
            self.tracker = Tracker::with_record(self.tracker.record().clone());
            self.find_unseen_nodes();
            self.node_queries.forget_servers();
            self.hidden_receivers = HiddenReceivers::default();
            self.comparison.forget_servers(&segment);
            self.primary_run = None;
            service::wake_workers(&segment);
        }
        // If the primary has a new address, it may be a server of another cluster, as after a major upgrade with logical
        // replication. Its standbys might never reach the old WAL positions and would get no reads, and its tables have other OIDs.
        let primary_address = segment.nodes.primary().and_then(|id| self.addresses.get(&id));
        if primary_address.is_some_and(|address| !before.values().any(|old| old == address)) {
            segment.nodes.forget_wal_positions();
            segment.peers.apply_unknown_changes();
        }
    }

    /// Applies the current configuration, and starts a round at once.
    fn prepare(&mut self) {
        self.follow_node_list();
        self.passwords = self.context.load_passwords();
        self.node_queries.forget();
        self.delays.forget();
        self.round = None;
        self.is_round_requested = true;
        let config = &self.context.config;
        if has_roles(config) && config.sr_check_user.is_empty() {
            log::Line::new(
                log::Level::Warning,
                "sr_check_user is empty: roles and replication delay are unknown",
            )
            .detail("Sessions find the primary with their own login, at the first write.")
            .hint("Set sr_check_user to a user that may log in to every backend.")
            .emit();
        }
    }

    /// Time at which the next round is due; `None`: only a failure or a command starts one.
    fn next_round_at(&self, now: Instant) -> Option<Instant> {
        let Some(begun) = self.last_round_start else { return Some(now) };
        if self.is_round_requested {
            return Some(begun + MIN_ROUND_INTERVAL);
        }
        let held = self.context.segment.pause.hold().0 == QueryHold::Writes;
        Some(begun + self.check_interval.interval(self.calm_interval(), held, now)?)
    }

    /// Time between two rounds while the primary is certain. If each round needs logins, they are as rare as in pgpool-II.
    fn calm_interval(&self) -> Option<Duration> {
        let config = &self.context.config;
        let period = period(&self.context.config);
        if config.needs_current_roles() || self.awaits_change() {
            Some(CheckInterval::usual(period))
        } else if config.sr_check_period.is_none() {
            None
        } else if self.is_giving_way() {
            // A login of the check must not take the connection slot that was freed for a client.
            Some(period.max(DEFAULT_PERIOD))
        } else if is_template(&config.sr_check_database) {
            Some(period)
        } else {
            Some(CheckInterval::usual(period))
        }
    }

    /// True if a failure or a switchover is not over, so that only further rounds can tell its end.
    fn awaits_change(&self) -> bool {
        let may_return = |status: &NodeStatus| match status {
            NodeStatus::Down => self.context.config.auto_failback,
            status => *status == NodeStatus::Quarantine,
        };
        self.has_fault
            || self.statuses.iter().any(may_return)
            || self.context.segment.pause.hold().0 != QueryHold::Nothing
    }

    fn is_giving_way(&self) -> bool {
        self.gave_way_at.is_some_and(|at| at.elapsed() < check_login::GIVE_WAY_TIME)
    }

    /// Node statuses; a change starts a round.
    ///
    /// Waiting counts as up, as the first client of a node is no reason for a round.
    fn statuses(&self) -> Vec<NodeStatus> {
        let segment = &self.context.segment;
        let status = |id| match segment.nodes.get(id).status {
            NodeStatus::Waiting => NodeStatus::Up,
            status => status,
        };
        (0..segment.sizes().nodes).map(status).collect()
    }

    /// Merges the record from the member store. Runs before a round, so that the answers are newer than both
    /// records.
    fn merge_stored_record(&mut self) {
        let config = &self.context.config;
        let Some(writer) = &mut self.record_writer else { return };
        writer.uses_store = config.has_member_store() && Policy::configured(config).is_sole_promoter;
        if let Some(stored) = writer.read_store() {
            self.tracker.merge_record(stored, &config.backends(), clock::current_second());
        }
    }

    fn begin(&mut self, now: Instant) {
        self.merge_stored_record();
        self.statuses = self.statuses();
        self.leadership = self.context.segment.nodes.leadership();
        let is_due = |last| now.saturating_duration_since(last) >= period(&self.context.config);
        let reports_delay = self.is_round_requested || self.last_delay_round_start.is_none_or(is_due);
        if reports_delay {
            self.last_delay_round_start = Some(now);
        }
        self.passwords.refresh();
        self.last_round_start = Some(now);
        self.is_round_requested = false;
        self.sessions = self.context.segment.sessions.begun();
        // Taken before the queries start, so that the position in the primary's answer covers all earlier
        // commits.
        self.commits = (self.context.segment.commit_log.next_commit_number(), Monotonic::now());
        let config = &self.context.config;
        if measures_delay(config) && reports_delay {
            self.delays.start(config, self.context.segment.nodes.primary());
        }
        let known = |id: NodeId| self.statuses.get(id).is_some_and(|status| *status != NodeStatus::Unused);
        let backends = config.backends().into_iter().filter(|backend| known(backend.id)).collect();
        let mut round = Round::new(backends, now);
        for backend in round.backends.clone() {
            if !has_roles(config) || config.sr_check_user.is_empty() {
                round.add_reply(backend.id, Reply::NotQueried);
            } else if let Some(rejection) = self.node_queries.paused_reply(backend.id) {
                round.add_reply(backend.id, rejection);
            } else {
                let job = self.job(&backend);
                round.add_query(backend.id, self.node_queries.start(backend.id, job));
            }
        }
        // If no node was queried, the round is complete already.
        let over = round.is_over(now);
        self.round = Some(round);
        if over {
            self.close(now);
        }
    }

    fn take_replies(&mut self, now: Instant) {
        for (id, reply) in self.node_queries.finished() {
            match (self.round.as_mut(), reply) {
                (Some(round), Some(reply)) => round.add_reply(id, reply),
                (None, Some(Reply::Failed(_) | Reply::Refused(_))) => (),
                // The node can be queried again, or has recovered: start a round before the next period.
                _ => self.is_round_requested |= !std::mem::replace(&mut self.has_retried_slow_node, true),
            }
        }
        let Some(round) = self.round.as_mut() else { return };
        if self.context.segment.nodes.primary().is_none() {
            // Writes may be waiting for a primary, so the round ends early once a primary has answered.
            round.shorten(now);
        }
    }

    /// Nodes of the open round with their replies so far.
    fn checked_nodes(&self) -> Vec<CheckedNode> {
        let Some(round) = &self.round else { return Vec::new() };
        let writer = match self.leadership {
            Leadership::Managed(writer) if is_aurora(&self.context.config) => writer,
            _ => None,
        };
        let asked = |backend: &Backend| CheckedNode {
            backend: Backend {
                always_primary: backend.always_primary || writer == Some(backend.id),
                ..backend.clone()
            },
            status: self.context.segment.nodes.get(backend.id).status,
            reply: round.reply(backend.id).unwrap_or_else(|| self.node_queries.overdue(backend.id)),
        };
        round.backends.iter().map(asked).collect()
    }

    /// Drops a late answer if a failover or another member has recorded a later position since. It would look like a rollback.
    fn drop_overtaken_answers(&self, nodes: &mut [CheckedNode]) {
        for node in nodes {
            let is_late = node.answer().is_some_and(|it| it.asked_at < self.commits.1);
            let record = self.tracker.record();
            if is_late
                && (record.is_restored(node)
                    || (self.context.config.has_member_store() && record.is_behind(node)))
            {
                node.reply = Reply::TimedOut;
            }
        }
    }

    /// Ends the round: evaluates the replies, saves the record, and then publishes the results.
    fn close(&mut self, now: Instant) {
        let mut nodes = self.checked_nodes();
        self.drop_overtaken_answers(&mut nodes);
        self.has_retried_slow_node &= nodes.iter().any(|node| matches!(node.reply, Reply::TimedOut));
        let round = self.round.take();
        let current = self.context.segment.nodes.primary();
        self.hidden_receivers.reveal(&mut nodes, current);
        let rules = self.rules();
        let is_detached = |id: &NodeId| self.context.segment.nodes.get(*id).is_detached();
        self.tracker.detached = nodes.iter().map(CheckedNode::id).filter(is_detached).collect();
        if let Some(lasting) = &mut self.lasting_record {
            lasting.recall(&mut self.tracker, &nodes, &self.context.config);
        }
        let mut findings = self.tracker.round(&nodes, current, &rules, clock::current_second());
        if let Some(lasting) = &mut self.lasting_record {
            lasting.note_round(self.tracker.record(), &nodes, &mut findings);
        }
        let primary = findings.new_primary.unwrap_or(current);
        let has_only_standbys = self.find_only_standbys(&nodes, current, &mut findings, now);
        self.server_changes.note_round(&nodes, primary);
        self.other_instances.note_round(&self.context.segment, &self.context.config, &nodes, primary, now);
        for (id, probe) in &mut findings.probes {
            (probe.connections, probe.connection_limit) = self.available_connections(&nodes, *id);
            probe.server_change = self.server_changes.last(*id);
            probe.shutdown_at = self.node_queries.shutdown_at(*id).map(Monotonic::as_micros);
            probe.is_pooler = self.node_queries.is_pooler(*id);
        }
        // With a health check, its parameters decide when a node that no session needs has failed.
        findings
            .dead_standbys
            .retain(|(node, _)| self.context.config.health_check_period.get(*node).is_none());
        let sessions = self.sessions..self.context.segment.sessions.begun();
        findings.dead_standbys.extend(self.tracker.refusing_standbys(&nodes, sessions));
        // A node without a reply keeps its last failure. But a closed port refuses at once, so this server may be back.
        for node in
            nodes.iter().filter(|node| matches!(&node.reply, Reply::Failed(why) if why.is_port_closed))
        {
            if round.as_ref().is_some_and(|round| round.reply(node.id()).is_none()) {
                findings.dead_standbys.retain(|(id, _)| *id != node.id());
            }
        }
        self.schedule_next_round(&nodes, &findings, now);
        self.save_record();
        // `synchronous_standby_names` may change only after the record is stored. Otherwise a failover after
        // a restart could overlook a standby that has confirmed commits (see `promotion::membership`).
        let is_stored =
            self.record_writer.as_ref().is_some_and(|writer| writer.is_stored(self.tracker.record()));
        let withheld = match &mut findings.report {
            Some(report) if !is_stored => report.quorum.take(),
            _ => None,
        };
        self.withheld_rounds = if withheld.is_some() { self.withheld_rounds.saturating_add(1) } else { 0 };
        if self.withheld_rounds == WITHHELD_ROUNDS {
            let text =
                "synchronous_standby_names is not maintained, since the record of the primary is not stored";
            log::Line::new(log::Level::Warning, text)
                .hint("If commits wait, set it yourself with ALTER SYSTEM.")
                .emit();
        }
        self.publish_scram_iterations(&nodes);
        // The supervisor announces the first primary only after this round, and that server may fail before the next one.
        let is_first = self.context.segment.commit_log.primary_changes() == 0;
        let first_primary = if is_first { findings.new_primary.flatten() } else { None };
        // The position of a restored or upgraded primary does not cover the earlier commits.
        let is_rejected = findings.probes.iter().any(|(id, probe)| Some(*id) == current && probe.diverged);
        self.publish_defaults(&nodes);
        self.comparison.note_round(&self.context.segment, &nodes, primary);
        self.apply(findings);
        if self.context.segment.nodes.set_only_standbys(has_only_standbys) {
            service::wake_workers(&self.context.segment);
        }
        self.sleep.note_round(&self.context.segment, &nodes);
        if !is_rejected {
            self.learn_position(&nodes, current);
            self.prove_commits(nodes.clone(), first_primary);
        }
        // After an upgrade, the new program is in charge.
        if self.record_writer.is_some() {
            let slots = &self.tracker.record().slots;
            self.slot_upkeep.run(&self.context, &self.passwords, &nodes, slots);
            for address in self.slot_upkeep.clean_departed(&self.context, &self.passwords, &nodes, slots) {
                self.tracker.forget_departed(&address);
            }
        }
        // Sent after the findings, so that a command that waits for this round sees its results. It also wakes the supervisor:
        // a switchover waits for the positions.
        self.request(&Request::NoteRound { begun_at: self.commits.1.as_micros() });

        if self.context.config.checks_roles_on_demand() {
            // SHOW POOL_NODES may wait for this round.
            self.context.segment.generation.increment();
            service::wake_workers(&self.context.segment);
        }
    }

    /// True if the primary is none of the nodes, and nothing will promote one of them.
    fn find_only_standbys(
        &mut self,
        nodes: &[CheckedNode],
        primary: Option<NodeId>,
        findings: &mut Findings,
        now: Instant,
    ) -> bool {
        let ChildContext { segment, config, .. } = &self.context;
        if !config.may_have_only_standbys() {
            self.only_standbys = OnlyStandbys::default();
            return false;
        }
        // The record also knows the primary from before the start.
        let recorded = self.tracker.record().primary_node(nodes);
        let is_missing = segment.commit_log.primary_changes() > 0
            || recorded
                .is_some_and(|node| node.answer().is_none() || segment.pause.hold().0 == QueryHold::Writes);
        let history = match primary {
            Some(id) => PrimaryHistory::Present(id),
            None if is_missing => PrimaryHistory::Missing,
            None => PrimaryHistory::NeverSeen,
        };
        self.only_standbys.update(nodes, history, findings, now)
    }

    fn schedule_next_round(&mut self, nodes: &[CheckedNode], findings: &Findings, now: Instant) {
        self.check_interval.note_round(findings.primary_uncertain, now);
        self.has_fault = findings.has_fault;
        if !self.context.config.needs_current_roles()
            && nodes.iter().filter_map(CheckedNode::answer).any(Answer::is_full)
        {
            self.gave_way_at = Some(now);
        }
        if self.check_interval.interval(self.calm_interval(), false, now).is_none() {
            self.node_queries.close(|_| true);
        }
    }

    fn job(&self, backend: &Backend) -> Job {
        static NAME: OnceLock<String> = OnceLock::new();
        let ChildContext { config, segment, .. } = &self.context;
        // Other instances detect this instance by its `application_name`.
        let application_name = NAME.get_or_init(|| format!("pgbalancer check {}", config.instance_id()));
        let login = |user: &str, password: &str, database: &str| Login {
            secret: check_login::secret(&self.passwords, user, password),
            target: Target {
                application_name,
                purpose: Purpose::ReplicationChecks,
                ..Target::of(backend, user, database)
            },
        };
        let admin = ServerLogin::configured(config);
        let admin = (admin.user != config.sr_check_user).then_some(admin);
        let node = segment.nodes.get(backend.id);
        let health = segment.nodes.health(backend.id);
        // A service of standbys leaves open connections on a server that it has dropped for its promotion.
        let is_promoted = node.status.is_used()
            && node.probe.pg_role == PgRole::Primary
            && segment.nodes.primary().is_some_and(|primary| primary != backend.id);
        let is_replaced = node.is_primary && segment.commit_log.is_check_outdated(backend.id);
        Job {
            login: login(&config.sr_check_user, &config.sr_check_password, &config.sr_check_database),
            admin: admin.map(|admin| login(&admin.user, &admin.password, &admin.database)),
            limits: check_login::limits(config, backend),
            keeps_connection: !is_template(&config.sr_check_database) && !self.is_giving_way(),
            gives_way: !config.needs_current_roles(),
            longest_pause: period(config),
            renewal: if config.read_after_write == ReadAfterWrite::Off && !config.monotonic_reads {
                Renewal::Never
            } else if is_promoted || is_replaced || segment.commit_log.has_several_servers(backend.id) {
                Renewal::EachRound
            } else {
                Renewal::Rarely
            },
            needs_direct_address: config.shares_connections(),
            keeps_quorum: Policy::configured(config).is_sole_promoter,
            custom_settings: if self.addresses.len() > 1 { segment.differences.names() } else { Vec::new() },
            is_detached: !node.status.is_used(),
            health_failures: health.fail.saturating_add(health.retry),
        }
    }

    /// Passes the record on before a new primary is announced. Only `failover_by_sql` needs the positions in the file.
    fn save_record(&mut self) {
        let record = self.tracker.record();
        let by_sql = self.context.config.failover_by_sql;
        if let Some(writer) = &mut self.record_writer {
            writer.write(record, by_sql);
            let path = self.context.config.work_file(WorkFile::PrimaryRecord);
            self.context.supervisor.report_write(&path, writer.error.clone());
        }
        if let Some(offer) = self.record_writer.as_ref().and_then(RecordWriter::offer) {
            self.request(&Request::OfferRecord(Box::new(offer)));
        }
        // The supervisor needs the record even without `failover_by_sql`: an operator may ask for a promotion
        // by SQL.
        self.request(&Request::NoteRecord(Box::new(record.clone())));
    }

    /// Returns the number of connections that a server has for sessions, and for all its clients. Without an answer, the last
    /// known numbers stay.
    fn available_connections(&self, nodes: &[CheckedNode], id: NodeId) -> (Option<u64>, u64) {
        let segment = &self.context.segment;
        let reply = nodes.iter().find(|node| node.backend.id == id).map(|node| &node.reply);
        let Some(Reply::Answered(Answer { connections: Some(count), .. })) = reply else {
            let last = segment.nodes.get(id).probe;
            return (last.connections, last.connection_limit);
        };
        let own = segment.connections.open_rows(id).len() as u64;
        (Some(count.available(own)), count.limit)
    }

    /// Records the position up to which a standby must have replayed for its results to enter the query
    /// cache, for sessions to move there, or for shared connections to renew their statements. Written after the rows of the
    /// standbys, which reach this position only by the next round. Rules that accept a lag need the position, too.
    fn learn_position(&self, nodes: &[CheckedNode], primary: Option<NodeId>) {
        let segment = &self.context.segment;
        let (commits, looked_up) = self.commits;
        let config = &self.context.config;
        let may_share_connections = config.shares_connections() || config.may_override_pool_mode();
        // An answer to a query of an earlier round may be older than those commits.
        if let Some(node) = nodes.iter().find(|node| Some(node.backend.id) == primary)
            && let Reply::Answered(answer) = &node.reply
            && let Some(inserted) = answer.inserted
            && answer.asked_at >= looked_up
            && segment.nodes.primary() == primary
        {
            // Read before the test: if a login finds another postmaster in between, the position counts for the former one.
            let primary_changes = segment.commit_log.primary_changes();
            if !segment.commit_log.is_check_outdated(node.backend.id) {
                segment.past_positions.note(answer.asked_at.as_micros(), primary_changes, inserted);
            }
            if segment.cache.results().is_some() || config.monotonic_reads || may_share_connections {
                segment.commit_log.record_primary_position(commits, inserted);
            }
        }
    }

    /// Collects the WAL positions of the primary. While there is no primary, publishes which commits each
    /// standby has. `first_primary`: the primary that this round has found, if there was none since the start.
    fn prove_commits(&mut self, mut nodes: Vec<CheckedNode>, first_primary: Option<NodeId>) {
        let segment = &self.context.segment;
        let config = &self.context.config;
        let (commit, looked_up) = self.commits;
        let primary_changes = if first_primary.is_some() { 1 } else { segment.commit_log.primary_changes() };
        self.positions.keep_for(primary_changes);
        self.primary_run.take_if(|(changes, _)| *changes != primary_changes);
        // A late answer to an earlier round may be older than `commit`, so it proves nothing.
        for node in nodes.iter_mut().filter(|node| node.answer().is_some_and(|it| it.asked_at < looked_up)) {
            node.reply = Reply::TimedOut;
        }
        if let Some(primary) = segment.nodes.primary().or(first_primary) {
            if let Some(node) = nodes.iter().find(|node| node.id() == primary && node.claims_primary())
                && let Some(answer) = node.answer()
            {
                self.primary_run = PrimaryRun::of(node, &nodes).map(|run| (primary_changes, run));
                self.positions.note_primary(commit, answer);
                if answer.has_local_commits {
                    segment.commit_log.note_local_commits();
                }
            }
            return;
        }
        // Sessions of other members may change `synchronous_commit`, and an external manager changes the quorum.
        if !config.use_watchdog && !config.has_external_manager() {
            if let Some((_, run)) = &mut self.primary_run
                && let Some(end) = run.find_end(&self.context, &self.passwords, &nodes)
            {
                self.positions.note_covering(commit, end);
            }
            let record = self.tracker.record();
            let policy = Policy::configured(config);
            self.positions.note_standbys(
                commit,
                segment.commit_log.unconfirmed_commit(),
                &nodes,
                record,
                policy,
            );
        }
        for (id, lsn) in self.only_standbys.comparable_positions(&nodes) {
            segment.commit_log.note_answer(id, commit, lsn);
        }
        for id in nodes.iter().map(CheckedNode::id) {
            segment.commit_log.note_proven_commit(
                id,
                self.positions.last_commit_at(segment.commit_log.replayed(id).0),
                primary_changes,
            );
        }
    }

    fn rules(&self) -> Rules {
        let config = &self.context.config;
        let is_delay_round = self.last_delay_round_start == self.last_round_start;
        let (delay_threshold, delay_threshold_micros) = config.delay_limits();
        Rules {
            has_roles: has_roles(config),
            log_standby_delay: if measures_delay(config) && is_delay_round {
                config.log_standby_delay
            } else {
                LogStandbyDelay::None
            },
            delay_threshold,
            delay_threshold_micros,
            detach_false_primary: config.detach_false_primary,
            defers_to_site: config.defers_to_site(),
            changes_servers: config.failover_by_sql,
            promotes_by_sql: config.failover_by_sql && config.failover_command.is_empty(),
            is_sole_promoter: Policy::configured(config).is_sole_promoter,
            is_only_instance: config.is_only_instance(),
            leadership: if is_aurora(config) {
                Leadership::Unmanaged
            } else {
                self.context.segment.nodes.leadership()
            },
            external_delays: self.delays.delays(config),
        }
    }

    /// Shows the workers the defaults of the servers, such as the time zone, so that they notice a reload.
    fn publish_defaults(&self, nodes: &[CheckedNode]) {
        let segment = &self.context.segment;
        for (id, answer) in nodes.iter().filter_map(|node| Some((node.id(), node.answer()?))) {
            let values = answer.defaults.values.0.clone();
            let read = NodeDefaults { server: answer.server, is_standby: answer.in_recovery, values };
            if segment.checked_defaults.set(id, &read) {
                service::wake_workers(segment);
            }
        }
    }

    /// Tells the workers which iteration count unknown users must get: that of the primary, or else of any server.
    fn publish_scram_iterations(&self, nodes: &[CheckedNode]) {
        let answer = nodes.iter().filter_map(CheckedNode::answer).min_by_key(|answer| answer.in_recovery);
        if let Some(count) = answer.and_then(|answer| answer.scram_iterations) {
            self.context.segment.scram_keys.set_server_iterations(count);
        }
    }

    fn apply(&self, findings: Findings) {
        findings.lines.into_iter().for_each(log::Line::emit);
        for (id, probe) in findings.probes {
            self.context.segment.nodes.set_probe(id, probe);
        }
        // The new primary is reported first, so that detaching a false primary does not count as losing the
        // primary.
        if let Some(node) = findings.new_primary {
            self.request(&Request::Failover(failover::Request::Primary { node }));
        }
        for (node, reason) in findings.false_primaries {
            self.request(&Request::Failover(failover::Request::Failed {
                node,
                reason,
                cause: Cause::FalsePrimary,
            }));
        }
        for (node, streams) in findings.responding_nodes {
            self.request(&Request::Failover(failover::Request::NodeResponding { node, streams }));
        }
        if let Some(node) = findings.returned_primary {
            let is_latest = findings.is_returned_latest;
            self.request(&Request::Failover(failover::Request::PrimaryReturned { node, is_latest }));
        }
        if let Some(report) = findings.report {
            self.request(&Request::Failover(failover::Request::Report(report)));
        }
        for event in findings.events {
            self.request(&Request::NoteEvent(event));
        }
        for (node, reason) in findings.dead_standbys {
            let reason = format!("replication check: {reason}");
            let cause = Cause::Session;
            self.request(&Request::Failover(failover::Request::Failed { node, reason, cause }));
        }
    }

    /// Stores the delays reported by `replication_delay_source_cmd` in the nodes' rows.
    fn take_delays(&mut self) {
        let config = &self.context.config;
        let nodes: Vec<NodeId> = config.backends().iter().map(|backend| backend.id).collect();
        let primary = self.context.segment.nodes.primary();
        let Some(delays) = self.delays.finished(config, &nodes, primary).cloned() else { return };
        for id in nodes.into_iter().filter(|id| Some(*id) != primary) {
            let mut probe = self.context.segment.nodes.get(id).probe;
            probe.lag_micros = if probe.diverged { None } else { delays.get(&id).copied().flatten() };
            self.context.segment.nodes.set_probe(id, probe);
        }
        let rules = Rules { log_standby_delay: config.log_standby_delay, ..self.rules() };
        external_delay_messages(&delays, primary, &rules).into_iter().for_each(log::Line::emit);
    }

    /// Sends a request. If that fails, the next round repeats it.
    fn request(&self, request: &Request) {
        if let Err(error) = self.context.supervisor.send(request) {
            log!(Debug1, "replication check: could not ask the supervisor: {error}");
        }
    }
}

/// True if nodes have roles: only in streaming replication. Otherwise the first usable one is the main node.
fn has_roles(config: &Config) -> bool {
    config.backend_clustering_mode == ClusteringMode::StreamingReplication
}

/// True if the servers do not report their roles reliably, so that the report of the service alone counts, as with
/// ALWAYS_PRIMARY.
fn is_aurora(config: &Config) -> bool {
    config.backend_discovery == BackendDiscovery::Aurora
}

/// True if replication delay is measured; `sr_check_period = 0` disables it.
fn measures_delay(config: &Config) -> bool {
    config.sr_check_period.is_some()
}

fn period(config: &Config) -> Duration {
    config.sr_check_period.unwrap_or(DEFAULT_PERIOD)
}
