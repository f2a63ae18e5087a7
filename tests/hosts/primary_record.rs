//! The record of the primary on a full disk, on a disk that hangs, after a long time, and after its loss.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base::sys::twin_file;
use cluster::promotion::Record;

use super::failover::status_file;
use super::safe_failover::{Trial, assert_contains, prepare_failover};
use crate::harness::server_watch::ask_once;
use crate::harness::{Balancer, Cluster, namespace, process, tools, wait};

const UNPROVEN: &str = "node 0 runs as a primary, but may have been replaced";

impl Trial {
    /// Starts pgbalancer with all nodes attached, and checks that it rejects node 0 with this message.
    fn assert_start_rejects_node_0(&mut self, message: &str) {
        self.balancer.start_again(&["-D"]);
        let is_used = || self.balancer.log_contains("primary node is 0");
        wait::until_true(message, || is_used() || self.balancer.log_contains(message));
        assert!(!is_used());
        ask_once(&self.balancer.target("postgres"), "INSERT INTO public.ledger VALUES (0, 0) RETURNING 1");
        assert_eq!(self.value(0, "SELECT count(*) FROM public.ledger"), "0");
    }
}

#[test]
fn replaced_primary_stays_out_with_a_full_or_empty_disk() {
    namespace::enter();
    let disk = process::server_dir("work");
    namespace::small_disk(disk.path(), "256k");
    let mut trial = Trial::start("", |conf| {
        conf.set("work_dir", &process::quoted(disk.path())).set("failover_wait_timeout", "1")
    });
    let record = disk.path().join("pgbalancer_primary.json");
    let earlier = fs::read(&record).unwrap();
    let fill = |name| fs::write(disk.path().join(name), vec![1; 1 << 20]).unwrap_err();
    fill("first");
    trial.site.cluster.nodes[0].kill();
    trial.balancer.wait_log("Failover done");
    assert_ne!(trial.wait_primary(), 0);
    trial.balancer.kill();
    trial.site.servers[1..].iter().for_each(|host| host.silence());
    trial.site.cluster.nodes[0].start();
    trial.assert_start_rejects_node_0("node 0 runs as a primary, but was replaced");

    // The file from before the failover is back, and cannot be updated: a file with a second name is never overwritten in
    // place, and the disk is still too full for a new one.
    trial.balancer.kill();
    process::write(&record, earlier);
    fs::hard_link(&record, disk.path().join("backup")).unwrap();
    fs::write(disk.path().join("pgpool_status"), "").unwrap();
    fill("second");
    trial.assert_start_rejects_node_0(UNPROVEN);

    trial.balancer.kill();
    [record, disk.path().join("first")].iter().for_each(|path| fs::remove_file(path).unwrap());
    trial.assert_start_rejects_node_0(UNPROVEN);
    trial.bctl("nodes promote 0 --accept-loss --yes");
    assert_eq!(trial.wait_primary(), 0);
    trial.balancer.kill();
    tools::run(Command::new("umount").arg("-l").arg(disk.path())).succeeded();
}

fn write_record(path: &Path, record: &serde_json::Value) {
    twin_file::write(path, record.to_string().as_bytes()).unwrap();
    process::give_to_server_user(path);
}

#[test]
fn outdated_record_of_a_spare_wins_nothing() {
    let mut trial = Trial::start("", |conf| conf.set("failover_wait_timeout", "1"));
    let path = trial.balancer.dir.path().join("pgbalancer_primary.json");
    let mut spare: serde_json::Value =
        serde_json::from_slice(&Record::load(&path).unwrap().to_bytes()).unwrap();
    spare["primary"]["running_at"] = (spare["primary"]["running_at"].as_u64().unwrap() - 3600).into();
    spare["primary"]["watch"]["until"] = serde_json::Value::Null;
    trial.site.cluster.nodes[0].kill();
    trial.balancer.wait_log("Failover done");
    let new = trial.wait_primary();
    trial.site.cluster.wait_streaming(new, 1);
    trial.balancer.kill();
    trial.site.servers[1..].iter().for_each(|host| host.silence());
    trial.site.cluster.nodes[0].start();
    write_record(&path, &spare);
    trial.assert_start_rejects_node_0(UNPROVEN);

    // This record shows both standbys as down, so it is enough until they answer.
    trial.balancer.kill();
    spare["absent"] = spare["names"].as_object().unwrap().keys().cloned().collect();
    write_record(&path, &spare);
    trial.balancer.start_again(&["-D"]);
    assert_eq!(trial.wait_primary(), 0);
    trial.site.heal();
    trial.balancer.wait_log("node 0 is no longer the primary");
    let report = trial.doctor();
    for node in [0, new] {
        assert_contains(&report, &format!("WAL exist only on node {node}"));
    }
    assert!(!report.contains("pgbalancer rejoin"), "{report}");
    wait::until_true("the choice", || {
        trial.bctl(&format!("nodes promote {new} --accept-loss --yes")).contains("promoted")
    });
    assert_eq!(trial.wait_primary(), new);
}

#[test]
fn old_position_does_not_pass_the_loss_limit() {
    let mut trial = Trial::start("", |conf| conf.set("failover_max_loss_time", "2"));
    trial.balancer.stop();
    let servers = &trial.site.servers;
    servers[1..].iter().for_each(|standby| standby.cut_from(&servers[0]));
    trial.site.cluster.on_primary("postgres", "INSERT INTO ledger SELECT 9, generate_series(1, 45000)");
    trial.site.cluster.nodes[0].kill();
    wait::hold(Duration::from_secs(4));
    trial.balancer.start_again(&[]);
    trial.assert_refusal("the primary was not watched");
    assert_contains(&trial.bctl("nodes promote 1 --accept-loss --yes"), "Node 1 promoted");
}

/// A library in which each flush, and each opening of a configuration file, waits while the file `HANG` exists.
const HANGING_DISK: &str = "#include <string.h>
    #include <sys/syscall.h>
    #include <linux/fcntl.h>
    #include <unistd.h>
    int fsync(int fd) { while (access(HANG, F_OK) == 0) usleep(20000); return 0; }
    int fdatasync(int fd) { return fsync(fd); }
    int open64(const char *path, int flags, int mode) {
        if (strstr(path, \".conf\")) fsync(0);
        return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    }";

#[test]
fn hanging_disk_stops_no_failover() {
    let (cluster, dir) = (Cluster::private(), process::server_dir("disk"));
    let [source, library, hang] = ["disk.c", "disk.so", "hang"].map(|name| dir.path().join(name));
    process::write(&source, format!("#define HANG \"{}\"\n{HANGING_DISK}", hang.display()));
    tools::run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source])).succeeded();
    let balancer = Balancer::start_with_launcher(prepare_failover(&cluster, ""), |_| {
        vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())]
    });
    balancer.wait_roles();
    wait::until_equal("up\nup\nup\n".to_owned(), || status_file(&balancer));
    process::write(&hang, "");
    balancer.reload();
    balancer.wait_log("the disk does not complete reads");
    cluster.nodes[0].kill();
    balancer.wait_log("failover: set new primary node: ");
    let insert = "INSERT INTO public.ledger VALUES (0, 0) RETURNING 1";
    wait::until("a write", wait::LIMIT, || ask_once(&balancer.target("postgres"), insert));
    assert_eq!(status_file(&balancer), "up\nup\nup\n");
    // The file of events hangs, too.
    crate::cases::incidents::refuse_logins(&balancer, 10);
    balancer.wait_log("10 logins refused");
    fs::remove_file(hang).unwrap();
    wait::until_true("the status file", || status_file(&balancer).starts_with("down"));
}
