//! A real HAProxy in front of instances.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use super::{Balancer, ConnectTarget, ports, process, tier, wait};

/// A TCP balancer, killed when dropped.
pub(crate) struct Haproxy {
    pub(crate) target: ConnectTarget,
    child: Child,
    _dir: tempfile::TempDir,
}

impl Haproxy {
    /// Address from which it connects to the instances.
    pub(crate) const SOURCE: &str = "127.0.0.2";

    /// Starts it with these further options for each `server`.
    pub(crate) fn start(instances: &[Balancer], database: &str, options: &str) -> Haproxy {
        Haproxy::before(&instances.iter().map(|it| it.target(database)).collect::<Vec<_>>(), options)
    }

    /// Starts it in front of any servers on this host.
    pub(crate) fn before(servers: &[ConnectTarget], options: &str) -> Haproxy {
        let line = |ConnectTarget { port, .. }: &ConnectTarget| {
            format!(" server port{port} 127.0.0.1:{port} {options}\n")
        };
        Haproxy::with_lines(&servers[0], &servers.iter().map(line).collect::<String>())
    }

    /// Starts it with these lines for its servers. `login` has the user and the database of its target.
    pub(crate) fn with_lines(login: &ConnectTarget, lines: &str) -> Haproxy {
        tier::require_interop();
        let (dir, port) = (process::server_dir("haproxy"), ports::free());
        let text = format!(
            "global\n maxconn 200\nlisten postgres\n bind 127.0.0.1:{port}\n mode tcp\n balance roundrobin\n option redispatch 1\n \
             timeout connect 10s\n timeout client 1h\n timeout server 1h\n source {}\n{lines}",
            Haproxy::SOURCE
        );

        let path = dir.path().join("haproxy.cfg");
        process::write(&path, text);
        let child = Command::new("/usr/sbin/haproxy")
            .args(["-db", "-f"])
            .arg(path)
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let haproxy = Haproxy { target: ConnectTarget { port, ..login.clone() }, child, _dir: dir };
        wait::until_true("HAProxy to listen", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        haproxy
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
