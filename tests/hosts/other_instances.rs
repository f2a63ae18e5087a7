//! A default `read_after_write = global` beside other instances: reads see their writes, and need no primary for that.

use std::process::Command;
use std::time::{Duration, Instant};

use super::strict_reads::{READ, WRITE, reader, reads_on_standbys};
use crate::cases::incidents::incident;
use crate::cases::read_after_write::delayed;
use crate::harness::balancer::Conf;
use crate::harness::members::members;
use crate::harness::network::Site;
use crate::harness::{Balancer, Client, Cluster, process, tools, wait};
use crate::interop::member_writes::Probe;

/// Reads prefer node 1. With `monotonic_reads`, a read on the primary would keep the later ones from the paused standby.
fn conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster).weights([0, 1, 0]).set("monotonic_reads", "off").set("rest_api_enabled", "on")
}

fn start_members(conf: &Conf) -> [Balancer; 2] {
    let mut all = members(conf, 2, &[]);
    all.iter_mut().for_each(|member| member.start_again(&[]));
    all.try_into().unwrap_or_else(|_| unreachable!())
}

fn doctor(balancer: &Balancer) -> String {
    let mut bctl = Command::new(tools::own_tool("bctl"));
    bctl.env("BCTL_PORT", balancer.rest_port().to_string())
        .args(["doctor", "--file"])
        .arg(balancer.conf_path());
    tools::run(&mut bctl).out
}

#[test]
fn reads_see_the_writes_of_an_unrelated_instance() {
    let cluster = delayed(["0", "0"]);
    let mut other = Balancer::start(conf(&cluster));
    let balancer = Balancer::start(conf(&cluster).with_8_workers());
    let (mut probe, mut writer) = (Probe::new(&cluster, &balancer), reader(&other));
    (0..5).for_each(|way| probe.assert_sees_write(&mut writer, way));
    incident(&balancer, "other_instance", "ongoing");
    let advice = doctor(&balancer);
    assert!(advice.contains("To give the standbys their share back, set use_watchdog"), "{advice}");

    // An explicit value keeps its meaning.
    probe.client.run(&["PGPOOL SET read_after_write TO global"]);
    probe.pause_standby();
    assert_ne!(writer.query_value(WRITE), probe.client.query_value(READ));
    probe.client.run(&["PGPOOL RESET read_after_write"]);

    // The standby gets reads again after the other instance has left, but not before it has that instance's last write.
    let written = writer.query_value(WRITE);
    other.stop();
    incident(&balancer, "other_instance", "ended");
    assert_eq!(probe.client.query_value(READ), written);
    probe.wait_for_balanced_reads(&mut reader(&balancer));
}

#[test]
fn failed_check_does_not_hide_an_instance_of_another_role() {
    let cluster = delayed(["0", "0"]);
    cluster.prepare("postgres", "CREATE ROLE checker LOGIN");
    let other = Balancer::start(conf(&cluster));
    let balancer = Balancer::start(conf(&cluster).set("sr_check_user", "'checker'"));
    let (mut probe, mut writer) = (Probe::new(&cluster, &balancer), reader(&other));
    probe.assert_sees_write(&mut writer, 0);

    probe.pause_standby();
    let check = "SELECT pid FROM pg_stat_activity WHERE usename = 'checker' AND application_name LIKE 'pgbalancer check %'";
    let check = cluster.on_primary("postgres", check).parse().unwrap();
    process::stop(check);
    wait::until_true("a check without an answer", || {
        probe.client.query("SHOW POOL_NODES").column("pg_status")[0] != "up"
    });
    let (written, read) = (writer.query_value(WRITE), probe.client.query_value(READ));
    process::resume(check);
    assert_eq!(read, written);
}

#[test]
fn members_see_each_others_writes_by_default() {
    let cluster = delayed(["0", "0"]);
    let [first, second] = start_members(&conf(&cluster));
    let (mut probe, mut writer) = (Probe::new(&cluster, &first), reader(&second));
    probe.wait_for_balanced_reads(&mut writer);
    (0..5).for_each(|way| probe.assert_sees_write(&mut writer, way));

    // The members do not report the writes of a third instance.
    let third = Balancer::start(conf(&cluster));
    let mut writer = reader(&third);
    wait::until_true("strict reads", || {
        probe.pause_standby();
        writer.query_value(WRITE) == probe.client.query_value(READ)
    });
    probe.assert_sees_write(&mut writer, 4);
}

/// Checks that a standby keeps serving reads after `lose_primary`, although the primary is never detached.
fn read_without_primary(
    cluster: &Cluster,
    start: impl Fn(Conf) -> [Balancer; 2],
    lose_primary: impl FnOnce(),
) {
    cluster.prepare("postgres", "CREATE TABLE kept AS SELECT 1 AS n");
    let conf = Conf::of(cluster).weights([0, 1, 0]).set("backend_flag0", "DISALLOW_TO_FAILOVER");
    let [_other, balancer] = start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_true("three reads in a row on the standby", || {
        let before = reads_on_standbys(&mut client);
        client.run(&["SELECT n FROM kept"; 3]);
        reads_on_standbys(&mut client) == before + 3
    });
    lose_primary();
    let begun = Instant::now();
    for _ in 0..20 {
        assert_eq!(client.query_value("SELECT n FROM kept"), "1");
    }
    assert!(begun.elapsed() < Duration::from_secs(9), "{:?}", begun.elapsed());
}

#[test]
fn reads_beside_another_instance_outlast_a_silent_primary() {
    let site = Site::start(1);
    let start = |conf: Conf| [(); 2].map(|()| site.start_balancer(conf.clone()));
    read_without_primary(&site.cluster, start, || site.servers[0].silence());
}

#[test]
fn reads_of_members_outlast_a_crashed_primary() {
    let cluster = Cluster::private_with_standbys(None, 1);
    read_without_primary(&cluster, |conf| start_members(&conf), || cluster.nodes[0].kill());
}

mod long {
    use super::*;

    #[test]
    fn reads_beside_another_instance_outlast_a_crashed_primary() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let start = |conf: Conf| [(); 2].map(|()| Balancer::start(conf.clone()));
        read_without_primary(&cluster, start, || cluster.nodes[0].kill());
    }

    #[test]
    fn member_that_reports_no_writes_is_an_incident() {
        let cluster = delayed(["0", "0"]);
        let [first, mut second] = start_members(&conf(&cluster));
        second.rewrite(|conf| conf.set("read_after_write", "global"));
        second.reload();
        incident(&first, "other_instance", "ongoing");
        assert!(doctor(&first).contains("A member does not report its writes"));
        Probe::new(&cluster, &first).assert_sees_write(&mut reader(&second), 4);
        second.rewrite(|conf| conf.unset("read_after_write"));
        second.reload();
        incident(&first, "other_instance", "ended");
    }
}
