//! Connection limits per user and per database, across all workers.

use crate::harness::balancer::Conf;
use crate::harness::message::Report;
use crate::harness::{Balancer, Client, ConnectTarget, crashes, shared, wait};

fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::drop_in(shared()).set("num_init_children", "3").set("sessions_per_child", "10");
    Balancer::start(change(conf))
}

/// Opens clients up to the limit; clients that have just disconnected may still count for a moment.
fn open_up_to_limit(target: &ConnectTarget, most: usize) -> Vec<Client> {
    let mut kept = vec![];
    wait::until_true("as many as may come", || {
        kept.extend(Client::try_connect(target, &[]).ok());
        kept.len() == most
    });
    kept
}

fn assert_refused(target: &ConnectTarget, message: &str) {
    let expected =
        Report { severity: "FATAL".to_owned(), code: "53300".to_owned(), message: message.to_owned() };
    assert_eq!(Client::try_connect(target, &[]).err(), Some(expected));
}

#[test]
fn user_limit_holds_after_a_worker_was_killed() {
    let balancer = start(|conf| conf.set("max_user_connections", "4"));
    let target = balancer.target("postgres").with_user("alice");
    let mut kept = open_up_to_limit(&target, 4);
    let text = "too many connections for user \"alice\": max_user_connections is 4";
    assert_refused(&target, text);
    // Each user has a separate limit.
    let _bob = Client::connect(&target.with_user("bob"));
    kept.remove(0).terminate();
    kept.extend(open_up_to_limit(&target, 1));
    assert_refused(&target, text);
    let worker = balancer.worker_of(&kept[0]);
    crashes::kill(worker);
    balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
    let mut lost = 0;
    kept.retain_mut(|client| {
        let lives = client.try_query("SELECT 1").is_ok();
        lost += usize::from(!lives);
        lives
    });
    assert!(lost > 0);
    kept.extend(open_up_to_limit(&target, lost));
    assert_refused(&target, text);
    balancer.wait_log(text);
}

#[test]
fn database_limit_and_limits_for_single_names_apply() {
    let (one, two) = (shared().database("quota_one"), shared().database("quota_two"));
    let mut balancer = start(|conf| {
        conf.set("max_db_connections", "1")
            .set("max_db_connections_list", &format!("'{two}:2'"))
            .set("max_user_connections_list", "'alice:1,bob:0'")
    });
    let one = balancer.target(&one);
    let two = balancer.target(&two);
    let _one = open_up_to_limit(&one, 1);
    assert_refused(
        &one,
        &format!("too many connections for database \"{}\": max_db_connections is 1", one.database),
    );
    let _two = open_up_to_limit(&two.with_user("alice"), 1);
    let of_alice = "too many connections for user \"alice\": max_user_connections_list is 1";
    assert_refused(&two.with_user("alice"), of_alice);
    let _bob = open_up_to_limit(&two.with_user("bob"), 1);
    let of_two =
        format!("too many connections for database \"{}\": max_db_connections_list is 2", two.database);
    assert_refused(&two.with_user("bob"), &of_two);
    balancer.rewrite(|conf| conf.set("max_db_connections", "2"));
    balancer.reload();
    wait::until_true("the new limit", || Client::try_connect(&one, &[]).is_ok());
}

#[test]
fn simultaneous_logins_never_exceed_the_limit() {
    let balancer = start(|conf| conf.set("max_user_connections", "5"));
    let target = balancer.target("postgres").with_user("alice");
    for _ in 0..5 {
        let coming: Vec<_> = (0..20)
            .map(|_| {
                let target = target.clone();
                std::thread::spawn(move || Client::try_connect(&target, &[]).ok())
            })
            .collect();
        let come: Vec<Client> = coming.into_iter().filter_map(|client| client.join().unwrap()).collect();
        assert!(come.len() <= 5, "{} have come in", come.len());
        come.into_iter().for_each(Client::terminate);
        drop(open_up_to_limit(&target, 5));
    }
}
