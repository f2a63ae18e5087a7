//! Polls each member for its status, and publishes what follows from the answers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::sleep;

use super::link::{Call, Link};
use super::{Channel, INTERVAL};
use admin::Instance;
use admin::ipc::message::wake_supervisor;
use admin::operator::Entry;
use base::log::{Level, Line};
use base::stored::known_items;
use base::sys::clock::Monotonic;
use base::sys::{process, signals};
use cluster::watchdog::lease::LeaseVote;
use state::config::Budget;
use state::shm::{
    AddressHashes, Admission, LimitShare, MAX_MEMBERS, PeerView, Renumbering, SessionStatus, UsageKey,
    counted_keys,
};

/// Calls for changed tables per `INTERVAL`, if there is a query cache.
const CACHE_CALLS: u32 = 10;

/// Time for which a member without clients keeps its share of the connection limits.
const BUSY_TIME: Duration = Duration::from_secs(10);

/// Silence after which a member cannot have renewed its write lease through this one. A lease lasts half as long.
const LOSS_TIME: Duration = Duration::from_secs(10);

/// State of a member. Fields may be missing, so that versions can differ.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Its `lease::LeaseVote`.
    pub view: [u64; 8],
    /// The list to which the node numbers in `view` and `settings` refer.
    nodes: AddressHashes,
    switchovers: [u64; 2],
    sessions: u64,
    connections: u64,
    is_paused: bool,
    /// The member uses the primary without a lease.
    needs_no_lease: bool,
    /// The member reports all writes of its clients.
    reports_writes: bool,
    /// The member claims a share of the connection limits.
    is_busy: bool,
    /// The other members that it knows, and whether it leaves them a share.
    shares: BTreeMap<String, bool>,
    /// The members that it has lost for `LOSS_TIME`.
    lost: Vec<String>,
    usage: BTreeMap<UsageKey, u32>,
    /// Changes since the last call on this connection.
    #[serde(deserialize_with = "known_items")]
    pub settings: Vec<Entry>,
}

/// Another member.
pub(super) struct Peer {
    pub(super) member: Instance,
    task: AbortHandle,
    /// Its last answer.
    status: Status,
    row: Option<PeerView>,
    /// Last time that it answered, or that the election saw it.
    seen_at: Instant,
    /// A majority has lost it, so it has no write lease.
    is_expired: bool,
    /// Error of the last attempt to reach it.
    pub(super) failure: Option<io::ErrorKind>,
}

impl Status {
    /// Translates the node numbers to those of this list. Settings of servers that it lacks are dropped.
    fn renumber(&mut self, nodes: &AddressHashes) {
        let Some(renumbering) = Renumbering::between(&self.nodes, nodes) else { return };
        self.view = LeaseVote::from_words(self.view).renumbered(&renumbering).to_words();
        let settings = std::mem::take(&mut self.settings).into_iter();
        self.settings =
            settings.filter_map(|(it, version)| Some((it.renumbered(&renumbering)?, version))).collect();
    }

    fn row(&self, asked_at: Monotonic) -> PeerView {
        let Status { view, switchovers, sessions, connections, is_paused, needs_no_lease, .. } = *self;
        PeerView {
            view,
            switchovers,
            asked_at: asked_at.as_micros(),
            sessions,
            connections,
            is_paused,
            needs_no_lease,
        }
    }
}

impl Peer {
    /// True if it does not run, or has no write lease. Any other silent member may still serve clients.
    pub(super) fn is_stopped(&self) -> bool {
        !self.is_expected() && (self.is_expired || self.failure == Some(io::ErrorKind::ConnectionRefused))
    }

    fn is_lost(&self) -> bool {
        self.seen_at.elapsed() >= LOSS_TIME
    }

    /// True if a command is complete only with this member.
    pub(super) fn is_expected(&self) -> bool {
        self.member.is_live || self.failure.is_none()
    }

    /// True if it may run, but does not answer.
    pub(super) fn is_silent(&self) -> bool {
        self.failure.is_some() && !self.is_stopped()
    }

    fn gets_share(&self) -> bool {
        !self.is_stopped() && (self.status.is_busy || self.failure.is_some() || self.row.is_none())
    }

    fn writes_known_until(&self) -> u64 {
        if self.is_stopped() {
            u64::MAX
        } else if self.failure.is_none() && self.status.reports_writes {
            self.row.map_or(0, |row| row.valid_until())
        } else {
            0
        }
    }
}

impl Channel {
    /// Begins to poll new members, and forgets removed ones when they no longer answer.
    pub(super) fn follow_member_list(self: &Rc<Self>) {
        let term = self.segment.member_writes.term();
        let all = admin::instances(&self.segment, &self.context.borrow().config);
        let (own, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| it.is_own);
        let Some(own) = own.first() else { return };
        self.own.set(Some(*own));
        let mut peers = self.peers.borrow_mut();
        let address = |it: &Instance| (it.number, it.name, it.host, it.port);
        peers.retain(|_, peer| {
            let listed = others.iter().find(|other| other.name == peer.member.name);
            if listed.map(address) == Some(address(&peer.member)) {
                return true;
            }
            self.segment.peers.set_view(peer.member.number, None);
            // It may serve clients without the election. Its number is free for another member.
            peer.member.number = MAX_MEMBERS;
            peer.member.is_live = false;
            let stays = listed.is_none() && peer.failure.is_none();
            if !stays {
                peer.task.abort();
                self.segment.peers.apply_unknown_changes();
            }
            stays
        });
        for member in others {
            let peer = peers.entry(member.name.to_string()).or_insert_with(|| {
                let task = spawn_local(Rc::clone(self).follow(member)).abort_handle();
                Peer {
                    member,
                    task,
                    status: Status::default(),
                    row: None,
                    seen_at: Instant::now(),
                    is_expired: false,
                    failure: None,
                }
            });
            peer.member = member;
            if peer.is_expected() {
                peer.seen_at = Instant::now();
            }
        }
        self.writes.borrow_mut().set_members(term, peers.keys().cloned());
        self.find_expired(&mut peers);
    }

    /// Marks the members with expired write leases. Without leases, only the list of members ends the wait for one.
    fn find_expired(&self, peers: &mut BTreeMap<String, Peer>) {
        let has_lease =
            self.context.borrow().config.needs_write_lease() && self.segment.lease.get().is_valid();
        let answering = peers.values().filter(|peer| peer.failure.is_none() && peer.member.is_live);
        let votes: Vec<_> = answering.flat_map(|peer| peer.status.lost.clone()).collect();
        let members = 1 + peers.len();
        for (name, peer) in peers {
            let count = 1 + votes.iter().filter(|lost| *lost == name).count();
            let is_expired =
                has_lease && !peer.status.needs_no_lease && peer.is_lost() && 2 * count > members;
            if is_expired && !peer.is_stopped() {
                base::log!(Log, "member {name:?} counts as stopped: its lease has ended");
            }
            peer.is_expired = is_expired;
        }
    }

    /// True if each member that answers has sent its settings, and knows this one.
    pub(super) fn has_met_all(&self) -> bool {
        self.own.get().is_some_and(|own| {
            let is_met =
                |peer: &Peer| peer.failure.is_some() || peer.status.shares.contains_key(own.name.as_str());
            self.peers.borrow().values().all(is_met)
        })
    }

    async fn follow(self: Rc<Self>, member: Instance) {
        loop {
            let Err(error) = self.poll_member(&member).await;
            self.writes.borrow_mut().on_failure(member.name.as_str());
            self.release_reads();
            if let Some(peer) = self.peers.borrow_mut().get_mut(member.name.as_str())
                && peer.failure.replace(error.kind()) != Some(error.kind())
            {
                self.segment.peers.apply_unknown_changes();
                let level = if peer.is_stopped() { Level::Log } else { Level::Warning };
                Line::new(
                    level,
                    format!("could not reach member {:?} on port {}: {error}", member.name, member.port),
                )
                .detail("While it may run, it keeps its share of the connection limits, and no cached result is used.")
                .hint("All members need the same wd_authkey, and access to wd_channel_port.")
                .emit();
            }
            sleep(INTERVAL).await;
        }
    }

    async fn poll_member(&self, member: &Instance) -> io::Result<Infallible> {
        let mut link = Link::connect(&self.key(), member).await?;
        self.segment.peers.apply_unknown_changes();
        let calls = if self.segment.cache.results().is_some() { CACHE_CALLS } else { 1 };
        let name = member.name.as_str();
        loop {
            let asked_at = Monotonic::now();
            self.request_changes(name, &mut link).await?;
            self.on_status(member, link.call(&Call::Status).await?, asked_at);
            for _ in 1..calls {
                self.serve_reads(name, &mut link, INTERVAL / calls).await?;
                self.request_changes(name, &mut link).await?;
            }
            self.serve_reads(name, &mut link, INTERVAL / calls).await?;
        }
    }

    fn on_status(&self, member: &Instance, mut status: Status, asked_at: Monotonic) {
        status.renumber(&self.numbering.borrow().nodes);
        self.settings.borrow_mut().merge_all(std::mem::take(&mut status.settings));
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(member.name.as_str()) else { return };
        if peer.failure.take().is_some() || peer.row.is_none() {
            base::log!(Log, "member {:?} answers on the channel", member.name);
        }
        if status.reports_writes && !peer.status.reports_writes {
            self.segment.peers.apply_unknown_changes();
        }
        let has_switchover_changed = status.switchovers != peer.status.switchovers;
        peer.row = Some(status.row(asked_at));
        peer.status = status;
        self.segment.peers.set_view(peer.member.number, peer.row);
        drop(peers);
        if has_switchover_changed {
            wake_supervisor();
        }
        self.publish_usage();
    }

    /// Returns the state of this member, without its settings.
    pub(super) fn status(&self) -> Status {
        let segment = &self.segment;
        let config = &self.context.borrow().config;
        let sessions = admin::workers(segment).map(|(_, row)| row.sessions).sum();
        // A single session, such as that of a monitoring tool, rarely needs more than one connection.
        if sessions > 1 || segment.sessions.count(|row| row.status == SessionStatus::AwaitingConnection) > 0 {
            self.busy_until.set(Some(Instant::now() + BUSY_TIME));
        }
        let is_busy = self.busy_until.get() > Some(Instant::now());
        // Before the connections are counted: later ones obey the share.
        self.publish_share(is_busy);
        let (connections, mut usage) = Budget::from_config(config).count_for_members(segment);
        if !config.shares_connections() || config.may_override_pool_mode() {
            admin::workers(segment)
                .flat_map(|(worker, _)| {
                    (0..segment.sessions.used(worker)).map(move |slot| segment.sessions.get(worker, slot))
                })
                .filter(|row| {
                    row.status != SessionStatus::WaitForConnection && row.admission == Admission::In
                })
                .filter(|row| {
                    !config
                        .shares_connections_in(config.pool_mode_of(row.database.as_str(), row.user.as_str()))
                })
                .flat_map(|it| counted_keys(it.user, it.database))
                .for_each(|key| *usage.entry(key).or_default() += 1);
        }
        let peers = self.peers.borrow();
        Status {
            // For a moment after a reload, the vote may still have the former number. It then matches no other vote, unless two
            // primaries have the same timeline.
            view: segment.peers.own_view(),
            nodes: self.numbering.borrow().nodes.clone(),
            switchovers: segment.lease.switchovers(),
            sessions,
            connections,
            is_paused: segment.pause.number().is_some(),
            needs_no_lease: !config.needs_write_lease(),
            reports_writes: segment.cache.results().is_some_and(|results| !results.is_suspended()),
            is_busy,
            shares: peers.iter().map(|(name, peer)| (name.clone(), peer.gets_share())).collect(),
            lost: peers.iter().filter(|(_, peer)| peer.is_lost()).map(|(name, _)| name.clone()).collect(),
            usage,
            settings: Vec::new(),
        }
    }

    /// Writes the last answers to shared memory.
    pub(super) fn publish(&self) {
        let Some(own) = self.own.get() else { return };
        self.publish_usage();
        let row = self.status().row(Monotonic::now());
        let peers = self.peers.borrow();
        self.segment.peers.set_view(own.number, Some(row));
        self.segment.peers.set_writes_known_until(
            peers.values().map(Peer::writes_known_until).fold(row.valid_until(), u64::min),
        );
    }

    fn publish_usage(&self) {
        let mut sums = BTreeMap::<UsageKey, u32>::new();
        for peer in self.peers.borrow().values().filter(|peer| peer.failure.is_none()) {
            for (key, count) in &peer.status.usage {
                sums.entry(*key).and_modify(|sum| *sum = sum.saturating_add(*count)).or_insert(*count);
            }
        }
        if self.usage.borrow().as_ref() != Some(&sums) {
            self.segment.peers.set_usage_elsewhere(sums.iter().map(|(key, count)| (*key, *count)));
            self.usage.replace(Some(sums));
        }
    }

    /// Takes a share only after all members have left it. One that is not reachable does so for the same reason.
    fn publish_share(&self, is_busy: bool) {
        let Some(own) = self.own.get() else { return };
        let peers = self.peers.borrow();
        let before = self.segment.peers.limit_share();
        let name = own.name.as_str();
        let agrees = |peer: &Peer| peer.failure.is_some() || peer.status.shares.get(name) == Some(&true);
        let has_share = is_busy && (before.busy > 0 || peers.values().all(agrees));
        let others = peers.values().filter(|peer| peer.gets_share());
        let [members, busy, rank] = [
            1 + peers.values().filter(|peer| !peer.is_stopped()).count(),
            if has_share { 1 + others.clone().count() } else { 0 },
            others.filter(|peer| peer.member.name.as_str() < name).count(),
        ]
        .map(|count| u8::try_from(count).unwrap_or(u8::MAX));
        let share = LimitShare { members, busy, rank };
        if share != before {
            self.segment.peers.set_limit_share(share);
            // Idle workers must close connections, too. One that has exited needs no signal.
            admin::workers(&self.segment)
                .for_each(|(_, row)| _ = process::send_signal(row.pid, signals::WAKE));
        }
    }
}
