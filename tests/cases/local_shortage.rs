//! A lack of file descriptors in pgbalancer does not count against the servers.

use crate::harness::balancer::Conf;
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::message::Body;
use crate::harness::{Balancer, Client, process, shared, wait};

/// Starts 40 sessions with this limit of open files per process, and returns the log.
fn log_of_crowded_balancer(limit: u32) -> String {
    let conf = Conf::drop_in(shared())
        .set("num_init_children", "2")
        .set("sessions_per_child", "20")
        .set("health_check_period", "1");
    let balancer = Balancer::start(conf);
    balancer.wait_roles();
    // With this limit from the start, the workers would refuse clients in time.
    for pid in balancer.children() {
        assert!(process::limit_open_files(pid, &format!("{limit}:{limit}")) || !process::is_alive(pid));
    }
    let target = balancer.target("postgres");
    let packet = Body::default().int32(PROTOCOL_3_0).text("user").text(&target.user);
    let packet = packet.text("database").text(&target.database).bytes(&[0]).0;
    let clients: Vec<Client> = (0..40)
        .map(|_| {
            let mut client = Client::open(&target);
            client.send_packet(&packet);
            client
        })
        .collect();
    balancer.wait_log("Too many open files");
    drop(clients);
    let mut client = wait::until("a free descriptor", wait::LIMIT, || Client::try_connect(&target, &[]).ok());
    client.query("CREATE TEMP TABLE written (n int)").succeeded();
    let status = client.query("SHOW POOL_NODES").succeeded().column("status");
    assert!(status.iter().all(|status| status != "down"), "{status:?}");
    balancer.log()
}

#[test]
fn descriptor_shortage_detaches_no_node() {
    // The last descriptor is used by a client with one limit, and by a server connection with the other.
    let logs = [40, 41].map(log_of_crowded_balancer);
    assert!(
        logs.iter().any(|log| log.contains("failed to create a backend 0 connection: Too many open files"))
    );
    assert!(!logs.iter().any(|log| log.contains("degenerate backend request")), "{logs:?}");
}
