//! Web dashboard: its files match their source, and it works in a browser with a real cluster.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::cases::rest_access::{SCRAM, with_tokens};
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, request};
use crate::harness::tools::{self, run, target_dir};
use crate::harness::{Balancer, Client, Cluster, pcp, wait};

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
    let tool = |name: &str| {
        let mut command = Command::new(web().join("node_modules/.bin").join(name));
        command.current_dir(web());
        command
    };
    run(&mut tool("tsc")).succeeded();
    run(tool("vite").args(["build", "--outDir"]).arg(built.path())).succeeded();
    let (built, committed) = (files(built.path()), files(&web().join("dist")));
    let names = |files: &[(String, Vec<u8>)]| files.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
    assert_eq!(names(&built), names(&committed));
    for ((name, new), (_, old)) in built.iter().zip(&committed) {
        assert!(new == old, "web/dist/{name} is outdated: run npm ci and npm run build in web/");
    }
    // Even uncompressed, all files are smaller than a compressed page may be.
    let size: usize = committed.iter().map(|(_, bytes)| bytes.len()).sum();
    assert!(size < 150 * 1024, "{size} bytes");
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

fn start_load(balancer: &Balancer, dir: &Path) -> Load {
    let script = dir.join("load.sql");
    std::fs::write(&script, LOAD).unwrap();
    let mut command = tools::pgbench(&balancer.target("shop"));
    command.args(["-n", "-c", "4", "-R", "100", "-T", "600", "-f"]).arg(script);
    Load(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

/// Directory of the screenshots: that of the documentation if they are to be replaced.
fn screenshots() -> PathBuf {
    let dir = match std::env::var_os("UPDATE_SCREENSHOTS") {
        Some(_) => Path::new(env!("CARGO_MANIFEST_DIR")).join("doc/dashboard"),
        None => target_dir().join("dashboard"),
    };
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

fn browser(balancer: &Balancer) -> Child {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/dashboard.js");
    let mut command = Command::new("node");
    command
        .arg(script)
        .env("NODE_PATH", web().join("node_modules"))
        .env("DASHBOARD_URL", format!("http://localhost:{}/", balancer.rest_port()))
        .env("SCREENSHOTS", screenshots());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("node: run scripts/need interop")
}

#[test]
fn dashboard_answers_questions_and_changes_the_cluster() {
    let cluster = Cluster::private();
    cluster.on_primary("postgres", "CREATE DATABASE shop");
    cluster.prepare(
        "shop",
        "CREATE TABLE stock (item int PRIMARY KEY, count int);
         INSERT INTO stock SELECT item, 100 FROM generate_series(1, 100) item",
    );
    let conf = with_tokens(Conf::of(&cluster))
        .set("rest_api_enabled", "on")
        .set("rest_api_auth_file", "'users'")
        .set("statement_level_load_balance", "on")
        .set("health_check_period", "1");
    let users = format!("ann:viewer:{SCRAM}\nbob:operator:{SCRAM}\n");
    let mut balancer = Balancer::start_with(conf, &[pcp::CONF, ("users", &users)]);
    balancer.wait_roles();
    let dir = tempfile::tempdir().unwrap();
    let _load = start_load(&balancer, dir.path());
    let [mut first, mut second] = [(); 2].map(|()| Client::connect(&balancer.target("shop")));
    first.query("BEGIN").succeeded();
    first.query("UPDATE stock SET count = 0 WHERE item = 17").succeeded();
    second.simple("UPDATE stock SET count = count - 1 WHERE item = 17").send();

    let mut browser = browser(&balancer);
    let mut replies = browser.stdin.take().unwrap();
    for change in BufReader::new(browser.stdout.take().unwrap()).lines() {
        match change.unwrap().as_str() {
            "pause the replay" => drop(cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()")),
            "resume the replay" => drop(cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()")),
            "change the configuration" => {
                balancer.rewrite(|conf| conf.set("log_connections", "on").set("max_pool", "7"));
            }
            "kill node 2" => cluster.nodes[2].kill(),
            "promote node 1" => cluster.nodes[1].promote(),
            "freeze the servers" => cluster.nodes[..2].iter().for_each(|node| node.freeze()),
            "resume the servers" => cluster.nodes[..2].iter().for_each(|node| node.resume()),
            other => panic!("{other}"),
        }
        writeln!(replies, "done").unwrap();
    }
    assert!(browser.wait().unwrap().success(), "see {}", screenshots().display());
    // The dashboard has terminated the session that blocked this one.
    second.read_until_ready().succeeded();
    wait::until_true("the blocking session to end", || balancer.log_contains("terminate session"));
}
