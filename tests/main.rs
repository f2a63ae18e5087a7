//! All integration tests, in one binary. They start real PostgreSQL servers and the real program.
//!
//! `harness` starts and observes processes, `cases`, `hosts`, `interop` and `long` are the tiers, `differential`
//! compares with pgpool-II, `simulation` runs sessions and failover against a model of the servers, in virtual time.
//! `PGBALANCER_PROGRAM=/usr/sbin/pgpool` runs the same cases against pgpool-II, `PGBALANCER_PROGRAM=direct`
//! those that need only a server against PostgreSQL: this shows whether a failing case or the program is
//! wrong.
#![forbid(unsafe_code)]

mod cases;
mod differential;
mod harness;
mod hosts;
mod interop;
mod long;
mod simulation;
