//! Publishes events: reads the rings in shared memory, queues messages and reconnects to the broker.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant, SystemTime};

use paho_mqtt::DeliveryToken;

use super::connection::{BrokerConnection, BrokerSettings, DeliveryResult};
use super::incident_list::QueuedList;
use super::limits::{Limits, Retain};
use super::suspects::Suspects;
use crate::mqtt::{
    Backoff, ClusterInfo, Entry, Outage, Queue, clusters_message, disconnect_message, incidents_message,
    last_will, messages, missed_message, online_message, snapshot_messages,
};
use crate::supervisor::SLOW_CHECK;
use admin::{AccessLevel, Context};
use base::log;
use base::sys::clock;
use base::types::NodeId;
use state::config::Config;
use state::config::mqtt_topics::TopicNames;
use state::shm::{MqttRow, Ring, Segment};

/// Maximum delay between attempts to connect.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// Interval for polling the library while it connects or sends. It announces a result only after the first poll.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of messages that the library has not written yet, with `mqtt_qos = 0`.
const MAX_INFLIGHT: usize = 16;

/// Time limit for disconnecting.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// State of the connection.
enum State {
    /// Disconnected; the next attempt is at this time.
    Disconnected(Instant),
    /// Connecting.
    Connecting,
    /// Connected since this time.
    Connected(Instant),
}

/// Message without an acknowledgement.
struct InflightMessage {
    entry: Entry,
    token: DeliveryToken,
}

/// State of the MQTT process. `advance` does what is due and never blocks.
pub struct Publisher {
    segment: Segment,
    config: Config,
    /// Number of the last event read from each ring.
    read: [u64; 2],
    queue: Queue,
    inflight: VecDeque<InflightMessage>,
    link: Option<BrokerConnection>,
    state: State,
    backoff: Backoff,
    outage: Outage,
    limits: Limits,
    /// The last warnings about the limits.
    logged_limits: Vec<String>,
    suspects: Suspects,
    /// The nodes for which the broker may have retained messages.
    known_nodes: BTreeSet<NodeId>,
    /// `None` until this connection has got a list of the open incidents.
    incident_list: Option<QueuedList>,
    /// Row in shared memory, as last written.
    row: MqttRow,
    /// Messages dropped by earlier MQTT processes.
    dropped_before: u64,
    /// Reason of the last rejected message.
    refusal: String,
}

impl Publisher {
    /// Continues at the event where the previous MQTT process stopped.
    pub fn new(segment: Segment, config: Config) -> Publisher {
        let row = segment.mqtt.get();
        // The row of a removed node keeps its reason, so we also know of removals that an earlier process may have missed.
        let was_used = |id: &NodeId| !segment.nodes.get(*id).reason.as_str().is_empty();
        Publisher {
            known_nodes: (0..segment.sizes().nodes)
                .filter(was_used)
                .chain(config.node_addresses().into_keys())
                .collect(),
            limits: Limits::none(BrokerSettings::configured(&config).qos),
            logged_limits: Vec::new(),
            suspects: Suspects::default(),
            incident_list: None,
            queue: Queue::new(usize::try_from(config.mqtt_queue_size).unwrap_or(usize::MAX)),
            read: row.seen,
            dropped_before: row.dropped,
            row: MqttRow { is_connected: false, connected_at: 0, queued: 0, ..row },
            segment,
            config,
            inflight: VecDeque::new(),
            link: None,
            state: State::Disconnected(Instant::now()),
            backoff: Backoff::default(),
            outage: Outage::default(),
            refusal: String::new(),
        }
    }

    /// Does what is due; returns the maximum time until the next call.
    pub fn advance(&mut self, now: Instant) -> Duration {
        let lost = self.lost();
        self.read_events();
        self.connect(now);
        self.queue_incidents(now);
        self.process_deliveries();
        self.send(now);
        self.log_losses(lost);
        self.write_row();
        match self.state {
            State::Disconnected(until) => until.saturating_duration_since(now).min(SLOW_CHECK),
            State::Connected(_) if self.row.queued == 0 => SLOW_CHECK,
            _ => BUSY_INTERVAL,
        }
    }

    /// Applies a changed configuration. Returns false if that requires another connection, for which the
    /// process must be restarted: the library sometimes never answers a client created while another one
    /// disconnects.
    #[must_use]
    pub fn reload(&mut self, config: Config) -> bool {
        let wanted = |config: &Config| (BrokerSettings::configured(config), TopicNames::configured(config));
        if wanted(&config) != wanted(&self.config) {
            return false;
        }
        self.queue.resize(usize::try_from(config.mqtt_queue_size).unwrap_or(usize::MAX));
        let has_other_nodes = config.node_addresses() != self.config.node_addresses();
        self.config = config;
        self.known_nodes.extend(self.config.node_addresses().into_keys());
        if has_other_nodes {
            // Earlier events must not overwrite the snapshot.
            self.read_events();
            self.queue_snapshot("the list of nodes has changed");
        }
        self.queue_clusters();
        true
    }

    /// Publishes queued messages until this time, then the shutdown message. The process must then exit.
    pub fn shut_down(mut self, until: Instant) {
        loop {
            let now = Instant::now();
            self.advance(now);
            let is_done = self.queue.is_empty() && self.inflight.is_empty();
            if is_done || now >= until || !matches!(self.state, State::Connected(_)) {
                break;
            }
            std::thread::sleep(BUSY_INTERVAL / 10);
        }
        if let Some(link) = self.link.take() {
            if matches!(self.state, State::Connected(_)) {
                self.publish_disconnect(&link, until.max(Instant::now() + DISCONNECT_TIMEOUT));
            }
            self.process_deliveries_on(&link);
            link.disconnect(DISCONNECT_TIMEOUT);
        }
        self.row = MqttRow { is_connected: false, connected_at: 0, ..self.row };
        self.write_row();
    }

    fn publish_disconnect(&mut self, link: &BrokerConnection, until: Instant) {
        let mut token =
            link.publish(&disconnect_message(&ClusterInfo::from_config(&self.config)), &self.limits);
        while let Some(waiting) = token.as_mut()
            && Instant::now() < until
            && !link.is_lost()
        {
            if link.poll_delivery(waiting).is_some() {
                break;
            }
            std::thread::sleep(BUSY_INTERVAL / 10);
        }
    }

    /// Puts unacknowledged messages back at the head of the queue.
    fn requeue_inflight(&mut self) {
        self.queue.put_back(self.inflight.drain(..).map(|flying| flying.entry));
    }

    fn cluster_info(&self) -> ClusterInfo {
        let now = clock::unix_seconds();
        ClusterInfo::from_context(&Context {
            segment: &self.segment,
            config: &self.config,
            access: AccessLevel::Viewer,
            session: None,
            now,
        })
    }

    fn read_events(&mut self) {
        let mut cluster_info = None;
        for ring in Ring::ALL {
            let Some(read) = self.read.get_mut(ring as usize) else { continue };
            let events = self.segment.events.since(ring, *read);
            *read = events.last;
            if events.rows.is_empty() && events.missed == 0 {
                continue;
            }
            let cluster_info = cluster_info.get_or_insert_with(|| self.cluster_info());
            if events.missed > 0 {
                self.row.missed += events.missed;
                let message = missed_message(cluster_info, ring, events.missed, SystemTime::now());
                self.queue.push(Entry { message, event: None, is_last: false });
            }
            for row in &events.rows {
                let mut all = messages(row, cluster_info).into_iter().peekable();
                while let Some(message) = all.next() {
                    let is_last = all.peek().is_none();
                    self.queue.push(Entry { message, event: Some((ring, row.number)), is_last });
                }
            }
        }
    }

    fn connect(&mut self, now: Instant) {
        match self.state {
            State::Disconnected(until) if until <= now => {
                if let Err(reason) = self.try_connect() {
                    self.failed(now, Duration::ZERO, &reason);
                }
            }
            State::Disconnected(_) => {}
            State::Connecting => {
                match self.link.as_mut().and_then(|link| link.poll_connect(&mut self.limits)) {
                    None => {}
                    Some(Ok(has_session)) => self.on_connected(now, has_session),
                    Some(Err(reason)) => self.failed(now, Duration::ZERO, &reason),
                }
            }
            State::Connected(since) if self.link.as_ref().is_none_or(BrokerConnection::is_lost) => {
                self.process_deliveries();
                let lasted = now.saturating_duration_since(since);
                let is_given_up = self.suspects.on_loss(now);
                let former_limits = self.limits;
                self.limits = former_limits.after_loss(lasted, self.wanted_qos());
                // In a persistent session the library itself sends the unanswered message again, exactly as it was.
                let is_unwanted = is_given_up
                    || (former_limits.retain, self.limits.retain) == (Retain::Doubted, Retain::Unavailable);
                if is_unwanted || !self.has_persistent_session() {
                    self.requeue_inflight();
                    // Otherwise the library would resend its unsent messages first.
                    self.link = None;
                }
                self.failed(now, lasted, "the connection was lost");
            }
            State::Connected(since) if self.limits.is_doubt_refuted(now.saturating_duration_since(since)) => {
                self.process_deliveries();
                self.requeue_inflight();
                self.link = None;
                self.limits = Limits::none(self.wanted_qos());
                self.failed(now, now - since, "reconnecting to have the last will retained");
            }
            State::Connected(_) => {}
        }
    }

    fn wanted_qos(&self) -> i32 {
        BrokerSettings::configured(&self.config).qos
    }

    fn has_persistent_session(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.settings().has_persistent_session())
    }

    fn try_connect(&mut self) -> Result<(), String> {
        let link = match &mut self.link {
            Some(link) => link,
            none => none.insert(BrokerConnection::new(BrokerSettings::configured(&self.config))?),
        };
        link.connect(&last_will(&ClusterInfo::from_config(&self.config)), &self.limits)?;
        self.state = State::Connecting;
        Ok(())
    }

    fn on_connected(&mut self, now: Instant, has_session: bool) {
        if !has_session {
            // The broker has no session, so unacknowledged messages are sent again.
            self.requeue_inflight();
        }
        self.state = State::Connected(now);
        self.row = MqttRow {
            is_connected: true,
            connected_at: clock::unix_seconds(),
            connections: self.row.connections + 1,
            error: "".into(),
            ..self.row
        };
        if self.outage.should_log_connected() {
            log!(Log, "connected to MQTT broker {}", self.config.broker().address());
        }
        self.log_limits();

        // The broker may have lost its retained messages. Those of queued events are older, so the snapshot follows them.
        self.queue.remove_snapshots();
        self.incident_list = None;
        self.queue_snapshot("connected to the broker");
        self.queue_clusters();
        let online = Entry {
            message: online_message(&ClusterInfo::from_config(&self.config)),
            event: None,
            is_last: false,
        };
        if self.suspects.may_be_status() {
            self.queue.push_second(online);
        } else {
            self.queue.push_first(online);
        }
    }

    fn log_limits(&mut self) {
        let warnings = self.limits.warnings(self.wanted_qos());
        for warning in warnings.iter().filter(|warning| !self.logged_limits.contains(warning)) {
            log!(Warning, "{warning}");
        }
        self.logged_limits = warnings;
    }

    fn queue_snapshot(&mut self, reason: &str) {
        let configured = self.config.node_addresses();
        let removed: Vec<_> =
            self.known_nodes.iter().copied().filter(|id| !configured.contains_key(id)).collect();
        for message in snapshot_messages(&self.cluster_info(), &removed, reason, SystemTime::now()) {
            self.queue.push(Entry { message, event: None, is_last: false });
        }
    }

    fn queue_clusters(&mut self) {
        if self.config.has_gateway() {
            self.queue.push(Entry { message: clusters_message(&self.config), event: None, is_last: false });
        }
    }

    /// Queues the open incidents if they have changed. Without a connection they can wait, since only the last list matters.
    fn queue_incidents(&mut self, now: Instant) {
        if !matches!(self.state, State::Connected(_)) {
            return;
        }
        let incidents = admin::current_problems(&self.segment);
        let dropped = self.queue.dropped();
        if self.incident_list.as_ref().is_none_or(|list| list.is_outdated(&incidents, dropped, now)) {
            let message = incidents_message(&self.config, incidents.clone());
            self.queue.push(Entry { message, event: None, is_last: false });
            self.incident_list = Some(QueuedList { incidents, at: now, dropped });
        }
    }

    fn failed(&mut self, now: Instant, lasted: Duration, reason: &str) {
        let delay = self.backoff.next_delay(lasted, MAX_RECONNECT_DELAY);
        self.state = State::Disconnected(now + delay);
        self.row = MqttRow { is_connected: false, connected_at: 0, error: reason.into(), ..self.row };
        if self.outage.should_log_failure(reason, lasted) {
            log!(Warning, "no connection to MQTT broker {}: {reason}", self.config.broker().address());
        }
    }

    /// Sends queued messages, up to the limit of unacknowledged ones.
    fn send(&mut self, now: Instant) {
        // If the write of a message with a QoS above 0 fails, the Paho library frees that message twice (`MQTTAsync_processCommand`).
        // After a broker has closed its socket, the first write still succeeds, and only the next one fails. So we wait for each
        // acknowledgement before we send the next message.
        let limit = if self.config.mqtt_qos == 0 { MAX_INFLIGHT } else { 1 };
        while matches!(self.state, State::Connected(_)) && self.inflight.len() < limit {
            let Some(entry) = self.queue.pop() else { return };
            if let Err(reason) =
                self.limits.check_size(&entry.message).and_then(|()| self.suspects.check(&entry.message, now))
            {
                self.count_refusal(reason);
                self.finish(&entry);
                continue;
            }
            let Some(link) = &self.link else { return };
            match link.publish(&entry.message, &self.limits) {
                Some(token) => {
                    self.suspects.on_sent(&entry.message);
                    self.inflight.push_back(InflightMessage { entry, token });
                    // The first poll makes the library wake us when the result arrives.
                    self.process_deliveries();
                }
                None => {
                    self.queue.push_first(entry);
                    return self.connect(now);
                }
            }
        }
    }

    /// Processes the results of sent messages, in order.
    fn process_deliveries(&mut self) {
        if let Some(link) = self.link.take() {
            self.process_deliveries_on(&link);
            self.link = Some(link);
        }
    }

    fn process_deliveries_on(&mut self, link: &BrokerConnection) {
        while let Some(message) = self.inflight.front_mut() {
            match link.poll_delivery(&mut message.token) {
                None => return,
                Some(DeliveryResult::Accepted) => self.row.published += 1,
                Some(DeliveryResult::Refused(reason)) => self.count_refusal(reason),
                // The connection is about to be lost, so all unacknowledged messages are sent again.
                Some(DeliveryResult::Unknown) => return self.requeue_inflight(),
            }
            let Some(InflightMessage { entry, .. }) = self.inflight.pop_front() else { return };
            self.suspects.on_answer(&entry.message);
            self.finish(&entry);
        }
    }

    fn count_refusal(&mut self, reason: String) {
        self.row.refused += 1;
        self.refusal = reason;
    }

    /// Notes that a message is settled, so that the next MQTT process does not repeat its event.
    fn finish(&mut self, entry: &Entry) {
        if let Some((ring, number)) = entry.event
            && entry.is_last
            && let Some(seen) = self.row.seen.get_mut(ring as usize)
        {
            *seen = number;
        }
    }

    /// Messages or events lost since the start: dropped, missed, rejected.
    fn lost(&self) -> [u64; 3] {
        [self.dropped_before + self.queue.dropped(), self.row.missed, self.row.refused]
    }

    fn log_losses(&mut self, before: [u64; 3]) {
        let now = self.lost();
        if self.outage.should_log_loss(before, now) {
            if now[2] > before[2] {
                log!(Warning, "the MQTT broker rejects messages: {}", self.refusal)
            } else {
                log!(
                    Warning,
                    "MQTT messages are lost: the broker is unavailable or too slow, and the queue is full \
                     (mqtt_queue_size is {})",
                    self.config.mqtt_queue_size
                )
            }
        }
        let is_over = self.queue.is_empty() && self.inflight.is_empty();
        if let Some([dropped, missed, refused]) = self.outage.take_finished_loss(is_over, now) {
            log!(
                Log,
                "all queued MQTT messages were sent; meanwhile {dropped} messages were dropped, {missed} events missed \
                 and {refused} messages rejected"
            );
        }
    }

    fn write_row(&mut self) {
        self.row.dropped = self.dropped_before + self.queue.dropped();
        self.row.queued = (self.queue.len() + self.inflight.len()) as u64;
        if self.segment.mqtt.get() != self.row {
            self.segment.mqtt.set(&self.row);
        }
    }
}
