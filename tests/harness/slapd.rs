//! A real LDAP server with a few users.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{ports, process, tools, wait};

/// Each password is the user name with the suffix `_secret`. Another user, `twin`, has two entries.
const USERS: [&str; 4] = ["alice", "scram_user", "star*user", "postgres"];

/// A server, killed when dropped.
pub(crate) struct Slapd {
    pub(crate) port: u16,
    pub(crate) tls_port: u16,
    pub(crate) dir: tempfile::TempDir,
    child: Child,
}

impl Slapd {
    pub(crate) fn start() -> Slapd {
        Slapd::start_with(&[])
    }

    /// Starts a server with further users.
    pub(crate) fn start_with(users: &[String]) -> Slapd {
        Slapd::start_configured(users, "")
    }

    /// Starts a server that demands its own certificate from TLS clients, too.
    pub(crate) fn start_with_client_certificates() -> Slapd {
        Slapd::start_configured(&[], "TLSVerifyClient demand\n")
    }

    fn start_configured(users: &[String], lines: &str) -> Slapd {
        super::tier::require_interop();
        let dir = process::server_dir("slapd");
        let path = dir.path().display().to_string();
        certificate(dir.path());
        let conf = dir.path().join("slapd.conf");
        process::write(
            &conf,
            format!(
                "include /etc/ldap/schema/core.schema\n\
                 TLSCertificateFile {path}/cert.pem\nTLSCertificateKeyFile {path}/key.pem\n\
                 TLSCACertificateFile {path}/cert.pem\n{lines}\
                 access to attrs=userPassword by anonymous auth by * none\naccess to * by * read\n\
                 database ldif\nsuffix dc=test\ndirectory {path}\n"
            ),
        );
        let ldif = dir.path().join("users.ldif");
        process::write(&ldif, entries(users));
        let add = process::as_server_user(Path::new("/usr/sbin/slapadd"))
            .arg("-f")
            .arg(&conf)
            .arg("-l")
            .arg(&ldif)
            .output()
            .unwrap();
        assert!(add.status.success(), "{}", String::from_utf8_lossy(&add.stderr));
        let (port, tls_port) = (ports::free(), ports::free());
        let child = process::as_server_user(Path::new("/usr/sbin/slapd"))
            .args(["-d", "0", "-f"])
            .arg(&conf)
            .args(["-h", &format!("ldap://127.0.0.1:{port} ldaps://127.0.0.1:{tls_port}")])
            .spawn()
            .unwrap();
        wait::until_true("slapd to listen", || {
            [port, tls_port].iter().all(|port| TcpStream::connect(("127.0.0.1", *port)).is_ok())
        });
        Slapd { port, tls_port, dir, child }
    }

    /// Sends a signal, e.g. to stop and continue the server.
    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for Slapd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates a self-signed certificate. Clients need the file to trust it.
fn certificate(dir: &Path) {
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
    openssl.args(["-days", "2", "-subj", "/CN=localhost"]);
    openssl.args(["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key.pem", "-out", "cert.pem"]);
    tools::run(openssl.current_dir(dir)).succeeded();
    for name in ["key.pem", "cert.pem"] {
        process::give_to_server_user(&dir.join(name));
    }
}

fn entries(more: &[String]) -> String {
    let mut text =
        String::from("dn: dc=test\nobjectClass: dcObject\nobjectClass: organization\ndc: test\no: test\n\n");
    for ou in ["people", "others"] {
        text += &format!("dn: ou={ou},dc=test\nobjectClass: organizationalUnit\nou: {ou}\n\n");
    }
    let users = USERS.into_iter().chain(more.iter().map(String::as_str)).map(|user| (user, "people"));
    for (user, ou) in users.chain([("twin", "people"), ("twin", "others")]) {
        text += &format!(
            "dn: uid={user},ou={ou},dc=test\nobjectClass: person\nobjectClass: uidObject\nuid: {user}\n\
             cn: {user}\nsn: {user}\nuserPassword: {user}_secret\n\n"
        );
    }
    text
}
