//! pgbalancer: a load balancer and connection pooler for PostgreSQL, and a drop-in replacement for pgpool-II.
//!
//! The code is in ten crates under `src/`, each named after its folder. `doc/architecture.md` has their map, and the front page of
//! each crate leads from a question to the file with the answer. Start with [`cli`], which joins them into one program.

fn main() -> std::process::ExitCode {
    cli::main()
}
