//! Renewed certificates, keys and authorities are used without a signal. Invalid ones leave the old ones in force.

use std::process::Command;
use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::certs::{Authority, CertifiedKey, SecretVolume};
use crate::harness::process::quoted;
use crate::harness::{Balancer, Client, Cluster, process, rest, shared, tools, wait};

const LOADED: &str = "loaded the changed certificates";

fn create_pair() -> (Authority, CertifiedKey) {
    let authority = Authority::new();
    let pair = authority.sign("own", "localhost", "DNS:localhost,IP:127.0.0.1");
    (authority, pair)
}

#[test]
fn clients_and_rest_api_get_the_renewed_certificate() {
    let [(first, first_pair), (second, second_pair)] = [(); 2].map(|()| create_pair());
    let volume = SecretVolume::new(&first, &first_pair);
    let conf = Conf::of(shared())
        .set("ssl_cert", &quoted(&volume.path("tls.crt")))
        .set("ssl_key", &quoted(&volume.path("tls.key")));
    let conf =
        ["ssl", "rest_api_enabled", "rest_api_ssl"].iter().fold(conf, |conf, name| conf.set(name, "on"));
    let mut balancer = Balancer::start(conf.set("num_init_children", "1"));
    let (target, url) =
        (balancer.target("postgres"), format!("https://localhost:{}/healthz", balancer.rest_port()));
    let is_signed_by = |authority: &Authority| {
        let mut psql = tools::psql(&target);
        // Before version 15, libpq ignores the IP addresses of a certificate.
        psql.env("PGHOST", "localhost");
        psql.args(["-c", ""]).env("PGSSLMODE", "verify-full").env("PGSSLROOTCERT", authority.cert());
        tools::run(&mut psql).ok
            && tools::run(Command::new("curl").arg("--cacert").arg(authority.cert()).arg(&url)).ok
    };
    let mut client = Client::connect(&target);
    // A renewal applies no other change.
    balancer.rewrite(|conf| conf.set("ssl", "off"));
    let wait_accepted = |value: u8| {
        let line = format!("\npgbalancer_config_last_reload_successful {value}\n");
        wait::until_true(&line, || rest::over_unix(&balancer, "GET", "/metrics").body.contains(&line));
    };

    volume.swap(&second, &second_pair);
    wait::until("the new certificate", Duration::from_secs(10), || is_signed_by(&second).then_some(()));

    // A program writes the files in place, one after the other.
    process::write(&volume.path("tls.crt"), std::fs::read(&first_pair.cert).unwrap());
    balancer.wait_log("the old certificates stay in force: ssl_key: ");
    wait_accepted(0);
    assert!(is_signed_by(&second));
    process::write(&volume.path("tls.key"), std::fs::read(&first_pair.key).unwrap());
    wait::until_true("the complete pair", || is_signed_by(&first));
    wait_accepted(1);
    assert_eq!(balancer.log().matches(LOADED).count(), 2);
    client.run(&["SELECT 1"]);

    // Only the supervisor can open the files at first.
    let worker = balancer.worker_of(&client);
    assert!(process::limit_open_files(worker, "3:"));
    volume.swap(&second, &second_pair);
    balancer.wait_log("could not load the certificates in this process");
    assert!(process::limit_open_files(worker, "1024:"));
    wait::until_true("the second attempt", || is_signed_by(&second));
}

mod hosts {
    use super::*;

    #[test]
    fn pools_and_checks_use_the_renewed_files_for_servers() {
        let [(first, first_pair), (second, second_pair)] = [(); 2].map(|()| create_pair());
        let (cluster, volume) = (Cluster::without_standbys(), SecretVolume::new(&first, &first_pair));
        let secure = |authority: &Authority| {
            authority.secure(&cluster);
            authority.demand_certificate(&cluster, "scram_user");
        };
        secure(&first);
        let conf = Conf::of(&cluster)
            .set("backend_sslmode0", "'verify-ca'")
            .set("backend_sslrootcert", &quoted(&volume.path("ca.crt")))
            .set("backend_sslcert", &quoted(&volume.path("tls.crt")))
            .set("backend_sslkey", &quoted(&volume.path("tls.key")))
            .set("auth_user", "'postgres'")
            .set("rest_api_enabled", "on");
        let balancer = Balancer::start_with(conf, &[("pool_hba.conf", "host all all all scram-sha-256\n")]);
        // A new database needs new connections of the pool and of the catalog process.
        let is_served = |name: &str| {
            let target = balancer.target(&cluster.database(name)).with_user("scram_user");
            Client::with_password(&target, "scram_user_secret")
                .is_ok_and(|mut it| it.query("SELECT 1").error().is_none())
        };
        assert!(is_served("first"));

        volume.swap(&second, &second_pair);
        balancer.wait_log(LOADED);
        secure(&second);
        wait::until_true("a connection with the new files", || is_served("renewed"));

        process::write(&volume.path("tls.key"), std::fs::read(&first_pair.key).unwrap());
        balancer.wait_log("the old certificates stay in force: backend_sslkey: ");
        assert!(is_served("invalid"));
        // This check logs in, as all blocking clients do.
        assert_eq!(rest::get(&balancer, "/readyz").body, "ready\n");
    }
}
