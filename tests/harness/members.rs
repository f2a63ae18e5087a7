//! Members of a watchdog cluster on this host, running pgbalancer or pgpool-II.

use std::time::Duration;

use super::balancer::{Conf, Program};
use super::{Balancer, ports, process, wait};

/// Longer than a lease.
pub(crate) const LEASE_END: Duration = Duration::from_secs(7);

const LEADER_MESSAGE: &str = "I am the cluster leader node";
const STANDBY_MESSAGE: &str = "successfully joined the watchdog cluster as standby node";

/// Prepares the members of a watchdog cluster. Those with a number in `real` run Debian's pgpool-II.
pub(crate) fn members(conf: &Conf, count: usize, real: &[usize]) -> Vec<Balancer> {
    let program = |id| match real.contains(&id) {
        true => Program::Pgpool("/usr/sbin/pgpool".into()),
        false => Program::under_test(),
    };
    let mut all: Vec<Balancer> = (0..count).map(|id| Balancer::prepare(program(id), conf.clone())).collect();
    let places: Vec<(u16, u16, u16)> =
        all.iter().map(|member| (member.port, ports::free(), ports::free())).collect();
    let channel_ports: Vec<u16> = all.iter().map(|_| ports::free()).collect();
    for (own, member) in all.iter_mut().enumerate() {
        process::write(&member.dir.path().join("pgpool_node_id"), format!("{own}\n"));
        member.rewrite(|conf| {
            let conf = conf.set("use_watchdog", "on").set("wd_authkey", "'secret'");
            let conf = if real.is_empty() || real.contains(&own) {
                conf
            } else {
                conf.set("wd_auth_method", "pgpool")
            };
            places.iter().enumerate().fold(conf, |conf, (id, (port, wd_port, heartbeat_port))| {
                conf.set(&format!("hostname{id}"), "'localhost'")
                    .set(&format!("pgpool_port{id}"), &port.to_string())
                    .set(&format!("wd_port{id}"), &wd_port.to_string())
                    .set(&format!("wd_channel_port{id}"), &channel_ports[id].to_string())
                    .set(&format!("heartbeat_hostname{id}"), "'localhost'")
                    .set(&format!("heartbeat_port{id}"), &heartbeat_port.to_string())
            })
        });
    }
    all
}

/// Makes an instance the only member of a watchdog that promotes, so that its writes need a lease.
pub(crate) fn with_lease(conf: Conf) -> Conf {
    ["wd_port0", "wd_channel_port0"]
        .iter()
        .fold(conf, |conf, name| conf.set(name, &ports::free().to_string()))
        .set("use_watchdog", "on")
        .set("hostname0", "'localhost'")
        .set("wd_authkey", "'secret'")
        .set("wd_lifecheck_method", "external")
        .set("failover_command", "'true'")
        .set("wd_write_leases", "on")
}

/// Runs an action after the lease has ended. Supervisor and watchdog process hang, so workers must notice that by themselves.
pub(crate) fn after_lease<T>(member: &Balancer, action: impl FnOnce() -> T) -> T {
    let stopped = [member.pid(), member.child_titled("watchdog").unwrap()];
    stopped.into_iter().for_each(process::stop);
    wait::hold(LEASE_END);
    let result = action();
    stopped.into_iter().for_each(process::resume);
    result
}

/// Waits until one member leads and all others follow, and returns the leader's number.
pub(crate) fn leader(all: &[Balancer]) -> usize {
    let last = |member: &Balancer, text: &str| member.log().rfind(text);
    let leads = |member: &Balancer| last(member, LEADER_MESSAGE) > last(member, STANDBY_MESSAGE);
    let follows = |member: &Balancer| last(member, STANDBY_MESSAGE) > last(member, LEADER_MESSAGE);
    wait::until("one leader", wait::LIMIT * 2, || {
        let leaders: Vec<usize> = (0..all.len()).filter(|id| leads(&all[*id])).collect();
        let others = all.iter().filter(|member| follows(member)).count();
        (leaders.len() == 1 && others == all.len() - 1).then(|| leaders[0])
    })
}
