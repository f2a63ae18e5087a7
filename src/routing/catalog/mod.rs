//! The schema cache: a copy of each database's definitions, which tells what statements read, write and leave behind.
//!
//! # Problem
//!
//! `DELETE FROM members` may cascade, fire triggers, and change what the policy of another table lets a tenant see. Routing,
//! `read_after_write` and the query cache need to know that. So do the decisions whether reads of several sessions can be
//! sent together (batches), whether a session must keep its connection (pins), and whether a request can run again on another
//! node (replay). They must learn it without using the connection, the snapshot or the time limits of a client, and without
//! waiting for a table lock.
//!
//! A separate *catalog process* therefore loads the definitions. The *workers*, which serve the clients, derive from them the
//! *effects* of a statement: what it reads, writes and leaves on its connection. The *scope* is what decides the meaning of
//! its names, such as the search path.
//!
//! # Parts
//!
//! | Module | Runs in | Task |
//! |---|---|---|
//! | [`loader`] | catalog process | reads the rows of the catalogs that have changed, as [`definition`]s |
//! | [`assemble`] | catalog process | joins them into the [`schema_cache`] of one database, by OID; `patch` replaces single relations |
//! | [`confirmation`] | both | finds on a pooled connection that nothing has changed |
//! | [`named_ddl`] | both | tells a check exactly which relations DDL has changed |
//! | [`stateful_code`] | catalog process | finds changes after which connections may have unnoticed state |
//! | [`process_tables`] | both | finds the tables that keep session state under `pg_backend_pid()` |
//! | [`store`] | all | keeps the schema caches in shared memory |
//! | [`effects`] | worker | a pure function: statement × [`scope`] × schema cache → [`Effects`] |
//! | [`freshness`] | worker | decides whether a schema cache may be used, and requests checks |
//! | [`route_cache`](super::statement::route_cache) | worker | keeps effects and route for each text and scope |
//!
//! # When a schema cache may be used
//!
//! A *check* compares the schema cache with the system catalogs, and loads what has changed. The catalog process runs it
//! when a worker requests it. DDL that passes through pgbalancer raises the *epoch* of its database after the commit, and
//! before its client gets ReadyForQuery. It also marks the names that it may have changed, as a [`NameMask`], which is a set
//! of hashed names. A check reads the epoch first, and takes its snapshot afterwards. So a schema cache with epoch *n*
//! contains all DDL up to *n*. The effects of a statement record all names that were looked up for them, and stay valid as
//! long as no later DDL has marked one of these names.
//!
//! If only relations and functions are marked, the check is *partial*: it reads these objects, and raises the epoch of the
//! schema cache, but not the time of its last check. If the sessions have reported the exact names for all new epochs
//! ([`named_ddl`]), its cost on the server does not depend on the number of tables.
//!
//! A migration sends a *burst* of DDL, in which each step would outdate the result of the last check. During a burst, a
//! statement with a marked name therefore requests no check if it is known to leave no session state ([`table_code`]). It
//! runs as unknown code (see below), and one check follows within a second.
//!
//! DDL that bypasses pgbalancer raises no epoch, so only regular checks can find it. A worker requests one when it uses a
//! schema cache that is a second old, so a database that is not used causes no work. After another second, statements wait
//! for that check. One last check follows when the statements have ceased, because they may have run changed code.
//!
//! | [`freshness::Freshness`] | When | The statement |
//! |---|---|---|
//! | `Current` | no other row applies, or the statement depends on no name | runs |
//! | `Due` | the interval of the checks has passed | runs, and requests a check |
//! | `Doubtful` | the check is overdue, or a schema cache from before the statement lacks one of its names | waits; uses the schema cache if the check fails |
//! | `Outdated` | there is no schema cache, DDL has marked one of the names, or `GRACE` has passed | waits; never uses this schema cache |
//!
//! # Example
//!
//! | Time | Event |
//! |---|---|
//! | 0 ms | The schema cache has epoch 7. `ALTER TABLE a.orders …` commits: epoch 8, with a mark on `a.orders`. |
//! | 1 ms | A read of `b.orders` has no marked name, and runs at once. |
//! | 2 ms | A read of `a.orders` requests a check for epoch 8, and waits. |
//! | 3 ms | More DDL: epoch 9. |
//! | 5 ms | The schema cache has epoch 8. The read runs: it arrived before 9 was acknowledged, so it does not wait again. |
//!
//! A statement that gets no usable schema cache in time is *unknown code*: it runs alone on the primary, counts as a write to all
//! tables of its database, and its connection is examined afterwards. That is slower, but never wrong.
//!
//! # Why it is safe
//!
//! * A statement that follows the confirmation of DDL arrives with at least the epoch of that DDL. If one of its names is
//!   marked, it accepts no schema cache with a lower epoch. Names are hashed, so a collision only adds a wait.
//! * The marks of an epoch are written before it. So a partial check knows the names of all DDL up to its epoch.
//! * A check reads all changed rows in one snapshot. A worker compares the version of the schema cache before and after it reads
//!   ([`store`]), so it never uses a mixture of two schema caches.
//! * Effects err on the safe side: all overloads and all branches of a function count. Code beyond the limits is unknown code.
//!
//! # Assumptions and limits
//!
//! * DDL that bypasses pgbalancer is unknown until a check finds it: usually for up to 2 s, and longer with large catalogs,
//!   many databases or failing checks (`doc/catalog.md`). Statements in between get the old effects, unless a session finds a
//!   replaced function first ([`function_versions`]). The state that they leave ends with the check ([`stateful_code`]).
//! * The argument about epochs needs a check on the primary. A standby may lack the DDL, so its schema cache is marked
//!   (`is_from_standby`).
//! * A change of a catalog changes its fingerprint, the sum of the `xmin` of its rows.
//! * DDL for a relation invalidates the prepared statements that name it (`watch`).
//! * Where code cannot be read, its declaration is true: a `STABLE` function changes no table.
//!
//! # Constants
//!
//! These constants decide when a schema cache is used. Limits of size and work are explained in [`store`], [`loader`] and `walk`.
//!
//! | Constant | Value | Origin |
//! |---|---|---|
//! | `CHECK_INTERVAL`, `CHECK_TIME` | 1 s each | choices; their sum is the 2 s within which other DDL counts |
//! | `GRACE` | 11 s | a check must be able to turn from a silent primary to a standby; a login may take 3 s |
//! | `MAX_WAIT` | 2 s | a login and a schema cache of 100,000 objects take about a second |
//! | `FIRST_WAIT` | 5 s | at a start many schema caches are loaded at once, and unknown code would add to that load |
//! | `RESEND_INTERVAL` | 250 ms | a choice; a lost request is repeated within the shortest wait |
//!
//! # What is remembered
//!
//! | Data | Key | Ends | If there is no room |
//! |---|---|---|---|
//! | schema cache | name of the database on the servers | replaced after a check | the one checked longest ago is dropped |
//! | rows of the catalogs | the same; up to 8 databases | replaced by a check | the next change reads all rows again |
//! | built-in objects | major version | with the catalog process | statements are unknown code |
//! | answer that there is no event trigger | database; one worker | after 2 s, or with DDL that may create one | no limit |
//! | reports of DDL ([`named_ddl`]) | epoch | when displaced | a check compares all relations |
//! | route cache entry | text, database, role, `search_path`, endpoint | with other effects, or with its text | the older half is dropped |

pub(crate) mod assemble;
mod built_in_settings;
mod changed_relations;
pub mod confirmation;
mod default_paths;
pub(crate) mod definition;
pub mod effects;
pub mod event_triggers;
pub mod extensions;
#[cfg(any(test, feature = "fixtures"))]
pub(crate) mod fixtures;
pub mod found_state;
pub mod freshness;
pub mod function_versions;
pub mod info_query;
pub(crate) mod known_functions;
pub mod lenient_settings;
pub mod loader;
pub mod named_ddl;
pub(crate) mod node_functions;
mod node_tree;
mod patch;
mod process_tables;
pub mod request;
pub mod row_choice;
pub mod saved_sequences;
pub mod schema_cache;
pub mod scope;
pub mod server_inputs;
pub mod sketch;
mod sources;
pub mod stateful_code;
pub mod store;
pub mod table_changes;
pub mod table_code;
pub mod table_sequences;
#[cfg(test)]
mod tests;
mod tree_searches;
mod walk;
mod watch;

pub use effects::Effects;

pub use state::shm::NameMask;
