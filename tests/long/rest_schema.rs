//! Runs schemathesis on the OpenAPI document: responses to valid and invalid requests must match it.

use std::process::Command;

use crate::cases::rest_access::{login, token, with_tokens};
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, request};
use crate::harness::tools::{installed, run};
use crate::harness::{Balancer, Client, Cluster, pcp, wait};

/// Requests per operation, and a fixed seed for reproducible runs.
const REQUESTS: &str = "15";
const SEED: &str = "1";

/// `/readyz` may return 503. Operations that stop the program or never end are tested elsewhere.
const CONF: &str = "
[[operations]]
include-path-regex = \"readyz$\"
checks.not_a_server_error.expected-statuses = [\"2xx\", \"4xx\", 503]
";

#[test]
fn responses_to_generated_requests_match_the_document() {
    // A private cluster, because some requests promote a node.
    let cluster = Cluster::private();
    let conf = with_tokens(Conf::of(&cluster)).set("rest_api_enabled", "on");
    let balancer = Balancer::start_with(conf, &[pcp::CONF]);
    balancer.wait_roles();
    let bearer = token(login(&balancer, pcp::USER, pcp::PASSWORD));
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("schemathesis.toml"), CONF).unwrap();
    let mut command = Command::new(installed("venv/bin/schemathesis"));
    command
        .current_dir(&dir)
        .arg("run")
        .arg(format!("http://localhost:{}/api/v1/openapi.json", balancer.rest_port()))
        .args(["--seed", SEED, "--max-examples", REQUESTS, "--phases", "examples,coverage,fuzzing"])
        .args(["--workers", "1", "--no-color", "--request-timeout", "15"])
        .args(["--generation-database", "none", "--continue-on-failure", "--warnings", "off"])
        .args(["--exclude-path", "/api/v1/control/stop", "--exclude-path", "/api/v1/events"])
        // That would end the token of all further requests.
        .args(["--exclude-path", "/api/v1/auth/logout"])
        .arg("-H")
        .arg(format!("Authorization: Bearer {bearer}"));
    let ran = run(&mut command);
    assert!(ran.ok, "{}\n{}", ran.out, ran.err);
    // Changes to nodes and sessions can be undone. A change that is still running gives 409 Conflict.
    let head = format!("Authorization: Bearer {bearer}\r\n");
    let attach = |id| format!("/api/v1/nodes/{id}/attach");
    let undo = (0..cluster.nodes.len()).map(attach).chain(["/api/v1/control/resume".to_owned()]);
    for path in undo {
        let status = request(&balancer, "POST", &path, &head, "").status;
        assert!([200, 409].contains(&status), "{path}: {status}");
    }
    wait::until_equal(200, || get(&balancer, "/readyz").status);
    assert_eq!(Client::connect(&balancer.target("postgres")).query_value("SELECT 1"), "1");
}
