//! Pods of the Helm chart as processes on this host, with the variables and files that Helm renders, and Services for them.

use std::fs::{self, File};
use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::certs::CertifiedKey;
use super::{ConnectTarget, crashes, ports, process, tier, tools, wait};

/// The values of a release, and the Secrets and ConfigMaps that they name.
pub(crate) struct Release {
    options: Vec<String>,
    objects: tempfile::TempDir,
}

impl Release {
    /// `options`: those of Helm, with paths from the root of the project.
    pub(crate) fn new(options: &[&str]) -> Release {
        // Mounted keys belong to root.
        tier::require_root();
        let options = options.iter().map(|it| it.to_string()).collect();
        Release { options, objects: process::server_dir("objects") }
    }

    /// Sets a value, such as `Secret/login/password`.
    pub(crate) fn put(&self, name: &str, value: impl AsRef<[u8]>) {
        let path = self.objects.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, value).unwrap();
    }

    pub(crate) fn put_pair(&self, secret: &str, pair: &CertifiedKey) {
        self.put(&format!("Secret/{secret}/tls.crt"), fs::read(&pair.cert).unwrap());
        self.put(&format!("Secret/{secret}/tls.key"), fs::read(&pair.key).unwrap());
    }

    /// Starts a pod, and waits until it is ready.
    pub(crate) fn start_pod(&self) -> Pod {
        let (dir, [port, rest_port, pcp_port, channel_port]) =
            (process::server_dir("pod"), [(); 4].map(|()| ports::free()));
        let root = dir.path();
        let mut helm = Command::new(tools::installed("helm/bin/helm"));
        helm.current_dir(env!("CARGO_MANIFEST_DIR")).args([
            "template",
            "pgbalancer",
            "packaging/helm/pgbalancer",
        ]);
        helm.args(&self.options).arg(format!(
            "--set=parameters.port={port},parameters.rest_api_port={rest_port},parameters.pcp_port={pcp_port},\
             parameters.wd_channel_port={channel_port}"
        ));
        fs::write(root.join("manifests"), tools::run(&mut helm).succeeded().out).unwrap();
        let variables = self.mount(root) + "PGPOOL_CONF_VOLUME=/config";
        let variables = variables.replace("=/config", &format!("={}/config", root.display()));
        let log = File::create(root.join("log")).unwrap();
        let program = process::accessible_copy(Path::new(env!("CARGO_BIN_EXE_pgbalancer")), root);
        let mut command = process::as_server_user(&program);
        command
            .arg("--container")
            .arg(root)
            .envs(variables.split('\0').filter_map(|line| line.split_once('=')));
        let child =
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let mut pod = Pod { child, port, dir };
        let url = format!("http://localhost:{rest_port}/readyz");
        wait::until_true("the pod to be ready", || {
            assert_eq!(pod.child.try_wait().unwrap(), None);
            tools::run(Command::new("curl").args(["--fail", &url])).ok
        });
        pod
    }

    /// Gives a pod the current values of its volumes.
    pub(crate) fn update_volumes(&self, pod: &Pod) {
        self.mount(pod.dir.path());
    }

    /// Writes the volumes, and returns the variables.
    fn mount(&self, root: &Path) -> String {
        let mut kubelet = Command::new(tools::installed("venv/bin/python"));
        kubelet
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/pod.py"))
            .args([root, self.objects.path()]);
        let output = kubelet.stdin(File::open(root.join("manifests")).unwrap()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        // The rules name other mounted files, which are below `root` here.
        let rules = root.join("config/pool_hba.conf");
        let text = fs::read_to_string(&rules).unwrap();
        fs::write(rules, text.replace("/config/", &format!("{}/config/", root.display()))).unwrap();
        String::from_utf8(output.stdout).unwrap()
    }
}

/// A running pod, stopped when dropped.
pub(crate) struct Pod {
    child: Child,
    pub(crate) port: u16,
    dir: tempfile::TempDir,
}

impl Pod {
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Sends SIGTERM, and waits for the end of the drain.
    pub(crate) fn terminate(&mut self) {
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGTERM).unwrap();
        assert!(wait::until("the end of the pod", wait::LIMIT, || self.child.try_wait().unwrap()).success());
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        crashes::stop_and_check(&mut self.child, || fs::read_to_string(self.dir.path().join("log")).unwrap());
        if thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

/// Returns the target for the database `postgres` at a port of this host.
pub(crate) fn target(port: u16, user: &str) -> ConnectTarget {
    ConnectTarget {
        host: "127.0.0.1".to_owned(),
        port,
        user: user.to_owned(),
        database: "postgres".to_owned(),
    }
}

/// Forwards new connections to its endpoints in turn. As in Kubernetes, open connections outlast the removal of an endpoint.
pub(crate) struct Service {
    pub(crate) port: u16,
    endpoints: Arc<Mutex<Vec<u16>>>,
}

impl Service {
    pub(crate) fn start(endpoints: &[u16]) -> Service {
        let service = Service { port: ports::free(), endpoints: Arc::new(Mutex::new(endpoints.to_vec())) };
        let (listener, endpoints) =
            (TcpListener::bind(("127.0.0.1", service.port)).unwrap(), service.endpoints.clone());
        thread::spawn(move || {
            for (turn, client) in listener.incoming().flatten().enumerate() {
                let ports = endpoints.lock().unwrap();
                if let Ok(server) = TcpStream::connect(("127.0.0.1", ports[turn % ports.len()])) {
                    forward(client.try_clone().unwrap(), server.try_clone().unwrap());
                    forward(server, client);
                }
            }
        });
        service
    }

    pub(crate) fn set_endpoints(&self, ports: &[u16]) {
        *self.endpoints.lock().unwrap() = ports.to_vec();
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream) {
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });
}
