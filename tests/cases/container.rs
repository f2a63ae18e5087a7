//! Starts with the environment variables of pgpool-II's container images, as in compose files and Helm charts.

use std::fs::File;
use std::process::{Child, Command, Stdio};

use crate::harness::balancer::Program;
use crate::harness::tools::CommandOutput;
use crate::harness::{crashes, ports, process, shared, tools, wait};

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
    // The same image with a user for PCP, and without a list of passwords.
    "PGPOOL_PARAMS_BACKEND_HOSTNAME0=127.0.0.1 PGPOOL_PARAMS_BACKEND_PORT0={primary_port}
     PGPOOL_PARAMS_SR_CHECK_PERIOD=5 PGPOOL_PARAMS_SR_CHECK_USER=postgres PGPOOL_PCP_USER=pcp PGPOOL_PCP_PASSWORD=pcp
     PGPOOL_ENABLE_POOL_PASSWD=false PGPOOL_PARAMS_LOG_STATEMENT=on",
    // The same image with balancing by statement.
    "PGPOOL_PARAMS_BACKEND_HOSTNAME0=127.0.0.1 PGPOOL_PARAMS_BACKEND_PORT0={primary_port}
     PGPOOL_PARAMS_STATEMENT_LEVEL_LOAD_BALANCE=on PGPOOL_PARAMS_NUM_INIT_CHILDREN=4 ADMIN_USERNAME=postgres
     ADMIN_PASSWORD=secret PGPOOL_SKIP_PASSWORD_ENCRYPTION=false",
];

struct Container {
    child: Child,
    dir: tempfile::TempDir,
    port: u16,
}

impl Drop for Container {
    fn drop(&mut self) {
        crashes::stop_and_check(&mut self.child, || {
            std::fs::read_to_string(self.dir.path().join("log")).unwrap()
        });
    }
}

impl Container {
    fn start(variables: &str) -> Container {
        let Program::Pgbalancer(program) = Program::under_test() else {
            panic!("this test needs pgbalancer")
        };
        let (dir, port) = (process::server_dir("container"), ports::free());
        let path = |name: &str| dir.path().join(name);
        process::write(&path("password"), "secret\n");
        process::write(&path("hba"), "host all all 127.0.0.1/32 scram-sha-256\nlocal all all trust\n");
        process::write(&path("more.conf"), format!("pcp_port = {}\nrest_api_enabled = off\n", ports::free()));
        let mut text = variables.replace("{dir}", dir.path().to_str().unwrap());
        for (node, name) in [(0, "{primary_port}"), (1, "{standby_port}")] {
            text = text.replace(name, &shared().target(node, "postgres").port.to_string());
        }
        let log = File::create(path("log")).unwrap();
        let mut command = process::as_server_user(&process::accessible_copy(&program, dir.path()));
        command.arg("--container").arg(dir.path());
        command.env_clear().envs(text.split_whitespace().filter_map(|pair| pair.split_once('=')));
        command.env("PATH", std::env::var_os("PATH").unwrap());
        // Free ports for the test.
        command.env(
            if text.contains("PARAMS_BACKEND") { "PGPOOL_PARAMS_PORT" } else { "PGPOOL_PORT_NUMBER" },
            port.to_string(),
        );
        if text.contains("PARAMS_BACKEND") {
            command.env("PGPOOL_PARAMS_PCP_PORT", ports::free().to_string());
        } else {
            command.env("PGPOOL_USER_CONF_FILE", path("more.conf"));
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Container { child: command.spawn().unwrap(), dir, port }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Runs a query as postgres, with the password of the variables.
    fn query(&self, host: &str, sql: &str) -> CommandOutput {
        let mut psql = Command::new(tools::pg_bin().join("psql"));
        psql.env("PGPASSWORD", "secret")
            .args(["-X", "-A", "-t", "-U", "postgres", "-d", "postgres", "-h", host]);
        tools::run(psql.args(["-p", &self.port.to_string(), "-c", sql]))
    }
}

#[test]
fn containers_start_with_variables_for_pgpool() {
    for deployment in DEPLOYMENTS {
        let mut container = Container::start(deployment);
        let socket = container.dir.path().to_str().unwrap().to_owned();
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
    let mut container = Container::start("PGPOOL_BACKEND_NODES=db PGPOOL_ENABLE_TLS=maybe");
    let status = wait::until("the end of the program", wait::LIMIT, || container.child.try_wait().unwrap());
    assert_eq!(status.code(), Some(1));
    for name in
        ["PGPOOL_BACKEND_NODES", "PGPOOL_ENABLE_TLS", "PGPOOL_ADMIN_PASSWORD", "PGPOOL_POSTGRES_PASSWORD"]
    {
        assert!(container.log().contains(name), "{name}: {}", container.log());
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
