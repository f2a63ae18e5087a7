//! pgbalancer: load balancer and connection pooler for PostgreSQL, a replacement for pgpool-II.
//!
//! The code has ten areas, each a crate. `doc/architecture.md` has their map and the glossary. The `lib.rs` of each area begins
//! with a page that leads from a question to the file with the answer.
//!
//! This crate only gives them one name, for the program and for the tests in `tests/`.

#[doc(no_inline)]
pub use {admin, auth, base, cli, cluster, daemon, proxy, routing, sql, state};
