//! PCP clients: the tools of pgpool-II, and a client that builds packets itself.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use auth::pcp_conf;

use super::Balancer;
use super::tools::{CommandOutput, own_tool, run};
use super::wait;

/// Debian's tools. Their version expects the older output of `pcp_node_info`.
fn debian_tools() -> &'static Path {
    super::tier::require_interop();
    Path::new("/usr/sbin")
}

/// Returns the directory with the tools of pgbalancer under all their names.
pub(crate) fn own_tools() -> PathBuf {
    let pages = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/man")).unwrap();
    let tools: Vec<PathBuf> =
        pages.map(|page| own_tool(page.unwrap().path().file_stem().unwrap().to_str().unwrap())).collect();
    tools[0].parent().unwrap().to_owned()
}

pub(crate) const USER: &str = "operator";
pub(crate) const PASSWORD: &str = "operator_secret";

/// pcp.conf with the user; the digits are the MD5 hash of the password.
pub(crate) const CONF: (&str, &str) = ("pcp.conf", "# users\noperator:e627748cbde4b7f6884323adf5981000\n");

/// Runs a tool of pgbalancer with these arguments; the password is in a file.
pub(crate) fn tool(balancer: &Balancer, line: &str) -> CommandOutput {
    run(&mut logged_in(&own_tools(), balancer, line))
}

/// Runs a tool of pgpool-II.
pub(crate) fn debian_tool(balancer: &Balancer, line: &str) -> CommandOutput {
    run(&mut tool_command(balancer, line))
}

/// Returns the command for a tool of pgpool-II.
pub(crate) fn tool_command(balancer: &Balancer, line: &str) -> Command {
    logged_in(debian_tools(), balancer, line)
}

fn logged_in(tools: &Path, balancer: &Balancer, line: &str) -> Command {
    tool_from(tools, balancer, &format!("{line} -w -U {USER}"), &format!("*:*:{USER}:{PASSWORD}"))
}

/// Returns the command for a tool of pgpool-II with exactly these arguments, and this line as its password file.
pub(crate) fn tool_with_password(balancer: &Balancer, line: &str, password: &str) -> Command {
    tool_from(debian_tools(), balancer, line, password)
}

/// As `tool_with_password`, with tools from another directory.
pub(crate) fn tool_from(tools: &Path, balancer: &Balancer, line: &str, password: &str) -> Command {
    let mut words = line.split_whitespace();
    // The tools have no time limit. In the foreground they can prompt on a terminal.
    let mut command = Command::new("timeout");
    command.args(["--foreground", "60"]).arg(tools.join(words.next().unwrap())).args(words);
    if !line.contains("-h ") {
        command.args(["-h", &balancer.target("").host.replace("127.0.0.1", "localhost")]);
    }
    if !line.contains("-p ") {
        command.arg("-p").arg(balancer.pcp_port().to_string());
    }
    // One file per password: tools that run concurrently must not read a file that is being overwritten.
    let file = balancer.dir.path().join(format!("pcppass.{}", password.replace([':', '*', '/'], "_")));
    if !file.exists() {
        std::fs::write(&file, format!("{password}\n")).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    }
    command.env("PCPPASSFILE", file).stdin(Stdio::null());
    command
}

/// Sends a request that may follow a failover, a detach or an attach.
///
/// pgpool-II restarts its PCP process about a second after each of these, which breaks the connections that are open just then.
/// Such a request is sent again. pgbalancer must never break a connection, so it gets no second chance.
pub(crate) fn after_failover(balancer: &Balancer, request: impl Fn() -> CommandOutput) -> CommandOutput {
    wait::until("the PCP process", wait::LIMIT, || {
        let output = request();
        let is_broken = balancer.is_pgpool() && output.err.contains("unable to read data from socket");
        (!is_broken).then_some(output)
    })
}

/// Returns the fields that `pcp_node_info` prints for a node.
pub(crate) fn node(balancer: &Balancer, id: usize) -> Vec<String> {
    let line = after_failover(balancer, || tool(balancer, &format!("pcp_node_info {id}"))).succeeded().out;
    line.split_whitespace().map(str::to_owned).collect()
}

/// A connection that sends and receives single packets.
pub(crate) struct PcpClient {
    pub(crate) stream: TcpStream,
}

impl PcpClient {
    pub(crate) fn open(port: u16) -> PcpClient {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("the PCP port");
        stream.set_read_timeout(Some(wait::LIMIT)).unwrap();
        stream.set_write_timeout(Some(wait::LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        PcpClient { stream }
    }

    pub(crate) fn log_in(port: u16) -> PcpClient {
        let mut raw = PcpClient::open(port);
        raw.authenticate(USER, PASSWORD);
        assert_eq!(raw.receive(), Some(('r', b"AuthenticationOK\0".to_vec())));
        raw
    }

    /// Requests a salt and sends the credentials; the caller receives the response.
    pub(crate) fn authenticate(&mut self, user: &str, password: &str) {
        self.send('M', b"");
        let Some(('m', salt)) = self.receive() else { panic!("no salt") };
        let password_hash =
            pcp_conf::response(user.as_bytes(), password.as_bytes(), salt.try_into().unwrap());
        self.send('R', format!("{user}\0{}\0", *password_hash).as_bytes());
    }

    pub(crate) fn send(&mut self, kind: char, body: &[u8]) {
        self.write(&packet(kind, body));
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    /// Receives the next packet; `None` if the connection is closed.
    pub(crate) fn receive(&mut self) -> Option<(char, Vec<u8>)> {
        let mut head = [0; 5];
        self.stream.read_exact(&mut head).ok()?;
        let length = u32::from_be_bytes(head[1..].try_into().unwrap()) as usize;
        let mut body = vec![0; length - 4];
        self.stream.read_exact(&mut body).ok()?;
        Some((char::from(head[0]), body))
    }

    /// Receives an error and returns its severity, text and detail.
    #[track_caller]
    pub(crate) fn read_error(&mut self) -> [String; 3] {
        let Some(('E', body)) = self.receive() else { panic!("no error") };
        let text = String::from_utf8(body).unwrap();
        let field = |letter: char| {
            let mut fields = text.split('\0').filter_map(|field| field.strip_prefix(letter));
            fields.next().unwrap_or_default().to_owned()
        };
        ['S', 'M', 'D'].map(field)
    }

    /// Checks that a request is served.
    #[track_caller]
    pub(crate) fn assert_served(&mut self) {
        self.send('L', b"");
        assert_eq!(self.receive(), Some(('l', b"CommandComplete\x003\0".to_vec())));
    }

    /// Checks that the server closes the connection without sending more.
    #[track_caller]
    pub(crate) fn assert_closed(&mut self) {
        let mut rest = Vec::new();
        // A reset counts as closed.
        let ended = self.stream.read_to_end(&mut rest);
        assert!(rest.is_empty(), "{rest:?}");
        if let Err(error) = ended {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
}

pub(crate) fn packet(kind: char, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap();
    [&[u8::try_from(kind).unwrap()][..], &length.to_be_bytes(), body].concat()
}
