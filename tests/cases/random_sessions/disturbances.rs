//! Other clients and events in pgbalancer, which must not change the responses of a random session.

use super::generator::Random;
use super::step_count;
use crate::cases::upgrade::UpgradeFixture;
use crate::harness::client::Client;
use crate::harness::{ConnectTarget, crashes};

/// Start of the `application_name` of the other clients.
pub(super) const OTHER_NAME: &str = "other client";

/// Other clients, which share server connections with the tested session in transaction pooling.
pub(super) struct OtherClients {
    /// Each with the number of its unanswered requests.
    clients: Vec<(Client, usize)>,
    /// There are fewer connections than clients, so they may wait for the tested session.
    may_wait: bool,
    random: Random,
}

impl OtherClients {
    /// Statements with effects that must not be visible to the next session on the connection.
    const DO: &[&str] = &[
        "SELECT 1",
        "SELECT 1",
        "SET app.a = 'neighbour'",
        "SET TimeZone = 'Asia/Tokyo'",
        "SET search_path = pg_catalog",
        "SET ROLE alice",
        "RESET ALL",
        "DISCARD ALL",
        "PREPARE q1 AS SELECT 'neighbour'",
        "PREPARE q2 AS SELECT 'neighbour'",
        "DEALLOCATE ALL",
        "LISTEN channel",
        "UNLISTEN *",
        "BEGIN; SELECT 1",
        "BEGIN",
        "ROLLBACK",
        "SELECT 1/0",
    ];

    pub(super) fn new(clients: Vec<Client>, may_wait: bool, random: Random) -> OtherClients {
        OtherClients { clients: clients.into_iter().map(|client| (client, 0)).collect(), may_wait, random }
    }

    pub(super) fn run_random_statements(&mut self) {
        for _ in 0..self.random.below(3).min(self.clients.len()) {
            let at = self.random.below(self.clients.len());
            let (client, unanswered) = &mut self.clients[at];
            while *unanswered > 0 && client.has_unread_data() {
                // A notification arrives also while the request waits for the connection of the tested session.
                *unanswered -= usize::from(client.read().unwrap().kind == 'Z');
            }
            if *unanswered > 0 {
                continue;
            }
            if self.random.below(3) == 0 {
                let (name, sql) =
                    (self.random.one(&["", "s1", "s2"]), self.random.one(&["SELECT 1", "SELECT 2"]));
                client.close('S', name).parse(name, sql).bind("", name, &[]).execute("", 0).sync();
            } else {
                let sql = self.random.one(Self::DO);
                client.simple(sql);
                if self.may_wait && sql.starts_with("BEGIN") {
                    client.simple("ROLLBACK");
                    *unanswered += 1;
                }
            }
            client.send();
            *unanswered += 1;
            if !self.may_wait {
                Self::read_answer(client, unanswered);
            }
        }
    }

    fn read_answer(client: &mut Client, unanswered: &mut usize) {
        client.read_until('Z');
        *unanswered -= 1;
    }

    /// Checks that all are served under their own names, while the others are idle.
    pub(super) fn check_progress(&mut self) {
        for (number, (client, unanswered)) in self.clients.iter_mut().enumerate() {
            while *unanswered > 0 {
                Self::read_answer(client, unanswered);
            }
            client.query("ROLLBACK").succeeded();
            assert_eq!(client.query_value("SHOW application_name"), format!("{OTHER_NAME} {number}"));
        }
    }
}

/// Events between the steps that the tested session must not notice.
pub(super) struct Disturbances<'a> {
    program: &'a UpgradeFixture,
    target: &'a ConnectTarget,
    /// The death of a worker may then break a session that it relays for.
    has_tls: bool,
    step: usize,
}

impl<'a> Disturbances<'a> {
    pub(super) fn new(program: &'a UpgradeFixture, target: &'a ConnectTarget, has_tls: bool) -> Self {
        Disturbances { program, target, has_tls, step: 0 }
    }

    pub(super) fn cause_next(&mut self, others: &OtherClients) {
        self.step += 1;
        let upgrade_step = step_count() * 2 / 3;
        match self.step {
            step if step == upgrade_step => _ = self.program.upgrade(),
            step if step % 10 == 0 => {
                // Their last connection may be that of the tested session now.
                let idle = others.clients.iter().filter(|(_, unanswered)| *unanswered == 0);
                idle.for_each(|(client, _)| client.cancel());
            }
            step if step % 70 == 5 => self.program.balancer.reload(),
            step if step % 70 == 35 && step < upgrade_step && !self.has_tls => self.kill_other_worker(),
            _ => {}
        }
    }

    /// Kills a worker while its only client wants a connection.
    fn kill_other_worker(&self) {
        let mut victim = Client::connect(self.target);
        let worker = self.program.balancer.worker_of(&victim);
        let workers = victim.query("SHOW POOL_SESSIONS").succeeded().column("pool_pid");
        if workers.iter().filter(|pid| **pid == worker.to_string()).count() == 1 {
            victim.simple("SET app.a = 'victim'; SELECT 1").send();
            crashes::kill(worker);
            self.program.balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
        }
    }
}
