//! A real Prometheus that scrapes pgbalancer and evaluates alert rules.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::Value;

use super::{ports, process, wait};

/// A running Prometheus, killed when dropped.
pub(crate) struct Prometheus {
    port: u16,
    dir: tempfile::TempDir,
    child: Child,
}

impl Prometheus {
    /// Starts Prometheus with these rules. Twice a second it scrapes the targets and evaluates the rules.
    pub(crate) fn start(rules: &str, targets: &[u16]) -> Prometheus {
        super::tier::require_interop();
        let dir = process::server_dir("prometheus");
        process::write(&dir.path().join("rules.yml"), rules);
        let targets: Vec<String> = targets.iter().map(|port| format!("'127.0.0.1:{port}'")).collect();
        let conf = format!(
            "global: {{scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 500ms}}\n\
             rule_files: [rules.yml]\n\
             scrape_configs: [{{job_name: pgbalancer, static_configs: [{{targets: [{}]}}]}}]\n",
            targets.join(", ")
        );
        process::write(&dir.path().join("prometheus.yml"), conf);
        let port = ports::free();
        let log = File::create(dir.path().join("log")).unwrap();
        let mut command = process::as_server_user(Path::new("/usr/bin/prometheus"));
        command
            .current_dir(dir.path())
            .arg("--config.file=prometheus.yml")
            .arg("--storage.tsdb.path=data")
            .arg(format!("--web.listen-address=127.0.0.1:{port}"));
        let child =
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let prometheus = Prometheus { port, dir, child };
        wait::until_true("Prometheus", || ureq::get(prometheus.url("/-/ready")).call().is_ok());
        prometheus
    }

    fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.port)
    }

    /// Returns the names of the firing alerts of a target.
    pub(crate) fn firing(&self, target: u16) -> BTreeSet<String> {
        let instance = format!("127.0.0.1:{target}");
        let response = ureq::get(self.url("/api/v1/alerts")).call().unwrap().body_mut().read_to_string();
        let response: Value = serde_json::from_str(&response.unwrap()).unwrap();
        let alerts = response["data"]["alerts"].as_array().unwrap().iter();
        alerts
            .filter(|alert| alert["state"] == "firing" && alert["labels"]["instance"] == instance)
            .map(|alert| alert["labels"]["alertname"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Returns the number of series that an expression results in.
    pub(crate) fn count(&self, expression: &str) -> usize {
        let request = ureq::get(self.url("/api/v1/query")).query("query", expression);
        let response = request.call().unwrap_or_else(|error| panic!("{expression}: {error}"));
        let response: Value = serde_json::from_str(&response.into_body().read_to_string().unwrap()).unwrap();
        response["data"]["result"].as_array().unwrap().len()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("---- log of Prometheus\n{log}\n----");
        }
    }
}
