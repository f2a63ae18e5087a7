//! The console database `pgbouncer`: columns, types, tags and errors are those of a real pgbouncer.

use std::process::{Command, Stdio};

use crate::harness::balancer::Conf;
use crate::harness::message::{Message, Reply};
use crate::harness::pgbouncer::Pgbouncer;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, ports, shared, tools, wait};

const HBA: &str = "local all all trust\nhost all all all trust\n";

/// Starts pgbalancer with the users `boss` and `stats` of the console.
pub(super) fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("num_init_children", "4");
    let conf = conf.set("pgbouncer_admin_users", "'boss'").set("pgbouncer_stats_users", "'stats'");
    Balancer::start_with(change(conf), &[("pool_hba.conf", HBA)])
}

pub(super) fn console(balancer: &Balancer, user: &str) -> Client {
    Client::connect(&balancer.target("pgbouncer").with_user(user))
}

fn start_pgbouncer() -> Pgbouncer {
    let text = format!(
        "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nauth_type = any\nadmin_users = boss\n\
         stats_users = stats\nignore_startup_parameters = extra_float_digits",
        shared().primary().port
    );
    Pgbouncer::start(&tools::installed("peers/bin/pgbouncer"), &text, &[])
}

/// Returns the columns with their types.
fn columns(reply: &Reply) -> Vec<(String, u32)> {
    let Some(Message { body, .. }) = reply.messages.iter().find(|message| message.kind == 'T') else {
        return Vec::new();
    };
    let types = base::wire::backend::column_types(body).unwrap();
    types.into_iter().map(|(name, oid, _)| (String::from_utf8_lossy(name).into_owned(), oid)).collect()
}

/// Returns the names and types of the metrics that a real pgbouncer_exporter reads from a console.
fn exported_metrics(console: &ConnectTarget) -> Vec<String> {
    let address = format!("127.0.0.1:{}", ports::free());
    let ConnectTarget { host, port, user, .. } = console;
    let url = format!("postgres://{user}@{host}:{port}/pgbouncer?sslmode=disable");
    let program = tools::installed("exporter/usr/bin/prometheus-pgbouncer-exporter");
    let mut command = Command::new(program);
    command.arg(format!("--web.listen-address={address}")).arg(format!("--pgBouncer.connectionString={url}"));
    let mut exporter = command.stderr(Stdio::null()).spawn().expect("the exporter; run scripts/need interop");
    let page = wait::until("pgbouncer_exporter", wait::LIMIT, || {
        let ran = tools::run(Command::new("curl").args(["-sf", &format!("http://{address}/metrics")]));
        ran.out.contains("pgbouncer_up 1").then_some(ran.out)
    });
    exporter.kill().unwrap();
    exporter.wait().unwrap();
    page.lines().filter(|line| line.starts_with("# TYPE pgbouncer_")).map(str::to_owned).collect()
}

#[test]
fn console_has_places_beyond_the_limit_of_clients() {
    for (workers, sessions) in [("1", "5"), ("5", "1")] {
        let balancer = start(|conf| {
            conf.set("num_init_children", workers)
                .set("sessions_per_child", sessions)
                .set("reserved_connections", "1")
        });
        let target = balancer.target("postgres");
        let refusal = |target: &ConnectTarget| Client::try_connect(target, &[]).err().map(|it| it.code);
        let mut clients = Vec::new();
        wait::until_true("all places to be taken", || {
            clients.extend(Client::try_connect(&target, &[]).ok());
            clients.len() == 4
        });
        let _flood: Vec<Client> = (0..150).map(|_| Client::open(&target)).collect();
        let _monitors = [(); 4].map(|()| console(&balancer, "stats"));
        let of_console = balancer.target("pgbouncer");
        assert_eq!(refusal(&of_console.with_user("stats")).as_deref(), Some("53300"));
        assert_eq!(refusal(&of_console.with_user("alice")).as_deref(), Some("08P01"));
        assert_eq!(refusal(&target.with_user("boss")).as_deref(), Some("53300"));
        let mut boss = console(&balancer, "boss");
        let listed = boss.query("SHOW CLIENTS").succeeded();
        let first = listed.column("database").iter().position(|name| name == "postgres").unwrap();
        boss.run(&[&format!("KILL_CLIENT {}", listed.column("id")[first])]);
        // Neither the flood nor the console takes the free place.
        wait::until_equal(None, || refusal(&target));
    }
}

#[test]
fn flood_at_the_limit_spares_the_login_of_an_operator() {
    let conf = Conf::of(shared()).set("pgbouncer_admin_users", "'boss'").set("num_init_children", "1");
    let conf = conf.set("sessions_per_child", "2").set("reserved_connections", "1");
    let hba = "host all boss all password\nhost all all all trust\n";
    let balancer =
        Balancer::start_with(conf, &[("pool_hba.conf", hba), ("pool_passwd", "boss:TEXTsecret\n")]);
    let target = balancer.target("postgres");
    let _only = wait::until("the only place", wait::LIMIT, || Client::try_connect(&target, &[]).ok());
    let mut boss = Client::open(&target);
    boss.send_packet(b"\0\x03\0\0user\0boss\0database\0pgbouncer\0\0");
    boss.read_until('R');
    let flood: Vec<Client> = (0..150).map(|_| Client::open(&target)).collect();
    wait::until_true("displaced logins", || flood[70].has_unread_data());
    boss.send_raw(b"p\0\0\0\x0bsecret\0");
    boss.read_until_ready().succeeded();
    boss.run(&["SHOW POOLS"]);
}

/// pgbouncer_fdw casts the parts of the version to integers, and reads the columns of each report by their position.
#[test]
fn reports_can_be_read_by_position_and_cast() {
    let balancer = start(|conf| conf);
    let _client = Client::connect(&balancer.target("postgres"));
    let mut stats = console(&balancer, "stats");
    let version = stats.query_value("SHOW VERSION");
    let parts = version.strip_prefix("PgBouncer ").unwrap().split('.');
    assert_eq!(parts.map(|part| part.parse::<u32>().is_ok()).collect::<Vec<_>>(), [true; 3], "{version}");
    let databases = columns(&stats.query("SHOW DATABASES").succeeded());
    assert_eq!((databases.len(), databases[16].0.as_str()), (17, "disabled"));
    let users = stats.query("SHOW USERS").succeeded().rows();
    assert_eq!(users[0][1..3], [None, None], "an empty string is no integer");
}

#[test]
fn console_needs_no_server() {
    let cluster = shared();
    // No server listens there.
    let port = ports::free().to_string();
    let conf = Conf::of(cluster).without_node(1).without_node(2).set("backend_port0", &port);
    let conf = conf.set("enable_pool_hba", "on").set("pgbouncer_stats_users", "'stats'");
    let mut balancer = Balancer::prepare(crate::harness::balancer::Program::under_test(), conf);
    std::fs::write(balancer.dir.path().join("pool_hba.conf"), HBA).unwrap();
    balancer.start_prepared();
    let mut client = console(&balancer, "stats");
    assert_eq!(client.query("SHOW DATABASES").succeeded().column("port")[0], balancer.port.to_string());
    // The log contains each connection attempt of a client.
    assert!(!balancer.log_contains("LOG:  failed to connect"), "{}", balancer.log());
}

#[test]
fn only_listed_users_may_use_the_console() {
    let balancer = start(|conf| conf);
    let refused = Client::try_connect(&balancer.target("pgbouncer"), &[]).err().unwrap();
    assert_eq!((refused.severity.as_str(), refused.message.as_str()), ("FATAL", "not allowed"));
    let mut stats = console(&balancer, "stats");
    stats.query("SHOW POOLS").succeeded();
    for command in ["PAUSE", "RESUME", "RELOAD", "KILL_CLIENT 1", "SHUTDOWN"] {
        assert_eq!(stats.query(command).error().unwrap().message, "admin access needed", "{command}");
    }
    // Without both parameters it is an ordinary database, which does not exist here.
    let plain = Balancer::start(Conf::of(shared()));
    let refused = Client::try_connect(&plain.target("pgbouncer"), &[]).err().unwrap();
    assert_eq!(refused.code, "3D000");
}

#[test]
fn password_is_checked_without_pool_hba() {
    let conf = Conf::of(shared()).without_pool_hba().set("pgbouncer_admin_users", "'boss'");
    let balancer = Balancer::start_with(conf, &[("pool_passwd", "boss:TEXTbosspw\n")]);
    let target = balancer.target("pgbouncer").with_user("boss");
    let log_in = |password: &str| {
        tools::run(tools::psql(&target).args(["-c", "SHOW STATE"]).env("PGPASSWORD", password))
    };
    assert_eq!(log_in("bosspw").succeeded().out, "active|yes\npaused|no\n");
    assert!(log_in("wrong").err.contains("password authentication failed for user \"boss\""));
}

#[test]
fn bind_that_waits_for_its_statement_is_counted_once() {
    let balancer = start(|conf| conf.weights([1, 0, 0]));
    let (mut client, mut boss) = (Client::connect(&balancer.target("postgres")), console(&balancer, "boss"));
    client.parse("named", "SELECT 1").describe('S', "named").sync().send().read_until_ready().succeeded();
    // The next connection lacks the statement, so the first Bind waits for a check of its types.
    boss.query("RECONNECT").succeeded();
    client.bind("a", "named", &[]).bind("b", "named", &[]).sync().send().read_until_ready().succeeded();
    let counts = boss.query("SHOW STATS_TOTALS").succeeded().column("bind_count");
    assert_eq!(counts.iter().map(|it| it.parse::<u64>().unwrap()).sum::<u64>(), 2);
}

#[test]
fn statistics_count_the_work_of_clients() {
    let cluster = shared();
    let database = cluster.database("bouncer_stats");
    let balancer = start(|conf| conf);
    let target = balancer.target(&database);
    let (mut client, mut boss) = (Client::connect(&target), console(&balancer, "boss"));
    client.query("BEGIN").succeeded();
    client.query("SELECT repeat('x', 5000)").succeeded();
    client.query("COMMIT").succeeded();
    client.parse("named", "SELECT 1").sync().send();
    client.read_until_ready().succeeded();
    for _ in 0..2 {
        client.bind("", "named", &[]).execute("", 0).sync().send();
        client.read_until_ready().succeeded();
    }
    let mut total = |name: &str| {
        let reply = boss.query("SHOW STATS_TOTALS").succeeded();
        let row = reply.column("database").iter().position(|name| *name == database).unwrap();
        reply.column(name)[row].parse::<u64>().unwrap()
    };
    // As in pgbouncer, each batch counts, also that of the Parse message.
    assert_eq!((total("xact_count"), total("client_login_count")), (4, 1));
    assert_eq!((total("client_parse_count"), total("bind_count")), (1, 2));
    assert!(total("query_count") >= 3 && total("server_assignment_count") >= 1);
    assert!((5000..10_000).contains(&total("bytes_sent")), "{}", total("bytes_sent"));
    assert!((100..1000).contains(&total("bytes_received")), "{}", total("bytes_received"));
    assert!(total("xact_time") >= total("query_time") && total("query_time") > 0);
}

#[test]
fn waiting_client_is_shown_until_resume() {
    let cluster = shared();
    let database = cluster.database("bouncer_wait");
    let balancer = start(|conf| conf);
    let target = balancer.target(&database);
    let (mut client, mut boss) = (Client::connect(&target), console(&balancer, "boss"));
    assert_eq!(boss.query("PAUSE").succeeded().tags(), ["PAUSE"]);
    client.simple("SELECT 1").send();
    let waiting = |boss: &mut Client| {
        let reply = boss.query("SHOW POOLS").succeeded();
        let row = reply.column("database").iter().position(|name| *name == database).unwrap();
        reply.column("cl_waiting")[row].clone()
    };
    wait::until_equal("1".to_owned(), || waiting(&mut boss));
    assert_eq!(boss.query("SHOW STATE").succeeded().column("value"), ["no", "yes"]);
    assert_eq!(boss.query("RESUME").succeeded().tags(), ["RESUME"]);
    client.read_until_ready().succeeded();
    assert_eq!(waiting(&mut boss), "0");
    assert_eq!(boss.query("RESUME").error().unwrap().message, "pooler is not paused");
}

#[test]
fn paused_database_has_no_server_connections() {
    let cluster = shared();
    let database = cluster.database("bouncer_pause");
    let balancer = start(|conf| conf.set("sessions_per_child", "10").set("pool_mode", "transaction"));
    let target = balancer.target(&database);
    let (mut client, mut idle) = (Client::connect(&target), Client::connect(&target));
    let mut boss = console(&balancer, "boss");
    // An idle session may keep its connection for a statement that must be closed there.
    idle.parse("named", "SELECT 1").close('S', "named").sync().send();
    idle.read_until_ready().succeeded();
    client.query("BEGIN").succeeded();
    client.query("SELECT 1").succeeded();
    boss.simple(&format!("PAUSE {database}")).send();
    let mut other = Client::connect(&balancer.target("postgres"));
    let paused = |boss: &mut Client| {
        boss.query("SHOW DATABASES").succeeded().column("paused").contains(&"1".to_owned())
    };
    let mut stats = console(&balancer, "stats");
    wait::until_true("the pause", || paused(&mut stats));
    assert_eq!(client.query_value("SELECT 2"), "2", "open transactions continue");
    client.query("COMMIT").succeeded();
    assert_eq!(boss.read_until_ready().succeeded().tags(), ["PAUSE"]);
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}'");
    wait::until_equal("0".to_owned(), || cluster.on_primary("postgres", &count));
    idle.simple("SELECT 3").send();
    assert_eq!(other.query_value("SELECT 4"), "4", "other databases work");
    assert_eq!(boss.query(&format!("RESUME {database}")).succeeded().tags(), ["RESUME"]);
    assert_eq!(idle.read_until_ready().succeeded().value().as_deref(), Some("3"));
}

#[test]
fn killed_and_disabled_databases_reject_clients() {
    let cluster = shared();
    let database = cluster.database("bouncer_kill");
    let balancer = start(|conf| conf);
    let target = balancer.target(&database);
    let (mut client, mut boss) = (Client::connect(&target), console(&balancer, "boss"));
    let mut run = |command: &str| boss.query(&format!("{command} {database}")).succeeded().tags();
    assert_eq!(run("DISABLE"), ["DISABLE"]);
    let refused = Client::try_connect(&target, &[]).err().unwrap().message;
    assert_eq!(refused, format!("database does not allow connections: {database}"));
    assert_eq!(client.query_value("SELECT 1"), "1", "its clients continue");
    assert_eq!((run("ENABLE"), run("KILL")), (vec!["ENABLE".to_owned()], vec!["KILL".to_owned()]));
    assert_eq!(client.read().unwrap().report().code, "57P01");
    assert_eq!(run("RESUME"), ["RESUME"]);
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
}

#[test]
fn kill_client_ends_a_session() {
    let balancer = start(|conf| conf);
    let target = balancer.target("postgres");
    let (mut client, mut boss) = (Client::connect(&target), console(&balancer, "boss"));
    let port = client.local_port().to_string();
    let clients = boss.query("SHOW CLIENTS").succeeded();
    let row = clients.column("port").iter().position(|shown| *shown == port).unwrap();
    let id = clients.column("id")[row].clone();
    assert_eq!(boss.query(&format!("KILL_CLIENT {id}")).succeeded().tags(), ["KILL_CLIENT"]);
    assert_eq!(client.read().unwrap().report().code, "57P01");
    wait::until_equal("client not found".to_owned(), || {
        boss.query(&format!("KILL_CLIENT {id}")).error().map(|error| error.message).unwrap_or_default()
    });
}

#[test]
fn listening_client_survives_the_pause_of_its_database() {
    let database = shared().database("pause_listen");
    let balancer = start(|conf| {
        conf.set("notification_loss_policy", "notify")
            .set("failover_wait_timeout", "1")
            .set("min_pool_size", "2")
    });
    let (mut client, mut boss) = (Client::connect(&balancer.target(&database)), console(&balancer, "boss"));
    client.query("LISTEN jobs").succeeded();
    boss.query(&format!("PAUSE {database}")).succeeded();
    assert!(!client.is_closed_within(std::time::Duration::from_secs(3)));
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}'");
    assert_eq!(shared().on_primary("postgres", &count), "0");
    boss.query(&format!("RESUME {database}")).succeeded();
    assert_eq!(client.read_until('A').kinds(), "NA", "notifications may have been lost");
    shared().prepare(&database, "NOTIFY jobs, 'next'");
    assert!(client.read().unwrap().body.ends_with(b"next\0"));
}

#[test]
fn reload_moves_a_node_and_reports_other_changes() {
    let mut balancer = start(|conf| conf.weights([0, 1, 0]).without_node(2));
    let (mut client, mut boss) = (Client::connect(&balancer.target("postgres")), console(&balancer, "boss"));
    let mut read_node = || shared().node_of_port(&client.query_value("SHOW port"));
    wait::until_equal(1, &mut read_node);
    let port = shared().nodes[2].port.to_string();
    balancer.rewrite(|conf| conf.set("backend_port1", &port).set("num_init_children", "5"));
    assert_eq!(boss.query("RELOAD").notices()[0].message, "some changed parameters need a restart");
    wait::until_equal(2, &mut read_node);
}

mod interop {
    use super::*;

    #[test]
    fn reports_have_columns_of_pgbouncer() {
        let (bouncer, balancer) = (start_pgbouncer(), start(|conf| conf));
        let (mut theirs, mut ours) = (bouncer.console(), console(&balancer, "boss"));
        for name in ["client_encoding", "DateStyle", "is_superuser", "standard_conforming_strings"] {
            assert_eq!(ours.parameters.get(name), theirs.parameters.get(name), "{name}");
        }
        for report in [
            "ACTIVE_SOCKETS",
            "CLIENTS",
            "CONFIG",
            "DATABASES",
            "DNS_HOSTS",
            "DNS_ZONES",
            "LISTS",
            "MEM",
            "POOLS",
            "SERVERS",
            "SOCKETS",
            "STATS",
            "STATS_AVERAGES",
            "STATS_TOTALS",
            "TOTALS",
            "USERS",
            "VERSION",
            "timezone",
        ] {
            let command = format!("SHOW {report}");
            let (theirs, ours) = (theirs.query(&command).succeeded(), ours.query(&command).succeeded());
            assert!(!columns(&ours).is_empty(), "{report}");
            assert_eq!(columns(&ours), columns(&theirs), "{report}");
            assert_eq!(ours.tags(), theirs.tags(), "{report}");
        }
        let names = |client: &mut Client| client.query("SHOW LISTS").column("list");
        let known = names(&mut ours);
        assert!(names(&mut theirs).iter().all(|list| known.contains(list)), "{known:?}");
    }

    #[test]
    fn commands_are_answered_as_by_pgbouncer() {
        let (bouncer, balancer) = (start_pgbouncer(), start(|conf| conf));
        let (mut theirs, mut ours) = (bouncer.console(), console(&balancer, "boss"));
        for command in [
            "SHOW HELP",
            "SHOW nothing",
            "SELECT 1",
            "",
            "BEGIN",
            "SET datestyle = 'ISO'",
            "PAUSE",
            "RESUME",
            "RELOAD",
            "RELOAD x",
            "SHOW \"version\" ; ",
            "SHOW VERSION; SHOW VERSION",
        ] {
            let (theirs, ours) = (theirs.query(command), ours.query(command));
            assert_eq!((ours.kinds(), ours.tags()), (theirs.kinds(), theirs.tags()), "{command}");
            assert_eq!(ours.error(), theirs.error(), "{command}");
        }
    }

    #[test]
    fn exporter_finds_all_metrics_of_pgbouncer() {
        let (bouncer, balancer) = (start_pgbouncer(), start(|conf| conf));
        let target = balancer.target("pgbouncer").with_user("stats");
        let theirs = exported_metrics(&ConnectTarget { port: bouncer.port, ..target.clone() });
        let ours = exported_metrics(&target);
        let missing: Vec<&String> = theirs.iter().filter(|line| !ours.contains(line)).collect();
        assert!(missing.is_empty() && theirs.len() > 30, "{missing:?} of {theirs:?}");
    }

    #[test]
    fn drivers_read_reports_in_both_protocols() {
        let balancer = start(|conf| conf);
        let target = balancer.target("pgbouncer").with_user("stats");
        let ran = tools::run(&mut tools::python(&target, "console.py")).succeeded();
        assert_eq!(
            ran.out,
            "simple pgbouncer 1\nextended pgbouncer 1\nbinary pgbouncer 1\nasyncpg pgbouncer 1 0\n"
        );
    }
}

mod hosts {
    use super::*;
    use crate::harness::process;

    #[test]
    fn reload_in_a_pause_moves_all_writes_to_the_new_server() {
        let servers = [Cluster::without_standbys(), Cluster::without_standbys()];
        servers.iter().for_each(|server| server.prepare("postgres", "CREATE TABLE t (n int)"));
        let address = |conf: Conf, at: usize, host| {
            conf.set("backend_hostname0", host).set("backend_port0", &servers[at].primary().port.to_string())
        };
        let mut balancer = start(|conf| {
            // The console must not be in the worker that is stopped.
            let conf = conf.set("num_init_children", "4").set("sessions_per_child", "1");
            address(conf.without_node(1).without_node(2), 0, "'127.0.0.1'")
        });
        let mut boss = console(&balancer, "boss");
        let mut client = Client::connect(&balancer.target("postgres"));
        for (at, host, database) in
            [(1, "'127.0.0.1'", ""), (0, "'localhost'", ""), (1, "'127.0.0.1'", "postgres")]
        {
            // The pause of a database would wait for a pinned session in that database.
            let mut pinned = Client::connect(&balancer.target("template1"));
            pinned.query("CREATE TEMP TABLE own (n int)").succeeded();
            client.query("DELETE FROM t").succeeded();
            boss.query(&format!("PAUSE {database}")).succeeded();
            // The worker learns of the reload and of the end of the pause at once.
            let worker = balancer.worker_of(&client);
            client.simple("INSERT INTO t VALUES (1)").send();
            wait::until_true("the worker to read the statement", || process::is_sleeping(worker));
            process::stop(worker);
            balancer.rewrite(|conf| address(conf, at, host));
            assert!(boss.query("RELOAD").succeeded().notices().is_empty());
            boss.query(&format!("RESUME {database}")).succeeded();
            process::resume(worker);
            client.read_until_ready().succeeded();
            assert_eq!(servers[at].on_primary("postgres", "SELECT count(*) FROM t"), "1");
            assert_eq!(pinned.read().unwrap().report().code, "57P01");
            let checks = "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname IS NOT NULL AND pid <> pg_backend_pid()";
            wait::until_equal("f".to_owned(), || servers[1 - at].on_primary("postgres", checks));
        }
        client.query("DELETE FROM t").succeeded();
    }
}

/// A report on thousands of sessions takes longer than the other clients of a worker may wait.
#[test]
fn long_reports_take_turns_in_one_thread_of_the_worker() {
    let balancer = start(|conf| conf.set("num_init_children", "1").set("sessions_per_child", "10"));
    let mut clients: Vec<Client> = (0..3).map(|_| Client::connect(&balancer.target("postgres"))).collect();
    let mut monitor = console(&balancer, "stats");
    monitor.parse("", "SHOW CLIENTS").bind("", "", &[]).execute("", 3).execute("", 3).sync().send();
    for client in &mut clients {
        client.simple("SHOW POOL_SESSIONS").simple("SELECT 7").simple("SHOW POOL_PROCESSES").send();
    }
    assert_eq!(monitor.read_until_ready().kinds(), "12DDDsDCZ");
    for client in &mut clients {
        assert!(client.read_until_ready().column("status").contains(&"active".to_owned()));
        assert_eq!(client.read_until_ready().value().as_deref(), Some("7"));
        assert_eq!(client.read_until_ready().rows().len(), 4);
    }
    let threads = std::fs::read_dir(format!("/proc/{}/task", balancer.worker_of(&monitor))).unwrap();
    let names = threads.flatten().filter_map(|it| std::fs::read_to_string(it.path().join("comm")).ok());
    assert_eq!(names.filter(|name| name == "reports\n").count(), 1);
}
