//! Runs the entrypoint of the image with the variables and files that users give to the images of pgpool-II and pgbouncer.

use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::process::{Child, Command, Stdio};

use crate::harness::balancer::Program;
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::tools::CommandOutput;
use crate::harness::{Client, crashes, ports, process, shared, tools, wait};

/// Variables of deployments. `{dir}` is a directory with the files `password` and `hba`.
const DEPLOYMENTS: &[&str] = &[
    // Compose file of repmgr and pgpool.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port},1:127.0.0.1:{standby_port} PGPOOL_SR_CHECK_USER=postgres PGPOOL_SR_CHECK_PASSWORD=secret
     PGPOOL_ENABLE_LDAP=no PGPOOL_POSTGRES_USERNAME=postgres PGPOOL_POSTGRES_PASSWORD=secret
     PGPOOL_ADMIN_USERNAME=admin PGPOOL_ADMIN_PASSWORD=adminpassword PGPOOL_PARAMS_PROFILE=recommended",
    // Values of the chart postgresql-ha: switches in lower case, lists with a comma at the end.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port},1:127.0.0.1:{standby_port}, PGPOOL_SR_CHECK_USER=postgres PGPOOL_SR_CHECK_PASSWORD=secret
     PGPOOL_SR_CHECK_DATABASE=postgres PGPOOL_ENABLE_LDAP=no PGPOOL_POSTGRES_USERNAME=postgres
     PGPOOL_POSTGRES_PASSWORD=secret PGPOOL_ADMIN_USERNAME=admin PGPOOL_ADMIN_PASSWORD=admin
     PGPOOL_AUTHENTICATION_METHOD=scram-sha-256 PGPOOL_ENABLE_LOAD_BALANCING=yes
     PGPOOL_DISABLE_LOAD_BALANCE_ON_WRITE=transaction PGPOOL_ENABLE_LOG_CONNECTIONS=no PGPOOL_ENABLE_LOG_HOSTNAME=yes
     PGPOOL_ENABLE_LOG_PCP_PROCESSES=yes PGPOOL_ENABLE_LOG_PER_NODE_STATEMENT=no PGPOOL_RESERVED_CONNECTIONS=1
     PGPOOL_CHILD_LIFE_TIME= PGPOOL_ENABLE_TLS=no PGPOOL_HEALTH_CHECK_PSQL_TIMEOUT=6 BITNAMI_DEBUG=false",
    // Secrets in files.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port} PGPOOL_SR_CHECK_USER=postgres PGPOOL_SR_CHECK_PASSWORD_FILE={dir}/password
     PGPOOL_POSTGRES_PASSWORD_FILE={dir}/password PGPOOL_ADMIN_USERNAME=admin PGPOOL_ADMIN_PASSWORD_FILE={dir}/password",
    // Weights, flags, and automatic failback with names of the standbys.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port}:0:/data:ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER,1:127.0.0.1:{standby_port}:10:/data:ALLOW_TO_FAILOVER
     PGPOOL_BACKEND_APPLICATION_NAMES=pg-0,pg-1 PGPOOL_AUTO_FAILBACK=yes PGPOOL_SR_CHECK_USER=postgres
     PGPOOL_SR_CHECK_PASSWORD=secret PGPOOL_POSTGRES_PASSWORD=secret PGPOOL_ADMIN_USERNAME=a PGPOOL_ADMIN_PASSWORD=a",
    // More users, and pool sizes.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port};1:127.0.0.1:{standby_port} PGPOOL_POSTGRES_CUSTOM_USERS=app,web
     PGPOOL_POSTGRES_CUSTOM_PASSWORDS=1,2 PGPOOL_NUM_INIT_CHILDREN=10 PGPOOL_MAX_POOL=2 PGPOOL_CHILD_MAX_CONNECTIONS=100
     PGPOOL_CLIENT_IDLE_LIMIT=300 PGPOOL_SR_CHECK_PERIOD=0 PGPOOL_POSTGRES_PASSWORD=secret PGPOOL_ADMIN_USERNAME=a
     PGPOOL_ADMIN_PASSWORD=a",
    // Passwords are not checked.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port} PGPOOL_AUTHENTICATION_METHOD=trust PGPOOL_SR_CHECK_USER=postgres
     PGPOOL_SR_CHECK_PASSWORD=secret PGPOOL_POSTGRES_PASSWORD=secret PGPOOL_ADMIN_USERNAME=a PGPOOL_ADMIN_PASSWORD=a",
    // Rules of the user.
    "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port} PGPOOL_USER_HBA_FILE={dir}/hba PGPOOL_SR_CHECK_USER=postgres
     PGPOOL_SR_CHECK_PASSWORD=secret PGPOOL_POSTGRES_PASSWORD=secret PGPOOL_ADMIN_USERNAME=a PGPOOL_ADMIN_PASSWORD=a",
    // The image pgpool/pgpool in a deployment with a service for all standbys.
    "PGPOOL_PARAMS_BACKEND_HOSTNAME0=127.0.0.1 PGPOOL_PARAMS_BACKEND_PORT0={primary_port}
     PGPOOL_PARAMS_BACKEND_WEIGHT0=0 PGPOOL_PARAMS_BACKEND_FLAG0=ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER
     PGPOOL_PARAMS_BACKEND_HOSTNAME1=127.0.0.1 PGPOOL_PARAMS_BACKEND_PORT1={standby_port}
     PGPOOL_PARAMS_BACKEND_WEIGHT1=1 POSTGRES_USERNAME=postgres POSTGRES_PASSWORD=secret",
    // The same image with a user for PCP, and with checks.
    "PGPOOL_PARAMS_BACKEND_HOSTNAME0=127.0.0.1 PGPOOL_PARAMS_BACKEND_PORT0={primary_port}
     PGPOOL_PARAMS_SR_CHECK_PERIOD=5 PGPOOL_PARAMS_SR_CHECK_USER=postgres PGPOOL_PCP_USER=pcp PGPOOL_PCP_PASSWORD=pcp
     PGPOOL_PARAMS_LOG_STATEMENT=on",
    // The same image with balancing by statement.
    "PGPOOL_PARAMS_BACKEND_HOSTNAME0=127.0.0.1 PGPOOL_PARAMS_BACKEND_PORT0={primary_port}
     PGPOOL_PARAMS_STATEMENT_LEVEL_LOAD_BALANCE=on PGPOOL_PARAMS_NUM_INIT_CHILDREN=4 ADMIN_USERNAME=postgres
     ADMIN_PASSWORD=secret PGPOOL_SKIP_PASSWORD_ENCRYPTION=false",
];

/// Keeps a container with Bitnami's variables off the default ports.
const MORE_CONF: (&str, &str) = ("more.conf", "pcp_port = {pcp_port}\nrest_api_enabled = off\n");

struct Container {
    child: Child,
    dir: tempfile::TempDir,
    port: u16,
}

impl Drop for Container {
    fn drop(&mut self) {
        crashes::stop_and_check(&mut self.child, || fs::read_to_string(self.dir.path().join("log")).unwrap());
    }
}

impl Container {
    /// Starts with these variables, and with further ones for free ports.
    fn start(variables: &str) -> Container {
        let ports = if variables.contains("PARAMS_BACKEND") {
            "PGPOOL_PARAMS_PORT={port} PGPOOL_PARAMS_PCP_PORT={pcp_port}"
        } else {
            "PGPOOL_PORT_NUMBER={port} PGPOOL_USER_CONF_FILE={dir}/more.conf"
        };
        let files = [
            ("password", "secret\n"),
            ("hba", "host all all 127.0.0.1/32 scram-sha-256\nlocal all all trust\n"),
            MORE_CONF,
        ];
        Container::with_files(&format!("{variables} {ports}"), &files)
    }

    /// Runs the entrypoint of the image. `files` have paths below `{dir}`, which stands for `/opt/bitnami/pgpool`. Its
    /// subdirectories `config` and `scripts` stand for `/config` and `/docker-entrypoint-initdb.d`.
    fn with_files(variables: &str, files: &[(&str, &str)]) -> Container {
        let Program::Pgbalancer(program) = Program::under_test() else {
            panic!("this test needs pgbalancer")
        };
        let dir = process::server_dir("container");
        let path = |name: &str| dir.path().join(name);
        let port = ports::free();
        let values = [
            ("{dir}", dir.path().display().to_string()),
            ("{port}", port.to_string()),
            ("{pcp_port}", ports::free().to_string()),
            ("{primary_port}", shared().target(0, "postgres").port.to_string()),
            ("{standby_port}", shared().target(1, "postgres").port.to_string()),
        ];
        let fill =
            |text: &str| values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value));
        for name in ["bin", "conf", "etc", "tmp"] {
            fs::create_dir(path(name)).unwrap();
            process::give_to_server_user(&path(name));
        }
        for (name, text) in files {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            let write = if text.starts_with("#!") { process::write_script } else { process::write };
            write(&path(name), fill(text));
        }
        let program = process::accessible_copy(&program, dir.path());
        for name in ["pgbalancer", "pg_md5", "pg_enc"] {
            symlink(&program, path("bin").join(name)).unwrap();
        }
        let entrypoint = include_str!("../../packaging/container/entrypoint.sh");
        process::write_script(
            &path("entrypoint.sh"),
            fill(&entrypoint.replace("/opt/bitnami/pgpool", "{dir}")),
        );
        let mut command = process::as_server_user(&path("entrypoint.sh"));
        command.arg("/opt/pgpool-II/bin/start.sh");
        let variables = fill(&format!(
            "PGPOOL_CONF_VOLUME={{dir}}/config PGPOOL_INITSCRIPTS_DIR={{dir}}/scripts {variables}"
        ));
        command.env_clear().envs(variables.split_whitespace().filter_map(|pair| pair.split_once('=')));
        if variables.contains("PGPOOL_BACKEND_NODES") {
            command.env_remove("PGPOOL_CONF_VOLUME").env("PGPOOL_BASE_DIR", dir.path());
        }
        command.env("PATH", format!("{}:{}", path("bin").display(), std::env::var("PATH").unwrap()));
        let log = File::create(path("log")).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Container { child: command.spawn().unwrap(), dir, port }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    fn socket_directory(&self) -> String {
        self.dir.path().join("tmp").display().to_string()
    }

    fn wait_until_listening(mut self) -> Container {
        wait::until_true("the start", || {
            assert!(self.child.try_wait().unwrap().is_none(), "{}", self.log());
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
        self
    }

    /// Waits for a failed start, and returns the log.
    fn failure(mut self) -> String {
        let status = wait::until("the end of the program", wait::LIMIT, || self.child.try_wait().unwrap());
        assert_eq!(status.code(), Some(1), "{}", self.log());
        self.log()
    }

    /// Runs psql. `login` is a connection string, which may replace the host.
    fn psql(&self, login: &str, sql: &str) -> CommandOutput {
        let mut psql = Command::new(tools::pg_bin().join("psql"));
        let target = format!("host=127.0.0.1 port={} dbname=postgres {login}", self.port);
        tools::run(psql.args(["-X", "-A", "-t", "-w", &target, "-c", sql]))
    }

    /// Runs a query as postgres, with the password of the variables.
    fn query(&self, host: &str, sql: &str) -> CommandOutput {
        self.psql(&format!("host={host} user=postgres password=secret"), sql)
    }

    /// Returns the value of a parameter.
    fn show(&self, name: &str) -> String {
        self.query(&self.socket_directory(), &format!("PGPOOL SHOW {name}")).succeeded().out.trim().to_owned()
    }

    /// True if a role of the shared cluster can log in with its password.
    fn admits(&self, user: &str, sslmode: &str) -> bool {
        self.psql(&format!("user={user} password={user}_secret sslmode={sslmode}"), "SELECT 1").ok
    }
}

#[test]
fn containers_start_with_variables_for_pgpool() {
    for deployment in DEPLOYMENTS {
        let mut container = Container::start(deployment);
        let socket = container.socket_directory();
        wait::until_true("an answer over the socket", || {
            assert!(container.child.try_wait().unwrap().is_none(), "{deployment}:\n{}", container.log());
            container.query(&socket, "SELECT 1").ok
        });
        let ran = container.query("127.0.0.1", "SELECT 40 + 2");
        assert_eq!((ran.out.trim(), ran.ok), ("42", true), "{deployment}: {}\n{}", ran.err, container.log());
        let mode = if deployment.contains("PROFILE=recommended") { "transaction" } else { "session" };
        assert_eq!(container.query(&socket, "PGPOOL SHOW pool_mode").out.trim(), mode, "{deployment}");
        assert!(!container.log().contains("has no effect"), "{deployment}:\n{}", container.log());
    }
}

#[test]
fn containers_with_wrong_variables_name_each_mistake() {
    let log = Container::start("PGPOOL_BACKEND_NODES=db PGPOOL_ENABLE_TLS=maybe").failure();
    for name in
        ["PGPOOL_BACKEND_NODES", "PGPOOL_ENABLE_TLS", "PGPOOL_ADMIN_PASSWORD", "PGPOOL_POSTGRES_PASSWORD"]
    {
        assert!(log.contains(name), "{name}: {log}");
    }
}

#[test]
fn container_with_a_url_takes_the_login_of_the_dashboard() {
    let port = ports::free();
    let container = Container::start(&format!(
        "DATABASE_URL=postgres://postgres@127.0.0.1:{{primary_port}}/postgres PGPOOL_PARAMS_PORT={} \
         PGPOOL_PARAMS_REST_API_PORT={port} PGPOOL_PCP_USER=ann PGPOOL_PCP_PASSWORD_FILE={{dir}}/password",
        ports::free()
    ));
    wait::until_true("the start", || container.log().contains("Log in as ann"));
    for (password, is_admitted) in [("secret", true), ("wrong", false)] {
        let mut curl = Command::new("curl");
        curl.args(["--fail", "-d", &format!(r#"{{"username": "ann", "password": "{password}"}}"#)]);
        let ran = tools::run(curl.arg(format!("http://localhost:{port}/api/v1/auth/login")));
        assert_eq!(ran.ok, is_admitted, "{}", container.log());
    }
}

/// A pgpool.conf with the kinds of settings that the ConfigMap of `pgpool/pgpool` has, except for TLS and rules.
const MOUNTED: &str = "listen_addresses = '*'
port = {port}
pcp_port = {pcp_port}
socket_dir = '{dir}/tmp'
backend_clustering_mode = 'streaming_replication'
backend_hostname0 = '127.0.0.1'
backend_port0 = {primary_port}
backend_flag0 = 'ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER'
sr_check_period = 0
num_init_children = 4
";

const SCRAM_USER: &str = "POSTGRES_USERNAME=scram_user POSTGRES_PASSWORD=scram_user_secret";

/// Starts with [`MOUNTED`] and further lines as `/config/pgpool.conf`, and with `rules` as `/config/pool_hba.conf`.
fn with_mounted_files(variables: &str, lines: &str, rules: Option<&str>) -> Container {
    let config = format!("{MOUNTED}{lines}");
    let mut files = vec![("config/pgpool.conf", config.as_str())];
    files.extend(rules.map(|rules| ("config/pool_hba.conf", rules)));
    Container::with_files(variables, &files)
}

#[test]
fn official_manifest_gets_a_certificate_and_requires_tls() {
    let variables = format!(
        "{SCRAM_USER} PGPOOL_PASSWORD_ENCRYPTION_METHOD=scram-sha-256 PGPOOL_ENABLE_POOL_PASSWD=true
         PGPOOL_SKIP_PASSWORD_ENCRYPTION=false"
    );
    let container =
        with_mounted_files(&variables, "ssl = on\nenable_pool_hba = on", None).wait_until_listening();
    assert!(container.admits("scram_user", "require"), "{}", container.log());
    assert!(!container.admits("scram_user", "disable"));
    assert!(!container.admits("alice", "require"));
}

#[test]
fn mounted_file_gets_no_rules_or_tls_that_it_lacks() {
    let container = with_mounted_files(SCRAM_USER, "", None).wait_until_listening();
    let values = ["enable_pool_hba", "ssl", "failover_on_backend_error"].map(|name| container.show(name));
    assert_eq!(values, ["off"; 3]);
    assert!(container.admits("scram_user", "disable"));
}

#[test]
fn variables_never_switch_off_checks_of_a_mounted_file() {
    let lines = "sr_check_period = 7\nsr_check_user = 'postgres'\nhealth_check_period = 5\nhealth_check_user = 'postgres'
                 failover_on_backend_error = on\nenable_pool_hba = on\nmax_pool = 2";
    let variables =
        "PGPOOL_PARAMS_MAX_POOL=3 PGPOOL_PARAMS_SR_CHECK_PERIOD=0 PGPOOL_PARAMS_ENABLE_POOL_HBA=off";
    let container = with_mounted_files(variables, lines, None).wait_until_listening();
    let names = [
        "sr_check_period",
        "health_check_period0",
        "failover_on_backend_error",
        "enable_pool_hba",
        "max_pool",
    ];
    assert_eq!(names.map(|name| container.show(name)), ["7s", "5", "on", "on", "3"]);
    for warning in ["PGPOOL_PARAMS_MAX_POOL overrides", "PGPOOL_PARAMS_SR_CHECK_PERIOD is ignored"] {
        assert!(container.log().contains(warning), "{}", container.log());
    }
}

#[test]
fn without_pool_passwd_rules_and_tls_are_in_force() {
    let variables = "PGPOOL_ENABLE_POOL_PASSWD=false PGPOOL_PARAMS_MAX_POOL=3";
    for rules in [None, Some("hostssl all scram_user all password\n")] {
        let container = with_mounted_files(variables, "", rules).wait_until_listening();
        assert!(!container.admits("scram_user", "disable"));
        assert!(container.admits("scram_user", "require"), "{}", container.log());
        assert_eq!(container.admits("md5_user", "require"), rules.is_none());
    }
    let log = with_mounted_files(variables, "", Some("host all all all password\n")).failure();
    assert!(log.contains("has no hostssl line"), "{log}");
}

#[test]
fn rejected_user_may_have_any_name() {
    const NAME: &str = "the \"checks\",postgres #1";
    let config = format!("{MOUNTED}enable_pool_hba = on");
    let files = [
        ("config/pgpool.conf", config.as_str()),
        ("config/pool_hba.conf", "host all all all trust\n"),
        ("name", NAME),
    ];
    let container =
        Container::with_files("PGPOOL_REJECTED_USER_FILE={dir}/name", &files).wait_until_listening();
    assert!(container.admits("postgres", "disable"), "{}", container.log());
    let refused = container.psql(&format!("user='{NAME}'"), "SELECT 1").err;
    assert!(refused.contains("client authentication failed"), "{refused}");
}

const BITNAMI: &str = "PGPOOL_BACKEND_NODES=0:127.0.0.1:{primary_port} PGPOOL_PORT_NUMBER={port} PGPOOL_SR_CHECK_PERIOD=0
    PGPOOL_ADMIN_USERNAME=a PGPOOL_ADMIN_PASSWORD=a PGPOOL_USER_CONF_FILE={dir}/more.conf PGPOOL_NUM_INIT_CHILDREN=4
    PGPOOL_AUTHENTICATION_METHOD=md5 PGPOOL_POSTGRES_PASSWORD_FILE={dir}/password";

#[test]
fn start_scripts_add_users_that_outlast_a_new_password() {
    let append =
        "line=(password_user password_user_secret); echo ${line[0]}:${line[1]} >>{dir}/conf/pool_passwd";
    let files = [
        MORE_CONF,
        ("password", "first"),
        (
            "scripts/1.sh",
            "#!/bin/sh\npg_md5 -m --config-file={dir}/conf/pgpool.conf -u md5_user md5_user_secret",
        ),
        ("scripts/2.sh", append),
        // Kubernetes shows the files of a volume a second time.
        ("scripts/..data/2.sh", append),
        ("scripts/secret/3.sh", "pg_enc -m -f $PGPOOL_CONF_FILE -u scram_user scram_user_secret"),
    ];
    let container = Container::with_files(BITNAMI, &files).wait_until_listening();
    for password in ["first", "second"] {
        process::write(&container.dir.path().join("password"), password);
        wait::until_true(password, || {
            container.psql(&format!("user=postgres password={password}"), "SELECT 1").ok
        });
        for user in ["md5_user", "password_user", "scram_user"] {
            let users = fs::read_to_string(container.dir.path().join("conf/pool_passwd")).unwrap();
            assert_eq!(users.matches(&format!("{user}:")).count(), 1, "{users}");
            assert!(container.admits(user, "disable"), "{user}: {}", container.log());
        }
    }
}

#[test]
fn failing_start_script_stops_the_container() {
    let files = [MORE_CONF, ("password", "first"), ("scripts/1.sh", "false\ntrue")];
    let log = Container::with_files(BITNAMI, &files).failure();
    assert!(log.contains("scripts/1.sh") && log.contains("a start script in"), "{log}");
}

fn with_url(variables: &str) -> Container {
    let variables = format!(
        "DATABASE_URL=postgres://scram_user:scram_user_secret@127.0.0.1:{{primary_port}}/postgres
         PGPOOL_PARAMS_PORT={{port}} PGPOOL_PARAMS_REST_API_ENABLED=off {variables}"
    );
    Container::with_files(&variables, &[]).wait_until_listening()
}

#[test]
fn variables_of_pgbouncer_set_the_pool_or_get_a_warning() {
    let container = with_url(
        "POOL_MODE=session DEFAULT_POOL_SIZE=7 PGBOUNCER_MIN_POOL_SIZE=1 MAX_CLIENT_CONN=50 SERVER_IDLE_TIMEOUT=45
         QUERY_WAIT_TIMEOUT=9 AUTH_TYPE=trust PGBOUNCER_USERLIST=x USER=ann",
    );
    for (name, value) in [
        ("pool_mode", "session"),
        ("default_pool_size", "7"),
        ("min_pool_size", "1"),
        ("sessions_per_child", "51"),
        ("connection_life_time", "45s"),
        ("query_wait_timeout", "9"),
    ] {
        let shown =
            container.psql("user=scram_user password=scram_user_secret", &format!("PGPOOL SHOW {name}"));
        assert_eq!(shown.succeeded().out.trim(), value, "{name}");
    }
    assert!(!container.admits("alice", "require"));
    let log = container.log();
    let warnings = log.lines().filter(|line| line.contains("is for pgbouncer"));
    let names: Vec<_> = warnings.filter_map(|line| line.split_whitespace().nth(3)).collect();
    assert_eq!(names, ["PGBOUNCER_USERLIST", "AUTH_TYPE"]);
}

#[test]
fn only_its_own_switch_admits_clients_without_tls() {
    for (variable, is_admitted) in
        [("CLIENT_TLS_SSLMODE=disable", false), ("PGBALANCER_ALLOW_PLAINTEXT=yes", true)]
    {
        // The PROXY header makes this a client on another host.
        let container = with_url(&format!("{variable} PGPOOL_PARAMS_PROXY_PROTOCOL_NETWORKS=127.0.0.0/8"));
        let mut target = shared().target(0, "postgres").with_user("scram_user");
        target.port = container.port;
        let log_in = |password: &str| {
            let mut client = Client::open(&target);
            client.password = Some(password.to_owned());
            client.send_raw(b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 5432\r\n");
            client.send_startup(&target, PROTOCOL_3_0, &[]).map_err(|error| error.code)
        };
        if is_admitted {
            assert_eq!(log_in("scram_user_secret"), Ok(()));
            assert_eq!(log_in("wrong"), Err("28P01".to_owned()));
        } else {
            assert_eq!(log_in("scram_user_secret"), Err("28000".to_owned()));
        }
    }
}
