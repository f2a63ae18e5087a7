//! Watchdog process without connections to other members: a lease in etcd decides which one leads
//! (`wd_leader_election = etcd`).
//!
//! A thin layer around `watchdog::lease`. The leader has the virtual IP and detaches failed nodes for good. The other members
//! put a failed node into quarantine, so that they run no scripts.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::super::background_tasks::BackgroundTasks;
use super::super::etcd_client::EtcdClient;
use super::event_source::EventSource;
use super::virtual_ip::LeaderTasks;
use crate::cluster::failover;
use crate::config::Config;
use crate::discovery::address::Url;
use crate::log::{Level, Line};
use crate::shm::{MemberRow, MemberState, WatchdogRow};
use crate::supervisor::{ChildCommand, ChildContext, FromSupervisor, Request};
use crate::sys::signals::{Signal, Signals};
use crate::sys::{clock, host, poll};
use crate::watchdog::Input;
use crate::watchdog::lease::{Candidate, LeaseAnswer, LeaseRequest, REQUEST_TIMEOUT, TTL};
use crate::watchdog::payload::Proposal;

const ETCD_PORT: u16 = 2379;

/// Interval for checking time limits.
const TICK: Duration = Duration::from_millis(100);

/// The lock in etcd, through its JSON gateway. All calls block.
#[derive(Clone)]
struct Lock {
    client: EtcdClient,
    urls: Vec<Url>,
    /// Key in base64.
    key: String,
    /// Value of this member in base64: its number and host name.
    value: String,
}

impl Lock {
    fn configured(config: &Config) -> io::Result<Lock> {
        let urls: Vec<Url> =
            config.wd_etcd_addresses.iter().map(|address| Url::parse(address, ETCD_PORT)).collect();
        let path = urls.iter().map(|url| url.path.as_str()).find(|path| !path.is_empty());
        let path = path.ok_or_else(|| io::Error::other("wd_etcd_addresses needs the path of the lock"))?;
        let value = format!("{} {}", config.own_member, host::system_and_name());
        Ok(Lock {
            key: BASE64.encode(format!("/{path}")),
            value: BASE64.encode(value),
            urls,
            client: client(config),
        })
    }

    /// Sends a request to one address after the other until one answers.
    fn post(&self, path: &str, body: &Value) -> Result<Value, String> {
        self.first_answer(|base| self.client.post(base, path, body))
    }

    fn first_answer<T>(&self, ask: impl Fn(&str) -> Result<T, String>) -> Result<T, String> {
        let mut error = String::new();
        for url in &self.urls {
            match ask(&url.base) {
                Ok(answer) => return Ok(answer),
                Err(text) => error = text,
            }
        }
        Err(error)
    }

    fn ask(&self, request: &LeaseRequest) -> Result<LeaseAnswer, String> {
        match request {
            LeaseRequest::Campaign => self.campaign(),
            LeaseRequest::Renew(lease) => self.first_answer(|base| self.renew(base, lease)),
        }
    }

    fn renew(&self, base: &str, lease: &str) -> Result<LeaseAnswer, String> {
        let answer: Value = self.client.post(base, "lease/keepalive", &json!({ "ID": lease }))?;
        // An expired lease has no TTL.
        let is_renewed = answer["result"]["TTL"].as_str().is_some_and(|ttl| ttl != "0");
        // A lease survives the deletion of its key, and then another member can take the lock.
        let lock: Value = self.client.post(base, "kv/range", &json!({ "key": self.key }))?;
        let has_lock = is_renewed && lock["kvs"][0]["lease"] == lease;
        Ok(if has_lock { LeaseAnswer::Renewed } else { LeaseAnswer::Expired })
    }

    fn campaign(&self) -> Result<LeaseAnswer, String> {
        let Lock { key, value, .. } = self;
        let holder = self.post("kv/range", &json!({ "key": key }))?;
        if let Some(holder) = holder["kvs"][0]["value"].as_str() {
            return Ok(LeaseAnswer::Lost(decode(holder)));
        }
        let granted = self.post("lease/grant", &json!({ "TTL": TTL.as_secs() }))?;
        let lease = granted["ID"].as_str().ok_or("etcd has granted no lease")?;
        let answer = self.post(
            "kv/txn",
            &json!({
                "compare": [{ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" }],
                "success": [{ "request_put": { "key": key, "value": value, "lease": lease } }],
                "failure": [{ "request_range": { "key": key } }],
            }),
        )?;
        if answer["succeeded"] == true {
            return Ok(LeaseAnswer::Won(lease.to_owned()));
        }
        let holder = &answer["responses"][0]["response_range"]["kvs"][0]["value"];
        Ok(LeaseAnswer::Lost(decode(holder.as_str().unwrap_or_default())))
    }
}

fn client(config: &Config) -> EtcdClient {
    EtcdClient::configured(config, REQUEST_TIMEOUT / 2)
}

fn decode(value: &str) -> String {
    String::from_utf8_lossy(&BASE64.decode(value).unwrap_or_default()).into_owned()
}

/// Takes part in the election until a stop signal or the end of the supervisor.
pub(super) fn run(context: ChildContext) -> io::Result<()> {
    let (lock, now) = (Lock::configured(&context.config)?, Instant::now());
    let mut election = Election {
        signals: Signals::new()?,
        requests: BackgroundTasks::new()?,
        candidate: Candidate::default(),
        tasks: LeaderTasks::new(&context.config, context.segment)?,
        started_at: now,
        row: WatchdogRow::default(),
        has_failed: false,
        lock,
        context,
    };
    crate::log!(Log, "watchdog: taking part in the leader election in etcd");
    while election.process_commands() {
        election.advance();
        let fds = [election.signals.as_fd(), election.context.supervisor.as_fd(), election.requests.as_fd()];
        if poll::readable(fds, Some(TICK))?[2] {
            election.requests.drain();
        }
    }
    election.leave();
    Ok(())
}

struct Election {
    context: ChildContext,
    signals: Signals,
    requests: BackgroundTasks<Result<LeaseAnswer, String>>,
    lock: Lock,
    candidate: Candidate,
    tasks: LeaderTasks,
    /// Start time, from which the time of the candidate counts.
    started_at: Instant,
    /// State as last written to shared memory.
    row: WatchdogRow,
    /// True if the last request has failed.
    has_failed: bool,
}

impl Election {
    fn advance(&mut self) {
        while let Some(answer) = self.requests.next_result() {
            if let Err(error) = &answer
                && !self.has_failed
            {
                Line::new(Level::Warning, "watchdog: etcd does not answer").detail(error.as_str()).emit();
            }
            self.has_failed = answer.is_err();
            self.candidate.on_answer(answer.ok());
        }
        if let Some(request) = self.candidate.next_request(self.started_at.elapsed()) {
            let lock = self.lock.clone();
            if let Err(error) = self.requests.start("etcd".to_owned(), move || lock.ask(&request)) {
                crate::log!(Warning, "watchdog: could not start a thread: {error}");
                self.candidate.on_answer(None);
            }
        }
        self.publish();
        for input in self.tasks.advance(&self.context.segment, Instant::now()) {
            if let Input::Escalated(escalated) = input {
                self.row.escalated = escalated;
                self.context.segment.set_watchdog(&self.row);
            }
        }
    }

    fn leads(&self) -> bool {
        self.candidate.leads(self.started_at.elapsed())
    }

    /// Writes a change of the leader to shared memory.
    fn publish(&mut self) {
        let own = self.context.config.own_member;
        let other = self.candidate.other_leader().and_then(|value| value.split(' ').next()?.parse().ok());
        let leader = if self.leads() { Some(own) } else { other.filter(|other: &usize| *other != own) };
        let leader_plus_1 = leader.map_or(0, |id| id as u32 + 1);
        if self.row.is_running && self.row.leader_plus_1 == leader_plus_1 {
            return;
        }
        let has_led = self.row.is_running && self.row.leader() == Some(own);
        self.row = WatchdogRow {
            is_running: true,
            started_at: if self.row.is_running { self.row.started_at } else { clock::unix_seconds() },
            own: own as u32,
            leader_plus_1,
            quorum: if leader.is_some() { 1 } else { -2 },
            knows_nodes: true,
            changed_at: clock::unix_seconds(),
            ..self.row
        };
        let state = if leader == Some(own) { MemberState::Leader } else { MemberState::Standby };
        let member = MemberRow {
            is_used: true,
            state,
            since: clock::unix_seconds(),
            node_name: host::system_and_name().as_str().into(),
            ..MemberRow::default()
        };
        self.context.segment.set_member(own, &member);
        self.context.segment.set_watchdog(&self.row);
        match (leader == Some(own), has_led) {
            (true, false) => crate::log!(Log, "watchdog: this member leads: it has the lock in etcd"),
            (false, true) => crate::log!(Log, "watchdog: this member no longer leads"),
            _ => {}
        }
    }

    /// Processes signals and commands; returns false if the process must exit.
    fn process_commands(&mut self) -> bool {
        while let Some(signal) = self.signals.read() {
            match signal {
                Signal::Terminate | Signal::Interrupt | Signal::Quit => return false,
                Signal::Hangup => {
                    self.context.reload();
                    self.lock.client = client(&self.context.config);
                    // Other credentials may fail for another reason.
                    self.has_failed = false;
                    self.tasks.reload(&self.context.config);
                }
                Signal::User1 | Signal::User2 | Signal::Child => {}
            }
        }
        while let Some(incoming) = self.context.supervisor.recv() {
            match incoming {
                FromSupervisor::Command(ChildCommand::Propose(proposal)) => self.decide(proposal),
                FromSupervisor::Command(ChildCommand::SetWatchdogMembership(false)) => {
                    self.context.segment.set_watchdog_stopped(true);
                    return false;
                }
                FromSupervisor::Disconnected => return false,
                FromSupervisor::Command(_) | FromSupervisor::Answer(_) => {}
            }
        }
        true
    }

    /// Confirms the failure of a node if this member leads. Otherwise the node is only put into quarantine.
    fn decide(&self, proposal: Proposal) {
        let failover::Request::Failed { node, reason, cause } = proposal.request else { return };
        let decided = match self.leads() {
            true => failover::Request::FailureConfirmed { node, reason, cause },
            false => failover::Request::Quarantine { node, reason },
        };
        if let Err(error) = self.context.supervisor.send(&Request::Failover(decided)) {
            crate::log!(Warning, "watchdog: could not send a request to the supervisor: {error}");
        }
    }

    /// Releases the virtual IP, then the lock, so that another member can take over at once.
    fn leave(&mut self) {
        let lease = self.candidate.resign();
        self.publish();
        self.tasks.shut_down();
        if let Some(lease) = lease
            && let Err(error) = self.lock.post("lease/revoke", &json!({ "ID": lease }))
        {
            crate::log!(Log, "watchdog: could not release the lock, which expires by itself: {error}");
        }
    }
}
