//! `log_destination = syslog`, received at a private /dev/log in a mount namespace.

use std::os::unix::net::UnixDatagram;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, process, shared, wait};

/// Mounts the directory `$0` as /dev, with the test's socket `log` and the devices that a program needs.
const MOUNT_PRIVATE_DEV: &str = "set -e
for name in null zero full random urandom; do : > \"$0/$name\"; mount --bind /dev/$name \"$0/$name\"; done
mkdir \"$0/shm\"; mount --bind /dev/shm \"$0/shm\"
mount --rbind \"$0\" /dev
exec \"$@\"";

/// Socket of the syslog daemon, and the records received so far.
struct FakeSyslog {
    socket: UnixDatagram,
    records: Vec<String>,
}

impl FakeSyslog {
    fn start(conf: Conf) -> (Balancer, FakeSyslog) {
        let mut socket = None;
        let balancer = Balancer::start_with_launcher(conf, |dir| {
            let dev = dir.join("dev");
            std::fs::create_dir(&dev).unwrap();
            socket = Some(UnixDatagram::bind(dev.join("log")).unwrap());
            process::give_to_server_user(&dev.join("log"));
            let words = ["unshare", "-m", "sh", "-c", MOUNT_PRIVATE_DEV, dev.to_str().unwrap()];
            words.map(str::to_owned).into()
        });
        let socket = socket.unwrap();
        socket.set_nonblocking(true).unwrap();
        (balancer, FakeSyslog { socket, records: Vec::new() })
    }

    fn listen(&mut self) -> &[String] {
        let mut buffer = [0; 4096];
        while let Ok(length) = self.socket.recv(&mut buffer) {
            self.records.push(String::from_utf8(buffer[..length].to_vec()).unwrap());
        }
        &self.records
    }

    /// Waits for a record with this ending.
    fn wait(&mut self, end: &str) -> String {
        wait::until(&format!("{end:?} at syslog"), wait::LIMIT, || {
            self.listen().iter().find(|line| line.ends_with(end)).cloned()
        })
    }
}

fn conf() -> Conf {
    Conf::of(shared())
        .set("log_destination", "'stderr,syslog'")
        .set("syslog_facility", "'LOCAL3'")
        .set("syslog_ident", "'pooler'")
        .set("log_line_prefix", "'%a: '")
        .set("log_statement", "on")
}

#[test]
fn records_reach_syslog_and_standard_error() {
    crate::harness::tier::require_root();
    let (mut balancer, mut daemon) = FakeSyslog::start(conf());
    let mut client = Client::connect(&balancer.target("postgres"));
    let worker = balancer.worker_of(&client);
    // The startup logs more records than fit in the queue of an unread socket.
    daemon.listen();
    client.query("SELECT 'both'").succeeded();
    let line = daemon.wait("LOG:  statement: SELECT 'both'");
    // Facility 19, severity 6; then the local time, syslog_ident, the process id and the number of the
    // record.
    assert!(line.starts_with("<158>"), "{line}");
    let (_, rest) = line.split_once(" pooler[").unwrap_or_else(|| panic!("{line}"));
    let (pid, rest) = rest.split_once("]: [").unwrap();
    assert_eq!(pid, worker.to_string());
    let (number, rest) = rest.split_once("] ").unwrap();
    assert!(number.strip_suffix("-1").is_some_and(|number| number.parse::<u64>().is_ok()), "{line}");
    assert_eq!(rest, "[unknown]: LOG:  statement: SELECT 'both'");
    balancer.wait_log("LOG:  statement: SELECT 'both'\n");

    let long = format!("SELECT 'first line',\n'{}'", "word ".repeat(400));
    client.query(&long).succeeded();
    daemon.wait("-1] [unknown]: LOG:  statement: SELECT 'first line',");
    let last = daemon.wait("word '");
    let pieces: Vec<&String> = daemon.listen().iter().filter(|line| line.contains("word ")).collect();
    assert_eq!(pieces.len(), 3, "{pieces:?}");
    assert!(pieces.iter().all(|piece| piece.len() < 1024));
    assert!(last.contains("-4] "), "{last}");

    balancer.rewrite(|conf| conf.set("syslog_facility", "'LOCAL0'").set("syslog_ident", "'renamed'"));
    balancer.reload();
    wait::until_true("the other name", || {
        client.query("SELECT 'again'").succeeded();
        let is_new = |line: &&String| line.starts_with("<134>") && line.contains(" renamed[");
        daemon.listen().iter().filter(is_new).any(|line| line.ends_with("SELECT 'again'"))
    });
}

#[test]
fn blocked_syslog_daemon_does_not_block_sessions() {
    crate::harness::tier::require_root();
    let (balancer, mut daemon) = FakeSyslog::start(conf().set("log_destination", "'syslog'"));
    let mut client = Client::connect(&balancer.target("postgres"));
    // More records than any datagram queue holds.
    for n in 0..2_000 {
        client.query(&format!("SELECT {n}")).succeeded();
    }
    let heard = daemon.listen().iter().filter(|line| line.contains("statement: SELECT ")).count();
    assert!(heard < 2_000, "the daemon's queue was not filled, so the test shows nothing");
    client.query("SELECT 'heard again'").succeeded();
    daemon.wait("statement: SELECT 'heard again'");
    daemon.wait(&format!("WARNING:  {} log records were lost", 2_000 - heard));
    assert!(!balancer.log_contains("heard again"), "nothing is written to standard error");
}
