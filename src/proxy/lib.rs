//! Serves the clients: logs them in, lends them server connections, and forwards their statements and results.
//!
//! `worker` is the process with the event loop. `session` has one state machine for each client. `pool` has the server
//! connections of a worker.
//!
//! * **Main types:** `SessionTable` passes socket events to each `Session`. After its login, the usual session is a
//!   `Balanced`, and its `NodeChooser` picks the nodes. `Pool` owns each `ServerConn`, and coordinates the parts that
//!   `proxy/pool/mod.rs` lists.
//! * **Must not know:** `cluster` and `daemon`. A worker reads node states from shared memory, and reports failures to the
//!   supervisor (`admin/ipc`). It never detaches or promotes a node itself.
//! * **Read first:** `proxy/session/balanced/execution_path.rs`. The rules and invariants are in
//!   `proxy/session/README.md` and `proxy/pool/README.md`.
//!
//! # Clients
//!
//! | Question | File |
//! |---|---|
//! | How does a client log in? | `proxy/session/login/startup.rs`, `proxy/session/login/authentication.rs` |
//! | How does a client log in while the primary is full? | `proxy/worker/lookup_thread.rs`, `proxy/session/login/full_server.rs` |
//! | When has a user or a database too many clients? | `proxy/session/client/connection_limits.rs` |
//! | How does a cancel request reach its server? | `proxy/worker/cancel.rs`, `proxy/session/table/cancel_requests.rs` |
//! | When does a statement or an idle client time out? | `proxy/session/limits/deadline.rs`, `proxy/session/client/idle_timeout.rs` |
//! | Why does a long report of a console delay no other client? | `proxy/session/report_job.rs`, `proxy/worker/report_thread.rs` |
//! | What happens when memory or descriptors run short? | `proxy/worker/memory.rs`, `proxy/session/table/memory.rs`, `proxy/worker/descriptors.rs` |
//!
//! # Statements
//!
//! | Question | File |
//! |---|---|
//! | Which function handles a message of the client? | `dispatch_message` in `proxy/session/balanced/mod.rs` |
//! | Which execution path does a request take? | `proxy/session/balanced/execution_path.rs` |
//! | Where do I add an answer that needs no server? | `proxy/session/balanced/local.rs`, `proxy/session/balanced/predictable/mod.rs` |
//! | How are Parse, Bind and Execute forwarded? | `proxy/session/balanced/forward.rs`, `proxy/session/balanced/extended.rs` |
//! | Which copy of a prepared statement does a Bind use? | `proxy/session/prepared/shared.rs` |
//! | Which node runs a statement? | `proxy/session/node_choice/placement.rs`, which applies `routing/route/rules.rs` |
//! | How is that node explained? | `proxy/session/node_choice/explain.rs`; without a session, `proxy/session/imagined.rs` |
//! | Has a standby replayed the writes that a read must see? | `proxy/session/node_choice/positions.rs` |
//! | Which reads avoid a standby with another clock or custom setting? | `proxy/session/node_choice/differing_standbys.rs` |
//! | How does a busy session change its node without reading older data? | `proxy/session/node_choice/preferred_moves.rs` |
//! | When are WAL positions queried in the background? | `proxy/pool/background/position_refresh.rs` |
//! | When does BEGIN reach a server? | `proxy/session/transaction/deferred_begin.rs`, `proxy/session/transaction/start_time.rs` |
//! | Which messages of a server reach the client? | `proxy/pool/outstanding.rs`, `proxy/session/balanced/responses.rs` |
//! | What happens at the start and the end of each request? | `proxy/session/balanced/request.rs` |
//! | Why does a statement wait? | `proxy/session/halt.rs`; `admit_statement` in `proxy/session/balanced/route.rs` |
//! | How do I add a reason to wait? | return a new `WaitFor` of `proxy/session/halt.rs`; poll it, or call `Client::wake`; list it in `proxy/session/README.md` |
//! | Where does a rule of an operator block or limit a statement? | `proxy/session/limits/statement_rules.rs` |
//! | Is a statement batched, or prepared automatically? | `proxy/session/auto_prepare/eligibility.rs`, `proxy/session/batching/eligibility.rs` |
//! | How do LISTEN and `lastval()` work on shared connections? | `proxy/session/listen/mod.rs`, `proxy/session/sequences/mod.rs` |
//! | How does native replication write to all nodes? | `proxy/session/replicated/mod.rs` |
//!
//! # Server connections
//!
//! | Question | File |
//! |---|---|
//! | When does a session return its connection to the pool? | `release_at_rest` in `proxy/session/core/servers/transaction_pooling.rs` |
//! | Which state pins a session to its connection? | `pin_on` in `proxy/session/core/state/mod.rs` |
//! | How do settings and prepared statements reach the next connection? | `proxy/session/settings/mod.rs`, `proxy/session/prepared/mod.rs` |
//! | Which connection does a session get, and may another be opened? | `proxy/pool/checkout.rs`, `proxy/pool/limits/mod.rs` |
//! | Which waiting session gets the next connection of a full pool? | `checkout` and `pass_on_released` in `proxy/pool/waiting/mod.rs`; between pools, `proxy/pool/waiting/claims.rs` |
//! | How does a worker apply a reload? | `reload` in `proxy/worker/setup.rs` |
//! | How many statements run on a node at once? | `proxy/pool/waiting/concurrency.rs`; try a change in `proxy/pool/waiting/queue_simulation.rs` |
//! | How is a connection opened, and what if that fails? | `proxy/pool/opening/mod.rs`, `proxy/pool/on_server.rs` |
//! | How does a connection move to another worker? | `proxy/pool/moves/mod.rs` |
//! | Is a released connection reset, kept or closed? | `proxy/pool/release.rs` |
//! | What if a password or the address of a server changes? | `proxy/pool/passwords/mod.rs`, `proxy/pool/upkeep.rs` |
//!
//! # Failures
//!
//! | Question | File |
//! |---|---|
//! | What does a client see when its server is lost? | `proxy/session/failover/connection_loss.rs` |
//! | Does the statement run again on another node? | `first_replayable` in `proxy/session/core/requests/replay_buffer.rs`, then `check_replay` in `proxy/session/failover/replay.rs` |
//! | How long does a statement wait for a new primary? | `proxy/session/core/servers/cluster_wait.rs` |
//! | What happens to the running statement of a killed client? | `proxy/session/abandoned.rs` |
//! | What if a standby rejects a statement as a write? | `proxy/session/failover/read_only_error.rs` |
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod pool;
pub mod session;
pub mod worker;
