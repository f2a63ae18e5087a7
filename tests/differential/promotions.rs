//! Promotions that a site makes by hand or with another program: the same steps through pgpool-II and pgbalancer.

use super::sites::both_programs;
use crate::harness::balancer::{Conf, Program};
use crate::harness::pcp::{self, debian_tool};
use crate::harness::server_watch::ask_once;
use crate::harness::{Balancer, Cluster, wait};

fn start(program: Program, cluster: &Cluster, change: impl FnOnce(Conf) -> Conf) -> Balancer {
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let conf = Conf::drop_in(cluster).with_data_directories(cluster).set("num_init_children", "2");
    let balancer = Balancer::start_program(program, change(conf), &[pcp::CONF]);
    balancer.wait_roles();
    balancer
}

fn assert_writes_on(balancer: &Balancer, cluster: &Cluster, node: usize) {
    let insert = "INSERT INTO public.t VALUES (1) RETURNING current_setting('port')";
    let port = wait::until("a write", wait::LIMIT, || ask_once(&balancer.target("postgres"), insert));
    assert_eq!(cluster.node_of_port(&port), node);
}

#[test]
fn pcp_promote_node_accepts_a_promoted_server() {
    for program in both_programs() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let balancer = start(program, &cluster, |conf| {
            conf.set("sr_check_period", "0")
                .set("failover_on_backend_error", "off")
                .set("follow_primary_command", "'echo follow %d %m'")
        });
        cluster.nodes[0].stop();
        cluster.nodes[1].promote();
        let promoted = debian_tool(&balancer, "pcp_promote_node 1");
        assert!(promoted.out.contains("Command Successful"), "{}{}", promoted.out, promoted.err);
        balancer.wait_log("execute command: echo follow 0 1");
        assert_writes_on(&balancer, &cluster, 1);
    }
}

#[test]
fn old_primary_serves_after_a_drill_and_a_new_clone() {
    for program in both_programs() {
        let is_pgpool = matches!(program, Program::Pgpool(_));
        let cluster = Cluster::private_with_standbys(None, 1);
        let mut balancer = start(program, &cluster, |conf| {
            conf.set("health_check_period", "1").set("health_check_user", "'postgres'").set(
                "failover_command",
                &format!("'{}/pg_ctl -D %R -w -s promote'", cluster.nodes[0].bin.display()),
            )
        });
        cluster.nodes[0].kill();
        balancer.wait_log("set new primary node: 1");
        assert_writes_on(&balancer, &cluster, 1);
        balancer.stop();
        cluster.nodes[1].kill();
        cluster.nodes[0].start();
        if !is_pgpool {
            // Node 1 may still have the write.
            balancer.start_again(&["-D"]);
            balancer.wait_log("To go on without its commits, run \"pcp_attach_node -n 0\"");
            balancer.stop();
        }
        cluster.nodes[1].rebuild_as_standby(&cluster.nodes[0], "node");
        cluster.wait_streaming(0, 1);
        balancer.start_again(&["-D"]);
        assert_writes_on(&balancer, &cluster, 0);
        balancer.wait_roles();
        assert!(!balancer.log_contains("does not follow"));
    }
}
