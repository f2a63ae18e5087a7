//! `read_after_write = members` with two instances: reads see the writes of both, and other tables stay on the standby.

use crate::cases::read_after_write::delayed;
use crate::cases::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::instances::{Store, System};
use crate::harness::members::members;
use crate::harness::replay::Replay;
use crate::harness::{Balancer, Client, Cluster, process, rest, shared, wait};
use crate::hosts::strict_reads::{READ, WRITE, read, reader, reads_on_standbys};

/// Prepares two members that read only on node 1.
fn prepare(conf: Conf) -> [Balancer; 2] {
    let conf = conf.set("read_after_write", "members").weights([0, 1, 0]).set("rest_api_enabled", "on");
    // A read on the primary would keep the later ones of its session from the paused standby.
    members(&conf.set("monotonic_reads", "off"), 2, &[]).try_into().unwrap_or_else(|_| unreachable!())
}

/// A client of one member, and the standby that it reads on.
pub(crate) struct Probe {
    pub(crate) client: Client,
    replay: Replay,
}

impl Probe {
    pub(crate) fn new(cluster: &Cluster, member: &Balancer) -> Probe {
        Probe { client: reader(member), replay: Replay::of(cluster) }
    }

    fn runs_on_standby(&mut self, sql: &str) -> bool {
        let before = reads_on_standbys(&mut self.client);
        self.client.query(sql).succeeded();
        reads_on_standbys(&mut self.client) > before
    }

    /// Lets the standby serve a read, and miss all later writes.
    pub(crate) fn pause_standby(&mut self) {
        wait::until_true("a read on the standby", || {
            self.replay.catch_up();
            self.runs_on_standby(READ)
        });
        self.replay.pause();
    }

    #[track_caller]
    pub(crate) fn assert_sees_write(&mut self, writer: &mut Client, way: usize) {
        self.pause_standby();
        let written = writer.query_value(WRITE);
        assert_eq!(read(&mut self.client, way).to_string(), written);
    }

    /// Waits until a write keeps only the reads of its table from the standby.
    pub(crate) fn wait_for_balanced_reads(&mut self, writer: &mut Client) {
        wait::until_true("a read of another table on the standby", || {
            self.assert_sees_write(writer, 4);
            self.runs_on_standby("SELECT n FROM quiet")
        });
    }
}

#[test]
fn reads_see_writes_of_a_member_and_stay_balanced() {
    let cluster = delayed(["0", "0"]);
    let [mut first, mut second] = prepare(Conf::of(&cluster));
    first.start_again(&[]);
    second.start_again(&[]);
    let (mut probe, mut writer) = (Probe::new(&cluster, &first), reader(&second));
    probe.wait_for_balanced_reads(&mut writer);
    (0..5).for_each(|way| probe.assert_sees_write(&mut writer, way));
    writer.run(&["PGPOOL SET read_after_write TO off"]);
    probe.assert_sees_write(&mut writer, 4);

    // The writer knows the definition of this table, but not yet its trigger.
    writer.run(&["UPDATE quiet SET n = 1"]);
    probe.client.run(&["CREATE TRIGGER up AFTER UPDATE ON quiet FOR EACH ROW EXECUTE FUNCTION count_up()"]);
    probe.pause_standby();
    writer.run(&["UPDATE quiet SET n = 1000"]);
    assert_eq!(probe.client.query_value(READ), "1000");

    let channel = second.child_titled("member channel").unwrap();
    probe.pause_standby();
    process::stop(channel);
    let written = writer.query_value(WRITE);
    assert_eq!(probe.client.query_value(READ), written);
    probe.assert_sees_write(&mut writer, 4);
    process::resume(channel);
}

#[test]
fn member_without_its_store_confirms_no_write() {
    let conf =
        Conf::of(shared()).set("wd_leader_election", "etcd").set("wd_etcd_addresses", "'127.0.0.1:1/key'");
    let [mut member, _] = prepare(conf);
    member.start_again(&[]);
    wait::until_true("the reason in /readyz", || {
        let response = rest::over_unix(&member, "GET", "/readyz");
        assert_ne!(response.status, 200);
        response.body.contains("no lease for writes: etcd does not answer")
    });
}

mod long {
    use super::*;

    #[test]
    fn reads_see_writes_across_join_upgrade_and_departure() {
        let (cluster, store) = (delayed(["0", "0"]), Store::start(System::Etcd, "127.0.0.1"));
        let [mut first, mut second] = prepare(store.configure(Conf::of(&cluster)));
        first.start_again(&[]);
        let (mut probe, mut own) = (Probe::new(&cluster, &first), reader(&first));
        probe.wait_for_balanced_reads(&mut own);

        probe.pause_standby();
        second.start_again(&[]);
        let mut writer = reader(&second);
        let written = writer.query_value(WRITE);
        assert_eq!(probe.client.query_value(READ), written);
        probe.wait_for_balanced_reads(&mut writer);

        let upgraded = UpgradeFixture { balancer: second };
        upgraded.upgrade();
        let mut position = first.log().rfind("reads follow").unwrap();
        first.wait_log_after(&mut position, "does not report all its writes");
        probe.assert_sees_write(&mut writer, 4);
        writer.terminate();
        let mut writer = reader(&upgraded.balancer);
        probe.wait_for_balanced_reads(&mut writer);

        probe.pause_standby();
        let written = writer.query_value(WRITE);
        drop(upgraded);
        assert_eq!(probe.client.query_value(READ), written);
        probe.wait_for_balanced_reads(&mut own);
    }
}
