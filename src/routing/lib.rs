//! Decides where a statement may run: only on the primary, also on a standby, or not at all because its result is cached.
//!
//! The rules combine the parsed text with the schema cache, which describes the objects of the database. For example,
//! `SELECT * FROM v` needs the primary if the view `v` calls a function that writes. The session then picks the node
//! (`proxy/session/node_choice`).
//!
//! * **Main types:** `Effects` tells what a text reads, writes and leaves. `route::decide` returns a `Decision`, usually a
//!   `Route` with its `Target` and `Reason`. `RouteEntry` keeps the results for the next execution.
//! * **Must not know:** `cluster`, the pool and the sessions themselves. The rules see a `ClusterView` and a `SessionView`.
//! * **Read first:** `routing/route/rules.rs`, then `routing/route/read_rules.rs`.
//!
//! # Where to find what
//!
//! | Question | File |
//! |---|---|
//! | Where does each kind of statement go? | `routing/route/rules.rs` |
//! | May a read use a standby? | `route_read` in `routing/route/read_rules.rs` |
//! | When do all reads of a session go to the primary? | `routing/route/session_history.rs` |
//! | Which node gets the reads, and when does a standby lag too much? | `routing/route/node.rs`; by latency, `routing/route/adaptive/choose.rs` |
//! | Which nodes does an operator's rule allow, and where do long reads gather? | `routing/route/read_demand.rs`, `routing/route/adaptive/gather.rs` |
//! | Which node should cache which data? | `routing/route/placement/mod.rs` |
//! | Has the standby replayed the writes that the read must see? | `proxy/session/node_choice/positions.rs` |
//! | Does a function, view or trigger write, or leave session state? | `routing/catalog/walk.rs` |
//! | What is known about the functions of extensions? | `routing/catalog/known_functions.rs`, `routing/catalog/extensions.rs` |
//! | Which functions of PostgreSQL would mislead on a standby? | `routing/catalog/node_functions.rs` |
//! | What does the schema cache know about an object? | `routing/catalog/sources.rs`, `routing/catalog/assemble.rs` |
//! | Is the schema cache still valid after DDL? | `routing/catalog/mod.rs`, `routing/catalog/freshness.rs` |
//! | May a statement run again after its node is lost? | `routing/route/replay_safety.rs` |
//! | Which statements may share a batch, and how many? | `routing/route/batch_group.rs`, `routing/statement/batch_limit.rs` |
//! | Is a read faster when prepared? | `routing/statement/preparation.rs` |
//! | Was a prepared read slow because of its plan, or has the server stalled? | `routing/statement/stalls.rs` |
//! | Which results are cached, under which key, and until when? | `routing/cache/policy.rs`, `routing/cache/key.rs`, `routing/cache/mod.rs` |
//! | Where are long texts parsed? | `routing/parser/mod.rs` |
//! | Which statements are traced with OpenTelemetry? | `routing/trace/mod.rs` |
//! | What else must change with a rule? | `routing/route/reason.rs`, `doc/ref/routing.md`, `doc/read-routing.md`, `routing/route/remedy.rs` |
//!
//! # Rules and cached routes
//!
//! `doc/ref/routing.md` lists the rules; its rows are tests.
//!
//! * **The fast path is a cached route** (`routing/statement/route_cache.rs`). It is the route of a statement that changes no
//!   session state, for one database, search path and endpoint. With such a route, a session skips the rules and the tracking
//!   of effects.
//! * Rules for all reads of a session are in `routing/route/session_history.rs`; they apply to cached routes, too. Rules for
//!   single reads are in `routing/route/read_rules.rs`. A decision that depends on the session is not cached, so a rule
//!   should examine the statement before the session.
//! * All rules start from the `Effects` of a text. `routing/catalog/mod.rs` explains how they are found, and when they hold.
//!   A statement waits for its effects before it is routed (`proxy/session/core/state/route_lookup.rs`). The session's connection
//!   runs only catalog queries about that session.
//! * If a standby rejects a statement (25006, 0A000) before its first row, the primary runs it.
//! * A session gets its endpoint at login and at each reload (`proxy/session/worker_state/endpoint.rs`). `Ctx::view` is the cluster
//!   as that endpoint may use it. For a read-only session (`doc/read-routing.md`), one standby is the only usable node: its
//!   home.
//! * Adaptive load balancing (`doc/adaptive.md`) chooses only from `route::candidates`. Any content of its shared memory is
//!   valid.
//! * **Invariant:** Each statement that adaptive load balancing counts as running is removed exactly once, however the
//!   statement ends.
//!
//! # Query cache
//!
//! Results of the cache (`doc/query-cache.md`) are validated, not deleted. A result has its tables, and the last commit
//! number that its node had before the statement. It is served only if no table has a higher number. Writes to unknown tables
//! invalidate all results of their database.
//!
//! * **Invariant:** A served result is complete and belongs to exactly the same user, role, database, settings, text and
//!   parameters.
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod cache;
pub mod catalog;
pub mod parser;
pub mod route;
pub mod statement;
pub mod trace;
