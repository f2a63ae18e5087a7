//! Servers and configuration files for the login attempts.
//!
//! The PostgreSQL servers require another authentication method of each user. An LDAP server and a PAM
//! service check the passwords of some users.

use std::fmt::Write;
use std::path::Path;

use super::cells::{BACKENDS, EXPIRED, Form, KINDS, Kind, LoginAttempt, UNKNOWN, secret, user};
use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::{Authority, CertifiedKey};
use crate::harness::cluster::Node;
use crate::harness::pam::Service;
use crate::harness::process::quoted;
use crate::harness::slapd::Slapd;
use crate::harness::{Balancer, Client, Cluster, process};

/// Common name of pgbalancer's certificate, which the server's pg_ident.conf maps to all users.
const OURS: &str = "pgbalancer";

const KEY: &str = "pgpoolkey\n";

pub(crate) struct AuthFixture {
    cluster: Cluster,
    authority: Authority,
    pair: CertifiedKey,
    slapd: Slapd,
    /// None if the test does not run as root, which may create one.
    pub(super) pam: Service,
    pool_passwd: String,
}

impl AuthFixture {
    pub(crate) fn new(cluster: Cluster) -> AuthFixture {
        let authority = Authority::new();
        let pair = authority.sign("server", OURS, "DNS:localhost,IP:127.0.0.1");
        certificates(&authority);
        let users = each_user().into_iter().filter(|(kind, ..)| kind.name == "ldap");
        let slapd = Slapd::start_with(&users.map(|(_, _, user)| user).collect::<Vec<_>>());
        let pool_passwd = make_users(&cluster);
        let site = AuthFixture { cluster, authority, pair, slapd, pam: Service::new(), pool_passwd };
        site.secure();
        site
    }

    /// Returns the same environment with another cluster.
    pub(crate) fn with_cluster(self, cluster: Cluster) -> AuthFixture {
        let pool_passwd = make_users(&cluster);
        let site = AuthFixture { cluster, pool_passwd, ..self };
        site.secure();
        site
    }

    /// Configures the authentication method of each user on all servers.
    fn secure(&self) {
        self.cluster.catch_up();
        for node in &self.cluster.nodes {
            secure(&self.cluster, node, &self.authority, &self.pair);
        }
    }

    pub(super) fn start(&self, program: Program, cache: &str) -> Balancer {
        let conf = Conf::of(&self.cluster)
            .without_auth_query()
            .set("num_init_children", "8")
            .set("max_pool", "2")
            .set("connection_cache", cache)
            .set("enable_pool_hba", "on")
            .set("pool_passwd", "'pool_passwd'")
            .set("ssl", "on")
            .set("ssl_cert", &quoted(&self.pair.cert))
            .set("ssl_key", &quoted(&self.pair.key))
            .set("backend_sslcert", &quoted(&self.pair.cert))
            .set("backend_sslkey", &quoted(&self.pair.key))
            .set("ssl_ca_cert", &quoted(&self.authority.cert()));
        let (rules, key) = (self.pool_hba(), KEY);
        let files = [("pool_hba.conf", &*rules), ("pool_passwd", &*self.pool_passwd), (".pgpoolkey", key)];
        let balancer = Balancer::start_program(program, conf, &files);
        balancer.wait_roles();
        balancer
    }

    fn pool_hba(&self) -> String {
        let mut text = "host all postgres all trust\n".to_owned();
        for (kind, _, user) in each_user() {
            let options = match kind.name {
                "pam" => format!("pamservice={}", self.pam.name),
                "ldap" => {
                    let place = "ldapprefix=\"uid=\" ldapsuffix=\",ou=people,dc=test\" backend_use_passwd=1";
                    format!("ldapserver=127.0.0.1 ldapport={} {place}", self.slapd.port)
                }
                _ => String::new(),
            };
            let users = [&user, &format!("{user}{UNKNOWN}")];
            for user in users {
                let method = kind.method;
                if method == "cert" {
                    writeln!(text, "hostssl all {user} all cert").unwrap();
                } else {
                    writeln!(text, "host all {user} all {method} {options}").unwrap();
                    writeln!(text, "local all {user} {method} {options}").unwrap();
                }
            }
        }
        text
    }

    /// Connection settings for a libpq client.
    pub(super) fn settings(&self, cell: &LoginAttempt, balancer: &Balancer) -> serde_json::Value {
        let target = match cell.transport {
            "local" => balancer.unix_target("postgres"),
            _ => balancer.target("postgres"),
        };
        let mut settings = serde_json::json!({
            "host": target.host, "port": target.port, "user": cell.user(), "dbname": "postgres",
            "password": cell.password(), "connect_timeout": 60, "gssencmode": "disable",
            "sslmode": if cell.transport == "tls" { "require" } else { "disable" },
        });
        if let Some(name) = cell.certificate() {
            for (setting, ending) in [("sslcert", "crt"), ("sslkey", "key")] {
                let path = self.authority.path(&format!("{name}.{ending}"));
                settings[setting] = path.display().to_string().into();
            }
        }
        if cell.kind.name == "plus" {
            settings["channel_binding"] = "require".into();
        }
        settings
    }
}

/// All users of the server: client method, server method and name.
fn each_user() -> Vec<(&'static Kind, &'static str, String)> {
    let mut all = Vec::new();
    for kind in &KINDS {
        for backend in BACKENDS {
            let name = user(kind, backend);
            all.push((kind, backend, name.clone()));
            all.push((kind, backend, name + EXPIRED));
        }
    }
    all
}

/// Creates the client certificates.
fn certificates(authority: &Authority) {
    let kind = KINDS.iter().find(|kind| kind.name == "cert").unwrap();
    authority.sign("somebody_else", "somebody_else", "DNS:client");
    for backend in BACKENDS {
        let name = user(kind, backend);
        authority.sign(&name, &name, "DNS:client");
        authority.sign_expired(&format!("{name}{EXPIRED}"), &name);
        let nobody = name + UNKNOWN;
        authority.sign(&nobody, &nobody, "DNS:client");
    }
}

/// Creates the roles on the server, and returns the lines of pool_passwd.
fn make_users(cluster: &Cluster) -> String {
    let mut client = Client::connect(&cluster.target(0, "postgres"));
    let mut passwords = String::new();
    // The oldest versions have another default.
    client.query("SET password_encryption = 'scram-sha-256'").succeeded();
    let key = auth::pool_key::PoolKey::new(KEY.trim().as_bytes()).unwrap();
    for (kind, backend, user) in each_user() {
        let secret = secret(&user);
        let until = if user.ends_with(EXPIRED) { "2000-01-01" } else { "infinity" };
        client
            .query(&format!("CREATE ROLE {user} LOGIN PASSWORD '{secret}' VALID UNTIL '{until}'"))
            .succeeded();
        let entry = match kind.form {
            Form::Absent => None,
            Form::Text => Some(format!("TEXT{secret}")),
            Form::Aes => Some(format!("AES{}", key.encrypt(secret.as_bytes()).unwrap())),
            Form::Md5 => Some(client.query_value(&format!("SELECT 'md5' || md5('{secret}{user}')"))),
            Form::Verifier => Some(
                client.query_value(&format!("SELECT rolpassword FROM pg_authid WHERE rolname = '{user}'")),
            ),
        };
        entry.into_iter().for_each(|entry| writeln!(passwords, "{user}:{entry}").unwrap());
        if backend == "md5" {
            client.query("SET password_encryption = md5").succeeded();
            client.query(&format!("ALTER ROLE {user} PASSWORD '{secret}'")).succeeded();
            client.query("SET password_encryption = 'scram-sha-256'").succeeded();
        }
    }
    passwords
}

/// Configures the authentication method of each user on one server.
fn secure(cluster: &Cluster, node: &Node, authority: &Authority, pair: &CertifiedKey) {
    let mut client = Client::connect(&cluster.target(node.id, "postgres"));
    let files =
        [("ssl_cert_file", &pair.cert), ("ssl_key_file", &pair.key), ("ssl_ca_file", &authority.cert())];
    for (name, path) in files {
        client.query(&format!("ALTER SYSTEM SET {name} = '{}'", path.display())).succeeded();
    }
    client.query("ALTER SYSTEM SET ssl = on").succeeded();
    let path = |client: &mut Client, name: &str| client.query_value(&format!("SHOW {name}"));
    let (hba, ident) = (path(&mut client, "hba_file"), path(&mut client, "ident_file"));
    drop(client);
    let (mut rules, mut map) = (String::new(), String::new());
    for (_, backend, user) in each_user() {
        for user in [&user, &format!("{user}{UNKNOWN}")] {
            let rule = match backend {
                "scram" => format!("host all {user} all scram-sha-256"),
                "cert" => format!("hostssl all {user} all cert map=ours"),
                method => format!("host all {user} all {method}"),
            };
            writeln!(rules, "{rule}").unwrap();
            writeln!(map, "ours {OURS} {user}").unwrap();
        }
    }
    rules += &std::fs::read_to_string(&hba).unwrap();
    process::write(Path::new(&hba), rules);
    process::write(Path::new(&ident), map);
    node.stop();
    node.start();
}
