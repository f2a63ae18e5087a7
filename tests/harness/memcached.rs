//! A real memcached server.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::balancer::Conf;
use super::{ports, process, wait};

/// A server, killed when dropped.
pub(crate) struct Memcached {
    port: u16,
    child: Child,
}

impl Memcached {
    pub(crate) fn start() -> Memcached {
        let port = ports::free();
        let memcached = Memcached { port, child: spawn(&["-l", "127.0.0.1", "-p", &port.to_string()]) };
        memcached.wait_listens();
        memcached
    }

    /// Starts a server that listens only on a Unix-domain socket.
    pub(crate) fn start_at(path: &Path) -> Memcached {
        let memcached = Memcached { port: 0, child: spawn(&["-s", path.to_str().unwrap(), "-a", "777"]) };
        wait::until_true("the socket of memcached", || path.exists());
        memcached
    }

    fn wait_listens(&self) {
        wait::until_true("memcached to listen", || TcpStream::connect(("127.0.0.1", self.port)).is_ok());
    }

    /// Enables the query cache with this server.
    pub(crate) fn enable_cache(&self, conf: Conf) -> Conf {
        enable_cache_at(self.port, conf)
    }

    /// Kills the server with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Starts the server again after `kill`.
    pub(crate) fn start_again(&mut self) {
        self.child = spawn(&["-l", "127.0.0.1", "-p", &self.port.to_string()]);
        self.wait_listens();
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    /// Sends a request and returns the response, up to a line that ends with `end`.
    pub(crate) fn ask(&self, request: &str, end: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let (mut got, mut buffer) = (Vec::new(), [0; 4096]);
        while !got.ends_with(format!("{end}\r\n").as_bytes()) {
            let count = stream.read(&mut buffer).unwrap();
            assert!(count > 0, "{}", got.escape_ascii());
            got.extend_from_slice(&buffer[..count]);
        }
        // Values are binary: each byte becomes a character.
        got.into_iter().map(char::from).collect()
    }

    /// Waits until there are `count` keys and returns them. The list lacks items that memcached is just
    /// moving.
    pub(crate) fn wait_keys(&self, count: usize) -> Vec<String> {
        wait::until(&format!("{count} names in memcached"), wait::LIMIT, || {
            let list = self.ask("lru_crawler metadump all\r\n", "END");
            let names = list.lines().filter_map(|line| line.strip_prefix("key=")?.split(' ').next());
            let names: Vec<String> = names.map(|name| name.replace("%3A", ":")).collect();
            (names.len() == count).then_some(names)
        })
    }
}

/// Enables the query cache with the memcached server on this port.
pub(crate) fn enable_cache_at(port: u16, conf: Conf) -> Conf {
    // A name may resolve to several addresses, of which only one responds.
    conf.set("memory_cache_enabled", "on")
        .set("memqcache_method", "memcached")
        .set("memqcache_memcached_host", "'localhost'")
        .set("memqcache_memcached_port", &port.to_string())
}

fn spawn(arguments: &[&str]) -> Child {
    super::tier::require_interop();
    let mut command = process::as_server_user(Path::new("memcached"));
    command.args(arguments).args(["-U", "0"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

impl Drop for Memcached {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
