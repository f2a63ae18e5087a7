//! bctl: the command line for a running pgbalancer, which it controls through the REST API.
//!
//! This is the same program as `pgbalancer`, which chooses its role by the name under which it was started. Packages install
//! `bctl` as a link. Cargo cannot install links, so this second target gives `cargo install` a copy with that name.

fn main() -> std::process::ExitCode {
    cli::main()
}
