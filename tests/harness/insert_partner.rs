//! Makes the next insert of another client share a batch. That needs one worker, and `pool_concurrency = 1`.

use std::thread;
use std::time::Duration;

use super::{Client, ConnectTarget};

/// Creates the table of the inserts. The rows of the partner have the value `partner`.
pub(crate) const EVENTS: &str = "CREATE TABLE events (id int UNIQUE, v text CHECK (v <> '0'),
    day date DEFAULT '2020-02-01'); GRANT ALL ON events TO alice";

/// One client that keeps the primary busy for a moment, and one whose insert waits meanwhile.
pub(crate) struct InsertPartner {
    clients: [Client; 2],
    is_waiting: [bool; 2],
}

impl InsertPartner {
    /// Connects both clients. They share their pool with the sessions that have set nothing since DISCARD ALL.
    pub(crate) fn connect(target: &ConnectTarget) -> InsertPartner {
        let mut clients = [(); 2].map(|()| Client::connect(target));
        for client in &mut clients {
            client.query("DISCARD ALL").succeeded();
        }
        InsertPartner { clients, is_waiting: [false; 2] }
    }

    /// Sends the statements, unless the last ones still wait. Ignores errors: servers may crash.
    pub(crate) fn queue_insert(&mut self, is_simple: bool) {
        const INSERT: &str = "INSERT INTO events (v) VALUES ('partner')";
        for (client, is_waiting) in self.clients.iter_mut().zip(&mut self.is_waiting) {
            while *is_waiting && client.has_unread_data() {
                *is_waiting = client.read().is_ok_and(|message| message.kind != 'Z');
            }
        }
        if self.is_waiting.contains(&true) {
            return;
        }
        let [sleeper, inserter] = &mut self.clients;
        sleeper.simple("/*NO LOAD BALANCE*/ SELECT pg_sleep(0.005)");
        match is_simple {
            true => inserter.simple(INSERT),
            false => inserter.parse("", INSERT).bind("", "", &[]).execute("", 0).sync(),
        };
        self.is_waiting = self.clients.each_mut().map(|client| {
            let is_sent = client.try_send().is_ok();
            // Keeps the order of arrival.
            thread::sleep(Duration::from_micros(500));
            is_sent
        });
    }
}
