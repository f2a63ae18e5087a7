//! Tells someone who has typed `cargo test` that the integration tests did not run, and how to run them.
#![allow(clippy::print_stdout)]

fn main() {
    // Test runners such as cargo-nextest first ask each target for its list of tests. This target has none.
    if std::env::args().any(|argument| argument == "--list") {
        return;
    }
    println!(
        "
`cargo test` runs the unit tests. The integration tests start real PostgreSQL servers, and have their own commands:

    make test            pooling, routing and the management interfaces; needs no root
    make test-hosts      failover and network partitions; needs root
    make test-interop    drivers, pgpool-II, pgbouncer and Patroni; needs root

doc/contributing.md describes them.
"
    );
}
