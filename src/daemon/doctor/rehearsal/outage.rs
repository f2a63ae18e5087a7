//! Forecasts the failure of one server. Uses no socket or clock.

use super::survey::SurveyedServer;
use super::{Cluster, Forecast};
use crate::doctor::Problem;
use base::net::ServerAddress;
use cluster::probe::{CheckedNode, Reply, node_with_address};
use cluster::promotion::{Election, Policy, Refusal, RefusalReason, Successor};
use cluster::server_control::link_check::Link;

/// Parameters that a failover changes with ALTER SYSTEM.
const CHANGED_PARAMETERS: [&str; 3] =
    ["primary_conninfo", "synchronous_standby_names", "synchronized_standby_slots"];

/// Returns the forecast for a node. `cluster` is `None` if no primary has answered.
pub(super) fn forecast(cluster: Option<&Cluster>, node: &CheckedNode) -> Forecast {
    let mut forecast = Forecast { node: node.id(), ..Forecast::default() };
    match cluster {
        _ if node.answer().is_none() => note_unread(node, &mut forecast),
        None => forecast.add_unknown("no primary answers".to_owned()),
        Some(cluster) if cluster.primary.id() == node.id() => cluster.lose_primary(&mut forecast),
        Some(cluster) => match cluster.standbys.iter().find(|server| server.id() == node.id()) {
            Some(standby) => cluster.lose_standby(standby, &mut forecast),
            None => forecast.effects.push("nothing changes: it is no standby of the primary".to_owned()),
        },
    }
    forecast
}

fn note_unread(node: &CheckedNode, forecast: &mut Forecast) {
    match &node.reply {
        Reply::Answered(_) => {}
        Reply::Refused(why) => forecast.problems.push(Problem::of_node(
            node.id(),
            format!("a failover could not use the server: {why}"),
            "check the password, privileges and pg_hba.conf for recovery_user, or for sr_check_user if that is empty",
        )),
        Reply::Failed(why) => forecast.add_unknown(format!("node {} was not examined: {why}", node.id())),
        Reply::NotQueried | Reply::TimedOut => forecast.add_unknown(format!("node {} was not examined", node.id())),
    }
}

impl Cluster<'_> {
    fn lose_primary(&self, forecast: &mut Forecast) {
        self.elect(forecast);
        self.nodes.iter().for_each(|node| note_unread(node, forecast));
        self.check_detection(forecast);
        for server in self.standbys.iter().chain([&self.primary]) {
            check_control(server, forecast);
        }
        for successor in self.candidates() {
            self.check_successor(successor, forecast);
            self.check_consumers(successor, forecast);
        }
        self.note_other_receivers(self.primary, forecast);
        for server in self.candidates().chain([self.primary]) {
            check_rewind(server, forecast);
        }
        if forecast.problems.is_empty() && forecast.unknown.is_empty() {
            let text = "the other standbys follow; \"pgbalancer rejoin\" can rewind this server, given a login for pg_rewind";
            forecast.effects.push(text.to_owned());
        }
    }

    fn elect(&self, forecast: &mut Forecast) {
        let mut nodes = self.nodes.to_vec();
        nodes
            .iter_mut()
            .filter(|node| node.id() == self.primary.id())
            .for_each(|node| node.reply = Reply::TimedOut);
        let election = Election {
            nodes: &nodes,
            record: self.record,
            policy: Policy::configured(self.config),
            detached: self.detached,
            preferred: None,
            abandoned: &[],
            is_final: false,
        };
        let (reason, fix) = match election.decide_failover() {
            _ if !self.primary.backend.allow_to_failover => {
                ("backend_flag has DISALLOW_TO_FAILOVER".to_owned(), "remove that flag")
            }
            _ if !self.config.use_watchdog && self.primary.setup.instances > Some(1) => (
                RefusalReason::OtherInstance.to_string(),
                "let the instances elect a leader: see doc/watchdog.md",
            ),
            Err(Refusal { reason: RefusalReason::CannotCommit(node), .. }) => (
                format!("node {node} would have too few synchronous standbys to commit"),
                "add a standby, or be ready to decide by hand: see doc/failover.md",
            ),
            Err(refusal) => (
                refusal.explain(),
                "let all standbys stream and attach them; check backend_priority and synchronous_standby_names",
            ),
            Ok(Successor::Running(node) | Successor::Elected { node, .. }) => {
                let loss = match self.primary.quorum() {
                    Some(_) => "no acknowledged commit is lost",
                    None => "the last commits can be lost, since replication is asynchronous",
                };
                return forecast.effects.push(format!("node {node} is promoted; {loss}"));
            }
        };
        forecast.effects.push("no standby is promoted, and writes stop".to_owned());
        forecast.add_problem(self.primary, format!("no standby would replace it: {reason}"), fix);
    }

    fn check_detection(&self, forecast: &mut Forecast) {
        if self.config.health_check_period.get(self.primary.id()).is_none() {
            let text = "it has no health check, so it would not be replaced if it hangs";
            forecast.add_problem(self.primary, text, "set health_check_period = 1");
        }
    }

    fn lose_standby(&self, standby: &SurveyedServer, forecast: &mut Forecast) {
        let lacks_standbys = self.primary.quorum().is_some_and(|quorum| {
            let nodes = self.other_standbys(standby).filter(|it| it.answer.is_receiving == Some(true));
            // A standby behind a third one stays there.
            let nodes =
                nodes.filter(|it| !self.other_standbys(standby).any(|source| streams_from(it, source)));
            let names = nodes.map(SurveyedServer::name).chain(self.other_receivers(self.primary));
            names.filter(|name| quorum.includes(name)).count() < quorum.size
        });
        if lacks_standbys {
            let names = &self.primary.answer.synchronous_standby_names;
            let text = format!("without it, the primary would lack synchronous standbys for '{names}'");
            forecast.add_problem(standby, text, "list one more running standby in synchronous_standby_names");
        }
        let writes = if lacks_standbys { "commits wait" } else { "writes continue" };
        forecast.effects.push(format!("its reads move to the other nodes; {writes}"));
        for follower in self.other_standbys(standby).filter(|it| streams_from(it, standby)) {
            forecast.effects.push(format!("node {} is pointed at the primary", follower.id()));
            self.check_follower(follower, self.primary, forecast);
        }
        // Its present connection may be older than a change of a password or certificate.
        self.check_link(standby, self.primary, forecast);
        self.note_standby_consumers(standby, forecast);
    }

    pub(super) fn check_link(
        &self,
        follower: &SurveyedServer,
        source: &SurveyedServer,
        forecast: &mut Forecast,
    ) {
        let ServerAddress { host, port } = source.backend.replication_address();
        let id = source.id();
        match self.links.get(&(follower.id(), id)) {
            Some(Link::Works) => {}
            Some(Link::Fails(why)) => forecast.add_problem(
                follower,
                format!("it could not follow node {id} at {host}:{port}: {why}"),
                link_remedy(why, source),
            ),
            Some(Link::Unknown(why)) => {
                forecast.add_unknown(format!("whether node {} can follow: {why}", follower.id()))
            }
            None => {
                forecast.add_unknown(format!("whether node {} can follow: the time was over", follower.id()))
            }
        }
    }
}

fn streams_from(follower: &SurveyedServer, source: &SurveyedServer) -> bool {
    let upstream = follower.answer.upstream.as_ref();
    upstream.is_some_and(|it| {
        node_with_address(&it.host, it.port, std::slice::from_ref(&source.backend)).is_some()
    })
}

/// Chooses a hint by the message of libpq, which has no codes for failed connections. No decision depends on it.
fn link_remedy(why: &str, source: &SurveyedServer) -> String {
    let id = source.id();
    if why.contains("pg_hba.conf") {
        format!("allow replication from all servers in pg_hba.conf of node {id}, and reload it")
    } else if why.contains("password") {
        "give it the password for all servers, in primary_conninfo or in its password file".to_owned()
    } else if why.contains("does not match host name") {
        format!(
            "set backend_replication_hostname{id} to a name in that certificate, or replace the certificate"
        )
    } else if why.contains("certificate") || why.to_lowercase().contains("ssl") {
        format!("check ssl and the certificate of node {id}, and the files that primary_conninfo names")
    } else {
        format!("check the network, or set backend_replication_hostname{id} and backend_replication_port{id}")
    }
}

/// Checks that pgbalancer could stop, re-point and promote a server.
fn check_control(server: &SurveyedServer, forecast: &mut Forecast) {
    if !server.may_promote {
        let fix = "run the output of \"pgbalancer init --print-sql --promote=pgbalancer\" on the primary, or set recovery_user";
        forecast.add_problem(server, "the login lacks privileges for a failover", fix);
    }
    if server.setting("allow_alter_system") == "off" {
        forecast.add_problem(
            server,
            "a failover could not change its settings",
            "set allow_alter_system = on there",
        );
    }
    for name in server.setup.fixed.iter().filter(|name| CHANGED_PARAMETERS.contains(&name.as_str())) {
        let text = format!("a failover could not change {name}, which is on the command line of the server");
        forecast.add_problem(server, text, "move it to postgresql.conf");
    }
    if let Some(error) = &server.reload_error {
        forecast.add_problem(
            server,
            format!("a failover could not reload its configuration: {error}"),
            "correct that line",
        );
    }
    if !server.setup.may_read_files {
        forecast.add_unknown(
            "whether the servers can reload: the login may not read pg_file_settings".to_owned(),
        );
    }
    // On a primary, the parameter is cleared when the server becomes a standby.
    if server.answer.in_recovery && server.setting("recovery_target_timeline") != "latest" {
        let text = "it would not follow a new primary onto its timeline";
        forecast.add_problem(server, text, "set recovery_target_timeline = 'latest' there, and restart it");
    }
}

/// Checks the conditions of `pg_rewind`. A successor is its source now, and its target after the next failover.
fn check_rewind(server: &SurveyedServer, forecast: &mut Forecast) {
    if !server.is_on("wal_log_hints") && !server.is_on("data_checksums") {
        let text = "it could not be rewound after a crash as the primary, and would need a full copy";
        forecast.add_problem(server, text, "set wal_log_hints = on there, and restart it");
    }
    if !server.is_on("full_page_writes") {
        let text = "no server could be rewound from it, since full_page_writes is off";
        forecast.add_problem(server, text, "set full_page_writes = on there");
    }
}
