//! Web dashboard: its files match their source, and it works in a browser with a real cluster.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::cases::rest_access::{SCRAM, with_tokens};
use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::members::{leader, members};
use crate::harness::process::{self, quoted};
use crate::harness::rest::{get, request};
use crate::harness::seeds::short_or_full;
use crate::harness::terminal_start::TerminalStart;
use crate::harness::tools::{self, run, target_dir};
use crate::harness::{Balancer, Client, Cluster, pcp, shared, wait};

/// Statements of the load behind the figures in the screenshots.
const LOAD: &str = "\\set item random(1, 100)
SELECT count FROM stock WHERE item = :item;
SELECT count FROM stock WHERE item = :item;
UPDATE stock SET count = count + 1 WHERE item = :item AND item <> 17;
";

fn web() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("web")
}

/// Names and contents of the files in a directory.
fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let mut files: Vec<_> = entries
        .map(|entry| (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap()))
        .collect();
    files.sort();
    files
}

#[test]
fn dashboard_files_match_their_source() {
    let built = tempfile::tempdir().unwrap();
    let mut vite = Command::new(web().join("node_modules/.bin/vite"));
    run(vite.current_dir(web()).args(["build", "--outDir"]).arg(built.path())).succeeded();
    let (built, committed) = (files(built.path()), files(&web().join("dist")));
    let names = |files: &[(String, Vec<u8>)]| files.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
    assert_eq!(names(&built), names(&committed));
    for ((name, new), (_, old)) in built.iter().zip(&committed) {
        assert!(new == old, "web/dist/{name} is outdated: run npm ci and npm run build in web/");
    }
    // The budget of the page is 150 kB after compression. Half of that leaves room for features, but not for a large library.
    let size = Command::new("gzip").arg("-cr").arg(web().join("dist")).output().unwrap().stdout.len();
    assert!((1..75_000).contains(&size), "{size} bytes");
}

#[test]
fn dashboard_is_served_without_a_token() {
    let balancer = crate::cases::rest::start(with_tokens);
    let page = get(&balancer, "/");
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    let tag = page.header("etag").unwrap();
    assert_eq!(request(&balancer, "GET", "/", &format!("If-None-Match: {tag}\r\n"), "").status, 304);
    // A link on another site may lead to the dashboard, but not to the data.
    let link = "Sec-Fetch-Site: cross-site\r\n";
    assert_eq!(request(&balancer, "GET", "/", link, "").status, 200);
    assert_eq!(request(&balancer, "GET", "/api/v1/status", link, "").status, 403);
    assert_eq!(request(&balancer, "GET", "/", "Host: evil.example\r\n", "").status, 403);
    assert_eq!(get(&balancer, "/api/v1/auth/identity").status, 401);
}

/// Ends the load with the test.
struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_load(balancer: &Balancer, sql: &str, options: &str) -> Load {
    let mut command = tools::pgbench(&balancer.target("shop"));
    command.args(["-n", "-T", "600", "-f", "-"]).args(options.split(' '));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(sql.as_bytes()).unwrap();
    Load(child)
}

/// Directory of the screenshots.
fn screenshots() -> PathBuf {
    let dir = target_dir().join("dashboard");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// Runs a list of tests in the browser, and makes the changes that they ask for.
fn browse(cluster: &Cluster, port: u16, scenario: &str, change: impl FnMut(&str)) {
    browse_at(cluster, &format!("http://localhost:{port}/"), scenario, change);
}

fn browse_at(cluster: &Cluster, url: &str, scenario: &str, mut change: impl FnMut(&str)) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/dashboard/main.js");
    let names: Vec<_> = cluster.nodes.iter().map(|node| format!("{}:{}", node.host, node.port)).collect();
    let mut command = Command::new("node");
    command
        .arg(script)
        .args(scenario.split(' '))
        .env("NODE_PATH", web().join("node_modules"))
        .env("DASHBOARD_URL", url)
        .env("NODE_NAMES", names.join(" "))
        .env("SCREENSHOTS", screenshots());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut browser = command.spawn().expect("node: run scripts/need interop");
    let mut replies = browser.stdin.take().unwrap();
    for line in BufReader::new(browser.stdout.take().unwrap()).lines() {
        change(&line.unwrap());
        writeln!(replies, "done").unwrap();
    }
    assert!(browser.wait().unwrap().success(), "see {}", screenshots().display());
}

#[test]
fn link_opens_pages_that_fit_a_single_server() {
    let cluster = Cluster::private_with_standbys(None, 0);
    cluster.on_primary("postgres", "CREATE TABLE stock AS SELECT 1 AS item");
    let started = TerminalStart::new(&cluster.target(0, "postgres"), |command, _| {
        command.arg("--set=allow_server_trust=on");
    });
    let link = started.word_after("Dashboard:");
    let mut client = Client::connect(&started.target);
    for sql in ["SELECT item FROM stock", "SELECT item FROM stock", "SELECT pg_advisory_lock(1)"] {
        client.query(sql).succeeded();
    }
    browse(&cluster, started.rest_port, &format!("start {link}"), |_| {});
}

/// Returns the file of a viewer and an operator.
fn users() -> String {
    format!("ann:viewer:{SCRAM}\nbob:operator:{SCRAM}\n")
}

fn start_shop(adapt: fn(Conf) -> Conf) -> (Cluster, Balancer) {
    let cluster = Cluster::private();
    crate::harness::hardened::allow_rewind(&cluster);
    cluster.on_primary("postgres", "CREATE DATABASE shop");
    cluster.prepare(
        "shop",
        "CREATE TABLE stock (item int PRIMARY KEY, count int);
         INSERT INTO stock SELECT item, 100 FROM generate_series(1, 100) item",
    );
    let conf = with_tokens(Conf::of(&cluster).with_real_lag_limit())
        .set("rest_api_enabled", "on")
        .set("rest_api_auth_file", "'users'")
        .set("statement_level_load_balance", "on")
        .set("health_check_period", "1");
    let balancer = Balancer::start_with(adapt(conf), &[pcp::CONF, ("users", &users())]);
    for secret in ["users", "pcp.conf", "pgbalancer.conf"] {
        run(Command::new("chmod").arg("600").arg(balancer.conf_path().with_file_name(secret))).succeeded();
    }
    balancer.wait_roles();
    (cluster, balancer)
}

/// Returns a session whose user, database, application and table have the longest names that PostgreSQL allows.
/// Its database also has a table that is named like a node.
fn connect_with_odd_names(cluster: &Cluster, balancer: &Balancer) -> Client {
    let name = "w".repeat(63);
    cluster.on_primary("postgres", &format!("CREATE ROLE {name} LOGIN SUPERUSER"));
    cluster.prepare("postgres", &format!("CREATE DATABASE {name}"));
    cluster.prepare(&name, &format!("CREATE UNLOGGED TABLE {name} (); CREATE UNLOGGED TABLE \"node 1\" ()"));
    let target = balancer.target(&name).with_user(&name);
    let mut client = Client::try_connect(&target, &[("application_name", &name)]).unwrap();
    assert_eq!(client.query(&format!("SELECT {name} FROM {name} WHERE 0")).error_code(), "42804");
    client.run(&["BEGIN", &format!("SELECT * FROM {name}")]);
    client
}

#[test]
fn dashboard_answers_questions_and_changes_the_cluster() {
    let (cluster, mut balancer) = start_shop(|conf| conf.set("default_pool_size", "10"));
    let _load = start_load(&balancer, LOAD, short_or_full("-c 4 -R 15", "-c 4 -R 100"));
    let [mut holder, mut waiters @ ..] = [(); 5].map(|()| Client::connect(&balancer.target("shop")));
    holder.run(&["BEGIN", "UPDATE stock SET count = 0 WHERE item = 17"]);
    for waiter in &mut waiters {
        waiter.simple("UPDATE stock SET count = count - 1 WHERE item = 17").send();
    }
    let mut sessions = Vec::new();

    browse(&cluster, balancer.rest_port(), "operation", |change| match change {
        "pause the replay" => drop(cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()")),
        "resume the replay" => drop(cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()")),
        "change the configuration" => {
            balancer.rewrite(|conf| conf.set("log_connections", "on").set("max_pool", "7"));
        }
        "use odd names" => sessions.push(connect_with_odd_names(&cluster, &balancer)),
        "kill node 2" => cluster.nodes[2].kill(),
        "promote node 1" => cluster.nodes[1].promote(),
        "freeze the servers" => cluster.nodes[..2].iter().for_each(|node| node.freeze()),
        "resume the servers" => cluster.nodes[..2].iter().for_each(|node| node.resume()),
        other => panic!("{other}"),
    });
    drop(sessions);
    // The dashboard has terminated the session that blocked these.
    for waiter in &mut waiters {
        waiter.read_until_ready().succeeded();
    }
    wait::until_true("the blocking session to end", || balancer.log_contains("terminate session"));
}

/// Floods the pool with a slow statement, beside the normal load and a pinned session.
fn plant_incident(cluster: &Cluster, balancer: &Balancer) -> ([Load; 2], Client) {
    cluster.prepare(
        "shop",
        "CREATE FUNCTION forecast(int) RETURNS int LANGUAGE sql AS 'SELECT $1 FROM pg_catalog.pg_sleep(0.3)'",
    );
    let mut pinned = Client::connect(&balancer.target("shop"));
    pinned.query("CREATE TEMP TABLE cart (item int)").succeeded();
    let slow = "SELECT item, forecast(count) FROM stock WHERE item = 42";
    ([start_load(balancer, LOAD, "-c 4 -R 20"), start_load(balancer, slow, "-c 20")], pinned)
}

#[test]
fn dashboard_names_what_holds_a_full_pool() {
    let (cluster, mut balancer) = start_shop(|conf| {
        conf.set("default_pool_size", "2").set("num_init_children", "1").set("load_balance_mode", "off")
    });
    let mut waiter = Client::connect(&balancer.target("shop"));
    let (mut migration, mut holders) = (Client::connect(&cluster.target(0, "shop")), Vec::new());
    let mut floods = Vec::new();
    browse(&cluster, balancer.rest_port(), "holders", |change| {
        let sql = match change {
            // The server shows only the start of this text.
            "long statements" => format!("SELECT pg_sleep(600){} FROM stock", ", count".repeat(200)),
            "leaked transactions" => "BEGIN; UPDATE stock SET count = 0 WHERE item = 0".to_owned(),
            "migration" => {
                migration.run(&["BEGIN", "ALTER TABLE stock ADD note text"]);
                "DELETE FROM stock".to_owned()
            }
            "flood" => {
                return floods.push(start_load(
                    &balancer,
                    "SELECT count(*) FROM generate_series(1, 20000)",
                    "-c 10",
                ));
            }
            "end the flood" => return floods.clear(),
            "stop pgbalancer" => return balancer.stop(),
            "let node 2 follow node 1" => {
                // pgbalancer knows node 1 under another address.
                let source = format!(
                    "host=0.0.0.0 port={} user=postgres application_name=node2",
                    cluster.nodes[1].port
                );
                cluster.on_node(2, "postgres", &format!("ALTER SYSTEM SET primary_conninfo = '{source}'"));
                return drop(cluster.on_node(2, "postgres", "SELECT pg_reload_conf()"));
            }
            _ => return drop(waiter.read_until_ready().succeeded()),
        };
        holders = Vec::from([(); 2].map(|()| Client::connect(&balancer.target("shop"))));
        for holder in &mut holders {
            holder.simple(&sql).send();
        }
        let count =
            format!("SELECT count(*) FROM pg_stat_activity WHERE starts_with(query, left('{sql}', 50))");
        wait::until_equal("2".to_owned(), || cluster.on_node(0, "postgres", &count));
        waiter.simple("SELECT txid_current()").send();
    });
}

mod long {
    use super::*;

    #[test]
    fn dashboard_finds_the_statement_among_those_of_django() {
        let (cluster, balancer) = start_shop(|conf| conf);
        let mut django = tools::application(&balancer.target("shop"), "django_site.py");
        let mut django = Load(django.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap());
        let is_migrated = "SELECT to_regclass('django_session') IS NOT NULL";
        wait::until_true("the migrations", || cluster.on_node(0, "shop", is_migrated) == "t");
        let incident = plant_incident(&cluster, &balancer);
        browse(&cluster, balancer.rest_port(), "application", |change| panic!("{change}"));
        drop(incident);
        assert!(django.0.wait().unwrap().success());
    }

    #[test]
    fn dashboard_shows_findings_own_errors_and_failovers() {
        let (cluster, mut balancer) =
            start_shop(|conf| conf.set("failover_by_sql", "on").set("drain_timeout", "120"));
        let mut client = Client::connect(&balancer.target("shop"));
        client.query("SELECT max(item) FROM stock").succeeded();
        browse(&cluster, balancer.rest_port(), "changes", |change| match change {
            "change the configuration" => balancer.rewrite(|conf| conf.set("max_pool", "7")),
            "run the statement" => {
                assert_eq!(client.query("SELECT max(item) FROM stock").error_code(), "57B01")
            }
            "open a transaction" => client.run(&["BEGIN", "DELETE FROM stock WHERE item = 1"]),
            "commit" => client.run(&["COMMIT"]),
            "kill node 1" => {
                cluster.wait_streaming(1, 2);
                crate::hosts::failover::wait_statuses(&balancer, ["up", "up", "up"]);
                cluster.nodes[1].kill();
            }
            other => panic!("{other}"),
        });
    }

    #[test]
    fn dashboard_shows_the_members_of_the_watchdog() {
        let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("wd_lifecheck_method", "external");
        let mut all = members(&conf, 3, &[]);
        all.iter_mut().for_each(Balancer::start_prepared);
        let mut own = all.remove(leader(&all));
        browse(shared(), own.rest_port(), "members", |change| match change {
            "stop another member" => all.pop().unwrap().stop(),
            "stop pgbalancer" => own.stop(),
            other => panic!("{other}"),
        });
    }

    #[test]
    fn dashboard_shows_several_clusters_over_tls() {
        let authority = Authority::new();
        let pair = authority.sign("server", "localhost", "DNS:localhost");
        let main = with_tokens(Conf::of(shared()))
            .with_row(0, "shop", "")
            .with_row(1, "invoices", "billing")
            .set("rest_api_enabled", "on")
            .set("rest_api_auth_file", "'users'")
            .set("rest_api_ssl", "on")
            .set("ssl_cert", &quoted(&pair.cert))
            .set("ssl_key", &quoted(&pair.key));
        let mut balancer = Balancer::prepare(Program::under_test(), main);
        process::write(&balancer.dir.path().join("users"), users());
        balancer.write_cluster("billing", &Conf::of(shared()).without_node(2));
        balancer.start_prepared();
        balancer.wait_log("[billing] pgbalancer successfully started");
        let url = format!("https://localhost:{}/", balancer.rest_port());
        browse_at(shared(), &url, "clusters", |change| match change {
            "stop pgbalancer" => balancer.stop(),
            other => panic!("{other}"),
        });
    }

    #[test]
    fn worst_problem_is_the_headline_and_stays_in_history() {
        // Without this name, only the incident knows a long delay as a time.
        let (cluster, balancer) = start_shop(|conf| conf.set("backend_application_name1", "''"));
        let _load = start_load(&balancer, LOAD, "-c 2 -R 20");
        browse(&cluster, balancer.rest_port(), "problems", |change| match change {
            "pause the replay" => drop(cluster.on_node(1, "shop", "SELECT pg_wal_replay_pause()")),
            "refuse logins" => {
                cluster.on_primary("shop", "CREATE INDEX ON stock (count)");
                crate::cases::incidents::refuse_logins(&balancer, 20);
            }
            _ => drop(cluster.on_node(1, "shop", "SELECT pg_wal_replay_resume()")),
        });
    }

    #[test]
    fn dashboard_finds_and_limits_the_statement_that_hurts() {
        let (cluster, balancer) = start_shop(|conf| conf);
        let _incident = plant_incident(&cluster, &balancer);
        browse(&cluster, balancer.rest_port(), "incident", |change| panic!("{change}"));
    }
}
