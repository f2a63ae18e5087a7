//! Many clients with random session state share few server connections. The variable ISOLATED_TRANSACTIONS sets the
//! number of their transactions.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::thread;

use crate::harness::balancer::Conf;
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, ConnectTarget, shared_with_tls};
use crate::hosts::operations_under_load::count;

const CLIENTS: usize = 100;

/// A kind of session state. In the statements, `#` stands for the number of the client.
struct State {
    create: &'static str,
    remove: &'static str,
    /// Returns the numbers of all clients that have such state on the server connection.
    owners: &'static str,
}

const STATES: [State; 5] = [
    State {
        create: "SET app.owner = '#'",
        remove: "RESET app.owner",
        owners: "SELECT nullif(current_setting('app.owner', true), '')",
    },
    State {
        create: "CREATE TEMPORARY TABLE own (c# int)",
        remove: "DROP TABLE own",
        owners: "SELECT substr(attname, 2) FROM pg_attribute WHERE attrelid = to_regclass('pg_temp.own') AND attnum = 1",
    },
    State {
        create: "SELECT pg_advisory_lock(#)",
        remove: "SELECT pg_advisory_unlock_all()",
        owners: "SELECT string_agg(objid::text, ',') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
    },
    State {
        create: "DECLARE c# CURSOR WITH HOLD FOR SELECT 1",
        remove: "CLOSE c#",
        owners: "SELECT string_agg(substr(name, 2), ',') FROM pg_cursors WHERE is_holdable",
    },
    State {
        create: "LISTEN c#",
        remove: "UNLISTEN c#",
        owners: "SELECT string_agg(substr(name, 2), ',') FROM pg_listening_channels() AS name",
    },
];

/// Runs transactions that change the state of the session or check it. A client that starved would get an error.
fn run_client(target: &ConnectTarget, number: usize, transactions: usize) {
    let check = format!("SELECT {}", STATES.map(|state| format!("({})", state.owners)).join(", "));
    let connect = || {
        let mut client = Client::connect(target);
        client.parse("check", &check).sync().send().read_until_ready().succeeded();
        client
    };
    let (mut client, mut own) = (connect(), [false; STATES.len()]);
    let mut random = DefaultHasher::new();
    for step in 0..transactions {
        (number, step).hash(&mut random);
        let choice = random.finish() as usize % 500;
        // Most sessions have no state most of the time.
        let changed = match choice {
            0..10 => Some(choice % STATES.len()),
            10..60 => own.iter().position(|has| *has),
            _ => None,
        };
        if let Some(kind) = changed {
            let statement = if own[kind] { STATES[kind].remove } else { STATES[kind].create };
            client.query(&statement.replace('#', &number.to_string())).succeeded();
            own[kind] = !own[kind];
        } else if choice == 60 {
            // The state remains on the server connection.
            client.terminate();
            (client, own) = (connect(), [false; STATES.len()]);
        } else {
            let reply = client.bind("", "check", &[]).execute("", 0).sync().send().read_until_ready();
            let expected = own.map(|has| has.then(|| number.to_string()));
            assert_eq!(reply.succeeded().rows(), [expected], "client {number}, step {step}");
        }
    }
    client.terminate();
}

#[test]
fn no_session_sees_the_state_of_another() {
    let cluster = shared_with_tls();
    let transactions = count("ISOLATED_TRANSACTIONS", short_or_full(1_200, 4_000)).div_ceil(2 * CLIENTS);
    for has_tls in [false, true] {
        let conf = Conf::of(cluster).weights([1, 0, 0]).set("pool_mode", "transaction");
        let balancer = Balancer::start(conf.with_8_workers().with_server_tls(has_tls));
        let target = balancer.target(&cluster.database("session_isolation"));
        thread::scope(|scope| {
            for number in 1..=CLIENTS {
                let target = &target;
                scope.spawn(move || run_client(target, number, transactions));
            }
        });
    }
}
