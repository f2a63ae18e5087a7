//! Leader election and discovery with an etcd that requires a client certificate and a password.

use std::path::Path;
use std::process::{Child, Command};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::{Authority, CertifiedKey};
use crate::harness::patroni::spawn_etcd_with_tls;
use crate::harness::process::quoted;
use crate::harness::{Balancer, ports, process, rest, shared, tools, wait};

struct Etcd {
    child: Child,
    url: String,
    authority: Authority,
    client: CertifiedKey,
}

impl Etcd {
    fn start(dir: &Path) -> Etcd {
        let (authority, port) = (Authority::new(), ports::free());
        let server = authority.sign("server", "etcd", "IP:127.0.0.1");
        // With passwords, the gateway rejects a certificate that has a common name.
        let client = authority.sign("client", "/O=pgbalancer", "DNS:client");
        let tls = [
            format!("--cert-file={}", server.cert.display()),
            format!("--key-file={}", server.key.display()),
            format!("--trusted-ca-file={}", authority.cert().display()),
            "--client-cert-auth".to_owned(),
            // With the default, logins exceed their time limit on a busy machine.
            "--bcrypt-cost=4".to_owned(),
        ];
        let child = spawn_etcd_with_tls(dir, "127.0.0.1", port, ports::free(), &tls);
        Etcd { child, url: format!("https://127.0.0.1:{port}"), authority, client }
    }

    fn post(&self, path: &str, token: &str, body: &Value) -> Value {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--fail-with-body", "--cacert"]).arg(self.authority.cert());
        curl.arg("--cert").arg(&self.client.cert).arg("--key").arg(&self.client.key);
        curl.args(["-H", &format!("Authorization: {token}"), "-d", &body.to_string()]);
        serde_json::from_str(&tools::run(curl.arg(format!("{}/v3/{path}", self.url))).succeeded().out)
            .unwrap()
    }

    /// Writes the key of a member as Patroni 3.0.2 does, and waits until pgbalancer has read it.
    fn announce(&self, node: usize, token: &str, balancer: &Balancer) {
        let address = format!("127.0.0.1:{}", shared().nodes[node].port);
        let value = json!({ "conn_url": format!("postgres://{address}/postgres"), "state": "running", "role": "replica", "version": "3.0.2" });
        let key = BASE64.encode(format!("/service/demo/members/node{node}"));
        self.post("kv/put", token, &json!({ "key": key, "value": BASE64.encode(value.to_string()) }));
        let port = format!("\"port\":{}", shared().nodes[node].port);
        wait::until_true("the node", || rest::get(balancer, "/api/v1/nodes").body.contains(&port));
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn etcd_gets_the_client_certificate_and_the_password() {
    let dir = process::server_dir("etcd");
    let etcd = Etcd::start(dir.path());
    let root = json!({ "name": "root", "password": "first" });
    etcd.post("auth/user/add", "", &root);
    etcd.post("auth/user/grant", "", &json!({ "user": "root", "role": "root" }));
    let key = etcd.authority.path("copy.key");
    std::fs::copy(&etcd.client.key, &key).unwrap();
    process::give_to_server_user(&key);
    let conf = Conf::default()
        .set("num_init_children", "1")
        .set("sr_check_user", "'postgres'")
        .set("rest_api_enabled", "on")
        .set("backend_discovery", "etcd")
        .set("backend_discovery_addresses", &format!("'{}/service/demo'", etcd.url))
        .set("use_watchdog", "on")
        .set("wd_leader_election", "etcd")
        .set("wd_etcd_addresses", &format!("'{}/pgbalancer/leader'", etcd.url))
        .set("etcd_ca_file", &quoted(&etcd.authority.cert()))
        .set("etcd_cert_file", &quoted(&etcd.client.cert))
        .set("etcd_key_file", &quoted(&key))
        .set("etcd_user", "'root'")
        .set("etcd_password", "'first'");
    let mut balancer = Balancer::prepare(Program::under_test(), conf);
    balancer.start_prepared();
    etcd.announce(0, "", &balancer);

    etcd.post("auth/enable", "", &json!({}));
    let token = |login| etcd.post("auth/authenticate", "", login)["token"].as_str().unwrap().to_owned();
    etcd.announce(1, &token(&root), &balancer);
    // A new password ends all tokens.
    let changed = json!({ "name": "root", "password": "second" });
    etcd.post("auth/user/changepw", &token(&root), &changed);
    balancer.wait_log("invalid user ID or password");
    balancer.rewrite(|conf| conf.set("etcd_password", "'second'"));
    balancer.reload();
    let token = token(&changed);
    etcd.announce(2, &token, &balancer);

    // The last valid pair outlasts a key that does not fit.
    let other = etcd.authority.sign("other", "other", "DNS:other");
    process::write(&key, std::fs::read(other.key).unwrap());
    balancer.wait_log("is not the key of the certificate");
    let lock = json!({ "key": BASE64.encode("/pgbalancer/leader") });
    etcd.post("kv/deleterange", &token, &lock);
    wait::until_true("the record, written with the new password", || {
        etcd.post("kv/range", &token, &lock)["count"] == "1"
    });
}
