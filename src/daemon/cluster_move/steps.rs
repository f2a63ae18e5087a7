//! The order of the steps of a move, and of its recovery.

use std::time::{Duration, Instant};

use super::clients::compare_defaults;
use super::compare::{Comparison, check_servers};
use super::findings::{Findings, list};
use super::prepare::PREFIX;
use super::rows::Table;
use super::servers::{Clusters, LIMIT, LONG_LIMIT};
use super::{Mover, Outcome, POLL_INTERVAL};
use admin::{Difference, MoveOptions};
use base::net::split_port;
use base::sys::clock;
use state::config::{ClusterMove, ClusteringMode, MoveNode, MoveStage};

const DEFAULT_TIMEOUT: u16 = 10;

/// Longest wait for the members after the switch. Their leases may have to expire first.
const SWITCH_LIMIT: Duration = Duration::from_secs(15);

fn timeout(record: &ClusterMove) -> Duration {
    Duration::from_secs(record.timeout.into())
}

/// Returns the end of a wait that begins now.
pub(super) fn deadline(record: &ClusterMove) -> Instant {
    Instant::now() + timeout(record)
}

/// What the checks leave to do in the pause.
struct Checked {
    comparison: Comparison,
    /// Tables that could not be compared while clients wrote to them.
    busy_tables: Vec<Table>,
}

impl Mover {
    /// Executes the command of an operator.
    pub(super) fn execute(&mut self, options: &MoveOptions) -> Outcome {
        let mut record = self.plan(options)?;
        let clusters = &mut Clusters::of(&self.context, &record)?;
        let last_line = match (options.prepare, options.check, options.abandon) {
            (false, false, false) => return self.move_clients(clusters, record, &options.accept),
            (true, false, false) => {
                self.prepare(&record, options)?;
                // The copy may have taken days, and stays useful whatever the check finds.
                if let Err(why) = self.check(clusters, &mut record, &options.accept) {
                    self.say(format!("warning: a move would not begin yet: {why}"));
                }
                "The copy is complete, and follows the old cluster. Switch to it with: bctl cluster move"
            }
            (false, true, false) => {
                self.check(clusters, &mut record, &options.accept)?;
                "The cluster can be moved"
            }
            (false, false, true) => {
                self.abandon(&record)?;
                "The new cluster keeps its data, and no longer follows the old one"
            }
            _ => return Err("prepare, check and abandon exclude each other".to_owned()),
        };
        self.report.succeeded = true;
        self.say(last_line);
        Ok(())
    }

    /// Runs all checks that need no pause, and takes the locks. Changes nothing.
    fn check(
        &mut self,
        clusters: &mut Clusters,
        record: &mut ClusterMove,
        accepted: &[Difference],
    ) -> Outcome<Checked> {
        self.say(format!("Comparing {} with {}", clusters.old.name, clusters.new.name));
        check_servers(clusters)?;
        clusters.set_limit(LONG_LIMIT);
        let comparison = Comparison::of(clusters)?;
        record.subscriptions.clone_from(&comparison.subscriptions);
        record.changed_types.clone_from(&comparison.changed_types);
        for name in &record.changed_types {
            self.say(format!(
                "warning: database {name}: types have other OIDs, so the move ends its sessions"
            ));
        }
        if !comparison.views.is_empty() {
            let names: Vec<_> =
                comparison.views.iter().map(|(database, name)| format!("{database}.{name}")).collect();
            self.say(format!("The move will fill these materialized views: {}", list(&names)));
        }
        let mut findings = comparison.findings.clone();
        let busy_tables = self.examine(clusters, record, &comparison, &mut findings);
        // The findings may explain an error, such as a subscription that lags.
        let judged = self.judge(&findings, accepted);
        let busy_tables = busy_tables?;
        judged?;
        self.lock(clusters)?;
        self.announce(record, MoveStage::Planned)?;
        Ok(Checked { comparison, busy_tables })
    }

    /// Adds the findings that the catalogs do not show. Returns the tables to compare in the pause.
    fn examine(
        &mut self,
        clusters: &mut Clusters,
        record: &ClusterMove,
        comparison: &Comparison,
        findings: &mut Findings,
    ) -> Outcome<Vec<Table>> {
        compare_defaults(clusters, findings)?;
        self.check_consumers(record, comparison, findings)?;
        let begun = Instant::now();
        self.await_subscriptions(clusters, record, begun + timeout(record))?;
        self.await_standbys(clusters, begun + timeout(record))?;
        self.say(format!("The lag of the new cluster is {} ms", begun.elapsed().as_millis()));
        let busy_tables = self.compare_rows(clusters, record, comparison, findings)?;
        self.check_clients(clusters, record, &comparison.databases, findings)?;
        self.say("not checked: clients that are not connected now, and the statements of applications");
        Ok(busy_tables)
    }

    /// Takes the lock of moves on both primaries.
    pub(super) fn lock(&mut self, clusters: &mut Clusters) -> Outcome {
        self.wait(Instant::now() + LIMIT, |_| {
            Ok((!(clusters.old.try_lock()? && clusters.new.try_lock()?)).then(|| "another move".to_owned()))
        })
    }

    /// Refreshes the materialized views of the new cluster. That can take long, so the clients are tried again afterwards.
    fn fill_views(
        &mut self,
        clusters: &mut Clusters,
        record: &ClusterMove,
        comparison: &Comparison,
    ) -> Outcome<Findings> {
        let mut open: Vec<_> = comparison.views.iter().collect();
        let mut findings = Findings::default();
        // The order is wrong for a view that reads another one through a function. So failed views get further turns.
        while !open.is_empty() {
            findings = Findings::default();
            let count = open.len();
            self.say(format!("Filling materialized views: {count}"));
            for view @ (database, name) in std::mem::take(&mut open) {
                let sql = format!(
                    "RESET search_path; RESET TimeZone; RESET lc_monetary; RESET DateStyle; REFRESH MATERIALIZED VIEW {name}; ANALYZE {name}"
                );
                if let Err(why) = self.run_long(&mut clusters.new, database, &sql) {
                    self.check_interrupt()?;
                    findings.add_in(
                        Difference::Views,
                        database,
                        &format!("could not fill materialized view {name}: {why}"),
                    );
                    open.push(view);
                }
            }
            if open.len() == count {
                break;
            }
        }
        self.await_subscriptions(clusters, record, Instant::now() + LONG_LIMIT)?;
        self.await_standbys(clusters, Instant::now() + LONG_LIMIT)?;
        self.check_clients(clusters, record, &comparison.databases, &mut findings)?;
        Ok(findings)
    }

    fn move_clients(
        &mut self,
        clusters: &mut Clusters,
        mut record: ClusterMove,
        accepted: &[Difference],
    ) -> Outcome {
        let checked = self.check(clusters, &mut record, accepted)?;
        if !checked.comparison.views.is_empty() {
            let findings = self.fill_views(clusters, &record, &checked.comparison)?;
            self.judge(&findings, accepted)?;
        }
        clusters.set_limit(LIMIT);
        let result = self.prepare_switch(clusters, &record, checked, accepted);
        clusters.set_deadline(None);
        if let Err(why) = result {
            self.say(format!("error: {why}"));
            return self.undo(clusters, &record);
        }
        // After an error the result is unknown, and `recover` finds it.
        clusters.new.store_switch(record.id)?;
        self.finish(clusters, &record);
        Ok(())
    }

    /// Gives the new servers the IDs of the old ones with the same roles.
    fn plan(&self, options: &MoveOptions) -> Outcome<ClusterMove> {
        let config = &self.context.config;
        let segment = &self.context.segment;
        let old = config.move_nodes();
        let last = &config.cluster_move;
        let mode = config.backend_clustering_mode;
        if config.has_external_manager()
            || mode.replicates()
            || (mode != ClusteringMode::StreamingReplication && old.len() > 1)
        {
            return Err("a move needs streaming replication, and backend_discovery = off".to_owned());
        }
        let primary = segment.nodes.primary().ok_or("there is no primary")?;
        if !segment.peers.has_channel()
            && (config.use_watchdog || segment.nodes.get(primary).probe.has_other_instance)
        {
            return Err("other instances cannot follow without use_watchdog and wd_authkey".to_owned());
        }
        let unused = (0..).filter(|id| old.iter().all(|node| node.id != *id));
        let ids = [primary]
            .into_iter()
            .chain(old.iter().map(|node| node.id).filter(|id| *id != primary))
            .chain(unused);
        let mut new = Vec::new();
        for (address, id) in config.cluster_move_target.iter().zip(ids) {
            let (host, port) = split_port(address);
            let port = port.map_or(Ok(5432), str::parse).map_err(|_| format!("invalid address {address}"))?;
            let node = MoveNode { id, host: host.to_owned(), port };
            if node.is_among(&old) || node.is_among(&new) {
                return Err(format!("{node} in cluster_move_target is a node already"));
            }
            new.push(node);
        }
        Ok(ClusterMove {
            id: clock::unix_millis().max(last.id.saturating_add(1)),
            timeout: options.timeout.unwrap_or(DEFAULT_TIMEOUT),
            primary,
            old,
            new,
            earlier_switch: last.last_switch(),
            earlier_nodes: last.left_nodes(),
            ..ClusterMove::default()
        })
    }

    /// Runs all steps that can be undone.
    fn prepare_switch(
        &mut self,
        clusters: &mut Clusters,
        record: &ClusterMove,
        Checked { comparison: before, busy_tables }: Checked,
        accepted: &[Difference],
    ) -> Outcome {
        let deadline = deadline(record);
        clusters.set_deadline(Some(deadline));
        let pause = |mover: &mut Mover| {
            Ok((!mover.announce(record, MoveStage::Paused)?)
                .then(|| "the transactions of clients".to_owned()))
        };
        self.say("Pausing all members");
        self.wait(deadline, pause)?;
        self.say("Making the old cluster read-only");
        clusters.old.set_read_only(true)?;
        let time = clusters.old.value("SELECT now()")?;
        self.wait(deadline, |_| clusters.old.find_writer(&time))?;
        self.say("Waiting for the last commit");
        self.await_subscriptions(clusters, record, deadline)?;
        if Comparison::of(clusters)? != before {
            return Err("the clusters have changed since the comparison".to_owned());
        }
        if !busy_tables.is_empty() {
            self.say("Comparing the tables that kept changing");
            let findings = self.compare_rows_in_pause(clusters, busy_tables)?;
            self.judge(&findings, accepted)?;
        }
        self.say("Copying the sequences");
        before.databases.iter().try_for_each(|database| clusters.copy_sequences(database))?;
        self.await_standbys(clusters, deadline)?;
        // A member may have restarted, or changed its primary.
        self.wait(deadline, pause)
    }

    pub(super) fn await_subscriptions(
        &mut self,
        clusters: &mut Clusters,
        record: &ClusterMove,
        deadline: Instant,
    ) -> Outcome {
        let position = clusters.old.mark_position()?;
        self.wait(deadline, |_| clusters.find_lagging_subscription(record, &position))
    }

    fn await_standbys(&mut self, clusters: &mut Clusters, deadline: Instant) -> Outcome {
        let position = clusters.new.mark_position()?;
        self.wait(deadline, |_| clusters.find_lagging_standby(&position))
    }

    /// Runs the steps after the switch. No failure may keep the clients waiting.
    fn finish(&mut self, clusters: &mut Clusters, record: &ClusterMove) {
        self.say("Switching the nodes");
        for (database, name) in &record.subscriptions {
            if let Err(why) = clusters.new.column(database, &format!("ALTER SUBSCRIPTION {name} DISABLE")) {
                self.say(format!("warning: could not disable all subscriptions: {why}"));
                break;
            }
        }
        let deadline = Instant::now() + SWITCH_LIMIT;
        while self.announce(record, MoveStage::Switched) != Ok(true)
            && Instant::now() < deadline
            && !self.is_stopping
        {
            self.receive(POLL_INTERVAL);
        }
        self.resume(record, MoveStage::Done);
        if record.subscriptions.iter().any(|(_, name)| name.starts_with(PREFIX))
            && let Err(why) = self.remove_all_replication(record)
        {
            self.say(format!(
                "warning: could not drop the slots and publications {PREFIX}* of the old cluster: {why}"
            ));
        }
        self.report.succeeded = true;
        self.say("The cluster has moved. Replace the nodes in the configuration file of each member by:");
        for MoveNode { id, host, port } in &record.new {
            self.say(format!("backend_hostname{id} = '{host}'"));
            self.say(format!("backend_port{id} = {port}"));
        }
    }

    /// Resumes even if the old primary is lost, since a failover needs that.
    fn undo(&mut self, clusters: &mut Clusters, record: &ClusterMove) -> Outcome {
        if self.stored_move().id > record.id {
            return Err("another move has begun".to_owned());
        }
        // The first attempt may find a connection that was closed.
        let result = clusters.old.set_read_only(false).or_else(|_| clusters.old.set_read_only(false));
        self.resume(record, if result.is_ok() { MoveStage::Undone } else { MoveStage::Undoing });
        result.map_err(|why| format!("could not make the old primary writable: {why}"))?;
        self.say("The move was undone: clients use the old cluster");
        Ok(())
    }

    fn resume(&mut self, record: &ClusterMove, stage: MoveStage) {
        if stage != record.stage
            && let Err(why) = self.announce(record, stage)
        {
            self.say(format!("warning: not all members have followed yet: {why}"));
        }
    }

    /// Finishes or undoes a move, unless another process works on it.
    pub(super) fn recover(&mut self, record: &ClusterMove) -> Outcome {
        let clusters = &mut Clusters::of(&self.context, record)?;
        let is_switched = record.stage == MoveStage::Switched;
        if !clusters.new.try_lock().or_else(|why| is_switched.then_some(true).ok_or(why))? {
            let since = match self.locked_since.take() {
                Some((id, since)) if id == record.id => since,
                _ => Instant::now(),
            };
            if since.elapsed() > timeout(record) + SWITCH_LIMIT {
                return clusters.new.break_lock();
            }
            self.locked_since = Some((record.id, since));
            return Ok(());
        }
        if self.stored_move().version() != record.version() {
            return Ok(());
        }
        let is_switched = is_switched || clusters.new.has_switch(record.id)?;
        self.report.succeeded = false;
        // The report must stay open after the end of the pause.
        if record.holds_sessions() {
            self.context.segment.cluster_move.set_command(true);
        }
        let result = if is_switched {
            self.finish(clusters, record);
            Ok(())
        } else {
            self.undo(clusters, record)
        };
        if record.holds_sessions() {
            self.context.segment.cluster_move.set_command(false);
        }
        result
    }
}
