//! Tests of `make test-long`, which take too long for each change.

mod applications;
mod busy_host;
mod crashes;
mod fault_sequences;
mod leases;
mod login_cost;
mod maintenance;
mod members_under_load;
mod noisy_client;
mod one_month;
mod one_year;
mod patroni_waits;
mod rest_schema;
mod soak;
mod statement_flood;
