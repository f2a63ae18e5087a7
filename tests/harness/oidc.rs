//! A real OpenID provider (tests/clients/oidc_provider.js), and pgbalancer in front of it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

use serde_json::{Value, json};

use super::balancer::Conf;
use super::certs::{Authority, CertifiedKey};
use super::{Balancer, ports, shared, tools};

const IDENT: &str = "staff ann alice\nstaff ann scram_user\nstaff ann postgres\nstaff group:/^db_(.*)$ \\1\n";

/// A provider, killed when dropped. Its tokens are for `ann`, with audience `postgres` and scope `pg`.
pub(crate) struct Provider {
    pub(crate) issuer: String,
    pub(crate) authority: Authority,
    pair: CertifiedKey,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Provider {
    pub(crate) fn start() -> Provider {
        let (authority, port) = (Authority::new(), ports::free());
        let pair = authority.sign("server", "localhost", "DNS:localhost,IP:127.0.0.1");
        let mut command = tools::node(&shared().target(0, "postgres"), "oidc_provider.js");
        command.env("NODE_PATH", tools::installed("oidc/node_modules"));
        command.arg(port.to_string()).args([&pair.cert, &pair.key]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut provider =
            Provider { issuer: format!("https://127.0.0.1:{port}"), authority, pair, child, output };
        // It answers as soon as it listens.
        provider.requests("/");
        provider
    }

    /// Runs a command of the script.
    pub(crate) fn ask(&mut self, command: &str, argument: impl Into<Value>) -> Value {
        writeln!(self.child.stdin.as_ref().unwrap(), "{}", json!([command, argument.into()])).unwrap();
        let mut lines = (&mut self.output).lines();
        lines
            .find_map(|line| line.unwrap().strip_prefix("= ")?.parse().ok())
            .expect("an answer of the provider")
    }

    /// Returns a token that differs from the usual one by these properties.
    pub(crate) fn issue(&mut self, properties: Value) -> String {
        self.ask("issue", properties).as_str().unwrap().to_owned()
    }

    /// Returns the number of requests for a path.
    pub(crate) fn requests(&mut self, path: &str) -> u64 {
        self.ask("requests", path).as_u64().unwrap()
    }

    /// Returns method and options for pool_hba.conf.
    pub(crate) fn method(&self) -> String {
        let (issuer, ca) = (&self.issuer, self.authority.cert());
        format!("oauth issuer={issuer} scope=\"openid pg\" audience=postgres ca_file={}", ca.display())
    }

    /// Starts pgbalancer with TLS. In `rules`, OAUTH stands for the method with this provider.
    pub(crate) fn start_balancer(&self, conf: Conf, rules: &str) -> Balancer {
        let conf = conf
            .set("ssl_cert", &format!("'{}'", self.pair.cert.display()))
            .set("ssl_key", &format!("'{}'", self.pair.key.display()))
            .set("pool_passwd", "'pool_passwd'");
        let conf = ["ssl", "enable_pool_hba", "rest_api_enabled"]
            .iter()
            .fold(conf, |conf, name| conf.set(name, "on"));
        let rules = format!("host all postgres all trust\n{}\n", rules.replace("OAUTH", &self.method()));
        let passwords = ("pool_passwd", "scram_user:TEXTscram_user_secret\n");
        let files =
            [("pool_hba.conf", &*rules), ("pool_ident.conf", IDENT), ("secret", "a+b:c%\n"), passwords];
        let balancer = Balancer::start_with(conf, &files);
        balancer.wait_roles();
        balancer
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
