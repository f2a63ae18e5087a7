//! The servers verify pgbalancer, and `doctor` knows whether they could rejoin.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};

use serde_json::{Value, json};

use super::*;

impl Recipe {
    fn problems(&self, options: &str) -> Vec<Value> {
        let text = self.bctl(&format!("--json doctor {options}"));
        serde_json::from_str::<Value>(&text).expect(&text)["problems"].as_array().expect(&text).clone()
    }

    /// Waits until `doctor` finds this problem on a node, and returns its solution.
    fn wait_problem(&self, node: usize, text: &str) -> String {
        wait::until(text, wait::LIMIT, || {
            let is_it = |it: &Value| it["nodes"] == json!([node]) && it["problem"].to_string().contains(text);
            Some(self.problems("").into_iter().find(is_it)?["solution"].as_str()?.to_owned())
        })
    }

    fn wait_watches(&self) {
        wait::until_equal(None, || {
            self.problems("").into_iter().find(|it| it.to_string().contains("rejoin"))
        });
    }

    /// Runs a printed command. All hosts have the same files, so it needs no ssh.
    fn run_solution(&self, node: usize, solution: &str) {
        let node = &self.site.cluster.nodes[node];
        let line = solution.replace("sudo ", "").replace(&format!("ssh {} ", node.host), "");
        tools::run(&mut node.shell(&line)).succeeded();
    }

    fn reload_with(&self, line: &str) {
        let path = self.path("pgbalancer.conf");
        let name = line.split(' ').next().unwrap();
        process::write(&path, fs::read_to_string(&path).unwrap().replace(name, "#") + line + "\n");
        assert_contains(&self.bctl("reload"), name);
    }

    fn renew_certificate(&self) {
        let texts = base::tls::create_self_signed(&["another.example"]).unwrap();
        for (name, text) in ["pgbalancer.crt", "pgbalancer.key"].into_iter().zip(texts) {
            process::write(&self.path(name), text.as_bytes());
        }
        self.bctl("reload");
    }

    /// Replaces the token and the certificate, and runs the command that `doctor` prints for each server.
    pub(super) fn renew_secrets(&mut self) {
        self.wait_watches();
        self.renew_certificate();
        self.reload_with("rest_api_server_token = 'a new token that has at least 32 bytes'");
        for node in 0..self.services.len() {
            self.run_solution(node, &self.wait_problem(node, "its watch does not report"));
        }
        self.wait_watches();
    }

    /// Crashes node 0, and boots it after the failover.
    fn crash_first_node(&mut self) {
        self.services[0] = Service::Off;
        self.site.cluster.nodes[0].kill();
        let target = self.site.cluster.target(1, "postgres");
        wait::until_true("the failover", || {
            ask_once(&target, "SELECT 1 WHERE NOT pg_is_in_recovery()").is_some()
        });
        self.boot(0);
    }
}

#[test]
fn new_token_is_found_and_mended_by_one_command() {
    let mut recipe = Recipe::follow(2, "");
    recipe.wait_watches();
    recipe.renew_certificate();
    recipe.reload_with("rest_api_server_token = 'a new token that has at least 32 bytes'");
    recipe.run_solution(1, &recipe.wait_problem(1, "its watch does not report"));
    // Node 0 is mended only while its start waits.
    recipe.crash_first_node();
    recipe.wait_log("has a later timeline");
    recipe.run_solution(0, &recipe.wait_problem(0, "its watch does not report"));
    assert_eq!(recipe.settle(), 1);
    recipe.wait_watches();

    // The tests have replaced pool_hba.conf. Only the certificates of the servers are beyond `init`.
    fs::rename(recipe.path("pool_hba.init"), recipe.path("pool_hba.conf")).unwrap();
    let usual = recipe.problems("");
    for problem in recipe.problems("--security").iter().filter(|it| !usual.contains(it)) {
        assert_contains(&problem.to_string(), "the identity of node");
    }
}

#[test]
fn false_pgbalancer_causes_no_rewind() {
    let mut recipe = Recipe::follow(2, "");
    let [mut status, mut nodes] = ["status", "nodes"]
        .map(|it| serde_json::from_str::<Value>(&recipe.bctl(&format!("--json {it}"))).unwrap());
    status["primary"] = 1.into();
    nodes["nodes"][0]["replaced"] = true.into();
    nodes["nodes"][1]["timeline"] = 2.into();
    for (name, answer) in [("status", status), ("nodes", nodes), ("clusters", json!({}))] {
        process::write(&recipe.path(&format!("{name}.answer")), answer.to_string());
    }
    recipe.services.fill_with(|| Service::Off);
    recipe.kill_balancer();
    recipe.site.cluster.nodes[1].promote();
    recipe.site.cluster.on_primary("postgres", "CREATE TABLE own_commit ()");
    recipe.site.cluster.nodes[0].stop();
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("../../clients/false_api.py")]).arg(recipe.dir.path());
    let mut python = process::launched_by(&recipe.site.balancer_host.launcher(), python);
    let _false_api = Job(python.stderr(recipe.log_file()).spawn().unwrap());
    recipe.wait_log("the false API listens");

    let run = |options: &str| recipe.rejoin(0, options).0.wait().unwrap().code();
    // With this code, the drop-in repeats the start.
    assert_eq!(run("--before-start --timeout 0"), Some(75));
    run("");
    assert_contains(&recipe.log(), "has not proved the token");
    let node = &recipe.site.cluster.nodes[0];
    fs::remove_file(node.data().with_extension("rejoin").join("rejoin.json")).unwrap();
    run(&format!("-H {}", recipe.site.balancer_host.address));
    assert_contains(&recipe.log(), "without a token or HTTPS");
    assert!(!recipe.log().contains("GET /"));
    node.start();
    assert_eq!(recipe.site.cluster.on_node(0, "postgres", "SELECT count(*) FROM own_commit"), "0");
}

#[test]
fn doctor_restores_a_lost_setup_below_a_parent_of_root() {
    let mut recipe = Recipe::follow(2, "");
    let data = recipe.site.cluster.nodes[0].data();
    let save_root = data.with_extension("rejoin");
    assert!(!data.join("rejoin.json").exists());
    recipe.renew_certificate();
    recipe.crash_first_node();
    assert_eq!(recipe.settle(), 1);
    fs::set_permissions(&save_root, fs::Permissions::from_mode(0o500)).unwrap();
    let solution = recipe.wait_problem(0, "could not write");

    // As for a data directory that is a mount point.
    let parent = data.parent().unwrap();
    chown(parent, Some(0), Some(0)).unwrap();
    fs::set_permissions(parent, fs::Permissions::from_mode(0o755)).unwrap();
    recipe.services[0] = Service::Off;
    fs::remove_dir_all(&save_root).unwrap();
    recipe.run_solution(0, &solution);
    process::give_to_server_user(parent);
    assert!(save_root.join("rejoin.json").exists() && !data.join("rejoin.json").exists());
}

mod long {
    use super::*;

    #[test]
    fn doctor_names_each_obstacle_to_a_rejoin() {
        let mut recipe = Recipe::follow(2, "");
        recipe.reload_with("rest_api_ssl = off");
        let save_root = recipe.site.cluster.nodes[0].data().with_extension("rejoin");
        fs::set_permissions(&save_root, fs::Permissions::from_mode(0o500)).unwrap();
        recipe.wait_problem(0, "could not write");
        fs::set_permissions(&save_root, fs::Permissions::from_mode(0o700)).unwrap();
        recipe.reload_with("rest_api_ssl = on");
        recipe.wait_watches();

        // pg_upgrade leaves the watch beside a stopped server.
        recipe.site.cluster.nodes[1].stop();
        recipe.wait_problem(1, "does not run");
        recipe.site.cluster.on_primary("postgres", "ALTER ROLE pgbalancer_rewind PASSWORD 'other'");
        recipe.boot(1);
        recipe.settle();
        recipe.wait_problem(1, "the login for pg_rewind fails on node 0");

        // The drop-in replaces a watch that has ended.
        let Service::Running(mut watch) = std::mem::replace(&mut recipe.services[1], Service::Off) else {
            panic!("no watch")
        };
        process::write(&recipe.site.cluster.nodes[1].data().join("PG_VERSION"), "99\n");
        assert!(!wait::until("the end of the watch", wait::LIMIT, || watch.0.try_wait().unwrap()).success());

        // A setup by hand, without any proof.
        recipe.reload_with("rest_api_ssl = off");
        recipe.reload_with("rest_api_server_token = ''");
        recipe.services[0] = Service::Off;
        fs::remove_file(save_root.join("rejoin.json")).unwrap();
        let _watch = recipe.rejoin(0, &format!("--watch -H {}", recipe.site.balancer_host.address));
        recipe.wait_log("without a token or HTTPS");
    }
}
