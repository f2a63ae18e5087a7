//! A real KDC of MIT for the realm TEST. Its programs come with PostgreSQL 18.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::{ports, process, tools, wait};

/// Principal of pgbalancer towards clients, and of the servers.
pub(crate) const SERVICE: &str = "postgres/localhost";

/// A KDC, killed when dropped. The keytabs `ann`, `bob`, `balancer` and `service` are in its directory.
pub(crate) struct Kdc {
    dir: tempfile::TempDir,
    child: Option<Child>,
}

impl Kdc {
    pub(crate) fn start() -> Kdc {
        Kdc::start_with(&[])
    }

    /// Starts a KDC with its clock two days behind.
    pub(crate) fn start_in_the_past() -> Kdc {
        Kdc::start_with(&[("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1"), ("FAKETIME", "-2d")])
    }

    fn start_with(environment: &[(&str, &str)]) -> Kdc {
        let (mut kdc, port) = (Kdc { dir: process::server_dir("kdc"), child: None }, ports::free());
        let dir = kdc.dir.path().display();
        let conf = format!(
            "[libdefaults]\ndefault_realm = TEST\ndns_lookup_kdc = false\ndns_canonicalize_hostname = false\n\
             qualify_shortname = \"\"\nudp_preference_limit = 1\n\
             [realms]\nTEST = {{\nkdc = 127.0.0.1:{port}\ndatabase_name = {dir}/db\nkey_stash_file = {dir}/stash\n}}\n\
             [kdcdefaults]\nkdc_listen = \"\"\nkdc_tcp_listen = 127.0.0.1:{port}\n[logging]\nkdc = FILE:{dir}/log\n"
        );
        process::write(&kdc.path("krb5.conf"), conf);
        tools::run(kdc.program("sbin/kdb5_util").args(["create", "-s", "-P", "secret"])).succeeded();
        for (principal, keytab) in
            [("ann", "ann"), ("bob", "bob"), ("balancer", "balancer"), (SERVICE, "service")]
        {
            kdc.admin(&["addprinc", "-nokey", principal]);
            kdc.export_new_key(principal, keytab);
        }
        let mut server = kdc.program("sbin/krb5kdc");
        kdc.child =
            Some(server.arg("-n").envs(environment.iter().copied()).stdout(Stdio::null()).spawn().unwrap());
        wait::until_true("the KDC to listen", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        kdc
    }

    fn program(&self, name: &str) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(tools::installed("postgres/18").join(name));
        command.envs(["KRB5_CONFIG", "KRB5_KDC_PROFILE"].map(|name| (name, self.path("krb5.conf"))));
        command.current_dir(&self.dir);
        command
    }

    pub(crate) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child.as_ref().unwrap().id().cast_signed()
    }

    pub(crate) fn admin(&self, arguments: &[&str]) {
        tools::run(self.program("sbin/kadmin.local").args(arguments)).succeeded();
    }

    /// Changes the key of a principal, and replaces the keytab by one with only that key.
    pub(crate) fn export_new_key(&self, principal: &str, keytab: &str) {
        self.admin(&["ktadd", "-k", "new", principal]);
        process::give_to_server_user(&self.path("new"));
        std::fs::rename(self.path("new"), self.path(keytab)).unwrap();
    }

    /// Runs kinit, and returns the environment of clients with that ticket.
    pub(crate) fn sign_in(&self, person: &str) -> [(&'static str, PathBuf); 2] {
        let cache = self.path(format!("{person}.cache"));
        tools::run(self.program("bin/kinit").arg("-c").arg(&cache).args(["-k", "-t", person, person]))
            .succeeded();
        [("KRB5_CONFIG", self.path("krb5.conf")), ("KRB5CCNAME", cache)]
    }

    /// Counts the logins of a principal to the KDC.
    pub(crate) fn logins_of(&self, principal: &str) -> usize {
        std::fs::read_to_string(self.path("log"))
            .unwrap()
            .matches(&format!("{principal}@TEST for krbtgt"))
            .count()
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Kdc {
    fn drop(&mut self) {
        self.kill();
    }
}
