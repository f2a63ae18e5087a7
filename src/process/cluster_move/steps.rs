//! The order of the steps of a move, and of its recovery.

use std::time::{Duration, Instant};

use super::compare::{Comparison, check_servers};
use super::servers::{Clusters, LIMIT};
use super::{Mover, Outcome, POLL_INTERVAL};
use crate::admin::MoveOptions;
use crate::config::{ClusterMove, ClusteringMode, MoveNode, MoveStage};
use crate::net::split_port;
use crate::sys::clock;

const DEFAULT_TIMEOUT: u16 = 10;

/// Limit for the comparison before the pause.
const COMPARE_LIMIT: Duration = Duration::from_secs(120);

/// Longest wait for the members after the switch. Their leases may have to expire first.
const SWITCH_LIMIT: Duration = Duration::from_secs(15);

fn timeout(record: &ClusterMove) -> Duration {
    Duration::from_secs(record.timeout.into())
}

impl Mover {
    /// Executes the command of an operator.
    pub(super) fn execute(&mut self, options: &MoveOptions) -> Outcome {
        let mut record = self.plan(options)?;
        let clusters = &mut Clusters::of(&self.context, &record)?;
        self.say(format!("Comparing {} with {}", clusters.old.name, clusters.new.name));
        check_servers(clusters)?;
        clusters.set_deadline(Some(Instant::now() + COMPARE_LIMIT));
        let comparison = Comparison::of(clusters)?;
        clusters.set_deadline(None);
        comparison.lines(&options.accept).into_iter().for_each(|line| self.say(line));
        record.subscriptions.clone_from(&comparison.subscriptions);
        record.changed_types.clone_from(&comparison.changed_types);
        let begun = Instant::now();
        self.await_subscriptions(clusters, &record, begun + timeout(&record))?;
        self.await_standbys(clusters, begun + timeout(&record))?;
        self.say(format!("The lag of the new cluster is {} ms", begun.elapsed().as_millis()));
        comparison.require_accepted(&options.accept)?;
        self.wait(Instant::now() + LIMIT, |_| {
            Ok((!(clusters.old.try_lock()? && clusters.new.try_lock()?)).then(|| "another move".to_owned()))
        })?;
        self.announce(&record, MoveStage::Planned)?;
        if options.check {
            self.report.succeeded = true;
            self.say("The cluster can be moved");
            return Ok(());
        }
        let result = self.prepare_switch(clusters, &record, &comparison);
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
        let (config, segment) = (&self.context.config, &self.context.segment);
        let (old, last, mode) = (config.move_nodes(), &config.cluster_move, config.backend_clustering_mode);
        if config.has_external_manager()
            || mode.replicates()
            || mode != ClusteringMode::StreamingReplication && old.len() > 1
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
        before: &Comparison,
    ) -> Outcome {
        let deadline = Instant::now() + timeout(record);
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
        if Comparison::of(clusters)? != *before {
            return Err("the clusters have changed since the comparison".to_owned());
        }
        self.say("Copying the sequences");
        before.databases.iter().try_for_each(|database| clusters.copy_sequences(database))?;
        self.await_standbys(clusters, deadline)?;
        // A member may have restarted, or changed its primary.
        self.wait(deadline, pause)
    }

    fn await_subscriptions(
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
            let since =
                self.locked_since.take().filter(|it| it.0 == record.id).map_or_else(Instant::now, |it| it.1);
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
        let mut result = Ok(());
        match is_switched {
            true => self.finish(clusters, record),
            false => result = self.undo(clusters, record),
        }
        if record.holds_sessions() {
            self.context.segment.cluster_move.set_command(false);
        }
        result
    }
}
