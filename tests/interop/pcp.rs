//! PCP port: commands take effect on the cluster, and misbehaving clients do not delay others.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::harness::balancer::{Conf, Program};
use crate::harness::pcp::{self, PASSWORD, PcpClient, USER, debian_tool, tool_command, tool_with_password};
use crate::harness::tools::run;
use crate::harness::{Balancer, Client, Cluster, crashes, process, shared, wait};

fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf =
        Conf::of(shared()).with_fixed_read_node().set("pcp_node_info_format", "4.3").weights([0, 1, 0]);
    let balancer = Balancer::start_with(change(conf), &[pcp::CONF]);
    balancer.wait_roles();
    balancer
}

fn pcp_process(balancer: &Balancer) -> i32 {
    balancer.child_titled("PCP: wait for connection request").expect("the PCP process")
}

#[test]
fn a_detached_node_gets_no_reads_until_it_is_attached() {
    let balancer = start(|conf| conf);
    assert_eq!(balancer.read_node(), 1);
    let done = |tool: &str| format!("{tool} -- Command Successful\n");
    assert_eq!(debian_tool(&balancer, "pcp_detach_node 1").succeeded().out, done("pcp_detach_node"));
    wait::until_equal("3".to_owned(), || pcp::node(&balancer, 1)[2].clone());
    assert_ne!(balancer.read_node(), 1);
    assert_eq!(debian_tool(&balancer, "pcp_attach_node 1").succeeded().out, done("pcp_attach_node"));
    wait::until_equal(1, || balancer.read_node());
    for line in [
        &format!("PCP user \"{USER}\" from 127.0.0.1(") as &str,
        "): detach node 1: done",
        "): attach node 1: done",
    ] {
        assert!(balancer.log_contains(line), "{line}");
    }
    // Scripts detach the primary for its maintenance, also without failover_command.
    debian_tool(&balancer, "pcp_detach_node 0").succeeded();
    wait::until_equal("3".to_owned(), || pcp::node(&balancer, 0)[2].clone());
    debian_tool(&balancer, "pcp_attach_node 0").succeeded();
    balancer.wait_roles();
}

#[test]
fn a_reload_reads_the_configuration_and_pcp_conf() {
    let mut balancer = start(|conf| conf);
    balancer.rewrite(|conf| conf.set("client_idle_limit", "77"));
    debian_tool(&balancer, "pcp_reload_config").succeeded();
    let shown = || Client::connect(&balancer.target("postgres")).query_value("PGPOOL SHOW client_idle_limit");
    wait::until_equal("77s".to_owned(), shown);
    // pcp.conf is read again at each login, without a reload; invalid lines are logged.
    let digits = "5ebe2294ecd0e0f08eab7690d2a6ee69";
    process::write(&balancer.dir.path().join("pcp.conf"), format!("ann:{digits}\nbob:plain\n"));
    assert!(!debian_tool(&balancer, "pcp_node_count").ok);
    let ann = run(&mut tool_with_password(&balancer, "pcp_node_count -w -U ann", "localhost:*:ann:secret"));
    assert_eq!(ann.succeeded().out, "3\n");
    balancer.wait_log("pcp.conf:2: password is not an MD5 of 32 digits, as pg_md5 prints it, ignored");
}

#[test]
fn log_rotation_requires_logging_collector() {
    let balancer = start(|conf| conf);
    let mut raw = PcpClient::log_in(balancer.pcp_port());
    raw.send('V', b"l");
    assert_eq!(raw.read_error(), ["ERROR", "PCP: log rotation failed", "logging_collector is not enabled"]);
    raw.send('G', b"");
    assert_eq!(raw.read_error()[1], "PCP: invalidating query cache failed");
    raw.assert_served();

    let logs = process::server_dir("logs");
    let directory = format!("'{}'", logs.path().display());
    let conf = Conf::of(shared())
        .set("logging_collector", "on")
        .set("log_directory", &directory)
        .set("log_filename", "'%s.log'");
    let mut silent = Balancer::prepare(Program::under_test(), conf);
    process::write(&silent.dir.path().join(pcp::CONF.0), pcp::CONF.1);
    silent.start_prepared();
    wait::until_true("the PCP port", || TcpStream::connect(("127.0.0.1", silent.pcp_port())).is_ok());
    let files = || std::fs::read_dir(logs.path()).unwrap().count();
    let mut raw = PcpClient::log_in(silent.pcp_port());
    // File names have a resolution of one second.
    wait::until_true("another log file", || {
        raw.send('V', b"l");
        assert_eq!(raw.receive(), Some(('v', b"CommandComplete\0".to_vec())));
        files() > 1
    });
}

#[test]
fn all_ways_to_stop() {
    for (line, waits) in [
        ("pcp_stop_pgpool", true),
        ("pcp_stop_pgpool -m smart -s l", true),
        ("pcp_stop_pgpool -m fast -s c", false),
        ("pcp_stop_pgpool -a --mode=immediate --scope=local", false),
    ] {
        let mut balancer = start(|conf| conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query_value("SELECT 1"), "1");
        let ran = debian_tool(&balancer, line).succeeded();
        assert_eq!(ran.out, "pcp_stop_pgpool -- Command Successful\n", "{line}");
        if waits {
            assert_eq!(client.query_value("SELECT 2"), "2", "{line}: it waits for its clients");
            wait::until_true("the PCP port to close", || {
                TcpStream::connect(("127.0.0.1", balancer.pcp_port())).is_err()
            });
            client.terminate();
        }
        assert!(balancer.exit().success(), "{line}");
    }
}

#[test]
fn unknown_user_and_wrong_password_get_the_same_error() {
    let balancer = start(|conf| conf);
    for (user, password) in [(USER, "wrong"), ("nobody", PASSWORD), (USER, ""), ("a\nb", "x")] {
        let mut raw = PcpClient::open(balancer.pcp_port());
        raw.authenticate(user, password);
        let name = user.replace('\n', "\\n");
        let text = format!("authentication failed for user \"{name}\"");
        assert_eq!(raw.read_error(), ["FATAL", &text, "username and/or password does not match"]);
        raw.assert_closed();
        balancer.wait_log(&format!("FATAL:  {text}\n"));
    }
    balancer.wait_log("CONTEXT:  PCP connection from 127.0.0.1(");
    let missing =
        run(&mut tool_with_password(&balancer, &format!("pcp_node_count -w -U {USER}"), "else:*:x:y"));
    assert!(!missing.ok && missing.err.contains("authentication failed"), "{}", missing.err);
}

#[test]
fn unix_socket_is_open_to_all_users_and_accepts_tools() {
    let balancer = start(|conf| conf.set("pcp_listen_addresses", "''"));
    let dir = balancer.dir.path().display().to_string();
    let file = balancer.dir.path().join(format!(".s.PGSQL.{}", balancer.pcp_port()));
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o777);
    assert_eq!(debian_tool(&balancer, &format!("pcp_node_count -h {dir}")).succeeded().out, "3\n");
    assert_eq!(
        TcpStream::connect(("127.0.0.1", balancer.pcp_port())).unwrap_err().kind(),
        std::io::ErrorKind::ConnectionRefused
    );
    drop(balancer);
    assert!(!file.exists());
}

#[test]
fn connections_are_logged_with_log_pcp_processes() {
    let balancer = start(|conf| conf.set("log_pcp_processes", "on"));
    debian_tool(&balancer, "pcp_node_count").succeeded();
    balancer.wait_log("PCP connection from 127.0.0.1(");
    balancer.wait_log(") begins\n");
    balancer.wait_log(") ends: goodbye\n");
    drop(balancer);
    let mut balancer = start(|conf| conf);
    debian_tool(&balancer, "pcp_node_count").succeeded();
    // After the stop, the log is complete.
    balancer.stop();
    assert!(!balancer.log_contains("PCP connection from"));
}

#[test]
fn killed_pcp_process_is_replaced_without_affecting_sessions() {
    let balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    assert_eq!(client.query_value("SELECT 1"), "1");
    let old = pcp_process(&balancer);
    crashes::kill(old);
    balancer.wait_log(&format!("PCP process with pid: {old} was terminated by sigkill"));
    assert_eq!(debian_tool(&balancer, "pcp_node_count").succeeded().out, "3\n");
    assert_ne!(pcp_process(&balancer), old);
    assert_eq!(client.query_value("SELECT 2"), "2");
}

#[test]
fn many_tools_at_once_are_served() {
    let balancer = start(|conf| conf);
    let started: Vec<_> = (0..50)
        .map(|number| {
            let line =
                ["pcp_node_info -a", "pcp_proc_info -a", "pcp_pool_status", "pcp_proc_count"][number % 4];
            let mut command = tool_command(&balancer, line);
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
            command.spawn().unwrap()
        })
        .collect();
    for child in started {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty() && !output.stdout.is_empty());
    }
}

#[test]
fn pipelined_requests_in_fragments_are_answered_in_order() {
    let balancer = start(|conf| conf);
    let mut raw = PcpClient::log_in(balancer.pcp_port());
    let many: Vec<u8> = (0..500).flat_map(|_| pcp::packet('L', b"")).collect();
    for piece in many.chunks(7) {
        raw.write(piece);
    }
    for _ in 0..500 {
        assert_eq!(raw.receive(), Some(('l', b"CommandComplete\x003\0".to_vec())));
    }
    // A non-fatal error keeps the connection open; requests sent after a command wait until it has ended.
    raw.write(&[pcp::packet('I', b"7\0"), pcp::packet('D', b"1\0"), pcp::packet('D', b"1\0")].concat());
    assert_eq!(raw.read_error(), ["ERROR", "informing node info failed", "invalid node ID : 7"]);
    assert_eq!(raw.receive(), Some(('d', b"CommandComplete\0".to_vec())));
    assert!(raw.read_error()[1].contains("node id : 1 status: [3] is not valid for failover"));
    raw.assert_served();
    raw.send('X', b"");
    raw.assert_closed();
}

#[test]
fn invalid_packets_are_rejected_without_affecting_others() {
    let balancer = start(|conf| conf);
    let mut good = PcpClient::log_in(balancer.pcp_port());
    let length = |word: u32| [b"I".as_slice(), &word.to_be_bytes()].concat();
    for (bytes, message, detail) in [
        (length(260), "invalid PCP packet", "incorrect packet length (260)"),
        (length(0x7fff_ffff), "invalid PCP packet", "incorrect packet length (2147483647)"),
        (length(0xffff_fffb), "invalid PCP packet", "incorrect packet length (-5)"),
        (length(0), "invalid PCP packet", "incorrect packet length (0)"),
        (length(3), "invalid PCP packet", "incorrect packet length (3)"),
        (pcp::packet('q', b""), "PCP processing request", "unknown PCP packet type \"q\""),
        (pcp::packet('I', &[b'1'; 300]), "invalid PCP packet", "incorrect packet length (304)"),
    ] {
        let mut raw = PcpClient::log_in(balancer.pcp_port());
        raw.write(&bytes);
        assert_eq!(raw.read_error(), ["FATAL", message, detail]);
        raw.assert_closed();
    }
    // Messages out of order or of another protocol: a request before login, a password before the salt, HTTP,
    // noise.
    let http = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec();
    for bytes in [pcp::packet('L', b""), pcp::packet('R', b"a\0b\0"), http, vec![0; 4096], vec![0xff; 70_000]]
    {
        let mut raw = PcpClient::open(balancer.pcp_port());
        let _ = raw.stream.write_all(&bytes);
        let _ = raw.stream.shutdown(std::net::Shutdown::Write);
        let first = raw.receive().map(|(kind, _)| kind);
        assert!(matches!(first, None | Some('E')), "{first:?}");
        raw.assert_closed();
    }
    good.assert_served();
    assert_eq!(debian_tool(&balancer, "pcp_node_count").succeeded().out, "3\n");
}

#[test]
fn unfinished_login_or_request_ends_at_the_timeout() {
    let balancer = start(|conf| conf.set("authentication_timeout", "2"));
    let late = ["FATAL", "PCP connection closed", "client did not complete its login or a request in time"];
    let begin = Instant::now();
    let mut idle = PcpClient::log_in(balancer.pcp_port());
    let (mut silent, mut slow, mut half) = (
        PcpClient::open(balancer.pcp_port()),
        PcpClient::open(balancer.pcp_port()),
        PcpClient::log_in(balancer.pcp_port()),
    );
    half.write(b"L\0\0");
    // Neither single bytes nor repeated requests for a salt extend the timeout.
    let mut bytes = pcp::packet('M', b"").repeat(400).into_iter();
    slow.stream.set_nonblocking(true).unwrap();
    wait::until_true("the slow one to be sent away", || {
        let sent = bytes.next().is_some_and(|byte| slow.stream.write_all(&[byte]).is_ok());
        let mut answer = [0; 512];
        let answered = slow.stream.read(&mut answer).unwrap_or(0);
        !sent || answer[..answered].windows(5).any(|word| word == b"FATAL")
    });
    assert!(bytes.len() > 0, "it would have come to its end");
    assert_eq!(silent.read_error(), late);
    assert_eq!(half.read_error(), late);
    let passed = begin.elapsed();
    assert!(passed >= Duration::from_secs(2) && passed < Duration::from_secs(15), "{passed:?}");
    silent.assert_closed();
    half.assert_closed();
    // An idle connection that has logged in stays open.
    idle.assert_served();
}

#[test]
fn silent_connections_do_not_block_pcp_logins_or_sql() {
    let balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    let mut kept = PcpClient::log_in(balancer.pcp_port());
    let before = process::memory_kib(pcp_process(&balancer));
    let mut silent: Vec<PcpClient> = Vec::new();
    for number in 0..2000 {
        silent.push(PcpClient::open(balancer.pcp_port()));
        if number % 500 == 499 {
            assert_eq!(debian_tool(&balancer, "pcp_node_count").succeeded().out, "3\n", "after {number}");
            assert_eq!(client.query_value("SELECT 1"), "1");
        }
    }
    kept.assert_served();
    // The oldest connections are closed with an error; memory does not grow with the number of connections.
    assert_eq!(silent[0].read_error()[2], "there are too many PCP connections");
    balancer.wait_log("PCP connections were closed: there are more than 256 at once");
    let open = std::fs::read_dir(format!("/proc/{}/fd", pcp_process(&balancer))).unwrap().count();
    assert!(open < 300, "{open} descriptors");
    let grown = process::memory_kib(pcp_process(&balancer)).saturating_sub(before);
    assert!(grown < 8 * 1024, "{grown} KiB");
}

#[test]
fn client_that_reads_no_responses_costs_little_memory() {
    let balancer = start(|conf| conf);
    let mut raw = PcpClient::log_in(balancer.pcp_port());
    raw.stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let before = process::memory_kib(pcp_process(&balancer));
    // About 25 kB of response to a request of five bytes, until the process reads no more requests.
    let asked: Vec<u8> = (0..200).flat_map(|_| pcp::packet('B', b"")).collect();
    let mut bytes = 0;
    while raw.stream.write_all(&asked).is_ok() {
        bytes += asked.len();
        assert!(bytes < 64 << 20, "requests are taken for ever");
    }
    let grown = process::memory_kib(pcp_process(&balancer)).saturating_sub(before);
    assert!(grown < 8 * 1024, "{grown} KiB");
    assert_eq!(debian_tool(&balancer, "pcp_node_count").succeeded().out, "3\n");
    Client::connect(&balancer.target("postgres")).terminate();
}

#[test]
fn stopped_supervisor_delays_only_pcp_commands() {
    let balancer = start(|conf| conf);
    let mut waiting = PcpClient::log_in(balancer.pcp_port());
    process::stop(balancer.pid());
    waiting.send('Z', b"l");
    assert_eq!(debian_tool(&balancer, "pcp_node_count").succeeded().out, "3\n");
    process::resume(balancer.pid());
    assert_eq!(waiting.receive(), Some(('z', b"CommandComplete\0".to_vec())));
    waiting.assert_served();
}

/// Configuration with two nodes of a cluster, for recovery and promotion.
fn two_nodes(cluster: &Cluster) -> Conf {
    let conf = Conf::drop_in_with(&cluster.nodes.iter().take(2).collect::<Vec<_>>())
        .set("pcp_node_info_format", "4.3")
        .set("backend_weight0", "0")
        .set("recovery_user", "'postgres'")
        .set("recovery_1st_stage_command", "'recovery_1st_stage'");
    cluster.nodes.iter().take(2).fold(conf, |conf, node| {
        conf.set(&format!("backend_data_directory{}", node.id), &format!("'{}'", node.data().display()))
    })
}

fn running(balancer: &Balancer, line: &str) -> Child {
    tool_command(balancer, line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn recovery_blocks_only_its_own_client() {
    let cluster = Cluster::private();
    cluster.prepare_recovery();
    let (node, primary) = (&cluster.nodes[1], cluster.primary().data());
    std::fs::rename(primary.join("recovery_1st_stage"), primary.join("the_rest")).unwrap();
    let waits = "#!/bin/sh\ntouch begun\nwhile [ ! -e go ]; do sleep 0.1; done\nexec ./the_rest \"$@\"\n";
    cluster.primary().script("recovery_1st_stage", waits);
    let balancer = Balancer::start_with(two_nodes(&cluster), &[pcp::CONF]);
    debian_tool(&balancer, "pcp_detach_node 1").succeeded();
    wait::until_equal("3".to_owned(), || pcp::node(&balancer, 1)[2].clone());
    node.kill();
    std::fs::remove_dir_all(node.data()).unwrap();

    let recovery = running(&balancer, "pcp_recovery_node 1");
    wait::until_true("the script to run", || primary.join("begun").exists());
    assert_eq!(debian_tool(&balancer, "pcp_node_count").succeeded().out, "2\n");
    let second = debian_tool(&balancer, "pcp_recovery_node 1");
    assert_eq!(second.err, "FATAL:  pgpool-II is already processing another recovery request.\n\n");
    Client::connect(&balancer.target("postgres")).terminate();
    process::write(&primary.join("go"), "");
    let output = recovery.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "pcp_recovery_node -- Command Successful\n");

    let port = node.port.to_string();
    wait::until_equal(port, || {
        Client::connect(&balancer.target("postgres")).query_value("SELECT inet_server_port()")
    });
    for line in ["): recover node 1: done", "): recover node 1: refused: another node is being recovered"] {
        assert!(balancer.log_contains(line), "{line}");
    }
}

#[test]
fn recovery_continues_without_its_client_and_logs_errors() {
    let cluster = Cluster::private();
    cluster.prepare_recovery();
    let primary = cluster.primary().data();
    let fails = "#!/bin/sh\ntouch begun\nwhile [ ! -e go ]; do sleep 0.1; done\nexit 1\n";
    cluster.primary().script("recovery_1st_stage", fails);
    let balancer = Balancer::start_with(two_nodes(&cluster), &[pcp::CONF]);
    debian_tool(&balancer, "pcp_detach_node 1").succeeded();
    wait::until_equal("3".to_owned(), || pcp::node(&balancer, 1)[2].clone());
    cluster.nodes[1].stop();
    let mut recovery = running(&balancer, "pcp_recovery_node 1");
    wait::until_true("the script to run", || primary.join("begun").exists());
    // The tool runs as a child of timeout(1).
    process::children(recovery.id() as i32).into_iter().for_each(|pid| {
        crashes::kill(pid);
    });
    recovery.wait().unwrap();
    process::write(&primary.join("go"), "");
    balancer.wait_log(
        "): recover node 1: refused: executing recovery, execution of command failed at \"1st stage\"",
    );
    // A client that is still connected receives the error.
    let failed = debian_tool(&balancer, "pcp_recovery_node 1");
    assert!(
        failed.err.starts_with("ERROR:  executing recovery, execution of command failed"),
        "{}",
        failed.err
    );
    assert_eq!(pcp::node(&balancer, 1)[2], "3");
}

#[test]
fn a_switchover_makes_another_node_the_primary() {
    let cluster = Cluster::private();
    let pg_ctl = cluster.nodes[0].bin.join("pg_ctl");
    // $1 is the data directory of the new primary.
    let text = format!("#!/bin/sh\nexec {} -D \"$1\" -w promote\n", pg_ctl.display());
    let (_dir, script) = process::script("failover.sh", text);
    let command = format!("'{} %R'", script.display());
    let balancer = Balancer::start_with(two_nodes(&cluster).set("failover_command", &command), &[pcp::CONF]);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int)").succeeded();
    debian_tool(&balancer, "pcp_promote_node --switchover 1").succeeded();
    // The session stays connected and writes to the new primary.
    wait::until_equal(cluster.nodes[1].port.to_string(), || {
        client.query("INSERT INTO t VALUES (1)").succeeded();
        client.query_value("SELECT inet_server_port() FROM t FOR UPDATE LIMIT 1")
    });
    // The old primary returns as a standby.
    wait::until_equal((true, "standby".to_owned()), || {
        let node = pcp::node(&balancer, 0);
        (node[2] != "3", node[6].clone())
    });
    assert_eq!(pcp::node(&balancer, 1)[6], "primary");
    assert_eq!(cluster.on_node(1, "postgres", "SELECT pg_is_in_recovery()"), "f");
    assert!(balancer.log_contains("): promote node 1 with switchover: done"));
}

#[test]
fn successful_login_allows_no_further_guesses() {
    let balancer = start(|conf| conf);
    for _ in 0..10 {
        PcpClient::log_in(balancer.pcp_port());
        let mut guess = PcpClient::open(balancer.pcp_port());
        guess.authenticate("other", "wrong");
        guess.read_error();
    }
    let mut late = PcpClient::open(balancer.pcp_port());
    late.send('M', b"");
    assert!(late.read_error().concat().contains("too many failed logins"));
}

#[test]
fn displaced_stranger_is_closed_although_it_does_not_read() {
    let balancer = start(|conf| conf);
    let mut stranger = PcpClient::open(balancer.pcp_port());
    stranger.stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let salt_requests = pcp::packet('M', b"").repeat(10_000);
    while stranger.stream.write_all(&salt_requests).is_ok() {}
    let _silent: Vec<PcpClient> = (0..256).map(|_| PcpClient::open(balancer.pcp_port())).collect();
    PcpClient::log_in(balancer.pcp_port()).assert_served();
    let error = stranger.stream.write_all(&salt_requests).unwrap_err();
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the connection is still open");
}

#[test]
fn failed_logins_are_limited() {
    let balancer = Balancer::start_with(Conf::of(shared()), &[pcp::CONF]);
    let log_in = |password: &str| {
        let line = format!("pcp_node_count -w -U {USER}");
        run(&mut tool_with_password(&balancer, &line, &format!("*:*:*:{password}"))).err
    };
    let first = log_in("wrong");
    assert!(first.contains("authentication failed for user"), "{first}");
    wait::until_true("the limit", || log_in("wrong").contains("too many failed logins"));
    // The right password is not checked any more, so that guesses cannot go on.
    assert!(log_in(PASSWORD).contains("too many failed logins"));
    assert!(balancer.log_contains("too many failed logins from this address: try again in "));
}
