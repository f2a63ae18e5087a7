//! Commands for operators: list, cancel and terminate sessions, and change the weight of nodes.

use std::time::Instant;

use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, shared, wait};

pub(super) fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    Balancer::start(change(Conf::of(shared()).weights([1, 0, 0])))
}

/// Returns a column of the only session with this application name.
fn session_column(asker: &mut Client, application: &str, column: &str) -> String {
    let sessions = asker.query("SHOW POOL_SESSIONS").succeeded();
    let applications = sessions.column("application_name");
    let mut of = applications.iter().zip(sessions.column(column)).filter(|(name, _)| *name == application);
    of.next().map(|(_, value)| value).unwrap_or_default()
}

fn named(target: &ConnectTarget, application: &str) -> Client {
    Client::try_connect(target, &[("application_name", application)]).unwrap()
}

pub(super) fn error(reply: &Reply) -> String {
    reply.error().map(|report| report.message).unwrap_or_default()
}

/// Waits until the session with this application name has this status.
fn wait_state(asker: &mut Client, application: &str, state: &str) {
    wait::until_equal(state.to_owned(), || session_column(asker, application, "status"));
}

#[test]
fn show_pool_sessions_lists_sessions_of_all_workers() {
    let balancer = start(|conf| conf.set("num_init_children", "3").set("sessions_per_child", "5"));
    let target = balancer.target("postgres");
    let mut asker = named(&target, "asker");
    let mut clients: Vec<Client> =
        (0..6).map(|at| named(&target.with_user("alice"), &format!("app{at}"))).collect();
    let all = asker.query("SHOW POOL_SESSIONS").succeeded();
    let ids = all.column("session_id");
    assert!(ids.len() >= 7 && all.column("username").iter().filter(|user| *user == "alice").count() == 6);
    let mut unique = ids.clone();
    unique.sort();
    unique.dedup();
    assert_eq!(unique.len(), ids.len(), "{ids:?}");
    let address = format!("127.0.0.1:{}", clients[0].local_port());
    assert_eq!(session_column(&mut asker, "app0", "client"), address);
    assert_eq!(session_column(&mut asker, "app0", "pool_pid"), balancer.worker_of(&clients[0]).to_string());
    assert_eq!(
        (session_column(&mut asker, "app0", "status"), session_column(&mut asker, "asker", "status")),
        ("idle".into(), "active".into())
    );
    clients[0].query("BEGIN").succeeded();
    wait_state(&mut asker, "app0", "idle in transaction");
    clients[0].simple("SELECT pg_sleep(60)").send();
    wait_state(&mut asker, "app0", "active");
    let extended = asker.extended("SHOW POOL_SESSIONS", &[]);
    assert_eq!(extended.columns(), all.columns());
}

#[test]
fn pgpool_cancel_ends_the_statement_not_the_session() {
    let balancer = start(|conf| conf.set("num_init_children", "3"));
    let target = balancer.target("postgres");
    let mut asker = Client::connect(&target);
    let mut sleeper = named(&target, "sleeper");
    for in_extended in [false, true] {
        // The notice shows that the statement runs. As in PostgreSQL, an earlier cancel has no effect.
        sleeper
            .simple("DO $$ BEGIN RAISE NOTICE 'runs'; PERFORM pg_sleep(60); END $$")
            .send()
            .read_until('N');
        wait_state(&mut asker, "sleeper", "active");
        let command = format!("PGPOOL CANCEL '{}'", session_column(&mut asker, "sleeper", "session_id"));
        let tags = match in_extended {
            true => asker.extended(&command, &[]).succeeded().tags(),
            false => asker.query(&command).succeeded().tags(),
        };
        assert_eq!(tags, ["CANCEL"]);
        assert_eq!(sleeper.read_until_ready().error_code(), "57014");
        assert_eq!(sleeper.query_value("SELECT 1"), "1");
    }
    // Without a running statement the command has no effect.
    let id = session_column(&mut asker, "sleeper", "session_id");
    asker.query(&format!("PGPOOL CANCEL '{id}'")).succeeded();
    assert_eq!(sleeper.query_value("SELECT 2"), "2");
    balancer.wait_log(&format!(
        "SQL user \"postgres\" from 127.0.0.1({}): cancel session {id}: done",
        asker.local_port()
    ));
}

#[test]
fn pgpool_terminate_ends_the_session_and_retires_its_id() {
    let cluster = shared();
    let database = cluster.database("terminate");
    let balancer = start(|conf| conf.set("num_init_children", "3"));
    let target = balancer.target(&database);
    let mut asker = Client::connect(&balancer.target("postgres"));
    let mut sleeper = named(&target, "sleeper");
    sleeper.simple("SELECT pg_sleep(60)").send();
    wait_state(&mut asker, "sleeper", "active");
    let id = session_column(&mut asker, "sleeper", "session_id");
    let asleep =
        format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}' AND state = 'active'");
    wait::until_equal("1".to_owned(), || cluster.on_node(0, "postgres", &asleep));
    assert_eq!(asker.query(&format!("PGPOOL TERMINATE '{id}'")).succeeded().tags(), ["TERMINATE"]);
    let last = sleeper.read_until('E').error().unwrap();
    assert_eq!((last.severity.as_str(), last.code.as_str()), ("FATAL", "57P01"));
    assert_eq!(last.message, "terminating connection due to administrator command");
    assert!(sleeper.is_closed_within(wait::LIMIT));
    wait::until_equal("0".to_owned(), || cluster.on_node(0, "postgres", &asleep));
    // Later sessions never get the same ID.
    for _ in 0..5 {
        let mut other = named(&target, "other");
        let refused = asker.query(&format!("PGPOOL TERMINATE '{id}'"));
        let text =
            format!("session {id} does not exist (any more); SHOW POOL_SESSIONS lists the current sessions");
        assert_eq!(error(&refused), text);
        assert_eq!(other.query_value("SELECT 1"), "1");
        other.terminate();
    }
    let nonsense = asker.query("PGPOOL CANCEL '12'");
    assert!(error(&nonsense).starts_with("\"12\" is not a session ID: "), "{}", error(&nonsense));
    assert_eq!(asker.query_value("SELECT 1"), "1");
}

#[test]
fn pgpool_terminate_needs_same_user_or_superuser() {
    let balancer = start(|conf| conf.set("num_init_children", "5"));
    let target = balancer.target("postgres");
    let mut alice = named(&target.with_user("alice"), "alice");
    let mut bob = named(&target.with_user("bob"), "bob");
    let mut other_alice = named(&target.with_user("alice"), "alice2");
    let id_of_bob = session_column(&mut bob, "bob", "session_id");
    let refused = alice.query(&format!("PGPOOL TERMINATE '{id_of_bob}'"));
    assert_eq!(error(&refused), "permission denied: superusers only, except for sessions of the same user");
    for command in ["PGPOOL PAUSE", "PGPOOL WEIGHT 1 5"] {
        assert!(error(&alice.query(command)).starts_with("permission denied"), "{command}");
    }
    assert_eq!(bob.query_value("SELECT 1"), "1");
    let own = session_column(&mut alice, "alice2", "session_id");
    alice.query(&format!("PGPOOL TERMINATE '{own}'")).succeeded();
    assert!(other_alice.is_closed_within(wait::LIMIT));
    // After SET ROLE a superuser has only the rights of that role.
    let mut root = Client::connect(&target);
    root.query("SET ROLE alice").succeeded();
    assert!(error(&root.query(&format!("PGPOOL TERMINATE '{id_of_bob}'"))).starts_with("permission denied"));
    root.query("RESET ROLE").succeeded();
    root.query(&format!("PGPOOL TERMINATE '{id_of_bob}'")).succeeded();
    assert!(bob.is_closed_within(wait::LIMIT));
    balancer.wait_log(&format!("terminate session {id_of_bob}: refused: permission denied"));
}

#[test]
fn revoked_signal_function_forbids_its_command() {
    let database = shared().database("revoked_signals");
    let balancer = start(|conf| conf);
    let target = balancer.target(&database).with_user("alice");
    let (mut asker, mut other) = (named(&target, "asker"), named(&target, "other"));
    let id = session_column(&mut asker, "other", "session_id");
    asker.query(&format!("PGPOOL CANCEL '{id}'")).succeeded();
    for (command, function) in [("TERMINATE", "pg_terminate_backend"), ("CANCEL", "pg_cancel_backend")] {
        shared().on_primary(&database, &format!("REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC"));
        let refused = asker.query(&format!("PGPOOL {command} '{id}'"));
        assert!(error(&refused).starts_with("permission denied"), "{command}");
    }
    assert_eq!(other.query_value("SELECT 1"), "1");
}

#[test]
fn permanently_busy_session_can_be_terminated() {
    let balancer = start(|conf| conf);
    let target = balancer.target("postgres");
    let (mut asker, mut busy) = (named(&target, "asker"), named(&target, "busy"));
    let id = session_column(&mut asker, "busy", "session_id");
    let until = Instant::now() + wait::LIMIT;
    let talk = std::thread::spawn(move || {
        while Instant::now() < until {
            match busy.try_query("SELECT 1") {
                Ok(reply) if reply.error().is_none() => {}
                _ => return true,
            }
        }
        false
    });
    asker.query(&format!("PGPOOL TERMINATE '{id}'")).succeeded();
    assert!(talk.join().unwrap(), "the session was not terminated");
}

#[test]
fn pgpool_weight_holds_until_a_reload_changes_it() {
    let mut balancer = start(|conf| conf);
    let mut operator = Client::connect(&balancer.target("postgres"));
    assert_eq!(balancer.read_node(), 0);
    assert_eq!(operator.query("PGPOOL WEIGHT 0 0").succeeded().tags(), ["WEIGHT"]);
    operator.query("PGPOOL WEIGHT 2 0.5;").succeeded();
    wait::until_equal(2, || balancer.read_node());
    let shares = |operator: &mut Client| operator.query("SHOW POOL_NODES").succeeded().column("lb_weight");
    assert_eq!(shares(&mut operator), ["0.000000", "0.000000", "1.000000"]);
    let status = operator.query("SHOW POOL_STATUS").succeeded();
    let of = status.column("item").into_iter().zip(status.column("value"));
    let weights: Vec<_> = of.filter(|(item, _)| item.starts_with("backend_weight")).map(|(_, v)| v).collect();
    assert_eq!(weights, ["0.000000", "0.000000", "1.000000"]);
    // A reload changes a weight set by PGPOOL WEIGHT only if the parameter in the file has changed.
    balancer.rewrite(|conf| conf.set("backend_weight1", "3"));
    balancer.reload();
    let expected = ["0.000000", "0.857143", "0.142857"].map(str::to_owned).to_vec();
    wait::until_equal(expected, || shares(&mut operator));
    balancer.rewrite(|conf| conf.set("backend_weight2", "1"));
    balancer.reload();
    let expected = ["0.000000", "0.750000", "0.250000"].map(str::to_owned).to_vec();
    wait::until_equal(expected, || shares(&mut operator));
    assert_eq!(error(&operator.query("PGPOOL WEIGHT 7 1")), "there is no node 7");
    assert_eq!(
        error(&operator.query("PGPOOL WEIGHT 1 -1")),
        "weight must be a number from 0 to 100000000, not -1"
    );
}

#[test]
fn show_pool_help_lists_working_commands() {
    let balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    let help = client.query("SHOW POOL_HELP").succeeded();
    assert_eq!(help.columns(), ["command", "description"]);
    assert_eq!(client.extended("SHOW POOL_HELP", &[]).rows(), help.rows());
    let commands = help.column("command");
    for command in commands.iter().filter(|command| command.starts_with("SHOW ")) {
        client.query(command).succeeded();
    }
    assert!(commands.iter().any(|command| command == "PGPOOL PAUSE"), "{commands:?}");
}
