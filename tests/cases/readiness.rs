//! `/readyz` fails while no client can log in, and only then.

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::rest::get;
use crate::harness::{Balancer, Client, process, shared, tools, wait};

const HBA: &str = "local all all trust\nhost all all all scram-sha-256\n";
const OWN_PASSWORD: &str = "scram_user:TEXTscram_user_secret\n";

/// Starts pgbalancer as the Helm chart does: only the role of `auth_query` is in pool_passwd.
fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("auth_user", "'scram_user'");
    let conf = change(conf.set("auth_failure_delay", "0"));
    let files = [("pool_hba.conf", "host all all all trust\n"), ("pool_passwd", OWN_PASSWORD)];
    let balancer = Balancer::start_program(Program::under_test(), conf, &files);
    // Clients need no lookup so far.
    expect(&balancer, 200, "ready");
    replace(&balancer, "pool_hba.conf", HBA);
    balancer
}

fn replace(balancer: &Balancer, file: &str, text: &str) {
    process::write(&balancer.conf_path().with_file_name(file), text);
    balancer.reload();
}

fn expect(balancer: &Balancer, status: u16, text: &str) {
    wait::until_equal((status, text.to_owned()), || {
        let response = get(balancer, "/readyz");
        (response.status, if response.body.contains(text) { text.to_owned() } else { response.body })
    });
}

#[test]
fn readiness_follows_auth_query_and_ignores_strangers() {
    let database = shared().database("readiness");
    let balancer = start(|conf| {
        conf.set("auth_query", "'SELECT public.secret($1)'").set("auth_dbname", &format!("'{database}'"))
    });
    expect(&balancer, 503, "auth_query fails");
    assert!(get(&balancer, "/metrics").body.contains("\npgbalancer_ready 0\n"));
    assert!(!get(&balancer, "/readyz").body.contains("public.secret"));
    balancer.wait_log("function public.secret");

    // The repair needs no client and no reload.
    let body = "SELECT rolpassword FROM pg_authid WHERE rolname = $1";
    let sql = format!("CREATE FUNCTION secret(text) RETURNS text LANGUAGE sql SECURITY DEFINER AS '{body}'");
    shared().on_primary(&database, &sql);
    expect(&balancer, 200, "ready");
    for user in ["scram_user", "md5_user", "stranger"] {
        let target = balancer.target("postgres").with_user(user);
        assert!(!tools::run(tools::psql(&target).args(["-c", ""]).env("PGPASSWORD", "wrong")).ok);
        assert_eq!(get(&balancer, "/readyz").status, 200);
    }
    assert!(get(&balancer, "/metrics").body.contains("\npgbalancer_ready 1\n"));
}

#[test]
fn readiness_fails_only_if_all_clients_are_excluded() {
    let mut balancer = start(|conf| conf);
    replace(&balancer, "pool_passwd", "scram_user:TEXTwrong\n");
    expect(&balancer, 503, "the primary refuses auth_user");
    replace(&balancer, "pool_passwd", "scram_user:TEXTwrong\nmd5_user:TEXTmd5_user_secret\n");
    expect(&balancer, 200, "ready");

    balancer.rewrite(|conf| conf.set("auth_query", "''").set("sr_check_user", "'scram_user'"));
    replace(&balancer, "pool_passwd", "scram_user:TEXTwrong\n");
    expect(&balancer, 503, "pool_passwd has no valid password");
    replace(&balancer, "pool_hba.conf", "local all all trust\nhostssl all all all password\n");
    expect(&balancer, 503, "pool_hba.conf admits no client");
    // The server checks these passwords.
    replace(&balancer, "pool_hba.conf", "host all all all password\n");
    expect(&balancer, 200, "ready");

    let stranger = Authority::new();
    let file = format!("'{}'", stranger.cert().display());
    balancer.rewrite(|conf| conf.set("backend_sslmode0", "'verify-ca'").set("backend_sslrootcert", &file));
    balancer.reload();
    expect(&balancer, 503, "TLS with the primary fails");
}

#[test]
fn readiness_fails_while_all_workers_refuse_clients() {
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("num_init_children", "2");
    for (reserved, reason) in [("0", "the limit of open files"), ("1995", "all client slots are in use")] {
        let conf = conf.clone().set("sessions_per_child", "1000").set("reserved_connections", reserved);
        let balancer =
            Balancer::start_with_launcher(conf, |_| vec!["prlimit".into(), "--nofile=100:100".into()]);
        // The port of the REST API opens after that for clients.
        balancer.wait_log("successfully started");
        expect(&balancer, 200, "ready");
        let mut clients = Vec::new();
        // One worker may refuse a client while the other one still has room. So the report and a refusal must coincide.
        wait::until_equal((true, Err("53300".to_owned())), || {
            let is_reported = get(&balancer, "/readyz").body.contains(reason);
            let mut logins =
                std::iter::repeat_with(|| Client::try_connect(&balancer.target("postgres"), &[]));
            let next = logins.next().unwrap().map(|client| clients.push(client));
            clients.extend(logins.map_while(Result::ok));
            (is_reported, next.map_err(|error| error.code))
        });
        clients.clear();
        expect(&balancer, 200, "ready");
    }
}
