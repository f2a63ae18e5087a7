//! Reads input as a stream of packets, a heartbeat and a local request. Its lines go to the members of a cluster, as
//! type and data of packets. It must not panic or accept a signature of another key.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use cluster::failover::Request;
use cluster::watchdog::packet::Packet;
use cluster::watchdog::payload::Proposal;
use cluster::watchdog::{
    ClusterCommand, Heartbeat, HeartbeatKeys, Input, IpcRequest, Member, MemberConfig, Output, QuorumRules,
    Settings, Watchdog, ipc,
};
use state::shm::{Cause, NodeStatus};

const KEY: &str = "secret";
const OTHER_KEY: &str = "another secret";

/// A leader and a standby.
struct Cluster {
    members: [Watchdog; 2],
    now: Duration,
    sent: Vec<Packet>,
}

fn start_member(own: usize, key: &str) -> Watchdog {
    let member = |id| Member { id, host: format!("h{id}"), wd_port: 9000, pgpool_port: 9999 };
    let config = MemberConfig {
        own,
        members: (0..2).map(member).collect(),
        priority: 1,
        key: key.to_owned(),
        delegate_ip: String::new(),
        version: "1".to_owned(),
        host: "Linux".to_owned(),
        rules: QuorumRules { require_quorum: true, require_consensus: true, ..QuorumRules::default() },
        settings: Settings::default(),
        remove_shutdown_members: false,
        lost_removal_timeout: None,
        no_show_removal_timeout: None,
    };
    Watchdog::new(config, 1_000_000)
}

impl Cluster {
    fn elect() -> Cluster {
        let mut cluster = Cluster {
            members: [0, 1].map(|own| start_member(own, KEY)),
            now: Duration::ZERO,
            sent: Vec::new(),
        };
        cluster.step(|_| Input::NodeStatuses(vec![NodeStatus::Up; 3], Some(0)));
        cluster.step(Input::Connected);
        while cluster.members.iter().any(|member| member.rows().0.leader().is_none()) {
            assert!(cluster.now.as_secs() < 60, "no leader");
            cluster.step(|_| Input::Time);
        }
        cluster
    }

    /// Gives each member the input for the number of the other one, and delivers all resulting packets.
    fn step(&mut self, input: impl Fn(usize) -> Input) {
        self.now += Duration::from_secs(1);
        let mut inputs = VecDeque::from([(0, input(1)), (1, input(0))]);
        let limit = self.sent.len() + 1000;
        while let Some((id, input)) = inputs.pop_front() {
            for output in self.members[id].step(self.now, input) {
                if let Output::Send(to, packet) = output {
                    self.sent.push(packet.clone());
                    inputs.push_back((to, Input::Packet(id, packet)));
                }
            }
            assert!(self.sent.len() < limit, "the members answer each other without end");
        }
    }

    fn report_failure(&mut self) {
        let request = Request::Failed { node: 1, reason: "gone".to_owned(), cause: Cause::HealthCheck };
        self.step(|_| Input::Proposal(Proposal { request: request.clone(), confirmed: false, by: 7 }));
    }
}

/// Returns valid inputs, mostly the packets of an election, a failover and a shutdown.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut cluster = Cluster::elect();
    cluster.report_failure();
    cluster.step(|_| Input::ClusterCommand(ClusterCommand::Stop('f')));
    cluster.step(|_| Input::Leave);
    let mut seeds: BTreeSet<_> = cluster.sent.iter().map(|it| [&[it.kind][..], &it.data].concat()).collect();
    let mut request = ipc::encode_status_change(KEY, 1, false, "gone");
    // Removes the length.
    request.drain(1..5);
    seeds.extend([
        request,
        cluster.sent.iter().take(3).flat_map(Packet::bytes).collect(),
        Heartbeat { from: "h1".to_owned(), pgpool_port: 9999, sent: cluster.now }.packet(KEY).to_vec(),
        HeartbeatKeys::new(KEY.to_owned()).announcement(cluster.now),
    ]);
    seeds.into_iter().collect()
}

/// Returns whether the input is accepted as a packet of a member.
pub(crate) fn check(bytes: &[u8]) -> bool {
    assert!(Heartbeat::read(bytes, OTHER_KEY).is_err());
    HeartbeatKeys::new(KEY.to_owned()).on_announcement(1, bytes);
    let mut rest = bytes.to_vec();
    let mut packets: Vec<_> = std::iter::from_fn(|| Packet::take_from(&mut rest).ok()?).collect();
    assert_eq!(packets.iter().flat_map(Packet::bytes).chain(rest).collect::<Vec<_>>(), bytes);

    let (mut cluster, stranger) = (Cluster::elect(), start_member(0, OTHER_KEY));
    let id = cluster.sent.last().map_or(0, |packet| packet.id);
    let lines = bytes.split(|byte| *byte == b'\n').filter_map(<[u8]>::split_first);
    packets.extend(lines.map(|(kind, data)| Packet { kind: *kind, id, data: data.to_vec() }));
    for packet in &packets {
        assert!(stranger.recognise(None, packet).is_err());
        let _ = IpcRequest::read(packet.kind, &packet.data, KEY, 0);
        cluster.step(|from| Input::Packet(from, packet.clone()));
    }
    // Uses the values that the members have stored.
    cluster.report_failure();
    cluster.now += Duration::from_secs(60);
    cluster.step(|_| Input::Time);
    let _ = cluster.members.each_ref().map(Watchdog::rows);
    packets.iter().any(|packet| cluster.members.iter().any(|it| it.recognise(None, packet).is_ok()))
}
