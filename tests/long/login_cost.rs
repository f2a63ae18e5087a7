//! CPU time of logins over TLS. Only a release build gives figures that are worth publishing.

use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::json;

use crate::harness::balancer::Conf;
use crate::harness::oidc::Provider;
use crate::harness::{shared, tools};

const LOGINS: u32 = 100;

#[test]
fn token_costs_at_most_twice_as_much_as_scram() {
    let mut provider = Provider::start();
    let rules = "hostssl all scram_user all scram-sha-256\nhostssl all alice all OAUTH map=staff";
    let balancer = provider.start_balancer(Conf::of(shared()), rules);
    let (token, processes) = (provider.issue(json!({})), balancer.children());
    let cpu_time = || -> std::time::Duration {
        let clocks = processes.iter().map(|pid| ClockId::pid_cpu_clock_id(Pid::from_raw(*pid)).unwrap());
        clocks.map(|clock| std::time::Duration::from(clock.now().unwrap())).sum()
    };
    let measure = |settings: &String| {
        let (before, mut client) = (cpu_time(), tools::python(&balancer.target("postgres"), "oauth_hook.py"));
        tools::run(client.args([settings, &token, &LOGINS.to_string()]).env("PGSSLMODE", "require"))
            .succeeded();
        (cpu_time() - before) / LOGINS
    };
    let oauth = format!("user=alice oauth_client_id=psql oauth_issuer={}", provider.issuer);
    let direct = format!("{oauth}/.well-known/openid-configuration");
    let kinds = ["user=scram_user password=scram_user_secret".to_owned(), direct, oauth];
    let rounds = [(); 3].map(|()| kinds.each_ref().map(measure));
    let [scram, token, discovery] =
        [0, 1, 2].map(|kind| rounds.iter().map(|round| round[kind]).min().unwrap());
    eprintln!(
        "CPU per login: SCRAM {scram:?}, token {token:?}, with a connection for discovery {discovery:?}"
    );
    assert!(token <= scram * 2);
}
