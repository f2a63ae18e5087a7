//! Habits of drivers and applications. Each case runs on a direct connection first, which proves its expectations.

mod endings;
mod errors;
mod hidden_steps;
mod process_ids;
mod sequences;
mod settings;
mod transaction_time;

use super::fixture::Fixture;
use crate::harness::balancer::Conf;
use crate::harness::{Client, ConnectTarget, shared};

/// Runs a case directly and through pgbalancer, each time in a new database with the table `t` and these definitions.
fn on_both(schema: &str, change: impl FnOnce(Conf) -> Conf, case: impl Fn(&ConnectTarget)) {
    let database = shared().database("direct");
    let sql = format!("CREATE TABLE t AS SELECT 1 AS n; {}", schema.replace(":database", &database));
    shared().on_primary(&database, &sql);
    case(&shared().target(0, &database));
    eprintln!("the case has passed on a direct connection");
    case(&start(schema, change).target());
}

/// Starts pgbalancer for a new database with the table `t` and these definitions.
fn start(schema: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
    let fixture = Fixture::new("like_direct", |conf| {
        change(conf.set("num_init_children", "1").set("query_wait_timeout", "10"))
    });
    fixture
        .cluster
        .prepare(&fixture.database, &format!("SELECT; {}", schema.replace(":database", &fixture.database)));
    fixture
}

/// All sessions of a user share one connection, so that a pin stops the others.
fn one_connection(conf: Conf) -> Conf {
    conf.without_node(2).without_node(1).set("default_pool_size", "1")
}

fn clients<const N: usize>(target: &ConnectTarget) -> [Client; N] {
    [(); N].map(|()| Client::connect(target))
}

/// Connects to the primary, in the database of a target.
fn direct(target: &ConnectTarget) -> Client {
    Client::connect(&shared().target(0, &target.database))
}

/// Waits until a server runs a statement that calls `pg_sleep`.
fn await_sleep(target: &ConnectTarget) {
    let sql =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    let mut observer = direct(target);
    crate::harness::wait::until_true("a sleeping statement", || observer.query_value(sql) == "1");
}
