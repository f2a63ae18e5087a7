//! In 512 MiB and 1,024 descriptors, greedy clients cause no error for modest ones, and no process ends.

use std::io::Write;
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ConnectTarget, process, rest, shared, wait};

/// Shows the program the files of a container with `$0` MiB. The kernel does not enforce that limit; `while_served` does.
const CONTAINER: &str = r#"G=/sys/fs/cgroup; mount -t tmpfs none $G && mkdir $G/memory &&
    echo $(($0 << 20)) | tee $G/memory.max >$G/memory/memory.limit_in_bytes && exec "$@""#;

struct Container {
    balancer: Balancer,
    target: ConnectTarget,
    mebibytes: u64,
}

impl Container {
    fn start(mebibytes: u64, change: impl FnOnce(Conf) -> Conf) -> Container {
        base::sys::limits::raise_open_files().unwrap();
        let mut conf = change(Conf::of(shared()).unset("sessions_per_child").set("default_pool_size", "20"));
        let (size, mut launcher) = (mebibytes.to_string(), vec!["prlimit", "--nofile=1024:1024"]);
        if std::process::Command::new("unshare")
            .args(["-m", "true"])
            .output()
            .is_ok_and(|it| it.status.success())
        {
            launcher.extend(["unshare", "-m", "sh", "-c", CONTAINER, &size]);
        } else {
            conf = conf.set("total_memory_limit", &format!("'{size}MB'"));
        }
        let balancer =
            Balancer::start_with_launcher(conf, |_| launcher.into_iter().map(str::to_owned).collect());
        balancer.wait_roles();
        Container { target: balancer.target(&shared().database("budgets")), balancer, mebibytes }
    }

    fn clients(&self, count: usize) -> Vec<Client> {
        (0..count)
            .map(|_| wait::until("a new client", wait::LIMIT, || Client::try_connect(&self.target, &[]).ok()))
            .collect()
    }

    /// Runs `greed` while modest clients work, and watches the memory of all processes and of the clients' sockets.
    fn while_served(&self, what: &str, greed: impl FnOnce(&ConnectTarget) + Send) {
        let (mut modest, mut peak, target) = (self.clients(4), 0, &self.target);
        let workers: Vec<i32> = modest.iter().map(|client| self.balancer.worker_of(client)).collect();
        thread::scope(|scope| {
            let greed = scope.spawn(|| greed(target));
            let mut is_over = false;
            while !std::mem::replace(&mut is_over, greed.is_finished()) {
                for client in &mut modest {
                    client.extended("SELECT $1::int", &["1"]).succeeded();
                    peak = peak.max(memory_kib(self.balancer.pid()));
                }
                peak = peak.max(memory_kib(self.balancer.pid()) + socket_kib(target.port));
                wait::hold(Duration::from_millis(20));
            }
        });
        eprintln!("{what}: {} of {} MiB", peak >> 10, self.mebibytes);
        assert!(peak >> 10 < self.mebibytes, "{what}: {peak} KiB");
        assert!(workers.into_iter().all(process::is_alive), "{what}");
        self.clients(1);
    }
}

/// Returns the memory of a process and its descendants, without that of files.
fn memory_kib(pid: i32) -> u64 {
    // Parser processes are children of threads.
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String =
        threads.filter_map(|it| std::fs::read_to_string(it.path().join("children")).ok()).collect();
    process::data_memory_kib(pid)
        + children.split_whitespace().map(|child| memory_kib(child.parse().unwrap())).sum::<u64>()
}

/// Returns the data that the kernel holds for the sockets with this local port.
fn socket_kib(port: u16) -> u64 {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let queues =
        rows.filter(|row| row[1].ends_with(&format!(":{port:04X}"))).flat_map(|row| row[4].split(':'));
    queues.map(|bytes| u64::from_str_radix(bytes, 16).unwrap()).sum::<u64>() >> 10
}

/// Lets each client prepare statements that take 0.9 MB each. Returns those that are still connected.
fn prepare_statements(mut clients: Vec<Client>, count: usize) -> Vec<Client> {
    let padding = "x".repeat(900_000);
    for number in 0..count {
        clients.retain_mut(|client| {
            // Equal texts would share their memory.
            let text = format!("SELECT 1 -- {} {number} {padding}", client.local_port());
            let _ = client.parse(&format!("s{number}"), &text).sync().try_send();
            loop {
                let Ok(message) = client.read() else { return false };
                match message.kind {
                    'E' => assert_eq!(message.report().code, "53200"),
                    'Z' => return true,
                    _ => {}
                }
            }
        });
    }
    clients
}

/// Lets each client send a query without its last byte.
fn send_unfinished(clients: &mut [Client], length: usize) {
    let message = [&b"Q"[..], &(length as u32 + 5).to_be_bytes(), &vec![b' '; length]].concat();
    clients.iter_mut().for_each(|client| drop(client.try_send_raw(&message)));
}

#[test]
fn largest_session_of_all_workers_ends_at_the_total_limit() {
    let mut container = Container::start(128, |conf| conf);
    let mut clients = container.clients(6);
    let mut large = prepare_statements(clients.split_off(5), 40).remove(0);

    let mut others = container.clients(40);

    container.while_served("smaller sessions", |_| {
        for client in others.chunks_mut(1) {
            if !large.is_closed_within(Duration::from_millis(5)) {
                send_unfinished(client, 900_000);
            }
        }
        assert!(large.is_closed_within(wait::LIMIT));
    });
    container.balancer.wait_log("at total_memory_limit (131072kB)");
    drop(others);
    let mut crowd = container.clients(200);
    container.while_served("unfinished messages", |_| {
        send_unfinished(&mut crowd, 900_000);
    });
    container.balancer.rewrite(|conf| conf.set("total_memory_limit", "'64MB'"));
    container.balancer.reload();
    container.balancer.wait_log("at total_memory_limit (65536kB)");
    clients.iter_mut().for_each(|client| assert_eq!(client.query_value("SELECT 1"), "1"));
}

fn assert_servers_have_descriptors(change: impl FnOnce(Conf) -> Conf, least: usize) {
    let container = Container::start(512, change);
    let (target, mut modest) = (&container.target, container.clients(8));
    let silent = || (0..1100).map(|_| Client::open(target)).collect::<Vec<_>>();
    let (_before, mut crowd) = (silent(), Vec::new());
    let refusal = loop {
        match Client::try_connect(target, &[]) {
            Ok(client) => crowd.push(client),
            Err(refusal) => break refusal,
        }
    };
    assert!(refusal.code == "53300" && crowd.len() >= least, "{refusal:?} after {} clients", crowd.len());
    let _after = silent();
    // Each needs a connection of its own.
    modest.iter_mut().for_each(|client| client.run(&["BEGIN", "SELECT txid_current()"]));
    modest[0].simple("SELECT pg_sleep(100)").send();
    wait::until_true("a cancelled statement", || {
        modest[0].cancel();
        modest[0].has_unread_data()
    });
    assert_eq!(modest[0].read_until_ready().error().unwrap().code, "57014");
    drop(crowd);
    wait::until("a new client", wait::LIMIT, || Client::try_connect(target, &[]).ok());
    assert!(!container.balancer.log_contains("Too many open files"));
}

#[test]
fn clients_without_a_descriptor_are_refused_with_53300() {
    assert_servers_have_descriptors(|conf| conf.set("num_init_children", "1"), 450);
}

#[test]
fn silent_clients_keep_no_worker_from_admitting_others() {
    assert_servers_have_descriptors(|conf| conf, 900);
}

#[test]
fn statistics_name_more_than_63_databases() {
    let conf = Conf::of(shared()).set("num_init_children", "1").set("pgbouncer_admin_users", "'postgres'");
    let conf = (0..70)
        .fold(conf.set("backend_max_connections0", "5"), |conf, number| {
            conf.set(&format!("database_name{number}"), &format!("'name{number}'"))
                .set(&format!("database_dbname{number}"), "'postgres'")
        })
        .set("database_name70", "'*'");
    let balancer = Balancer::start(conf);
    for number in 0..70 {
        Client::connect(&balancer.target(&format!("name{number}"))).terminate();
    }
    let names =
        Client::connect(&balancer.target("pgbouncer")).query("SHOW STATS").succeeded().column("database");
    assert_eq!(names.iter().filter(|name| name.starts_with("name")).count(), 70, "{names:?}");
}

mod long {
    use super::*;

    #[test]
    fn descriptors_suffice_in_session_mode() {
        assert_servers_have_descriptors(
            |conf| conf.set("num_init_children", "1").set("pool_mode", "session"),
            450,
        );
    }

    #[test]
    fn greedy_clients_stay_within_512_mib() {
        let container = Container::start(512, |conf| conf);
        let clients = container.clients(12);
        container.while_served("prepared statements", |_| {
            assert!((2..12).contains(&prepare_statements(clients, 62).len()))
        });
        for (count, length) in [(700, 1_000_000), (1000, 500_000)] {
            let mut clients = container.clients(count);
            container.while_served("unfinished messages", |_| send_unfinished(&mut clients, length));
        }
    }

    #[test]
    fn unread_results_and_long_texts_stay_within_512_mib() {
        let container = Container::start(512, |conf| conf);
        let mut clients = container.clients(300);
        container.while_served("unread results", |_| {
            for client in &mut clients {
                (0..150).for_each(|_| _ = client.simple("SHOW pool_status"));
                let _ = client.try_send();
            }
            wait::hold(Duration::from_secs(30));
        });
        drop(clients);
        let mut clients = container.clients(12);
        container.while_served("long texts", |_| {
            let text = format!("INSERT INTO missing VALUES (1){}", ",(1)".repeat(250_000));
            clients.iter_mut().for_each(|client| _ = client.simple(&text).send());
            clients
                .iter_mut()
                .for_each(|client| assert_eq!(client.read_until_ready().error().unwrap().code, "42P01"));
        });
    }

    #[test]
    fn management_ports_keep_little_for_silent_clients() {
        let container = Container::start(512, |conf| conf.set("rest_api_enabled", "on"));
        let (pcp, port) = (container.balancer.pcp_port(), container.balancer.rest_port());
        container.while_served("management ports", |_| {
            let open = |port| {
                (0..1100).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect::<Vec<_>>()
            };
            let (_pcp, mut streams) = (open(pcp), open(port));
            let requests = "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(200);
            streams
                .iter_mut()
                .rev()
                .take(20)
                .for_each(|stream| stream.write_all(requests.as_bytes()).unwrap());
            wait::hold(Duration::from_secs(5));
            assert!(socket_kib(port) < 20 * 150, "{} KiB", socket_kib(port));
        });
        assert_eq!(rest::get(&container.balancer, "/api/v1/status").status, 200);
        assert!(!container.balancer.log_contains("Too many open files"));
    }
}
