//! The harness fails a test on faults that only the log or the exit status of the program shows.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, process, shared, wait};

fn worker(balancer: &Balancer) -> i32 {
    balancer.worker_of(&Client::connect(&balancer.target("postgres")))
}

fn abort(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGABRT).unwrap();
    wait::until_true("the crash", || !process::is_alive(pid));
}

#[test]
#[should_panic(expected = "the program has panicked")]
fn panic_in_the_log_before_a_restart_fails_the_test() {
    let mut balancer = Balancer::start(Conf::of(shared()).set("log_statement", "on"));
    Client::connect(&balancer.target("postgres")).run(&["SELECT 'panicked at src/main.rs:1:1'"]);
    balancer.kill();
    balancer.start_again(&[]);
}

#[test]
#[should_panic(expected = "by signal 6")]
fn crash_in_a_collected_log_fails_the_test() {
    let conf = Conf::of(shared()).set("logging_collector", "on").set("log_directory", "'logs'");
    let balancer = Balancer::start_silent(conf);
    abort(worker(&balancer));
}

#[test]
#[should_panic(expected = "the supervisor has crashed")]
fn crash_of_the_supervisor_fails_the_test() {
    let balancer = Balancer::start(Conf::of(shared()));
    abort(balancer.pid());
}

mod long {
    use super::*;

    #[test]
    #[should_panic(expected = "was terminated by sigkill")]
    fn worker_that_does_not_stop_fails_the_test() {
        let mut balancer = Balancer::start(Conf::of(shared()));
        process::stop(worker(&balancer));
        balancer.stop();
    }

    #[test]
    #[should_panic(expected = "the program has not stopped")]
    fn supervisor_that_does_not_stop_fails_the_test() {
        let mut balancer = Balancer::start(Conf::of(shared()));
        balancer.freeze();
        balancer.stop();
    }
}
